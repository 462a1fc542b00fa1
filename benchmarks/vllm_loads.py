"""The speed of vLLM's loads, on a CPU, in a site that `pinfold site` configures for one tenant.

    build/engines/bin/python -m benchmarks.vllm_loads [same_host] [recompute]

`make engines` builds the environment. Exits with 1 if a result misses its limit.
"""

from __future__ import annotations

import argparse
import os
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.clusters import CELL, TENANT, run_site
from benchmarks.measure import log_progress, measure_in_turns
from pinfold.backends.checksums import fastest_checksum_name, get_checksum_function
from pinfold.engines.lookups import KeyTemplate
from pinfold.engines.transfer.paged import Piece
from pinfold.engines.vllm.catalog import Options
from pinfold.engines.vllm.spec import WINDOW_BYTES_MAX
from pinfold.engines.vllm.transfer import TransferPlan
from pinfold.engines.vllm.worker import TransferWorker
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import ON_CPU, TUNED_MALLOC, make_kv_transfer_config, make_model
from tests.engines.patches import limit_load_rate

ROUNDS = 5
ROUND_S = 1.0
PROMPTS_PER_ROUND = 4
REQUEST_BYTES, LAYERS, BLOCKS_PER_CHUNK = 512 << 20, 32, 16
"""4,096 tokens of an 8B model."""


class Result(NamedTuple):
    name: str
    value: float
    at_least: float = 0.0
    at_most: float = float("inf")


@contextmanager
def use_site() -> Iterator[str]:
    """Start a site, and yield its endpoint. Connections use the tenant's key."""
    with (
        run_site("--dram=1GiB") as site,
        patch.dict(os.environ, PINFOLD_KEYS_FILE=str(site.key)),
    ):
        yield site.endpoint


def run_transfer(
    worker: TransferWorker, submit: Callable[..., bool], transfer: TransferPlan
) -> None:
    submit(0, transfer, transfer)
    for step in worker._jobs[0].steps:
        if not step.result():
            raise RuntimeError(f"a transfer failed: {worker._transfers.take_counts()}")
    worker.get_finished()


@contextmanager
def store_request(chunk_bytes: int) -> Iterator[Callable[[], None]]:
    """Store a request through a worker, and yield a function that loads it into the window."""
    count = REQUEST_BYTES // chunk_bytes
    page_bytes = chunk_bytes // LAYERS // BLOCKS_PER_CHUNK
    kv = torch.randint(2**62, (LAYERS, count * BLOCKS_PER_CHUNK, page_bytes // 8))
    caches = SimpleNamespace(
        tensors=[SimpleNamespace(tensor=layer) for layer in kv.view(torch.int8)],
        group_data_refs=[
            [SimpleNamespace(tensor_idx=n, page_size_bytes=page_bytes) for n in range(LAYERS)]
        ],
    )
    spec = SimpleNamespace(
        shard=0,
        is_writer=True,
        blocks_per_chunk=BLOCKS_PER_CHUNK,
        count_chunks_in_staging_buffer=lambda row_bytes: WINDOW_BYTES_MAX // row_bytes,
    )
    chunks = [os.urandom(16) for _ in range(count)]
    pieces = [Piece(0, 0, ids) for ids in torch.randperm(kv.shape[1]).view(count, -1).tolist()]
    template = KeyTemplate(TENANT, ("model", "revision"), "", "root", 1)
    store = TransferPlan("r", template, chunks, dict(zip(chunks[1:], chunks, strict=False)), pieces)
    with use_site() as endpoint, ExitStack() as stack:
        worker = TransferWorker(
            spec, caches, Options(endpoint=endpoint, cell=CELL, tenant=TENANT), "model"
        )
        stack.callback(worker.shutdown)
        run_transfer(worker, worker.submit_store, store)
        load = partial(
            run_transfer,
            worker,
            worker.submit_load,
            TransferPlan("r", template, chunks, {}, pieces),
        )
        checksum = zlib.crc32(kv.numpy())
        kv.zero_()
        load()
        if zlib.crc32(kv.numpy()) != checksum:
            raise RuntimeError("the loaded KV differs from the stored KV")
        # On a GPU, the upload takes no core.
        stack.enter_context(
            patch.object(worker._uploader, "copy_blocks_from_host", lambda *_: None)
        )
        yield load


def make_copy_and_hash(chunk_bytes: int) -> Callable[[], None]:
    """Return one core's work on a request: copy each chunk into a load window, and hash it."""
    chunks = np.ones(REQUEST_BYTES, np.uint8).reshape(-1, chunk_bytes)
    rows = np.ones(WINDOW_BYTES_MAX // 4, np.uint8).reshape(-1, chunk_bytes)
    checksum = get_checksum_function(fastest_checksum_name())

    def copy_and_hash() -> None:
        for number, chunk in enumerate(chunks):
            np.copyto(row := rows[number % len(rows)], chunk)
            checksum(row.data)

    return copy_and_hash


def measure_gb_per_s(move_request: Callable[[], None]) -> float:
    started_s = time.perf_counter()
    requests = 0
    while (elapsed_s := time.perf_counter() - started_s) < ROUND_S:
        move_request()
        requests += 1
    return requests * REQUEST_BYTES / elapsed_s / 1e9


def compare_rates(ours: Callable[[], None], reference: Callable[[], None]) -> float:
    rounds = measure_in_turns(
        [partial(measure_gb_per_s, side) for side in (ours, reference)], ROUNDS
    )
    log_progress("GB/s: " + ", ".join(f"{a:.2f} against {b:.2f}" for a, b in rounds))
    return median(a / b for a, b in rounds)


def measure_same_host() -> Iterator[Result]:
    with store_request(32 << 20) as load:
        ratio = compare_rates(load, make_copy_and_hash(32 << 20))
    yield Result("Same-host load of 32 MiB chunks / one core's copy and hash", ratio, 1.1)


def measure_recompute() -> Iterator[Result]:
    """The engines start without measurements, and all of their requests are hits."""
    prompt = make_prompt(1, 3 * 256 + 64)
    chunks = 3

    def time_first_token(engine: Any, **options: Any) -> tuple[float, bool]:
        engine.reset("plain")
        started_s = time.perf_counter()
        answer = engine.ask(prompt, tokens=1, settle=False, **options)
        elapsed_s = time.perf_counter() - started_s
        engine.settle()
        return elapsed_s, answer["cached"] > 0

    with TemporaryDirectory() as folder, use_site() as endpoint, ExitStack() as stack:
        model = make_model(Path(folder), num_hidden_layers=4, intermediate_size=2_048)
        start = partial(start_engine, model, endpoint)
        transfer = make_kv_transfer_config(endpoint, cell=CELL, tenant=TENANT)
        writer = stack.enter_context(start(kv_transfer_config=transfer))
        writer.ask(prompt)
        timers = [
            partial(time_first_token, stack.enter_context(start(kv_transfer_config=None))),
            partial(time_first_token, writer, salt="miss", params={"max_offload_tokens": 0}),
        ]
        prompt_s = median(timers[1]()[0] for _ in range(ROUNDS))
        for slowdown in (5, 0.5):
            engine = stack.enter_context(start(kv_transfer_config=transfer))
            engine.run(limit_load_rate, slowdown * prompt_s / chunks)
            timers.append(partial(time_first_token, engine))
        results = measure_in_turns(timers, ROUNDS * PROMPTS_PER_ROUND)
    uncached, missed, slow, fast = zip(*results, strict=True)
    for name, times in ("no cache", uncached), ("miss", missed), ("slow", slow), ("fast", fast):
        log_progress(f"{name}, ms: " + " ".join(f"{s * 1e3:.0f}" for s, _ in times))
    for name, times in ("no cache", uncached), ("a miss", missed):
        ratio = median(s for s, _ in slow) / median(s for s, _ in times)
        yield Result(f"TTFT / {name}, if a load takes 5 times as long", ratio, at_most=1.3)
    share = mean(is_loaded for _, is_loaded in fast)
    yield Result("Share of loads that proceed, if they take half as long as prefill", share, 0.95)


SECTIONS = {
    "same_host": measure_same_host,
    "recompute": measure_recompute,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sections", nargs="*", default=list(SECTIONS))
    sections = parser.parse_args().sections
    if unknown := set(sections) - SECTIONS.keys():
        parser.error(f"unknown section {min(unknown)}: choose from {', '.join(SECTIONS)}")
    os.environ.update(ON_CPU | TUNED_MALLOC, VLLM_LOGGING_LEVEL="ERROR")
    torch.set_num_threads(1)
    results = [result for section in sections for result in SECTIONS[section]()]
    missed = [each for each in results if not each.at_least <= each.value <= each.at_most]
    print("| Measurement | Result | Limit |\n|---|--:|---|")
    for each in results:
        limit = f"at least {each.at_least}" if each.at_least else f"at most {each.at_most}"
        print(f"| {each.name} | {each.value:.2f} | {limit}{': MISSED' * (each in missed)} |")
    return int(bool(missed))


if __name__ == "__main__":
    raise SystemExit(main())
