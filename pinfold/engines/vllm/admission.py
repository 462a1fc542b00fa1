"""Admission to vLLM's staging pool.

vLLM loads every waiting request at once, and a loaded chunk is evictable until its request is
scheduled. Without admission, prompts that arrive together evict each other and are all recomputed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pinfold.engines.lookups import Lookup
from pinfold.engines.vllm.model import log


class Admission:
    """Reserves rows of the pool for requests, in their order of arrival."""

    def __init__(self, pool_rows: int, groups: Sequence[Any]) -> None:
        self._rows = max(1, pool_rows * 3 // 4)  # the rest is for stores
        windows = [group.sliding_window_size_in_chunks for group in groups]
        self._window_rows = sum(filter(None, windows))
        self._full_groups = max(1, windows.count(None))
        self._chunk_tokens = min(group.tokens_per_chunk for group in groups)
        self._chunks_max = max(1, (self._rows - self._window_rows) // self._full_groups)
        self._reserved: dict[str, int] = {}
        self._to_release: set[str] = set()
        self._is_blocked = False
        self.tokens_max = self._chunks_max * self._chunk_tokens
        """The most tokens that one request can load."""
        log.info("pinfold: the staging pool can load %d tokens at a time", self.tokens_max)

    def try_admit(self, request: Any, computed_tokens: int, lookup: Lookup | None) -> bool:
        """Reserve rows for what `request` can load. Return False if it has to wait."""
        if request.request_id in self._reserved:
            return True
        chunks = request.num_tokens // self._chunk_tokens - computed_tokens // self._chunk_tokens
        if chunks <= 0 or lookup is None:
            return True
        if lookup.is_pending():
            return False
        if lookup.hit_tokens <= computed_tokens:
            return True  # there is nothing to load
        rows = min(chunks, self._chunks_max) * self._full_groups + self._window_rows
        is_full = bool(self._reserved) and sum(self._reserved.values()) + rows > self._rows
        self._is_blocked |= is_full  # later requests must not overtake this one
        if not self._is_blocked:
            self._reserved[request.request_id] = rows
        return not self._is_blocked

    def end_step(self, scheduler_output: Any) -> None:
        """Release the rows of the requests that were running or finished in the previous step.

        A request's first step offers its rows for storing, and vLLM frees them only a step later.
        """
        self._is_blocked = False
        for request in self._to_release:
            self._reserved.pop(request, None)
        done = {*scheduler_output.num_scheduled_tokens, *scheduler_output.finished_req_ids}
        self._to_release = done & self._reserved.keys()
