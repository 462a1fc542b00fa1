"""Client memory that a node on the same host can read, so that a put copies its bytes only once.

A region is a memfd sealed against shrinking, because reading a truncated mapping would crash the
node. The node maps the region read-only, copies the blocks, and verifies the copied bytes. A client
that changes the bytes meanwhile therefore only fails its own write.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import weakref
from itertools import count
from typing import Any, Final

from pinfold.transport.base import BadBytes
from pinfold.transport.buffers import buffer_address

REGIONS_MAX: Final = 64
"""Maximum shared memory regions per connection. Blocks in further regions use the socket."""

# Defined here because Python builds for an old libc, such as conda-forge's, lack these constants.
_ADD_SEALS, _GET_SEALS, _SEAL_SHRINK, _CLOEXEC_AND_SEALABLE = 1033, 1034, 2, 3


class SharedRegion(mmap.mmap):
    number: int
    descriptor: int
    address: int


LIVE_REGIONS: Final[weakref.WeakValueDictionary[int, SharedRegion]] = weakref.WeakValueDictionary()
_region_numbers = count(1)


def shared_buffer(size_bytes: int) -> memoryview:
    """Allocate zeroed, writable memory from which a node on this host stores blocks with one copy
    instead of two.

    Pass slices of it, or arrays and tensors made with `frombuffer`, to any put. Allocate a few
    large buffers and reuse them. The node can read the whole buffer, and a forked child shares it.
    It is freed with its last view.

    Raises ValueError unless `size_bytes` is positive, and OSError if the memory cannot be
    allocated.
    """
    if size_bytes < 1:
        raise ValueError(f"size_bytes must be positive, got {size_bytes}")
    descriptor = int(
        ctypes.CDLL(None, use_errno=True).memfd_create(b"pinfold-client", _CLOEXEC_AND_SEALABLE)
    )
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    try:
        os.ftruncate(descriptor, size_bytes)
        fcntl.fcntl(descriptor, _ADD_SEALS, _SEAL_SHRINK)
        region = SharedRegion(descriptor, 0)
    except BaseException:
        os.close(descriptor)
        raise
    weakref.finalize(region, os.close, descriptor)
    region.number, region.descriptor, region.address = (
        next(_region_numbers),
        descriptor,
        buffer_address(region),
    )
    LIVE_REGIONS[region.number] = region
    return memoryview(region)


def find_shared_memory_region_of_buffer(block: Any) -> tuple[SharedRegion, int] | None:
    """Return the shared region that contains a flat buffer and the offset in it, or None."""
    address = buffer_address(block)
    for reference in LIVE_REGIONS.valuerefs():
        region = reference()
        if region is not None and 0 <= address - region.address <= len(region) - len(block):
            return region, address - region.address
    return None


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
