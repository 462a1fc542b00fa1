"""Usable prefix hits of a full cache, against an exact LRU and under faults.

The cache has default settings. This takes about four minutes.
"""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks import peers, workloads
from benchmarks.engine_cluster import ENGINE, EngineCluster
from benchmarks.measure import RunSize, SectionResult, Table, log_progress
from pinfold.core.client.calls import Do
from pinfold.core.commands import Drain
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.workloads.plan.cache_model import (
    make_group_ids,
    simulate_ideal_lru,
    simulate_prefix_hit_lengths,
)

CAPACITIES = (1_000, 2_000, 5_000, 10_000, 20_000, 50_000)
FAULT_REQUESTS = 600
"""Enough requests to replace the contents of a 5,000-block cache twice."""


def build_cluster(capacity: int, shares: Sequence[int]) -> EngineCluster:
    return EngineCluster(
        {f"n{index}": capacity * share // sum(shares) for index, share in enumerate(shares)},
        checks=False,
    )


def measure_hit_rate(
    chains: workloads.Chains, capacity: int, shares: Sequence[int] = (1,)
) -> float:
    cluster = build_cluster(capacity, shares)
    hits = sum(cluster.serve_request(chain, run=RECOMMENDED_RUN) for chain in chains)
    rate = hits / sum(map(len, chains))
    assert cluster.failed_stores == 0
    log_progress(f"  {capacity} blocks in shares {shares}: {rate:.2%}")
    return rate


def measure_blocks_surviving_faults(chains: workloads.Chains) -> tuple[float, float]:
    """Return the fractions of cached blocks that stay usable after a node loss and after a drain.

    The node loss result is the mean over losing each of four nodes. The drain result counts only
    frequently read blocks.
    """
    cluster = build_cluster(5_000, (1, 1, 1, 1))
    for chain in chains:
        cluster.serve_request(chain, run=RECOMMENDED_RUN)

    def count_usable_blocks(selected: workloads.Chains, lost: str = "") -> int:
        return len(
            {
                block
                for chain in selected
                for block in chain[: cluster.usable_prefix_length(chain, lost)]
            }
        )

    after_loss = (
        sum(count_usable_blocks(chains, lost) for lost in cluster.capacities)
        / 4
        / count_usable_blocks(chains)
    )
    hot = [chain for chain in chains if cluster.usable_prefix_length(chain) == len(chain)][::5]
    for chain in hot * 3:
        cluster.serve_request(chain, run=RECOMMENDED_RUN)
    before = count_usable_blocks(hot)
    cluster.call(ENGINE, Do(Drain("n0")))
    cluster.advance(10_000)
    assert "n0" not in cluster.state.copies_at
    log_progress(
        f"  after a loss {after_loss:.1%}, after a drain {count_usable_blocks(hot) / before:.1%}"
    )
    return after_loss, count_usable_blocks(hot) / before


def compare_with_lru(name: str, chains: workloads.Chains) -> tuple[str, ...]:
    ids = list(map(make_group_ids, chains))
    ratios = [
        sum(simulate_prefix_hit_lengths(ids, size, run=RECOMMENDED_RUN))
        / sum(simulate_ideal_lru(ids, size))
        for size in CAPACITIES
    ]
    return name, *(f"{ratio:.2f}" for ratio in ratios)


def run(_size: RunSize) -> SectionResult:
    result = SectionResult(
        f"Runs of {RECOMMENDED_RUN}, no shared store. "
        "Capacity is in blocks of 512 tokens, after the reserve."
    )
    try:
        conversation, synthetic = (
            workloads.load_public_trace(peers.find_trace(f"{name}_trace.jsonl"))
            for name in ("conversation", "synthetic")
        )
    except peers.NotInstalledError as error:
        result.missing.append(str(error))
        return result
    common, kept = measure_blocks_surviving_faults(conversation[:FAULT_REQUESTS])
    distinct, _ = measure_blocks_surviving_faults(
        [chain[1:] for chain in conversation[:FAULT_REQUESTS]]
    )
    unequal = {
        ":".join(map(str, shares)): measure_hit_rate(conversation, 5_000, shares)
        for shares in ((8, 4, 2, 1), (8, 1))
    }
    rates = {size: measure_hit_rate(conversation, size) for size in (2_000, 5_000, 10_000)}
    rows = [(f"Usable hits, {size:,} blocks", f"{rate:.1%}") for size, rate in rates.items()]
    rows += [
        (f"Nodes sized {name}, relative to one node", f"{rate / rates[5_000]:.2f}")
        for name, rate in unequal.items()
    ]
    rows.append(
        (
            "Usable after losing one node of four, with / without a common head",
            f"{common:.0%} / {distinct:.0%}",
        )
    )
    rows.append(("Hot blocks kept by draining one node of four", f"{kept:.0%}"))
    title = (
        "Conversation trace on the real state machines in virtual time; 5,000 blocks unless stated"
    )
    result.tables.append(Table(title, ("Measurement", "Result"), rows))
    streams = {
        "Conversation": conversation,
        "Synthetic": synthetic,
        "Zipf": workloads.make_zipf_chains(),
        "Shifting": workloads.make_chains_with_changing_working_set(),
    }
    title = "Hits relative to exact LRU, in the model of `pinfold plan`"
    head = ("Blocks", *(f"{size:,}" for size in CAPACITIES))
    result.tables.append(
        Table(title, head, [compare_with_lru(*stream) for stream in streams.items()])
    )
    return result
