"""Direct I/O, which keeps a node's SSD tier out of the page cache.

Large, aligned transfers go between the device and the caller's memory. The rest, and everything on
a file system without direct I/O, goes through the page cache and is dropped from it after the read
or the sync.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from pinfold.backends.tier import TierCorrupt
from pinfold.backends.tiers.blockfile import ALIGN_BYTES
from pinfold.backends.tiers.files import IOV_MAX, Files, skip_bytes, translate_os_errors
from pinfold.system.file_calls import advise_against_readahead, drop_cached_pages
from pinfold.system.linux_flags import O_DIRECT

DIRECT_BYTES_MIN: Final = 128 * 2**10
"""Smaller transfers use the page cache, which merges the writes of one batch."""

_UNSUPPORTED_ERRNOS: Final = (errno.EINVAL, errno.EOPNOTSUPP, errno.EFAULT)

# `bytearray(size)` would zero the memory while it holds the GIL.
_allocate_bytearray = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)


def allocate_aligned_buffer(size: int) -> memoryview:
    """Return `size` bytes of uninitialized memory that is aligned for direct I/O."""
    view = memoryview(_allocate_bytearray(None, size + ALIGN_BYTES))
    start = -_get_address(view) % ALIGN_BYTES
    return view[start : start + size]


def align_up(size: int) -> int:
    return -(-size // ALIGN_BYTES) * ALIGN_BYTES


def _get_address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


def _take_aligned_prefix(views: Sequence[memoryview]) -> list[memoryview]:
    """Return the leading whole pages of `views`, as far as one direct system call can take them."""
    aligned: list[memoryview] = []
    for view in views[:IOV_MAX]:
        # ctypes cannot give the address of a read-only buffer.
        if len(view) < ALIGN_BYTES or view.readonly or _get_address(view) % ALIGN_BYTES:
            break
        tail = len(view) % ALIGN_BYTES
        aligned.append(view[: len(view) - tail])
        if tail:
            break
    return aligned


class DirectFiles(Files):
    """A `Files` implementation that leaves only unsynced writes in the page cache."""

    _has_direct_io = bool(O_DIRECT)

    @contextmanager
    def opened(self, name: str) -> Iterator[Callable[[int, int], bytes | memoryview]]:
        if name in self._open_files:
            # The file may have unsynced writes, which a direct read would first have to flush. The
            # sync drops what this read caches.
            with super().opened(name) as read:
                yield read
        else:
            yield lambda offset, length: self._read_range(name, offset, length)

    def _read_range(self, name: str, offset: int, length: int) -> memoryview:
        # Start at a page boundary, so that unaligned blocks can also be read directly.
        head = offset % ALIGN_BYTES
        buffer = allocate_aligned_buffer(head + length)
        self._read_file(name, offset - head, [buffer])
        return buffer[head:].toreadonly()

    def read_into(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        self._read_file(name, offset, buffers)

    def _read_file(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        with self._translate_lookup_errors(f"reading {name}"):
            offset, queue = self._transfer_directly(os.preadv, os.O_RDONLY, name, offset, buffers)
            if not queue:
                return
            fd = os.open(self._path_of(name), os.O_RDONLY | os.O_CLOEXEC)
            try:
                advise_against_readahead(fd)  # readahead would read other copies
                while queue:
                    count = os.preadv(fd, queue[:IOV_MAX], offset)
                    if not count:
                        raise TierCorrupt(
                            f"{name} is truncated at byte {offset}: {sum(map(len, queue))} bytes "
                            "are missing"
                        )
                    offset += count
                    queue = skip_bytes(queue, count)
            finally:
                drop_cached_pages(fd)
                os.close(fd)

    def write(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        with translate_os_errors(f"writing {name}"):
            offset, queue = self._transfer_directly(os.pwritev, os.O_WRONLY, name, offset, buffers)
        super().write(name, offset, queue)

    def sync(self, name: str) -> None:
        super().sync(name)
        drop_cached_pages(self._open_files[name])

    def _transfer_directly(
        self,
        call: Callable[[int, list[memoryview], int], int],
        mode: int,
        name: str,
        offset: int,
        buffers: Sequence[memoryview],
    ) -> tuple[int, list[memoryview]]:
        """Read or write as much as direct I/O can. Return the offset and buffers of the rest."""
        queue = [view for view in buffers if view.nbytes]
        while self._has_direct_io and not offset % ALIGN_BYTES:
            aligned = _take_aligned_prefix(queue)
            if sum(map(len, aligned)) < DIRECT_BYTES_MIN:
                break
            try:
                fd = os.open(self._path_of(name), mode | O_DIRECT | os.O_CLOEXEC)
                try:
                    count = call(fd, aligned, offset)
                finally:
                    os.close(fd)
            except OSError as error:
                if error.errno not in _UNSUPPORTED_ERRNOS:
                    raise
                self._has_direct_io = False
                count = 0
            if not count:
                break
            offset += count
            queue = skip_bytes(queue, count)
        return offset, queue
