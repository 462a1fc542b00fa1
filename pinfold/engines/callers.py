"""Finds the objects of an engine that are calling an adapter, but are not passed to it."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import FrameType


def list_calling_frames(kind: type) -> Iterator[FrameType]:
    """Yield the frame of each running method of a `kind`, innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        if "self" in frame.f_code.co_varnames and isinstance(frame.f_locals.get("self"), kind):
            yield frame
        frame = frame.f_back
