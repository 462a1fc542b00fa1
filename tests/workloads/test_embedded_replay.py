"""`pinfold replay --embedded` is deterministic, and has the same hits and evictions as an
independent cache model.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from pinfold.workloads.embedded import EmbeddedOptions, EmbeddedRun
from pinfold.workloads.report import Report
from pinfold.workloads.traces.generator import WorkloadShape, generate_requests
from pinfold.workloads.traces.reader import TraceRequest, read_trace
from tests.support.reference_cache import Prefix, ReferenceCache
from tests.workloads.test_reference_cache import NaiveCache

ROOT = Path(__file__).resolve().parents[2]
SMALL = WorkloadShape(
    sessions=3,
    system_prompts=2,
    system_tokens_max=2_000,
    user_tokens_max=2_500,
    turns_max=4,
    context_max=12_000,
)
CROWDED = WorkloadShape(sessions=6)


def run_replay(requests: Sequence[TraceRequest], **options: int | bool | None) -> Report:
    """Run an embedded replay and assert that it passes."""
    report = EmbeddedRun(EmbeddedOptions(**options), requests).run()  # type: ignore[arg-type]
    assert report.ok, report.problems
    return report


def extract_replay_counts(report: Report) -> tuple[object, ...]:
    return (
        report.tally.blocks,
        report.tally.hit_blocks,
        report.evictions,
        report.settings["skipped_groups"],
    )


class ChainCache(ReferenceCache):
    """A reference cache that stops storing a prompt once that prompt alone has filled the cache."""

    def _put(self, key, parent):
        size = key[1]
        position = len(self.pinned)
        if self.capacity and position == len(self.present) > 0:
            is_long = (position + 1) * size * 1000 > self.capacity * self.low
            if is_long and (self.used + size) * 1000 > self.capacity * self.high:
                return False
        return super()._put(key, parent)


def run_reference_cache(
    requests: Sequence[TraceRequest], group_blocks: int, capacity: int | None, high: int, low: int
) -> tuple[object, ...]:
    cache = ChainCache(capacity, high, low)
    for request in requests:
        cache.request(request.hash_ids, group_blocks)
    return (cache.blocks, cache.hit_blocks, cache.evictions, cache.skipped)


@pytest.mark.parametrize("shape", [SMALL, CROWDED], ids=["small", "crowded"])
@pytest.mark.parametrize(
    ("group_blocks", "capacity", "high", "low"),
    [
        # The cache is smaller than one prompt, so its later groups are not stored: the earlier ones
        # are pinned and cannot be evicted.
        (1, 20, 950, 900),
        (1, 60, 950, 900),
        (2, 25, 900, 500),
        (3, 40, 300, 200),  # pinned groups keep usage far above the high watermark
        (4, 10, 950, 900),
        (4, 120, 950, 900),
        (4, 400, 1000, 1000),
        (5, None, 950, 900),
    ],
)
def test_replay_counts_match_reference_cache(
    shape: WorkloadShape, group_blocks: int, capacity: int | None, high: int, low: int
) -> None:
    requests = list(generate_requests(1, 30, shape))
    report = run_replay(requests, group_blocks=group_blocks, capacity=capacity, high=high, low=low)
    assert extract_replay_counts(report) == run_reference_cache(
        requests, group_blocks, capacity, high, low
    )


def test_replay_matches_reference_with_invariant_checks() -> None:
    requests = list(generate_requests(3, 25, SMALL))
    report = run_replay(requests, group_blocks=2, capacity=40, check_every=10)
    assert extract_replay_counts(report) == run_reference_cache(requests, 2, 40, 950, 900)


def test_replay_with_serialized_messages_verifies_all_bytes_read() -> None:
    requests = list(generate_requests(4, 25, SMALL))
    report = run_replay(
        requests,
        group_blocks=2,
        capacity=120,
        with_bytes=True,
        block_bytes=2_000,
        through_codec=True,
    )
    assert extract_replay_counts(report) == run_reference_cache(requests, 2, 120, 950, 900)
    assert report.tally.hit_blocks > 50
    assert report.tally.bytes_verified == report.tally.hit_blocks * 2_000
    assert report.tally.wrong_bytes == 0


def test_replay_with_unbounded_capacity_stores_all_and_evicts_nothing() -> None:
    requests = list(generate_requests(5, 60, CROWDED))
    report = run_replay(requests, group_blocks=4)
    assert extract_replay_counts(report) == (
        *run_reference_cache(requests, 4, None, 950, 900)[:2],
        0,
        0,
    )
    assert report.tally.hit_blocks_by_tier == {"dram": report.tally.hit_blocks}


class PolicyCache(NaiveCache):
    """The naive cache with a choice of eviction policy. A hit or a write counts as one use."""

    def __init__(self, policy: str, capacity: int) -> None:
        super().__init__(capacity, 950, 900)
        self.policy = policy
        self.evictions = 0
        self.uses: dict[Prefix, int] = {}
        self.created_at: dict[Prefix, int] = {}

    def touch(self, key: Prefix, parent: Prefix | None, pinned: set[Prefix]) -> None:
        if key not in self.entries:
            self.uses[key] = 0
            self.created_at[key] = self.now
        self.uses[key] += 1
        super().touch(key, parent, pinned)

    def choose_victim(self, keys: Sequence[Prefix]) -> Prefix:
        self.evictions += 1
        scores = {
            "fifo": lambda key: (self.created_at[key],),
            "lfu": lambda key: (self.uses[key], self.entries[key][1]),
            "ttl": lambda key: (self.entries[key][1],),  # no group here has a TTL
        }
        return min(keys, key=scores[self.policy])


@pytest.mark.parametrize("policy", ["fifo", "lfu", "ttl"])
@pytest.mark.parametrize(("group_blocks", "capacity"), [(1, 60), (2, 150), (4, 400)])
def test_each_eviction_policy_matches_a_naive_implementation(
    policy: str, group_blocks: int, capacity: int
) -> None:
    requests = list(generate_requests(1, 30, CROWDED))
    report = EmbeddedRun(
        EmbeddedOptions(group_blocks=group_blocks, capacity=capacity, policy=policy), requests
    ).run()
    naive = PolicyCache(policy, capacity)
    for request in requests:
        naive.request(request.hash_ids, group_blocks)
    assert report.ok, report.problems
    assert (report.tally.hit_blocks, report.evictions) == (naive.hit_blocks, naive.evictions)


def test_cost_policy_evicts_without_violations() -> None:
    requests = list(generate_requests(6, 30, CROWDED))
    report = EmbeddedRun(
        EmbeddedOptions(group_blocks=2, capacity=150, policy="cost", check_every=50), requests
    ).run()
    assert report.ok, report.problems
    assert report.evictions > 0
    assert 0 < report.tally.hit_blocks <= run_reference_cache(requests, 2, None, 950, 900)[1]  # type: ignore[operator]


def test_replay_digest_is_independent_of_hash_seed() -> None:
    code = (
        "from pinfold.workloads.embedded import *;"
        "from pinfold.workloads.traces.generator import *;"
        "job = EmbeddedOptions(group_blocks=2, capacity=60, with_bytes=True, block_bytes=256);"
        "print(EmbeddedRun(job, generate_requests(7, 25)).run().settings['digest'])"
    )
    digests = [
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            timeout=120,
            check=True,
        ).stdout.strip()
        for seed in ("0", "4711")
    ]
    assert digests[0] == digests[1]
    assert len(digests[0]) == 32


def test_different_workloads_have_different_digests() -> None:
    first, second = (
        run_replay(list(generate_requests(seed, 5, SMALL)), group_blocks=4).settings["digest"]
        for seed in (1, 2)
    )
    assert first != second


@pytest.mark.traces
@pytest.mark.parametrize(
    ("file", "requests", "group_blocks", "capacity"),
    [
        ("conversation_trace.jsonl", 150, 4, None),
        ("conversation_trace.jsonl", 40, 1, 400),
        ("conversation_trace.jsonl", 150, 4, 2_000),
        ("synthetic_trace.jsonl", 150, 4, None),
        ("synthetic_trace.jsonl", 100, 4, 1_500),
        ("synthetic_trace.jsonl", 100, 16, 1_500),
    ],
)
def test_replay_of_public_trace_excerpt_matches_reference_cache(
    traces: Path, file: str, requests: int, group_blocks: int, capacity: int | None
) -> None:
    trace = list(read_trace(traces / file, requests))
    report = run_replay(trace, group_blocks=group_blocks, capacity=capacity)
    assert extract_replay_counts(report) == run_reference_cache(
        trace, group_blocks, capacity, 950, 900
    )
