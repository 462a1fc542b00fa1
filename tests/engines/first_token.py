"""Measure the time to first token of a long prompt from each cache, with a small model on a CPU.

    build/engines/bin/python -m tests.engines.first_token [--model NAME] [--rounds 5]

Each measurement with pinfold starts a new engine. `make engines` builds the environment, and the
model is downloaded from Hugging Face.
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

from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.helpers import ON_CPU, PATHS, make_kv_transfer_config

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOKENS = 1_030
ROOM = {"node.dram": "1GiB", "node.ssd": "2GiB", "node.group": "16MiB"}


def measure_engine(args: argparse.Namespace) -> None:
    """Run one engine and request each prompt twice. Print the seconds to first token and the cached
    tokens, then exit.
    """
    os.environ.update(ON_CPU, VLLM_ENABLE_V1_MULTIPROCESSING="0", HF_HUB_OFFLINE="0")
    del os.environ["OMP_NUM_THREADS"]
    from vllm import LLM, SamplingParams

    from pinfold.transport.zmq import ClientWire

    if args.far:  # simulate another host: no direct socket is available
        ClientWire._switch_to_unix_or_tcp_socket = lambda *_: None  # type: ignore[method-assign]
    transfer: Any = make_kv_transfer_config(args.endpoint)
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
        env={**os.environ, "PYTHONPATH": PATHS},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return json.loads(
        next(
            line for line in result.stdout.splitlines() if line.startswith("RESULT ")
        ).removeprefix("RESULT ")
    )


def drop_page_cache(folder: Path) -> None:
    """Drop the block files under `folder` from the kernel's page cache."""
    for path in folder.rglob("*.blocks"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--endpoint", default="", help=argparse.SUPPRESS)
    parser.add_argument("--far", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.endpoint:
        measure_engine(args)
    with TemporaryDirectory(prefix="pinfold-") as folder:
        options = ClusterOptions(("n1",), Path(folder, "cluster"), ROOM, stores=())
        with LocalCluster(options) as cluster:
            cold_run = measure_in_subprocess(args, cluster.endpoint)
            lines = {
                "computed": [first for first, _ in cold_run],
                "the engine's own cache": [again for _, again in cold_run],
            }
            lines["pinfold, on this machine"] = [
                first for first, _ in measure_in_subprocess(args, cluster.endpoint)
            ]
            lines["pinfold, over TCP"] = [
                first for first, _ in measure_in_subprocess(args, cluster.endpoint, "--far")
            ]
        drop_page_cache(options.data)
        with LocalCluster(options) as cluster:
            lines["pinfold, from its disk"] = [
                first for first, _ in measure_in_subprocess(args, cluster.endpoint)
            ]
    computed = median(seconds for seconds, _ in lines["computed"])
    print(
        f"| the first {TOKENS} tokens | first token after | of computing | tokens from a cache |\n"
        "|---|---|---|---|"
    )
    for name, samples in lines.items():
        seconds = median(seconds for seconds, _ in samples)
        print(
            f"| {name} | {seconds:.2f} s | {seconds / computed:.2f} | "
            f"{median(cached for _, cached in samples):.0f} |"
        )


if __name__ == "__main__":
    main()
