"""The CPU time of a node's steps while its storage refuses few, and very many, deletions."""

from __future__ import annotations

import time
from collections import deque
from enum import Enum
from statistics import median
from typing import Any

from benchmarks.measure import RunSize, SectionResult, Table, format_figure, measure_in_turns
from pinfold.core import events, orders
from pinfold.core.commands import Spec
from pinfold.core.effects import ReleaseInstance
from pinfold.core.ids import CopyId, Key, Layout, NodeName, Peer, Reason, Tier, group_id
from pinfold.core.node import Node
from pinfold.core.node.state import NodeConfig, TierRoom

FEW = 1_000
MANY = 100_000
RATIO_MAX = 2.0
ROUND_MS = 20_000
"""Two of the longest pauses between retries."""
NODE = NodeName("n1")
STORE = NodeName("shared")
KEY = Key("tenant", "model", "1", Layout(), "prefix", 1)
SPEC = Spec(group_id(KEY), KEY, (1,))


class Fault(Enum):
    READ_ONLY_DISK = "Read-only disk"
    HUNG_DISK = "Hung disk"
    READ_ONLY_STORE = "Read-only shared store"


class PurgedNode:
    """A node state machine that was ordered to delete `count` copies during a fault."""

    def __init__(self, fault: Fault, count: int) -> None:
        tiers = (TierRoom(Tier.DRAM, 64), TierRoom(Tier.SSD, MANY, slab=False))
        # An inventory's steps have a fixed size, but a larger node has more of them.
        config = NodeConfig(
            NODE, Peer("node"), (Peer("directory"),), tiers, (STORE,), inventory_ms=2**40
        )
        self.node = Node(config, "boot")
        self.fault = fault
        self.now = 1
        self.alarm = 1
        self.steps = 0
        self.running: deque[ReleaseInstance] = deque()
        copies = [CopyId(0, revision, 0) for revision in range(1, count + 1)]
        is_local = fault is not Fault.READ_ONLY_STORE
        if is_local:
            for copy in copies:
                self.step(events.InstanceFound(copy, SPEC, b"manifest", Tier.SSD))
            self.step(events.WritabilityChanged(Tier.SSD, is_writable=False))
        self.step(events.Tick())
        self.step(orders.Registered(0, 1, NODE, "boot", 1, 3_000))
        for number, copy in enumerate(copies, 1):
            body = orders.Free(copy) if is_local else orders.FreeObject(copy, STORE)
            self.step(orders.Order(0, 1, 1, number, body))
            self.refuse_deletions()
        self.advance(2 * ROUND_MS)  # the first inventory ends, and the retries slow down
        assert len(self.node.state.copies) == count

    def step(self, event: Any) -> None:
        ready = self.node.step(event, self.now)
        self.steps += 1
        self.alarm = ready.alarm or self.now
        self.running += [work for work in ready.transfer if isinstance(work, ReleaseInstance)]

    def refuse_deletions(self) -> None:
        while self.running and self.fault is not Fault.HUNG_DISK:
            work = self.running.popleft()
            self.step(events.WorkFailed(work.job, work.instance.copy, Reason.FAILED))

    def advance(self, duration_ms: int) -> None:
        end_ms = self.now + duration_ms
        while self.alarm <= end_ms:
            self.now = max(self.now, self.alarm)
            self.step(events.Tick())
            self.refuse_deletions()
        self.now = end_ms

    def measure_step_us(self) -> float:
        self.steps = 0
        started_s = time.process_time()
        self.advance(10 * ROUND_MS)
        return (time.process_time() - started_s) / self.steps * 1e6


def run(size: RunSize) -> SectionResult:
    rows = []
    failures = []
    for fault in Fault:
        nodes = [PurgedNode(fault, count) for count in (FEW, MANY)]
        rounds = measure_in_turns([node.measure_step_us for node in nodes], size.rounds)
        few_us, many_us = map(median, zip(*rounds, strict=True))
        ratio = many_us / few_us
        rows.append((fault.value, *map(format_figure, (few_us, many_us, ratio))))
        if ratio > RATIO_MAX:
            failures.append(f"{fault.value}: a step costs {ratio:.1f} times as much")
    head = ("Fault", f"{FEW:,} deletions", f"{MANY:,} deletions", "Ratio")
    return SectionResult(
        "The heartbeats, retries and failures of one node state machine, without inventories or "
        f"I/O; medians of {size.rounds} interleaved rounds.",
        tables=[Table("CPU time per step, in µs", head, rows)],
        failures=failures,
    )
