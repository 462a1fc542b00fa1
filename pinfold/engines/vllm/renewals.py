"""Keeps the answers of the requests at the front of vLLM's queue recent.

Chunks are stored and evicted while a request queues. Renewing all answers would cost lookups in
proportion to the queue. Renewing one only when vLLM asks would cost a step, in which vLLM reads on
through its whole queue. So the requests that the next steps can start ask again in the background.
The specification has the rules in "vLLM lookups in a queue".
"""

from __future__ import annotations

import weakref
from bisect import bisect
from collections.abc import Sequence
from itertools import chain
from math import inf
from typing import Any, Final

from attrs import define, field

from pinfold.engines.vllm.catalog import Catalog
from pinfold.engines.vllm.hooks import find_starting_scheduler
from pinfold.engines.vllm.model import require_vllm_attributes
from pinfold.engines.vllm.request_lookup import Phase, RequestLookup
from pinfold.system.clock import monotonic

FRONT_STEPS: Final = 2
"""The next step, and one more during which a renewal can end."""
OUTDATED_MISS_SHARE: Final = 1 / 8
"""The part of its tokens with which an outdated miss counts, because it may be a hit by now."""
SCAN_INTERVAL_S: Final = 0.25
SCAN_STARTED_SHARE: Final = 0.25
"""The front is scanned again after that interval, or once this share of it has started."""


@define
class _Pass:
    """One step's pass over the queue."""

    deferred: list[RequestLookup] = field(factory=list)
    awaited: RequestLookup | None = None
    """The last request that has waited for its renewal."""
    awaited_since_s: float = inf


class _Prefixes:
    """The prompts of a scan, whose common prefixes take the device's memory only once."""

    def __init__(self) -> None:
        self._chunks: set[bytes] = set()

    def add(self, lookup: RequestLookup) -> int:
        """Return the number of tokens that an earlier prompt has too."""
        if lookup.current is None:
            return 0
        sequence = lookup.current.sequences[0]
        shared = bisect(sequence.chunks, False, key=lambda chunk: chunk not in self._chunks)
        self._chunks.update(sequence.chunks[shared:])
        return shared * sequence.chunk_tokens


class Renewals:
    """Watches the queue of the scheduler that is constructing the connector."""

    def __init__(self, catalog: Catalog, scheduler_config: Any, groups: Sequence[Any]) -> None:
        self._scheduler = weakref.proxy(find_starting_scheduler())
        self._catalog = catalog
        self._step_tokens = scheduler_config.max_num_batched_tokens
        self._slot_tokens = self._step_tokens / scheduler_config.max_num_seqs
        """The minimum tokens charged per request: a step's budget divided by `max_num_seqs`."""
        self._block_tokens = max(group.tokens_per_block for group in groups)
        self._front_size = 0
        self._starts = 0
        """The number of loads and prefills that have begun since the last scan."""
        self._scanned_s = -inf
        self._pass = _Pass()
        self._last_pass = _Pass()

    def check_queues_exist(self) -> None:
        """Raise RuntimeError if vLLM has renamed them. It creates them after its connector."""
        require_vllm_attributes(self._scheduler, "waiting", "kv_holding_waiting")

    def is_needed(self, lookup: RequestLookup) -> bool:
        """Return whether a request needs a newer answer before it starts."""
        self._count_waits_for_directory()
        return lookup.try_await_renewal()

    def is_pass_in_front(self) -> bool:
        """vLLM reads on behind the requests that it has passed over, even far from their turn."""
        return len(self._pass.deferred) <= self._front_size

    def start_awaited(self, lookup: RequestLookup) -> None:
        lookup.start_awaited_renewal()
        self._pass.awaited = lookup
        self._pass.awaited_since_s = min(self._pass.awaited_since_s, monotonic())

    def record_deferral(self, lookup: RequestLookup) -> None:
        self._pass.deferred.append(lookup)

    def record_start(self) -> None:
        self._starts += 1

    def _count_waits_for_directory(self) -> None:
        """Count a renewal that outlasts its step for all requests that this step has deferred.

        They wait behind it. If each then had the whole time for its own, the delays would add up.
        """
        last = self._last_pass
        if last.awaited is not None and last.awaited.is_renewing():
            waited_s = monotonic() - last.awaited_since_s
            for lookup in last.deferred:
                lookup.waited_s += waited_s
        last.awaited = None

    def end_step(self) -> None:
        self._last_pass = self._pass
        self._pass = _Pass()
        now_s = monotonic()
        has_moved = self._starts > SCAN_STARTED_SHARE * self._front_size
        if has_moved or now_s >= self._scanned_s + SCAN_INTERVAL_S:
            self._front_size = self._renew_front()
            self._starts = 0
            self._scanned_s = now_s

    def _renew_front(self) -> int:
        """Renew the due answers of the requests that the next steps can start, and count those.

        vLLM starts requests until their prefills fill the step, or their prompts fill its KV cache.
        A request that loads takes none of the step's tokens.
        """
        block_pool = self._catalog.block_pool
        step_tokens = FRONT_STEPS * self._step_tokens
        cache_tokens = block_pool.num_gpu_blocks * self._block_tokens
        prefixes = _Prefixes()
        size = 0
        for request in chain(self._scheduler.kv_holding_waiting, self._scheduler.waiting):
            if step_tokens <= 0 or cache_tokens <= 0:
                break
            lookup = self._catalog.get_lookup(request.request_id)
            assert lookup is not None
            size += 1
            cache_tokens -= request.num_tokens - prefixes.add(lookup)
            if request.num_computed_tokens:  # it is loading, or has loaded
                if lookup.phase is Phase.SPENT:
                    step_tokens -= self._count_step_tokens(request, request.num_computed_tokens)
                continue
            held_tokens = lookup.count_held_tokens(block_pool)
            lookup.renew_if_due(held_tokens)
            if lookup.current is None:
                step_tokens -= self._count_step_tokens(request, held_tokens)
            elif lookup.current.hit_tokens <= held_tokens:
                share = OUTDATED_MISS_SHARE if lookup.is_outdated() else 1
                step_tokens -= self._count_step_tokens(request, held_tokens, share)
        return size

    def _count_step_tokens(self, request: Any, cached_tokens: int, share: float = 1) -> float:
        tokens: float = max(self._slot_tokens, share * (request.num_tokens - cached_tokens))
        return tokens
