"""Usable prefix hits of a full cache, against an exact LRU and under faults.

The cache has default settings. A run takes about ten minutes.
"""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks import peers, workloads
from benchmarks.measure import Found, Size, Table, say
from pinfold.core.client.calls import Do
from pinfold.core.commands import Drain
from pinfold.workloads.cache_model import make_group_ids, model_exact_lru, model_usable_hits
from pinfold.workloads.hit_rate import ENGINE, EngineCluster

CAPACITIES = (1_000, 2_000, 5_000, 10_000, 20_000, 50_000)
FAULT_REQUESTS = 600
"""Enough requests to replace the contents of a 5,000-block cache twice."""


def cluster_of(capacity: int, shares: Sequence[int]) -> EngineCluster:
    return EngineCluster(
        {f"n{at}": capacity * share // sum(shares) for at, share in enumerate(shares)}, checks=False
    )


def hit_rate(chains: workloads.Chains, capacity: int, shares: Sequence[int] = (1,)) -> float:
    cluster = cluster_of(capacity, shares)
    rate = sum(map(cluster.serve_request, chains)) / sum(map(len, chains))
    assert cluster.failed_stores == 0
    say(f"  {capacity} blocks in shares {shares}: {rate:.2%}")
    return rate


def under_faults(chains: workloads.Chains) -> tuple[float, float]:
    """Return the fractions of blocks that stay usable after a node loss and after a drain.

    The first is the mean over losing each of four nodes. The second counts only hot blocks.
    """
    cluster = cluster_of(5_000, (1, 1, 1, 1))
    for chain in chains:
        cluster.serve_request(chain)

    def usable(some: workloads.Chains, lost: str = "") -> int:
        return len(
            {
                block
                for chain in some
                for block in chain[: cluster.usable_prefix_length(chain, lost)]
            }
        )

    left = sum(usable(chains, lost) for lost in cluster.capacities) / 4 / usable(chains)
    hot = [chain for chain in chains if cluster.usable_prefix_length(chain) == len(chain)][::5]
    for chain in hot * 3:
        cluster.serve_request(chain)
    before = usable(hot)
    cluster.call(ENGINE, Do(Drain("n0")))
    cluster.advance(10_000)
    assert "n0" not in cluster.state.copies_at
    say(f"  after a loss {left:.1%}, after a drain {usable(hot) / before:.1%}")
    return left, usable(hot) / before


def against_lru(name: str, chains: workloads.Chains) -> tuple[str, ...]:
    ids = list(map(make_group_ids, chains))
    return (
        name,
        *(
            f"{sum(model_usable_hits(ids, size)) / sum(model_exact_lru(ids, size)):.2f}"
            for size in CAPACITIES
        ),
    )


def run(_size: Size) -> Found:
    found = Found(
        "Default settings, no shared store. Capacity is in blocks of 512 tokens, after the reserve."
    )
    try:
        talk, synthetic = (
            workloads.public_trace(peers.trace(f"{name}_trace.jsonl"))
            for name in ("conversation", "synthetic")
        )
    except peers.Absent as absent:
        found.missing.append(str(absent))
        return found
    common, kept = under_faults(talk[:FAULT_REQUESTS])
    distinct, _ = under_faults([chain[1:] for chain in talk[:FAULT_REQUESTS]])
    unequal = {
        ":".join(map(str, shares)): hit_rate(talk, 5_000, shares)
        for shares in ((8, 4, 2, 1), (8, 1))
    }
    rates = {size: hit_rate(talk, size) for size in (2_000, 5_000, 10_000)}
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
    found.tables.append(Table(title, ("Measurement", "Result"), rows))
    streams = {
        "Conversation": talk,
        "Synthetic": synthetic,
        "Zipf": workloads.zipf(),
        "Shifting": workloads.shifting(),
    }
    title, head = (
        "Hits relative to exact LRU, in the model of `pinfold plan`",
        ("Blocks", *(f"{size:,}" for size in CAPACITIES)),
    )
    found.tables.append(Table(title, head, [against_lru(*stream) for stream in streams.items()]))
    return found
