"""Lets work that grows with the stored data tell its server that it advances.

A server takes that as a sign of life while its event loop cannot run. Each thread has its own
listener, so that background work does not hide a stuck loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_listener: Final = ContextVar[Callable[[], None] | None]("progress", default=None)


def report_progress() -> None:
    if listener := _listener.get():
        listener()


@contextmanager
def watch_progress(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` for each `report_progress` of this thread in the `with` block."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)
