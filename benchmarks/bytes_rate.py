"""Throughput of realistic group sizes in a cluster, against raw TCP with the same checksums."""

from __future__ import annotations

import multiprocessing
import os
import socket
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter, sleep
from typing import Any

from xxhash import xxh3_64_digest

import pinfold
from benchmarks import peers
from benchmarks.measure import (
    Comparison,
    MeasuredSystem,
    RunSize,
    SectionResult,
    TimedInterval,
    compare_systems,
    make_timed_loop,
)
from pinfold.core.answers import MoveAccepted
from pinfold.core.commands import Move
from pinfold.core.ids import Key, Layout, NodeName, group_id
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.zmq import ClientWire

KIB, MIB = 1 << 10, 1 << 20
SHAPES = ((32, 2 * MIB, 0.7, 1.5), (64, 64 * KIB, 0.5, 0.0))
"""The group shapes to measure: (blocks per group, block size, TCP target, shared memory target).

A target is the minimum ratio of pinfold's rate to that of raw TCP.
"""
SETTINGS = {"node.dram": "3GiB", "node.ssd": "0B", "node.group": "64MiB"}
MOONCAKE_BYTES = 4 << 30
PREFAULT_S = 4
"""Time for the nodes to fault in their memory before measuring starts."""
VERIFIED = "checksummed at both ends"
UNVERIFIED = "no checksums"


class RemoteClientWire(ClientWire):
    """A client transport that ignores Unix sockets, as if the client were on another host."""

    def _switch_to_unix_or_tcp_socket(self, link: Any, dealer: Any, name: str) -> None:
        super()._switch_to_unix_or_tcp_socket(link, dealer, " " + name.partition(" ")[2])


def serve_raw_tcp(pipe: Connection) -> None:
    """Run the raw TCP baseline: receive blocks, verify their checksums and acknowledge.

    The buffer's pages are faulted in before timing starts.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        pipe.send(listener.getsockname())
        while True:
            connection, _ = listener.accept()
            with connection:
                header = connection.recv(16, socket.MSG_WAITALL)
                if not header:
                    return
                blocks, size = int.from_bytes(header[:8], "big"), int.from_bytes(header[8:], "big")
                target = memoryview(bytearray(b"\1") * (blocks * size))
                views = [target[offset : offset + size] for offset in range(0, len(target), size)]
                connection.sendall(b"1")  # the buffer is ready: timing starts now
                while connection.recv(1):
                    checksums = b""
                    for view in views:
                        connection.recv_into(view, size, socket.MSG_WAITALL)
                        checksums += xxh3_64_digest(view)
                    connection.sendall(
                        b"1"
                        if checksums == connection.recv(len(checksums), socket.MSG_WAITALL)
                        else b"0"
                    )


def time_raw_tcp(address: Any, blocks: list[bytes], groups: int) -> TimedInterval:
    with socket.create_connection(address) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(len(blocks).to_bytes(8, "big") + len(blocks[0]).to_bytes(8, "big"))
        connection.recv(1)
        started = perf_counter()
        for _ in range(groups):
            connection.sendall(b"1", socket.MSG_MORE)
            checksums = b""
            for block in blocks:
                checksums += xxh3_64_digest(block)
                connection.sendall(block, socket.MSG_MORE)
            connection.sendall(checksums)
            assert connection.recv(1) == b"1"
        return TimedInterval(groups, perf_counter() - started)


def time_repeated_calls(call: Callable[[], object], groups: int) -> TimedInterval:
    started = perf_counter()
    for _ in range(groups):
        call()
    return TimedInterval(groups, perf_counter() - started)


class GroupBenchmark:
    """The reads, puts and moves of groups with one block count and block size.

    Reads use one existing group. Each timed series of puts writes new groups, and evicts them
    afterward.
    """

    def __init__(self, cluster: LocalCluster, stack: ExitStack, blocks: int, size: int) -> None:
        self.blocks = [os.urandom(size) for _ in range(blocks)]
        self.local_client = stack.enter_context(
            pinfold.connect(cluster.endpoint, timeout_ms=60_000)
        )
        self.remote_client = stack.enter_context(
            pinfold.connect(cluster.endpoint, timeout_ms=60_000, make_wire=RemoteClientWire)
        )
        self.key_numbers = count()
        self.name = f"{blocks} x {size // KIB} KiB"
        self.stored_key = self.make_key()
        self.local_client.put_cache(self.stored_key, self.blocks, node="n1")
        self.buffer = bytearray(b"\1") * (blocks * size)

    def make_key(self) -> Key:
        return Key("bench", "m", self.name, Layout(), str(next(self.key_numbers)), len(self.blocks))

    def time_puts(self, connection: Any, groups: int) -> TimedInterval:
        keys = [self.make_key() for _ in range(groups)]
        remaining = iter(keys)
        timing = time_repeated_calls(
            lambda: connection.put_cache(next(remaining), self.blocks, node="n1"), groups
        )
        for key in keys:
            self.local_client.evict_cache(key)
        return timing

    def read_group_zero_copy(self) -> None:
        with self.local_client.view(self.stored_key) as view:
            assert len(view.data) == len(self.blocks)

    def time_moves(self, groups: int) -> TimedInterval:
        """Time moves of new groups, because repeated moves of one group are rate-limited."""
        keys = [self.make_key() for _ in range(groups)]
        for key in keys:
            self.local_client.put_cache(key, self.blocks, node="n1")
        started = perf_counter()
        for key in keys:
            moved = self.local_client.move_cache(key, "n2")
            assert self.local_client.await_settled(key, moved.move).outcome == "settled"
        elapsed_s = perf_counter() - started
        for key in keys:
            self.local_client.evict_cache(key)
        return TimedInterval(groups, elapsed_s)

    def compare_with_raw_tcp(
        self, raw_address: Any, size: RunSize, tcp_target_ratio: float, local_target_ratio: float
    ) -> list[Comparison]:
        groups = max(2, size.transfers * 16 * MIB // sum(map(len, self.blocks)) // 2)

        def compare_operation(
            name: str,
            call: Callable[[], object],
            target_ratio: float,
            work: Callable[[], TimedInterval] | None = None,
        ) -> Comparison:
            peer = MeasuredSystem(
                "raw TCP", VERIFIED, partial(time_raw_tcp, raw_address, self.blocks, groups)
            )
            ours = MeasuredSystem(
                "pinfold", VERIFIED, work or partial(time_repeated_calls, call, groups)
            )
            return compare_systems(f"{self.name}: {name}", ours, peer, size.rounds, target_ratio)

        return [
            compare_operation(
                "get over TCP",
                lambda: self.remote_client.get_cache(self.stored_key),
                tcp_target_ratio,
            ),
            compare_operation(
                "put over TCP",
                int,
                tcp_target_ratio,
                partial(self.time_puts, self.remote_client, groups),
            ),
            compare_operation(
                "get_into, shared memory",
                lambda: self.local_client.get_into(self.stored_key, self.buffer),
                local_target_ratio,
            ),
            compare_operation(
                "view, shared memory", self.read_group_zero_copy, 2.0 if local_target_ratio else 0.0
            ),
            compare_operation(
                "put, Unix socket", int, 0.0, partial(self.time_puts, self.local_client, groups)
            ),
            compare_operation(
                "move from node to node", int, tcp_target_ratio, partial(self.time_moves, groups)
            ),
        ]


def compare_with_mooncake(
    benchmark: GroupBenchmark, mooncake: peers.MooncakeGroupClient | None, size: RunSize
) -> list[Comparison]:
    """Compare batched gets and puts with Mooncake Store: one key per block, both over TCP."""
    groups, numbers = max(2, size.transfers // 8), count()

    def compare_operation(
        name: str,
        target_ratio: float,
        time_pinfold: Callable[[], TimedInterval],
        mooncake_call: Callable[[peers.MooncakeGroupClient], None],
    ) -> Comparison:
        peer = (
            MeasuredSystem(
                "Mooncake",
                UNVERIFIED,
                lambda: time_repeated_calls(lambda: mooncake_call(mooncake), groups),
            )
            if mooncake
            else None
        )
        return compare_systems(
            f"{benchmark.name}: {name}",
            MeasuredSystem("pinfold", VERIFIED, time_pinfold),
            peer,
            size.rounds,
            target_ratio,
        )

    if mooncake:
        mooncake.put("there")

    def put_chunks() -> list[Key]:
        keys = [
            Key("bench", "m", "chunks", Layout(), str(next(numbers)), 1) for _ in benchmark.blocks
        ]
        results = benchmark.remote_client.put_many(
            [(key, [block]) for key, block in zip(keys, benchmark.blocks, strict=True)], node="n2"
        )
        assert not any(isinstance(each, Exception) for each in results)
        return keys

    def get_chunks() -> None:
        assert len(benchmark.remote_client.load_prefix(stored_keys, buffers)) == len(stored_keys)

    stored_keys, buffers = put_chunks(), list(map(bytearray, benchmark.blocks))
    return [
        compare_operation(
            "batched get_into over TCP",
            0.0,
            partial(time_repeated_calls, get_chunks, groups),
            lambda store: store.get("there"),
        ),
        compare_operation(
            "batched put over TCP",
            0.0,
            partial(time_repeated_calls, put_chunks, groups),
            lambda store: store.put(str(next(numbers))),
        ),
    ]


def compare_reads_during_moves(
    cluster: LocalCluster, stack: ExitStack, size: RunSize
) -> Comparison:
    """Time small TCP reads from a node while its other groups migrate, as in a drain."""
    benchmark = GroupBenchmark(cluster, stack, 8, MIB)
    small_key = Key("bench", "m", "small", Layout(), "", 1)
    benchmark.local_client.put_cache(small_key, [os.urandom(64 * KIB)], node="n1")
    time_reads = make_timed_loop(lambda: benchmark.remote_client.get_cache(small_key), size.slice_s)

    def read_during_moves() -> TimedInterval:
        keys = [benchmark.make_key() for _ in range(int(200 * size.slice_s))]
        for key in keys:
            benchmark.local_client.put_cache(key, benchmark.blocks, node="n1")
        moves = benchmark.local_client.batch([Move(group_id(key), NodeName("n2")) for key in keys])
        timing = time_reads()
        for key, moved in zip(keys, moves, strict=True):
            assert isinstance(moved, MoveAccepted)
            assert benchmark.local_client.await_settled(key, moved.move).outcome == "settled"
            benchmark.local_client.evict_cache(key)
        return timing

    name = "64 KiB read during migrations, against an idle node"
    return compare_systems(
        name,
        MeasuredSystem("busy node", "", read_during_moves),
        MeasuredSystem("idle node", "", time_reads),
        size.rounds,
        0.33,
    )


def run(size: RunSize) -> SectionResult:
    congestion = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    result = SectionResult(f"One call at a time; loopback TCP ({congestion}), xxh3 checksums.")
    parent_pipe, child_pipe = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(
        target=serve_raw_tcp, args=(child_pipe,), daemon=True
    )
    process.start()
    raw_address = parent_pipe.recv()
    with TemporaryDirectory(prefix="pinfold-bench-") as folder, ExitStack() as stack:
        cluster = stack.enter_context(
            LocalCluster(ClusterOptions(("n1", "n2"), Path(folder), SETTINGS, stores=()))
        )
        sleep(PREFAULT_S)
        for blocks, block_size, tcp_bar, local_bar in SHAPES:
            benchmark = GroupBenchmark(cluster, stack, blocks, block_size)
            result.lines += benchmark.compare_with_raw_tcp(raw_address, size, tcp_bar, local_bar)
            if local_bar:
                mooncake = peers.start_peer_if_installed(
                    stack, peers.start_mooncake(blocks, block_size, MOONCAKE_BYTES), result.missing
                )
                result.lines += compare_with_mooncake(benchmark, mooncake, size)
        result.lines.append(compare_reads_during_moves(cluster, stack, size))
    process.kill()
    process.join()
    return result
