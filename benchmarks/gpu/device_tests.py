"""Runs the tests that use a real device if PINFOLD_DEVICE names one."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Final

from benchmarks.gpu.plan import Device, Plan
from benchmarks.gpu.report import Report

ROOT: Final = Path(__file__).resolve().parents[2]
TENSOR_TESTS: Final = (
    "tests/backends/test_tier_hbm.py",
    "tests/client/test_cuda.py",
    "tests/client/test_tensors.py",
    "tests/embed/test_in_place.py",
)
KERNEL_TESTS: Final = (
    "tests/backends/test_device_*.py",
    "tests/client/test_device_*.py",
    "tests/client/test_transformer.py",
    "tests/client/test_transformers_adapter.py",
    "tests/client/test_transformers_device.py",
    "tests/client/test_transformers_weights.py",
    "tests/client/test_weight_sums.py",
)
WORKERS_MAX: Final = 8
"""Each has its own CUDA context, and compiles its own kernels."""
TEST_TIMEOUT_S: Final = 90
QUOTED_FAILURES_MAX: Final = 20


def run_device_tests(plan: Plan, report: Report) -> None:
    # The stand-in runs no kernels, neither those of a model nor those of pinfold.
    patterns = TENSOR_TESTS if plan.device is Device.STAND_IN else TENSOR_TESTS + KERNEL_TESTS
    files = [str(file.relative_to(ROOT)) for each in patterns for file in sorted(ROOT.glob(each))]
    command = [
        *(sys.executable, "-m", "pytest", "-q", "-rfEs", "--tb=short", "--durations=10"),
        *("-W", "ignore", "-p", "no:cacheprovider", "-p", "no:benchmark"),
        f"--numprocesses={min(WORKERS_MAX, len(os.sched_getaffinity(0)))}",
        f"--timeout={TEST_TIMEOUT_S * plan.sizes.patience}",
        *files,
        *shlex.split(os.environ.get("PYTEST_FLAGS", "")),
    ]
    environment = os.environ | {
        "PINFOLD_DEVICE": plan.device.torch_name,
        "OMP_NUM_THREADS": "1",
        "COLUMNS": "240",  # pytest cuts the reason of a failure to this width
    }
    log = plan.out / "tests.log"
    with log.open("wb") as output:
        result = subprocess.run(
            command, cwd=ROOT, env=environment, stdout=output, stderr=output, check=False
        )
    lines = log.read_text(errors="replace").splitlines()
    counts = re.findall(r"(\d+) (passed|failed|skipped|error)", lines[-1])
    report.add("tests", plan.device, {outcome: int(number) for number, outcome in counts})
    if result.returncode:
        failures = [line for line in lines if line.startswith(("FAILED", "ERROR"))] or lines
        details = "\n".join(failures[-QUOTED_FAILURES_MAX:])
        report.fail(f"tests: pytest exited with {result.returncode}; see {log.name}", details)
