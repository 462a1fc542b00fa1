"""Copies a client's blocks into a node's slab.

Linux serializes all `pwritev` calls on one file, so large copies go through a mapping. It covers
only their huge pages and lasts only for the copy, because it invites stray pointers. One
core copies only a few GB/s, so a long copy is divided among threads.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
from collections.abc import Sequence
from threading import Thread
from typing import Final

from pinfold.system.gil import PIECE_BYTES, is_gil_contended
from pinfold.transport.base import KIB, MIB, BadBytes
from pinfold.transport.buffers import buffer_address, list_address_ranges
from pinfold.transport.huge_pages import HUGE_PAGE_BYTES

MAPPED_BYTES_MIN: Final = MIB
MAPPED_BLOCK_BYTES_MIN: Final = 32 * KIB
"""For smaller copies, and for smaller blocks on average, one system call is cheaper."""
THREAD_BYTES: Final = 16 * MIB
"""The most that one thread copies at a time, for which the end of its call has to wait."""
THREADS_MAX: Final = 8
_MAP_FIXED: Final = 0x10
_MADV_POPULATE_READ: Final = 22

_libc = ctypes.PyDLL(None, use_errno=True)  # its calls keep the GIL
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long
_libc.madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


def count_copy_bytes_max() -> int:
    """Return the size of the longest copy. It takes up to half of this process's cores."""
    return THREAD_BYTES * max(1, min(THREADS_MAX, len(os.sched_getaffinity(0)) // 2))


def copy_to_slab(slab: int, views: Sequence[memoryview], offset: int) -> int:
    """Write to the descriptor `slab`, and return the number of bytes written.

    A copy of more than `THREAD_BYTES` must not be interrupted: its threads would lose the mapping.
    """
    size = sum(map(len, views))
    if size >= max(MAPPED_BYTES_MIN, len(views) * MAPPED_BLOCK_BYTES_MIN):
        sources = list_address_ranges(views)
        # Each source releases the GIL once.
        if size >= len(sources) * PIECE_BYTES or not is_gil_contended():
            return _copy_through_mapping(slab, sources, offset)
    try:
        return os.pwritev(slab, views, offset)
    except OSError as error:
        if error.errno != errno.EFBIG:  # `ulimit -f` does not apply to a mapping
            raise
    return _copy_through_mapping(slab, list_address_ranges(views), offset)


def _copy_through_mapping(slab: int, sources: list[range], offset: int) -> int:
    size = sum(map(len, sources))
    if not 0 <= offset <= os.fstat(slab).st_size - size:
        raise BadBytes("a node has granted a range outside its slab")
    # The kernel maps a huge page only as a whole, and only at an aligned address.
    lead = offset % HUGE_PAGE_BYTES
    length = _round_up(lead + size)
    with mmap.mmap(-1, length + HUGE_PAGE_BYTES, mmap.MAP_PRIVATE, mmap.PROT_READ) as reserved:
        start = _round_up(buffer_address(reserved))
        access = mmap.PROT_READ | mmap.PROT_WRITE
        flags = mmap.MAP_SHARED | _MAP_FIXED
        if _libc.mmap(start, length, access, flags, slab, offset - lead) != start:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        _libc.madvise(start, length, mmap.MADV_DONTFORK)
        target = start + lead
        # This saves a fault per page. Before Linux 5.14 it fails, which costs only speed.
        _libc.madvise(target - target % mmap.PAGESIZE, size, _MADV_POPULATE_READ)
        _copy_shares(_divide(sources, target))
    return size


def _divide(sources: list[range], target: int) -> list[list[tuple[int, range]]]:
    """Return each thread's share of the sources, each with its target address."""
    shares: list[list[tuple[int, range]]] = []
    space = 0
    for source in sources:
        rest = source
        while rest:
            if not space:
                shares.append([])
                space = THREAD_BYTES
            part = rest[:space]
            shares[-1].append((target, part))
            target += len(part)
            space -= len(part)
            rest = rest[len(part) :]
    return shares


def _copy_shares(shares: list[list[tuple[int, range]]]) -> None:
    threads = []
    try:
        for share in shares[1:]:
            thread = Thread(target=_copy_ranges, args=[share], name="pinfold-write")
            try:
                thread.start()
                threads.append(thread)
            except RuntimeError:  # no thread is available, or the interpreter is exiting
                _copy_ranges(share)
        _copy_ranges(shares[0])
    finally:
        for thread in threads:
            thread.join()


def _copy_ranges(copies: list[tuple[int, range]]) -> None:
    for target, source in copies:
        ctypes.memmove(target, source.start, len(source))


def _round_up(size: int) -> int:
    return size + -size % HUGE_PAGE_BYTES
