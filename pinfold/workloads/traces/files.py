"""The records of a trace file, whatever its compression and encoding."""

from __future__ import annotations

import bz2
import codecs
import gzip
import json
import lzma
import os
import re
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from io import BufferedReader, TextIOWrapper
from itertools import count
from typing import Any, Final

from pinfold.core.errors import PinfoldError
from pinfold.system.text_files import decode_stream, find_encoding
from pinfold.system.zstd import import_zstd

LINE_BYTES_MAX: Final = 1 << 26
"""The longest accepted line: about ten million tokens as text, or three million 64-bit hashes."""

ONLY_LENGTHS: Final = (
    "no block hashes: the field hash_ids is missing, there is no text, and prefix reuse cannot be "
    "derived from lengths or times"
)
WORD: Final = re.compile(r"[^\W\d_]{2}")
"""Matches text, but no number or time."""
Row = dict[str, Any]
Progress = Callable[[float], None]
"""Receives the completed fraction of a task."""


@contextmanager
def _open_zstd(stream: BufferedReader) -> Iterator[Any]:
    """Import zstd only for such a trace, and report its errors as gzip and bz2 do."""
    zstd = import_zstd()
    window = zstd.DecompressionParameter.window_log_max  # `--long=31` exceeds the default
    try:
        with zstd.open(stream, options={window: window.bounds()[1]}) as decompressed:
            yield decompressed
    except zstd.ZstdError as error:
        raise OSError(str(error)) from error


_DECOMPRESSORS: Final[dict[bytes, Callable[[Any], Any]]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": _open_zstd,
    b"\x50\x2a\x4d\x18": _open_zstd,  # pzstd starts with a skippable frame
}
_UNSUPPORTED: Final = {
    b"PK\x03\x04": "is a ZIP archive: extract the trace first",
    b"PAR1": "is a Parquet file: convert it to JSON Lines",
}
_ARRAY_START: Final = re.compile(r"\[\s*\{")
_ARRAY_PUNCTUATION: Final = re.compile(r"[\s,\[\]]*")
_READ_CHARS: Final = 1 << 16


class TraceError(PinfoldError):
    """A trace file is unreadable or malformed.

    `line` is the 1-based line number, or 0 for an error about the whole file.
    """

    exit_code = 2

    def __init__(self, file: str, line: int, what: str) -> None:
        super().__init__(f"{file}:{line}: {what}" if line else f"{file}: {what}")
        self.file = file
        self.line = line
        self.problem = what


class UnreadableLine(TraceError):
    """One line is invalid, and the lines after it can still be read."""


class BadRecord(Exception):
    """A line is invalid. The reader adds its number. The message never quotes a prompt."""


def _open_trace(file: str, stream: BufferedReader, stack: ExitStack) -> tuple[TextIOWrapper, bool]:
    """Detect a trace's compression and encoding, and whether it is one JSON array.

    An unsupported format raises a `TraceError` that names the format.
    """
    for magic, decompress in _DECOMPRESSORS.items():
        if stream.peek().startswith(magic):
            decompressed = stack.enter_context(decompress(stream))
            stream = stack.enter_context(BufferedReader(decompressed))
    head = stream.peek()
    for magic, problem in _UNSUPPORTED.items():
        if head.startswith(magic):
            raise TraceError(file, 0, problem)
    encoding = find_encoding(head)
    text = head.decode(encoding, "ignore").lstrip()
    is_array = bool(_ARRAY_START.match(text))
    if not is_array and _is_table(text):
        header, _, rows = text.partition("\n")
        has_prompts = "hash" in header or not rows.strip() or WORD.search(rows)
        problem = "is not JSON Lines: write one JSON object per line"
        raise TraceError(file, 0, problem if has_prompts else ONLY_LENGTHS)
    return stack.enter_context(decode_stream(stream, encoding)), is_array


def _is_table(text: str) -> bool:
    """Return whether a file's beginning is that of CSV, or of an array without objects."""
    first, _, rest = text.partition("\n")
    if text.startswith("{") or rest.lstrip().startswith("{"):
        return False  # only the first line can be bad, and its error has its number
    return text.startswith("[") or bool(set(first) & set(",;\t"))


def _split_lines(stream: TextIOWrapper) -> Iterator[tuple[int, str]]:
    """Yield the numbered lines. An overlong one is cut short, but stays above the limit."""
    for number in count(1):
        line = stream.readline(LINE_BYTES_MAX + 1)
        if not line:
            return
        yield number, line.removesuffix("\n")
        while line and not line.endswith("\n"):
            line = stream.readline(_READ_CHARS)


def _split_array(file: str, stream: TextIOWrapper) -> Iterator[tuple[int, str]]:
    """Yield the elements of a JSON array, each with the number of its first line."""
    decoder = json.JSONDecoder()
    number = 1
    text = ""
    position = 0
    while True:
        gap = _ARRAY_PUNCTUATION.match(text, position)
        assert gap is not None
        start = gap.end()
        number += text.count("\n", position, start)
        try:
            _, position = decoder.raw_decode(text, start)
        except (ValueError, RecursionError):
            # The element may be incomplete. Doubling the text keeps the attempts linear in time.
            text = text[start:]
            position = 0
            more = stream.read(max(_READ_CHARS, len(text))) if len(text) <= LINE_BYTES_MAX else ""
            if not more and not text:
                return
            if not more:
                problem = f"the array's element is not JSON, or exceeds {LINE_BYTES_MAX} bytes"
                raise TraceError(file, number, problem) from None
            text += more
        else:
            yield number, text[start:position]
            number += text.count("\n", start, position)


def read_lines(
    file: str, progress: Progress | None = None
) -> Generator[tuple[int, bytes], None, None]:
    """Yield the numbered non-blank lines, or the elements of a JSON array, as UTF-8."""
    number = 0
    try:
        with ExitStack() as stack:
            raw = stack.enter_context(open(file, "rb"))
            file_bytes = os.fstat(raw.fileno()).st_size if raw.seekable() else 0
            stream, is_array = _open_trace(file, raw, stack)
            for number, line in _split_array(file, stream) if is_array else _split_lines(stream):
                body = line.encode("utf-8", "surrogateescape")
                if progress and file_bytes:
                    progress(raw.tell() / file_bytes)
                if len(body) <= LINE_BYTES_MAX:  # or a line that was cut short could look valid
                    body = body.removeprefix(codecs.BOM_UTF8)
                if body.strip() or len(body) > LINE_BYTES_MAX:
                    yield number, body
    except (OSError, EOFError, ImportError, UnicodeError, lzma.LZMAError, zlib.error) as error:
        raise TraceError(
            file, number, f"cannot be read: {getattr(error, 'strerror', None) or error}"
        ) from error


def decode_record(line: bytes) -> Row:
    """Return the JSON object on a line. Raises `BadRecord`."""
    if len(line) > LINE_BYTES_MAX:
        raise BadRecord(f"the line is longer than {LINE_BYTES_MAX} bytes (LINE_BYTES_MAX)")
    try:
        record = json.loads(line.decode("utf-8"))
    except UnicodeDecodeError as error:
        raise BadRecord(f"byte {error.start + 1} of the line is not UTF-8") from None
    except json.JSONDecodeError as error:
        hint = "; write one object per line (`jq -c .`)" if line.strip() == b"{" else ""
        raise BadRecord(f"not JSON at column {error.colno}: {error.msg}{hint}") from None
    except ValueError as error:  # Python refuses integers with thousands of digits
        raise BadRecord(f"unsupported JSON: {str(error).splitlines()[0]}") from None
    if not isinstance(record, dict):
        kinds: dict[type, str] = {str: "a string", list: "a list"}
        kind = kinds.get(type(record)) or json.dumps(record)
        raise BadRecord(f"expected a JSON object, got {kind:.40}")
    return record
