"""A test double of two CUDA devices, with the semantics that PyTorch documents.

- The current device and each device's current stream belong to a thread.
- Device work is queued on the current stream and runs only when that stream is awaited. Streams do
  not order each other.
- New device memory holds garbage. A host copy is asynchronous only with `non_blocking` and pinned
  memory.
- A device gets a context when it is selected, or when a thread whose current device it is pins
  memory, or queries or awaits an event. Leaving a stream selects the previous device; leaving a
  device does not.
- A failed `cudaHostRegister` also fails the next kernel of its thread.
- During a graph capture, querying an event fails.
- `torch.cuda.Stream` returns one of 32 streams per device and priority, in turn.

The model owns all streams of priority 0. pinfold, but no test, gets `BrokenRule` if it:

- spins: it waits for a stream, for an event without the blocking flag, or in a copy or a wait for
  the device while the model's current stream has work;
- takes one of the model's streams, or uses the device in its own thread without selecting a stream;
- queries or awaits an event while another device is current.

It does not model the caching allocator or timing. With PINFOLD_DEVICE=cuda, `make_gpu` returns the
real device instead.
"""

import ctypes
import os
import sys
import threading
from collections import deque
from contextlib import contextmanager
from functools import partial, wraps
from itertools import cycle
from traceback import walk_stack
from types import SimpleNamespace

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from pinfold.backends import tensors as backend

IS_REAL = os.environ.get("PINFOLD_DEVICE", "cpu").startswith("cuda")
VIEWS = {
    "__getitem__",
    "view",
    "split",
    "detach",
    "as_strided",
    "permute",
    "transpose",
    "expand",
    "unbind",
}
METADATA = {
    "__get__",
    "__len__",
    "data_ptr",
    "numel",
    "stride",
    "storage_offset",
    "untyped_storage",
    "dim",
    "size",
    "is_contiguous",
    "is_conj",
    "is_neg",
}
KERNELS = {"mul", "sum", "cat"}
IN_PLACE = {"zero_", "fill_", "add_"}
LOCK = threading.RLock()
POOL_STREAMS = 32
MODEL_PRIORITY = 0


class BrokenRule(Exception):
    """A call that works on a GPU, but wastes a core, a context or the overlap with the model."""


def is_called_by_pinfold():
    modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_stack(sys._getframe()))
    ours = (name for name in modules if name.startswith(("pinfold.", "test")) and name != __name__)
    return next(ours, "").startswith("pinfold.")


def make_device_tensor(memory, device):
    tensor = memory.as_subclass(DeviceTensor)
    tensor.memory = memory
    tensor.place = device
    return tensor


def fill_with_garbage(tensor):
    tensor.untyped_storage().fill_(0xA5)
    return tensor


class DeviceTensor(torch.Tensor):
    is_cuda = True
    is_cpu = False
    device = property(lambda self: self.place)
    gpu = None

    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        name = function.__name__
        kwargs = kwargs or {}
        gpu = cls.gpu
        tensors = [each for each in tree_leaves(args) if isinstance(each, torch.Tensor)]
        device = next(each.device for each in tensors if each.is_cuda)
        run = partial(
            function,
            *tree_map_only(cls, lambda each: each.memory, args),
            **tree_map_only(cls, lambda each: each.memory, kwargs),
        )
        stream = gpu.current_stream(device)
        if name in VIEWS | METADATA | {"__repr__"}:
            return tree_map_only(torch.Tensor, lambda each: make_device_tensor(each, device), run())
        gpu.check_stream_is_selected(device)
        if name == "cpu":
            return torch.empty(args[0].shape, dtype=args[0].dtype).copy_(args[0])
        if (
            name.endswith("_")
            and run.args[0].is_inference()
            and not torch.is_inference_mode_enabled()
        ):
            raise RuntimeError(
                "Inplace update to inference tensor outside InferenceMode is not allowed"
            )
        if name == "copy_":
            gpu.copy(stream, *args, *run.args, **kwargs)
            return args[0]
        if any(each.device != device for each in tensors):
            raise RuntimeError("Expected all tensors to be on the same device")
        gpu.raise_pending_error()
        if name in IN_PLACE:
            stream.add(run)
            return args[0]
        assert name in KERNELS, f"{name} is not available on the device"
        result = fill_with_garbage(run())
        stream.add(lambda: result.copy_(run()))
        return make_device_tensor(result, device)


class Stream:
    def __init__(self, gpu, device=None, priority=MODEL_PRIORITY):
        self.gpu = gpu
        self.priority = priority
        self.device = gpu.resolve_device(device)
        self.work = deque()
        self.added = 0
        self.done = 0

    def add(self, work):
        with LOCK:
            self.work.append(work)
            self.added += 1

    def run_until(self, position):
        with LOCK, torch.inference_mode():
            while self.done < position:
                self.work.popleft()()
                self.done += 1

    def wait_event(self, event):
        self.add(partial(event.stream.run_until, event.position))

    def has_work_of_the_model(self):
        return self.priority == MODEL_PRIORITY and self.done < self.added

    def synchronize(self):
        self.gpu.require(False, "a wait for a stream spins")
        self.run_until(self.added)


class Event:
    def __init__(self, gpu, blocking=False):
        self.gpu = gpu
        self.is_blocking = blocking
        self.was_queried = False

    def record(self, stream):
        self.stream = stream
        self.device = stream.device
        self.position = stream.added

    def _open_context(self):
        is_current = self.gpu.resolve_device(None) == self.device
        self.gpu.require(is_current, "an event is used while another device is current")
        self.gpu.open_context()

    def synchronize(self):
        self.gpu.require(self.is_blocking, "a wait for an event without the blocking flag spins")
        self._open_context()
        self.stream.run_until(self.position)

    def query(self):
        self._open_context()
        if self.gpu.error:
            raise RuntimeError(self.gpu.error)
        if self.was_queried:
            self.stream.run_until(self.position)
        self.was_queried = True
        return self.stream.done >= self.position


class FakeGpu:
    def __init__(self, monkeypatch):
        self.bus_bytes = self.pageable_bytes = 0
        self.error = ""
        self.is_full = False
        self.contexts = set()
        self.can_pin = True
        self._thread = threading.local()
        self._last_error = threading.local()
        self._pinned = {}
        self.broken_rules = []
        """Also those whose exception one of pinfold's threads has caught."""
        self._test_thread = threading.current_thread()
        self._pools = {}
        self._defaults = [Stream(self, index) for index in range(2)]
        self._streams = list(self._defaults)
        monkeypatch.setattr(DeviceTensor, "gpu", self)
        monkeypatch.setattr("pinfold.backends.tensors._PINNING_WARNING", threading.Lock())
        monkeypatch.setattr(backend, "WINDOWS", backend.WindowPool(backend.WINDOW_COUNTS))
        for name, value in {
            "Stream": self._take_stream,
            "synchronize": self._synchronize_device,
            "Event": partial(Event, self),
            "stream": self.stream,
            "device": self.device,
            "current_stream": self.current_stream,
            "current_device": lambda: self.resolve_device(None).index,
            "is_available": lambda: True,
            "device_count": lambda: 2,
            "cudart": lambda: SimpleNamespace(
                cudaHostRegister=self._register_host_memory,
                cudaHostUnregister=self._unregister_host_memory,
            ),
        }.items():
            monkeypatch.setattr(torch.cuda, name, value)
        monkeypatch.setattr(torch, "empty", partial(self.allocate_empty_tensor, torch.empty))
        monkeypatch.setattr(
            torch, "zeros", lambda *args, **options: torch.empty(*args, **options).zero_()
        )

    def require(self, condition, rule):
        if not condition and is_called_by_pinfold():
            self.broken_rules.append(rule)
            raise BrokenRule(rule)

    def check_stream_is_selected(self, device):
        is_caller = threading.current_thread() is self._test_thread
        is_selected = hasattr(self._thread, f"stream{device.index}")
        self.require(
            is_caller or is_selected, "a thread uses the default stream, as the model does"
        )

    def _take_stream(self, device=None, priority=MODEL_PRIORITY):
        self.require(priority != MODEL_PRIORITY, "a stream of the default priority is the model's")
        device = self.resolve_device(device)
        if (device, priority) not in self._pools:
            streams = [Stream(self, device, priority) for _ in range(POOL_STREAMS)]
            self._streams += streams
            self._pools[device, priority] = cycle(streams)
        return next(self._pools[device, priority])

    def _synchronize_device(self, device=None):
        current = self.current_stream(device)
        self.require(not current.has_work_of_the_model(), "a wait for a busy device spins")
        for stream in self._streams:
            if stream.device == current.device:
                stream.run_until(stream.added)

    def _register_host_memory(self, address, size, flags):
        self.open_context()
        if not self.can_pin:
            self._last_error.message = "CUDA error: out of memory"
            return 2
        self._pinned[address] = size
        return 0

    def _unregister_host_memory(self, address):
        self.open_context()
        del self._pinned[address]
        return 0

    def raise_pending_error(self):
        if message := vars(self._last_error).pop("message", ""):
            raise RuntimeError(message)

    def open_context(self, device=None):
        self.contexts.add(self.resolve_device(device).index)

    def resolve_device(self, device):
        index = device if device is None or isinstance(device, int) else torch.device(device).index
        return torch.device("cuda", getattr(self._thread, "device", 0) if index is None else index)

    def current_stream(self, device=None):
        index = self.resolve_device(device).index
        return getattr(self._thread, f"stream{index}", self._defaults[index])

    @contextmanager
    def _override_thread_local_attributes(self, **values):
        state = vars(self._thread)
        before = dict(state)
        state.update(values)
        try:
            yield
        finally:
            state.clear()
            state.update(before)

    def device(self, device):
        self.open_context(device)
        return self._override_thread_local_attributes(device=self.resolve_device(device).index)

    @contextmanager
    def stream(self, stream):
        index = stream.device.index
        with (
            self.device(index),
            self._override_thread_local_attributes(**{f"stream{index}": stream}),
        ):
            yield
        self.open_context()

    def allocate_empty_tensor(self, real, *shape, device="cpu", pin_memory=False, **options):
        memory = fill_with_garbage(real(*shape, **options))
        if pin_memory:
            self.open_context()
            if not self.can_pin:
                raise RuntimeError("CUDA error: out of memory")
            self._pinned[memory.data_ptr()] = memory
        if torch.device(device).type == "cpu":
            return memory
        self.open_context(device)
        if self.is_full:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return make_device_tensor(memory, self.resolve_device(device))

    def copy(self, stream, target, source, to, origin, non_blocking=False):
        host = next((each for each in (target, source) if each.is_cpu), None)
        is_pageable = host is not None and host.untyped_storage().data_ptr() not in self._pinned
        with LOCK:
            self.bus_bytes += to.nbytes * (target.device != source.device)
            self.pageable_bytes += to.nbytes * is_pageable
        waits = host is not None and (not non_blocking or (is_pageable and host is target))
        self.require(
            not (waits and stream.has_work_of_the_model()), "a copy spins behind the model"
        )
        stream.add(partial(to.copy_, origin.clone() if is_pageable and host is source else origin))
        if waits:
            stream.run_until(stream.added)

    def copy_ranges(self, sources, targets, sizes, is_source_ready):
        """Like `cuMemcpyBatchAsync` between the host and a device."""
        is_own = self.current_stream().priority != MODEL_PRIORITY
        self.require(is_own, "blocks are copied on a stream of the model")
        for source, target, size in torch.stack([sources, targets, sizes], 1).tolist():
            self.bus_bytes += size
            self.pageable_bytes += size * (not any(map(self._is_pinned, (source, target))))
            data = ctypes.string_at(source, size) if is_source_ready else source
            self.current_stream().add(partial(ctypes.memmove, target, data, size))

    def _is_pinned(self, address):
        return any(
            0 <= address - start < getattr(memory, "nbytes", memory)
            for start, memory in self._pinned.items()
        )

    def delay(self):
        """Do nothing, because the fake device already defers all queued work."""

    @contextmanager
    def capture(self):
        self.error = "CUDA error: operation not permitted when stream is capturing"
        yield
        self.error = ""


class RealGpu:
    """A real GPU that counts the bytes transferred over the bus.

    It patches `Tensor.copy_` and `Tensor.cpu`, because pinfold transfers data only through those
    two.
    """

    def __init__(self, monkeypatch):
        self.bus_bytes = self.pageable_bytes = 0
        self.broken_rules = []
        copy = torch.Tensor.copy_
        cpu = torch.Tensor.cpu

        @wraps(copy)
        def copy_and_count(target, source, **options):
            return self._count_transfer(copy(target, source, **options), source)

        @wraps(cpu)
        def download_and_count(source):
            return self._count_transfer(cpu(source), source)

        monkeypatch.setattr(torch.Tensor, "copy_", copy_and_count)
        monkeypatch.setattr(torch.Tensor, "cpu", download_and_count)

    def _count_transfer(self, target, source):
        if target.device != source.device:
            with LOCK:
                self.bus_bytes += target.nbytes
                self.pageable_bytes += sum(
                    each.nbytes for each in (target, source) if each.is_cpu and not each.is_pinned()
                )
        return target

    def delay(self):
        """Keep the current stream busy, so that work queued next finishes late."""
        torch.cuda._sleep(200_000_000)


make_gpu = RealGpu if IS_REAL else FakeGpu
