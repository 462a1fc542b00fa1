"""Usable prefix hits of a full cache, against an exact LRU and under faults.

    python -m benchmarks usable_hits
    python -m benchmarks.usable_hits [--family NAME] [--seeds FIRST..LAST] [--beside VERSION]

The cache has default settings. The first command replays traces, and takes about four minutes.

The second runs seeds that draw a full cell, its traffic and an event, in a few seconds each. It
counts the chunks that engines recompute. With --beside, it exits with 1 if a seed recomputes over
10% more than with that release.

memory   nodes without a disk: a crash, restart, new node, drain or restart of the directory
disks    nodes that return with their SSD, rolling restarts, a failover in an outage, a shared store
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Iterator, Sequence
from statistics import geometric_mean
from typing import NamedTuple

from benchmarks import drawn_cells, last_release, peers, workloads
from benchmarks.bounds import check_floor
from benchmarks.drawn_cells import SeedResult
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
from tests.compatibility.releases import COMMITS

CAPACITIES = (1_000, 2_000, 5_000, 10_000, 20_000, 50_000)
FAULT_REQUESTS = 600
"""Enough requests to replace the contents of a 5,000-block cache twice."""

# The usual results. They are the same on every host, so the margin is only for their rounding and
# for changes that reorder a few evictions.
USUAL_SHARE_MIN = 0.97
HIT_RATES = {2_000: 0.108, 5_000: 0.164, 10_000: 0.242}
UNEQUAL_NODES = {(8, 4, 2, 1): 1.02, (8, 1): 0.98}
USABLE_AFTER_LOSS = 0.74
KEPT_BY_DRAIN = 1.0
LRU_RATIOS = {
    "Conversation": (1.59, 1.85, 1.34, 1.08, 1.03, 1.00),
    "Synthetic": (1.09, 1.04, 1.03, 1.02, 1.00, 1.00),
    "Zipf": (1.78, 1.54, 1.29, 1.14, 1.03, 1.00),
    "Shifting": (1.20, 1.00, 0.99, 1.00, 1.00, 1.00),
}

RELEASE_RATIO_MAX = 1.1
_SEED_PROGRAM = """
import runpy

path, family, seed = request
print(json.dumps(runpy.run_path(path)["run_seed"](family, seed)))
"""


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


def compare_with_lru(chains: workloads.Chains) -> list[float]:
    ids = list(map(make_group_ids, chains))
    return [
        sum(simulate_prefix_hit_lengths(ids, size, run=RECOMMENDED_RUN))
        / sum(simulate_ideal_lru(ids, size))
        for size in CAPACITIES
    ]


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

    def check(name: str, value: float, usual: float) -> None:
        result.failures += check_floor(name, value, usual * USUAL_SHARE_MIN)

    common, kept = measure_blocks_surviving_faults(conversation[:FAULT_REQUESTS])
    distinct, _ = measure_blocks_surviving_faults(
        [chain[1:] for chain in conversation[:FAULT_REQUESTS]]
    )
    check("Usable after a loss, with a common head", common, USABLE_AFTER_LOSS)
    check("Usable after a loss, without a common head", distinct, USABLE_AFTER_LOSS)
    check("Hot blocks kept by a drain", kept, KEPT_BY_DRAIN)
    rows = []
    rates = {size: measure_hit_rate(conversation, size) for size in HIT_RATES}
    for size, rate in rates.items():
        name = f"Usable hits, {size:,} blocks"
        rows.append((name, f"{rate:.1%}"))
        check(name, rate, HIT_RATES[size])
    for shares, usual in UNEQUAL_NODES.items():
        name = f"Nodes sized {':'.join(map(str, shares))}, relative to one node"
        ratio = measure_hit_rate(conversation, 5_000, shares) / rates[5_000]
        rows.append((name, f"{ratio:.2f}"))
        check(name, ratio, usual)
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
    table = Table(title, head, [])
    for name, chains in streams.items():
        ratios = compare_with_lru(chains)
        table.rows.append((name, *(f"{ratio:.2f}" for ratio in ratios)))
        for size, ratio, usual in zip(CAPACITIES, ratios, LRU_RATIOS[name], strict=True):
            check(f"{name}, {size:,} blocks, relative to LRU", ratio, usual)
    result.tables.append(table)
    return result


class SeedComparison(NamedTuple):
    """A seed's result, and that of a release if one ran beside it."""

    current: SeedResult
    released: SeedResult | None

    @property
    def is_regression(self) -> bool:
        if self.released is None:
            return False
        return self.current.recomputed > RELEASE_RATIO_MAX * self.released.recomputed

    def format_line(self) -> str:
        result = self.current
        line = (
            f"{result.seed:5} {result.event:18} {result.traffic:9} {result.nodes} nodes: "
            f"{result.recomputed:6} chunks, {compute_lru_ratio(result):.2f} of the LRU's"
        )
        if self.released is not None:
            line += f", {result.recomputed / self.released.recomputed:.2f} of the release's"
        return line


def compute_lru_ratio(result: SeedResult) -> float:
    return result.recomputed / result.recomputed_by_lru


def run_released_seed(family: str, seed: int, version: str) -> SeedResult:
    """Run this tree's draws on the code of a release."""
    tree = last_release.find_released_tree(version)
    request = drawn_cells.__file__, family, seed
    return SeedResult(*last_release.run_in_tree(tree, _SEED_PROGRAM, request))


def compare_seeds(family: str, seeds: Iterable[int], beside: str = "") -> Iterator[SeedComparison]:
    """Run each seed, and also on the release `beside` unless that is empty."""
    for seed in seeds:
        released = run_released_seed(family, seed, beside) if beside else None
        yield SeedComparison(drawn_cells.run_seed(family, seed), released)


def _parse_seeds(text: str) -> range:
    first, _, last = text.partition("..")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text} has no seed: pass the lower one first")
    return seeds


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        "benchmarks.usable_hits",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--family", choices=drawn_cells.EVENTS, default="memory")
    parser.add_argument("--seeds", type=_parse_seeds, default="0..23", metavar="FIRST..LAST")
    parser.add_argument("--beside", choices=COMMITS, metavar="VERSION", help="a release")
    args = parser.parse_args(arguments)
    ratios: dict[str, list[float]] = {}
    regressions = []
    for comparison in compare_seeds(args.family, args.seeds, args.beside or ""):
        print(comparison.format_line(), flush=True)
        result = comparison.current
        ratios.setdefault(result.event, []).append(compute_lru_ratio(result))
        if comparison.is_regression:
            regressions.append(result.seed)
    print("Relative to the LRU, the geometric mean and the worst seed:")
    for event, each in ratios.items():
        print(f"{event:18} {geometric_mean(each):.2f} / {max(each):.2f}")
    if args.beside:
        print(f"{len(regressions)} seeds are over 10% worse than {args.beside}: {regressions}")
    return 1 if regressions else 0


if __name__ == "__main__":
    sys.exit(main())
