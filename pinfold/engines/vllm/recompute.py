"""Recomputes a hit instead of loading it, if its source has timed out or is clearly slower.

On a busy engine, a load may take longer than its prefill, because it leaves the device to other
requests. A request that has a GPU to itself loads only if that shortens its own wait.

The scheduler times its prefills, and the workers report the times and timeouts of their loads. To
notice a recovery, the workers fetch a few declined chunks in the background and discard them: a
probe. The specification has the rules in "vLLM slow hits".
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from attrs import define
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata
from vllm.platforms import current_platform

from pinfold.engines.queueing import Allowance
from pinfold.engines.rates import (
    IDLE_LOSS_S_MAX,
    PROBE_SHARE,
    SHORT_LOAD_S,
    LoadSample,
    is_load_too_slow,
)
from pinfold.engines.source_log import SourceLog
from pinfold.engines.vllm.hooks import find_starting_scheduler, wrap_method
from pinfold.engines.vllm.manager import WorkerManager
from pinfold.engines.vllm.model import log
from pinfold.engines.vllm.transfer import TransferPlan
from pinfold.system.clock import monotonic

PROBE_WAIT_MAX_S: Final = 0.25


@define
class WorkerReport(KVConnectorWorkerMetadata):
    """Adds load samples to the metadata that vLLM's workers send to the scheduler, if any."""

    offloading: Any
    samples: list[LoadSample]

    def aggregate(self, other: WorkerReport) -> WorkerReport:
        ours, theirs = self.offloading, other.offloading
        merged = ours.aggregate(theirs) if ours and theirs else ours or theirs
        return WorkerReport(merged, self.samples + other.samples)


@define
class _Prefill:
    """A whole prompt is timed, because asynchronous scheduling overlaps single steps."""

    started_s: float
    tokens: int
    computed_tokens: int = 0
    engine_tokens: int = 0
    """The tokens of all requests in the same steps."""


class _LoneLoad(NamedTuple):
    """The load of the engine's only request."""

    request: str
    load: Mapping[str, int]
    started_s: float


class RecomputePolicy:
    """Watches the scheduler that is constructing the connector."""

    def __init__(self, manager: WorkerManager, *, may_decline: bool) -> None:
        scheduler = find_starting_scheduler()
        self._scheduler = weakref.proxy(scheduler)
        self._manager = manager
        self._may_decline = may_decline
        self.rates = manager.rates
        self._source_log = SourceLog(self.rates, log)
        self._prefills: dict[str, _Prefill] = {}
        self._lone_load: _LoneLoad | None = None
        # On a CPU, even one chunk's prefill takes far longer than the fixed cost of a load.
        self._counts_fixed_costs = not current_platform.is_cpu()
        self._declined_tokens: dict[str, int] = {}
        """Those of this step, by request. A request may still be held, or fail to get blocks."""
        self._probes: list[TransferPlan] = []
        self._awaited_probes: dict[str, Allowance] = {}
        """The sources whose hits wait for a probe."""
        wrap_method(scheduler, "update_from_output", self._on_step_end)

    def record_load(self, sample: LoadSample) -> None:
        self.rates.record_load(sample)
        if self._may_decline:
            self._source_log.note_sample(sample.source, monotonic())

    def limit_hit(self, request: str, start: int, hit_tokens: int) -> int | None:
        """Return how many tokens of a hit to load, or None while a probe has yet to show that.

        The hit begins at the token `start`.
        """
        if not self._may_decline:
            return hit_tokens
        end = start + hit_tokens
        sources = self._manager.find_hit_sources(request, start, end)
        timed_out = set(filter(self.rates.has_timed_out, set(sources.values())))
        suspects = {chunk: source for chunk, source in sources.items() if source in timed_out}
        for source in timed_out:
            self._source_log.note_timeout(source, monotonic())
        if suspects:
            end = self._manager.find_hit_end(request, start, end, missing=suspects)
            sources = self._manager.find_hit_sources(request, start, end) if end > start else {}
        load = Counter(sources.values())
        prefill_s = self.rates.estimate_prefill_s(end - start, end)
        is_handoff = self._manager.get_request_lookup_record(request).handoff is not None
        if is_handoff:
            pass  # a decoding engine is not meant to compute prompts
        elif self._would_arrive_late(request, load, prefill_s, end):
            end = start
            # A source that is slow only beside other loads needs no probe, as those measure it.
            if is_load_too_slow(self.rates.estimate_load_s(load), prefill_s):
                suspects |= sources
                self._source_log.note_slow_load(load, prefill_s, monotonic())
            else:
                self._source_log.note_busy_link(load, prefill_s, monotonic())
        elif self._would_delay_lone_request(request, load, start, end):
            end = start
            self._add_probes(request, sources)  # which are not worth waiting for
        if suspects:
            self._await_outdated_probes(suspects, start, hit_tokens)
            self._add_probes(request, suspects)
            if not self._awaited_probes.keys().isdisjoint(suspects.values()):
                return None
        self._declined_tokens[request] = start + hit_tokens - end
        return end - start

    def _would_arrive_late(
        self, request: str, load: Mapping[str, int], prefill_s: float, context_tokens: int
    ) -> bool:
        queued_tokens = self._manager.places.count_other_queued_tokens(request)
        queue_s = self.rates.estimate_prefill_s(queued_tokens, context_tokens)
        load_s = self.rates.estimate_shared_load_s(load)
        fixed_s = self.rates.estimate_fixed_s(load, monotonic())
        return is_load_too_slow(load_s + fixed_s, prefill_s, queue_s)

    def _would_delay_lone_request(
        self, request: str, load: Mapping[str, int], start: int, end: int
    ) -> bool:
        if not self._has_lone_request():
            return False
        tokens = self._scheduler.requests[request].num_tokens
        saved_s = self.rates.estimate_saved_s(end - start, end, max(1, tokens - end))
        load_s = self.rates.estimate_load_s(load) + self.rates.estimate_fixed_s(load, monotonic())
        return load_s > saved_s + IDLE_LOSS_S_MAX

    def _has_lone_request(self) -> bool:
        return self._counts_fixed_costs and self._scheduler.get_num_unfinished_requests() == 1

    def start_load(self, request: str, load: Mapping[str, int]) -> None:
        if self._has_lone_request():
            self._lone_load = _LoneLoad(request, load, monotonic())

    def _time_lone_load(self, scheduler_output: Any, now_s: float) -> None:
        """A load delays its request until the step that computes the rest of the prompt."""
        lone = self._lone_load
        if lone is None:
            return
        if not self._has_lone_request() or lone.request not in self._scheduler.requests:
            self._lone_load = None
        elif lone.request in scheduler_output.num_scheduled_tokens:
            self._lone_load = None
            self.rates.record_lone_load(lone.load, now_s - lone.started_s, now_s)

    def _await_outdated_probes(
        self, suspects: Mapping[bytes, str], start: int, hit_tokens: int
    ) -> None:
        for source in set(suspects.values()):
            # Only hits start probes, so the first one after a pause would miss a recovery.
            if self.rates.is_probe_outdated(source, monotonic()):
                prefill_s = self.rates.estimate_prefill_s(hit_tokens, start + hit_tokens)
                wait_s = min(max(SHORT_LOAD_S, PROBE_SHARE * prefill_s), PROBE_WAIT_MAX_S)
                self._awaited_probes[source] = self._manager.places.make_allowance(wait_s)

    def _add_probes(self, request: str, suspects: Mapping[bytes, str]) -> None:
        now_s = monotonic()
        for source, count in Counter(suspects.values()).items():
            if size := self.rates.take_probe_size(source, count, now_s):
                chunks = [chunk for chunk in suspects if suspects[chunk] == source]
                self._probes.append(self._manager.prepare_probe(request, chunks[:size]))

    def count_declined_tokens(self, request: str) -> None:
        """Call once a request has its blocks."""
        if tokens := self._declined_tokens.pop(request, 0):
            self._manager.token_counts["declined"] += tokens

    def start_step(self, scheduler_output: Any) -> list[TransferPlan]:
        """Time the step's new prompts, and return its probes."""
        now_s = monotonic()
        self._time_lone_load(scheduler_output, now_s)
        for new in scheduler_output.scheduled_new_reqs:
            tokens = self._scheduler.requests[new.req_id].num_tokens - new.num_computed_tokens
            self._prefills[new.req_id] = _Prefill(now_s, tokens)
        for source, allowance in list(self._awaited_probes.items()):
            allowance.end_step(now_s)
            if allowance.is_over(now_s):
                del self._awaited_probes[source]
        self._declined_tokens.clear()
        probes = self._probes
        self._probes = []
        return probes

    def _on_step_end(self, update: Any, scheduler_output: Any, *args: Any, **kwargs: Any) -> Any:
        for request, prefill in list(self._prefills.items()):
            if tokens := scheduler_output.num_scheduled_tokens.get(request):
                prefill.computed_tokens += tokens
                prefill.engine_tokens += scheduler_output.total_num_scheduled_tokens
                if prefill.computed_tokens >= prefill.tokens:
                    elapsed_s = monotonic() - self._prefills.pop(request).started_s
                    self.rates.record_prefill(prefill.tokens, elapsed_s / prefill.engine_tokens)
                    if prefill.engine_tokens == prefill.computed_tokens:
                        self.rates.record_lone_prefill(prefill.tokens, elapsed_s)
            elif request not in self._scheduler.requests:
                del self._prefills[request]
        return update(scheduler_output, *args, **kwargs)
