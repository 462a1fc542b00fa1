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
from benchmarks.measure import Found, Line, Side, Size, Slice, calls, compare
from pinfold.core.answers import MoveAccepted
from pinfold.core.commands import Move
from pinfold.core.ids import Key, Layout, NodeName, group_id
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.zmq import ClientWire

KIB, MIB = 1 << 10, 1 << 20
SHAPES = ((32, 2 * MIB, 0.7, 1.5), (64, 64 * KIB, 0.5, 0.0))
"""Blocks per group, block size, and the target ratios over TCP and over shared memory."""
VALUES = {"node.dram": "3GiB", "node.ssd": "0B", "node.group": "64MiB"}
MOONCAKE_BYTES = 4 << 30
TAKES_S = 4
"""Time for the nodes to fault in their memory before measuring starts."""
VERIFIED = "checksummed at both ends"
AS_THEY_CAME = "no checksums"


class FarWire(ClientWire):
    """A client transport that ignores Unix sockets, as if the client were on another host."""

    def _open_direct_socket(self, link: Any, dealer: Any, name: str) -> None:
        super()._open_direct_socket(link, dealer, " " + name.partition(" ")[2])


def serve_raw(pipe: Connection) -> None:
    """Run the raw TCP baseline: receive blocks, verify their checksums and acknowledge.

    The buffer's pages are faulted in before timing starts.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        pipe.send(listener.getsockname())
        while True:
            connection, _ = listener.accept()
            with connection:
                head = connection.recv(16, socket.MSG_WAITALL)
                if not head:
                    return
                blocks, size = int.from_bytes(head[:8], "big"), int.from_bytes(head[8:], "big")
                target = memoryview(bytearray(b"\1") * (blocks * size))
                views = [target[at : at + size] for at in range(0, len(target), size)]
                connection.sendall(b"1")  # the buffer is ready: timing starts now
                while connection.recv(1):
                    found = b""
                    for view in views:
                        connection.recv_into(view, size, socket.MSG_WAITALL)
                        found += xxh3_64_digest(view)
                    connection.sendall(
                        b"1" if found == connection.recv(len(found), socket.MSG_WAITALL) else b"0"
                    )


def over_raw(address: Any, blocks: list[bytes], groups: int) -> Slice:
    with socket.create_connection(address) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(len(blocks).to_bytes(8, "big") + len(blocks[0]).to_bytes(8, "big"))
        connection.recv(1)
        begun = perf_counter()
        for _ in range(groups):
            connection.sendall(b"1", socket.MSG_MORE)
            sums = b""
            for block in blocks:
                sums += xxh3_64_digest(block)
                connection.sendall(block, socket.MSG_MORE)
            connection.sendall(sums)
            assert connection.recv(1) == b"1"
        return Slice(groups, perf_counter() - begun)


def repeated(call: Callable[[], object], groups: int) -> Slice:
    begun = perf_counter()
    for _ in range(groups):
        call()
    return Slice(groups, perf_counter() - begun)


class Bytes:
    """The reads, puts and moves of groups with one block count and block size.

    Reads use one existing group. Each slice of puts writes new groups and then evicts them.
    """

    def __init__(self, cluster: LocalCluster, stack: ExitStack, blocks: int, size: int) -> None:
        self.blocks = [os.urandom(size) for _ in range(blocks)]
        self.near = stack.enter_context(pinfold.connect(cluster.endpoint, timeout_ms=60_000))
        self.far = stack.enter_context(
            pinfold.connect(cluster.endpoint, timeout_ms=60_000, make_wire=FarWire)
        )
        self.numbers = count()
        self.name = f"{blocks} x {size // KIB} KiB"
        self.there = self.key()
        self.near.put_cache(self.there, self.blocks, node="n1")
        self.buffer = bytearray(b"\1") * (blocks * size)

    def key(self) -> Key:
        return Key("bench", "m", self.name, Layout(), str(next(self.numbers)), len(self.blocks))

    def puts(self, connection: Any, groups: int) -> Slice:
        keys = [self.key() for _ in range(groups)]
        left = iter(keys)
        done = repeated(lambda: connection.put_cache(next(left), self.blocks, node="n1"), groups)
        for key in keys:
            self.near.evict_cache(key)
        return done

    def look(self) -> None:
        with self.near.view(self.there) as got:
            assert len(got.data) == len(self.blocks)

    def moves(self, groups: int) -> Slice:
        """Time moves of new groups, because repeated moves of one group are rate-limited."""
        keys = [self.key() for _ in range(groups)]
        for key in keys:
            self.near.put_cache(key, self.blocks, node="n1")
        begun = perf_counter()
        for key in keys:
            moved = self.near.move_cache(key, "n2")
            assert self.near.await_settled(key, moved.move).outcome == "settled"
        spent = perf_counter() - begun
        for key in keys:
            self.near.evict_cache(key)
        return Slice(groups, spent)

    def lines(self, raw: Any, size: Size, far: float, near: float) -> list[Line]:
        groups = max(2, size.transfers * 16 * MIB // sum(map(len, self.blocks)) // 2)

        def line(
            name: str,
            call: Callable[[], object],
            bar: float,
            work: Callable[[], Slice] | None = None,
        ) -> Line:
            peer = Side("raw TCP", VERIFIED, partial(over_raw, raw, self.blocks, groups))
            ours = Side("pinfold", VERIFIED, work or partial(repeated, call, groups))
            return compare(f"{self.name}: {name}", ours, peer, size.rounds, bar)

        return [
            line("get over TCP", lambda: self.far.get_cache(self.there), far),
            line("put over TCP", int, far, partial(self.puts, self.far, groups)),
            line(
                "get_into, shared memory", lambda: self.near.get_into(self.there, self.buffer), near
            ),
            line("view, shared memory", self.look, 2.0 if near else 0.0),
            line("put, Unix socket", int, 0.0, partial(self.puts, self.near, groups)),
            line("move from node to node", int, far, partial(self.moves, groups)),
        ]


def beside_mooncake(group: Bytes, mooncake: peers.Mooncake | None, size: Size) -> list[Line]:
    """Compare batched gets and puts with Mooncake Store: one key per block, both over TCP."""
    groups, numbers = max(2, size.transfers // 8), count()

    def line(
        name: str, bar: float, ours: Callable[[], Slice], theirs: Callable[[peers.Mooncake], None]
    ) -> Line:
        peer = (
            Side("Mooncake", AS_THEY_CAME, lambda: repeated(lambda: theirs(mooncake), groups))
            if mooncake
            else None
        )
        return compare(
            f"{group.name}: {name}", Side("pinfold", VERIFIED, ours), peer, size.rounds, bar
        )

    if mooncake:
        mooncake.put("there")

    def put() -> list[Key]:
        keys = [Key("bench", "m", "chunks", Layout(), str(next(numbers)), 1) for _ in group.blocks]
        done = group.far.put_many(
            [(key, [block]) for key, block in zip(keys, group.blocks, strict=True)], node="n2"
        )
        assert not any(isinstance(each, Exception) for each in done)
        return keys

    def get() -> None:
        assert len(group.far.load_prefix(there, buffers)) == len(there)

    there, buffers = put(), list(map(bytearray, group.blocks))
    return [
        line(
            "batched get_into over TCP",
            0.0,
            partial(repeated, get, groups),
            lambda store: store.get("there"),
        ),
        line(
            "batched put over TCP",
            0.0,
            partial(repeated, put, groups),
            lambda store: store.put(str(next(numbers))),
        ),
    ]


def beside_moves(cluster: LocalCluster, stack: ExitStack, size: Size) -> Line:
    """Time small TCP reads from a node while its other groups migrate, as in a drain."""
    groups = Bytes(cluster, stack, 8, MIB)
    small = Key("bench", "m", "small", Layout(), "", 1)
    groups.near.put_cache(small, [os.urandom(64 * KIB)], node="n1")
    reads = calls(lambda: groups.far.get_cache(small), size.slice_s)

    def busy() -> Slice:
        keys = [groups.key() for _ in range(int(200 * size.slice_s))]
        for key in keys:
            groups.near.put_cache(key, groups.blocks, node="n1")
        moves = groups.near.batch([Move(group_id(key), NodeName("n2")) for key in keys])
        done = reads()
        for key, moved in zip(keys, moves, strict=True):
            assert isinstance(moved, MoveAccepted)
            assert groups.near.await_settled(key, moved.move).outcome == "settled"
            groups.near.evict_cache(key)
        return done

    name = "64 KiB read during migrations, against an idle node"
    return compare(
        name, Side("busy node", "", busy), Side("idle node", "", reads), size.rounds, 0.33
    )


def run(size: Size) -> Found:
    congestion = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    found = Found(f"One call at a time; loopback TCP ({congestion}), xxh3 checksums.")
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(
        target=serve_raw, args=(theirs,), daemon=True
    )
    process.start()
    raw = ours.recv()
    with TemporaryDirectory(prefix="pinfold-bench-") as folder, ExitStack() as stack:
        cluster = stack.enter_context(
            LocalCluster(ClusterOptions(("n1", "n2"), Path(folder), VALUES, stores=()))
        )
        sleep(TAKES_S)
        for blocks, each, far, near in SHAPES:
            group = Bytes(cluster, stack, blocks, each)
            found.lines += group.lines(raw, size, far, near)
            if near:
                mooncake = peers.enter(
                    stack, peers.mooncake(blocks, each, MOONCAKE_BYTES), found.missing
                )
                found.lines += beside_mooncake(group, mooncake, size)
        found.lines.append(beside_moves(cluster, stack, size))
    process.kill()
    process.join()
    return found
