"""How four full nodes share the reads of one hot chain.

The nodes have default settings, and the reader behaves as if it were on another host.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from time import monotonic

import pinfold
from benchmarks.bounds import check_ceiling
from benchmarks.measure import RunSize, SectionResult, Table
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.processes.cluster import ClusterOptions, LocalCluster

CHUNK = bytes(2 << 20)
CHUNKS = 8
WARM_UP_S = 8
MEASURE_S = 4
SHARE_MAX = 0.45
"""Equal shares are a quarter. With copies on only two nodes, one would serve at least half."""
SETTINGS = {"node.dram": "160MiB", "node.ssd": "0", "node.share": "false"}
OPTIONS = ClusterOptions(("n1", "n2", "n3", "n4"), stores=(), values=SETTINGS)
Reader = Callable[[pinfold.Connection, Sequence[pinfold.Key]], list[pinfold.GotGroup]]


def read_with_cached_routes(
    cache: pinfold.Connection, chain: Sequence[pinfold.Key]
) -> list[pinfold.GotGroup]:
    return [cache.get_cache(key) for key in chain]


def find_and_load_prefix(
    cache: pinfold.Connection, chain: Sequence[pinfold.Key]
) -> list[pinfold.GotGroup]:
    loaded = cache.load_prefix(chain[: cache.find_prefix(chain, request="request")])
    cache.release_request("request")
    return loaded


def measure_busiest_node_share(read: Reader) -> float:
    """Return the fraction of reads that the busiest node serves after the warm-up."""
    chains = [
        [
            pinfold.Key("t", "m", "r", pinfold.Layout(), f"{name}/{index}", 1)
            for index in range(CHUNKS)
        ]
        for name in range(50)
    ]
    served = Counter[str]()
    with LocalCluster(OPTIONS) as cluster, pinfold.connect(cluster.endpoint) as cache:
        for chain in chains:
            cache.store_chain(
                chain,
                [[CHUNK]] * CHUNKS,
                node="n1" if chain is chains[-1] else "",
                run=RECOMMENDED_RUN,
            )
        assert dict(cache.status().counters)["evictions"] > 0
        assert {group.route.node for group in read(cache, chains[-1])} == {"n1"}
        warm_up_end = monotonic() + WARM_UP_S
        while monotonic() < warm_up_end + MEASURE_S:
            loaded = read(cache, chains[-1])
            assert len(loaded) == CHUNKS
            served.update(group.route.node for group in loaded if monotonic() > warm_up_end)
    return max(served.values()) / served.total()


def run(_size: RunSize) -> SectionResult:
    result = SectionResult(
        f"One chain of {CHUNKS} chunks of 2 MiB, written to one of four full nodes. Shared memory "
        "is off."
    )
    readers = {
        "`get_cache` with cached routes": read_with_cached_routes,
        "`find_prefix` with pins, then `load_prefix`": find_and_load_prefix,
    }
    rows = []
    for name, read in readers.items():
        share = measure_busiest_node_share(read)
        rows.append((name, f"{share:.0%}"))
        result.failures += check_ceiling(f"{name}, the busiest node's share", share, SHARE_MAX)
    result.tables.append(
        Table(
            f"Reads after {WARM_UP_S} s of warm-up", ("Reader", "Share of the busiest node"), rows
        )
    )
    return result
