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
from benchmarks.bytes_rate import RemoteClientWire
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.buffers import buffer_address, configure_malloc_to_reuse_frames

REDIS, MOONCAKE = "Redis, TCP", "Mooncake Store, TCP"
TCP, HOST, SHARED, SSD = (
    "pinfold, TCP",
    "pinfold, same host",
    "pinfold, `shared_buffer`",
    "pinfold, DRAM + SSD",
)
Buffers = Sequence[memoryview]


def make_key(name: str) -> pinfold.Key:
    return pinfold.Key("bench", "m", "r", pinfold.Layout(), name, 1)


class PinfoldClient:
    """An engine's pinfold client.

    Like the engine adapters, it pins the hits until the request ends, and releases them in the
    background.
    """

    def __init__(self, system: str, address: str, memory: memoryview) -> None:
        self.cache = pinfold.connect(address, make_wire=RemoteClientWire if system == TCP else None)
        self.background, self.request = ThreadPoolExecutor(1), 0

    def find_prefix(self, names: list[str]) -> int:
        """Look up a prompt's chunks, and return the length of the cached prefix."""
        self.keys = list(map(make_key, names))
        return self.cache.find_prefix(self.keys, request=str(self.request))

    def load(self, buffers: Buffers) -> int:
        """Load the prefix into the buffers, and return the number of chunks loaded."""
        return len(self.cache.load_prefix(self.keys[: len(buffers)], buffers))

    def store(self, start: int, buffers: Buffers) -> list[str]:
        """Store the chunks from `start` on, and return the outcome of each."""
        results = self.cache.store_chain(self.keys, [[buffer] for buffer in buffers], start=start)
        return [
            "lost" if isinstance(each, Exception) else "stored" if each.created else "existed"
            for each in results
        ]

    def end_request(self) -> None:
        """End the request, and release its pins in the background."""
        self.background.submit(self.cache.release_request, str(self.request))
        self.request += 1


class RedisClient:
    """An engine's Redis client.

    A batch carries at most 8 MiB, because Redis counts its socket buffers against `maxmemory`.
    """

    def __init__(self, system: str, port: int, memory: memoryview) -> None:
        self.redis = peers.import_library("redis").Redis("127.0.0.1", port, socket_timeout=60)

    def _run_pipeline(self, commands: list[tuple[Any, ...]]) -> Any:
        pipeline = self.redis.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        return pipeline.execute(raise_on_error=False)

    def _split_batches(self, start: int, buffers: Buffers) -> list[list[tuple[str, memoryview]]]:
        pairs, batch_size = (
            list(zip(self.names[start:], buffers, strict=False)),
            max(1, (8 << 20) // len(buffers[0])),
        )
        return [pairs[offset : offset + batch_size] for offset in range(0, len(pairs), batch_size)]

    def find_prefix(self, names: list[str]) -> int:
        self.names = names
        return [*self._run_pipeline([("TOUCH", name) for name in names]), 0].index(0)

    def load(self, buffers: Buffers) -> int:
        values = (
            value
            for batch in self._split_batches(0, buffers)
            for value in self.redis.mget([name for name, _ in batch])
        )
        count = 0
        for count, value in enumerate(takewhile(bool, values), 1):
            buffers[count - 1][:] = value
        return count

    def store(self, start: int, buffers: Buffers) -> list[str]:
        results = [
            each
            for batch in self._split_batches(start, buffers)
            for each in self._run_pipeline([("SET", *pair) for pair in batch])
        ]
        return ["stored" if each is True else "lost" for each in results]

    def end_request(self) -> None:
        pass


class MooncakeClient:
    """An engine's Mooncake Store client, which uses the zero-copy batch calls.

    Mooncake evicts in the background, so a refused put is retried.
    """

    def __init__(self, system: str, port: int, memory: memoryview) -> None:
        self.client = peers.connect_mooncake(port, 0)
        assert not self.client.register_buffer(buffer_address(memory), len(memory))

    def find_prefix(self, names: list[str]) -> int:
        self.names, self.exists = names, self.client.batch_is_exist(names)
        return [*self.exists, 0].index(0)

    def load(self, buffers: Buffers) -> int:
        sizes = self.client.batch_get_into(
            self.names[: len(buffers)], list(map(buffer_address, buffers)), list(map(len, buffers))
        )
        return [*(size > 0 for size in sizes), False].index(False)

    def store(self, start: int, buffers: Buffers) -> list[str]:
        pending = {
            self.names[index]: buffer
            for index, buffer in enumerate(buffers, start)
            if self.exists[index] != 1
        }
        new_count, deadline = len(pending), time.monotonic() + 10
        while pending and time.monotonic() < deadline:
            codes = self.client.batch_put_from(
                list(pending),
                list(map(buffer_address, pending.values())),
                list(map(len, pending.values())),
            )
            pending = {
                name: pending[name] for name, code in zip(pending, codes, strict=True) if code
            }
            time.sleep(0.005 if pending else 0)
        return (
            ["lost"] * len(pending)
            + ["stored"] * (new_count - len(pending))
            + ["existed"] * (len(buffers) - new_count)
        )

    def end_request(self) -> None:
        pass


def _run_engine(
    system: str, address: Any, size: int, chains: list[list[int]], cursor: Any, pipe: Connection
) -> None:
    # Reuse heap memory, or redis-py would page-fault on every value.
    configure_malloc_to_reuse_frames()
    total, content = size * max(map(len, chains)), bytes(range(256)) * (size // 256)
    memory = pinfold.shared_buffer(total) if system == SHARED else memoryview(bytearray(total))
    buffers = [memory[index : index + size] for index in range(0, total, size)]
    for buffer in buffers:
        buffer[:] = content
    cache = {REDIS: RedisClient, MOONCAKE: MooncakeClient}.get(system, PinfoldClient)(
        system, address, memory
    )
    cache.find_prefix([f"connect {os.getpid()}"])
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
            matched = cache.find_prefix([f"{block:064x}" for block in chain])
            hits = matched and cache.load(buffers[:matched])
            for index, block in enumerate(chain):
                assert index >= hits or buffers[index][:8] == block.to_bytes(8), "wrong bytes"
                buffers[index][:8] = block.to_bytes(8)
            if hits < len(chain):
                started = time.perf_counter()
                counts.update(cache.store(hits, buffers[hits : len(chain)]))
                store_ms.append((time.perf_counter() - started) * 1e3)
            cache.end_request()
            counts.update(asked=len(chain), loaded=hits)
        pipe.send((store_ms, counts))


@define
class Servers:
    address: Any
    pids: dict[str, int]
    counters: Callable[[], Counter[str]] = Counter


@contextmanager
def start_servers(system: str, capacity: int) -> Iterator[Servers]:
    """Start the servers of `system` with default settings, except for the capacity in bytes.

    Raise `peers.NotInstalledError` if the system is missing.
    """
    if system == MOONCAKE:
        with peers.start_mooncake_servers(capacity, "--default_kv_lease_ttl", "200") as (
            port,
            master,
            node,
        ):
            yield Servers(port, {"directory": master, "node": node})
    elif system == REDIS:
        limit = ("--maxmemory", str(capacity), "--maxmemory-policy", "allkeys-lru")
        with (
            TemporaryDirectory() as folder,
            peers.start_redis(Path(folder, "redis"), *limit, durable=False) as redis,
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
                read_proc_field(pids["node"], "status", "RssShmem") << 10 < dram
                and time.monotonic() < deadline
            ):
                time.sleep(0.02)  # the node is still faulting its memory in
            with pinfold.connect(cluster.endpoint) as cache:
                yield Servers(
                    cluster.endpoint, pids, lambda: Counter(dict(cache.status().counters))
                )


def read_proc_field(pid: int, file: str, field: str) -> int:
    """Return a numeric field of `/proc/PID/FILE`."""
    return int(Path(f"/proc/{pid}/{file}").read_text().split(f"\n{field}:")[1].split()[0])


def read_cpu_us(pid: int) -> int:
    """Return the user and system time of all threads, from the process's CPU clock."""
    return time.clock_gettime_ns(~pid << 3 | 2) // 1_000


@define
class PhaseMeasurements:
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
    def gigabytes_transferred(self) -> float:
        return (self.counts["stored"] + self.counts["loaded"]) * self.size / 1e9

    @property
    def throughput(self) -> float:
        return self.gigabytes_transferred / self.seconds

    @property
    def cpu_per_gb(self) -> float:
        return (
            sum(value for name, value in self.counts.items() if name.startswith("cpu "))
            / 1e6
            / self.gigabytes_transferred
        )

    def count_per_stored_chunk(self, *names: str) -> float:
        return sum(self.counts[name] for name in names) / self.counts["stored"]


def replay_chains(
    system: str, size: int, capacity: int, chains: list[list[int]], engines: int, limit_s: float
) -> tuple[PhaseMeasurements, PhaseMeasurements]:
    """Replay `chains` with `engines` processes. Return the measurements on the filling cache and on
    the full cache.

    The first covers the requests until 80% of `capacity` chunks are stored. The second starts at
    100% and lasts at most `limit_s`.
    """
    seen = set[int]()
    fill_levels = [len(seen := seen.union(chain)) / capacity for chain in chains]
    phase_ends = (
        sum(fill <= 0.8 for fill in fill_levels),
        sum(fill < 1 for fill in fill_levels) + 1,
        len(chains),
    )
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    cursor, pipes, phases = context.Value("i", 0), [], []
    with start_servers(system, capacity * size) as running, ExitStack() as stack:
        pids = list(running.pids.items())
        for _ in range(engines):
            parent_pipe, child_pipe = context.Pipe()
            process = context.Process(
                target=_run_engine,
                args=(system, running.address, size, chains, cursor, child_pipe),
                daemon=True,
            )
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            child_pipe.close()
            pipes.append(parent_pipe)
            pids.append(("engines", process.pid or 0))

        def read_counters_and_resource_usage() -> Counter[str]:
            counts = running.counters()
            for role, pid in pids:
                counts.update(
                    {
                        f"cpu {role}": read_cpu_us(pid),
                        f"wrote {role}": read_proc_field(pid, "io", "write_bytes"),
                    }
                )
            return counts

        for pipe in pipes:
            pipe.recv()
        for end, seconds in zip(phase_ends, (60, 60, limit_s), strict=True):
            before, started = read_counters_and_resource_usage(), time.monotonic()
            for pipe in pipes:
                pipe.send((end, started + seconds))
            results = [pipe.recv() for pipe in pipes]
            elapsed_s, counts = (
                time.monotonic() - started,
                sum((counts for _, counts in results), read_counters_and_resource_usage() - before),
            )
            peak = read_proc_field(running.pids["node"], "status", "VmHWM") << 10
            phases.append(
                PhaseMeasurements(
                    size, elapsed_s, counts, [ms for times, _ in results for ms in times], peak
                )
            )
    return phases[0], phases[2]
