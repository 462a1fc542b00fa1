"""Time to first token of transformers with and without `PrefixCache`: `make demo-transformers`.

One process stores a prompt. A second process opens the same folder and times the first token,
alternately uncached and cached.
"""

from __future__ import annotations

import os
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import pinfold

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOKENS = 900
ROUNDS = 3
DEVICE = os.environ.get("PINFOLD_DEVICE", "cpu")
UNCACHED = "First token, uncached"


class Timer:
    def __init__(self) -> None:
        self.samples: dict[str, list[tuple[float, float]]] = defaultdict(list)

    @contextmanager
    def __call__(self, step: str) -> Iterator[None]:
        wall = time.perf_counter()
        cpu = time.process_time()
        yield
        self.samples[step].append((time.perf_counter() - wall, time.process_time() - cpu))

    def print_table(self) -> None:
        medians = {
            step: [median(column) for column in zip(*rows, strict=True)]
            for step, rows in self.samples.items()
        }
        print("| Step | Wall time | CPU time | Speedup: wall, CPU |\n|---|---|---|---|")
        for step, (wall, cpu) in medians.items():
            speedup = (
                f"{medians[UNCACHED][0] / wall:.1f}, {medians[UNCACHED][1] / cpu:.1f}"
                if "hit" in step
                else ""
            )
            print(f"| {step} | {wall:.3f} s | {cpu:.3f} s | {speedup} |")


def store_prompt_or_time_first_token(folder: str, is_store_phase: bool) -> bool:
    """Store the prompt's KV if `is_first`, otherwise time the first token with and without the
    cache.

    Return False if the cached run gives other tokens or does not use the whole cached prefix.
    """
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from pinfold.engines.transformers import PrefixCache

    torch.set_num_threads(1)
    timed = Timer()
    with timed("Load the model"):
        model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32).to(DEVICE)
    text = (Path(__file__).parents[1] / "LICENSE").read_text(encoding="utf-8")
    inputs = AutoTokenizer.from_pretrained(MODEL)(
        text, return_tensors="pt", truncation=True, max_length=TOKENS
    ).to(DEVICE)
    for _ in range(ROUNDS):
        with timed("Open the cache"):
            cache = pinfold.LocalCache(ssd="10GiB", path=folder)
        with cache:
            with timed("Fingerprint the model"):
                cached = PrefixCache(model, cache)
            if is_store_phase:
                cached.generate(**inputs, max_new_tokens=1)
                return True
            for step, runner in (
                (UNCACHED, model),
                ("First token, SSD hit", cached),
                ("First token, DRAM hit", cached),
            ):
                with timed(step):
                    runner.generate(**inputs, max_new_tokens=1).tolist()
            output = cached.generate(**inputs, max_new_tokens=16)
    is_same = torch.equal(output, model.generate(**inputs, max_new_tokens=16))
    print(
        f"{MODEL}, float32, {DEVICE}, one thread, medians of {ROUNDS}, load average "
        f"{os.getloadavg()[0]:.1f}"
    )
    timed.samples["The process's first SSD hit"] = timed.samples["First token, SSD hit"][:1]
    timed.print_table()
    print(
        f"{cached.cached_tokens} of {TOKENS} tokens came from the cache. The 16 greedy tokens are "
        f"equal: {is_same}",
        flush=True,
    )
    return is_same and cached.cached_tokens == TOKENS // 64 * 64


def main() -> int:
    with TemporaryDirectory(prefix="pinfold-bench-") as folder:
        for is_first in (True, False):
            print("Storing the prompt" if is_first else "Loading it in a new process", flush=True)
            with ProcessPoolExecutor(1, get_context("spawn")) as process:
                if not process.submit(store_prompt_or_time_first_token, folder, is_first).result():
                    return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
