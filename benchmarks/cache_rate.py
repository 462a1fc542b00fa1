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
from benchmarks.bytes_rate import RemoteClientWire
from benchmarks.measure import (
    Comparison,
    MeasuredSystem,
    RunSize,
    SectionResult,
    compare_systems,
    make_timed_loop,
)
from pinfold.core.client.calls import GotGroup, PutDone
from pinfold.core.ids import Key, Layout
from pinfold.processes.cluster import ClusterOptions, LocalCluster

BLOCK = os.urandom(4_096)
PRELOADED_KEYS = 256
BATCH_SIZE = 32
TAIL_BAR = 2.0
SETTINGS = {"node.dram": "512MiB", "node.ssd": "0B"}
"""Enough DRAM for all puts of a run, so that no group is evicted or demoted."""

VERIFIED = "verified against the writer's checksums"
UNVERIFIED = "TCP, no checksums"
SYNCED = "metadata synced to disk, bytes verified in DRAM"
IN_MEMORY = "metadata and bytes in memory"


def make_key(number: int) -> Key:
    return Key("bench", "m", "r", Layout(), str(number), 1)


class RedisComparison:
    """Runs the same operations on pinfold and Redis. `redis` is None if Redis is not installed."""

    def __init__(self, size: RunSize, endpoint: str, redis: Any, stack: ExitStack) -> None:
        self.size, self.redis = size, redis
        self.local_client = stack.enter_context(pinfold.connect(endpoint))
        # This client caches only one route, so every read needs a lookup in the directory, as if
        # another client had just written the group.
        self.lookup_client = stack.enter_context(
            pinfold.connect(endpoint, routes_max=1, make_wire=RemoteClientWire)
        )
        self.remote_client = stack.enter_context(
            pinfold.connect(endpoint, make_wire=RemoteClientWire)
        )
        self.new_numbers = count(PRELOADED_KEYS)
        self.preloaded = [make_key(number) for number in range(PRELOADED_KEYS)]
        self.put_many(self.preloaded)
        if redis:
            redis.mset({str(number): BLOCK for number in range(PRELOADED_KEYS)})

    def put(self) -> None:
        assert self.local_client.put_cache(make_key(next(self.new_numbers)), [BLOCK]).created

    def put_many(self, keys: list[Key]) -> None:
        results = self.local_client.put_many([(each, [BLOCK]) for each in keys])
        assert all(isinstance(each, PutDone) for each in results), results

    def get_many(self, connection: pinfold.Connection, keys: list[Key]) -> None:
        results = connection.get_many(keys)
        assert all(isinstance(each, GotGroup) for each in results), results

    def compare_operation(
        self,
        name: str,
        target_ratio: float,
        pinfold_call: Callable[[], object],
        pinfold_guarantee: str,
        redis_call: Callable[[], object],
        redis_guarantee: str,
        operations_per_call: int = 1,
    ) -> Comparison:
        seconds = self.size.slice_s
        peer = (
            MeasuredSystem(
                "Redis", redis_guarantee, make_timed_loop(redis_call, seconds, operations_per_call)
            )
            if self.redis
            else None
        )
        comparison = compare_systems(
            name,
            MeasuredSystem(
                "pinfold",
                pinfold_guarantee,
                make_timed_loop(pinfold_call, seconds, operations_per_call),
            ),
            peer,
            self.size.rounds,
            target_ratio,
        )
        comparison.tail_bar = TAIL_BAR
        return comparison

    def compare_with_durable_metadata(self) -> list[Comparison]:
        keys, names, redis = (
            cycle(self.preloaded),
            cycle(map(str, range(PRELOADED_KEYS))),
            self.redis,
        )
        batches = cycle(
            [
                self.preloaded[start : start + BATCH_SIZE]
                for start in range(0, PRELOADED_KEYS, BATCH_SIZE)
            ]
        )
        redis_promise = "key and bytes synced to disk"

        def compare_get(
            name: str, target_ratio: float, connection: pinfold.Connection
        ) -> Comparison:
            return self.compare_operation(
                f"get, {name}",
                target_ratio,
                lambda: connection.get_cache(next(keys)),
                VERIFIED,
                lambda: redis.get(next(names)),
                UNVERIFIED,
            )

        def compare_batched_get(
            name: str, target_ratio: float, connection: pinfold.Connection
        ) -> Comparison:
            return self.compare_operation(
                f"get, batch of {BATCH_SIZE}, {name}",
                target_ratio,
                lambda: self.get_many(connection, next(batches)),
                VERIFIED,
                lambda: redis.mget(list(islice(names, BATCH_SIZE))),
                UNVERIFIED,
                BATCH_SIZE,
            )

        return [
            compare_get("shared memory", 0.4, self.local_client),
            compare_get("TCP, known location", 0.0, self.remote_client),
            compare_get("TCP, with lookup", 0.0, self.lookup_client),
            compare_batched_get("shared memory", 0.15, self.local_client),
            compare_batched_get("TCP", 0.0, self.remote_client),
            self.compare_operation(
                "put",
                0.0,
                self.put,
                SYNCED,
                lambda: redis.set(next(self.new_numbers), BLOCK),
                redis_promise,
            ),
            self.compare_operation(
                f"put, batch of {BATCH_SIZE}",
                0.1,
                lambda: self.put_many(
                    [make_key(next(self.new_numbers)) for _ in range(BATCH_SIZE)]
                ),
                SYNCED,
                lambda: redis.mset(dict.fromkeys(islice(self.new_numbers, BATCH_SIZE), BLOCK)),
                redis_promise,
                BATCH_SIZE,
            ),
        ]

    def compare_with_in_memory_metadata(self) -> list[Comparison]:
        redis_promise = "no persistence"
        return [
            self.compare_operation(
                "put, memory metadata",
                0.0,
                self.put,
                IN_MEMORY,
                lambda: self.redis.set(next(self.new_numbers), BLOCK),
                redis_promise,
            )
        ]


def run(size: RunSize) -> SectionResult:
    result = SectionResult(
        "One client; groups of one block of 4 KiB; Redis through redis-py with hiredis, MGET and "
        "MSET."
    )
    for store, durable, run_comparisons in (
        ("lmdb", True, RedisComparison.compare_with_durable_metadata),
        ("memory", False, RedisComparison.compare_with_in_memory_metadata),
    ):
        with TemporaryDirectory(prefix="pinfold-bench-") as folder, ExitStack() as stack:
            redis = peers.start_peer_if_installed(
                stack, peers.start_redis(Path(folder, "redis"), durable=durable), result.missing
            )
            options = ClusterOptions(
                ("n1",), Path(folder, "pinfold"), SETTINGS | {"directory.store": store}, stores=()
            )
            cluster = stack.enter_context(LocalCluster(options))
            result.lines += run_comparisons(RedisComparison(size, cluster.endpoint, redis, stack))
    result.missing = list(dict.fromkeys(result.missing))
    return result
