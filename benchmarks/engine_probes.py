"""Runs one program with the real engines twice: in this checkout, and in a release."""

from __future__ import annotations

import gc
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.last_release import VERSION, find_released_tree
from benchmarks.peers import ROOT, NotInstalledError
from tests.engines.helpers import ON_CPU

Probe = Callable[..., Any]
"""Calls the function that the program has passed to `answer_requests`."""
ANSWER_MARK = "answer: "
"""Tells an answer from the engines' own output."""
SHARED_FILES = (
    "benchmarks/clusters.py",
    "benchmarks/delayed_link.py",
    "benchmarks/engine_probes.py",
    "benchmarks/fleet_cell.py",
    "benchmarks/fleet_requests.py",
    "benchmarks/vllm_backlog_draws.py",
    "benchmarks/vllm_queue_probe.py",
    "tests/engines/modelless.py",
)


def answer_requests(measure: Callable[..., Any]) -> None:
    """Serve a `Probe`, in the program."""
    gc.freeze()  # as vLLM does after its start, or one collection would decide a measurement
    print(ANSWER_MARK + json.dumps("ready"), flush=True)
    for line in sys.stdin:
        print(ANSWER_MARK + json.dumps(measure(*json.loads(line))), flush=True)
    gc.unfreeze()  # or Triton reports leaks at the exit


def _find_python_with_engines() -> str:
    if find_spec("vllm") is not None:
        return sys.executable
    python = ROOT / "build/engines/bin/python"
    if not python.exists():
        raise NotInstalledError("the engines are missing: run `make engines`")
    return str(python)


@contextmanager
def _start_program(
    python: str, tree: str, module: str, *args: str
) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [python, "-Wignore", "-m", f"benchmarks.{module}", *args],
        cwd=tree,
        env=os.environ | ON_CPU | {"PYTHONPATH": tree, "VLLM_LOGGING_LEVEL": "ERROR"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        yield process


def _read_answer(process: subprocess.Popen[str]) -> Any:
    assert process.stdout is not None
    for line in process.stdout:
        if line.startswith(ANSWER_MARK):
            return json.loads(line.removeprefix(ANSWER_MARK))
        print(line, end="", file=sys.stderr)
    raise RuntimeError(f"{process.args} exited with code {process.wait()}")


def _wait_until_ready(process: subprocess.Popen[str]) -> Probe:
    def ask(*request: Any) -> Any:
        print(json.dumps(request), file=process.stdin, flush=True)
        return _read_answer(process)

    _read_answer(process)
    return ask


def _prepare_released_tree(release: str, module: str) -> str:
    """Return the tree of a release, with this checkout's program in it."""
    tree = find_released_tree(release)
    for name in (*SHARED_FILES, f"benchmarks/{module}.py"):
        shutil.copy(ROOT / name, Path(tree, name))
    return tree


@contextmanager
def start_probe(module: str, release: str = "") -> Iterator[Probe]:
    """Yield one probe: that of a release, or else this checkout's. Raises NotInstalledError."""
    tree = _prepare_released_tree(release, module) if release else str(ROOT)
    with _start_program(_find_python_with_engines(), tree, module) as program:
        yield _wait_until_ready(program)


@contextmanager
def start_probes(
    module: str, *args: str, python: str = "", release: str = VERSION
) -> Iterator[tuple[Probe, Probe]]:
    """Yield this checkout's probe and the release's. Raises NotInstalledError.

    A program that needs no engine can name another `python`.
    """
    python = python or _find_python_with_engines()
    tree = _prepare_released_tree(release, module)
    with (
        _start_program(python, str(ROOT), module, *args) as ours,
        _start_program(python, tree, module, *args) as released,
    ):
        yield _wait_until_ready(ours), _wait_until_ready(released)
