"""Reads and checks the files that users give to the verification tools."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from pinfold.system.text_files import UTF_16, check_size, find_encoding, read_text

INPUT_BYTES_MAX: Final = 16 << 20


def read_input(path: Path) -> str:
    """Read a file or pipe. Raises `OSError`, also if it is too large, or `UnicodeError`."""
    return read_text(path, INPUT_BYTES_MAX)


def check_python_file(path: Path) -> None:
    """Raise `OSError` or `UnicodeError` if a file is too large, or in an encoding that Python
    would only report as "null bytes".

    Python decodes the file itself, because a source file can declare its encoding.
    """
    check_size(path.stat().st_size, INPUT_BYTES_MAX)
    with path.open("rb") as file:
        if find_encoding(file.peek()) == UTF_16:
            raise UnicodeError("Python cannot run a file in UTF-16; save the file as UTF-8")
