"""An engine with several ranks that calls `Chunks`, on a cluster of processes.

`benchmarks.runs` also runs this file in an older release, so it uses only released interfaces.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count

import pinfold
from benchmarks.engine_load import read_cpu_us
from pinfold.core.ids import Key, Layout, group_id
from pinfold.engines.chunks import Chunks, count_chunk_blocks
from pinfold.processes.cluster import ClusterOptions, LocalCluster

_PROMPTS = count()


class ShardedEngine:
    """One scheduler, and one worker per shard, each with its own connection."""

    def __init__(self, cluster: LocalCluster, connections: list[Chunks], shard_bytes: int) -> None:
        self.scheduler, *self.workers = connections
        self._directory_pid = cluster.directory.pid
        self._buffers = [pinfold.shared_buffer(shard_bytes) for _ in self.workers]
        self._blocks = count_chunk_blocks(shard_bytes)
        self.chunk_bytes = shard_bytes * len(self.workers)

    def make_prompt(self, chunks: int) -> list[list[Key]]:
        """Return the chain of each shard of a new prompt."""
        root = f"{next(_PROMPTS):032x}"
        make_key = partial(
            Key, "default", "model", "0" * 64, Layout(), blocks=self._blocks, root=root
        )
        return [
            [make_key(f"{root}{chunk:040x}/{shard}") for chunk in range(chunks)]
            for shard in range(len(self.workers))
        ]

    def measure_request_us(self, chains: list[list[Key]], step: int, hits: int = 0) -> float:
        """Serve a request that computes `step` chunks at a time. Return the directory's CPU."""
        before = read_cpu_us(self._directory_pid)
        length = len(chains[0])
        request = f"request-{next(_PROMPTS)}"
        self.scheduler.begin(request)
        for chain in chains:
            self.scheduler.use(chain)
        keys = [key for shards in zip(*chains, strict=True) for key in shards]
        found = self.scheduler.find(keys, length * self.chunk_bytes, request, chain=False)
        assert sum(found) == hits * len(chains)
        with ThreadPoolExecutor(len(chains)) as ranks:
            assert all(ranks.map(partial(self._load, hits), count(), chains))
            self.scheduler.end(request)
            for start in range(hits, length, step):
                # The first step also offers the chunks that were loaded.
                offered = slice(0 if start == hits else start, start + step)
                assert all(ranks.map(partial(self._store, offered), count(), chains))
        return read_cpu_us(self._directory_pid) - before

    def _load(self, hits: int, shard: int, chain: list[Key]) -> bool:
        return all(
            self.workers[shard].load([(key, [self._buffers[shard]]) for key in chain[:hits]])
        )

    def _store(self, offered: slice, shard: int, chain: list[Key]) -> bool:
        worker = self.workers[shard]
        keys = chain[offered]
        worker.link(chain[max(0, offered.start - 1) : offered.stop])
        peek = getattr(worker, "peek_before_store", worker.peek)  # as that release's worker does
        present = zip(keys, peek(list(map(group_id, keys))) or (), strict=True)
        return all(worker.store([(key, [self._buffers[shard]]) for key, hit in present if not hit]))


@contextmanager
def start_engine_on_full_cache(
    shards: int, shard_bytes: int, dram_bytes: int
) -> Iterator[ShardedEngine]:
    settings = {"node.dram": f"{dram_bytes}B", "node.ssd": "0B"}
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(ClusterOptions(("n1",), values=settings)))
        connections = [
            stack.enter_context(closing(Chunks(cluster.endpoint, timeout="30s", label="model")))
            for _ in range(1 + shards)
        ]
        engine = ShardedEngine(cluster, connections, shard_bytes)
        for _ in range(dram_bytes // engine.chunk_bytes // 32 + 1):
            engine.measure_request_us(engine.make_prompt(32), 8)
        yield engine
