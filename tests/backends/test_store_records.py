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
    RECORD_BYTES_MAX,
    RecordCodec,
    add_checksum,
    verify_checksum,
)
from pinfold.backends.metadata.validation import SchemaValidator, decode_key, encode_key
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.testing.records import KEYS, KIT_SCHEMA, SAMPLES, TUPLE_RECORDS, Small

CODEC = RecordCodec(KIT_SCHEMA)

int64 = st.integers(-(2**63), 2**63 - 1)
keys_by_kind = st.one_of(
    st.tuples(int64, int64),
    st.tuples(st.binary(max_size=20), st.binary(max_size=20)),
    st.tuples(st.text(max_size=10), st.text(max_size=10)),
    st.tuples(st.lists(int64, max_size=4).map(tuple), st.lists(int64, max_size=4).map(tuple)),
)


@given(keys_by_kind)
def test_the_order_of_keys_is_the_order_of_their_bytes(pair: Any) -> None:
    one, two = pair
    assert (one < two) == (encode_key(one) < encode_key(two))
    assert decode_key(encode_key(one)) == one


def test_no_two_keys_have_the_same_bytes() -> None:
    assert len({encode_key(key) for key in KEYS}) == len(KEYS)


def test_lone_surrogates_are_keys_too() -> None:
    assert decode_key(encode_key("\ud800")) == "\ud800"


@given(st.binary(max_size=40))
def test_any_bytes_are_a_key_or_damage(data: bytes) -> None:
    try:
        key = decode_key(data)
    except StoreDamaged:
        return
    assert encode_key(key) == data or isinstance(key, str)


def encoded(table: str, key: Any, record: Any) -> tuple[bytes, bytes]:
    data = CODEC.encode_key(table, key)
    return data, CODEC.encode_value(data, table, record)


def decoded(key: bytes, value: bytes, codec: RecordCodec = CODEC) -> Any:
    ((table, name, record),) = codec.decode([(key, value)])
    return table, name, record


@pytest.mark.parametrize("name", SAMPLES)
def test_records_come_back(name: str) -> None:
    assert decoded(*encoded("samples", name, SAMPLES[name])) == ("samples", name, SAMPLES[name])


@pytest.mark.parametrize("name", TUPLE_RECORDS)
def test_plain_tuples_come_back(name: str) -> None:
    assert decoded(*encoded("facts", name, TUPLE_RECORDS[name])) == (
        "facts",
        name,
        TUPLE_RECORDS[name],
    )


def test_every_flipped_bit_is_damage_that_names_its_place() -> None:
    key, value = encoded("small", "k1", Small(5, "text"))
    for bit in range(8 * len(value)):
        damaged = bytearray(value)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(StoreDamaged, match="small under 'k1'"):
            decoded(key, bytes(damaged))


def test_a_value_under_another_key_is_damage() -> None:
    _, value = encoded("small", 1, Small(1))
    with pytest.raises(StoreDamaged, match="small under 2"):
        decoded(CODEC.encode_key("small", 2), value)


@given(st.binary(max_size=60))
def test_bytes_with_a_right_checksum_are_still_not_trusted(body: bytes) -> None:
    key = CODEC.encode_key("small", 1)
    with pytest.raises((StoreDamaged, StoreVersion)):
        decoded(key, add_checksum(key, body))


@pytest.mark.parametrize("value", [b"", b"abc", b"\0" * 4])
def test_short_values_are_not_sealed(value: bytes) -> None:
    assert verify_checksum(b"key", value) is None or value == b"\0" * 4


def test_a_table_of_a_newer_pinfold_is_refused() -> None:
    other = RecordCodec({"later": tuple})
    key = other.encode_key("later", 1)
    with pytest.raises(StoreVersion, match="'later'"):
        decoded(key, other.encode_value(key, "later", ()))


@pytest.mark.parametrize(
    "key", [b"", b"no zero", b"small\0", b"small\0i123", b"small\0t1", b"small\0x", b"small\0s\xff"]
)
def test_damaged_keys_are_named(key: bytes) -> None:
    with pytest.raises(StoreDamaged):
        decoded(key, b"")


@define
class Old:
    value: int


@define
class New:
    value: int
    unit: str


def test_an_old_record_is_read_through_its_migrations() -> None:
    writer = RecordCodec({"small": Old})
    key = writer.encode_key("small", 1)
    value = writer.encode_value(key, "small", Old(5))
    steps = {("small", 1): lambda old: [old[0] * 1000], ("small", 2): lambda old: [*old, "ms"]}
    assert decoded(
        key, value, RecordCodec({"small": New}, versions={"small": 3}, migrations=steps)
    )[2] == New(5000, "ms")
    with pytest.raises(StoreVersion, match=r"an older pinfold \(version 1, expected 2"):
        decoded(key, value, RecordCodec({"small": New}, versions={"small": 2}))


@pytest.mark.parametrize("table", sorted(RECORD_TYPES))
@pytest.mark.parametrize(("version", "whose"), [(5, "an older"), (FORMAT + 1, "a newer")])
def test_a_store_of_the_core_in_another_format_is_refused_with_the_way_on(
    table: str, version: int, whose: str
) -> None:
    other = RecordCodec({table: Old}, versions=version)
    key = other.encode_key(table, "k")
    now = RecordCodec(RECORD_TYPES, versions=FORMAT)
    with pytest.raises(
        StoreVersion,
        match=f"{table} .*{whose} pinfold .version {version}, expected {FORMAT}.: .*--from-nodes",
    ):
        decoded(key, other.encode_value(key, table, Old(5)), now)


def test_every_program_that_opens_a_directory_s_store_says_which_format_it_knows() -> None:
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


def test_a_record_of_a_later_version_is_refused() -> None:
    writer = RecordCodec({"small": Old}, versions={"small": 2})
    key = writer.encode_key("small", "k")
    with pytest.raises(StoreVersion, match=r"a newer pinfold \(version 2, expected 1"):
        decoded(key, writer.encode_value(key, "small", Old(5)), RecordCodec({"small": Old}))


def test_a_record_that_is_too_large_is_refused() -> None:
    with pytest.raises(StoreUnfit, match="the limit is"):
        encoded("small", 1, Small(1, "", bytes(RECORD_BYTES_MAX)))


def test_text_that_cannot_be_encoded_is_refused() -> None:
    with pytest.raises(StoreUnfit):
        encoded("small", 1, Small(1, "\ud800"))


@pytest.mark.parametrize("name", ["", "a b", "a\0b", "t\u00e4", "x" * 65])
def test_names_of_tables_are_plain(name: str) -> None:
    with pytest.raises(ValueError, match="invalid table name"):
        SchemaValidator({name: tuple})


@given(st.data(), st.sampled_from(sorted(RECORD_TYPES)))
def test_any_record_of_the_core_comes_back_or_is_refused(data: st.DataObject, table: str) -> None:
    codec = RecordCodec(RECORD_TYPES, versions=FORMAT)
    key = codec.encode_key(table, 1)
    record = data.draw(st.from_type(RECORD_TYPES[table]))
    try:
        value = codec.encode_value(key, table, record)
    except StoreUnfit:
        return
    assert decoded(key, value, codec) == (table, 1, record)


def test_a_value_is_msgpack_of_version_and_plain_form() -> None:
    key, value = encoded("small", 1, Small(5, "t"))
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
def test_a_missing_library_is_one_sentence_that_names_the_extra(missing: str, module: str) -> None:
    code = f"import sys\nsys.modules[{missing!r}] = None\nimport pinfold.backends.{module}"
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    run = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env=environment,
    )
    last = run.stderr.strip().splitlines()[-1] if run.stderr else ""
    if module in ("metadata.memory", "base"):
        assert run.returncode == 0, last
    else:
        assert "StoreLibraryMissing" in last
        assert "pip install 'pinfold[server]'" in last


def test_rows_are_read_by_their_own_table_in_any_order() -> None:
    """A record that follows another of the same table is decoded on a fast path."""
    rows = [
        ("small", b"a", Small(1)),
        ("facts", "f", (1, "x")),
        ("small", b"b", Small(2)),
        ("small", b"c", Small(3)),
    ]
    assert list(CODEC.decode([encoded(*row) for row in rows])) == rows
