"""Linux's own system calls for files, with what replaces them on macOS."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from contextlib import suppress
from functools import cache


@cache
def _load_libc() -> ctypes.CDLL:
    """Load the C library on first use, because the simulator imports this module on any system."""
    return ctypes.CDLL(None, use_errno=True)


def call_fallocate(fd: int, mode: int, offset: int, length: int) -> int:
    """Call fallocate(2), and return 0 or the error number."""
    libc = _load_libc()
    if not hasattr(libc, "fallocate"):
        return errno.ENOSYS
    failed = libc.fallocate(fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length))
    return ctypes.get_errno() if failed else 0


def allocate_range(fd: int, offset: int, length: int) -> None:
    """Reserve disk space for a range of a file. Raises OSError."""
    if sys.platform == "linux":
        os.posix_fallocate(fd, offset, length)
    else:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


def sync_deletions(folder_fd: int) -> None:
    """Make a folder's deletions durable, including the holes that were punched in its files."""
    libc = _load_libc()
    if not hasattr(libc, "syncfs"):
        os.fsync(folder_fd)  # such a system has punched no holes
    elif libc.syncfs(folder_fd):
        raise OSError(code := ctypes.get_errno(), os.strerror(code))


def advise_against_readahead(fd: int) -> None:
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)


def drop_cached_pages(fd: int) -> None:
    # Always name the whole file, because the kernel keeps a large folio that a range only overlaps.
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
