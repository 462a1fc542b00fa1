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
from tests.engines.helpers import ON_CPU, PATHS, transfer_config

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOKENS = 1_030
ROOM = {"node.dram": "1GiB", "node.ssd": "2GiB", "node.group": "16MiB"}


def engine(told: argparse.Namespace) -> None:
    """Run one engine and request each prompt twice. Print the seconds to first token and the cached
    tokens, then exit.
    """
    os.environ.update(ON_CPU, VLLM_ENABLE_V1_MULTIPROCESSING="0", HF_HUB_OFFLINE="0")
    del os.environ["OMP_NUM_THREADS"]
    from vllm import LLM, SamplingParams

    from pinfold.transport.zmq import ClientWire

    if told.far:  # simulate another host: no direct socket is available
        ClientWire._open_direct_socket = lambda *_: None  # type: ignore[method-assign]
    transfer: Any = transfer_config(told.endpoint)
    llm = LLM(
        model=told.model,
        dtype="float32",
        enforce_eager=True,
        max_model_len=2_048,
        max_num_batched_tokens=2_048,
        block_size=32,
        enable_prefix_caching=True,
        kv_transfer_config=transfer,
    )
    core: Any = llm.llm_engine.engine_core

    def first_token(number: int) -> tuple[float, int]:
        dice = random.Random(number)
        prompt: Any = {"prompt_token_ids": [dice.randrange(100, 40_000) for _ in range(TOKENS)]}
        begun = time.perf_counter()
        [output] = llm.generate(
            [prompt], SamplingParams(temperature=0, max_tokens=1), use_tqdm=False
        )
        took = time.perf_counter() - begun
        for _ in range(100):  # stores are reported only while the engine steps
            core.engine_core.step_fn()
            time.sleep(0.01)
        return took, output.num_cached_tokens or 0

    first_token(-os.getpid())  # warm up: the first request of an engine is slower
    print(
        "RESULT",
        json.dumps([(first_token(number), first_token(number)) for number in range(told.rounds)]),
        flush=True,
    )
    core.shutdown()
    os._exit(0)  # vLLM's threads would keep the process alive


def asked(told: argparse.Namespace, endpoint: str, *more: str) -> Any:
    same = "--model", told.model, "--rounds", str(told.rounds)
    words = [
        sys.executable,
        "-m",
        "tests.engines.first_token",
        *same,
        "--endpoint",
        endpoint,
        *more,
    ]
    ran = subprocess.run(
        words,
        env={**os.environ, "PYTHONPATH": PATHS},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return json.loads(
        next(line for line in ran.stdout.splitlines() if line.startswith("RESULT ")).removeprefix(
            "RESULT "
        )
    )


def forget(folder: Path) -> None:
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
    told = parser.parse_args()
    if told.endpoint:
        engine(told)
    with TemporaryDirectory(prefix="pinfold-") as folder:
        options = ClusterOptions(("n1",), Path(folder, "cluster"), ROOM, stores=())
        with LocalCluster(options) as cluster:
            one = asked(told, cluster.endpoint)
            lines = {
                "computed": [first for first, _ in one],
                "the engine's own cache": [again for _, again in one],
            }
            lines["pinfold, on this machine"] = [
                first for first, _ in asked(told, cluster.endpoint)
            ]
            lines["pinfold, over TCP"] = [
                first for first, _ in asked(told, cluster.endpoint, "--far")
            ]
        forget(options.data)
        with LocalCluster(options) as cluster:
            lines["pinfold, from its disk"] = [first for first, _ in asked(told, cluster.endpoint)]
    computed = median(took for took, _ in lines["computed"])
    print(
        f"| the first {TOKENS} tokens | first token after | of computing | tokens from a cache |\n"
        "|---|---|---|---|"
    )
    for name, found in lines.items():
        took = median(took for took, _ in found)
        print(
            f"| {name} | {took:.2f} s | {took / computed:.2f} | "
            f"{median(cached for _, cached in found):.0f} |"
        )


if __name__ == "__main__":
    main()
