"""Records as bytes: `(table, key, record)` to `(key bytes, value bytes)` and back.

A value is 4 bytes of CRC-32 over key and body, then the body: msgpack of
`[record version, plain form]`. The checksum covers the key, so that a value found under another key
is damage too; LMDB and file systems check neither. Nothing that is decoded can run, and what it
decodes to is checked against the table's class.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final
from zlib import crc32

from pinfold.backends.base import StoreDamaged, StoreLibraryMissing, StoreUnfit, StoreVersion
from pinfold.backends.metadata.validation import KEY_BYTES_MAX, Key, Schema, Shapes, show
from pinfold.core import plain
from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.plain import Plain, PlainError

try:
    from pinfold.packing import Packer as Packer
    from pinfold.packing import unpacked
except ImportError:
    raise StoreLibraryMissing(
        "stored records need msgspec, which is not installed: pip install 'pinfold[server]'"
    ) from None

_LIST_OF_TWO: Final = b"\x92"
"""How MessagePack begins one."""

RECORD_BYTES_MAX: Final = 16 * 1024 * 1024
"""The largest encoded record (rule 13)."""
_NO_KEY: Final = bytes(KEY_BYTES_MAX + 1)
"""What no key begins with."""

Migration = Callable[[Plain], Plain]
"""The plain form of one version of a table's record to the plain form of the next; lists stand for
tuples in what it gets.
"""

MIGRATIONS: Final[Mapping[tuple[str, int], Migration]] = {
    (table, 6): lambda record: record for table in RECORD_TYPES
}
"""The default migrations of a directory's records. Format 7 only adds optional fields, which format
6 would take for damage.
"""


def seal(key: bytes, body: bytes) -> bytes:
    """`body` with a checksum that ties it to `key`."""
    return crc32(body, crc32(key)).to_bytes(4, "big") + body


def unseal(key: bytes, value: bytes) -> bytes | None:
    """The body that was sealed under `key`, or None if it is not that any more."""
    body = value[4:]
    return (
        body
        if len(value) >= 4 and int.from_bytes(value[:4], "big") == crc32(body, crc32(key))
        else None
    )


class RecordCodec:
    """`versions`: the version of the record shapes that this code has, one for all or table ->
    version (1 where not named). `migrations`: `(table, version)` -> from that version to the next;
    a chain of them reads an old record, a gap refuses it.
    """

    def __init__(
        self,
        schema: Schema,
        *,
        check: bool = True,
        versions: int | Mapping[str, int] = 1,
        migrations: Mapping[tuple[str, int], Migration] | None = None,
    ) -> None:
        packers = {table: Packer(kind) for table, kind in schema.items()}
        forms = {
            table: (one.encode_checked if check else one.encode, one.decode)
            for table, one in packers.items()
        }
        self.shapes = Shapes(schema, check=False, forms=forms)
        self._schema = schema
        self._versions = {
            table: versions if isinstance(versions, int) else versions.get(table, 1)
            for table in schema
        }
        self._migrations = dict(migrations or (MIGRATIONS if schema == RECORD_TYPES else {}))
        self.stamp = " ".join(
            f"{table}={version}" for table, version in sorted(self._versions.items())
        ).encode()
        """Identifies the record versions that this codec writes."""
        heads = {
            table: _LIST_OF_TWO + Packer(int).encode(version)
            for table, version in self._versions.items()
        }
        self._readers: dict[str, tuple[bytes, Callable[[bytes], Any]]] = {
            table: (heads[table], one.decode) for table, one in packers.items()
        }

    def encode_key(self, table: str, key: Key) -> bytes:
        """The full key, table included. Raises StoreUnfit."""
        return self.shapes.key(table, key)

    def encode_value(self, key: bytes, table: str, record: Any) -> bytes:
        """The value of `record` under the full key `key`. Raises StoreUnfit."""
        body = self._readers[table][0] + self.shapes.freeze(table, record)
        if len(body) > RECORD_BYTES_MAX:
            raise StoreUnfit(
                f"a record of {table} takes {len(body)} bytes; the limit is {RECORD_BYTES_MAX}"
            )
        return seal(key, body)

    def decode(self, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[str, Key, Any]]:
        """`(table, key, record)` of each.

        Raises StoreDamaged, or StoreVersion for a record that no migration reaches.
        """
        table, start, head = "", _NO_KEY, b""
        read: Callable[[bytes], Any] = unpacked
        for key, value in rows:
            name: Key
            if key.startswith(start):  # as that of the row before: there may be a million of them
                name = key[len(start) :]
            else:
                table, name = self.shapes.unkey(key)
                head, read = self._readers[table]
                start = key[: len(key) - len(name)] if type(name) is bytes else _NO_KEY
            body = unseal(key, value)
            if body is None:
                raise StoreDamaged(
                    f"the record of {table} under {show(name)} is damaged: its checksum does not "
                    "match"
                )
            try:
                record = (
                    read(body[len(head) :])
                    if body.startswith(head)
                    else self._read_older(table, body)
                )
            except PlainError as error:
                raise StoreDamaged(
                    f"the record of {table} under {show(name)} is damaged: {error}"
                ) from None
            yield table, name, record

    def migrated(self, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """The rows that a migration changes, with their new values. Raises as `decode`."""
        for key, value in rows if self._migrations else ():
            for table, _, record in self.decode([(key, value)]):
                if (current := self.encode_value(key, table, record)) != value:
                    yield key, current

    def _read_older(self, table: str, body: bytes) -> Any:
        envelope = unpacked(body)
        if type(envelope) is not list or len(envelope) != 2 or type(envelope[0]) is not int:
            raise PlainError("it has no version")
        return plain.unpacker(self._schema[table])(self._migrate(table, *envelope))

    def _migrate(self, table: str, version: int, frozen: Plain) -> Plain:
        wanted = self._versions[table]
        while version != wanted:
            migration = self._migrations.get((table, version))
            if migration is None and version == 2 and self._schema == RECORD_TYPES:
                raise StoreVersion(
                    "the records were written by an older pinfold (version 2): run `pinfold "
                    "migrate --data DIR`"
                )
            if migration is None:
                whose = "an older" if version < wanted else "a newer"
                raise StoreVersion(
                    f"the records of {table} were written by {whose} pinfold (version {version}, "
                    f"expected {wanted}): run that release, or rebuild them with `pinfold restore "
                    "--from-nodes` (ends all sessions and pins)"
                )
            frozen = migration(frozen)
            version += 1
        return frozen
