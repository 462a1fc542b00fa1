"""Missing, damaged and late shards in a `LocalCache`, for the adapters' property tests."""

from contextlib import contextmanager

import pytest
from hypothesis import strategies as st

from pinfold import CallFailed
from pinfold.backends.tiers import dram
from pinfold.core.client.calls import Failed, GotGroup
from pinfold.core.errors import Refusal
from pinfold.embed.local import LocalCache
from pinfold.engines import batching
from tests.support.engine_cluster import make_engines_connect_to_cache

SOUND, MISSING, DAMAGED, LATE = "sound", "missing", "damaged", "late"
MARK_BYTES = 16
"""Shards are random, so their first bytes identify them."""


def draw_faults(count):
    """Return a strategy for the fate of each of `count` shards."""
    faults = st.dictionaries(st.integers(0, count - 1), st.sampled_from([MISSING, DAMAGED, LATE]))
    return faults.map(lambda drawn: [drawn.get(index, SOUND) for index in range(count)])


class FaultyCache(LocalCache):
    """A late shard fills only a part of its buffer before its read times out."""

    late_marks = frozenset()

    def _run_requests(self, requests, timeout_ms):
        results = super()._run_requests(requests, timeout_ms)
        for index, (request, result) in enumerate(zip(requests, results, strict=True)):
            is_read = isinstance(result, GotGroup)
            if is_read and bytes(result.data[0][:MARK_BYTES]) in self.late_marks:
                request.target.views[-1][-MARK_BYTES:] = bytes(MARK_BYTES)
                results[index] = CallFailed(Failed(Refusal("DeadlineReached"), definite=True))
        return results

    def inject(self, contents, faults):
        """Damage or delay the stored shards with these contents."""
        for content, fault in zip(contents, faults, strict=True):
            if fault == LATE:
                self.late_marks |= {content[:MARK_BYTES]}
            elif fault == DAMAGED:
                offset = self.tier.memory.find(content[:MARK_BYTES], 0)
                assert offset >= 0
                self.tier.memory[offset] ^= 1


@contextmanager
def connect_engines_to_faulty_cache():
    """Yield the cache of all new adapters, which load three small shards per batch."""
    other_tiers = set(dram._tiers)
    with FaultyCache("32MiB") as cache, pytest.MonkeyPatch.context() as patch:
        (cache.tier,) = set(dram._tiers) - other_tiers
        make_engines_connect_to_cache(cache, patch)
        patch.setattr(batching, "BATCH_BYTES_MAX", 3 * batching.SHARD_BYTES_MIN)
        yield cache


def check_load(faults, reported, stored, arrived):
    """Compare what an engine was told with its memory. All lists are in the prompt's order."""
    for fault, is_reported, expected, found in zip(faults, reported, stored, arrived, strict=True):
        if is_reported:
            assert fault == SOUND
            assert found == expected
    if DAMAGED not in faults:  # the node drops a damaged shard's whole run
        first_fault = next((at for at, fault in enumerate(faults) if fault != SOUND), len(faults))
        assert all(reported[:first_fault])
