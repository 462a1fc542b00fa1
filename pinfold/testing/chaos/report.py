"""What a failed chaos test shows: the timeline of faults, and the end of each process's log."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterable
from typing import Final

from pinfold.processes.cluster import ClusterProcess
from pinfold.system.clock import wall_time

LOG_LINES: Final = 20
LOG_BYTES: Final = 64 << 10


class Timeline:
    """The events of one cluster, in UTC like the servers' logs."""

    def __init__(self) -> None:
        self._lines: list[str] = []
        self._watched: dict[str, ClusterProcess] = {}

    def watch(self, process: ClusterProcess) -> None:
        """Add the exit of this running process, once it is noticed."""
        self._watched[process.name] = process

    def stop_watching(self) -> None:
        self.add_exits()
        self._watched.clear()

    def add_exits(self) -> None:
        for name, process in list(self._watched.items()):
            if process.exit_code is not None:  # one that the test has stopped has no code
                del self._watched[name]
                self._add_line(f"{name} exited with {process.exit_code}")

    def add(self, event: str) -> None:
        self.add_exits()  # they happened before this event
        self._add_line(event)

    def _add_line(self, event: str) -> None:
        now = wall_time()
        clock = time.strftime("%H:%M:%S", time.gmtime(now))
        self._lines.append(f"{clock}.{int(now * 1_000) % 1_000:03d}  {event}")

    def format_report(self, processes: Iterable[ClusterProcess]) -> str:
        self.add_exits()
        lines = ["Timeline (UTC):", *_indent(self._lines)]
        for process in processes:
            lines.append(f"End of the log of {process.name} ({_describe_state(process)}):")
            lines += _indent(_read_last_lines(process))
        return "\n".join(lines)


def _indent(lines: list[str]) -> list[str]:
    return [f"  {line}" for line in lines or ["(empty)"]]


def _describe_state(process: ClusterProcess) -> str:
    if process.alive:
        return "paused" if process.paused else "running"
    return "stopped by the test" if process.process is None else f"exited with {process.exit_code}"


def _read_last_lines(process: ClusterProcess) -> list[str]:
    try:
        with process.log_file.open("rb") as log:
            log.seek(max(0, process.log_file.stat().st_size - LOG_BYTES))
            return log.read().decode(errors="replace").splitlines()[-LOG_LINES:]
    except OSError:
        return []


def describe_condition(condition: Callable[[], object]) -> str:
    """Return the source of a lambda, or else the name of a function."""
    name = getattr(condition, "__name__", repr(condition))
    if name != "<lambda>":
        return f"`{name}`"
    try:
        return f"`{' '.join(inspect.getsource(condition).split())}`"
    except OSError:
        return "a condition"
