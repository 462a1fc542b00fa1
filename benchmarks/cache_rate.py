"""One client's put and get rates for 4 KiB groups, against Redis through redis-py."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count, cycle, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pinfold
from benchmarks import peers
from benchmarks.bytes_rate import FarWire
from benchmarks.measure import Found, Line, Side, Size, calls, compare
from pinfold.core.client.calls import GotGroup, PutDone
from pinfold.core.ids import Key, Layout
from pinfold.processes.cluster import ClusterOptions, LocalCluster

BLOCK = os.urandom(4_096)
KNOWN = 256
AT_ONCE = 32
TAIL_BAR = 2.0
VALUES = {"node.dram": "512MiB", "node.ssd": "0B"}
"""Enough DRAM for all puts of a run, so that no group is evicted or demoted."""

VERIFIED = "verified against the writer's checksums"
AS_IT_CAME = "TCP, no checksums"
SYNCED = "metadata synced to disk, bytes verified in DRAM"
IN_MEMORY = "metadata and bytes in memory"


def key(number: int) -> Key:
    return Key("bench", "m", "r", Layout(), str(number), 1)


class Cache:
    """Runs the same operations on pinfold and Redis. `redis` is None if Redis is not installed."""

    def __init__(self, size: Size, endpoint: str, redis: Any, stack: ExitStack) -> None:
        self.size, self.redis = size, redis
        self.ours = stack.enter_context(pinfold.connect(endpoint))
        # This client caches only one route, so every read needs a lookup in the directory, as if
        # another client had just written the group.
        self.stranger = stack.enter_context(
            pinfold.connect(endpoint, routes_max=1, make_wire=FarWire)
        )
        self.far = stack.enter_context(pinfold.connect(endpoint, make_wire=FarWire))
        self.fresh = count(KNOWN)
        self.known = [key(number) for number in range(KNOWN)]
        self.put_many(self.known)
        if redis:
            redis.mset({str(number): BLOCK for number in range(KNOWN)})

    def put(self) -> None:
        assert self.ours.put_cache(key(next(self.fresh)), [BLOCK]).created

    def put_many(self, keys: list[Key]) -> None:
        done = self.ours.put_many([(one, [BLOCK]) for one in keys])
        assert all(isinstance(one, PutDone) for one in done), done

    def get_many(self, connection: pinfold.Connection, keys: list[Key]) -> None:
        got = connection.get_many(keys)
        assert all(isinstance(one, GotGroup) for one in got), got

    def line(
        self,
        name: str,
        bar: float,
        ours: Callable[[], object],
        promise: str,
        theirs: Callable[[], object],
        their_promise: str,
        each: int = 1,
    ) -> Line:
        seconds = self.size.slice_s
        peer = Side("Redis", their_promise, calls(theirs, seconds, each)) if self.redis else None
        line = compare(
            name, Side("pinfold", promise, calls(ours, seconds, each)), peer, self.size.rounds, bar
        )
        line.tail_bar = TAIL_BAR
        return line

    def on_disk(self) -> list[Line]:
        keys, names, redis = cycle(self.known), cycle(map(str, range(KNOWN))), self.redis
        some = cycle([self.known[at : at + AT_ONCE] for at in range(0, KNOWN, AT_ONCE)])
        both = "key and bytes synced to disk"

        def get(name: str, bar: float, connection: pinfold.Connection) -> Line:
            return self.line(
                f"get, {name}",
                bar,
                lambda: connection.get_cache(next(keys)),
                VERIFIED,
                lambda: redis.get(next(names)),
                AS_IT_CAME,
            )

        def get_many(name: str, bar: float, connection: pinfold.Connection) -> Line:
            return self.line(
                f"get, batch of {AT_ONCE}, {name}",
                bar,
                lambda: self.get_many(connection, next(some)),
                VERIFIED,
                lambda: redis.mget(list(islice(names, AT_ONCE))),
                AS_IT_CAME,
                AT_ONCE,
            )

        return [
            get("shared memory", 0.4, self.ours),
            get("TCP, known location", 0.0, self.far),
            get("TCP, with lookup", 0.0, self.stranger),
            get_many("shared memory", 0.15, self.ours),
            get_many("TCP", 0.0, self.far),
            self.line(
                "put", 0.0, self.put, SYNCED, lambda: redis.set(next(self.fresh), BLOCK), both
            ),
            self.line(
                f"put, batch of {AT_ONCE}",
                0.1,
                lambda: self.put_many([key(next(self.fresh)) for _ in range(AT_ONCE)]),
                SYNCED,
                lambda: redis.mset(dict.fromkeys(islice(self.fresh, AT_ONCE), BLOCK)),
                both,
                AT_ONCE,
            ),
        ]

    def in_memory(self) -> list[Line]:
        theirs = "no persistence"
        return [
            self.line(
                "put, memory metadata",
                0.0,
                self.put,
                IN_MEMORY,
                lambda: self.redis.set(next(self.fresh), BLOCK),
                theirs,
            )
        ]


def run(size: Size) -> Found:
    found = Found(
        "One client; groups of one block of 4 KiB; Redis through redis-py with hiredis, MGET and "
        "MSET."
    )
    for store, durable, lines in (
        ("lmdb", True, Cache.on_disk),
        ("memory", False, Cache.in_memory),
    ):
        with TemporaryDirectory(prefix="pinfold-bench-") as folder, ExitStack() as stack:
            redis = peers.enter(
                stack, peers.redis_server(Path(folder, "redis"), durable=durable), found.missing
            )
            options = ClusterOptions(
                ("n1",), Path(folder, "pinfold"), VALUES | {"directory.store": store}, stores=()
            )
            cluster = stack.enter_context(LocalCluster(options))
            found.lines += lines(Cache(size, cluster.endpoint, redis, stack))
    found.missing = list(dict.fromkeys(found.missing))
    return found
