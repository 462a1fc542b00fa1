"""What the scheduler does differently on the two paths that KV can take.

On the workers' path, each worker transfers its own KV (`manager.py`, `worker.py`). Options that
need vLLM's staging pool make the scheduler transfer it instead, as a secondary tier (`tier.py`).
"""

# ruff: noqa: B027  the empty methods are steps that only one path has

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from pinfold.engines.vllm.admission import Admission
from pinfold.engines.vllm.catalog import Catalog
from pinfold.engines.vllm.manager import WorkerManager
from pinfold.engines.vllm.recompute import RecomputePolicy, WorkerReport
from pinfold.engines.vllm.renewals import Renewals
from pinfold.engines.vllm.request_lookup import RequestLookup

if TYPE_CHECKING:
    from vllm.config.vllm import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.outputs import KVConnectorOutput
    from vllm.v1.request import Request

Match = tuple[int | None, bool]
"""The tokens to load, or None to defer the request, and whether the load is asynchronous."""
Matcher = Callable[["Request", int], Match]
"""vLLM's own `get_num_new_matched_tokens`."""
DEFERRED: Final = (None, False)
"""Makes vLLM pass over a waiting request, and ask again in a later step."""


class TransferPath(ABC):
    """The steps that both paths share. `scheduler` is vLLM's `OffloadingConnectorScheduler`."""

    def __init__(self, scheduler: Any, catalog: Catalog, config: VllmConfig) -> None:
        self.catalog = catalog
        self.renewals = Renewals(
            catalog, config.scheduler_config, scheduler.config.kv_group_configs
        )
        self._scheduler = scheduler

    @abstractmethod
    def match(self, request: Request, computed: int, lookup: RequestLookup, ask: Matcher) -> Match:
        """Return what to load behind the `computed` tokens."""

    @abstractmethod
    def finish_step(self, step: SchedulerOutput, meta: Any) -> None:
        """End a step, and add to its metadata what the workers need."""

    def match_up_to(self, request: Request, computed: int, tokens_max: int) -> Match:
        """Replace an earlier hit. With a limit of 0 tokens, vLLM looks nothing up."""
        match: Match = self._scheduler.get_num_new_matched_tokens(request, computed, tokens_max)
        return match

    def limit_load(self, computed: int, tokens_max: int | None) -> int | None:
        """Lower vLLM's limit for the tokens of one load. None stands for no limit."""
        return tokens_max

    def set_root(self, request: Request) -> None:
        """Choose what places all of a request's chunks in one cell."""

    def start_request(self, request_id: str, load_tokens: int) -> None:
        """Note that a request starts its load, or with 0 tokens its prefill."""

    def take_report(self, output: KVConnectorOutput) -> None:
        """Remove pinfold's part from the workers' output, before vLLM reads it."""

    def end_loads(self, output: KVConnectorOutput) -> None:
        """Note the loads that have ended, after vLLM has."""

    def forget_removed_chunks(self) -> None:
        """Drop what vLLM keeps for the events of chunks that are gone."""

    def _is_ready(self, request: Request, computed: int, lookup: RequestLookup) -> bool:
        """Return whether the lookup has answers that are recent enough."""
        if lookup.must_wait():
            return False
        lookup.prepare_answers(computed)
        if self.renewals.is_needed(lookup) and not self._try_renew(request, computed, lookup):
            # vLLM starts a request that reads no cache anyway, and must know its state by then.
            self.match_up_to(request, computed, 0)
            return False
        return True

    @abstractmethod
    def _try_renew(self, request: Request, computed: int, lookup: RequestLookup) -> bool:
        """Start a renewal if it is the request's turn. Return whether it has ended in this step."""


class PoolPath(TransferPath):
    """Admits only as many hits as the staging pool holds."""

    def __init__(self, scheduler: Any, config: VllmConfig) -> None:
        self._admission = Admission(scheduler.manager, scheduler.config.kv_group_configs)
        super().__init__(scheduler, scheduler.manager.secondary_tiers[-1], config)

    def match(self, request: Request, computed: int, lookup: RequestLookup, ask: Matcher) -> Match:
        if not self._is_ready(request, computed, lookup):
            return DEFERRED
        if not self._admission.try_admit(request, computed, lookup.current):
            return DEFERRED
        tokens, is_async = ask(request, computed)
        self._admission.record_match(request.request_id, is_deferred=tokens is None)
        return tokens, is_async

    def _try_renew(self, request: Request, computed: int, lookup: RequestLookup) -> bool:
        if self.renewals.is_pass_in_front():
            self.renewals.start_awaited(lookup)
        return False

    def limit_load(self, computed: int, tokens_max: int | None) -> int | None:
        chunk_tokens = self._scheduler.config.kv_group_configs[0].tokens_per_chunk
        pool_limit: int = self._admission.tokens_max - computed % chunk_tokens
        return pool_limit if tokens_max is None else min(tokens_max, pool_limit)

    def finish_step(self, step: SchedulerOutput, meta: Any) -> None:
        self.renewals.end_step()
        self._admission.end_step(step)


class WorkerPath(TransferPath):
    """Keeps the queue's order around loads, and declines the hits that would load too slowly."""

    def __init__(self, scheduler: Any, config: VllmConfig, *, may_decline: bool) -> None:
        self.manager: WorkerManager = scheduler.manager
        self.manager.scheduler = scheduler
        self.recompute = RecomputePolicy(self.manager, may_decline=may_decline)
        super().__init__(scheduler, self.manager, config)

    def match(self, request: Request, computed: int, lookup: RequestLookup, ask: Matcher) -> Match:
        """Return the part of a request's hit that is worth loading, once its turn has come."""
        request_id = request.request_id
        manager = self.manager
        # During a hold, vLLM asks about its whole queue in every step, so skip the known answers.
        if manager.places.try_hold_again(request_id):
            return DEFERRED
        tokens, is_async = self._match_cached_tokens(request, computed, lookup, ask)
        if tokens:
            limit = self.recompute.limit_hit(request_id, computed, tokens)
            if limit is None:
                manager.places.keep_turn(request_id)
                return DEFERRED
            if limit < tokens:
                tokens, is_async = self.match_up_to(request, computed, limit)
        if tokens is None:
            manager.defer(request_id)
            return DEFERRED
        if self._try_hold(request, computed, tokens):
            return DEFERRED
        return tokens, is_async

    def _match_cached_tokens(
        self, request: Request, computed: int, lookup: RequestLookup, ask: Matcher
    ) -> Match:
        if not self._is_ready(request, computed, lookup):
            return DEFERRED
        tokens, is_async = ask(request, computed)
        if tokens is None and self.manager.wait_for_new_lookup(request.request_id):
            return ask(request, computed)
        return tokens, is_async

    def _try_renew(self, request: Request, computed: int, lookup: RequestLookup) -> bool:
        assert lookup.current is not None
        hit_tokens = max(0, lookup.current.hit_tokens - computed)
        if self._try_hold(request, computed, hit_tokens):
            return False
        # During a hold, a short request can start from anywhere in the queue.
        if not (self.manager.places.may_hold() or self.renewals.is_pass_in_front()):
            return False
        self.renewals.start_awaited(lookup)
        if not self.manager.wait_for_new_lookup(request.request_id):
            return False
        lookup.prepare_answers(computed)
        return not lookup.try_await_renewal()

    def _try_hold(self, request: Request, computed: int, hit_tokens: int) -> bool:
        if request.num_output_tokens:
            return False  # a request that was decoding is never held
        uncached_tokens = request.num_tokens - computed - hit_tokens
        places = self.manager.places
        return places.try_hold(request.request_id, uncached_tokens, is_hit=hit_tokens > 0)

    def set_root(self, request: Request) -> None:
        if request.block_hashes:
            prompt = self.manager.get_request_lookup_record(request.request_id)
            prompt.root = request.block_hashes[0].hex()

    def start_request(self, request_id: str, load_tokens: int) -> None:
        self.recompute.count_declined_tokens(request_id)
        if load_tokens:
            load = self.manager.start_load(request_id, load_tokens)
            self.recompute.start_load(request_id, load)
        else:
            self.manager.places.start_prefill(request_id)

    def finish_step(self, step: SchedulerOutput, meta: Any) -> None:
        self.renewals.end_step()
        meta.probes = self.recompute.start_step(step)
        meta.is_idle = not step.total_num_scheduled_tokens
        if meta.is_idle and not meta.load_jobs:
            self.manager.wait_briefly_for_lookup()
        self.manager.end_queue_step()
        meta.late_answers = self.manager.list_late_answers()
        # The workers need block IDs, and vLLM may give them only addresses.
        blocks_per_chunk = self._scheduler.config.blocks_per_chunk
        for job in meta.load_jobs.values():
            job.src_spec.assign_blocks(job.dst_spec, blocks_per_chunk)
        for job in meta.store_jobs.values():
            job.dst_spec.assign_blocks(job.src_spec, blocks_per_chunk)

    def take_report(self, output: KVConnectorOutput) -> None:
        report = output.kv_connector_worker_meta
        if isinstance(report, WorkerReport):
            output.kv_connector_worker_meta = report.offloading
            for sample in report.samples:
                self.recompute.record_load(sample)

    def end_loads(self, output: KVConnectorOutput) -> None:
        for request_id in output.finished_recving or ():
            self.manager.end_load(request_id, has_failed=request_id in output.failed_recving)
        for request_id in output.failed_recving:
            if lookup := self.manager.get_lookup(request_id):
                lookup.record_failed_load()

    def forget_removed_chunks(self) -> None:
        # vLLM keeps a chunk's token IDs until its CPU cache removes the chunk, which never happens.
        for chunk in self.manager.take_removed_chunks():
            self._scheduler._events_tracker._pending_event_metadata.pop(chunk, None)
