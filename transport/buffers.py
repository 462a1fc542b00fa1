"""Copies received frames into existing memory, and reuses the memory of freed frames.

A slice assignment between memoryviews holds the GIL for the whole copy, which stalls all other
threads for tens of milliseconds if the group is large. Large blocks are therefore copied without
the GIL. `pinfold/system/gil.py` says which are large.
"""

from __future__ import annotations

import ctypes
from collections import deque
from collections.abc import Sequence
from threading import Lock
from typing import Any, Final
from weakref import ref

from pinfold.system.gil import should_keep_gil
from pinfold.system.loans import LentBlock
from pinfold.transport.base import KIB, MIB, MisuseError

_PyBUF_SIMPLE: Final = 0
_PyBUF_WRITABLE: Final = 1
_PyBUF_WRITE: Final = 0x200


class _PyBuffer(ctypes.Structure):
    """CPython's `Py_buffer`, of which only the first three fields are read."""

    _fields_ = (
        ("buf", ctypes.c_void_p),
        ("obj", ctypes.py_object),
        ("len", ctypes.c_ssize_t),
        ("itemsize", ctypes.c_ssize_t),
        ("readonly", ctypes.c_int),
        ("ndim", ctypes.c_int),
        ("format", ctypes.c_char_p),
        ("shape", ctypes.c_void_p),
        ("strides", ctypes.c_void_p),
        ("suboffsets", ctypes.c_void_p),
        ("internal", ctypes.c_void_p),
    )


_get_buffer = ctypes.pythonapi.PyObject_GetBuffer
_get_buffer.argtypes = (ctypes.py_object, ctypes.POINTER(_PyBuffer), ctypes.c_int)
_get_buffer.restype = ctypes.c_int
_release_buffer = ctypes.pythonapi.PyBuffer_Release
_release_buffer.argtypes = (ctypes.POINTER(_PyBuffer),)
_release_buffer.restype = None
_view_memory = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)
_allocate_uninitialized = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)
"""With None, like `bytearray(size)` without the pass that writes zeros."""


def buffer_address(buffer: Any, flags: int = _PyBUF_SIMPLE) -> int:
    """Return the address of a contiguous buffer, which stays valid while a view of it exists."""
    raw = _PyBuffer()
    try:
        _get_buffer(buffer, raw, flags)
    except (BufferError, TypeError) as error:
        raise MisuseError(f"cannot copy to or from {type(buffer).__name__}: {error}") from error
    address: int = raw.buf or 0
    _release_buffer(raw)
    return address


def list_address_ranges(views: Sequence[memoryview]) -> list[range]:
    """Return the addresses of flat, nonempty views, with adjacent ones merged."""
    starts: list[int] = []
    ends: list[int] = []
    for view in views:
        if view.readonly:
            start = buffer_address(view)
        else:  # several times faster
            start = ctypes.addressof(ctypes.c_char.from_buffer(view))
        if ends and ends[-1] == start:
            ends[-1] += len(view)
        else:
            starts.append(start)
            ends.append(start + len(view))
    return list(map(range, starts, ends))


def join_adjacent(views: Sequence[memoryview]) -> Sequence[memoryview]:
    """Return the same memory in as few views as possible, valid only while `views` exist."""
    if len(views) == 1:
        return views
    return [
        _view_memory(each.start, len(each), _PyBUF_WRITE) for each in list_address_ranges(views)
    ]


def _flatten_buffer(buffer: Any) -> bytes | memoryview:
    """Return a buffer as bytes or a flat byte view, without copying.

    Raise `MisuseError` if it is not a contiguous buffer.
    """
    if type(buffer) in (bytes, LentBlock):
        return bytes(buffer)
    try:
        view = memoryview(buffer)
        # `cast` fails for a view with a zero-length dimension, so treat an empty view separately.
        return view.cast("B") if view.nbytes else memoryview(b"")
    except TypeError as error:
        raise MisuseError(
            f"a payload must be contiguous buffers, got {type(buffer).__name__}: {error}"
        ) from error


def flatten_buffers(buffers: Sequence[Any]) -> list[bytes | memoryview]:
    """Return each buffer as flat bytes. Raise `MisuseError` for a non-contiguous buffer."""
    return [_flatten_buffer(buffer) for buffer in buffers]


_ALIASED_BYTES: Final = range(16 * KIB, 512 * KIB)
_ALIASED_OFFSETS: Final = range(1, 32)
"""Block sizes and page-offset differences at which some AMD processors copy memory slowly.

`memmove` is several times slower if the target's offset within its page is just above the source's.
That is the usual case for reads: slots are page-aligned, and a large `bytearray` or NumPy array
starts 16 bytes into a page. In that case, it is faster to copy twice, through a temporary buffer.
"""

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_MMAP_THRESHOLD_MAX: Final = 32 * MIB
"""The largest mmap threshold that glibc accepts."""


class _BufferRef(ref[Any]):
    """A weak reference that tracks whether any view of the pooled `buffer` still exists."""

    __slots__ = ("buffer",)
    buffer: bytearray


class BufferPool:
    """A pool of reusable buffers for large incoming frames.

    Up to `bytes_max` bytes of released buffers are kept, because faulting in a new page takes
    longer than filling it.
    """

    _SIZE_STEP: Final = 4 * KIB

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._lock = Lock()
        self._free: deque[bytearray] = deque()
        self._free_bytes = 0
        self._in_use: dict[int, _BufferRef] = {}

    def acquire(self, size: int) -> memoryview:
        """Return `size` arbitrary bytes, which rejoin the pool when their last view is dropped."""
        rounded = -(-size // self._SIZE_STEP) * self._SIZE_STEP
        buffer = self._take_free_buffer(rounded) or _allocate_uninitialized(None, rounded)
        array = (ctypes.c_ubyte * size).from_buffer(buffer)
        self._in_use[id(buffer)] = reference = _BufferRef(array, self._recycle_buffer)
        reference.buffer = buffer
        return memoryview(array).cast("B")

    # If the lock is busy, these two methods bypass the pool, because waiting could deadlock: a
    # buffer can be recycled by the thread that already has the lock, and in a forked child the
    # lock may never be released.

    def _take_free_buffer(self, size: int) -> bytearray | None:
        if self._lock.locked():
            return None
        with self._lock:
            # The latest one may still be in the CPU's cache.
            for age, buffer in enumerate(reversed(self._free), 1):
                if len(buffer) == size:
                    del self._free[-age]
                    self._free_bytes -= size
                    return buffer
        return None

    def _recycle_buffer(self, reference: Any) -> None:
        buffer = reference.buffer
        del self._in_use[id(buffer)]
        if self._lock.locked():
            return
        with self._lock:
            self._free_bytes += len(buffer)
            self._free.append(buffer)
            while self._free_bytes > self._bytes_max:
                self._free_bytes -= len(self._free[0])
                self._free.popleft()


BUFFER_POOL: Final = BufferPool(64 * MIB)
"""The buffer pool of this process."""
POOLED_BYTES_MIN: Final = 32 * KIB
"""The smallest buffer size worth pooling. For smaller buffers, allocating is cheaper."""


def allocate_buffer(size: int) -> memoryview:
    return BUFFER_POOL.acquire(size) if size >= POOLED_BYTES_MIN else memoryview(bytearray(size))


def configure_malloc_to_reuse_frames(keep_bytes: int = 512 * MIB) -> bool:
    """Make malloc retain up to `keep_bytes` of freed frames for reuse.

    The setting is permanent and affects the whole process. Without it, each 1 MiB frame is mapped,
    faulted in page by page and unmapped, which is half of the time spent on receiving a group.
    Return False if the C library lacks the setting, which costs only speed.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    return bool(mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_MAX)) and bool(
        mallopt(_M_TRIM_THRESHOLD, keep_bytes)
    )


def copy_blocks(blocks: Sequence[Any], target: Any, offset: int = 0) -> int:
    """Copy contiguous `blocks` consecutively into the writable buffer `target`, from `offset`.

    Return the number of bytes copied. Raise `MisuseError`, before copying anything, if the blocks
    do not fit.
    """
    buffer_address(target, _PyBUF_WRITABLE)
    view = _flatten(target)
    sources = list(map(_flatten, blocks))
    total = sum(map(len, sources))
    if offset < 0 or offset + total > len(view):
        raise MisuseError(f"{total} bytes at {offset} don't fit a target of {len(view)} bytes")
    for source in sources:
        offset += copy_bytes(source, view[offset:])
    return total


def _flatten(buffer: Any) -> memoryview:
    buffer_address(buffer)
    view = memoryview(buffer)
    return view.cast("B") if view.nbytes else memoryview(bytearray())


def copy_merging_neighbors(copies: Sequence[tuple[memoryview, memoryview]]) -> None:
    """Copy each flat view to a target of its size. Adjacent copies release the GIL only once."""
    merged: list[list[int]] = []
    ends = None
    for source, target in copies:
        if (size := len(source)) != len(target):
            raise MisuseError(f"{size} bytes don't fit a target of {len(target)} bytes")
        address = buffer_address(target, _PyBUF_WRITABLE)
        start = buffer_address(source)
        if (address, start) != ends:
            merged.append([address, start, 0])
        merged[-1][2] += size
        ends = address + size, start + size
    for address, start, size in merged:
        ctypes.memmove(address, start, size)


def copy_bytes(source: memoryview, target: memoryview) -> int:
    """Copy a flat view to the start of another one, and return its size."""
    size = len(source)
    if size < _ALIASED_BYTES.start or size > len(target):  # the latter raises ValueError
        target[:size] = source
        return size
    start = buffer_address(source)
    address = ctypes.addressof(ctypes.c_char.from_buffer(target))
    if size in _ALIASED_BYTES and (address - start) % (4 * KIB) in _ALIASED_OFFSETS:
        target[:size] = bytes(source)
    elif should_keep_gil(size):
        target[:size] = source
    else:
        ctypes.memmove(address, start, size)
    return size
