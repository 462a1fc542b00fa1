"""One side of `long_lookups`: an engine's real adapter, and a site of the same checkout."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any

import torch

from benchmarks.clusters import CELL, TENANT, run_site
from benchmarks.engine_load import read_cpu_us
from benchmarks.engine_probes import answer_requests

HIT_TOKENS = 77_568
NEW_TOKENS = 5_376
VLLM_CHUNK_TOKENS = 256
VLLM_PINNED_SHARDS = 102
"""What the default `keep` holds of a 70B model."""
SGLANG_PAGE_TOKENS = 64
SGLANG_BATCH_PAGES = 128
Lookups = Iterator[Callable[[], None]]
"""Only the calls are timed, and not the engine's own work between them."""


@contextmanager
def start_vllm(endpoint: str) -> Iterator[Lookups]:
    """A lookup lasts from a request's arrival until the workers' load is prepared."""
    from vllm.v1.request import RequestStatus

    from tests.engines.modelless import Model, start_modelless_engine

    model = Model(ranks=8)
    prefix = [0] * (HIT_TOKENS // VLLM_CHUNK_TOKENS)
    options = {"endpoint": endpoint, "cell": CELL, "tenant": TENANT, "transfer_process": False}
    keep = f"{VLLM_PINNED_SHARDS * model.shard_bytes}B"

    def look_up(request: Any) -> None:
        manager = engine.scheduler.connector._catalog
        engine.scheduler.add_request(request)
        lookup = manager.get_lookup(request.request_id).current
        lookup.result.result()
        chunks = lookup.list_needed(0, lookup.hit_tokens)
        load = manager.prepare_load(chunks, SimpleNamespace(req_id=request.request_id))
        assert len(load.routes) == len(prefix) * model.ranks

    def list_lookups() -> Lookups:
        for turn in count(1):
            request = engine.make_request(prefix + [turn] * (NEW_TOKENS // VLLM_CHUNK_TOKENS))
            yield partial(look_up, request)
            engine.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
            engine.finish()

    with start_modelless_engine(model, keep=keep, **options) as engine:
        engine.serve_cold(prefix)
        yield list_lookups()


@contextmanager
def start_sglang(endpoint: str) -> Iterator[Lookups]:
    from tests.engines.test_sglang import PAGE, build_storage, install_import_stubs

    install_import_stubs()
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo
    from sglang.srt.mem_cache.pool_host import base

    def draw_pages(tokens: int) -> list[str]:
        return [os.urandom(32).hex() for _ in range(tokens // SGLANG_PAGE_TOKENS)]

    def look_up(pages: list[str]) -> None:
        assert storage.batch_exists(pages) == len(prefix)

    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0  # or SGLang requires 10 GiB of free memory
    prefix = draw_pages(HIT_TOKENS)
    with closing(build_storage(endpoint, cell=CELL, tenant=TENANT, revision="1")) as storage:
        for first in range(0, len(prefix), SGLANG_BATCH_PAGES):
            batch = prefix[first : first + SGLANG_BATCH_PAGES]
            slots = torch.arange(PAGE).repeat(len(batch))
            earlier = HiCacheStorageExtraInfo(prefix_keys=prefix[:first])
            assert all(storage.batch_set_v1(batch, slots, earlier))
        yield (partial(look_up, prefix + draw_pages(NEW_TOKENS)) for _ in count())


def measure_cpu_ms(lookups: Lookups, pids: Sequence[int], seconds: float) -> float:
    """Return the mean CPU time of these processes per lookup."""
    costs_us: list[int] = []
    end_s = time.monotonic() + seconds
    while not costs_us or time.monotonic() < end_s:
        look_up = next(lookups)
        before_us = sum(map(read_cpu_us, pids))
        look_up()
        costs_us.append(sum(map(read_cpu_us, pids)) - before_us)
    return sum(costs_us) / len(costs_us) / 1_000


def main(engine: str) -> None:
    start = {"vLLM": start_vllm, "SGLang": start_sglang}[engine]
    with run_site("--dram=256MiB") as site:
        os.environ["PINFOLD_KEYS_FILE"] = str(site.key)
        with start(site.endpoint) as lookups:
            warm_up = next(lookups)
            warm_up()
            answer_requests(partial(measure_cpu_ms, lookups, [os.getpid(), *site.pids.values()]))


if __name__ == "__main__":
    main(sys.argv[1])
