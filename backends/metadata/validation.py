"""Validation and encoding of keys and records, shared by all metadata stores.

An encoded key is the table name, a zero byte, one letter for the key's type, and an
order-preserving encoding of its value: `int` as 8 bytes with the sign bit flipped, a tuple as its
concatenated ints, `str` as UTF-8, and `bytes` unchanged. This module needs no optional library, so
the in-memory store rejects exactly the same writes as a store on disk.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any, Final

import attrs

from pinfold.backends.base import StoreDamaged, StoreUnfit, StoreVersion
from pinfold.core import plain
from pinfold.core.plain import Convert, Plain, PlainError

Key = str | bytes | int | tuple[int, ...]
Schema = Mapping[str, Any]
"""The record type of each table: an attrs class, a union of them, or `tuple` for plain values."""

KEY_BYTES_MAX: Final = 511
"""The maximum length of an encoded key with its table prefix.

This is the limit of LMDB, the strictest store.
"""

_SIGN = 1 << 63
_INT = struct.Struct(">Q")


def encode_key(key: Key) -> bytes:
    """Encode `key` as order-preserving bytes, without a table prefix.

    Raises StoreUnfit. A bool is rejected, because it would decode as an int.
    """
    try:
        if isinstance(key, tuple):
            return b"t" + b"".join([_encode_int(item) for item in key])
        if type(key) is bytes:
            return b"b" + key
        if type(key) is str:
            return b"s" + key.encode("utf-8", "surrogatepass")
        if isinstance(key, int):
            return b"i" + _encode_int(key)
    except struct.error:
        raise StoreUnfit(
            f"the key {format_value(key)} has an integer of more than 64 bits"
        ) from None
    raise StoreUnfit(f"the key {format_value(key)} is not a str, bytes, int or tuple of int")


def _encode_int(value: Any) -> bytes:
    if not isinstance(value, int) or isinstance(value, bool):
        raise StoreUnfit(
            f"{format_value(value)} is not an integer, so it cannot be a key or part of one"
        )
    return _INT.pack(value + _SIGN)


def decode_key(data: bytes) -> Key:
    """Decode a key that `encode_key` encoded. Raises StoreDamaged."""
    kind = data[:1]
    body = data[1:]
    if kind == b"b":
        return body
    if kind == b"s":
        try:
            return body.decode("utf-8", "surrogatepass")
        except UnicodeDecodeError:
            raise StoreDamaged(f"the stored key {data.hex()} is damaged") from None
    if kind == b"i" and len(body) == 8:
        return int(_INT.unpack(body)[0]) - _SIGN
    if kind == b"t" and len(body) % 8 == 0:
        return tuple([item - _SIGN for (item,) in _INT.iter_unpack(body)])
    raise StoreDamaged(f"the stored key {data.hex()} is damaged")


def format_value(value: Any) -> str:
    """Return `repr(value)`, truncated for use in an error message."""
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


class SchemaValidator:
    """A validator and encoder for the keys and records of one schema.

    With `check`, each record is decoded again after encoding and compared with the original. This
    catches a wrong type, an integer of more than 63 bits, or a list in place of a tuple when it is
    written, instead of at the next start, when the store would be unreadable. It costs about twice
    as much as encoding.

    `forms` gives each table's encode and decode functions. The default converts to and from plain
    values.
    """

    def __init__(
        self,
        schema: Schema,
        *,
        check: bool = True,
        forms: Mapping[str, tuple[Convert, Convert]] | None = None,
    ) -> None:
        for table in schema:
            if not (table.isascii() and table.isidentifier() and len(table) <= 64):
                raise ValueError(
                    f"invalid table name {table!r}: use at most 64 ASCII letters, digits and "
                    "underscores"
                )
        self.tables: tuple[str, ...] = tuple(sorted(schema))
        self._check = check
        self._prefixes = {table: table.encode("ascii") + b"\0" for table in schema}
        self._table_by_prefix = {prefix: table for table, prefix in self._prefixes.items()}
        self._classes = {table: kind for table, kind in schema.items() if attrs.has(kind)}
        self._forms = forms or {
            table: (plain.get_packer(kind), plain.get_unpacker(kind))
            for table, kind in schema.items()
        }

    def table_prefix(self, table: str) -> bytes:
        return self._prefixes[table]

    def encode_full_key(self, table: str, key: Key) -> bytes:
        """Return the encoded key, including the table prefix. Raises StoreUnfit."""
        try:
            data = self._prefixes[table] + encode_key(key)
        except KeyError:
            raise StoreUnfit(
                f"unknown table {table!r}; the schema has {', '.join(self.tables)}"
            ) from None
        if len(data) > KEY_BYTES_MAX:
            raise StoreUnfit(
                f"a key of {table} takes {len(data)} bytes; the limit is {KEY_BYTES_MAX}: "
                f"{format_value(key)}"
            )
        return data

    def decode_full_key(self, data: bytes) -> tuple[str, Key]:
        """Return the table and the key that `encode_full_key` encoded as `data`.

        Raises StoreDamaged, or StoreVersion for an unknown table.
        """
        end = data.find(b"\0") + 1
        table = self._table_by_prefix.get(data[:end])
        if table is not None:
            return table, decode_key(data[end:])
        if not end:
            raise StoreDamaged(f"the stored key {data.hex()} is damaged")
        shown = data[: end - 1].decode("ascii", "backslashreplace")
        raise StoreVersion(f"the store has an unknown table {shown!r}, created by a newer pinfold")

    def encode_record(self, table: str, record: Any) -> Plain:
        """Encode `record` in an immutable form: nested tuples, or bytes.

        Raises StoreUnfit.
        """
        kind = self._classes.get(table)
        if kind is not None and type(record) is not kind:
            raise StoreUnfit(
                f"a record of {table} must be a {kind.__name__}, not {format_value(record)}"
            )
        pack, unpack = self._forms[table]
        try:
            frozen = pack(record)
            if self._check and unpack(frozen) != record:
                raise StoreUnfit(
                    f"this record of {table} would not round-trip: {format_value(record)}"
                )
        except (PlainError, AttributeError, TypeError, ValueError) as error:
            raise StoreUnfit(
                f"this record of {table} cannot be stored ({error}): {format_value(record)}"
            ) from error
        return frozen

    def decode_record(self, table: str, frozen: Plain) -> Any:
        """Decode the result of `encode_record` into a new record. Raises PlainError."""
        _, unpack = self._forms[table]
        return unpack(frozen)
