"""Hit rate against group size and capacity, on the public traces: what larger groups cost in hits, and what memory buys.

    python -m benchmarks hit_rate --plot docs

The curves are counted by the cache of tests/reference_cache.py, which is fast; that the machines count the same is checked on the
way at some points, on the first requests of each trace (a difference is an error).
"""

from __future__ import annotations

from benchmarks import peers
from benchmarks.measure import Found, Size, Table, say
from pinfold.job import plot
from pinfold.job.embedded import EmbeddedJob, EmbeddedRun
from pinfold.job.trace import TraceRequest, read_trace
from tests.reference_cache import replay

FILES = ("conversation_trace.jsonl", "synthetic_trace.jsonl")
GROUP_BLOCKS = (1, 2, 4, 8, 16)
CAPACITIES: tuple[int | None, ...] = (1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, None)
CHECKED = ((1, 1_000), (4, 1_000), (4, 5_000), (16, 2_000), (4, None))
CHECKED_REQUESTS = 200


def curves(requests: list[TraceRequest]) -> dict[int, list[tuple[int | None, float]]]:
    """Group size -> (capacity in blocks, hit rate), in rising capacity."""
    chains = [request.hash_ids for request in requests]
    found: dict[int, list[tuple[int | None, float]]] = {}
    for size in GROUP_BLOCKS:
        points = []
        for capacity in CAPACITIES:
            cache = replay(chains, size, capacity)
            points.append((capacity, round(cache.hit_blocks / cache.blocks, 6)))
        found[size] = points
        say(f"  {size:2} blocks per group")
    return found


def check(requests: list[TraceRequest]) -> list[tuple[str, int]]:
    """The machines against the cache, to the block: the hits that both have counted."""
    chains = [request.hash_ids for request in requests]
    found = []
    for size, capacity in CHECKED:
        wanted = replay(chains, size, capacity)
        run = EmbeddedRun(EmbeddedJob(group_blocks=size, capacity=capacity), requests).run()
        got = (run.tally.hit_blocks, run.evictions)
        assert run.ok, run.problems
        assert got == (wanted.hit_blocks, wanted.evictions), (size, capacity, got, wanted.hit_blocks, wanted.evictions)
        found.append((f"{size} per group, {told(capacity)} blocks", wanted.hit_blocks))
    return found


def told(capacity: int | None) -> str:
    return "unbounded" if capacity is None else f"{capacity:,}"


def run(_size: Size) -> Found:
    found = Found(
        "LRU eviction of chain tails, with watermarks of 95% and 90%. A hit is a block in the longest prefix of whole groups "
        "that is cached when the request arrives."
    )
    for file in FILES:
        try:
            requests = list(read_trace(peers.trace(file)))
        except peers.Absent as absent:
            found.missing.append(str(absent))
            continue
        say(f"  {file}: {len(requests)} requests")
        rates = curves(requests)
        blocks = sum(len(request.hash_ids) for request in requests)
        distinct = len(set().union(*(request.hash_ids for request in requests)))
        caption = f"{file}: {len(requests):,} requests, {blocks:,} blocks, {distinct:,} distinct blocks."
        found.charts.append(plot.hit_rate_curve(rates, caption))
        rows = [
            (told(capacity), *(f"{points[place][1] * 100:.2f} %" for points in rates.values()))
            for place, capacity in enumerate(CAPACITIES)
        ]
        found.tables.append(Table(f"Hit rate, {file}", ("capacity, blocks", *(f"{size} per group" for size in rates)), rows))
        title = f"Cross-check: equal hits in pinfold and the reference model, first {CHECKED_REQUESTS} requests"
        found.tables.append(Table(title, ("", "blocks"), check(requests[:CHECKED_REQUESTS])))
    return found
