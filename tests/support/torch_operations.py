"""Counts what reaches torch's dispatcher, whatever the code under test records."""

import torch
from torch.utils._python_dispatch import TorchDispatchMode


class OperationLog(TorchDispatchMode):
    """The operations of this thread, with views. A download from `meta` yields zeros."""

    def __init__(self):
        super().__init__()
        self.names = []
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
