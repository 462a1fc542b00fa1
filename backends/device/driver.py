"""The CUDA calls of the device path, for one device.

Copies and registrations use the driver's own library. Unlike torch's calls, these take plain
addresses, leave no error pending in their thread, and can keep the GIL: beside a busy engine,
reacquiring it takes longer than queuing a copy.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final

import torch

from pinfold.backends.tensors import make_copy_stream, record_cuda_event, use_cuda_stream

_cuda: Any = torch.cuda  # torch.cuda has no type annotations

LIBRARY: Final = "libcuda.so.1"
_REGISTER_PORTABLE: Final = 1
_REGISTER_READ_ONLY: Final = 8
_CAPTURE_MODE_RELAXED: Final = 2


class DevicePathError(Exception):
    """The device path cannot serve. The message completes a sentence that ends in "because"."""


class Driver:
    """Raises OSError without NVIDIA's driver. The other methods must run inside `activate`."""

    def __init__(self, device: Any) -> None:
        self.device = device
        self._quick_calls = ctypes.PyDLL(LIBRARY)
        self._slow_calls = ctypes.CDLL(LIBRARY)
        pointer = ctypes.c_void_p
        self._quick_calls.cuMemcpyAsync.argtypes = pointer, pointer, ctypes.c_size_t, pointer
        self._slow_calls.cuMemHostRegister_v2.argtypes = pointer, ctypes.c_size_t, ctypes.c_uint
        self._slow_calls.cuMemHostUnregister.argtypes = (pointer,)
        handle = ctypes.c_int()
        self._context = pointer()
        _call(self._slow_calls.cuDeviceGet, ctypes.byref(handle), device.index)
        _call(self._slow_calls.cuDevicePrimaryCtxRetain, ctypes.byref(self._context), handle)

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Select the device in this thread, and keep its calls out of other threads' captures.

        By default, CUDA refuses a registration or a wait while any thread captures a graph, and
        also invalidates that capture.
        """
        calls = self._quick_calls
        mode = ctypes.c_int(_CAPTURE_MODE_RELAXED)
        _call(calls.cuCtxPushCurrent_v2, self._context)
        calls.cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))
        try:
            yield
        finally:
            calls.cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))
            calls.cuCtxPopCurrent_v2(ctypes.byref(ctypes.c_void_p()))

    def make_stream(self) -> Any:
        return make_copy_stream(self.device)

    def use_stream(self, stream: Any) -> AbstractContextManager[None]:
        return use_cuda_stream(stream)

    def record_event(self, stream: Any) -> Any:
        return record_cuda_event(stream)

    def count_free_bytes(self) -> int:
        free_bytes: int = _cuda.mem_get_info(self.device)[0]
        return free_bytes

    def allocate_on_device(self, size: int) -> Any:
        """Return a tensor for the current stream. Once it is freed, only that stream reuses it."""
        return self._allocate("device", size, device=self.device)

    def allocate_page_locked(self, size: int) -> Any:
        return self._allocate("page-locked", size, device="cpu", pin_memory=True)

    def _allocate(self, kind: str, size: int, **place: Any) -> Any:
        try:
            return torch.empty(size, dtype=torch.uint8, **place)
        except RuntimeError:
            raise DevicePathError(f"{kind} memory is exhausted") from None

    def copy(self, target: int, source: int, size: int, stream: Any) -> None:
        """Queue a copy. Its host memory must lie within one registration or allocation."""
        _call(self._quick_calls.cuMemcpyAsync, target, source, size, stream.cuda_stream)

    def register(self, address: int, size: int, *, is_writable: bool) -> None:
        """Page-lock mapped memory, for all devices."""
        flags = _REGISTER_PORTABLE | (0 if is_writable else _REGISTER_READ_ONLY)
        _call(self._slow_calls.cuMemHostRegister_v2, address, size, flags)

    def unregister(self, address: int) -> None:
        _call(self._slow_calls.cuMemHostUnregister, address)


def _call(function: Any, *arguments: object) -> None:
    if error := function(*arguments):
        raise DevicePathError(f"{function.__name__} has failed with CUDA error {error}")
