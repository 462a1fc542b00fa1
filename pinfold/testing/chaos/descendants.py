"""Finds and signals the processes of a spawned program, even after its main process has exited.

As a program, this is the *guard* that kills them if their test dies. It imports nothing of pinfold,
so that it starts quickly and without `site`.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

GUARD_POLL_S: Final = 0.1


class _Process(NamedTuple):
    pid: int
    started: int
    """In clock ticks since the host's boot. It tells a process from a later one with its ID."""
    parent: int
    group: int
    has_exited: bool


def _read_process(pid: int) -> _Process:
    # The fields follow the command's name, which may contain anything (see proc_pid_stat(5)).
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    state, parent, group = fields[:3]
    threads = int(fields[17])
    started = int(fields[19])
    has_exited = state in (b"Z", b"X") and threads <= 1
    return _Process(pid, started, int(parent), int(group), has_exited)


def _iter_processes() -> Iterator[_Process]:
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, ValueError):  # it has just exited
            yield _read_process(int(name))


class Descendants:
    """The processes of a program that starts after the process `earlier_pid`.

    A descendant is in the program's process group, has inherited its mark in the environment, or is
    the child of another. No other process can meet one of these conditions by chance.
    """

    def __init__(self, mark: str, earlier_pid: int) -> None:
        self.group: int | None = None
        """The program's process group, once it is known."""
        self._mark = mark
        self._started = _read_process(earlier_pid).started
        self._seen: set[tuple[int, int]] = set()
        """The ID and start of each descendant so far, because an orphan loses its parent."""

    @property
    def is_running(self) -> bool:
        return bool(self._list_running())

    def send_signal(self, signal_number: int) -> None:
        running = self._list_running()
        if self.group is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.group, signal_number)  # also reaches a child that is just starting
        for process in running:
            if process.group != self.group:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(process.pid, signal_number)

    def _list_running(self) -> list[_Process]:
        candidates = [each for each in _iter_processes() if each.started >= self._started]
        found = {each.pid: each for each in candidates if self._is_descendant(each)}
        while children := [
            each for each in candidates if each.parent in found and each.pid not in found
        ]:
            found |= {each.pid: each for each in children}
        self._seen |= {(each.pid, each.started) for each in found.values()}
        return [each for each in found.values() if not each.has_exited]

    def _is_descendant(self, process: _Process) -> bool:
        if process.group == self.group or (process.pid, process.started) in self._seen:
            return True
        try:
            environment = Path(f"/proc/{process.pid}/environ").read_bytes()
        except OSError:  # it has exited, or belongs to another user
            return False
        return f"{self._mark}=1".encode() in environment.split(b"\0")


def guard_program(mark: str, test_pid: int) -> None:
    """Kill a program once its test has ended. Standard input provides its process group."""
    descendants = Descendants(mark, os.getpid())
    # The end of the input is not enough, because a fork of the test may keep the pipe open.
    while True:
        is_orphan = os.getppid() != test_pid
        if select.select([0], [], [], 0 if is_orphan else GUARD_POLL_S)[0]:
            if not (group := os.read(0, 32)):
                break
            descendants.group = int(group)
        elif is_orphan:
            break
    # Repeat the signal, because a worker may have started another meanwhile.
    while descendants.is_running:
        descendants.send_signal(signal.SIGKILL)
        time.sleep(GUARD_POLL_S)


if __name__ == "__main__":
    guard_program(sys.argv[1], int(sys.argv[2]))
