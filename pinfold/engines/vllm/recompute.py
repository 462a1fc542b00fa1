"""Recomputes a hit instead of loading it, if its source has timed out or is clearly slower.

The scheduler times its prefills, and the workers report the times and timeouts of their loads. To
notice a recovery, the workers fetch a few declined chunks in the background and discard them: a
probe. The specification has the rules in "vLLM slow hits".
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from attrs import define
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata

from pinfold.engines.queueing import Allowance
from pinfold.engines.rates import PROBE_SHARE, SHORT_LOAD_S, LoadSample, is_load_too_slow
from pinfold.engines.source_log import SourceLog
from pinfold.engines.vllm.hooks import find_starting_scheduler, wrap_method
from pinfold.engines.vllm.manager import WorkerManager
from pinfold.engines.vllm.model import log
from pinfold.engines.vllm.transfer import Transfer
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
        self._declined_tokens: dict[str, int] = {}
        """Those of this step, by request. A request may still be held, or fail to get blocks."""
        self._probes: list[Transfer] = []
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
        if self._would_arrive_late(request, load, prefill_s, end):
            end = start
            # A source that is slow only beside other loads needs no probe, as those measure it.
            if is_load_too_slow(self.rates.estimate_load_s(load), prefill_s):
                suspects |= sources
                self._source_log.note_slow_load(load, prefill_s, monotonic())
            else:
                self._source_log.note_busy_link(load, prefill_s, monotonic())
        if suspects:
            self._start_probes(request, suspects, start, hit_tokens)
            if not self._awaited_probes.keys().isdisjoint(suspects.values()):
                return None
        self._declined_tokens[request] = start + hit_tokens - end
        return end - start

    def _would_arrive_late(
        self, request: str, load: Mapping[str, int], prefill_s: float, context_tokens: int
    ) -> bool:
        if self._manager.get_request_lookup_record(request).handoff:
            return False  # a decoding engine is not meant to compute prompts
        queued_tokens = self._manager.places.count_other_queued_tokens(request)
        queue_s = self.rates.estimate_prefill_s(queued_tokens, context_tokens)
        return is_load_too_slow(self.rates.estimate_shared_load_s(load), prefill_s, queue_s)

    def _start_probes(
        self, request: str, suspects: Mapping[bytes, str], start: int, hit_tokens: int
    ) -> None:
        now_s = monotonic()
        for source, count in Counter(suspects.values()).items():
            # Only hits start probes, so the first one after a pause would miss a recovery.
            if self.rates.is_probe_outdated(source, now_s):
                prefill_s = self.rates.estimate_prefill_s(hit_tokens, start + hit_tokens)
                wait_s = min(max(SHORT_LOAD_S, PROBE_SHARE * prefill_s), PROBE_WAIT_MAX_S)
                self._awaited_probes[source] = self._manager.places.make_allowance(wait_s)
            if size := self.rates.take_probe_size(source, count, now_s):
                chunks = [chunk for chunk in suspects if suspects[chunk] == source]
                self._probes.append(self._manager.prepare_probe(request, chunks[:size]))

    def count_declined_tokens(self, request: str) -> None:
        """Call once a request has its blocks."""
        if tokens := self._declined_tokens.pop(request, 0):
            self._manager.token_counts["declined"] += tokens

    def start_step(self, scheduler_output: Any) -> list[Transfer]:
        """Time the step's new prompts, and return its probes."""
        now_s = monotonic()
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
            elif request not in self._scheduler.requests:
                del self._prefills[request]
        return update(scheduler_output, *args, **kwargs)
