"""The whole cost of a process that runs the README's example: `make demo-transformers`.

Each sample is a new process. It counts the import of pinfold, the opening of the folder, the
constructor, the call and the closing, but not the loading of transformers and the model. Exits with
1 if a hit changes a token, or takes more than half the CPU time of a process without pinfold.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPT = "A long document goes here. " * 320 + "A"
HIT_TOKENS = 1_920
REPLY_TOKENS = 4
FOLDER_SIZE = "10GiB"
FULL_FOLDER_CHUNKS = 3_640
"""As many of this model's chunks as the folder holds."""
ROUNDS = 3
DEVICE = os.environ.get("PINFOLD_DEVICE", "cpu")
STEPS = "Import", "Open", "Constructor", "Call", "Close"
CPU_RATIO_MAX = 0.5


class Sample(NamedTuple):
    cpu_s: dict[str, float]
    wall_s: dict[str, float]
    tokens: list[int]
    hit_tokens: list[int]

    @contextmanager
    def measure(self, step: str) -> Iterator[None]:
        started_cpu_s = time.process_time()
        started_wall_s = time.perf_counter()
        yield
        self.cpu_s[step] = time.process_time() - started_cpu_s
        self.wall_s[step] = time.perf_counter() - started_wall_s


@cache
def load_model() -> tuple[Any, Any]:
    """Load the model and the prompt once, for all forked processes."""
    torch.set_num_threads(1)
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    inputs = AutoTokenizer.from_pretrained(MODEL)(PROMPT, return_tensors="pt")
    model.generate(inputs["input_ids"][:, :1], max_new_tokens=1)  # pages the weights in
    return model, inputs


def ask_without_pinfold() -> Sample:
    model, inputs = [each.to(DEVICE) for each in load_model()]
    sample = Sample({}, {}, [], [])
    with sample.measure("Call"):
        sample.tokens.extend(model.generate(**inputs, max_new_tokens=REPLY_TOKENS)[0].tolist())
    return sample


def ask_with_pinfold(folder: Path) -> Sample:
    model, inputs = [each.to(DEVICE) for each in load_model()]
    sample = Sample({}, {}, [], [])
    assert "pinfold" not in sys.modules, "the import would not count"
    with sample.measure("Import"):
        from pinfold import LocalCache
        from pinfold.engines.transformers import PrefixCache
    with sample.measure("Open"):
        opened = LocalCache(ssd=FOLDER_SIZE, path=folder, busy_ok=True)
    with sample.measure("Constructor"):
        cached = PrefixCache(model, opened)
    with sample.measure("Call"):
        sample.tokens.extend(cached.generate(**inputs, max_new_tokens=REPLY_TOKENS)[0].tolist())
    with sample.measure("Close"):
        opened.close()
    sample.hit_tokens.append(cached.cached_tokens)
    return sample


def fill_folder(folder: Path) -> None:
    """Add a file for each chunk, as short chat messages do. Opening does not read their bytes."""
    import pinfold

    layers = load_model()[0].config.num_hidden_layers
    with pinfold.LocalCache(ssd=FOLDER_SIZE, path=folder) as opened:
        for number in range(FULL_FOLDER_CHUNKS):
            key = pinfold.Key("default", MODEL, "other", pinfold.Layout(), str(number), layers)
            opened.put_cache(key, [b"KV"] * layers)


def run_in_new_process(function: Callable[[], Any]) -> Any:
    with ProcessPoolExecutor(1, get_context("fork")) as process:
        return process.submit(function).result()


def report_row(name: str, samples: list[Sample], plain: list[Sample]) -> float:
    """Print the medians of one kind of process, and return its CPU time relative to `plain`."""
    cpu_s = median(sum(sample.cpu_s.values()) for sample in samples)
    wall_s = median(sum(sample.wall_s.values()) for sample in samples)
    cpu_ratio = cpu_s / median(sample.cpu_s["Call"] for sample in plain)
    wall_ratio = wall_s / median(sample.wall_s["Call"] for sample in plain)
    steps = [median(sample.cpu_s.get(step, 0) for sample in samples) for step in STEPS]
    cells = [f"{value:.2f}" for value in (*steps, cpu_s, cpu_ratio, wall_ratio)]
    print(f"| {name} | {' | '.join(cells)} |")
    return cpu_ratio


def main() -> int:
    load_model()
    with TemporaryDirectory(prefix="pinfold-bench-") as root:
        os.environ["XDG_CACHE_HOME"] = root  # the first process has not seen these weights
        small = partial(ask_with_pinfold, Path(root, "small"))
        full = partial(ask_with_pinfold, Path(root, "full"))
        first = run_in_new_process(small)
        run_in_new_process(partial(fill_folder, Path(root, "full")))
        run_in_new_process(full)
        sides = ask_without_pinfold, small, full
        rounds = [[run_in_new_process(side) for side in sides] for _ in range(ROUNDS)]
    plain = [sample for sample, _, _ in rounds]
    small_hits = [sample for _, sample, _ in rounds]
    full_hits = [sample for _, _, sample in rounds]
    print(f"{MODEL}, float32, {DEVICE}, one thread, CPU seconds, medians of {ROUNDS}\n")
    print(f"| Process | {' | '.join(STEPS)} | Sum | CPU / uncached | Wall / uncached |")
    print("|---|" + "--:|" * (len(STEPS) + 3))
    report_row("Without pinfold", plain, plain)
    report_row("The first, a miss", [first], plain)
    ratios = [
        report_row("A later one", small_hits, plain),
        report_row("A later one, with a full folder", full_hits, plain),
    ]
    hits = small_hits + full_hits
    is_right = all(hit.tokens == plain[0].tokens and hit.hit_tokens == [HIT_TOKENS] for hit in hits)
    print(f"\nEach later process loaded {HIT_TOKENS} tokens, and gave the same reply: {is_right}")
    is_fast = DEVICE != "cpu" or max(ratios) <= CPU_RATIO_MAX  # a GPU's work is no CPU time
    return int(not (is_right and is_fast))


if __name__ == "__main__":
    sys.exit(main())
