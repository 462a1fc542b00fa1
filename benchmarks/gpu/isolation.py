"""Runs a part in a process of its own, so that it cannot hang the run or keep device memory."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

from benchmarks.gpu.plan import Plan
from benchmarks.gpu.report import Report

EXIT_TIMEOUT_S: Final = 30
"""How long the kernel may take to free the memory of killed processes."""
EXIT_POLL_S: Final = 0.1


class Job(NamedTuple):
    name: str
    function: str
    """As `module:name`, because only the job's process may import torch.

    It takes the plan, the report and `arguments`.
    """
    timeout_s: float
    arguments: tuple[Any, ...] = ()


def run_isolated(plan: Plan, job: Job) -> None:
    report = Report(plan.out)
    timeout_s = job.timeout_s * plan.sizes.patience
    started_s = time.monotonic()
    with TemporaryDirectory(prefix="pinfold-gpu-") as scratch:
        arguments = plan._replace(scratch=Path(scratch)), job
        process = multiprocessing.get_context("spawn").Process(target=_run_job, args=arguments)
        process.start()
        try:
            process.join(timeout_s)
            if process.exitcode is None:
                report.fail(f"{job.name}: not finished after {timeout_s:.0f} s")
            elif process.exitcode:
                report.fail(f"{job.name}: its process exited with {process.exitcode}")
        finally:
            process.kill()
            _kill_session(process.pid)
            process.join(EXIT_TIMEOUT_S)
    report.write_line(f"{job.name} took {time.monotonic() - started_s:.0f} s")


def _run_job(plan: Plan, job: Job) -> None:
    os.setsid()  # which marks all descendants, also those whose parent has exited
    report = Report(plan.out)
    with report.step(job.name):
        resolve_name(job.function)(plan, report, *job.arguments)
    # A thread that a failed step has left would delay an ordinary exit until the timeout.
    os._exit(0)


def _kill_session(session: int | None) -> None:
    """Return once its processes have exited, so that the next part finds the device empty."""
    deadline_s = time.monotonic() + EXIT_TIMEOUT_S
    while (members := list(_list_session(session))) and time.monotonic() < deadline_s:
        for pid in members:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(EXIT_POLL_S)


def _list_session(session: int | None) -> Iterator[int]:
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has exited
            state, _parent, _group, own_session, *_ = file.read_bytes().rpartition(b")")[2].split()
            if int(own_session) != session:
                continue
            # The first thread can be a zombie while another one still frees the memory.
            if state != b"Z" or len(os.listdir(file.with_name("task"))) > 1:
                yield int(file.parent.name)
