"""Memory from which clients of releases 0.3 and 0.4 let a node on their host copy blocks.

A region is a memfd sealed against shrinking, because reading a truncated mapping would crash the
node. The node maps the region read-only, copies the blocks, and verifies the copied bytes. A client
that changes the bytes meanwhile therefore only fails its own write.
"""

from __future__ import annotations

import fcntl
import mmap
import os

from pinfold.transport.base import MIB, BadBytes
from pinfold.transport.huge_pages import map_huge_pages

# Defined here because Python builds for an old libc, such as conda-forge's, lack these constants.
_GET_SEALS = 1034
_SEAL_SHRINK = 2
_ALLOCATED_BYTES_MAX = 1_024 * MIB
"""A larger buffer gets its pages at their first use, because a program may use only a few."""


def shared_buffer(size_bytes: int) -> memoryview:
    """Allocate zeroed, writable, page-aligned memory, which a forked child shares.

    Puts from it are no faster than from any other buffer. It is freed with its last view.

    Raises ValueError unless `size_bytes` is positive, and OSError if the memory cannot be
    allocated.
    """
    if size_bytes < 1:
        raise ValueError(f"size_bytes must be positive, got {size_bytes}")
    allocates = size_bytes <= _ALLOCATED_BYTES_MAX
    return map_huge_pages(-1, size_bytes, is_writable=True, allocates=allocates)


def map_region(descriptor: int, own_memfd: int) -> memoryview:
    """Map a client's region read-only and close its descriptor.

    `own_memfd` is any memfd of this process. Raise `BadBytes` if the region is unsafe to map.
    """
    try:
        # Accept only an ordinary memfd, because reading a hole in huge pages can raise SIGBUS.
        is_ordinary_memfd = os.fstat(descriptor).st_dev == os.fstat(own_memfd).st_dev
        if not (is_ordinary_memfd and fcntl.fcntl(descriptor, _GET_SEALS) & _SEAL_SHRINK):
            raise BadBytes("shared memory must be a memfd sealed against shrinking")
        return memoryview(mmap.mmap(descriptor, 0, mmap.MAP_SHARED, mmap.PROT_READ))
    except (OSError, ValueError) as error:
        raise BadBytes(f"cannot map the client's shared memory: {error}") from None
    finally:
        os.close(descriptor)
