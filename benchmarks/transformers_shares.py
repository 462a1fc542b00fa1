"""A long prompt's CPU time and peak memory with `PrefixCache`, by the share that is cached.

    python -m benchmarks.transformers_shares [--rounds N]

The model has SmolLM2-135M's widths, two layers and random weights. The time includes the cache's
threads and its flush, and the memory includes its DRAM tier. Exits with 1 if a ratio to
`model.generate` exceeds its limit, or if the cache changes the logits.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import re
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from shutil import copytree
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import pinfold
from benchmarks.measure import measure_in_turns
from benchmarks.transformers_models import LOGIT_ERROR_MAX
from pinfold.engines.transformers import PrefixCache

CONFIG: dict[str, Any] = {
    "vocab_size": 300,
    "max_position_embeddings": 65_536,
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_hidden_layers": 2,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
}
TOKENS = 16_000
TIME_RATIO_MAX = {0: 1.15, 1: 1.15, 10: 1.15, 30: 1.15, 45: 0.9, 60: 0.8, 99: 0.2}
"""By the percentage that is cached."""
MEMORY_RATIO_MAX = 1.25
M_MMAP_THRESHOLD = -3


class Sample(NamedTuple):
    cpu_s: float
    peak_kib: int
    logits: torch.Tensor
    hit_tokens: int = 0


def read_status_kib() -> dict[str, int]:
    fields = re.findall(r"(\w+):\s+(\d+) kB", Path("/proc/self/status").read_text())
    return {name: int(value) for name, value in fields}


def measure_call(generator: Any, ids: torch.Tensor) -> Sample:
    gc.collect()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = read_status_kib()
    started_s = time.process_time()
    output = generator.generate(
        ids, max_new_tokens=1, pad_token_id=0, output_logits=True, return_dict_in_generate=True
    )
    cpu_s = time.process_time() - started_s
    return Sample(cpu_s, read_status_kib()["VmHWM"] - before["VmRSS"], output.logits[0])


def open_cache(folder: Path) -> pinfold.LocalCache:
    return pinfold.LocalCache("64MiB", "10GiB", folder)


def measure_cached_call(model: Any, prepared: Path, ids: torch.Tensor) -> Sample:
    with (
        TemporaryDirectory(prefix="pinfold-bench-") as folder,
        open_cache(copytree(prepared, Path(folder, "cache"))) as cache,
    ):
        cached = PrefixCache(model, cache)
        sample = measure_call(cached, ids)
        started_s = time.process_time()
        cache.close()
        flush_s = time.process_time() - started_s
    return sample._replace(cpu_s=sample.cpu_s + flush_s, hit_tokens=cached.cached_tokens)


def prepare_sides(model: Any, ids: torch.Tensor, root: Path) -> list[Callable[..., Sample]]:
    """Return a measurement for each share, which starts from a folder that has this share."""
    sides: list[Callable[..., Sample]] = []
    for percent in TIME_RATIO_MAX:
        with open_cache(root / "growing") as cache:
            measure_call(PrefixCache(model, cache), ids[:, : max(1, TOKENS * percent // 100)])
        prepared = copytree(root / "growing", root / str(percent))
        sides.append(partial(measure_cached_call, model, prepared))
    return sides


def report_share(percent: int, pairs: list[tuple[Sample, Sample]]) -> bool:
    """Print the row for these cached and uncached calls, and return whether it meets its limits."""
    for cached, plain in pairs:
        error = (cached.logits - plain.logits).abs().max() / plain.logits.abs().max()
        if not error <= LOGIT_ERROR_MAX:
            sys.exit(f"the cache changed the logits by a relative {error:.1e}")
    hit_tokens = min(cached.hit_tokens for cached, _ in pairs)
    time_ratio = median(cached.cpu_s / plain.cpu_s for cached, plain in pairs)
    memory_ratio = median(cached.peak_kib / plain.peak_kib for cached, plain in pairs)
    print(f"| {percent}% | {hit_tokens:,} | {time_ratio:.2f} | {memory_ratio:.2f} |")
    return time_ratio < TIME_RATIO_MAX[percent] and memory_ratio <= MEMORY_RATIO_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**20)  # a freed tensor leaves the resident set
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**CONFIG)).eval()
    ids = torch.randint(3, 300, (1, TOKENS))
    with TemporaryDirectory(prefix="pinfold-bench-") as root:
        sides = [partial(measure_call, model), *prepare_sides(model, ids, Path(root))]
        plain, *shares = zip(*measure_in_turns(sides, arguments.rounds, ids), strict=True)
    cpu_s = median(sample.cpu_s for sample in plain)
    peak_mib = median(sample.peak_kib for sample in plain) / 1_024
    print(f"Uncached: {cpu_s:.1f} CPU seconds and {peak_mib:.0f} MiB\n")
    print("| Cached | Tokens loaded | Time / uncached | Memory / uncached |\n|--:|--:|--:|--:|")
    verdicts = [
        report_share(percent, list(zip(samples, plain, strict=True)))
        for percent, samples in zip(TIME_RATIO_MAX, shares, strict=True)
    ]
    return int(not all(verdicts))


if __name__ == "__main__":
    sys.exit(main())
