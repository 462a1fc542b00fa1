"""Answers vLLM's questions about a request's chunks from the lookup that began at its arrival."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor
from itertools import count
from typing import Any, Final

from vllm.v1.kv_offload.base import LookupResult, get_offload_group_idx, make_offload_key

from pinfold.engines.lookups import ChunkSequence, KeyTemplate, Lookup, SharedAnswers
from pinfold.system.clock import monotonic

OUTDATED_S: Final = 10.0
"""A request that has been queued for longer looks its prompt up again."""
_LOOKUP_NUMBERS: Final = count()


class RequestLookup:
    """Keeps a request's lookup, and repeats it only if its answers no longer apply."""

    def __init__(
        self,
        request: Any,
        groups: Sequence[Any],
        shared: SharedAnswers,
        threads: Executor,
        make_template: Callable[[], KeyTemplate | None],
    ) -> None:
        self._request = request
        self._groups = groups
        self._shared = shared
        self._threads = threads
        self._make_template = make_template
        self.current: Lookup | None = None
        """None if the request bypasses pinfold, has no whole chunk, or awaits a hand-off."""
        self._local_tokens = 0
        self._is_queued = True
        """Whether the scheduler has yet to consider the request."""
        self._is_awaited = False
        self.is_repeat = False
        """Whether `current` has replaced an earlier lookup."""
        self._is_counted = False
        self._is_released = False
        self.has_failed_load = False
        self._failed_chunks: set[bytes] = set()

    def _list_sequences(self) -> list[ChunkSequence]:
        sequences = []
        for group in self._groups:
            step = group.hashes_per_chunk
            hashes = self._request.block_hashes[step - 1 :: step]
            chunks = [make_offload_key(each, group.group_idx) for each in hashes]
            window = group.sliding_window_size_in_chunks
            sequences.append(ChunkSequence(chunks, group.tokens_per_chunk, window))
        return sequences

    def _count_loadable_tokens(self) -> int:
        """With a window or a state, vLLM's hit ends before the last token, which it recomputes."""
        tokens: int = self._request.num_tokens
        has_window = any(group.sliding_window_size_in_chunks for group in self._groups)
        return tokens - 1 if has_window else tokens

    def _count_held_tokens(self, block_pool: Any) -> int:
        """Predict vLLM's own hit, without changing its cache. A wrong guess loses no hit."""
        if any(group.sliding_window_size_in_chunks for group in self._groups):
            return 0  # that hit depends on windows and states, which no bisection finds
        first = self._groups[0]
        hashes = self._request.block_hashes[first.hashes_per_chunk - 1 :: first.hashes_per_chunk]
        indexes = [group.group_idx for group in self._groups]
        # vLLM evicts a prompt's blocks from its end.
        held = bisect(
            hashes, False, key=lambda each: not block_pool.get_cached_block(each, indexes)
        )
        return int(held * first.tokens_per_chunk)

    def list_handoff_chunks(self) -> list[bytes]:
        """Return the chunks that restore the whole prompt."""
        tokens = self._count_loadable_tokens()
        chunks: list[bytes] = []
        for each in self._list_sequences():
            chunks += each.select_needed(0, tokens - tokens % each.chunk_tokens)
        return chunks

    def start(self, earlier_end: int = 0, *, block_pool: Any = None) -> None:
        """Start a lookup. With `earlier_end`, continue the search for a window at that token.

        At a request's arrival, vLLM's `block_pool` shows which prefix needs no routes.
        """
        previous = self.current
        self.release_pins()
        self.current = None
        self._is_released = False
        template = self._make_template()
        sequences = self._list_sequences()
        if template is None or not any(each.chunks for each in sequences):
            return
        is_first = previous is None or previous.template != template
        # A late release of an earlier lookup's pins must not take these.
        owner = f"{self._request.request_id}/{next(_LOOKUP_NUMBERS)}"
        tokens_max = earlier_end or self._count_loadable_tokens()
        lookup = Lookup(self._shared, owner, template, sequences, tokens_max, is_first=is_first)
        lookup.local_tokens = self._local_tokens
        if block_pool is not None:
            lookup.omit_held_prefix(self._count_held_tokens(block_pool))
        if earlier_end and previous is not None and not is_first:
            lookup.answers |= previous.answers
        lookup.result = self._threads.submit(lookup.run)
        self.current = lookup
        self.is_repeat = previous is not None

    def is_pending(self) -> bool:
        return self.current is not None and self.current.is_pending()

    def has_deferred(self) -> bool:
        """Return whether vLLM's last questions had to wait. The lookup may have ended since."""
        return self._is_awaited or self.is_pending()

    def must_wait(self) -> bool:
        """Return whether vLLM needs an answer that is still pending."""
        return self._is_awaited and self.is_pending()

    def prepare_answers(self, local_tokens: int) -> None:
        """Get ready for vLLM's questions about the chunks behind its own cached prefix."""
        self._local_tokens = local_tokens
        self._is_awaited = False
        if not self.has_failed_load and self._is_outdated():
            self.start()
        self._is_queued = False
        if self.current is not None:
            self.current.local_tokens = local_tokens

    def return_to_queue(self) -> None:
        """Note that the request was held back, so that its first answers can become outdated."""
        self._is_queued = not self.is_repeat

    def has_queued_too_long(self) -> bool:
        if self.current is None or not self._is_queued:
            return False
        return monotonic() - self.current.started_s > OUTDATED_S

    def _is_outdated(self) -> bool:
        lookup = self.current
        if lookup is None or lookup.template != self._make_template():
            return True
        if self._is_released:
            return True  # the request was preempted, or has new input
        if not self._is_queued or not lookup.result.done():
            return False
        if self.has_queued_too_long():
            return True
        # A request ahead of it may have stored chunks that the engine itself no longer has.
        wanted = lookup.list_needed(self._local_tokens, self._count_loadable_tokens())
        return any(lookup.answers[chunk].is_stored for chunk in wanted if chunk in lookup.answers)

    def is_whole_chunk(self, chunk: bytes, end: int) -> bool:
        index = get_offload_group_idx(chunk)
        group = next(each for each in self._groups if each.group_idx == index)
        return not end % group.tokens_per_chunk

    def answer(self, chunk: bytes, end: int) -> LookupResult:
        """Return whether the chunk that ends at the token `end` can be loaded."""
        lookup = self.current
        # vLLM would repeat a failed load forever.
        if lookup is None or self.has_failed_load or chunk in self._failed_chunks:
            return LookupResult.MISS
        if lookup.is_pending():
            self._is_awaited = True
            return LookupResult.RETRY
        if lookup.has_expired:
            return LookupResult.MISS
        if not self._is_counted:
            self._is_counted = True
            lookup.count_hits_and_misses()
        if lookup.is_unsearched(chunk, end):  # vLLM limits the hit to less than was found
            self.start(earlier_end=end)
            return LookupResult.RETRY
        return LookupResult.HIT if lookup.is_hit(chunk) else LookupResult.MISS

    def prepare_store(self, template: KeyTemplate) -> Lookup | None:
        """Return the lookup that shows which chunks need a store. It may be pending."""
        lookup = self.current
        if lookup is None or lookup.template != template or lookup.has_failed():
            self.start()
            self.release_pins()  # the request is running, so it loads nothing
        return self.current

    def record_failed_load(self) -> None:
        """Make all chunks miss, because the workers do not report which ones failed."""
        self.has_failed_load = True
        self.record_failed_chunks(())

    def record_failed_chunks(self, chunks: Iterable[bytes]) -> None:
        """Make these chunks miss, and let the request's stores check again what is cached."""
        self._failed_chunks.update(chunks)
        if self.current is not None:
            self.current.is_confirmed = False
            self.current.stop_sharing()

    def release_pins(self) -> None:
        self._is_awaited = False
        self._is_released = True
        if self.current is not None:
            self.current.release_pins()

    def finish(self) -> None:
        self.release_pins()
        if self.current is not None:
            self.current.stop_sharing()
