"""Runs the device path on the CUDA test double, with its kernels in Triton's interpreter.

The double of the driver's library adds these rules to those of `cuda_double.py`:

- A copy's host memory lies within one registration or page-locked allocation.
- Registrations do not overlap, and their memory is mapped until they end.
- Every call runs with a current context, in the relaxed capture mode.
- A freed device buffer is reused only by the stream that allocated it.

With PINFOLD_DEVICE=cuda, the real driver and the compiled kernels run instead.
"""

import ctypes
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from pinfold.backends.device import TRIAL_VARIABLE, availability, driver, registration, staging
from tests.support.cuda_double import IS_REAL, LOCK, BrokenRule, DeviceTensor, Stream, make_gpu

DEVICE = torch.device("cuda", 0)
BUFFER_BYTES = 96 * 1_024
PIECE_BYTES = 2**21 if IS_REAL else 2**15
KERNELS = "_sum_each_kib", "_walk_sums", "_copy_segments"
RELAXED = 2
READ_ONLY = 8
CUDA_ERROR_NOT_SUPPORTED = 801


def find_access(address):
    """Return the permissions of the mapping at an address, or "" if there is none."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, access, *_ = line.split()
        start, end = span.split("-")
        if int(start, 16) <= address < int(end, 16):
            return access
    return ""


class FakeDriverLibrary:
    def __init__(self, gpu):
        self._gpu = gpu
        self._thread = threading.local()
        self._regions = {}
        # ctypes' functions accept attributes, which bound methods do not.
        calls = {name: partial(getattr(self, name)) for name in dir(self) if name.startswith("cu")}
        for name, call in calls.items():
            call.__name__ = name
        self.calls = SimpleNamespace(**calls)

    def _require(self, condition, rule):
        """`FakeGpu.require` would take this module for a test, and exempt it."""
        if not condition:
            self._gpu.broken_rules.append(rule)
            raise BrokenRule(rule)

    def _check_thread(self):
        self._require(getattr(self._thread, "contexts", 0), "a call has no current context")
        is_relaxed = getattr(self._thread, "mode", 0) == RELAXED
        self._require(is_relaxed, "a call could invalidate another thread's capture")

    def cuDeviceGet(self, *_):  # noqa: N802
        return 0

    cuDevicePrimaryCtxRetain = cuDeviceGet  # noqa: N815

    def cuCtxPushCurrent_v2(self, _):  # noqa: N802
        self._thread.contexts = getattr(self._thread, "contexts", 0) + 1
        return 0

    def cuCtxPopCurrent_v2(self, _):  # noqa: N802
        self._thread.contexts -= 1
        return 0

    def cuThreadExchangeStreamCaptureMode(self, mode):  # noqa: N802
        mode._obj.value, self._thread.mode = getattr(self._thread, "mode", 0), mode._obj.value
        return 0

    def cuMemHostRegister_v2(self, address, size, flags):  # noqa: N802
        self._check_thread()
        overlaps = any(
            address < start + length and start < address + size
            for start, length in self._regions.items()
        )
        self._require(not overlaps, "registrations overlap")
        is_read_only = "w" not in find_access(address)
        self._require(bool(flags & READ_ONLY) == is_read_only, "a mapping has another access")
        self._require(find_access(address + size - 1), "a registration exceeds its mapping")
        self._regions[address] = size
        return 0

    def cuMemHostUnregister(self, address):  # noqa: N802
        self._check_thread()
        self._require(find_access(address), "registered memory was unmapped")
        del self._regions[address]
        return 0

    def cuMemcpyAsync(self, target, source, size, stream):  # noqa: N802
        self._check_thread()
        pinned = {start: getattr(each, "nbytes", each) for start, each in self._gpu._pinned.items()}
        is_inside = any(
            start <= address and address + size <= start + length
            for start, length in (pinned | self._regions).items()
            for address in (target, source)
        )
        self._require(is_inside, "a copy leaves its page-locked region")
        stream.add(partial(ctypes.memmove, target, source, size))
        return 0


class QueuedKernel:
    def __init__(self, kernel):
        from triton.runtime.interpreter import InterpretedFunction

        self._kernel = InterpretedFunction(kernel.fn)

    def __getitem__(self, grid):
        def launch(*arguments, **_):
            torch.cuda.current_stream().add(partial(self._kernel[grid], *arguments))

        return launch


class DevicePath:
    """The device, and what the device path has asked of it. Buffers and pieces are small."""

    def __init__(self, patch):
        pytest.importorskip("triton", reason="needs Triton: make transformers")
        patch.setenv(TRIAL_VARIABLE, "1")
        self.gpu = make_gpu(patch)
        self.registered = {}
        """The sizes of the registered pieces of nodes' memory, by address."""
        self.staging = {}
        self.copies = []
        """The size of each copy, also those of tables."""
        self.free_bytes = 2**34
        self.can_register = True
        self.can_allocate = True
        patch.setattr(availability, "_copiers", {})
        patch.setattr(availability, "_logged_reasons", set())
        patch.setattr(availability, "BUFFER_BYTES", BUFFER_BYTES)
        patch.setattr(registration, "PIECE_BYTES", PIECE_BYTES)
        patch.setattr(staging, "PIECE_BYTES", PIECE_BYTES)
        patch.setattr(staging, "STAGING_BYTES", 2 * PIECE_BYTES)
        patch.setattr(staging, "_areas", [])
        patch.setattr("pinfold.client.shared_memory.DEVICE_PATH_BYTES_MIN", 1)
        patch.setattr("pinfold.client.device_puts.DEVICE_PATH_BYTES_MIN", 1)
        if not IS_REAL:
            self._replace_device(patch)
        self._watch_driver(patch)

    def _replace_device(self, patch):
        from triton.runtime.interpreter import InterpretedFunction
        from triton.runtime.jit import JITFunction

        from pinfold.backends.device import kernels

        # TRITON_INTERPRET counts only at Triton's import, which an earlier test may have made.
        def interpret(function, *arguments, **options):
            return InterpretedFunction(function.fn)(*arguments, **options)

        patch.setattr(JITFunction, "__call__", interpret)
        for name in KERNELS:
            patch.setattr(kernels, name, QueuedKernel(getattr(kernels, name)))
        library = FakeDriverLibrary(self.gpu).calls
        libraries = {"PyDLL": lambda _: library, "CDLL": lambda _: library}
        patch.setattr(driver, "ctypes", SimpleNamespace(**vars(ctypes) | libraries))
        patch.setattr(Stream, "cuda_stream", property(lambda stream: stream), raising=False)
        patch.setattr(DeviceTensor, "itemsize", property(lambda each: each.memory.itemsize))
        patch.setattr(torch.cuda, "mem_get_info", lambda _: (self.free_bytes, 2**35))
        allocate = driver.Driver.allocate_on_device
        buffers = {}

        def allocate_or_reuse(owner, size):
            with LOCK:
                key = torch.cuda.current_stream(), size
                return (
                    buffers[key]
                    if key in buffers
                    else buffers.setdefault(key, allocate(owner, size))
                )

        patch.setattr(driver.Driver, "allocate_on_device", allocate_or_reuse)

    def _watch_driver(self, patch):
        real = SimpleNamespace(**vars(driver.Driver))

        def register(owner, address, size, *, is_writable):
            if not self.can_register:
                driver._call(fail_to_register)
            real.register(owner, address, size, is_writable=is_writable)
            (self.staging if is_writable else self.registered)[address] = size

        def fail_to_register():
            return CUDA_ERROR_NOT_SUPPORTED

        def unregister(owner, address):
            real.unregister(owner, address)
            self.registered.pop(address, None)

        def copy(owner, target, source, size, stream):
            self.copies.append(size)
            real.copy(owner, target, source, size, stream)

        def allocate_on_device(owner, size):
            if self.can_allocate:
                return real.allocate_on_device(owner, size)
            with pytest.MonkeyPatch.context() as failing:
                failing.setattr(torch, "empty", raise_out_of_memory)
                return owner._allocate("device", size)

        def count_free_bytes(owner):
            return min(self.free_bytes, real.count_free_bytes(owner))

        for method in register, unregister, copy, allocate_on_device, count_free_bytes:
            patch.setattr(driver.Driver, method.__name__, method)

    def get_copier(self):
        copier = availability.get_device_copier(DEVICE)
        assert copier is not None, "the self-test has failed"
        self.copies.clear()
        return copier

    def make_tensor(self, source):
        """Return a copy of a host tensor on the device, once it has arrived."""
        return torch.empty(source.shape, dtype=source.dtype, device=DEVICE).copy_(source)


def raise_out_of_memory(*_, **__):
    raise torch.OutOfMemoryError("CUDA out of memory")


@pytest.fixture(name="path")
def device_path_fixture(monkeypatch):
    path = DevicePath(monkeypatch)
    yield path
    for area in staging._areas:
        area.registration._unregister()  # a process keeps its own area for good
    assert path.gpu.broken_rules == []


def draw_bytes(*shape, seed=0):
    """Return a host tensor of random bytes, none of which is 0."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(1, 256, shape, generator=generator, dtype=torch.uint8)


def list_fallbacks(caplog):
    lines = [record.getMessage() for record in caplog.records]
    return [line.partition("because ")[2] for line in lines if "through host memory" in line]
