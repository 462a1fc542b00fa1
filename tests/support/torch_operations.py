"""Counts what reaches torch's dispatcher, whatever the code under test records."""

import threading
from contextlib import contextmanager
from functools import wraps

import torch
from torch.utils._python_dispatch import (
    TorchDispatchMode,
    _disable_current_modes,
    _get_current_dispatch_mode,
)

from tests.support import cuda_double


class OperationLog(TorchDispatchMode):
    """The operations of this thread, with views. A download from `meta` yields zeros."""

    def __init__(self, names=None):
        super().__init__()
        self.names = [] if names is None else names
        self.downloaded_bytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        name = function.overloadpacket.__name__
        self.names.append(name)
        if name == "copy_" and args[0].is_cpu and not args[1].is_cpu:
            self.downloaded_bytes += args[1].nbytes
            if args[1].is_meta:
                return args[0].zero_()
        targets = [each for each in (*args, *kwargs.values()) if isinstance(each, torch.device)]
        if name in ("to", "_to_copy") and targets == [torch.device("cpu")] and not args[0].is_cpu:
            self.downloaded_bytes += args[0].nbytes
            if args[0].is_meta:
                return torch.zeros_like(args[0], device="cpu")
        return function(*args, **kwargs)


@contextmanager
def log_all_threads(patch):
    """Yield a list that gets the operations of this thread, and of those that start from now on."""
    names = []
    run = threading.Thread.run

    def run_with_log(thread):
        with OperationLog(names):
            run(thread)

    patch.setattr(threading.Thread, "run", run_with_log)
    if not cuda_double.IS_REAL:
        _hide_work_of_the_double(patch, names)
    with OperationLog(names):
        yield names


def _hide_work_of_the_double(patch, names):
    """The double runs several operations on the host for each one that it gets."""

    def hide(function):
        @wraps(function)
        def run_unseen(*arguments, **options):
            with _disable_current_modes():
                return function(*arguments, **options)

        return run_unseen

    handle = hide(cuda_double.DeviceTensor.__torch_function__)

    def count_once(_, function, *arguments):
        is_nested = _get_current_dispatch_mode() is None
        if is_nested or function.__name__ in cuda_double.METADATA:
            return handle.__wrapped__(function, *arguments)
        names.append(function.__name__)
        return handle(function, *arguments)

    patch.setattr(cuda_double.DeviceTensor, "__torch_function__", classmethod(count_once))
    patch.setattr(cuda_double.Stream, "run_until", hide(cuda_double.Stream.run_until))
    for name in "fill_with_garbage", "make_device_tensor":
        patch.setattr(cuda_double, name, hide(getattr(cuda_double, name)))
