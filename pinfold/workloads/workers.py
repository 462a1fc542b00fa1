"""A workload's worker processes (clients and helpers), controlled by JSON lines over pipes.

pool.add(Worker.start("c1", "pinfold.workloads.client", {...}))
for worker, message in pool.poll(0.2): ...  # None: the worker has exited
"""

from __future__ import annotations

import json
import os
import selectors
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

from attrs import define, field

from pinfold.core.errors import WorldError
from pinfold.system.clock import monotonic
from pinfold.workloads.traces import generator
from pinfold.workloads.traces.reader import TraceRequest, read_trace, sort_by_timestamp

KILL_TIMEOUT_S: Final = 20.0
"""How long a killed child process may take to exit."""


@define(eq=False)
class Worker:
    """One child process of a workload: a client, or a helper (the group mover or the hold checker).

    - `serving`: the request (for a helper, the amount of work) in progress; None when idle.
    - `task`: the JSON key of a helper's work messages; "" for a client.
    - `backlog`: the units of work not yet sent to a helper.
    """

    name: str
    process: subprocess.Popen[bytes]
    log: Path
    ready: bool = False
    serving: int | None = None
    task: str = ""
    backlog: int = 0
    _buffer: bytes = field(default=b"", repr=False)

    @classmethod
    def start(
        cls, name: str, module: str, options: dict[str, Any], log: Path, task: str = ""
    ) -> Self:
        """Start `python -m module` and send it `options`. Its stderr goes to `log`."""
        with log.open("ab") as stderr:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", module],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                env=cls.environment(),
                process_group=0,
            )
        worker = cls(name, process, log, task=task)
        worker.send_message(options)
        return worker

    @staticmethod
    def environment() -> dict[str, str]:
        """Return this process's environment, set up so that a child imports the same pinfold."""
        root = str(Path(__file__).resolve().parents[2])
        path = os.pathsep.join(filter(None, (root, os.environ.get("PYTHONPATH", ""))))
        return os.environ | {"PYTHONPATH": path}

    def send_message(self, message: dict[str, Any]) -> None:
        """Send a message to the child process.

        If the process has exited, the message is dropped, and `WorkerPool.poll` reports the exit.
        """
        assert self.process.stdin is not None
        with suppress(BrokenPipeError):
            self.process.stdin.write(json.dumps(message).encode() + b"\n")
            self.process.stdin.flush()

    def queue_task_for_helper_process(self) -> None:
        """Queue one unit of work, such as one move, for a helper process, and send the queued work
        if the helper is idle.

        Writing to a busy helper could fill its pipe and block the parent process.
        """
        self.backlog += 1
        if self.serving is None:
            self.send_message({self.task: self.backlog})
            self.serving, self.backlog = self.backlog, 0

    def read_messages(self) -> Iterator[dict[str, Any] | None]:
        """Yield the child process's new messages, and None once its stdout closes."""
        assert self.process.stdout is not None
        data = os.read(self.process.stdout.fileno(), 1 << 16)
        self._buffer += data
        while b"\n" in self._buffer:
            line, _, self._buffer = self._buffer.partition(b"\n")
            yield json.loads(line)
        if not data:
            yield None

    def stderr_tail(self) -> str:
        """Return the last lines of the worker's stderr, or "" if the log is unreadable."""
        try:
            return " | ".join(
                self.log.read_text(encoding="utf-8", errors="replace").splitlines()[-3:]
            )
        except OSError:
            return ""


class WorkerPool:
    """A set of worker processes that are polled together. Use it only from the creating thread."""

    def __init__(self) -> None:
        self.workers: list[Worker] = []
        self._selector = selectors.DefaultSelector()

    def add(self, worker: Worker) -> None:
        self.workers.append(worker)
        assert worker.process.stdout is not None
        self._selector.register(worker.process.stdout, selectors.EVENT_READ, worker)

    def poll(self, timeout_s: float) -> list[tuple[Worker, dict[str, Any] | None]]:
        """Return the new messages of all child processes.

        A process that has exited is returned with the message None, and is removed from the pool.
        """
        messages: list[tuple[Worker, dict[str, Any] | None]] = []
        for key, _ in self._selector.select(timeout_s):
            worker: Worker = key.data
            for message in worker.read_messages():
                messages.append((worker, message))
                if message is None:
                    self._remove_worker(worker)
        return messages

    def kill(self, worker: Worker) -> None:
        """Kill a worker with SIGKILL and wait for it to exit."""
        self._remove_worker(worker)
        worker.process.kill()
        worker.process.wait(KILL_TIMEOUT_S)

    def shut_down(self, timeout_s: float) -> list[tuple[Worker, dict[str, Any] | None]]:
        """Close every worker's stdin, wait for all to exit, and return their last messages.

        Raises WorldError if a worker does not exit in time.
        """
        messages = []
        for worker in self.workers:
            assert worker.process.stdin is not None
            worker.process.stdin.close()
        deadline = monotonic() + timeout_s
        while self.workers and monotonic() < deadline:
            messages += self.poll(0.2)
        if self.workers:
            raise WorldError(f"{self.workers[0].name} did not exit")
        return messages

    def kill_all(self) -> None:
        """Kill all remaining workers and close the pool."""
        for worker in list(self.workers):
            self.kill(worker)
        self._selector.close()

    def _remove_worker(self, worker: Worker) -> None:
        assert worker.process.stdout is not None
        assert worker.process.stdin is not None
        self._selector.unregister(worker.process.stdout)
        self.workers.remove(worker)
        worker.process.stdout.close()
        # The process may have exited without reading the last message.
        with suppress(BrokenPipeError):
            worker.process.stdin.close()


def run_module(*arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run `python -m` to completion and capture its output. `options` go to `subprocess.run`."""
    options.setdefault("env", Worker.environment())
    command = [sys.executable, "-P", "-m", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def read_parent_messages() -> Iterator[dict[str, Any]]:
    """Yield the parent's messages until it closes the pipe or exits."""
    for line in sys.stdin.buffer:
        yield json.loads(line)


def send_to_parent(message: dict[str, Any]) -> None:
    """Send a message to the parent. If the parent has exited, the error ends this process."""
    print(json.dumps(message), flush=True)


def load_requests(trace: str, seed: int, requests: int | None) -> list[TraceRequest]:
    """Load the first `requests` requests (None: all) of a trace, or generate them if `trace` is "".

    Raises TraceError.
    """
    if trace:
        return sort_by_timestamp(read_trace(trace, requests))
    if requests is None:
        raise ValueError("the generator is unbounded: specify the number of requests")
    return list(generator.generate_requests(seed, requests))


def count_distinct_blocks(requests: Sequence[TraceRequest]) -> int:
    """Count the distinct blocks in `requests`, which is the cache size needed to store them all."""
    return len(set().union(*(request.hash_ids for request in requests)))
