"""When a copy or a hash releases the GIL, and in how many pieces it runs.

Small pieces are hashed while they are still in the CPU's cache. But beside a busy thread, each
release of the GIL costs a switch interval, so the pieces must then be few and large.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from threading import local
from typing import Final

from pinfold.system.clock import perf_counter, thread_time

PIECE_BYTES: Final = 2**20
PARALLEL_BYTES_MIN: Final = 2**19
"""Several threads process smaller blocks more slowly than one: they contend for the GIL."""
_KEPT_BYTES_PER_S: Final = 2 * 10**9
_SLOW_PIECES, _BUSY_INTERVALS = 3, 400
"""After this many slow pieces in a row, the GIL counts as busy for this many switch intervals."""


class _Contention:
    slow_pieces = 0
    until_s = 0.0


class _ThreadRole(local):
    is_parallel = False


_THIS_THREAD: Final = _ThreadRole()


def mark_thread_as_parallel() -> None:
    """Note that other threads do the same work, and go on while this one waits for the GIL."""
    _THIS_THREAD.is_parallel = True


def is_gil_contended() -> bool:
    return perf_counter() < _Contention.until_s


class ContentionMeter:
    """Learns from the calls that it surrounds, each of which releases the GIL once.

    Its finding does not expire, so that it also serves the first transfer after a pause.
    """

    def __init__(self) -> None:
        self._score = 0
        self._idle_s = 0.0

    @property
    def is_contended(self) -> bool:
        return self._score >= _SLOW_PIECES

    def __enter__(self) -> None:
        self._idle_s = perf_counter() - thread_time()

    def __exit__(self, *exception: object) -> None:
        now = perf_counter()
        interval_s = sys.getswitchinterval()
        if now - thread_time() - self._idle_s < interval_s:
            self._score = max(0, self._score - 1)
            return
        self._score = min(self._score + 1, 2 * _SLOW_PIECES)
        if self.is_contended:
            _Contention.until_s = now + _BUSY_INTERVALS * interval_s


def should_keep_gil(size_bytes: int) -> bool:
    """Return whether releasing the GIL would cost more than processing this many bytes.

    That is never so above 1 MB with the switch interval that the engine adapters set, and above
    10 MB with Python's default.
    """
    if size_bytes >= PARALLEL_BYTES_MIN and _THIS_THREAD.is_parallel:
        return False
    is_short = size_bytes <= sys.getswitchinterval() * _KEPT_BYTES_PER_S
    return is_short and (size_bytes < PIECE_BYTES or is_gil_contended())


def split_work(size_bytes: int) -> Iterator[slice]:
    """Yield the pieces in which to process a buffer, and learn from how long each one takes."""
    start = 0
    began_s = perf_counter()
    interval_s = sys.getswitchinterval()
    while size_bytes - start >= PIECE_BYTES and began_s >= _Contention.until_s:
        yield slice(start, start := start + PIECE_BYTES)
        took_s = perf_counter() - began_s
        began_s = perf_counter()
        _Contention.slow_pieces = _Contention.slow_pieces + 1 if took_s > interval_s else 0
        if _Contention.slow_pieces >= _SLOW_PIECES:
            _Contention.slow_pieces = 0
            _Contention.until_s = began_s + _BUSY_INTERVALS * interval_s
    if start < size_bytes:
        yield slice(start, size_bytes)
