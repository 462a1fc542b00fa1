"""A node drops the reads whose callers have given up, wherever they wait."""

import io
from collections import deque
from contextlib import closing
from threading import Event
from types import SimpleNamespace

import pytest

import pinfold
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core import orders
from pinfold.core.effects import CloneInstance, LoadBlocks, ReleaseInstance
from pinfold.core.events import WorkFailed
from pinfold.core.ids import NO_COPY, CopyId, Reason, Tier
from pinfold.core.limits import TenantLimits
from pinfold.core.node.state import MovePurpose, OpKind, StorageOp
from pinfold.core.reports import Heartbeat, Part
from pinfold.core.requests import GIVEN_UP, QUEUED, NodeRefused, Read, Write
from pinfold.loops.logs import Log
from pinfold.loops.node.flow_control import FlowControl
from pinfold.loops.node.isolation import TenantIsolation
from pinfold.loops.node.late_reads import SWEEP_MS, ReadDeadlines
from pinfold.loops.node.loop import NodeLoop
from tests.support.executor_harness import make_tier_instance_of_copy, wait_for_completions
from tests.support.node_harness import (
    DIRECTORY,
    READER,
    STORE,
    NodeHarness,
    make_config,
    make_fetch,
    make_spec,
    manifest_of,
)
from tests.support.waiting import wait_until

COPIES = [CopyId(0, number, 0) for number in (1, 2, 3)]
RELAYED = CopyId(0, 9, 0)


class HungNode:
    """The host, transport and storage of a node loop. Its I/O never completes."""

    stop_reason = ""
    fds = ()

    def __init__(self, **config):
        self.harness = NodeHarness(make_config(dram=32, ssd=32, **config))
        self.harness.register()
        for copy in COPIES:
            self.harness.put(copy, str(copy), tier=Tier.SSD)
        self.harness.step(orders.Relay(0, RELAYED, STORE, make_spec("r"), manifest_of("r")))
        self.now_ms = 0
        self.inbox = []
        self.sent = []
        self.submitted = []
        self.log = io.StringIO()
        wire = SimpleNamespace(
            poll=self.take_inbox,
            send=lambda _, message: self.sent.append(message),
            unreachable=list,
            take_problems=list,
            unsent_bytes=dict,
            ready_fds=(),
        )
        self.storage = SimpleNamespace(
            submit=self.submitted.append, poll=list, fileno=int, abandoned_jobs=()
        )
        self.flow = FlowControl(self.harness.node, wire)
        self.loop = NodeLoop(
            self.harness.node,
            self,
            wire,
            self.storage,
            Log("node", stream=self.log),
            folders={},
            found=deque(),
            retry_unreadable=list.clear,
            flow_control=self.flow,
        )

    def clock_us(self):
        return self.now_ms * 1_000

    def on_readable(self, _ready):
        pass

    def take_inbox(self, *_):
        inbox, self.inbox = self.inbox, []
        return inbox

    def run(self, *messages, at_ms, source=READER):
        self.now_ms = at_ms
        self.inbox = [(source, message) for message in messages]
        self.loop.run_once()

    def list_refused(self):
        refused = [each for each in self.sent if type(each) is NodeRefused]
        return [each.token for each in refused if each.refusal.check != QUEUED]

    def list_abandoned(self):
        return [
            (type(work), (work.source if type(work) is CloneInstance else work.instance).copy)
            for work in self.submitted
            if work.job in self.storage.abandoned_jobs
        ]


def make_read(token, copy, left_ms):
    return Read(READER, token, copy, (0, 1), left_ms=left_ms)


@pytest.mark.parametrize("copy", [COPIES[0], RELAYED])
def test_queued_read_is_refused_once_its_caller_has_given_up(copy):
    node = HungNode(reads_max=1)
    times_ms = {"running": 5_000, "late": 1_000, "waiting": 1_500, "unlimited": 0}
    node.run(*[make_read(token, copy, left_ms) for token, left_ms in times_ms.items()], at_ms=0)
    node.run(at_ms=900)
    assert node.list_refused() == []
    node.run(at_ms=1_000)
    assert (node.list_refused(), node.flow.queued_reads) == (["late"], 2)


@pytest.mark.parametrize("limits", [{"requests_per_s": 1}, {"priority": "low"}])
def test_late_read_of_a_limited_tenant_never_starts(limits):
    node = HungNode(fetch_bytes=1)
    seen = orders.HeartbeatSeen(0, 1, 1, False, limits=(TenantLimits("t", **limits),))
    node.run(seen, at_ms=0, source=DIRECTORY)
    node.run(make_read("first", COPIES[0], 0), make_read("late", COPIES[1], 10), at_ms=0)
    node.run(at_ms=100)
    assert node.list_refused() == ["late"]
    node.run(at_ms=1_500)
    assert [work.instance.copy for work in node.submitted if type(work) is LoadBlocks] == COPIES[:1]


def test_io_is_abandoned_unless_another_read_needs_it():
    node = HungNode()
    alone, shared, awaited = COPIES
    late = [make_read(str(copy), copy, 1_000) for copy in (alone, shared, RELAYED)]
    node.run(*late, make_read("a", shared, 1_500), make_read("b", awaited, 1_500), at_ms=0)
    node.run(at_ms=900)
    assert node.list_abandoned() == []
    node.run(at_ms=1_000)
    assert set(node.list_abandoned()) == {
        (CloneInstance, alone),
        (LoadBlocks, alone),
        (LoadBlocks, shared),
        (LoadBlocks, RELAYED),
    }
    assert len(node.list_abandoned()) == 4


def test_withdrawn_read_is_abandoned_without_a_response():
    node = HungNode()
    node.run(make_read("read", COPIES[0], 60_000), at_ms=0)
    node.run(Read(READER, "read", NO_COPY, (), left_ms=GIVEN_UP), at_ms=100, source="other")
    assert node.list_abandoned() == []
    node.run(Read(READER, "read", NO_COPY, (), left_ms=GIVEN_UP), at_ms=200)
    assert (LoadBlocks, COPIES[0]) in node.list_abandoned()
    assert node.list_refused() == []


@pytest.mark.parametrize("is_resent", [False, True])
def test_read_outlasts_its_stream_only_if_it_is_sent_again(is_resent):
    node = HungNode()
    read = make_read("read", COPIES[0], 60_000)
    node.run(read, at_ms=0)
    node.loop._on_read_orphaned(READER, "read")
    node.run(*[read] * is_resent, at_ms=400)
    assert node.list_abandoned() == []
    node.run(at_ms=500)
    assert bool(node.list_abandoned()) is not is_resent


def test_dropped_reads_do_not_count_against_their_medium():
    node = HungNode(unreadable_limit_ms=0)
    node.run(*[make_read(str(copy), copy, 100) for copy in (*COPIES, RELAYED)], at_ms=0)
    node.run(at_ms=100)
    with closing(ThreadedExecutor({Tier.SSD: MemoryTier(), Tier.DRAM: MemoryTier()})) as executor:
        executor.abandoned_jobs = node.storage.abandoned_jobs
        for work in node.submitted:
            executor.submit(work)
        for completion in wait_for_completions(executor, len(node.submitted)):
            node.loop.step(completion)
    assert node.loop._detector.disk_errors == node.loop._detector.resource_errors == 0
    assert node.harness.node.state.copies.keys() == set(COPIES)
    node.run(at_ms=15_000)
    *_, heartbeat = [each for each in node.sent if type(each) is Heartbeat]
    assert not [each for each in heartbeat.symptoms if each.part in (Part.DISK, Part.STORE)]


@pytest.mark.parametrize(
    ("reason", "is_logged"), [(Reason.CANCELLED, False), (Reason.FAILED, True)]
)
def test_dropped_read_is_not_logged_as_a_failure(reason, is_logged):
    node = HungNode()
    node.run(make_read("read", COPIES[0], 100), at_ms=0)
    node.loop.step(WorkFailed(node.submitted[0].job, COPIES[0], reason))
    assert ("storage I/O failed" in node.log.getvalue()) is is_logged


def test_search_runs_at_intervals_and_only_while_a_read_has_a_deadline():
    deadlines = ReadDeadlines()
    state = SimpleNamespace(ops={})
    read = make_read("read", COPIES[0], 1_000)
    assert not deadlines.is_sweep_due(0)
    deadlines.note_arrival(READER, read, 0)
    deadlines.sweep(state, [(READER, read)], 0)
    assert not deadlines.is_sweep_due(SWEEP_MS - 1)
    assert deadlines.is_sweep_due(SWEEP_MS)
    deadlines.sweep(state, [], SWEEP_MS)
    assert not deadlines.is_sweep_due(60_000)


@pytest.mark.parametrize(
    ("source", "purpose", "kind", "is_abandoned"),
    [
        (Tier.SSD, MovePurpose.TIERING, OpKind.CLONE, True),
        (Tier.HBM, MovePurpose.TIERING, OpKind.CLONE, False),
        (Tier.SSD, MovePurpose.RECOVERY, OpKind.CLONE, False),
        (Tier.SSD, MovePurpose.TIERING, OpKind.RELEASE, False),
    ],
)
def test_late_read_abandons_only_the_promotion_of_its_file(source, purpose, kind, is_abandoned):
    copy = COPIES[0]
    load = StorageOp(1, OpKind.LOAD, copy, source, 0, client=READER, token="read")
    move = SimpleNamespace(copy=copy, source=source, target=Tier.DRAM, purpose=purpose)
    ops = {1: load, 2: StorageOp(2, kind, copy, Tier.DRAM, 0)}
    deadlines = ReadDeadlines()
    deadlines.note_arrival(READER, make_read("read", copy, 100), 0)
    _, jobs = deadlines.sweep(SimpleNamespace(ops=ops, moves={copy: move}), [], 100)
    assert jobs == ({1, 2} if is_abandoned else {1})


def test_background_work_keeps_its_order_without_a_dropped_read():
    isolation = TenantIsolation(HungNode().harness.node, print)
    isolation.tenant_limits = {"t": TenantLimits("t", priority="low")}
    reads = {at_ms: make_read(str(at_ms), COPIES[0], 0) for at_ms in (0, 2, 1)}
    write = Write(READER, "write", COPIES[0], (0,), (0,))
    for at_ms, request in (reads | {3: write}).items():
        assert isolation.try_defer_request(READER, request, at_ms)
    assert {read.token for _, read in isolation.iter_queued_reads()} == set("012")
    isolation.cancel_reads([(READER, reads[0])])
    served = [request.token for _, request in isolation.take_deferred_requests(60_000)]
    assert served == ["1", "2", "write"]


def test_writer_that_waits_for_a_buffer_is_told_while_io_progresses():
    node = HungNode()
    node.flow.waiting_writes = {READER: "write"}
    node.flow.has_io_progress = True
    node.flow.send_progress_notices(0)
    assert [(each.token, each.refusal.check) for each in node.sent] == [("write", QUEUED)]


def test_fetch_tells_its_source_how_long_it_waits():
    node = HungNode()
    node.harness.order_number += 1
    order = orders.Order(0, 1, 1, node.harness.order_number, make_fetch("f", CopyId(0, 20, 0)))
    node.run(order, at_ms=0, source=DIRECTORY)
    assert {each.left_ms for each in node.sent if type(each) is Read} == {5_000}


def test_worker_skips_abandoned_jobs_and_runs_those_behind_them():
    disk = MemoryTier()
    resumed = Event()
    released = []
    disk.release = lambda instance: resumed.wait(60) and released.append(instance.copy)
    with closing(ThreadedExecutor({Tier.SSD: disk}, workers=1)) as executor:
        for job, copy in enumerate([*COPIES, COPIES[1]]):
            executor.submit(ReleaseInstance(job, make_tier_instance_of_copy(copy, Tier.SSD)))
        executor.abandoned_jobs = {1, 2}
        resumed.set()
        completions = wait_for_completions(executor, 4)
        assert executor.pending == 0
    failures = {each.job: each.reason for each in completions if type(each) is WorkFailed}
    assert failures == {1: Reason.CANCELLED, 2: Reason.CANCELLED}
    assert released == COPIES[:2]


@pytest.mark.parametrize("ending", ["timeout", "cancel"])
def test_disk_skips_the_reads_that_a_client_has_given_up(tmp_path, ending):
    keys = [pinfold.Key("t", "m", "1", pinfold.Layout(), str(number), 1) for number in range(20)]
    resumed = Event()
    resumed.set()
    loaded = set()

    class HungDisk(SsdTier):
        def load(self, instance, *arguments):
            loaded.add(instance.copy)
            resumed.wait(60)
            return super().load(instance, *arguments)

    def open_disk(path):
        return HungDisk(path, claimed=False)

    options = {"open_disk": open_disk, "settings": {"node.heartbeat": "20ms"}}
    with pinfold.LocalCache("1MiB", "16MiB", tmp_path, **options) as cache:
        cache.put_many([(key, [b"kv"]) for key in keys], tier=Tier.SSD)
        node = cache._loop.transport._node
        resumed.clear()
        timeout_ms = 300 if ending == "timeout" else 60_000
        reads = [cache.submit_get(key, timeout_ms=timeout_ms) for key in keys[1:]]
        wait_until(lambda: len(node.machine.state.ops) >= len(reads), "the reads are queued")
        for read in reads * (ending == "cancel"):
            read.cancel()
        wait_until(lambda: len(node._storage_io.abandoned_jobs) >= len(reads), "they are late")
        resumed.set()
        assert cache.get_cache(keys[0]).data[0] == b"kv"
        assert len(loaded) <= 3  # the two workers' reads, and the last
