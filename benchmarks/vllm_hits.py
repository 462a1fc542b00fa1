"""Cached tokens of `PinfoldConnector` against vLLM's own offloading, with equal memory.

    build/engines/bin/python -m benchmarks.vllm_hits [--workloads ...] [--layouts ...]

vLLM's real scheduler serves one request at a time, each with an empty device cache. pinfold has its
real worker, a directory with its default policy, and a node. The agent trace is read from the
folder in PINFOLD_TRACES. Exits with 1 if a result misses its limit.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.lookup_log import record_lookups
from tests.engines.modelless import Model, ModellessEngine, start_modelless_engine

RATIO_MIN: Final = 0.97
LOOKUPS_MAX: Final = 1.2
"""Per request, with full attention."""
REPORT_MS: Final = 20
"""The interval at which the client and the node report reads, which count as uses.

Without a model, the whole cache is replaced within the default interval of a second. Reports that
late would renew prompts long after their request, as they do not in a cache that lasts minutes.
"""
USERS: Final = 6
TURNS: Final = 16
FIRST_CHUNKS: Final = 8
TURN_CHUNKS: Final = 3
CONVERSATION_REQUESTS: Final = 400
WARM_UP_REQUESTS: Final = 100
"""These fill the cache, and are not counted."""
LAYOUTS: Final = {
    "full": Model(),
    "window1": Model(window_groups=1),
    "window5": Model(window_groups=5),
    "recurrent": Model(recurrent_groups=3),
}
Prompts = list[list[int]]


def make_conversations() -> Prompts:
    """Return the turns of several users in random order. A new user replaces one who is done."""
    rng = random.Random(1)
    names = count(1)
    turns = {next(names): rng.randrange(TURNS) for _ in range(USERS)}
    prompts = []
    for _ in range(CONVERSATION_REQUESTS):
        user = rng.choice(list(turns))
        prompts.append([user] * (FIRST_CHUNKS + TURN_CHUNKS * turns[user]))
        turns[user] += 1
        if turns[user] == TURNS:
            del turns[user]
            turns[next(names)] = 0
    return prompts


def read_agent_trace() -> Prompts:
    folder = Path(os.environ.get("PINFOLD_TRACES", "../shared/data"))
    with (folder / "agent_trace.jsonl").open(encoding="utf-8") as lines:
        return [json.loads(line)["hash_ids"] for line in lines]


class Workload(NamedTuple):
    make_prompts: Callable[[], Prompts]
    capacities: dict[str, tuple[int, int]]
    """For each layout, two capacities in chunks at which eviction costs hits."""


WORKLOADS: Final = {
    "conversations": Workload(
        make_conversations,
        {"full": (160, 220), "window1": (220, 320), "window5": (450, 700), "recurrent": (220, 320)},
    ),
    "agents": Workload(read_agent_trace, dict.fromkeys(LAYOUTS, (1_200, 2_000))),
}


def measure_cached_share(engine: ModellessEngine, prompts: Prompts) -> float:
    cached = [hit for prompt in prompts for hit in engine.serve_cold(prompt)]
    return sum(cached[WARM_UP_REQUESTS:]) / sum(map(len, prompts[WARM_UP_REQUESTS:]))


def compare(workload: str, layout: str, capacity: int) -> bool:
    """Print one row, and return whether it is within the limits."""
    prompts = WORKLOADS[workload].make_prompts()
    model = LAYOUTS[layout]._replace(prompt_chunks_max=max(map(len, prompts)))
    memory = capacity * model.shard_bytes
    with start_modelless_engine(model, cpu_bytes_to_use=memory) as engine:
        theirs = measure_cached_share(engine, prompts)
    settings = {
        "node.dram": f"{memory}B",
        "node.ssd": "0B",
        "directory.store": "memory",
        "node.heartbeat": f"{REPORT_MS}ms",
    }
    with (
        patch("pinfold.loops.client.loop.READ_REPORT_MS", REPORT_MS),
        LocalCluster(ClusterOptions(("n1",), values=settings, stores=())) as cluster,
        start_modelless_engine(model, endpoint=cluster.endpoint) as engine,
        record_lookups() as lookups,
    ):
        ours = measure_cached_share(engine, prompts)
    per_request = len(lookups) / len(prompts)
    print(
        f"| {workload} | {layout} | {capacity:,} | {theirs:.1%} | {ours:.1%} "
        f"| {ours / theirs:.3f} | {per_request:.2f} |",
        flush=True,
    )
    return ours >= RATIO_MIN * theirs and (layout != "full" or per_request <= LOOKUPS_MAX)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    args = parser.parse_args()
    print("| Workload | Layout | Chunks | vLLM | pinfold | Ratio | Lookups per request |")
    print("|---|---|--:|--:|--:|--:|--:|")
    verdicts = [
        compare(workload, layout, capacity)
        for workload in args.workloads
        for layout in args.layouts
        for capacity in WORKLOADS[workload].capacities[layout]
    ]
    return int(not all(verdicts))


if __name__ == "__main__":
    sys.exit(main())
