"""Size limits for the files that the verification tools read whole."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final

INPUT_BYTES_MAX: Final = 16 << 20


def check_input_size(path: Path | str, bytes_max: int = INPUT_BYTES_MAX, read: int = 0) -> None:
    """Raise `OSError` if a file's size, or the amount already `read` from it, is over the limit."""
    if (read or os.path.getsize(path)) > bytes_max:
        raise OSError(errno.EFBIG, f"the file exceeds the limit of {bytes_max >> 20} MiB")


def read_input(path: Path) -> str:
    """Read a UTF-8 file or pipe. Raises `OSError`, also if it is too large, or `UnicodeError`."""
    check_input_size(path)
    with path.open(encoding="utf-8-sig") as file:
        text = file.read(INPUT_BYTES_MAX + 1)
    check_input_size(path, read=len(text))
    return text
