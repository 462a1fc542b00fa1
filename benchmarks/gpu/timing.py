"""Times calls that queue work on a device."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch


class Timed(NamedTuple):
    seconds: float
    result: Any


def time_call(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Timed:
    """Include the work that the call leaves on the device, and none from before."""
    _wait_for_device()
    started_s = time.perf_counter()
    result = call(*args, **kwargs)
    _wait_for_device()
    return Timed(time.perf_counter() - started_s, result)


def _wait_for_device() -> None:
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
