"""The only module that reads the time.

- The `monotonic*` functions time leases, timeouts and retries. They share one source, which the
  test suite replaces with a slower one. No setting or environment variable does.
- `perf_counter*` always runs at the real rate, and is equal in all processes of a host. It is for
  measurements, and for deadlines that another program sets.
- `wall_time*` is the time since the Unix epoch, and can jump.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

perf_counter: Final = time.perf_counter
perf_counter_ns: Final = time.perf_counter_ns
wall_time: Final = time.time
wall_time_ns: Final = time.time_ns


class _Monotonic:
    def __init__(self) -> None:
        self.read_ns: Callable[[], int] = time.monotonic_ns


_SOURCE: Final = _Monotonic()


def set_monotonic_source(read_ns: Callable[[], int]) -> None:
    """Replace this process's monotonic clock. The new one must not be behind the old one."""
    _SOURCE.read_ns = read_ns


def monotonic() -> float:
    """Return the monotonic time in seconds."""
    return _SOURCE.read_ns() / 1e9


def monotonic_ms() -> int:
    """Return the monotonic time in milliseconds, which is the clock of the state machines."""
    return _SOURCE.read_ns() // 1_000_000


def monotonic_us() -> int:
    return _SOURCE.read_ns() // 1_000


def monotonic_ns() -> int:
    return _SOURCE.read_ns()


def seconds_since_host_boot() -> float:
    """Return the time since the host started, including any time for which it was suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def thread_time() -> float:
    """Return the CPU seconds of the calling thread."""
    return time.thread_time()  # not an alias, because the playground's WebAssembly lacks it
