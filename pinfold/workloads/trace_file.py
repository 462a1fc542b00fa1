"""The lines of a trace file, whatever its compression and encoding."""

from __future__ import annotations

import bz2
import codecs
import gzip
import json
import lzma
import os
import re
import zlib
from collections.abc import Callable, Generator
from contextlib import ExitStack
from io import BufferedReader, TextIOWrapper
from itertools import count
from typing import Any, Final

from pinfold.core.errors import PinfoldError

LINE_BYTES_MAX: Final = 1 << 26
"""The longest accepted line: about ten million tokens as text, or three million 64-bit hashes."""

NO_PROMPT: Final = (
    "no block hashes: the field hash_ids is missing, as are prompt, input and messages, and prefix "
    "reuse cannot be derived from lengths or times"
)
Progress = Callable[[float], None]
"""Receives the completed fraction of a task."""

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


class TraceError(PinfoldError):
    """A trace file is unreadable or malformed.

    `line` is the 1-based line number, or 0 for an error about the whole file.
    """

    exit_code = 2

    def __init__(self, file: str, line: int, what: str) -> None:
        super().__init__(f"{file}:{line}: {what}" if line else f"{file}: {what}")
        self.file = file
        self.line = line


class BadRecord(Exception):
    """A line is invalid. The reader adds its number. The message never quotes a prompt."""


def _decode_stream(file: str, stream: BufferedReader, stack: ExitStack) -> TextIOWrapper:
    """Detect a trace's compression and encoding.

    An unsupported format raises a `TraceError` that names the format.
    """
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
    if _is_array_or_table(text):
        problem = (
            "is not JSON Lines: write one JSON object per line (for a JSON array, `jq -c '.[]'`)"
        )
        has_prompts = any(name in text for name in ("hash", "prompt", '"input"', "messages"))
        raise TraceError(file, 0, problem if has_prompts else NO_PROMPT)
    return stack.enter_context(TextIOWrapper(stream, encoding, "surrogateescape"))


def _is_array_or_table(text: str) -> bool:
    """Return whether a file's beginning is that of a JSON array or of CSV."""
    first, _, rest = text.partition("\n")
    if re.match(r"\[\s*\{", text):
        return True
    if text.startswith("{") or rest.lstrip().startswith("{"):
        return False  # only the first line can be bad, and its error has its number
    return text.startswith("[") or bool(set(first) & set(",;\t"))


def read_lines(
    file: str, progress: Progress | None = None
) -> Generator[tuple[int, bytes], None, None]:
    """Yield the numbered non-blank lines as UTF-8, without reading an overlong line whole."""
    number = 0
    try:
        with ExitStack() as stack:
            raw = stack.enter_context(open(file, "rb"))
            file_bytes = os.fstat(raw.fileno()).st_size if raw.seekable() else 0
            stream = _decode_stream(file, raw, stack)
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
                if progress and file_bytes:
                    progress(raw.tell() / file_bytes)
                if body.strip():
                    yield number, body
    except (OSError, EOFError, UnicodeError, lzma.LZMAError, zlib.error) as error:
        raise TraceError(
            file, number, f"cannot be read: {getattr(error, 'strerror', None) or error}"
        ) from error


def decode_record(line: bytes) -> dict[str, Any]:
    """Return the JSON object on a line. Raises `BadRecord`."""
    try:
        record = json.loads(line.decode("utf-8"))
    except UnicodeDecodeError as error:
        raise BadRecord(f"byte {error.start + 1} of the line is not UTF-8") from None
    except json.JSONDecodeError as error:
        hint = "; write one object per line (`jq -c .`)" if line.strip() == b"{" else ""
        raise BadRecord(f"not JSON at column {error.colno}: {error.msg}{hint}") from None
    except RecursionError:
        raise BadRecord("not a request: nested too deeply") from None
    except ValueError as error:  # Python refuses integers with thousands of digits
        raise BadRecord(f"unsupported JSON: {str(error).splitlines()[0]}") from None
    if not isinstance(record, dict):
        kinds: dict[type, str] = {str: "a string", list: "a list"}
        kind = kinds.get(type(record)) or json.dumps(record)
        raise BadRecord(f"expected a JSON object, got {kind:.40}")
    return record
