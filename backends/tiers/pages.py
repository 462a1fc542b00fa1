"""Faults a slab's pages in, as huge pages where the kernel gives them.

This uses ctypes, because `mmap.madvise` keeps the GIL.
"""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Callable
from threading import Event
from typing import Final

HUGE_PAGE_BYTES: Final = 2**21
MADV_POPULATE_WRITE: Final = 23
"""Faults pages in without changing their contents (Linux 5.14)."""
MADV_COLLAPSE: Final = 25
"""Makes a huge page, unless `shmem_enabled` is `deny` (Linux 6.1)."""
_MREMAP_TO_ADDRESS: Final = 3


def prefault_pages(memory: mmap.mmap, should_stop: Callable[[], bool], done: Event) -> None:
    """Fault in a shared mapping, and set `done`. An older kernel leaves that to the first use."""
    # Keep the normal priority: this thread takes the GIL and the kernel's lock on the address
    # space, so the whole node would wait while a busy host starves it.
    libc = ctypes.CDLL(None)
    pointer = ctypes.c_void_p
    size_t = ctypes.c_size_t
    libc.madvise.argtypes = pointer, size_t, ctypes.c_int
    libc.mremap.argtypes = pointer, size_t, size_t, ctypes.c_int, pointer
    libc.mremap.restype = pointer
    start = _find_address(memory)
    huge = HUGE_PAGE_BYTES
    # A collapse needs an aligned address, so each page is mapped a second time, into this window.
    with mmap.mmap(-1, 2 * huge, mmap.MAP_PRIVATE) as window:
        aligned = -(-_find_address(window) // huge) * huge
        for offset in range(0, len(memory), huge):
            address = start + offset
            size = min(huge, len(memory) - offset)
            if should_stop() or libc.madvise(address, 1, MADV_POPULATE_WRITE):
                return
            if libc.mremap(address, 0, size, _MREMAP_TO_ADDRESS, aligned) == aligned:
                libc.madvise(aligned, size, MADV_COLLAPSE)
            if libc.madvise(address, size, MADV_POPULATE_WRITE):
                return
    done.set()


def _find_address(memory: mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))
