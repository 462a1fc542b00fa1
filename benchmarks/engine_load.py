"""Engine processes that send requests with a fixed hit share to one full cache.

For each prompt, an engine looks up the chain, loads the cached prefix and stores the other chunks.
A prompt is one of a few hot prefixes and a suffix that never repeats. Every eviction policy that
considers use keeps the prefixes, so all systems move the same mix of loads and stores.
"""

from __future__ import annotations

import multiprocessing
import socket
import ssl
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import cycle, takewhile
from math import ceil, inf
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from attrs import define, evolve

import pinfold
from benchmarks import peers
from benchmarks.clusters import CELL, TENANT, RemoteClientWire, run_site
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.engines.data_path import describe_data_path
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings.keys import load_client_key
from pinfold.transport.buffers import buffer_address, configure_malloc_to_reuse_frames
from tests.support.waiting import wait_until

KIB = 1 << 10
MIB = 1 << 20
REDIS_PY = "redis-py"
REDIS_ZERO_COPY = "redis-zero-copy"
REDIS_PY_TLS = "redis-py-tls"
REDIS_ZERO_COPY_TLS = "redis-zero-copy-tls"
REDIS = REDIS_PY, REDIS_ZERO_COPY
REDIS_TLS = REDIS_PY_TLS, REDIS_ZERO_COPY_TLS
MOONCAKE = "mooncake"
HOST = "host"
TCP = "tcp"
HOST_KEYS = "host-keys"
TCP_KEYS = "tcp-keys"
DATA_PATHS = {
    HOST: "use shared memory",
    HOST_KEYS: "use shared memory",
    TCP: "uses a plain TCP socket",
    TCP_KEYS: "uses an encrypted TCP socket",
}
"""What an engine must log for each way to run pinfold."""
ENGINES = 2
STAMP_BYTES = 8
WARM_UP_PASSES_MAX = 4
Buffers = Sequence[memoryview]


@define(frozen=True)
class Workload:
    """Chunks of `size` bytes on a cache of `capacity` bytes.

    With the default capacity, the hot prefixes and each engine's buffers are several times as large
    as a 32 MiB L3 cache.
    """

    size: int
    capacity: int = 1_024 * MIB
    run: int = RECOMMENDED_RUN

    @property
    def chain_length(self) -> int:
        """The chunks per prompt: a multiple of five, so that 20% and 80% are whole chunks."""
        return 20 if self.size * 200 <= self.capacity else 5

    @property
    def buffer_count(self) -> int:
        """The chunk buffers per engine, which its requests use in rotation."""
        return self.chain_length * ceil(self.capacity / 8 / self.size / self.chain_length)

    def count_prefix_chunks(self, hit_percent: int) -> int:
        return self.chain_length * hit_percent // 100

    def count_hot_prefixes(self, hit_percent: int) -> int:
        """Return the number of prefixes that fill an eighth of the cache.

        At 20% hits, five eighths of the capacity are then used between two hits of a prefix, so LRU
        keeps it.
        """
        return ceil(self.capacity / 8 / self.size / max(1, self.count_prefix_chunks(hit_percent)))

    def make_chain(self, hit_percent: int, request: int) -> list[int]:
        """Return the chunk IDs of a request's prompt."""
        hits = self.count_prefix_chunks(hit_percent)
        prefix = 1 << 56 | hit_percent << 48 | request % self.count_hot_prefixes(hit_percent) << 8
        suffix = 2 << 56 | request << 8
        return [(prefix if index < hits else suffix) | index for index in range(self.chain_length)]


def make_key(name: str) -> pinfold.Key:
    return pinfold.Key(TENANT, "m", "r", pinfold.Layout(), name, 1)


class PinfoldClient:
    """An engine's pinfold client.

    Like the engine adapters, it pins the hits until the request ends, and releases them in the
    background.
    """

    run = 1

    def __init__(self, system: str, address: Any, memory: memoryview) -> None:
        options = {}
        make_wire = partial(RemoteClientWire)
        if system in (HOST_KEYS, TCP_KEYS):
            make_wire = partial(RemoteClientWire, key=load_client_key(address.key))
            address, options = address.endpoint, {"key": address.key, "home": CELL}
        is_remote = system in (TCP, TCP_KEYS)
        self.cache = pinfold.connect(address, make_wire=make_wire if is_remote else None, **options)
        _, path = wait_until(lambda: describe_data_path(self.cache), "the node responds")
        assert DATA_PATHS[system] in path, path
        self.background = ThreadPoolExecutor(1)
        self.request = 0

    def find_prefix(self, names: list[str]) -> int:
        """Look up a prompt's chunks, and return the length of the cached prefix."""
        self.keys = list(map(make_key, names))
        return self.cache.find_prefix(self.keys, request=str(self.request))

    def load(self, buffers: Buffers) -> int:
        """Load the prefix into the buffers, and return the number of chunks loaded."""
        return len(self.cache.load_prefix(self.keys[: len(buffers)], buffers))

    def store(self, start: int, buffers: Buffers) -> list[str]:
        """Store the chunks from `start` on, and return the outcome of each."""
        results = self.cache.store_chain(
            self.keys, [[buffer] for buffer in buffers], start=start, run=self.run
        )
        return [
            "lost" if isinstance(each, Exception) else "stored" if each.created else "existed"
            for each in results
        ]

    def end_request(self) -> None:
        """End the request, and release its pins in the background."""
        self.background.submit(self.cache.release_request, str(self.request))
        self.request += 1


def split_batches(names: list[str], buffers: Buffers) -> list[list[tuple[str, memoryview]]]:
    """Pair names with buffers, in batches of at most 8 MiB or one chunk.

    Redis counts its socket buffers against `maxmemory`, so larger batches would evict values.
    """
    pairs = list(zip(names, buffers, strict=False))
    count = max(1, 8 * MIB // len(buffers[0]))
    return [pairs[offset : offset + count] for offset in range(0, len(pairs), count)]


class RedisPyClient:
    """An engine's redis-py client."""

    def __init__(self, system: str, port: int, memory: memoryview) -> None:
        # Reuse heap memory, or redis-py would page-fault on every value.
        configure_malloc_to_reuse_frames()
        self.redis = peers.import_library("redis").Redis(
            "127.0.0.1", port, socket_timeout=60, ssl=system in REDIS_TLS, ssl_cert_reqs="none"
        )

    def _run_pipeline(self, commands: list[tuple[Any, ...]]) -> Any:
        pipeline = self.redis.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        return pipeline.execute(raise_on_error=False)

    def find_prefix(self, names: list[str]) -> int:
        self.names = names
        return [*self._run_pipeline([("TOUCH", name) for name in names]), 0].index(0)

    def load(self, buffers: Buffers) -> int:
        values = (
            value
            for batch in split_batches(self.names, buffers)
            for value in self.redis.mget([name for name, _ in batch])
        )
        count = 0
        for count, value in enumerate(takewhile(bool, values), 1):
            buffers[count - 1][:] = value
        return count

    def store(self, start: int, buffers: Buffers) -> list[str]:
        results = [
            each
            for batch in split_batches(self.names[start:], buffers)
            for each in self._run_pipeline([("SET", *pair) for pair in batch])
        ]
        return ["stored" if each is True else "lost" for each in results]

    def end_request(self) -> None:
        pass


class ZeroCopyRedisClient:
    """An engine's pipelined RESP client, which sends from and receives into the given buffers."""

    def __init__(self, system: str, port: int, memory: memoryview) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if system in REDIS_TLS:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE  # the handshake is not measured
            self.socket = context.wrap_socket(self.socket)
        # `readinto` bypasses this small buffer for all but the edges of a value.
        self.responses = self.socket.makefile("rb", 512)

    def _send_commands(self, command: str, names: list[str]) -> None:
        head = f"*2\r\n${len(command)}\r\n{command}\r\n"
        self.socket.sendall("".join(f"{head}${len(n)}\r\n{n}\r\n" for n in names).encode())

    def _receive_value(self, buffer: memoryview) -> bool:
        if (header := self.responses.readline()) == b"$-1\r\n":
            return False
        assert header == b"$%d\r\n" % len(buffer), header
        received = self.responses.readinto(buffer)
        end = self.responses.read(2)
        assert (received, end) == (len(buffer), b"\r\n")
        return True

    def find_prefix(self, names: list[str]) -> int:
        self.names = names
        self._send_commands("TOUCH", names)
        return [*(self.responses.readline() == b":1\r\n" for _ in names), False].index(False)

    def load(self, buffers: Buffers) -> int:
        found: list[bool] = []
        for batch in split_batches(self.names, buffers):
            self._send_commands("GET", [name for name, _ in batch])
            found += [self._receive_value(buffer) for _, buffer in batch]
        return [*found, False].index(False)

    def store(self, start: int, buffers: Buffers) -> list[str]:
        parts: list[bytes | memoryview] = []
        for name, buffer in zip(self.names[start:], buffers, strict=False):
            head = f"*3\r\n$3\r\nSET\r\n${len(name)}\r\n{name}\r\n${len(buffer)}\r\n"
            parts += [head.encode(), buffer, b"\r\n"]
        if isinstance(self.socket, ssl.SSLSocket):  # it has no sendmsg
            for part in parts:
                self.socket.sendall(part)
        else:
            # The socket is blocking, so one call sends everything.
            sent = self.socket.sendmsg(parts)
            assert sent == sum(map(len, parts))
        return ["stored" if self.responses.readline() == b"+OK\r\n" else "lost" for _ in buffers]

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
        self.names = names
        self.exists = self.client.batch_is_exist(names)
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
        new_count = len(pending)
        deadline = time.monotonic() + 10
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


CLIENTS: dict[str, Any] = {
    REDIS_PY: RedisPyClient,
    REDIS_ZERO_COPY: ZeroCopyRedisClient,
    REDIS_PY_TLS: RedisPyClient,
    REDIS_ZERO_COPY_TLS: ZeroCopyRedisClient,
    MOONCAKE: MooncakeClient,
    **dict.fromkeys(DATA_PATHS, PinfoldClient),
}


def make_buffers(size: int, count: int) -> tuple[memoryview, Buffers]:
    """Return memory that is already faulted in, and its `count` chunks of equal random content."""
    total = size * count
    content = Random(0).randbytes(size)
    memory = memoryview(bytearray(total))
    buffers = [memory[offset : offset + size] for offset in range(0, total, size)]
    for buffer in buffers:
        buffer[:] = content
    return memory, buffers


def write_stamps(buffer: memoryview, chunk: int) -> None:
    """Write a chunk's ID to both ends of its buffer."""
    buffer[:STAMP_BYTES] = buffer[-STAMP_BYTES:] = chunk.to_bytes(STAMP_BYTES)


def check_stamps(buffer: memoryview, chunk: int) -> None:
    assert buffer[:STAMP_BYTES] == buffer[-STAMP_BYTES:] == chunk.to_bytes(STAMP_BYTES), (
        f"chunk {chunk:x} was loaded with wrong bytes"
    )


@define(frozen=True)
class Phase:
    """Requests that end before the number `end`, or at the monotonic time `deadline`.

    Engines always check the stamps of loaded chunks. With `checks_all_bytes` they also compare the
    content, which is too slow for a timed phase.
    """

    hit_percent: int
    end: float = inf
    deadline: float = inf
    checks_all_bytes: bool = False


def _serve_request(
    cache: Any, chain: list[int], buffers: Buffers, content: bytes | None
) -> Counter[str]:
    matched = cache.find_prefix([f"{chunk:064x}" for chunk in chain])
    for buffer in buffers[:matched]:
        # The buffer may still hold this chunk from an earlier request.
        write_stamps(buffer, 0)
        if content:
            buffer[:] = bytes(len(buffer))
    hits = matched and cache.load(buffers[:matched])
    for index, (chunk, buffer) in enumerate(zip(chain, buffers, strict=True)):
        if index < hits:
            check_stamps(buffer, chunk)
            assert not content or bytes(buffer[STAMP_BYTES:-STAMP_BYTES]) == content, "wrong bytes"
        else:
            write_stamps(buffer, chunk)
            if content:
                buffer[STAMP_BYTES:-STAMP_BYTES] = content
    counts = Counter(cache.store(hits, buffers[hits:]) if hits < len(chain) else ())
    cache.end_request()
    counts.update(asked=len(chain), loaded=hits)
    return counts


def _run_engine(
    system: str, address: Any, workload: Workload, cursor: Any, pipe: Connection
) -> None:
    memory, buffers = make_buffers(workload.size, workload.buffer_count)
    content = bytes(buffers[0][STAMP_BYTES:-STAMP_BYTES])
    length = workload.chain_length
    windows = cycle([buffers[index : index + length] for index in range(0, len(buffers), length)])
    cache = CLIENTS[system](system, address, memory)
    cache.run = workload.run
    for phase in iter(pipe.recv, None):
        counts = Counter[str]()
        started = time.monotonic()
        while time.monotonic() < phase.deadline:
            with cursor.get_lock():
                if (request := cursor.value) >= phase.end:
                    break
                cursor.value += 1
            chain = workload.make_chain(phase.hit_percent, request)
            counts += _serve_request(
                cache, chain, next(windows), content if phase.checks_all_bytes else None
            )
        pipe.send((counts, time.monotonic() - started))


@define
class Servers:
    address: Any
    pids: dict[str, int]


@contextmanager
def start_servers(system: str, capacity: int) -> Iterator[Servers]:
    """Start the servers of `system` with `capacity` bytes of memory and no disk tier.

    Raise `peers.NotInstalledError` if the system is missing.
    """
    if system == MOONCAKE:
        # Mooncake cannot evict a value during its read lease, which by default lasts seconds.
        lease = ("--default_kv_lease_ttl", "200")
        with peers.start_mooncake_servers(capacity, *lease) as (port, master, node):
            yield Servers(port, {"directory": master, "node": node})
    elif system in REDIS + REDIS_TLS:
        # The LRU clock of Redis counts seconds. The whole cache is replaced faster than that, so
        # LRU would evict hot prefixes at random.
        limit = ("--maxmemory", str(capacity), "--maxmemory-policy", "allkeys-lfu")
        # With the default counters, a prefix ranks like a new chunk once a minute.
        counters = ("--lfu-log-factor", "0", "--lfu-decay-time", "0")
        with (
            TemporaryDirectory() as folder,
            peers.start_redis(Path(folder, "redis"), *limit, *counters) as redis,
        ):
            peers.check_redis_allocator(redis)
            port = redis.info()["tcp_port"]
            if system in REDIS_TLS:
                port = peers.enable_redis_tls(redis, Path(folder))
            yield Servers(port, {"node": redis.info()["process_id"]})
    elif system in (HOST_KEYS, TCP_KEYS):
        with run_site(f"--dram={capacity}B") as site:
            wait_for_dram(site.pids["node"], capacity)
            yield Servers(site, site.pids)
    else:
        values = {"node.dram": f"{capacity}B", "node.ssd": "0B"}
        with LocalCluster(ClusterOptions(("n1",), values=values, stores=())) as cluster:
            pids = {"directory": cluster.directory.pid, "node": cluster.nodes["n1"].pid}
            wait_for_dram(pids["node"], capacity)
            yield Servers(cluster.endpoint, pids)


def wait_for_dram(node: int, capacity: int) -> None:
    """Wait until a new node has faulted its memory in, which it does in the background."""
    deadline = time.monotonic() + 5
    while (
        read_proc_field(node, "status", "RssShmem") * KIB < capacity and time.monotonic() < deadline
    ):
        time.sleep(0.02)


def read_proc_field(pid: int, file: str, field: str) -> int:
    """Return a numeric field of `/proc/PID/FILE`."""
    return int(Path(f"/proc/{pid}/{file}").read_text().split(f"\n{field}:")[1].split()[0])


def read_cpu_us(pid: int) -> int:
    """Return the user and system time of all threads, from the process's CPU clock."""
    return time.clock_gettime_ns(~pid << 3 | 2) // 1_000


def read_main_thread_cpu_us(pid: int) -> int:
    """Return the user and system time of the main thread, which runs a server's event loop."""
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) // 1_000


@define
class Measurement:
    """The result of one phase. `counts` has chunks by outcome, and `cpu_us` has time by role."""

    size: int
    throughput: float
    """Loaded and stored bytes, in GB/s."""
    counts: Counter[str]
    cpu_us: Counter[str]

    @property
    def hit_share(self) -> float:
        return self.counts["loaded"] / self.counts["asked"]

    def compute_cpu_per_gb(self, *roles: str) -> float:
        """Return the CPU seconds of `roles` per GB loaded or stored."""
        moved = (self.counts["stored"] + self.counts["loaded"]) * self.size
        return sum(self.cpu_us[role] for role in roles) * 1e3 / moved


@define
class Engines:
    """Running engines. `pids` has the role and the ID of each engine and server process."""

    workload: Workload
    pids: list[tuple[str, int]]
    pipes: list[Connection]
    cursor: Any

    def _read_cpu_us(self) -> Counter[str]:
        times = Counter(loop=read_main_thread_cpu_us(dict(self.pids)["node"]))
        for role, pid in self.pids:
            times[role] += read_cpu_us(pid)
        return times

    def _run_phase(self, phase: Phase) -> Measurement:
        before = self._read_cpu_us()
        size = self.workload.size
        for pipe in self.pipes:
            pipe.send(phase)
        results = [pipe.recv() for pipe in self.pipes]
        # Each engine has its own duration, because their last requests end at different times.
        chunks_per_s = sum((each["stored"] + each["loaded"]) / took for each, took in results)
        counts = sum((each for each, _ in results), Counter[str]())
        return Measurement(size, chunks_per_s * size / 1e9, counts, self._read_cpu_us() - before)

    def _run_requests(self, count: int, phase: Phase) -> Measurement:
        return self._run_phase(evolve(phase, end=self.cursor.value + count))

    def fill_cache(self, hit_percent: int = 20) -> None:
        """Store more than the capacity, so that every later store evicts."""
        workload = self.workload
        if new_chunks := workload.chain_length - workload.count_prefix_chunks(hit_percent):
            requests = ceil(workload.capacity / workload.size / new_chunks)
            self._run_requests(requests, Phase(hit_percent))

    def measure_mix(self, hit_percent: int, seconds: float) -> Measurement:
        """Warm up until all prefixes hit, run for `seconds`, and then check some loads in full."""
        # A full cache may evict a new prefix before its first hit, so one pass is not enough.
        requests = self.workload.count_hot_prefixes(hit_percent) * max(1, hit_percent // 20)
        for _ in range(WARM_UP_PASSES_MAX):
            if self._run_requests(requests, Phase(hit_percent)).hit_share >= hit_percent / 100:
                break
        # The cache adapts to new prefixes while it is replaced for the first time.
        self.fill_cache(hit_percent)
        result = self._run_phase(Phase(hit_percent, deadline=time.monotonic() + seconds))
        self._run_requests(ENGINES, Phase(hit_percent, checks_all_bytes=True))
        return result


def get_process_context() -> Any:
    """Return a context whose processes start quickly and inherit no threads or heap."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    return context


@contextmanager
def start_engines(system: str, workload: Workload) -> Iterator[Engines]:
    """Start the servers of `system` and the engines, and fill the cache."""
    context = get_process_context()
    with start_servers(system, workload.capacity) as servers, ExitStack() as stack:
        engines = Engines(workload, list(servers.pids.items()), [], context.Value("i", 0))
        for _ in range(ENGINES):
            parent_pipe, child_pipe = context.Pipe()
            process = context.Process(
                target=_run_engine,
                args=(system, servers.address, workload, engines.cursor, child_pipe),
                daemon=True,
            )
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            child_pipe.close()
            engines.pipes.append(parent_pipe)
            engines.pids.append(("engines", process.pid))
        engines.fill_cache()
        yield engines
