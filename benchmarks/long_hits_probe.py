"""One side of `long_hits`: vLLM's scheduler, eight ranks, their transfer processes and a full site.

Shards and all limits in bytes are divided by `SCALE`, which keeps the numbers of chunks, batches
and window rows. Steps, device copies and each rank's link take simulated time.

The steps follow vLLM's asynchronous scheduling: one is queued on the device while the previous one
runs, and requests are admitted only between steps. As in vLLM 0.35 and later, the end of a step
reports the transfers that have finished by then.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count
from math import ceil
from threading import Lock
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import psutil
from vllm.v1.request import RequestStatus

from benchmarks.clusters import CELL, TENANT, run_site
from benchmarks.engine_probes import answer_requests
from pinfold import Key, Layout, connect
from pinfold.engines import chunks, lookups
from pinfold.engines.transfer import loads
from pinfold.engines.transfer.paged import BlockCopier, CpuCopier
from pinfold.engines.vllm import worker
from tests.engines.modelless import Model, ModellessEngine, start_modelless_engine

try:
    from pinfold.engines.transfer.transfers import WorkerTransfers
except ImportError:  # For 0.12: this program also runs there.
    from pinfold.engines.transfer.transfers import Transfers as WorkerTransfers

CHUNK_TOKENS = 256
SHARD_BYTES = 10 << 20
"""One rank's part of a chunk of a 70B model."""
LINK_SHARD_S = SHARD_BYTES / 6e9
COPY_SHARD_S = SHARD_BYTES / 40e9
MODEL = Model(ranks=8, prompt_chunks_max=328, device_prompts=16, is_async=True)
"""Eight H100s have memory for about 16 such prompts."""
SCALE = SHARD_BYTES // MODEL.shard_bytes
SCALED_GIB = 2**30 // SCALE
DRAM_BYTES = 256 << 20
RUN_BYTES = MODEL.step_chunks * MODEL.shard_bytes
ARRIVAL_STEPS = 0.5
"""A request arrives in the middle of a step."""
STEPS_MAX = 1_000
TIMEOUT_S = 60
"""pinfold's timeouts count real time, which passes faster than the simulated one."""
NEW_CONTENTS = count(1_000)
"""The numbers below are the users' cached prefixes."""


class StepEnd(NamedTuple):
    """A CUDA event."""

    time_s: float

    def query(self) -> bool:
        return time.monotonic() >= self.time_s

    def synchronize(self) -> None:
        sleep_until(self.time_s)


def sleep_until(time_s: float) -> None:
    if (remaining_s := time_s - time.monotonic()) > 0:
        time.sleep(remaining_s)


class Hardware:
    """The devices, which compute their steps together, and a link for each rank."""

    def __init__(self, slowdown: float) -> None:
        self._slowdown = slowdown
        self._last_step_end = StepEnd(0)
        self._lock = Lock()
        self._link_free_s = defaultdict[object, float](float)

    def queue_step(self, step_s: float) -> StepEnd:
        start_s = max(time.monotonic(), self._last_step_end.time_s)
        self._last_step_end = StepEnd(start_s + step_s * self._slowdown)
        return self._last_step_end

    def _slow_down_link(self, move: Any) -> Any:
        def move_over_link(rank: Any, shards: Sequence[Any], *args: Any) -> Any:
            with self._lock:
                start_s = max(time.monotonic(), self._link_free_s[rank, move])
                end_s = start_s + len(shards) * LINK_SHARD_S * self._slowdown
                self._link_free_s[rank, move] = end_s
            result = move(rank, shards, *args)
            sleep_until(end_s)
            return result

        return move_over_link

    def _upload(self, batch: Sequence[Any], after: StepEnd) -> None:
        after.synchronize()
        time.sleep(len(batch) * COPY_SHARD_S * self._slowdown)

    def _download(self, _piece: Any, _row: Any, after: StepEnd) -> None:
        after.synchronize()
        time.sleep(COPY_SHARD_S * self._slowdown)

    @contextmanager
    def install(self) -> Iterator[None]:
        with (
            patch.object(BlockCopier, "record_cuda_event", lambda _: self._last_step_end),
            patch.object(CpuCopier, "copy_blocks_from_host", self._upload),
            patch.object(CpuCopier, "_download", self._download),
            patch.object(WorkerTransfers, "load", self._slow_down_link(WorkerTransfers.load)),
            patch.object(WorkerTransfers, "store", self._slow_down_link(WorkerTransfers.store)),
            patch.object(worker, "FLUSH_WAIT_S", worker.FLUSH_WAIT_S * self._slowdown),
        ):
            yield


def serve(engine: ModellessEngine, hardware: Hardware, case: Any) -> dict[str, float]:
    """Return the simulated time for which each request has waited for its hit."""
    hit_chunks = case.hit_tokens // CHUNK_TOKENS
    suffix = [next(NEW_CONTENTS)] * (case.new_tokens // CHUNK_TOKENS)
    prompts = deque([user] * hit_chunks + suffix for user in range(case.requests))
    # This request stands for the work that fills each step.
    other_work = engine.add([], max_tokens=STEPS_MAX, max_offload_tokens=0)
    queued = deque[tuple[Any, Any, StepEnd]]()
    admitted_s: dict[str, float] = {}
    waits_s: dict[str, float] = {}

    def start_step() -> None:
        step, output = engine.schedule()
        engine.run_before_forward(step)
        queued.append((step, output, hardware.queue_step(case.step_s)))
        engine.run_after_forward()

    def end_step() -> None:
        step, output, end = queued.popleft()
        end.synchronize()
        output.kv_connector_output = engine.collect_transfer_results(step)
        engine.scheduler.update_from_output(step, output)
        loaded = output.kv_connector_output.finished_recving or ()
        # A request that has lost its hit runs without a load.
        for name in {*loaded, *step.num_scheduled_tokens} - {other_work}:
            elapsed_s = (time.monotonic() - admitted_s[name]) / case.slowdown
            waits_s.setdefault(name, ARRIVAL_STEPS * case.step_s + elapsed_s)

    start_step()
    for number in range(STEPS_MAX):
        if prompts and number % case.steps_per_request == 0:
            admitted_s[engine.add(prompts.popleft())] = time.monotonic()
        start_step()
        end_step()
        if len(waits_s) == case.requests:
            end_step()
            engine.scheduler.finish_requests(other_work, RequestStatus.FINISHED_ABORTED)
            return waits_s
    raise RuntimeError(f"only {len(waits_s)} of {case.requests} requests have started")


def compute_expected_s(case: Any) -> float:
    """Return the wait if only pinfold's number of steps and the link took time."""
    lookup_steps = 1  # eight ranks' lookup outlasts the scheduler's wait for it
    device_steps = 1  # the running step may still use the load's blocks
    link_steps = ceil(case.hit_tokens // CHUNK_TOKENS * LINK_SHARD_S / case.step_s)
    return float((ARRIVAL_STEPS + lookup_steps + device_steps + link_steps) * case.step_s)


def take_shard_counts(engine: ModellessEngine) -> Counter[str]:
    return sum((each._worker._transfers.take_counts() for each in engine.workers), Counter())


def measure(engine: ModellessEngine, fields: dict[str, Any]) -> dict[str, Any]:
    """Take the fields of a `long_hits.Case`, and return those of its `Result`."""
    case = SimpleNamespace(**fields)
    hardware = Hardware(case.slowdown)
    assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
    take_shard_counts(engine)
    psutil.cpu_percent()  # starts its interval
    with hardware.install():
        waits_s = serve(engine, hardware, case)
        busy_cores = psutil.cpu_percent() / 100 * psutil.cpu_count()
        hits = engine.finish(*waits_s)
    new_shards = case.requests * (case.new_tokens // CHUNK_TOKENS) * MODEL.ranks
    return {
        "waits_s": list(waits_s.values()),
        "expected_s": compute_expected_s(case),
        "lost_hits": sum(hit < case.hit_tokens // CHUNK_TOKENS for hit in hits),
        "dropped_shards": max(0, new_shards - take_shard_counts(engine)["stored"]),
        "busy_cores": busy_cores,
    }


def fill_cache(endpoint: str) -> None:
    content = [bytes(RUN_BYTES)]
    names = map(str, range(DRAM_BYTES // RUN_BYTES))
    groups = [(Key(TENANT, "other", "1", Layout(), name, 1), content) for name in names]
    with connect(endpoint, home=CELL, timeout_ms=TIMEOUT_S * 1_000) as cache:
        for result in cache.put_many(groups):
            if isinstance(result, Exception):
                raise result


@patch.object(loads, "BATCH_BYTES_MIN", loads.BATCH_BYTES_MIN // SCALE)
@patch.object(loads, "BATCH_BYTES_MAX", loads.BATCH_BYTES_MAX // SCALE)
@patch.object(worker, "STORE_BATCH_BYTES", worker.STORE_BATCH_BYTES // SCALE)
@patch.object(chunks, "LOOKUP_MS", TIMEOUT_S * 1_000)
@patch.object(lookups, "LOOKUP_WAIT_S", TIMEOUT_S)
def main(hits: Sequence[tuple[int, int]]) -> None:
    """`hits` has each case's number of requests, and the tokens of their hits."""
    options = {
        "cell": CELL,
        "tenant": TENANT,
        "keep": f"{SCALED_GIB}B",
        "cpu_bytes_to_use": SCALED_GIB * MODEL.ranks,
        "timeout": f"{TIMEOUT_S}s",
    }
    with run_site(f"--dram={DRAM_BYTES}B", f"--set=node.group={2 * RUN_BYTES}B") as site:
        os.environ["PINFOLD_KEYS_FILE"] = str(site.key)
        fill_cache(site.endpoint)
        with start_modelless_engine(MODEL, endpoint=site.endpoint, **options) as engine:
            for user in range(max(requests for requests, _ in hits)):
                longest = max(tokens for requests, tokens in hits if user < requests)
                engine.serve_cold([user] * (longest // CHUNK_TOKENS))
            answer_requests(partial(measure, engine))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
