"""Request traces in the Mooncake format: one JSON object per line.

    {"timestamp": 27482, "input_length": 6955, "output_length": 52, "hash_ids": [46, 47, 48, ...]}

Only `hash_ids` is required: one hash per block of the prompt. A hash may cover only its block, or
all earlier blocks too. The reader streams, and stops at the first invalid line with an error that
names it.
"""

from __future__ import annotations

import bz2
import codecs
import gzip
import json
import lzma
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from hashlib import blake2b
from io import BufferedReader, TextIOWrapper
from itertools import chain, count, islice
from pathlib import Path
from typing import Any, Final

from attrs import define, evolve

from pinfold.core.errors import PinfoldError

BLOCK_TOKENS: Final = 512
"""Prompt tokens per hash ID. The last block of a prompt may have fewer."""

LINE_BYTES_MAX: Final = 1 << 20
"""The longest accepted line: about 100,000 hash IDs, or a prompt of 50 million tokens."""

INT_MAX: Final = (1 << 63) - 1
"""The largest number allowed in a trace, so that it fits every message and store format."""

NO_TIME: Final = -1
"""The timestamp of a request that has none."""

SAMPLE_REQUESTS: Final = 1_000
"""The block size is inferred from this many requests at the start of a trace."""

_DECOMPRESSORS: Final[dict[bytes, Callable[[Any], Any]]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
}
_UNSUPPORTED: Final = {
    b"\x28\xb5\x2f\xfd": "is compressed with zstd: decompress it with `zstd -d`",
    b"PK\x03\x04": "is a ZIP archive: extract the trace first",
    b"PAR1": "is a Parquet file: convert it to JSON Lines",
}
_NO_HASHES: Final = (
    "no block hashes: the field hash_ids is missing, and prefix reuse cannot be derived from "
    "lengths or times"
)


class TraceError(PinfoldError):
    """A trace file is unreadable or malformed.

    `line` is the 1-based line number, or 0 for an error about the whole file.
    """

    exit_code = 2

    def __init__(self, file: str, line: int, what: str) -> None:
        super().__init__(f"{file}:{line}: {what}" if line else f"{file}: {what}")
        self.file = file
        self.line = line


@define(frozen=True)
class TraceRequest:
    """One request of a trace.

    `timestamp_ms` only orders requests. Lengths are in tokens, and 0 means not given. `hash_ids` is
    in prefix order.
    """

    timestamp_ms: float
    input_length: int
    output_length: int
    hash_ids: tuple[int, ...]
    block_tokens: int = BLOCK_TOKENS
    """The number of tokens that one hash ID covers, or 0 if it cannot be inferred from the
    trace.
    """


def read_trace(
    path: str | Path, requests: int | None = None, block_tokens: int = 0
) -> Iterator[TraceRequest]:
    """Yield the first `requests` requests (None: all) in file order.

    Hash IDs are chained, so equal IDs mean equal prefixes. A `block_tokens` of 0 infers the block
    size. Raises `TraceError` if the file is unreadable or empty, or a line is invalid.
    """
    file = str(path)
    with closing(_read_lines(file)) as lines:
        yield from _parse_lines(file, lines, requests, block_tokens)


def _parse_lines(
    file: str, lines: Iterable[tuple[int, bytes]], requests: int | None, block_tokens: int
) -> Iterator[TraceRequest]:
    parsed = (
        (number, parse_request(line, file, number)) for number, line in islice(lines, requests)
    )
    sample = list(islice(parsed, SAMPLE_REQUESTS))
    if not sample and requests != 0:
        raise TraceError(file, 0, "is empty; a trace has one JSON object per line")
    size = block_tokens or _infer_block_tokens(file, sample)
    parents: dict[int, int] = {}
    for number, request in chain(sample, parsed):
        tokens = request.input_length
        blocks = len(request.hash_ids)
        if size and tokens and abs(tokens - blocks * size) >= size:
            problem = (
                f"input_length {tokens} is {-(-tokens // size)} blocks of {size} tokens, but "
                f"hash_ids has {blocks}"
            )
            raise TraceError(file, number, problem)
        yield evolve(
            request,
            hash_ids=_make_ids_unique_per_prefix(request.hash_ids, parents),
            block_tokens=size,
        )


def sort_by_timestamp(requests: Iterable[TraceRequest]) -> list[TraceRequest]:
    """Sort requests by timestamp. A request without one stays after its predecessor in the file."""
    timed = list[TraceRequest]()
    for request in requests:
        timed.append(
            evolve(request, timestamp_ms=timed[-1].timestamp_ms)
            if request.timestamp_ms == NO_TIME and timed
            else request
        )
    return sorted(timed, key=lambda request: request.timestamp_ms)


def _infer_block_tokens(file: str, sample: Sequence[tuple[int, TraceRequest]]) -> int:
    """Return the block size that fits every request's hash count, or 0 if it is ambiguous."""
    low, high = 1, INT_MAX
    sized = [
        (number, request.input_length, len(request.hash_ids))
        for number, request in sample
        if request.input_length
    ]
    for number, tokens, blocks in sized:  # a partial last block may or may not have a hash
        low = max(low, tokens // (blocks + 1) + 1)
        high = min(high, (tokens - 1) // (blocks - 1)) if blocks > 1 else high
        if low > high:
            problem = (
                f"input_length {tokens} with {blocks} hash_ids fits no block size that also fits "
                "the lines above"
            )
            raise TraceError(file, number, problem)
    if low == high:
        return low
    powers = [1 << shift for shift in range(63) if low <= 1 << shift <= high]
    if len(powers) > 1:
        powers = [
            size
            for size in powers
            if all(-(-tokens // size) == blocks for _, tokens, blocks in sized)
        ]
    if sized and BLOCK_TOKENS in powers:
        return BLOCK_TOKENS
    return powers[0] if len(powers) == 1 else 0


def _make_ids_unique_per_prefix(ids: tuple[int, ...], parents: dict[int, int]) -> tuple[int, ...]:
    """Return `ids`, rewritten so that equal IDs imply equal prefixes.

    `parents` has the predecessor with which each ID first appeared. An ID that appears after a
    different predecessor is replaced by a hash of both.
    """
    chained = list[int]()
    parent = -1
    for hash_id in ids:
        parent = (
            hash_id
            if parents.setdefault(hash_id, parent) == parent
            else _hash_to_id((parent, hash_id))
        )
        chained.append(parent)
    return tuple(chained)


def _hash_to_id(value: object) -> int:
    return int.from_bytes(blake2b(ascii(value).encode(), digest_size=8).digest()) >> 1


def _open_trace(file: str, stack: ExitStack) -> TextIOWrapper:
    """Open a trace, and detect its compression and encoding.

    An unsupported format raises a `TraceError` that names the format.
    """
    stream = stack.enter_context(open(file, "rb"))  # noqa: SIM115
    for magic, decompress in _DECOMPRESSORS.items():
        if stream.peek().startswith(magic):
            stream = stack.enter_context(BufferedReader(decompress(stream)))
    head = stream.peek()
    for magic, problem in _UNSUPPORTED.items():
        if head.startswith(magic):
            raise TraceError(file, 0, problem)
    encoding = (
        "utf-16" if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    )
    text = head.decode(encoding, "ignore").lstrip()
    if text.startswith("[") or (
        not text.startswith("{") and set(text.partition("\n")[0]) & set(",;\t")
    ):
        problem = (
            "is not JSON Lines: write one JSON object per line (for a JSON array, `jq -c '.[]'`)"
        )
        raise TraceError(file, 0, problem if "hash_ids" in text else _NO_HASHES)
    return stack.enter_context(TextIOWrapper(stream, encoding, "surrogateescape"))


def _read_lines(file: str) -> Generator[tuple[int, bytes], None, None]:
    """Yield the numbered non-blank lines as UTF-8, without reading an overlong line whole."""
    number = 0
    try:
        with ExitStack() as stack:
            stream = _open_trace(file, stack)
            for number in count(1):
                line = stream.readline(LINE_BYTES_MAX + 1)
                if not line:
                    return
                body = (
                    line.removesuffix("\n")
                    .removeprefix("\ufeff")
                    .encode("utf-8", "surrogateescape")
                )
                if len(body) > LINE_BYTES_MAX:
                    raise TraceError(
                        file,
                        number,
                        f"the line is longer than {LINE_BYTES_MAX} bytes (LINE_BYTES_MAX)",
                    )
                if body.strip():
                    yield number, body
    except (OSError, EOFError, UnicodeError, lzma.LZMAError, zlib.error) as error:
        raise TraceError(
            file, number, f"cannot be read: {getattr(error, 'strerror', None) or error}"
        ) from error


def parse_request(line: bytes, file: str, number: int) -> TraceRequest:
    """Parse line `number` of `file`, ignoring unknown fields. Raises `TraceError`."""

    def make_error(problem: str) -> TraceError:
        return TraceError(file, number, problem)

    try:
        record = json.loads(line.decode("utf-8"))
    except UnicodeDecodeError as error:
        raise make_error(f"byte {error.start + 1} of the line is not UTF-8") from None
    except json.JSONDecodeError as error:
        raise make_error(f"not JSON at column {error.colno}: {error.msg}") from None
    except RecursionError:
        raise make_error("not a request: nested too deeply") from None
    except ValueError as error:  # Python refuses integers with thousands of digits
        raise make_error(f"unsupported JSON: {str(error).splitlines()[0]}") from None
    if not isinstance(record, dict):
        raise make_error(f"expected a JSON object, got {_format_value(record)}")
    ids = record.get("hash_ids")
    if ids is None:
        raise make_error(_NO_HASHES)
    if not isinstance(ids, list):
        raise make_error(f"hash_ids must be a list, got {_format_value(ids)}")
    for index, hash_id in enumerate(ids):
        if type(hash_id) not in (int, str):
            raise make_error(
                f"hash_ids[{index}] must be an integer or a string, got {_format_value(hash_id)}"
            )
    return TraceRequest(
        _parse_timestamp(record.get("timestamp"), make_error),
        _parse_length(record, "input_length", make_error),
        _parse_length(record, "output_length", make_error),
        tuple(
            [hash_id if _is_nonnegative_int64(hash_id) else _hash_to_id(hash_id) for hash_id in ids]
        ),
    )


def _normalize_number(value: Any) -> Any:
    """Convert the forms in which trace exporters write numbers: null becomes 0, and "7" and 7.0
    become 7.
    """
    if isinstance(value, str):
        with suppress(ValueError):
            value = float(value)
    if isinstance(value, float) and value.is_integer():
        return int(value)
    return 0 if value is None else value


def _parse_length(
    record: dict[str, Any], name: str, make_error: Callable[[str], TraceError]
) -> int:
    value: int = _normalize_number(record.get(name))
    if not _is_nonnegative_int64(value):
        raise make_error(
            f"{name} must be a whole number from 0 to 2**63 - 1, got {_format_value(record[name])}"
        )
    return value


def _parse_timestamp(raw: object, make_error: Callable[[str], TraceError]) -> float:
    if raw is None:
        return NO_TIME
    value: float | str = _normalize_number(raw)
    if isinstance(value, str):
        with suppress(ValueError):
            moment = datetime.fromisoformat(value)
            return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000
    elif type(value) in (int, float) and 0 <= value <= INT_MAX:
        return value
    raise make_error(
        "timestamp must be a number from 0 to 2**63 - 1 or an ISO 8601 time, got "
        f"{_format_value(raw)}"
    )


def _is_nonnegative_int64(value: object) -> bool:
    return type(value) is int and 0 <= value <= INT_MAX  # `isinstance` would accept a bool


def _format_value(value: object) -> str:
    text = json.dumps(value, default=str) if not isinstance(value, int) else str(value)
    return text if len(text) <= 40 else text[:37] + "..."
