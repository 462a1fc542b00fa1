"""The CPU time to store and load strided or (K, V) blocks, against contiguous ones."""

from __future__ import annotations

import time
from functools import partial
from itertools import count
from statistics import median
from typing import Any

import torch

import pinfold
from benchmarks.bounds import HOST_MARGIN, check_ceiling
from benchmarks.measure import FULL, RunSize, SectionResult, Table, format_figure, measure_in_turns

PROMPTS = (16, 1, 2_048), (1, 32, 1_024), (6, 32, 1_024)
"""Chunks, blocks per chunk, and KiB per block. The last prompt exceeds the reused memory."""
BOUNDED_PROMPT = PROMPTS[1]
KINDS = "Strided tensors", "(K, V) pairs", "Strided arrays"
WARMUP_ROUNDS = 2
RATIO_MAX = 1.6 * HOST_MARGIN
TIMEOUT_MS = 60_000
NUMBERS = count()


def make_block(kind: str, shape: tuple[int, ...]) -> Any:
    if kind not in KINDS:
        return torch.ones(shape, dtype=torch.float16)
    strided = torch.ones((2, *shape), dtype=torch.float16)[:, 0]
    return dict(zip(KINDS, [strided, tuple(strided), strided.numpy()], strict=True))[kind]


def measure_store_and_load_s(
    chunks: list[list[Any]], cache: pinfold.LocalCache, layout: pinfold.Layout
) -> float:
    model = "model", str(next(NUMBERS))
    chain = pinfold.chain_keys(range(len(chunks)), model, layout, len(chunks[0]), chunk_tokens=1)
    started_s = time.process_time()
    cache.store_chain(chain, chunks, run=32, timeout_ms=TIMEOUT_MS)
    loaded = cache.load_prefix(chain, chunks, timeout_ms=TIMEOUT_MS)
    spent_s = time.process_time() - started_s
    assert len(loaded) == len(chain)
    cache.purge(chain[0].tenant)
    return spent_s


def measure_ratio(kind: str, prompt: tuple[int, int, int], rounds: int) -> float:
    chunks, blocks, kib = prompt
    layout = pinfold.Layout("float16", (2, 2 * kib, 128))
    prompts = [
        [[make_block(each, layout.shape) for _ in range(blocks)] for _ in range(chunks)]
        for each in (kind, "contiguous")
    ]
    sides = [partial(measure_store_and_load_s, each) for each in prompts]
    with pinfold.LocalCache("512MiB") as cache:
        measure_in_turns(sides, WARMUP_ROUNDS, cache, layout)
        times = measure_in_turns(sides, rounds, cache, layout)
    return median(strided / contiguous for strided, contiguous in times)


def run(size: RunSize) -> SectionResult:
    torch.set_num_threads(1)
    rounds = 7 if size is FULL else 3
    rows = []
    failures = []
    for prompt in PROMPTS:
        ratios = [measure_ratio(kind, prompt, rounds) for kind in KINDS]
        name = "{} x {} x {:,} KiB".format(*prompt)
        rows.append((name, *map(format_figure, ratios)))
        if prompt == BOUNDED_PROMPT:
            failures += check_ceiling(f"strided blocks of {name}", max(ratios), RATIO_MAX)
    title = "CPU time of a store and a load, as a multiple of contiguous blocks"
    table = Table(title, ("Chunks x blocks x size", *KINDS), rows)
    note = f"A `LocalCache`, and tensors in host memory; medians of {rounds} rounds."
    return SectionResult(note, tables=[table], failures=failures)
