"""Binds an asyncio call to the CUDA streams that are current when the call is made.

The streams must be captured at once, because a coroutine's body starts later, possibly after
`with torch.cuda.stream(...)` has ended, and because the tensors are copied in other threads.
"""

from __future__ import annotations

import inspect
import sys
from array import array
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from typing import Any, TypeVar, cast

from pinfold.client.buffers import is_tensor

F = TypeVar("F", bound=Callable[..., Any])


def bind_caller_cuda_streams(method: F) -> F:
    """Bind a coroutine function to the caller's CUDA streams if its arguments contain tensors."""

    def capture_cuda_streams(*args: Any, **options: Any) -> Any:
        tensors: list[Any] = []
        if "torch" in sys.modules:
            args = _collect_tensors(args, tensors)
            options = {name: _collect_tensors(value, tensors) for name, value in options.items()}
        if not tensors:
            return method(*args, **options)
        from pinfold.backends.tensors import CALLER_STREAMS, Streams

        streams = Streams(tensors)

        async def run_on_caller_cuda_streams() -> Any:
            token = CALLER_STREAMS.set(streams)
            try:
                return await method(*args, **options)
            finally:
                CALLER_STREAMS.reset(token)

        return run_on_caller_cuda_streams()

    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(capture_cuda_streams)
    else:
        # Python 3.11 lacks `markcoroutinefunction`. Set the code flag that `inspect` uses to
        # recognize a coroutine function. The flag does not change how the function runs.
        capture_cuda_streams.__code__ = capture_cuda_streams.__code__.replace(
            co_flags=capture_cuda_streams.__code__.co_flags | inspect.CO_COROUTINE
        )
    return cast(F, wraps(method)(capture_cuda_streams))


def _collect_tensors(value: Any, tensors: list[Any]) -> Any:
    """Add the tensors in `value` to `tensors`. Return `value` with iterators replaced by lists."""
    if is_tensor(value):
        tensors.append(value)
    elif (
        isinstance(value, Iterable)
        and not isinstance(value, str | bytes | bytearray | array)
        and not hasattr(value, "shape")
    ):
        items = [_collect_tensors(item, tensors) for item in value]
        if not isinstance(value, Sequence) or any(
            new is not old for new, old in zip(items, value, strict=True)
        ):
            return items
    return value
