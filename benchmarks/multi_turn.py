"""Multi-turn conversations against `vllm serve`: pinfold compared with vLLM's own CPU offloading.

    build/engines/bin/python -m benchmarks.multi_turn [--conversations 40] [--turns 5]

`make engines` builds the environment. The model is a tiny random one, because the results are
counts of cached tokens and the scheduler's CPU time, which do not depend on its weights.
Exits with 1 if pinfold's cached tokens are below a floor, relative to vLLM's.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median_low
from tempfile import TemporaryDirectory
from typing import Any

from vllm.v1.core.sched.scheduler import Scheduler

from benchmarks.bounds import check_floor
from benchmarks.measure import (
    SectionResult,
    format_figure,
    log_progress,
    measure_in_turns,
    report_problems,
)
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.helpers import (
    ON_CPU,
    PATHS,
    make_kv_transfer_config,
    make_model,
    request_completion,
    run_vllm_servers,
)

RATIO_MIN = 0.88
SHARING_RATIO_MIN = 1.4
"""For several engines, which share pinfold's cache but not vLLM's."""
ROUNDS = 5
"""The order of concurrent requests decides what is evicted, so single runs differ by several %."""
CONCURRENCY = 8
FIRST_TOKENS = 600
TURN_TOKENS = 280
ANSWER_TOKENS = 8
DEVICE_BLOCKS = 512
"""Blocks of 32 tokens: the 8 running requests fit, but not the 40 conversations."""
WINDOW_BYTES = 16 << 20
"""A worker's transfer windows, which cache nothing."""


class TimedScheduler(Scheduler):
    """Writes its thread's CPU time in steps that run the model, and their number, to a file."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._cpu_s = 0.0
        self._steps = 0
        self._file = (Path(os.environ["SCHEDULER_TIMES"]) / str(os.getpid())).open("w")

    def schedule(self, *args: Any, **kwargs: Any) -> Any:
        started_s = time.thread_time()
        output = super().schedule(*args, **kwargs)
        self._cpu_s += time.thread_time() - started_s
        self._steps += bool(output.total_num_scheduled_tokens)
        return output

    def update_from_output(self, *args: Any, **kwargs: Any) -> Any:
        started_s = time.thread_time()
        output = super().update_from_output(*args, **kwargs)
        self._cpu_s += time.thread_time() - started_s
        os.pwrite(self._file.fileno(), f"{self._cpu_s:20} {self._steps:10}".encode(), 0)
        return output


def run_conversations(urls: list[str], model: Path, args: argparse.Namespace, seed: int) -> int:
    """Send all first turns, then all second turns and so on. Return the cached prompt tokens."""
    rng = random.Random(seed)
    histories: list[list[int]] = [[] for _ in range(args.conversations)]
    cached = 0
    with ThreadPoolExecutor(CONCURRENCY) as clients:
        for turn in range(args.turns):
            for history in histories:
                length = TURN_TOKENS if turn else FIRST_TOKENS
                history.extend(rng.choices(range(3, 1_000), k=length))
            rng.shuffle(histories)
            requests = [
                clients.submit(request_completion, urls[n % len(urls)], model, text, ANSWER_TOKENS)
                for n, text in enumerate(histories)
            ]
            for request in requests:
                cached += request.result()["usage"]["prompt_tokens_details"]["cached_tokens"] or 0
    return cached


def measure_cached_tokens_and_scheduler_cpu(
    system: str, engines: int, model: Path, args: argparse.Namespace
) -> tuple[int, float]:
    """Return the cached prompt tokens, and the schedulers' CPU seconds per step."""
    with TemporaryDirectory() as folder:
        times = Path(folder, "times")
        times.mkdir()
        os.environ["SCHEDULER_TIMES"] = str(times)
        memory = (args.mib << 20) // engines
        settings = {"node.dram": f"{memory}B", "node.ssd": "0B"}
        nodes = tuple(f"n{number}" for number in range(engines))
        with LocalCluster(
            ClusterOptions(nodes, Path(folder, "cluster"), settings, stores=())
        ) as cluster:
            transfer = make_kv_transfer_config(cluster.endpoint, cpu_bytes_to_use=WINDOW_BYTES)
            if system == "vLLM":
                # vLLM copies to its pool only from accelerators, so `CpuTiering` adds CPU copies.
                extra = {"spec_name": "CpuTiering", "spec_module_path": "pinfold.engines.vllm.cpu"}
                transfer = {
                    "kv_connector": "OffloadingConnector",
                    "kv_role": "kv_both",
                    "kv_connector_extra_config": extra
                    | {"cpu_bytes_to_use": memory, "blocks_per_chunk": 8},
                }
            flags = [
                f"--kv-transfer-config={json.dumps(transfer)}",
                f"--max-num-seqs={CONCURRENCY}",
                f"--num-gpu-blocks-override={DEVICE_BLOCKS}",
                "--block-size=32",
                "--skip-tokenizer-init",
                "--scheduler-cls=benchmarks.multi_turn.TimedScheduler",
            ]
            with run_vllm_servers(model, cluster.endpoint, *flags, count=engines) as servers:
                cached = run_conversations([url for url, _ in servers], model, args, seed=0)
        cpu_s, steps = zip(*(path.read_text().split() for path in times.iterdir()), strict=True)
    return cached, sum(map(float, cpu_s)) / sum(map(int, steps))


def measure_medians(
    engines: int, model: Path, args: argparse.Namespace
) -> Iterator[tuple[int, float]]:
    """Yield vLLM's medians of interleaved rounds, and then pinfold's."""
    systems = "vLLM", "pinfold"
    sides = [partial(measure_cached_tokens_and_scheduler_cpu, system) for system in systems]
    rounds = measure_in_turns(sides, ROUNDS, engines, model, args)
    for system, *results in zip(systems, *rounds, strict=True):
        tokens, cpu_s = zip(*results, strict=True)
        log_progress(f"{system}, {engines} engines, cached tokens: {tokens}")
        yield median_low(tokens), median_low(cpu_s)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conversations", type=int, default=40)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--engines", type=int, nargs="+", default=[1, 2])
    parser.add_argument(
        "--mib", type=int, default=96, help="all pools, or all nodes; the conversations need 120"
    )
    args = parser.parse_args()
    os.environ.update(ON_CPU, PYTHONPATH=PATHS, VLLM_LOGGING_LEVEL="WARNING")
    rows = []
    failures = []
    with TemporaryDirectory() as folder:
        model = make_model(Path(folder, "model"))
        for engines in args.engines:
            (theirs, their_s), (ours, our_s) = measure_medians(engines, model, args)
            lowest = RATIO_MIN if engines == 1 else SHARING_RATIO_MIN
            failures += check_floor(f"Cached tokens of {engines} engines", ours / theirs, lowest)
            figures = ours, theirs, ours / theirs, our_s * 1e6, their_s * 1e6, our_s / their_s
            rows.append(f"| {engines} | {' | '.join(map(format_figure, figures))} |")
    print("| Engines | Cached tokens | vLLM's | Ratio | Scheduler µs/step | vLLM's | CPU ratio |")
    print("|---|---|---|---|---|---|---|", *rows, sep="\n")
    return report_problems([SectionResult("", failures=failures)])


if __name__ == "__main__":
    raise SystemExit(main())
