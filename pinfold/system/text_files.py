"""Decodes the text files that users write or export, as common editors and shells save them.

A file is UTF-8 with or without a byte-order mark, or UTF-16 with one. Line endings become LF.
A `UnicodeError` from this module names the cause and the remedy, but not the file.
"""

from __future__ import annotations

import codecs
import errno
import re
from collections.abc import Callable
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import BinaryIO, Final

FILE_BYTES_MAX: Final = 1 << 20
UTF_8: Final = "utf-8-sig"
UTF_16: Final = "utf-16"

_REMEDY: Final = "save the file as UTF-8"
_UNMARKED_UTF_16: Final = re.compile(rb"[^\0]\0[^\0]\0|\0[^\0]\0[^\0]")
_UNDECODED_BYTE: Final = re.compile("[\udc80-\udcff]")


def find_encoding(head: bytes) -> str:
    """Return the encoding of the file that starts with these bytes. Raises UnicodeError."""
    # These two would decode without an error, to text with zeros that a parser then complains of.
    if head.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        raise UnicodeError(f"the encoding is UTF-32; {_REMEDY}")
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return UTF_16
    if _UNMARKED_UTF_16.match(head):
        raise UnicodeError(f"the encoding seems to be UTF-16 without a byte-order mark; {_REMEDY}")
    return UTF_8


def decode_stream(stream: BinaryIO, encoding: str) -> TextIOWrapper:
    """Return a stream's text. Bytes that are not UTF-8 are escaped, for `check_decoded` to find.

    A reader can thus name the line with such a byte, or skip only that line.
    """
    return TextIOWrapper(stream, encoding, "surrogateescape")


def check_decoded(text: str, first_line: int = 1) -> None:
    """Raise UnicodeError if text from `decode_stream` has an escaped byte."""
    if undecoded := _UNDECODED_BYTE.search(text):
        line = first_line + text.count("\n", 0, undecoded.start())
        raise UnicodeError(f"line {line} has an unknown encoding; {_REMEDY}")


def check_size(size: int, bytes_max: int) -> None:
    """Raise OSError if a file's size is over its limit."""
    if size > bytes_max:
        raise OSError(errno.EFBIG, f"the file exceeds the limit of {bytes_max >> 20} MiB")


def read_text(
    file: Path,
    bytes_max: int = FILE_BYTES_MAX,
    choose_encoding: Callable[[bytes], str] = find_encoding,
) -> str:
    """Read a whole file or pipe. Raises UnicodeError, or OSError, also above `bytes_max`."""
    with file.open("rb") as stream:
        raw = stream.read(bytes_max + 1)
    check_size(len(raw), bytes_max)
    try:
        text = decode_stream(BytesIO(raw), choose_encoding(raw)).read()
    except UnicodeDecodeError as error:
        raise UnicodeError(f"the file is not valid {error.encoding.upper()}; {_REMEDY}") from None
    check_decoded(text)
    return text


def read_line_ending(file: Path) -> str:
    """Return CRLF if the first line of a file that `read_text` accepts ends so, and else LF."""
    raw = file.read_bytes()
    first_line, _, _ = raw.decode(find_encoding(raw)).partition("\n")
    return "\r\n" if first_line.endswith("\r") else "\n"
