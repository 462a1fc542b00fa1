"""The directory's CPU time for the real calls of `PinfoldConnector`, on a full cache.

    build/engines/bin/python -m benchmarks.vllm_directory fleet

It prints the table for sizing a fleet, and exits with 1 if a cost is far above its usual value.

vLLM's real scheduler and a worker per rank run without a model. So that agent prompts fit into one
host, shards and the limits in bytes are divided by `SCALE`, which keeps the number of messages.
Shorter turns or steps cost more per token. The tokens per GPU derive from DeepSeek's published
daily totals.
"""

from __future__ import annotations

import argparse
from itertools import accumulate
from statistics import median
from typing import Final, NamedTuple
from unittest.mock import patch

from benchmarks.bounds import check_ceiling
from benchmarks.engine_load import read_cpu_us
from benchmarks.measure import SectionResult, format_figure, log_progress, report_problems
from pinfold.engines.transfer import loads
from pinfold.engines.vllm import worker
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.modelless import Model, start_modelless_engine

SCALE: Final = 256
SCALED_GIB: Final = 2**30 // SCALE
ROUNDS: Final = 5
ATTEMPTS: Final = 3 * ROUNDS
"""A cache this small sometimes evicts a part of a conversation between its turns."""
CACHED_CONVERSATIONS: Final = 8
STEP_TOKENS: Final = 8_192
"""The default of `vllm serve` on an H100."""
TOKENS_PER_GPU_S: Final = 2_800
CPU_BUDGET_US: Final = 600_000
"""The CPU time that a directory may use per second."""
TOKEN_BYTES: Final = {"8B": 128 << 10, "70B": 320 << 10}


class Workload(NamedTuple):
    name: str
    cached_tokens: int
    """The prefix that is stored before the measurement."""
    turn_tokens: tuple[int, ...]
    """The new tokens of each measured request."""


CHAT: Final = Workload("Chat", 0, (4_096, 4_096))
AGENT: Final = Workload("Agent", 77_568, (5_376,))
"""The means of 63 recorded coding sessions."""


class Case(NamedTuple):
    workload: Workload
    model: str
    shards: int
    chunk_tokens: int = 256

    @property
    def shard_bytes(self) -> int:
        return TOKEN_BYTES[self.model] * self.chunk_tokens // self.shards


FLEET: Final = {
    Case(CHAT, "8B", 1): 1.9,
    Case(CHAT, "8B", 2): 3.6,
    Case(CHAT, "8B", 8): 8.4,
    Case(CHAT, "8B", 8, chunk_tokens=64): 18,
    Case(CHAT, "70B", 4): 6.2,
    Case(CHAT, "70B", 8): 10,
    Case(CHAT, "70B", 8, chunk_tokens=1_024): 8.6,
    Case(AGENT, "8B", 1): 3.9,
    Case(AGENT, "70B", 8): 18,
    Case(AGENT, "70B", 8, chunk_tokens=1_024): 10,
}
"""The usual µs per new token."""
SLOWDOWN_MAX: Final = 2.5
"""The costs are times and not ratios, so their margin must also cover a slower CPU or Python."""


@patch.object(loads, "BATCH_BYTES_MIN", loads.BATCH_BYTES_MIN // SCALE)
@patch.object(loads, "BATCH_BYTES_MAX", loads.BATCH_BYTES_MAX // SCALE)
@patch.object(worker, "STORE_BATCH_BYTES", worker.STORE_BATCH_BYTES // SCALE)
def measure_conversation_us(case: Case) -> float:
    """Return the median of the directory's CPU time for the workload's measured requests."""
    cached = case.workload.cached_tokens // case.chunk_tokens
    turns = [tokens // case.chunk_tokens for tokens in case.workload.turn_tokens]
    model = Model(
        ranks=case.shards,
        shard_bytes=case.shard_bytes // SCALE,
        prompt_chunks_max=cached + sum(turns),
        step_chunks=STEP_TOKENS // case.chunk_tokens,
    )
    memory = CACHED_CONVERSATIONS * model.prompt_chunks_max * model.ranks * model.shard_bytes
    settings = {"node.dram": f"{memory}B", "node.ssd": "0B", "node.group": f"{SCALED_GIB // 2}B"}
    options = {"keep": f"{SCALED_GIB}B", "cpu_bytes_to_use": SCALED_GIB * model.ranks}
    lengths = list(accumulate(turns, initial=cached))
    costs_us = []
    with (
        LocalCluster(ClusterOptions(("n1",), values=settings, stores=())) as cluster,
        start_modelless_engine(model, endpoint=cluster.endpoint, **options) as engine,
    ):
        for user in range(CACHED_CONVERSATIONS + ATTEMPTS):
            engine.serve_cold([user] * cached)
            before_us = read_cpu_us(cluster.directory.pid)
            hits = [hit for length in lengths[1:] for hit in engine.serve_cold([user] * length)]
            cost_us = read_cpu_us(cluster.directory.pid) - before_us
            if hits != lengths[:-1]:
                log_progress(f"left out a conversation with {hits} hits instead of {lengths[:-1]}")
            elif user >= CACHED_CONVERSATIONS:
                costs_us.append(cost_us)
            if len(costs_us) == ROUNDS:
                return median(costs_us)
    raise RuntimeError(f"only {len(costs_us)} of {ATTEMPTS} conversations got all their hits")


def print_fleet_table() -> list[str]:
    """Measure and print each case, and return the failures."""
    failures = []
    print("| Prompts | Model | Shards | Tokens per chunk | µs per new token | GPUs |")
    print("|---|---|--:|--:|--:|--:|")
    for case, usual_us in FLEET.items():
        new_chunks = sum(tokens // case.chunk_tokens for tokens in case.workload.turn_tokens)
        token_us = measure_conversation_us(case) / (new_chunks * case.chunk_tokens)
        gpus = CPU_BUDGET_US / token_us / TOKENS_PER_GPU_S
        print(
            f"| {case.workload.name} | {case.model} | {case.shards} | {case.chunk_tokens:,} "
            f"| {format_figure(token_us)} | {format_figure(gpus)} |",
            flush=True,
        )
        failures += check_ceiling(f"µs per new token of {case}", token_us, usual_us * SLOWDOWN_MAX)
    return failures


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", nargs="?", choices=["fleet"])
    parser.parse_args()
    return report_problems([SectionResult("", failures=print_fleet_table())])


if __name__ == "__main__":
    raise SystemExit(main())
