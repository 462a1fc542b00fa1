"""Tests of how a node's queues order traffic classes and tenants."""

from contextlib import closing
from threading import Event
from time import sleep
from types import SimpleNamespace

import pytest

from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core.commands import Spec
from pinfold.core.effects import CloneInstance, LoadBlocks, ReleaseInstance
from pinfold.core.ids import CopyId, Key, Layout, Tier
from pinfold.core.limits import PRIORITIES, TenantLimits
from pinfold.core.node import Node
from pinfold.core.node.state import Copy, OpKind, StorageOp
from pinfold.core.orders import HeartbeatSeen
from pinfold.core.reports import Condition
from pinfold.core.requests import Read, Write
from pinfold.loops.flow_control import FlowControl
from pinfold.loops.isolation import TenantIsolation
from pinfold.settings.sources import load
from tests.support.executor_harness import at, settle, ssd_store

MIB = 2**20
HIGH, NORMAL, LOW = COPIES = [CopyId(0, number, 0) for number in (1, 2, 3)]


@pytest.fixture
def node():
    node = Node(load({"node.name": "n1"}).settings.node_config("n1"), "boot")
    for copy, tenant in zip(COPIES, PRIORITIES, strict=True):
        node.state.copies[copy] = Copy(
            copy, Spec(b"", Key(tenant, "m", "r", Layout(), "p", 1), (MIB,)), Condition.VERIFIED, ()
        )
    return node


@pytest.fixture
def isolation(node):
    isolation = TenantIsolation(node, print)
    isolation.update_limits(
        HeartbeatSeen(
            0,
            1,
            1,
            False,
            limits=tuple(TenantLimits(name, MIB, priority=name) for name in PRIORITIES),
        )
    )
    return isolation


def test_background_requests_go_by_class_one_slice_at_a_time_until_overdue(isolation):
    """Each call serves one slice, in class order, until the remaining requests are overdue."""
    requests = [
        Read("a", "1", LOW, (0,)),
        Read("n2", "2", HIGH, (0,), True),
        *[Write("a", "3", LOW, (0,), (0,))] * 2,
    ]
    assert all(isolation.try_defer("a", request, 0) for request in reversed(requests))
    served = [[request.token for _, request in isolation.take_deferred(now)] for now in (1, 2, 550)]
    assert served == [["1"], ["2"], ["3", "3"]]


def test_only_a_tenants_own_reads_use_its_limit(isolation):
    fetch = Read("a", "t", LOW, (0,), patient=True)
    assert [
        isolation.try_admit_read("a", fetch, caller, 0) for caller in ("", "high", "low", "low", "")
    ] == [1, 1, 1, 0, 1]


def test_sockets_are_served_by_priority(node, isolation):
    intake = FlowControl(node, wire := SimpleNamespace(unsent_bytes=dict), None)
    intake.isolation = isolation
    for copy in reversed(COPIES):
        intake.enqueue_read(str(copy), Read(str(copy), "t", copy, (0,)))
    assert [read.copy for _, read in intake.admit_reads(0)] == COPIES
    for _ in range(2):
        intake.begin_iteration()
        taken = [
            bool(wire.sink("a", Write("a", "t", copy, (0,), (0,)), (MIB,), 0))
            for copy in (LOW, LOW, NORMAL)
        ]
        assert (taken, intake.has_paused_bulk) == ([True, False, True], True)


def test_storage_io_ranks_by_class_and_then_by_tenant(node, isolation):
    node.state.ops[1] = StorageOp(1, OpKind.LOAD, LOW, Tier.SSD, 0, client="a")
    node.state.ops[2] = StorageOp(2, OpKind.LOAD, LOW, Tier.SSD, 0, client="n2", low_priority=True)
    ssd, dram = at(LOW, Tier.SSD), at(LOW, Tier.DRAM)
    classes = (
        lambda spec: LoadBlocks(1, ssd, spec, (0,)),
        lambda spec: CloneInstance(3, ssd, dram, spec, b""),
        lambda spec: LoadBlocks(2, ssd, spec, (0,)),
        lambda spec: CloneInstance(4, dram, ssd, spec, b""),
    )
    found = [
        isolation.prioritize_io(make(copy.spec))
        for make in classes
        for copy in node.state.copies.values()
    ]
    assert found == [(delay, delay == 550) for delay in range(0, 551, 50)]


def test_workers_take_the_earliest_deadline_and_bulk_writes_wait_for_reads():
    disk, opened = MemoryTier(), Event()
    # A release shares the read queue, so this blocks the reads.
    disk.release = lambda _instance: opened.wait(20)
    with closing(ThreadedExecutor({Tier.SSD: disk}, workers=1)) as work:
        work.urgency = lambda job: (60_000 * job.job, job.job == 9)
        for job, copy in ((0, 10), (4, 11), (3, 12), (5, 13), (1, 13)):
            work.submit(ReleaseInstance(job, at(CopyId(0, copy, 0), Tier.SSD)))
        work.submit(ssd_store(9, 9))
        sleep(0.05)
        early = work.poll()
        opened.set()
        assert not early
        assert [done.job for done in settle(work, 6) if done.job != 9] == [0, 5, 1, 3, 4]
