"""A pool of forked processes. The parent has imported everything, so a job has no startup cost.

The parent is single-threaded. The kernel limits each child's CPU time. The parent limits its
wall-clock time, and kills the child's process group by ID. A child sends its messages as JSON lines
on a pipe.
"""

from __future__ import annotations

import gc
import json
import os
import resource
import selectors
import signal
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from attrs import define, field

SendMessage = Callable[[Any], None]
WALL_S_PER_CPU_S = 6.0
"""The wall-clock seconds that a child may take per CPU second.

A child waits for sockets and subprocesses, and shares the cores with other processes.
"""
GRACE_S = 15.0


@define
class Job:
    """A function to call as `work(send)` in a child, limited to `cpu_s` CPU seconds.

    `key` identifies the job in its result.
    """

    key: Any
    work: Callable[[SendMessage], None]
    cpu_s: float


@define
class JobResult:
    """The messages that a child sent, and why it ended early ("" if it exited normally)."""

    key: Any
    messages: list[Any]
    end_reason: str
    cpu_s: float
    wall_s: float


@define
class _Child:
    job: Job
    pid: int
    pipe: int
    started: float
    output: bytearray = field(factory=bytearray)
    killed: bool = False

    @property
    def deadline(self) -> float:
        return self.started + self.job.cpu_s * WALL_S_PER_CPU_S + GRACE_S


def run_jobs_in_forked_processes(jobs: Iterator[Job], parallel: int) -> Iterator[JobResult]:
    """Run the jobs, `parallel` at a time, and yield each result when its job ends."""
    gc.collect()
    gc.freeze()
    children: dict[int, _Child] = {}
    with selectors.DefaultSelector() as selector:
        has_more_jobs = True
        while has_more_jobs or children:
            while has_more_jobs and len(children) < parallel:
                job = next(jobs, None)
                if job is None:
                    has_more_jobs = False
                    break
                child = _fork_child(job)
                children[child.pipe] = child
                selector.register(child.pipe, selectors.EVENT_READ)
            for ready, _ in selector.select(0.5):
                child = children[ready.fd]
                data = os.read(child.pipe, 1 << 16)
                if data:
                    child.output += data
                    continue
                selector.unregister(child.pipe)
                del children[child.pipe]
                yield _reap_child(child)
            for child in children.values():
                if time.monotonic() > child.deadline and not child.killed:
                    child.killed = True
                    _kill_process_group(child.pid)


def _fork_child(job: Job) -> _Child:
    reader, writer = os.pipe()
    sys.stdout.flush()
    sys.stderr.flush()
    pid = os.fork()
    if pid:
        os.close(writer)
        return _Child(job, pid, reader, time.monotonic())
    os.close(reader)
    return _run_in_child(job, writer)


def _run_in_child(job: Job, writer: int) -> NoReturn:
    try:
        os.setpgid(0, 0)
        devnull = os.open(os.devnull, os.O_RDWR)
        for descriptor in (0, 1, 2):
            os.dup2(devnull, descriptor)
        limit = max(1, round(job.cpu_s))
        resource.setrlimit(resource.RLIMIT_CPU, (limit, limit + 5))
        signal.signal(signal.SIGXCPU, signal.SIG_DFL)

        def send_to_parent(message: Any) -> None:
            os.write(writer, json.dumps(message).encode() + b"\n")

        try:
            job.work(send_to_parent)
        except BaseException as error:  # noqa: BLE001  # the parent must receive every error
            send_to_parent({"error": f"{type(error).__name__}: {error}"[:500]})
    finally:
        os._exit(0)


def _kill_process_group(pid: int) -> None:
    """Kill a child and its subprocesses, which share its process group."""
    try:
        os.killpg(pid, signal.SIGKILL)
    except ProcessLookupError:
        return


def _reap_child(child: _Child) -> JobResult:
    _, status, usage = os.wait4(child.pid, 0)
    _kill_process_group(child.pid)
    os.close(child.pipe)
    messages = [json.loads(line) for line in bytes(child.output).splitlines()]
    end_reason = ""
    if os.WIFSIGNALED(status):
        signal_number = os.WTERMSIG(status)
        end_reason = (
            "out of time"
            if child.killed or signal_number in (signal.SIGXCPU, signal.SIGKILL)
            else f"signal {signal_number}"
        )
    return JobResult(
        child.job.key,
        messages,
        end_reason,
        usage.ru_utime + usage.ru_stime,
        time.monotonic() - child.started,
    )
