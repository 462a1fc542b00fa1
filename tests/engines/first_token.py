"""Measure the time to first token of a long prompt from each cache, with a small model on a CPU.

    build/engines/bin/python -m tests.engines.first_token [--model NAME] [--rounds 5]

Each measurement starts a new engine, with a tenant's access key. `make engines` builds the
environment, and the model is downloaded from Hugging Face. Exits with 1 if a hit is incomplete, or
no faster than computing the prompt.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.first_token import drop_page_cache
from benchmarks.measure import format_figure
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings.keys import key_file_path, make_key
from tests.engines.helpers import ON_CPU, PATHS, TUNED_MALLOC, make_kv_transfer_config
from tests.engines.patches import use_tcp

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOKENS = 1_030
CACHED_TOKENS = 1_024
SETTINGS = {"node.dram": "1GiB", "node.ssd": "2GiB", "node.tenant": "default"}
NO_CLUSTER = "none"


def measure_engine(args: argparse.Namespace) -> None:
    """Run one engine and request each prompt twice. Print the seconds to first token and the cached
    tokens, then exit.
    """
    os.environ.update(ON_CPU, VLLM_ENABLE_V1_MULTIPROCESSING="0", HF_HUB_OFFLINE="0")
    del os.environ["OMP_NUM_THREADS"]
    from vllm import LLM, SamplingParams

    if args.far:
        use_tcp(None)
    os.environ["PINFOLD_KEYS_FILE"] = args.key
    transfer: Any = None if args.endpoint == NO_CLUSTER else make_kv_transfer_config(args.endpoint)
    llm = LLM(
        model=args.model,
        dtype="float32",
        enforce_eager=True,
        max_model_len=2_048,
        max_num_batched_tokens=2_048,
        block_size=32,
        enable_prefix_caching=True,
        kv_transfer_config=transfer,
    )
    core: Any = llm.llm_engine.engine_core

    def time_first_token(number: int) -> tuple[float, int]:
        rng = random.Random(number)
        prompt: Any = {"prompt_token_ids": [rng.randrange(100, 40_000) for _ in range(TOKENS)]}
        started = time.perf_counter()
        [output] = llm.generate(
            [prompt], SamplingParams(temperature=0, max_tokens=1), use_tqdm=False
        )
        seconds = time.perf_counter() - started
        for _ in range(100):  # stores are reported only while the engine steps
            core.engine_core.step_fn()
            time.sleep(0.01)
        return seconds, output.num_cached_tokens or 0

    time_first_token(-os.getpid())  # warm up: the first request of an engine is slower
    print(
        "RESULT",
        json.dumps(
            [(time_first_token(number), time_first_token(number)) for number in range(args.rounds)]
        ),
        flush=True,
    )
    core.shutdown()
    os._exit(0)  # vLLM's threads would keep the process alive


def measure_in_subprocess(args: argparse.Namespace, endpoint: str, *flags: str) -> Any:
    common_flags = "--model", args.model, "--rounds", str(args.rounds)
    command = [
        sys.executable,
        "-m",
        "tests.engines.first_token",
        *common_flags,
        "--endpoint",
        endpoint,
        *flags,
    ]
    result = subprocess.run(
        command,
        env={**os.environ, **TUNED_MALLOC, "PYTHONPATH": PATHS},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return json.loads(
        next(
            line for line in result.stdout.splitlines() if line.startswith("RESULT ")
        ).removeprefix("RESULT ")
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--endpoint", default="", help=argparse.SUPPRESS)
    parser.add_argument("--key", default="", help=argparse.SUPPRESS)
    parser.add_argument("--far", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.endpoint:
        measure_engine(args)
    computed, repeated = zip(*measure_in_subprocess(args, NO_CLUSTER), strict=True)
    with TemporaryDirectory(prefix="pinfold-") as folder:
        keys = Path(folder, "keys")
        make_key(keys, "client:default")
        key_flag = f"--key={key_file_path(keys, 'client:default')}"

        def measure(endpoint: str, *flags: str) -> list[Any]:
            return [first for first, _ in measure_in_subprocess(args, endpoint, key_flag, *flags)]

        options = ClusterOptions(("n1",), Path(folder), SETTINGS, stores=(), keys=True)
        with LocalCluster(options) as cluster:
            misses = {"No cache": computed, "pinfold, miss": measure(cluster.endpoint)}
            hits = {
                "pinfold, same host": measure(cluster.endpoint),
                "pinfold, remote": measure(cluster.endpoint, "--far"),
            }
        drop_page_cache(Path(folder))
        with LocalCluster(options) as cluster:
            hits["pinfold, SSD after a restart"] = measure(cluster.endpoint)
    hits["vLLM's own prefix cache"] = repeated
    times = {name: [seconds for seconds, _ in each] for name, each in (misses | hits).items()}
    speedups = {name: median(times["No cache"]) / median(each) for name, each in times.items()}
    print("| Source of the KV | TTFT, ms (range) | Speedup |\n|---|--:|--:|")
    for name, each in times.items():
        low, middle, high = (format_figure(1e3 * pick(each)) for pick in (min, median, max))
        print(f"| {name} | {middle} ({low} to {high}) | {format_figure(speedups[name])} |")
    failed = [
        name
        for name, each in hits.items()
        if speedups[name] <= 1 or any(cached != CACHED_TOKENS for _, cached in each)
    ]
    for name in failed:
        print(f"{name}: slow or incomplete hits (seconds, tokens): {hits[name]}", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
