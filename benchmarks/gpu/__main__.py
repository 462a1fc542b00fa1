"""Test pinfold on one GPU, and compare it with no cache and with vLLM's offloading.

tests         the project's device tests
hits          vLLM's first token, with the shape of Llama 3.1 8B
documents     vLLM's requests per second about 16 documents, with a full cache
small         `hits` with the shape of Qwen3 0.6B
engines       `documents` on two engines with random routing and equal host memory
exact         loaded blocks against stored ones, under preemption, corruption and crashes
client        the rates of stores and loads of CUDA tensors
transformers  PrefixCache against plain generate

The models have random weights, and nothing is downloaded. A wrong result or a failed step gives the
exit code 1. Speed is only reported.
"""

from __future__ import annotations

import argparse
import os
import platform
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

from benchmarks.gpu.isolation import Job, run_isolated
from benchmarks.gpu.plan import CHUNK_TOKENS, FULL, REHEARSAL, Cache, Device, Plan, find_device
from benchmarks.gpu.report import Figures, Report
from pinfold.backends.device import TRIAL_VARIABLE

ROOT: Final = Path(__file__).resolve().parents[2]
FUNCTIONS: Final = {
    "tests": "device_tests:run_device_tests",
    "hits": "serving:run_hits",
    "documents": "serving:run_documents",
    "small": "serving:run_small",
    "engines": "serving:run_two_engines",
    "exact": "serving:run_exact",
    "client": "client:measure_client",
    "transformers": "generation:measure_transformers",
}
PART_TIMEOUT_S: Final = 270
PROBE_TIMEOUT_S: Final = 10
ENVIRONMENT: Final = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    "DO_NOT_TRACK": "1",
    TRIAL_VARIABLE: "1",
}
CAVEAT: Final = "REHEARSAL without a GPU: these figures mean nothing, and must not be published"


def parse_lengths(text: str) -> tuple[int, ...]:
    lengths = tuple(sorted(set(map(int, text.split(",")))))
    if any(length % CHUNK_TOKENS or not 0 < length <= max(FULL.lengths) for length in lengths):
        raise argparse.ArgumentTypeError(
            f"each must be a multiple of {CHUNK_TOKENS}, up to {max(FULL.lengths)}"
        )
    return lengths


def parse_caches(text: str) -> tuple[Cache, ...]:
    return tuple(map(Cache, text.split(",")))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.gpu",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help="run in this order; by default all")
    add("--out", type=Path, default=ROOT / "build/gpu-report", help="for logs and figures.json")
    add("--checkpoints", type=Path, default=ROOT / "build/gpu-checkpoints", help="kept for reuse")
    add("--engines", type=parse_caches, default=(), help=f"some of {','.join(Cache)}")
    add("--lengths", type=parse_lengths, help="of hits, small and transformers, as in 256,4096")
    add("--timeout", type=float, default=PART_TIMEOUT_S, help="for each part, in seconds")
    add("--device", choices=("cuda", "cpu"), default="cuda", help="cpu rehearses with tiny models")
    args = parser.parse_intermixed_args()
    if unknown := [part for part in args.parts if part not in FUNCTIONS]:
        parser.error(f"unknown part {unknown[0]!r}; choose from {', '.join(FUNCTIONS)}")
    args.parts = args.parts or list(FUNCTIONS)
    return args


def make_plan(args: argparse.Namespace) -> Plan:
    device = find_device(args.device)
    sizes = FULL if device is Device.GPU else REHEARSAL
    if args.lengths:
        sizes = sizes._replace(lengths=args.lengths, transformers_lengths=args.lengths)
    return Plan(device, sizes, args.engines, args.out.resolve(), args.checkpoints.resolve())


def list_jobs(plan: Plan, parts: Sequence[str], timeout_s: float) -> Iterator[Job]:
    if shapes := list_missing_checkpoints(plan, parts):
        yield Job(
            "checkpoints", f"{__package__}.checkpoints:write_checkpoints", timeout_s, (shapes,)
        )
    for part in dict.fromkeys(parts):
        yield Job(part, f"{__package__}.{FUNCTIONS[part]}", timeout_s)


def list_missing_checkpoints(plan: Plan, parts: Sequence[str]) -> list[str]:
    sizes = plan.sizes
    needs = {
        "tests": [],
        "client": [],
        "small": [sizes.small_shape],
        "exact": [sizes.full_attention_shape, sizes.sliding_window_shape],
    }
    shapes = {shape for part in parts for shape in needs.get(part, [sizes.large_shape])}
    return sorted(shape for shape in shapes if not (plan.checkpoints / shape).exists())


def read_output(*command: str) -> str:
    """Return a program's first line, or "unknown" if it fails."""
    try:
        result = subprocess.run(
            command, cwd=ROOT, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return "unknown"
    return result.stdout.partition("\n")[0]


def describe_setup(plan: Plan) -> Figures:
    setup = {
        "commit": read_output("git", "describe", "--always", "--dirty"),
        "cores": len(os.sched_getaffinity(0)),
        "python": platform.python_version(),
    }
    for package in "torch", "triton", "transformers", "vllm":
        with suppress(PackageNotFoundError):
            setup[package] = version(package)
    if plan.device is Device.GPU:
        query = "--query-gpu=name,memory.total,driver_version"
        setup["gpu"] = read_output("nvidia-smi", query, "--format=csv,noheader")
    return setup


def main() -> int:
    args = parse_arguments()
    plan = make_plan(args)
    # Engines import this package, and pinfold may not be installed.
    folders = filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])
    os.environ.update(ENVIRONMENT, PYTHONPATH=os.pathsep.join(folders))
    # The running part has a session of its own, so this process must live to end it.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    caveat = "" if plan.device is Device.GPU else CAVEAT
    report = Report(plan.out)
    report.clear()
    if caveat:
        report.write_line(caveat)
    report.add("setup", plan.device, describe_setup(plan))
    try:
        for job in list_jobs(plan, args.parts, args.timeout):
            run_isolated(plan, job)
    except KeyboardInterrupt:
        report.fail("the run was interrupted")
    return report.finish(caveat)


if __name__ == "__main__":
    sys.exit(main())
