"""Engine processes that replay a trace against one cache.

For each prompt, an engine looks up the chain, loads the cached prefix and stores the other chunks.
"""

from __future__ import annotations

import multiprocessing
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import takewhile
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from attrs import define

import pinfold
from benchmarks import peers
from benchmarks.bytes_rate import FarWire
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.buffers import buffer_address, keep_frames_on_heap

REDIS, MOONCAKE = "Redis, TCP", "Mooncake Store, TCP"
TCP, HOST, SHARED, SSD = (
    "pinfold, TCP",
    "pinfold, same host",
    "pinfold, `shared_buffer`",
    "pinfold, DRAM + SSD",
)
Rows = Sequence[memoryview]


def key(name: str) -> pinfold.Key:
    return pinfold.Key("bench", "m", "r", pinfold.Layout(), name, 1)


class Pinfold:
    """An engine's pinfold client.

    Like the engine adapters, it pins the hits until the request ends, and releases them in the
    background.
    """

    def __init__(self, system: str, address: str, memory: memoryview) -> None:
        self.cache = pinfold.connect(address, make_wire=FarWire if system == TCP else None)
        self.background, self.request = ThreadPoolExecutor(1), 0

    def find(self, names: list[str]) -> int:
        """Look up a prompt's chunks, and return the length of the cached prefix."""
        self.keys = list(map(key, names))
        return self.cache.find_prefix(self.keys, request=str(self.request))

    def load(self, rows: Rows) -> int:
        """Load the prefix into the buffers, and return the number of chunks loaded."""
        return len(self.cache.load_prefix(self.keys[: len(rows)], rows))

    def store(self, start: int, rows: Rows) -> list[str]:
        """Store the chunks from `start` on, and return the outcome of each."""
        done = self.cache.store_chain(self.keys, [[row] for row in rows], start=start)
        return [
            "lost" if isinstance(each, Exception) else "stored" if each.created else "existed"
            for each in done
        ]

    def end(self) -> None:
        """End the request, and release its pins in the background."""
        self.background.submit(self.cache.release_request, str(self.request))
        self.request += 1


class Redis:
    """An engine's Redis client.

    A batch carries at most 8 MiB, because Redis counts its socket buffers against `maxmemory`.
    """

    def __init__(self, system: str, port: int, memory: memoryview) -> None:
        self.redis = peers.library("redis").Redis("127.0.0.1", port, socket_timeout=60)

    def _pipelined(self, commands: list[tuple[Any, ...]]) -> Any:
        pipeline = self.redis.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        return pipeline.execute(raise_on_error=False)

    def _batches(self, start: int, rows: Rows) -> list[list[tuple[str, memoryview]]]:
        pairs, step = (
            list(zip(self.names[start:], rows, strict=False)),
            max(1, (8 << 20) // len(rows[0])),
        )
        return [pairs[at : at + step] for at in range(0, len(pairs), step)]

    def find(self, names: list[str]) -> int:
        self.names = names
        return [*self._pipelined([("TOUCH", name) for name in names]), 0].index(0)

    def load(self, rows: Rows) -> int:
        values = (
            value
            for batch in self._batches(0, rows)
            for value in self.redis.mget([name for name, _ in batch])
        )
        count = 0
        for count, value in enumerate(takewhile(bool, values), 1):
            rows[count - 1][:] = value
        return count

    def store(self, start: int, rows: Rows) -> list[str]:
        done = [
            each
            for batch in self._batches(start, rows)
            for each in self._pipelined([("SET", *pair) for pair in batch])
        ]
        return ["stored" if each is True else "lost" for each in done]

    def end(self) -> None:
        pass


class Mooncake:
    """An engine's Mooncake Store client, which uses the zero-copy batch calls.

    Mooncake evicts in the background, so a refused put is retried.
    """

    def __init__(self, system: str, port: int, memory: memoryview) -> None:
        self.client = peers.mooncake_store(port, 0)
        assert not self.client.register_buffer(buffer_address(memory), len(memory))

    def find(self, names: list[str]) -> int:
        self.names, self.found = names, self.client.batch_is_exist(names)
        return [*self.found, 0].index(0)

    def load(self, rows: Rows) -> int:
        sizes = self.client.batch_get_into(
            self.names[: len(rows)], list(map(buffer_address, rows)), list(map(len, rows))
        )
        return [*(size > 0 for size in sizes), False].index(False)

    def store(self, start: int, rows: Rows) -> list[str]:
        left = {self.names[at]: row for at, row in enumerate(rows, start) if self.found[at] != 1}
        new, deadline = len(left), time.monotonic() + 10
        while left and time.monotonic() < deadline:
            codes = self.client.batch_put_from(
                list(left), list(map(buffer_address, left.values())), list(map(len, left.values()))
            )
            left = {name: left[name] for name, code in zip(left, codes, strict=True) if code}
            time.sleep(0.005 if left else 0)
        return (
            ["lost"] * len(left) + ["stored"] * (new - len(left)) + ["existed"] * (len(rows) - new)
        )

    def end(self) -> None:
        pass


def _engine(
    system: str, address: Any, size: int, chains: list[list[int]], cursor: Any, pipe: Connection
) -> None:
    keep_frames_on_heap()  # otherwise redis-py pays for fresh pages with every value
    total, content = size * max(map(len, chains)), bytes(range(256)) * (size // 256)
    memory = pinfold.shared_buffer(total) if system == SHARED else memoryview(bytearray(total))
    rows = [memory[at : at + size] for at in range(0, total, size)]
    for row in rows:
        row[:] = content
    cache = {REDIS: Redis, MOONCAKE: Mooncake}.get(system, Pinfold)(system, address, memory)
    cache.find([f"connect {os.getpid()}"])
    cache.store(0, [memory[:64]])
    pipe.send("ready")
    for end, deadline in iter(pipe.recv, None):
        store_ms, counts = [], Counter[str]()
        while time.monotonic() < deadline:
            with cursor.get_lock():
                if (number := cursor.value) >= end:
                    break
                cursor.value += 1
            chain = chains[number]
            found = cache.find([f"{block:064x}" for block in chain])
            hits = found and cache.load(rows[:found])
            for at, block in enumerate(chain):
                assert at >= hits or rows[at][:8] == block.to_bytes(8), "wrong bytes"
                rows[at][:8] = block.to_bytes(8)
            if hits < len(chain):
                begun = time.perf_counter()
                counts.update(cache.store(hits, rows[hits : len(chain)]))
                store_ms.append((time.perf_counter() - begun) * 1e3)
            cache.end()
            counts.update(asked=len(chain), loaded=hits)
        pipe.send((store_ms, counts))


@define
class Servers:
    address: Any
    pids: dict[str, int]
    counters: Callable[[], Counter[str]] = Counter


@contextmanager
def servers(system: str, capacity: int) -> Iterator[Servers]:
    """Start the servers of `system` with default settings, except for the capacity in bytes.

    Raise `peers.NotInstalledError` if the system is missing.
    """
    if system == MOONCAKE:
        with peers.mooncake_servers(capacity, "--default_kv_lease_ttl", "200") as (
            port,
            master,
            node,
        ):
            yield Servers(port, {"directory": master, "node": node})
    elif system == REDIS:
        limit = ("--maxmemory", str(capacity), "--maxmemory-policy", "allkeys-lru")
        with (
            TemporaryDirectory() as folder,
            peers.redis_server(Path(folder, "redis"), *limit, durable=False) as redis,
        ):
            yield Servers(redis.info()["tcp_port"], {"node": redis.info()["process_id"]})
    else:
        dram = capacity // 9 if system == SSD else capacity  # the ratio of the default tier sizes
        values = {"node.dram": f"{dram}B", "node.ssd": f"{capacity - dram}B"}
        with LocalCluster(ClusterOptions(("n1",), values=values, stores=())) as cluster:
            pids, deadline = (
                {"directory": cluster.directory.pid, "node": cluster.nodes["n1"].pid},
                time.monotonic() + 5,
            )
            while (
                proc(pids["node"], "status", "RssShmem") << 10 < dram
                and time.monotonic() < deadline
            ):
                time.sleep(0.02)  # the node is still faulting its memory in
            with pinfold.connect(cluster.endpoint) as cache:
                yield Servers(
                    cluster.endpoint, pids, lambda: Counter(dict(cache.status().counters))
                )


def proc(pid: int, file: str, field: str) -> int:
    """Return a numeric field of `/proc/PID/FILE`."""
    return int(Path(f"/proc/{pid}/{file}").read_text().split(f"\n{field}:")[1].split()[0])


def cpu_us(pid: int) -> int:
    """Return the user and system time of all threads, from the process's CPU clock."""
    return time.clock_gettime_ns(~pid << 3 | 2) // 1_000


@define
class Phase:
    """The measurements of one phase of a replay.

    `counts` has chunks by outcome, the directory's counters, and the CPU time and disk writes of
    each role.
    """

    size: int
    seconds: float
    counts: Counter[str]
    store_ms: list[float]
    node_peak: int

    @property
    def gigabytes(self) -> float:
        return (self.counts["stored"] + self.counts["loaded"]) * self.size / 1e9

    @property
    def throughput(self) -> float:
        return self.gigabytes / self.seconds

    @property
    def cpu_per_gb(self) -> float:
        return (
            sum(value for name, value in self.counts.items() if name.startswith("cpu "))
            / 1e6
            / self.gigabytes
        )

    def per_store(self, *names: str) -> float:
        return sum(self.counts[name] for name in names) / self.counts["stored"]


def replay(
    system: str, size: int, capacity: int, chains: list[list[int]], engines: int, limit_s: float
) -> tuple[Phase, Phase]:
    """Replay `chains` with `engines` processes, and return the phases "empty" and "full".

    "empty" lasts until 80% of `capacity` chunks are stored. "full" starts at 100% and lasts at most
    `limit_s`.
    """
    seen = set[int]()
    fills = [len(seen := seen.union(chain)) / capacity for chain in chains]
    ends = sum(fill <= 0.8 for fill in fills), sum(fill < 1 for fill in fills) + 1, len(chains)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    cursor, pipes, phases = context.Value("i", 0), [], []
    with servers(system, capacity * size) as running, ExitStack() as stack:
        pids = list(running.pids.items())
        for _ in range(engines):
            ours, theirs = context.Pipe()
            process = context.Process(
                target=_engine,
                args=(system, running.address, size, chains, cursor, theirs),
                daemon=True,
            )
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            theirs.close()
            pipes.append(ours)
            pids.append(("engines", process.pid or 0))

        def spent() -> Counter[str]:
            counts = running.counters()
            for role, pid in pids:
                counts.update(
                    {f"cpu {role}": cpu_us(pid), f"wrote {role}": proc(pid, "io", "write_bytes")}
                )
            return counts

        for pipe in pipes:
            pipe.recv()
        for end, seconds in zip(ends, (60, 60, limit_s), strict=True):
            before, begun = spent(), time.monotonic()
            for pipe in pipes:
                pipe.send((end, begun + seconds))
            results = [pipe.recv() for pipe in pipes]
            took, counts = (
                time.monotonic() - begun,
                sum((counts for _, counts in results), spent() - before),
            )
            peak = proc(running.pids["node"], "status", "VmHWM") << 10
            phases.append(
                Phase(size, took, counts, [ms for times, _ in results for ms in times], peak)
            )
    return phases[0], phases[2]
