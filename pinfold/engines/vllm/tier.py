"""`PinfoldTier`: a secondary tier of vLLM's KV offloading.

vLLM calls it from its scheduler, so lookups and transfers run in threads and cluster failures never
raise. Each job is reported once. A failed load turns its lookups into misses, and vLLM recomputes
the tokens.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any, Final

from attrs import define
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
from vllm.v1.kv_offload.base import (
    Locality,
    LookupResult,
    Medium,
    OffloadingCounterMetadata,
    OffloadingEvent,
    OffloadPolicy,
    RequestOffloadingContext,
    get_offload_group_idx,
)
from vllm.v1.kv_offload.tiering import base
from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager

from pinfold.core.ids import GroupId, Key, Layout, group_id
from pinfold.engines.chunks import Chunks, block_count, meaning
from pinfold.engines.identity import check_names
from pinfold.engines.inventory import Entry, Inventory
from pinfold.engines.vllm.guards import check_scheduler, check_standalone_tier
from pinfold.engines.vllm.model import engine_identity, layout_parts, log, name_of, tier_identity
from pinfold.settings.units import parse_duration_ms

try:
    from vllm.v1.kv_offload.async_lookup import AsyncLookupManager
except ModuleNotFoundError:  # before vLLM 0.35
    from vllm.v1.kv_offload.tiering.async_lookup import AsyncLookupManager

TierContext: Final = getattr(base, "SecondaryTierRequestContext", RequestOffloadingContext)
METRIC: Final = "vllm:pinfold_chunks"
TIMES: Final = "vllm:pinfold_seconds"
ANSWERS: Final = {None: LookupResult.RETRY, True: LookupResult.HIT, False: LookupResult.MISS}
ANNOUNCED_MAX: Final = 32_768
"""The maximum number of chunks announced in KV events. vLLM keeps the token IDs of each until its
removal is announced.
"""
HANDOFF_POLL_S: Final = 0.005


@define(eq=False)
class Job:
    keys: list[Any]
    loads: bool
    begun: float
    moved: Future[list[bool]]
    """Whether each chunk was transferred."""


class Handoff:
    """A bounded, non-blocking wait for chunks that another engine is storing."""

    def __init__(self, poll: Callable[[], Future[list[bool] | None]], wait_s: float) -> None:
        self._poll, self._reply = poll, poll()
        self._last_poll_s = time.monotonic()
        self._deadline = self._last_poll_s + wait_s

    def is_over(self) -> bool:
        """Return whether all chunks are readable, the cluster is unreachable, or time is up."""
        now = time.monotonic()
        if now >= self._deadline:
            return True
        if self._reply.done():
            if all(self._reply.result() or ()):
                return True
            if now - self._last_poll_s >= HANDOFF_POLL_S:
                self._reply, self._last_poll_s = self._poll(), now
        return False


class Finder(AsyncLookupManager):
    """Runs batched lookups in a thread of vLLM."""

    def __init__(self, tier: PinfoldTier) -> None:
        super().__init__(tier_type=tier.tier_type)
        self._tier = tier

    def batch_lookup(self, keys: list[Any], req_context: Any) -> Iterable[bool]:
        return self._tier.find(keys, req_context.req_id)


class PinfoldTier(SecondaryTierManager):
    """Stores vLLM's chunks in a cluster.

    `docs/engines/vllm.md` lists the options; `PinfoldConnector` passes `vllm_config`.
    """

    medium = Medium.STORAGE

    def __init__(
        self,
        offloading_spec: Any,
        primary_kv_view: memoryview,
        tier_type: str,
        backpressure_detector: Any = None,
        *,
        endpoint: str | list[str],
        tenant: str = "default",
        tier: str = "dram",
        keep: str = "1GiB",
        timeout: str = "10s",
        threads: int = 4,
        enable_kv_events: bool = False,
        locality: str | None = None,
        model: str = "",
        revision: str = "",
        revision_file: str = "",
        handoff_wait: str = "2s",
        vllm_config: Any = None,
        cell: str = "",
        **newer: Any,
    ) -> None:
        super().__init__(
            offloading_spec, primary_kv_view, tier_type, backpressure_detector, **newer
        )
        self.locality = None if locality is None else Locality(locality)
        check_names(tenant=tenant, handoff_wait=handoff_wait)
        self._tenant, self._handoff_s = tenant, parse_duration_ms(handoff_wait) / 1_000
        self._standalone = vllm_config is None
        if self._standalone:
            check_standalone_tier(offloading_spec)
        check_scheduler(offloading_spec)
        path = (
            offloading_spec.config.model.name
            if self._standalone
            else name_of(vllm_config.model_config)
        )
        identify = (
            partial(tier_identity, path)
            if self._standalone
            else partial(engine_identity, vllm_config)
        )
        layout = layout_parts(offloading_spec, self.block_size_bytes)
        self.identity = identify(
            layout, model=model, revision=revision, revision_file=revision_file
        )
        self._chunks = Chunks(
            endpoint,
            tier=tier,
            keep=keep,
            timeout=timeout,
            threads=threads,
            label=model or path,
            log=log,
            cell=cell,
        )
        self._memory = primary_kv_view.cast("B")
        self._jobs: dict[int, Job] = {}
        self._finder = Finder(self)
        self._adapters: dict[str, Callable[[], str | None]] = {}
        self._handoffs: dict[str, Handoff] = {}
        # Lookups must not queue behind transfers.
        self._poller = ThreadPoolExecutor(1, "pinfold-lookup")
        self._events = deque[Any]()
        self._announced: Inventory | None = None
        if enable_kv_events and offloading_spec.kv_events_config.enable_kv_cache_events:
            self._announced = Inventory(
                self._chunks,
                ANNOUNCED_MAX,
                partial(self._queue_kv_event, False),
                partial(self._queue_kv_event, True),
            )

    def _make_key(self, chunk: Any, adapter: str = "") -> Key:
        return Key(
            self._tenant,
            *self.identity.name,
            Layout(),
            chunk.hex() + adapter,
            block_count(self.block_size_bytes),
        )

    def _make_request_keys(self, chunks: Iterable[Any], request: str) -> list[Key]:
        """Return the cache keys of a request's chunks, or none if the request bypasses pinfold."""
        fingerprint = self._adapters.get(request)
        adapter = "" if fingerprint is None else fingerprint()
        return [] if adapter is None else [self._make_key(chunk, adapter) for chunk in chunks]

    def set_adapter(self, request: str, fingerprint: Callable[[], str | None]) -> None:
        """Register a request's LoRA adapter.

        `fingerprint` is called for every transfer, because the files can change.
        """
        self._adapters[request] = fingerprint

    def use(self, request: str, keys: Sequence[Any]) -> None:
        """Mark a prompt's whole chain as used.

        vLLM never looks up the chunks that it has itself, so they would otherwise be evicted as
        unused.
        """
        if chain := self._make_request_keys(keys, request):
            self._chunks.link(chain)
            self._poller.submit(self._chunks.use, chain)

    def expect(self, request: str, keys: Sequence[Any]) -> None:
        """Defer a request's lookups until these chunks are stored, for at most `handoff_wait`."""
        groups: list[GroupId] = [group_id(key) for key in self._make_request_keys(keys, request)]
        self._handoffs[request] = Handoff(
            lambda: self._poller.submit(self._chunks.peek, groups), self._handoff_s
        )

    def _staging_row(self, index: int) -> memoryview:
        size = self.block_size_bytes
        return self._memory[index * size : (index + 1) * size]

    def lookup(self, key: Any, req_context: Any) -> LookupResult:
        handoff = self._handoffs.get(req_context.req_id)
        if handoff is not None and not handoff.is_over():
            return LookupResult.RETRY
        return ANSWERS[self._finder.lookup(key, req_context)]

    def find(self, keys: Sequence[Any], request: str) -> list[bool]:
        """Return which chunks are readable. Runs in the thread of the `Finder`."""
        cache_keys = self._make_request_keys(keys, request)
        # With `PinfoldConnector`, the chain is reported through `use` instead.
        chain = self._standalone and len(self._offloading_spec.config.groups) == 1
        return (
            self._chunks.find(cache_keys, len(keys) * self.block_size_bytes, request, chain=chain)
            if cache_keys
            else [False] * len(keys)
        )

    def on_new_request(self, req_context: Any) -> Any:
        """Register a request, and ask vLLM to offer all of its chunks, not only new ones.

        The cluster may have lost chunks that the engine still has.
        """
        self._chunks.begin(req_context.req_id)
        return TierContext(policy=OffloadPolicy.REQUEST_LEVEL)

    def on_schedule_end(self, context: Any) -> None:
        self._finder.flush()

    def on_request_finished(self, req_context: Any) -> None:
        self._finder.cleanup(req_context.req_id)
        self._chunks.end(req_context.req_id)
        self._adapters.pop(req_context.req_id, None)
        self._handoffs.pop(req_context.req_id, None)

    def submit_store(self, job_metadata: Any) -> None:
        self._start_job(job_metadata, loads=False)

    def submit_load(self, job_metadata: Any) -> None:
        self._start_job(job_metadata, loads=True)

    def _start_job(self, job: Any, *, loads: bool) -> None:
        rows, request = dict(zip(job.keys, job.chunk_ids, strict=True)), job.req_context
        keys = sorted(
            rows,
            key=lambda key: (
                get_offload_group_idx(key),
                request.get_offload_key_position(key) or 0,
            ),
        )
        transferred = Future[list[bool]]()
        if cache_keys := self._make_request_keys(keys, request.req_id):
            chunks = [
                (cache_key, [self._staging_row(int(rows[key]))])
                for cache_key, key in zip(cache_keys, keys, strict=True)
            ]
            transferred = (
                self._chunks.submit(self._chunks.load, chunks)
                if loads
                else self._chunks.submit(self._store_and_announce, keys, chunks)
            )
        else:
            transferred.set_result([False] * len(keys))
        self._jobs[job.job_id] = Job(keys, loads, time.monotonic(), transferred)

    def _store_and_announce(
        self, keys: list[Any], chunks: list[tuple[Key, list[memoryview]]]
    ) -> list[bool]:
        stored = self._chunks.store_missing(chunks)
        if self._announced is not None:
            results = zip(keys, chunks, stored, strict=True)
            self._announced.add(
                {
                    key: Entry(group_id(cache_key), self.block_size_bytes)
                    for key, (cache_key, _), ok in results
                    if ok
                }
            )
        return stored

    def get_finished_jobs(self) -> Iterable[JobResult]:
        return [
            self._finish_job(job_id) for job_id, job in list(self._jobs.items()) if job.moved.done()
        ]

    def _finish_job(self, job_id: int) -> JobResult:
        job = self._jobs.pop(job_id)
        error = job.moved.exception()
        if error is not None:
            log.error("pinfold: a transfer failed", exc_info=error)
        results = [False] * len(job.keys) if error is not None else job.moved.result()
        transferred = [key for key, ok in zip(job.keys, results, strict=True) if ok]
        if job.loads:
            self._finder.mark_miss(
                [key for key, ok in zip(job.keys, results, strict=True) if not ok]
            )
        partial_keys = (
            tuple(transferred) if job.loads and 0 < len(transferred) < len(job.keys) else None
        )
        elapsed_s = time.monotonic() - job.begun
        return JobResult(
            job_id,
            len(transferred) == len(job.keys),
            partial_keys,
            elapsed_s,
            len(transferred) * self.block_size_bytes,
        )

    def has_pending_work(self) -> bool:
        return bool(self._jobs)

    def drain_jobs(self) -> None:
        """Wait for all transfers, and make a standalone tier's identity private.

        vLLM calls this only during a cache reset, and gives a standalone tier no other sign of one.
        """
        wait([job.moved for job in self._jobs.values()])
        if self._standalone:
            self.identity.make_private(
                "the cache was reset; to share again, use PinfoldConnector with revision_file"
            )
            self.retract_events()

    def _queue_kv_event(self, removed: bool, keys: list[Any], _sizes: list[int]) -> None:
        self._events.append(
            OffloadingEvent(keys, self.medium, removed, self.locality, removal_expected=not removed)
        )

    def retract_events(self) -> None:
        """Announce the removal of all chunks, which a new identity makes unloadable."""
        if self._announced is not None:
            self._announced.clear()

    def take_events(self) -> Iterable[OffloadingEvent]:
        return [self._events.popleft() for _ in range(len(self._events))]

    @classmethod
    def build_metric_definitions(cls, extra_config: dict[str, Any]) -> dict[str, Any]:
        chunks_help = (
            "Chunks looked up, stored and loaded through pinfold, by outcome or refusal reason."
        )
        times_help = "Total time of pinfold lookups, stores and loads, in seconds."
        return {
            METRIC: OffloadingCounterMetadata(chunks_help, ("outcome",)),
            TIMES: OffloadingCounterMetadata(times_help, ("work",)),
        }

    def get_stats(self) -> OffloadingConnectorStats | None:
        stats = OffloadingConnectorStats()
        for outcome, count in sorted(self._chunks.take_counts().items()):
            stats.increase_counter(METRIC, count, (outcome,))
        for operation, us in sorted(self._chunks.take_times_us().items()):
            stats.increase_counter(TIMES, us / 1_000_000, (operation,))
        return stats

    def shutdown(self) -> None:
        """Wait for transfers in flight. The engine's memory is not accessed afterwards."""
        self._finder.shutdown()
        self._poller.shutdown(cancel_futures=True)
        if self._announced is not None:
            self._announced.close()
        self._chunks.close()
        self._memory.release()
        self._primary_kv_view = memoryview(b"")


def identity(spec: Any, chunk_bytes: int) -> str:
    """Return a hash of the model's path and the layout of a chunk."""
    return meaning(spec.config.model.name, layout_parts(spec, chunk_bytes))
