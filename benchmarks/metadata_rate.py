"""The rate of durable directory commands from one pipelining client, against etcd puts.

Both systems acknowledge a request once it is on disk. The pinfold side sends the pins and unpins of
one session straight to the directory, without the client library.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter, perf_counter_ns

import pinfold
from benchmarks import peers
from benchmarks.cache_rate import BLOCK, KNOWN, VALUES, key
from benchmarks.measure import Found, Side, Size, Slice, compare
from pinfold.core.answers import BatchAnswer, Pinned, Released
from pinfold.core.commands import Batch, Body, Command, OpenSession, Pin, Unpin
from pinfold.core.ids import HoldId, Peer, SessionId, group_id
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.zmq import ClientWire

ME = Peer("client/bench")
LEASE_MS = 60_000
ANSWER_MS = 10_000
SHAPES = (
    ("1 in flight", (1, 1), (1, 1), 0.7),
    ("64 in flight", (64, 1), (64, 1), 1.2),
    ("256 in flight", (256, 1), (256, 1), 1.5),
    ("256, pinfold in batches of 32", (8, 32), (256, 1), 3.0),
    ("256, both in batches of 32", (8, 32), (8, 32), 0.0),
)
"""Name, (messages in flight, commands per message) for pinfold and for etcd, and target ratio."""

PROMISES = {1: "synced to its log", 32: "synced to its log, one transaction per batch"}


class Session:
    """A directory session that pins groups and releases each pin in the next possible message."""

    def __init__(self, wire: ClientWire, directory: str) -> None:
        self.wire, self.directory, self.sequence = wire, Peer(directory), 0
        self.groups = deque([group_id(key(number)) for number in range(KNOWN)])
        self.holds: deque[HoldId] = deque()
        wire.send(self.directory, OpenSession(ME, "bench", lease_ms=LEASE_MS))
        self.session: SessionId = self.hear()[0].answer.session

    def hear(self) -> list:
        heard = [message for _, message in self.wire.poll(ANSWER_MS)]
        if not heard:
            raise TimeoutError(
                f"no response from the directory in {ANSWER_MS} ms: {self.wire.take_problems()}"
            )
        return heard

    def next(self) -> Body:
        if self.holds:
            return Unpin(self.holds.popleft())
        self.groups.rotate()
        return Pin(self.groups[0])

    def work(self, flight: int, batch: int, seconds: float) -> Slice:
        under_way: dict[int, int] = {}
        took: list[int] = []
        begun = perf_counter()
        while True:
            while len(under_way) < flight and perf_counter() - begun < seconds:
                self.sequence += 1
                body = (
                    self.next() if batch == 1 else Batch(tuple([self.next() for _ in range(batch)]))
                )
                low = next(iter(under_way), self.sequence)
                under_way[self.sequence] = perf_counter_ns()
                self.wire.send(self.directory, Command(ME, self.session, self.sequence, low, body))
            if not under_way:
                return Slice(len(took) * batch, perf_counter() - begun, took)
            for message in self.hear():
                took.append(perf_counter_ns() - under_way.pop(message.sequence))
                for answer in (
                    message.answer.items
                    if isinstance(message.answer, BatchAnswer)
                    else (message.answer,)
                ):
                    assert isinstance(answer, Pinned | Released), answer
                    if isinstance(answer, Pinned):
                        self.holds.append(answer.hold)


def puts(etcd: peers.Etcd, flight: int, batch: int, seconds: float) -> Slice:
    """Time `in_flight` concurrent tasks that each overwrite their own etcd keys repeatedly."""
    client, took = etcd.client, list[int]()

    async def write(name: int) -> None:
        keys = [b"%d/%d" % (name, number) for number in range(batch)]
        while perf_counter() - begun < seconds:
            start = perf_counter_ns()
            if batch == 1:
                await client.put(keys[0], b"v" * 64)
            else:
                await client.transaction(
                    [], [client.transactions.put(key, b"v" * 64) for key in keys], []
                )
            took.append(perf_counter_ns() - start)

    async def all_of_them() -> None:
        await asyncio.gather(*map(write, range(flight)))

    begun = perf_counter()
    etcd.runner.run(all_of_them())
    return Slice(len(took) * batch, perf_counter() - begun, took)


def run(size: Size) -> Found:
    found = Found(
        "One client process; pinfold without the client library, etcd (one member) through aetcd."
    )
    with TemporaryDirectory(prefix="pinfold-bench-") as folder, ExitStack() as stack:
        etcd = peers.enter(stack, peers.etcd(Path(folder, "etcd")), found.missing)
        cluster = stack.enter_context(
            LocalCluster(ClusterOptions(("n1",), Path(folder, "pinfold"), VALUES, stores=()))
        )
        with pinfold.connect(cluster.endpoint) as cache:
            cache.put_many([(key(number), [BLOCK]) for number in range(KNOWN)])
        session = Session(stack.enter_context(ClientWire(ME)), cluster.endpoint)
        for name, own, theirs, bar in SHAPES:
            promise = "validated, applied exactly once, synced"
            ours = Side("pinfold", promise, partial(session.work, *own, size.slice_s))
            peer = etcd and Side(
                "etcd", PROMISES[theirs[1]], partial(puts, etcd, *theirs, size.slice_s)
            )
            found.lines.append(compare(name, ours, peer, size.rounds, bar))
    return found
