"""Binds an asyncio call to the CUDA streams that are current when it is made.

A coroutine's body starts later, possibly after `with torch.cuda.stream(...)` has ended, and it
copies in worker threads.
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


def on_callers_streams(method: F) -> F:
    """Bind a coroutine function to the caller's CUDA streams if its arguments contain tensors."""

    def call(*args: Any, **options: Any) -> Any:
        found: list[Any] = []
        if "torch" in sys.modules:
            args, options = (
                _collect(args, found),
                {name: _collect(value, found) for name, value in options.items()},
            )
        if not found:
            return method(*args, **options)
        from pinfold.backends.tensors import CALLER, Streams

        streams = Streams(found)

        async def bound() -> Any:
            token = CALLER.set(streams)
            try:
                return await method(*args, **options)
            finally:
                CALLER.reset(token)

        return bound()

    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(call)
    else:
        # Python 3.11 has no marker. `inspect` reads this flag, which does not change how the
        # function runs.
        call.__code__ = call.__code__.replace(
            co_flags=call.__code__.co_flags | inspect.CO_COROUTINE
        )
    return cast(F, wraps(method)(call))


def _collect(value: Any, found: list[Any]) -> Any:
    """Add the tensors in `value` to `tensors`. Return `value` with iterators replaced by lists."""
    if is_tensor(value):
        found.append(value)
    elif (
        isinstance(value, Iterable)
        and not isinstance(value, str | bytes | bytearray | array)
        and not hasattr(value, "shape")
    ):
        items = [_collect(item, found) for item in value]
        if not isinstance(value, Sequence) or any(
            new is not old for new, old in zip(items, value, strict=True)
        ):
            return items
    return value
