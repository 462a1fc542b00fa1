"""Recomputes a hit instead of loading it, if that is clearly faster and the engine is idle.

The scheduler times its prefills, and the workers report the times of their loads. To notice a
recovery, the workers fetch some declined chunks in the background and discard them: a probe.

A hit is declined if all of these hold:

- The slowest worker's load would take more than 50 ms, and more than 1.5 times as long as
  recomputing.
- The engine has no other request. Otherwise the load saves device time for those.
- The request is not a hand-off.

A source's rate is the best of its last three loads of similar or larger size, so the first three
slow loads from each source proceed. The rate excludes the upload and the wait for other loads. An
engine that has only had hits knows its prefill rate only from the prompts' uncached tails. If those
are a few tokens long, it underestimates the rate and keeps loading until its first miss.

A declined chain is still marked as used and prefetched, so its next request may find it in memory.
To detect a recovery, the workers fetch some declined chains in the background and discard them. A
source gets at most one such probe in ten times the load's duration, within 1 to 30 s. After one
fast probe, loads proceed again.

A probe's chunks count as `loaded` in the metrics.
"""

from __future__ import annotations

import weakref
from collections import Counter
from typing import Any

from attrs import define
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata

from pinfold.engines.rates import LoadSample
from pinfold.engines.vllm.hooks import find_starting_scheduler, wrap_method
from pinfold.engines.vllm.manager import WorkerManager
from pinfold.engines.vllm.model import log
from pinfold.engines.vllm.transfer import Transfer
from pinfold.system.clock import monotonic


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
        self._prefills: dict[str, _Prefill] = {}
        self._declined: dict[str, tuple[int, dict[bytes, str]]] = {}
        """The tokens and chunks declined in this step. A request may still fail to get blocks."""
        wrap_method(scheduler, "update_from_output", self._on_step_end)

    def try_decline(self, request: str, computed_tokens: int, hit_tokens: int) -> bool:
        """Return whether to recompute the hit that follows a request's computed tokens."""
        if not self._may_decline or self._manager.get_request_lookup_record(request).handoff:
            return False
        if self._scheduler.get_num_unfinished_requests() > 1:
            return False
        end = computed_tokens + hit_tokens
        sources = self._manager.find_hit_sources(request, computed_tokens, end)
        prefill_s = self.rates.estimate_prefill_s(hit_tokens, end)
        if not self.rates.is_load_too_slow(Counter(sources.values()), prefill_s):
            return False
        self._declined[request] = hit_tokens, sources
        return True

    def start_step(self, scheduler_output: Any) -> Transfer | None:
        """Time the step's new prompts, and count its declined hits. Return a probe, if due."""
        now_s = monotonic()
        probe = None
        for new in scheduler_output.scheduled_new_reqs:
            tokens = self._scheduler.requests[new.req_id].num_tokens - new.num_computed_tokens
            self._prefills[new.req_id] = _Prefill(now_s, tokens)
        for request, (tokens, sources) in self._declined.items():
            if request in scheduler_output.num_scheduled_tokens:
                self._manager.token_counts["declined"] += tokens
                log.info_once(
                    "pinfold: recomputing hits whose load would take longer; "
                    'vllm:pinfold_tokens counts them as "declined"'
                )
                probe = probe or self._make_probe(request, sources, now_s)
        self._declined.clear()
        return probe

    def _make_probe(self, request: str, sources: dict[bytes, str], now_s: float) -> Transfer | None:
        due = self.rates.take_sources_to_probe(Counter(sources.values()), now_s)
        chunks = [chunk for chunk, source in sources.items() if source in due]
        return self._manager.prepare_probe(request, chunks) if chunks else None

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
