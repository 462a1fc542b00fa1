"""The trace reader: accepted formats, and one-line errors that name the file and the line."""

import bz2
import gzip
import json
import lzma
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core.errors import PinfoldError
from pinfold.workloads import trace
from pinfold.workloads.trace import TraceError, TraceRequest, parse_request, read_trace, to_line
from tests.support.trace_files import write_trace

GOOD = {"timestamp": 5, "input_length": 1025, "output_length": 7, "hash_ids": [3, 1, 4]}


def line(**changes: Any) -> bytes:
    return json.dumps({**GOOD, **changes}).encode()


def write(folder: Path, *lines: bytes) -> Path:
    path = folder / "trace.jsonl"
    path.write_bytes(b"".join(one + b"\n" for one in lines))
    return path


def test_it_reads_the_requests_in_order(tmp_path: Path) -> None:
    path = write(
        tmp_path, line(), line(timestamp=5, input_length=0, hash_ids=[]), line(timestamp=9)
    )
    found = list(read_trace(path))
    assert found[0] == TraceRequest(5, 1025, 7, (3, 1, 4))
    assert [one.timestamp_ms for one in found] == [5, 5, 9]


def test_it_forgives_a_missing_last_newline_windows_ends_and_fields_of_others(
    tmp_path: Path,
) -> None:
    path = tmp_path / "trace.jsonl"
    path.write_bytes(line(session="x") + b"\r\n" + line())
    assert list(read_trace(path)) == [TraceRequest(5, 1025, 7, (3, 1, 4))] * 2


def test_the_first_requests_are_read_and_what_follows_is_not_looked_at(tmp_path: Path) -> None:
    path = write(tmp_path, line(), line(), b"rubbish")
    assert len(list(read_trace(path, requests=2))) == 2
    assert list(read_trace(path, requests=0)) == []
    assert len(list(read_trace(write(tmp_path, line()), requests=9))) == 1


BAD = {
    "NaN": (line(timestamp=float("nan")), "timestamp must be a number"),
    "text": (line(timestamp="noon"), 'or an ISO 8601 time, got "noon"'),
    "huge": (line(timestamp=2**63), "timestamp must be a number"),
    "fraction": (line(input_length=1.5), "input_length must be a whole number"),
    "a null id": (
        line(hash_ids=[3, None, 4]),
        "hash_ids[1] must be an integer or a string, got null",
    ),
    "too few": (line(hash_ids=[3]), "input_length 1025 with 1 hash_ids fits no block size"),
    "too many": (line(input_length=48), "input_length 48 with 3 hash_ids fits no block size"),
    "not JSON": (b'{"timestamp": 1,', "not JSON at column 17"),
    "two objects": (line() + line(), "not JSON at column"),
    "not UTF-8": (b'{"timestamp": "\xff"}', "byte 16 of the line is not UTF-8"),
    "endless digits": (b'{"timestamp": ' + b"9" * 5000 + b"}", "unsupported JSON"),
    "a pit": (b"[" * 200_000, "nested too deeply"),
    "a list": (b"[1, 2]", "expected a JSON object, got [1, 2]"),
    "null": (b"null", "expected a JSON object, got null"),
    "no ids": (
        b'{"timestamp": 1, "input_length": 1, "output_length": 1}',
        "the field hash_ids is missing",
    ),
    "yes": (
        line(output_length=True),
        "output_length must be a whole number from 0 to 2**63 - 1, got True",
    ),
    "negative": (
        line(output_length=-1),
        "output_length must be a whole number from 0 to 2**63 - 1, got -1",
    ),
    "ids of text": (line(hash_ids="314"), 'hash_ids must be a list, got "314"'),
    "long": (b" " * (trace.LINE_BYTES_MAX + 1), "longer than 1048576 bytes (LINE_BYTES_MAX)"),
}


@pytest.mark.parametrize("case", BAD)
def test_a_malformed_line_is_one_sentence_with_file_and_line(tmp_path: Path, case: str) -> None:
    bad, sentence = BAD[case]
    path = write(tmp_path, line(), bad, line())
    got: list[TraceRequest] = []
    with pytest.raises(TraceError, match=re.escape(sentence)) as caught:
        got.extend(read_trace(path))
    assert (caught.value.file, caught.value.line) == (str(path), 2)
    assert str(caught.value).startswith(f"{path}:2: ")
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < len(str(path)) + 200
    assert isinstance(caught.value, PinfoldError)
    assert caught.value.exit_code == 2
    assert len(got) <= 1, "only the valid line before the error may be yielded"


def test_a_line_without_end_is_not_read_into_memory(tmp_path: Path) -> None:
    path = tmp_path / "trace.jsonl"
    with path.open("wb") as stream:
        stream.truncate(1 << 40)  # a sparse terabyte of zeros
    with pytest.raises(TraceError, match="LINE_BYTES_MAX"):
        next(read_trace(path))


def test_a_line_of_just_the_limit_is_read(tmp_path: Path) -> None:
    full = line().ljust(trace.LINE_BYTES_MAX)
    assert len(list(read_trace(write(tmp_path, full, full)))) == 2


def test_a_file_without_requests_is_said_to_be_empty(tmp_path: Path) -> None:
    with pytest.raises(TraceError, match=r"trace\.jsonl: is empty"):
        list(read_trace(write(tmp_path)))


@pytest.mark.parametrize(
    ("name", "why"), [("absent.jsonl", "No such file"), (".", "Is a directory")]
)
def test_a_file_that_cannot_be_read_says_why(tmp_path: Path, name: str, why: str) -> None:
    with pytest.raises(TraceError, match=f"cannot be read: {why}"):
        list(read_trace(tmp_path / name))


@given(st.binary(max_size=60) | st.from_regex(rb'\{"timestamp": .{0,20}\}'))
def test_no_bytes_make_it_fail_in_another_way(data: bytes) -> None:
    with suppress(TraceError):
        parse_request(data, "f", 1)


counts = st.integers(0, trace.INT_MAX)


@given(
    st.lists(
        st.tuples(counts, st.lists(counts, max_size=5, unique=True), st.integers(0, 511), counts),
        min_size=1,
    )
)
def test_what_is_written_is_read_back(rows: list[tuple[int, list[int], int, int]]) -> None:
    for time, ids, short, output in rows:
        request = TraceRequest(time, max(0, len(ids) * 512 - short), output, tuple(ids))
        assert parse_request(to_line(request).encode(), "f", 1) == request


def test_a_written_trace_is_a_trace(tmp_path: Path) -> None:
    requests = [TraceRequest(n, 512, 1, (n,)) for n in range(5)]
    assert write_trace(tmp_path / "made.jsonl", requests) == 5
    assert list(read_trace(tmp_path / "made.jsonl")) == requests


@pytest.mark.traces
@pytest.mark.parametrize(
    ("file", "requests", "blocks"),
    [("conversation_trace.jsonl", 12_031, 288_500), ("synthetic_trace.jsonl", 3_993, 121_877)],
)
def test_the_public_traces_are_read_whole(
    traces: Path, file: str, requests: int, blocks: int
) -> None:
    found = [len(one.hash_ids) for one in read_trace(traces / file)]
    assert (len(found), sum(found)) == (requests, blocks)


@pytest.mark.parametrize(
    "save",
    [
        gzip.compress,
        bz2.compress,
        lzma.compress,
        lambda data: data.decode().encode("utf-16"),
        lambda data: data.decode().encode("utf-8-sig"),
        lambda data: b"\n" + data.replace(b"\n", b"\n  \n"),
        lambda data: data.replace(b"1025", b"1025.0").replace(b"7", b'"7"'),
    ],
)
def test_compression_and_encoding_do_not_change_a_trace(tmp_path, save):
    path = write(tmp_path, line(), line())
    path.write_bytes(save(path.read_bytes()))
    assert list(read_trace(path)) == [TraceRequest(5, 1025, 7, (3, 1, 4))] * 2


@pytest.mark.parametrize("size", [1, 16, 48, 256, 512])
@pytest.mark.parametrize("partial_has_hash", [True, False])
def test_the_block_size_is_inferred(tmp_path, size, partial_has_hash):
    blocks = {
        tokens: (tokens + partial_has_hash * (size - 1)) // size for tokens in (9, 700, 4096, 9001)
    }
    path = write(
        tmp_path,
        *(line(input_length=tokens, hash_ids=list(range(n))) for tokens, n in blocks.items()),
    )
    assert {one.block_tokens for one in read_trace(path)} == {size}
    with pytest.raises(TraceError, match=f"blocks of {2 * size} tokens, but hash_ids has"):
        list(read_trace(path, block_tokens=2 * size))


@pytest.mark.parametrize("spell", [int, hex, lambda n: -n, lambda n: 2**64 - n])
def test_ids_are_equal_exactly_where_prefixes_are(tmp_path, spell):
    prompts = [(1, 2, 9), (5, 2, 9), (5, 2, 9, 9), (2, 9), (1, 2, 1)]
    path = write(
        tmp_path, *(json.dumps({"hash_ids": list(map(spell, one))}).encode() for one in prompts)
    )
    ids = [one for request in read_trace(path) for one in request.hash_ids]
    prefixes = [prompt[: at + 1] for prompt in prompts for at in range(len(prompt))]
    assert len(set(ids)) == len(set(prefixes)) == len(set(zip(ids, prefixes, strict=True)))


@pytest.mark.parametrize(
    "times", [(0.75, None, 0.5), ("2025-01-01 10:00:00", None, "2025-01-01T11:00:00+02:00")]
)
def test_requests_are_ordered_by_time(tmp_path, times):
    path = write(
        tmp_path, *(line(timestamp=time, output_length=at) for at, time in enumerate(times))
    )
    assert [one.output_length for one in trace.in_time_order(read_trace(path))] == [2, 0, 1]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16,374,44", "no block hashes"),
        (b'[{"conversations": []}]', "no block hashes"),
        (b'{"prompt": "hello"}', "no block hashes"),
        (b"[" + line() + b"]", "is not JSON Lines"),
        (gzip.compress(line(), mtime=0)[:-12], "cannot be read"),
        (b"PAR1", "Parquet"),
    ],
)
def test_other_files_get_a_specific_error(tmp_path, data, message):
    with pytest.raises(TraceError, match=message):
        list(read_trace(write(tmp_path, data)))
