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
from benchmarks.cache_rate import BLOCK, PRELOADED_KEYS, SETTINGS, make_key
from benchmarks.measure import (
    MeasuredSystem,
    RunSize,
    SectionResult,
    TimedInterval,
    compare_systems,
)
from pinfold.core.answers import BatchAnswer, Pinned, Released
from pinfold.core.commands import Batch, Body, Command, OpenSession, Pin, Unpin
from pinfold.core.ids import HoldId, Peer, SessionId, group_id
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.zmq import ClientWire

CLIENT = Peer("client/bench")
LEASE_MS = 60_000
RESPONSE_TIMEOUT_MS = 10_000
CASES = (
    ("1 in flight", (1, 1), (1, 1), 0.7),
    ("64 in flight", (64, 1), (64, 1), 1.2),
    ("256 in flight", (256, 1), (256, 1), 1.5),
    ("256, pinfold in batches of 32", (8, 32), (256, 1), 3.0),
    ("256, both in batches of 32", (8, 32), (8, 32), 0.0),
)
"""The cases to measure: (name, pinfold's load, etcd's load, target ratio of their rates).

A load is (messages in flight, commands per message).
"""

PROMISES = {1: "synced to its log", 32: "synced to its log, one transaction per batch"}


class PinSession:
    """A directory session that pins groups in rotation, and unpins each as soon as its pin is
    granted.
    """

    def __init__(self, wire: ClientWire, directory: str) -> None:
        self.wire, self.directory, self.sequence = wire, Peer(directory), 0
        self.groups = deque([group_id(make_key(number)) for number in range(PRELOADED_KEYS)])
        self.holds: deque[HoldId] = deque()
        wire.send(self.directory, OpenSession(CLIENT, "bench", lease_ms=LEASE_MS))
        self.session: SessionId = self.receive_responses()[0].answer.session

    def receive_responses(self) -> list:
        messages = [message for _, message in self.wire.poll(RESPONSE_TIMEOUT_MS)]
        if not messages:
            raise TimeoutError(
                f"no response from the directory in {RESPONSE_TIMEOUT_MS} ms: "
                f"{self.wire.take_problems()}"
            )
        return messages

    def next_command(self) -> Body:
        if self.holds:
            return Unpin(self.holds.popleft())
        self.groups.rotate()
        return Pin(self.groups[0])

    def time_commands(self, in_flight: int, batch: int, seconds: float) -> TimedInterval:
        sent_ns: dict[int, int] = {}
        latencies_ns: list[int] = []
        started = perf_counter()
        while True:
            while len(sent_ns) < in_flight and perf_counter() - started < seconds:
                self.sequence += 1
                body = (
                    self.next_command()
                    if batch == 1
                    else Batch(tuple([self.next_command() for _ in range(batch)]))
                )
                low = next(iter(sent_ns), self.sequence)
                sent_ns[self.sequence] = perf_counter_ns()
                self.wire.send(
                    self.directory, Command(CLIENT, self.session, self.sequence, low, body)
                )
            if not sent_ns:
                return TimedInterval(
                    len(latencies_ns) * batch, perf_counter() - started, latencies_ns
                )
            for message in self.receive_responses():
                latencies_ns.append(perf_counter_ns() - sent_ns.pop(message.sequence))
                for response in (
                    message.answer.items
                    if isinstance(message.answer, BatchAnswer)
                    else (message.answer,)
                ):
                    assert isinstance(response, Pinned | Released), response
                    if isinstance(response, Pinned):
                        self.holds.append(response.hold)


def time_etcd_puts(
    etcd: peers.EtcdClient, in_flight: int, batch: int, seconds: float
) -> TimedInterval:
    """Time `in_flight` concurrent tasks that each overwrite their own etcd keys repeatedly."""
    client, latencies_ns = etcd.client, list[int]()

    async def write_keys(task: int) -> None:
        keys = [b"%d/%d" % (task, number) for number in range(batch)]
        while perf_counter() - started < seconds:
            start = perf_counter_ns()
            if batch == 1:
                await client.put(keys[0], b"v" * 64)
            else:
                await client.transaction(
                    [], [client.transactions.put(key, b"v" * 64) for key in keys], []
                )
            latencies_ns.append(perf_counter_ns() - start)

    async def run_writers() -> None:
        await asyncio.gather(*map(write_keys, range(in_flight)))

    started = perf_counter()
    etcd.runner.run(run_writers())
    return TimedInterval(len(latencies_ns) * batch, perf_counter() - started, latencies_ns)


def run(size: RunSize) -> SectionResult:
    result = SectionResult(
        "One client process; pinfold without the client library, etcd (one member) through aetcd."
    )
    with TemporaryDirectory(prefix="pinfold-bench-") as folder, ExitStack() as stack:
        etcd = peers.start_peer_if_installed(
            stack, peers.start_etcd(Path(folder, "etcd")), result.missing
        )
        cluster = stack.enter_context(
            LocalCluster(ClusterOptions(("n1",), Path(folder, "pinfold"), SETTINGS, stores=()))
        )
        with pinfold.connect(cluster.endpoint) as cache:
            cache.put_many([(make_key(number), [BLOCK]) for number in range(PRELOADED_KEYS)])
        session = PinSession(stack.enter_context(ClientWire(CLIENT)), cluster.endpoint)
        for name, pinfold_load, etcd_load, bar in CASES:
            promise = "validated, applied exactly once, synced"
            ours = MeasuredSystem(
                "pinfold", promise, partial(session.time_commands, *pinfold_load, size.slice_s)
            )
            peer = etcd and MeasuredSystem(
                "etcd",
                PROMISES[etcd_load[1]],
                partial(time_etcd_puts, etcd, *etcd_load, size.slice_s),
            )
            result.lines.append(compare_systems(name, ours, peer, size.rounds, bar))
    return result
