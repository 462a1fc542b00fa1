"""The clock that the application reads, and its place in the `time` module."""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import update_wrapper
from types import ModuleType
from typing import Any, Final

from pinfold.transport.virtual_time import VirtualTime

START_NS: Final = 1_800_000_000 * 10**9
"""The Unix time at which virtual time starts."""
BUSY_READS_PER_MS: Final = 100
"""Reading the clock takes time too, or a loop that spins until a deadline would never end."""
_STARTS_NS: Final = {"monotonic": 0, "perf_counter": 0, "time": START_NS}


class VirtualClock:
    """The time of `network`, plus the time for which the running code has blocked."""

    def __init__(self, network: VirtualTime) -> None:
        self._network = network
        self._blocked_ms = 0
        self._reads = 0

    @property
    def now_ms(self) -> int:
        return self._network.now + self._blocked_ms

    def block(self, duration_ms: int) -> None:
        """Let the running code take time."""
        self._blocked_ms += duration_ms

    def take_blocked_ms(self, since_ms: int) -> int:
        """Return for how long the code has blocked, and go back to the time of its start."""
        blocked_ms = self.now_ms - since_ms
        self._blocked_ms -= blocked_ms
        self._reads = 0
        return blocked_ms

    def read_ns(self) -> int:
        """Return the time for the `time` module."""
        self._reads += 1
        if self._reads % BUSY_READS_PER_MS == 0:
            self.block(1)
        return self.now_ms * 10**6


def round_up_to_ms(seconds: float) -> int:
    return math.ceil(round(seconds * 1_000, 4))  # 0.1 + 0.2 is not 301 ms


class _Running(threading.local):
    """The clock of the run in this thread. The application may keep a stand-in beyond that run."""

    clock: VirtualClock | None = None
    sleep_max_s = 0.0


_RUNNING: Final = _Running()


class _StandIn:
    """Calls `function`. Like the built-in `real`, it does not become a method in a class."""

    def __init__(self, real: Callable[..., Any], function: Callable[..., Any]) -> None:
        update_wrapper(self, real)
        self._function = function

    def __call__(self, *args: Any) -> Any:
        return self._function(*args)


def _make_clock_stand_in(name: str) -> Callable[[], float]:
    real = getattr(time, name)
    start_ns = _STARTS_NS[name.removesuffix("_ns")]

    def read() -> Any:
        if _RUNNING.clock is None:
            return real()
        now_ns = start_ns + _RUNNING.clock.read_ns()
        return now_ns if name.endswith("_ns") else now_ns / 10**9

    return _StandIn(real, read)


def _make_sleep_stand_in() -> Callable[[float], None]:
    real = time.sleep

    def sleep(seconds: float) -> None:
        if _RUNNING.clock is not None and 0 <= seconds < _RUNNING.sleep_max_s:
            _RUNNING.clock.block(round_up_to_ms(seconds))
        else:
            real(seconds)

    return _StandIn(real, sleep)


class _StandIns:
    """Stay in place while any thread has a run."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._runs = 0
        self._replaced: list[tuple[dict[str, Any], str, Any]] = []

    def install(self) -> None:
        with self._lock:
            self._runs += 1
            if self._runs > 1:
                return
            names = [f"{name}{unit}" for name in _STARTS_NS for unit in ("", "_ns")]
            stand_ins: dict[int, object] = {
                id(getattr(time, name)): _make_clock_stand_in(name) for name in names
            }
            stand_ins[id(time.sleep)] = _make_sleep_stand_in()
            # `from time import monotonic` has copied the function into the application's modules.
            for variables in (time.__dict__, *_iter_application_variables()):
                for name, value in list(variables.items()):
                    if id(value) in stand_ins:
                        self._replaced.append((variables, name, value))
                        variables[name] = stand_ins[id(value)]

    def remove(self) -> None:
        with self._lock:
            self._runs -= 1
            while self._replaced and not self._runs:
                variables, name, value = self._replaced.pop()
                variables[name] = value


_STAND_INS: Final = _StandIns()


def _iter_application_variables() -> Iterator[dict[str, Any]]:
    """Yield the variables of each module other than Python's, pinfold's and installed ones."""
    for name, module in list(sys.modules.items()):
        package = name.partition(".")[0]
        is_foreign = package in sys.stdlib_module_names or package == "pinfold"
        is_plain = type(module) is ModuleType  # `vars` would load a lazy one
        if is_plain and not is_foreign and "-packages" not in str(vars(module).get("__file__")):
            yield module.__dict__


@contextmanager
def replace_clocks(clock: VirtualClock, sleep_max_s: float) -> Iterator[None]:
    """Make the `time` module follow `clock` in this thread. Longer sleeps stay real."""
    _STAND_INS.install()
    _RUNNING.clock = clock
    _RUNNING.sleep_max_s = sleep_max_s
    try:
        yield
    finally:
        _RUNNING.clock = None
        _STAND_INS.remove()
