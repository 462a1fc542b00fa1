"""The directory's CPU time for the real calls of `PinfoldConnector`, on a full cache.

    build/engines/bin/python -m benchmarks.vllm_directory fleet
    build/engines/bin/python -m benchmarks.vllm_directory compare

`fleet` prints the table for sizing a fleet. `compare` measures a request with 120 cached and 8 new
chunks in 8 shards, interleaved with release 0.5, and exits with 1 if the ratio misses its limit.

vLLM's real scheduler and a worker per rank run without a model. So that agent prompts fit into one
host, shards and the limits in bytes are divided by `SCALE`, which keeps the number of messages.
Shorter turns or steps cost more per token. The tokens per GPU derive from DeepSeek's published
daily totals.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from itertools import accumulate
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple
from unittest.mock import patch

from benchmarks.engine_load import read_cpu_us
from benchmarks.measure import log_progress
from pinfold.engines import loads  # release 0.5 has only this path
from pinfold.engines.vllm import worker
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.compatibility.releases import COMMITS, ROOT, extract_release, run_python
from tests.engines.modelless import Model, start_modelless_engine

RATIO_MAX: Final = 0.35
SCALE: Final = 256
SCALED_GIB: Final = 2**30 // SCALE
ROUNDS: Final = 5
ATTEMPTS: Final = 3 * ROUNDS
"""A cache this small sometimes evicts a part of a conversation between its turns."""
PAIRS: Final = 3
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
LONG_HIT: Final = Workload("Long hit", 120 * 256, (8 * 256,))


class Case(NamedTuple):
    workload: Workload
    model: str
    shards: int
    chunk_tokens: int = 256

    @property
    def shard_bytes(self) -> int:
        return TOKEN_BYTES[self.model] * self.chunk_tokens // self.shards


FLEET: Final = (
    Case(CHAT, "8B", 1),
    Case(CHAT, "8B", 2),
    Case(CHAT, "8B", 8),
    Case(CHAT, "8B", 8, chunk_tokens=64),
    Case(CHAT, "70B", 4),
    Case(CHAT, "70B", 8),
    Case(CHAT, "70B", 8, chunk_tokens=1_024),
    Case(AGENT, "8B", 1),
    Case(AGENT, "70B", 8),
    Case(AGENT, "70B", 8, chunk_tokens=1_024),
)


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


def print_fleet_table() -> int:
    print("| Prompts | Model | Shards | Tokens per chunk | µs per new token | GPUs |")
    print("|---|---|--:|--:|--:|--:|")
    for case in FLEET:
        new_chunks = sum(tokens // case.chunk_tokens for tokens in case.workload.turn_tokens)
        token_us = measure_conversation_us(case) / (new_chunks * case.chunk_tokens)
        gpus = CPU_BUDGET_US / token_us / TOKENS_PER_GPU_S
        print(
            f"| {case.workload.name} | {case.model} | {case.shards} | {case.chunk_tokens:,} "
            f"| {token_us:.1f} | {gpus:.0f} |",
            flush=True,
        )
    return 0


def print_long_hit_ms() -> int:
    print(measure_conversation_us(Case(LONG_HIT, "8B", 8)) / 1_000)
    return 0


def compare_with_release() -> int:
    def measure_ms(tree: Path) -> float:
        return float(run_python(tree, "-m", "benchmarks.vllm_directory", "once").split()[-1])

    ratios = []
    with TemporaryDirectory() as folder:
        release = Path(extract_release(COMMITS["0.5"], folder))
        for name in ("benchmarks/vllm_directory.py", "tests/engines/modelless.py"):
            shutil.copy(ROOT / name, release / name)
        for _ in range(PAIRS):
            old_ms = measure_ms(release)
            new_ms = measure_ms(ROOT)
            ratios.append(new_ms / old_ms)
            print(f"{new_ms:.1f} ms, and {old_ms:.1f} ms in 0.5", flush=True)
    print(f"ratio {median(ratios):.2f} (limit {RATIO_MAX})")
    return int(median(ratios) > RATIO_MAX)


PARTS: Final = {
    "fleet": print_fleet_table,
    "compare": compare_with_release,
    "once": print_long_hit_ms,
}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", choices=PARTS)
    return PARTS[parser.parse_args().part]()


if __name__ == "__main__":
    sys.exit(main())
