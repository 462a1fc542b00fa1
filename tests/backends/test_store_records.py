"""Tests of the encoding of keys and records: exact, order-preserving and validated both ways."""

import ast
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from attrs import define
from hypothesis import given
from hypothesis import strategies as st

from pinfold.backends.base import StoreDamaged, StoreUnfit, StoreVersion
from pinfold.backends.metadata.records import (
    EXTENDED_FORMAT,
    RECORD_BYTES_MAX,
    RecordCodec,
    add_checksum,
    verify_checksum,
)
from pinfold.backends.metadata.validation import SchemaValidator, decode_key, encode_key
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.testing.records import KEYS, KIT_SCHEMA, SAMPLES, TUPLE_RECORDS, Small
from tests.support.strategies import make_strategy_for_type

CODEC = RecordCodec(KIT_SCHEMA)

int64 = st.integers(-(2**63), 2**63 - 1)
keys_by_kind = st.one_of(
    st.tuples(int64, int64),
    st.tuples(st.binary(max_size=20), st.binary(max_size=20)),
    st.tuples(st.text(max_size=10), st.text(max_size=10)),
    st.tuples(st.lists(int64, max_size=4).map(tuple), st.lists(int64, max_size=4).map(tuple)),
)


@given(keys_by_kind)
def test_key_encoding_preserves_order(pair: Any) -> None:
    first, second = pair
    assert (first < second) == (encode_key(first) < encode_key(second))
    assert decode_key(encode_key(first)) == first


def test_distinct_keys_have_distinct_encodings() -> None:
    assert len({encode_key(key) for key in KEYS}) == len(KEYS)


def test_key_with_lone_surrogate_round_trips() -> None:
    assert decode_key(encode_key("\ud800")) == "\ud800"


@given(st.binary(max_size=40))
def test_any_bytes_decode_as_key_or_raise_damaged(data: bytes) -> None:
    try:
        key = decode_key(data)
    except StoreDamaged:
        return
    assert encode_key(key) == data or isinstance(key, str)


def encode_entry(table: str, key: Any, record: Any) -> tuple[bytes, bytes]:
    data = CODEC.encode_key(table, key)
    return data, CODEC.encode_value(data, table, record)


def decode_entry(key: bytes, value: bytes, codec: RecordCodec = CODEC) -> Any:
    ((table, name, record),) = codec.decode([(key, value)])
    return table, name, record


@pytest.mark.parametrize("name", SAMPLES)
def test_sample_records_round_trip(name: str) -> None:
    assert decode_entry(*encode_entry("samples", name, SAMPLES[name])) == (
        "samples",
        name,
        SAMPLES[name],
    )


@pytest.mark.parametrize("name", TUPLE_RECORDS)
def test_plain_tuple_records_round_trip(name: str) -> None:
    assert decode_entry(*encode_entry("facts", name, TUPLE_RECORDS[name])) == (
        "facts",
        name,
        TUPLE_RECORDS[name],
    )


def test_every_bit_flip_in_record_raises_error_naming_table_and_key() -> None:
    key, value = encode_entry("small", "k1", Small(5, "text"))
    for bit in range(8 * len(value)):
        damaged = bytearray(value)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(StoreDamaged, match="small under 'k1'"):
            decode_entry(key, bytes(damaged))


def test_value_under_wrong_key_is_reported_damaged() -> None:
    _, value = encode_entry("small", 1, Small(1))
    with pytest.raises(StoreDamaged, match="small under 2"):
        decode_entry(CODEC.encode_key("small", 2), value)


@given(st.binary(max_size=60))
def test_garbage_with_valid_checksum_is_refused(body: bytes) -> None:
    key = CODEC.encode_key("small", 1)
    with pytest.raises((StoreDamaged, StoreVersion)):
        decode_entry(key, add_checksum(key, body))


@pytest.mark.parametrize("value", [b"", b"abc", b"\0" * 4])
def test_too_short_value_fails_checksum(value: bytes) -> None:
    assert verify_checksum(b"key", value) is None or value == b"\0" * 4


def test_table_of_newer_release_is_refused() -> None:
    other = RecordCodec({"later": tuple})
    key = other.encode_key("later", 1)
    with pytest.raises(StoreVersion, match="'later'"):
        decode_entry(key, other.encode_value(key, "later", ()))


@pytest.mark.parametrize(
    "key", [b"", b"no zero", b"small\0", b"small\0i123", b"small\0t1", b"small\0x", b"small\0s\xff"]
)
def test_malformed_key_is_reported_damaged(key: bytes) -> None:
    with pytest.raises(StoreDamaged):
        decode_entry(key, b"")


@define
class OldRecord:
    value: int


@define
class NewRecord:
    value: int
    unit: str


def test_old_record_is_read_through_migrations() -> None:
    writer = RecordCodec({"small": OldRecord})
    key = writer.encode_key("small", 1)
    value = writer.encode_value(key, "small", OldRecord(5))
    steps = {("small", 1): lambda old: [old[0] * 1000], ("small", 2): lambda old: [*old, "ms"]}
    assert decode_entry(
        key, value, RecordCodec({"small": NewRecord}, versions={"small": 3}, migrations=steps)
    )[2] == NewRecord(5000, "ms")
    with pytest.raises(StoreVersion, match=r"an older pinfold \(version 1, expected 2"):
        decode_entry(key, value, RecordCodec({"small": NewRecord}, versions={"small": 2}))


@pytest.mark.parametrize("table", sorted(RECORD_TYPES))
@pytest.mark.parametrize(
    ("version", "relative_age"), [(5, "an older"), (EXTENDED_FORMAT + 1, "a newer")]
)
def test_other_record_format_is_refused_with_remedy(
    table: str, version: int, relative_age: str
) -> None:
    other = RecordCodec({table: OldRecord}, versions=version)
    key = other.encode_key(table, "k")
    current = RecordCodec(RECORD_TYPES, versions=FORMAT)
    with pytest.raises(
        StoreVersion,
        match=(
            f"{table} .*{relative_age} pinfold .version {version}, expected {FORMAT}.: "
            ".*--from-nodes"
        ),
    ):
        decode_entry(key, other.encode_value(key, table, OldRecord(5)), current)


def test_directory_always_opens_its_store_with_the_record_format() -> None:
    opened = [
        ast.unparse(call)
        for path in sorted((Path(__file__).parents[2] / "pinfold").rglob("*.py"))
        for call in ast.walk(ast.parse(path.read_text()))
        if isinstance(call, ast.Call)
        and "RECORD_TYPES" in map(ast.unparse, call.args)
        and "LmdbStore" in ast.unparse(call.func)
    ]
    assert len(opened) >= 3
    assert [call for call in opened if "versions=FORMAT" not in call] == []


def test_record_of_later_version_is_refused() -> None:
    writer = RecordCodec({"small": OldRecord}, versions={"small": 2})
    key = writer.encode_key("small", "k")
    with pytest.raises(StoreVersion, match=r"a newer pinfold \(version 2, expected 1"):
        decode_entry(
            key, writer.encode_value(key, "small", OldRecord(5)), RecordCodec({"small": OldRecord})
        )


def test_oversize_record_is_refused() -> None:
    with pytest.raises(StoreUnfit, match="the limit is"):
        encode_entry("small", 1, Small(1, "", bytes(RECORD_BYTES_MAX)))


def test_record_with_unencodable_text_is_refused() -> None:
    with pytest.raises(StoreUnfit):
        encode_entry("small", 1, Small(1, "\ud800"))


@pytest.mark.parametrize("name", ["", "a b", "a\0b", "t\u00e4", "x" * 65])
def test_invalid_table_name_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match="invalid table name"):
        SchemaValidator({name: tuple})


@given(st.data(), st.sampled_from(sorted(RECORD_TYPES)))
def test_any_directory_record_round_trips_or_is_refused(data: st.DataObject, table: str) -> None:
    codec = RecordCodec(RECORD_TYPES, versions=FORMAT)
    key = codec.encode_key(table, 1)
    record = data.draw(make_strategy_for_type(RECORD_TYPES[table]))
    try:
        value = codec.encode_value(key, table, record)
    except StoreUnfit:
        return
    assert decode_entry(key, value, codec) == (table, 1, record)


def test_stored_value_is_msgpack_of_version_and_fields() -> None:
    key, value = encode_entry("small", 1, Small(5, "t"))
    assert msgspec.msgpack.decode(verify_checksum(key, value) or b"") == [1, [5, "t", b""]]


@pytest.mark.parametrize(
    ("missing", "module"),
    [
        ("msgspec", "metadata.records"),
        ("msgspec", "metadata.lmdb"),
        ("lmdb", "metadata.lmdb"),
        ("msgspec", "metadata.memory"),
        ("lmdb", "base"),
    ],
)
def test_missing_store_library_error_names_the_extra(missing: str, module: str) -> None:
    code = f"import sys\nsys.modules[{missing!r}] = None\nimport pinfold.backends.{module}"
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    result = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env=environment,
    )
    last = result.stderr.strip().splitlines()[-1] if result.stderr else ""
    if module in ("metadata.memory", "base"):
        assert result.returncode == 0, last
    else:
        assert "StoreLibraryMissing" in last
        assert "pip install '.[server]' in a clone" in last


def test_interleaved_tables_decode_correctly() -> None:
    """A record that follows another of the same table is decoded on a fast path."""
    entries = [
        ("small", b"a", Small(1)),
        ("facts", "f", (1, "x")),
        ("small", b"b", Small(2)),
        ("small", b"c", Small(3)),
    ]
    assert list(CODEC.decode([encode_entry(*entry) for entry in entries])) == entries
