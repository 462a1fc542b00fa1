"""A node's stop on a slow, hung or failing disk, in virtual time."""

import io
from collections import deque
from itertools import pairwise

import pytest
from attrs import evolve

from pinfold.backends.tiers.tierset import ProbeWrite, get_copy_id_for_completion
from pinfold.core import events, orders
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    LoadBlocks,
    Ready,
    ReleaseInstance,
    StoreBlocks,
)
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node.state import LocalMove, OpKind, StorageOp, TierRoom
from pinfold.core.reports import Heartbeat
from pinfold.core.requests import NodeRefused, Write
from pinfold.loops.logs import Log
from pinfold.loops.node.health import HUNG_MS, FailureDetector
from pinfold.loops.node.loop import Limits, NodeLoop
from pinfold.loops.node.stopping import RETRY_MS, UNFLUSHED
from pinfold.system.progress import watch_progress
from pinfold.transport.base import Counters
from tests.support.node_harness import DIRECTORY, STORE, NodeHarness, make_config, make_spec

GROUPS = 6
NEVER = 10**9
COPY = CopyId(0, 99, 0)
FILE = Instance(COPY, Tier.SSD)


class StoppingNode:
    """The host, transport and disk of a node that has received SIGTERM.

    The disk writes one group per `group_ms`, and one of its pieces per `piece_ms`.
    """

    stop_reason = "SIGTERM"
    fds = ready_fds = ()

    def __init__(self, group_ms, piece_ms=NEVER, ssd=64, **limits):
        tiers = (TierRoom(Tier.DRAM, 64), TierRoom(Tier.SSD, ssd, slab=False))[: 1 + bool(ssd)]
        self.harness = NodeHarness(evolve(make_config(), tiers=tiers, jobs_max=2))
        self.harness.register()
        for number in range(GROUPS):
            self.harness.put(CopyId(0, number + 1, 0), str(number))
        self.now_ms = 0
        self.sent = []
        self.written = []
        self.log = io.StringIO()
        self.disk = SlowDisk(self, group_ms, piece_ms)
        self.loop = NodeLoop(
            self.harness.node,
            self,
            self,
            self.disk,
            Log("node", stream=self.log),
            folders={},
            found=deque(),
            retry_unreadable=list.clear,
            limits=Limits(**limits),
        )
        self.counters = Counters()

    def clock_us(self):
        return self.now_ms * 1_000

    def poll(self, *_):
        self.now_ms += 100
        return []

    def send(self, _target, message):
        self.sent.append(message)

    def on_readable(self, _ready):
        pass

    def unreachable(self):
        return []

    take_problems = unreachable

    def run_until(self, until_ms=600_000):
        while self.now_ms < until_ms:
            if (code := self.loop.run_once()) is not None:
                return code
        return None


class SlowDisk:
    def __init__(self, node, group_ms, piece_ms):
        self.node = node
        self.group_ms = group_ms
        self.piece_ms = piece_ms
        self.waiting = deque()

    @property
    def written_pieces(self):
        return self.node.now_ms // self.piece_ms

    def fileno(self):
        return -1

    def submit(self, work):
        if isinstance(work, CloneInstance):
            self.waiting.append(work)

    def poll(self):
        node = self.node
        if not self.waiting or node.now_ms < (len(node.written) + 1) * self.group_ms:
            return []
        node.written.append(self.waiting.popleft())
        return [node.harness.perform_io(node.written[-1])]


@pytest.mark.parametrize(
    ("group_ms", "piece_ms"), [(9_000, NEVER), (19_000, NEVER), (45_000, 5_000)]
)
def test_flush_lasts_while_the_disk_advances(group_ms, piece_ms):
    node = StoppingNode(group_ms, piece_ms)
    node.run_until()
    assert len(node.written) == GROUPS
    assert node.now_ms <= GROUPS * group_ms + 200
    assert "lost" not in node.log.getvalue()


@pytest.mark.parametrize("works_ms", [0, 27_000])
def test_hung_disk_ends_the_stop_after_20_s(works_ms):
    node = StoppingNode(9_000)
    node.run_until(works_ms)
    node.disk.group_ms = NEVER
    assert node.run_until() == 1
    assert works_ms + 20_000 <= node.now_ms <= works_ms + 20_200
    assert "groups not flushed to SSD are lost" in node.log.getvalue()


@pytest.mark.parametrize("limit_ms", [20_000, 31_000])
def test_stop_limit_ends_a_flush_that_advances(limit_ms):
    node = StoppingNode(9_000, stop_ms=limit_ms)
    assert node.run_until() == 0
    assert limit_ms <= node.now_ms <= limit_ms + 200


def test_long_flush_reports_to_the_log_and_the_supervisor():
    node = StoppingNode(9_000)
    reported_ms = []
    with watch_progress(lambda: reported_ms.append(node.now_ms)):
        node.run_until(2_900)
        assert "flushing" not in node.log.getvalue()
        node.run_until(20_000)
    lines = [line for line in node.log.getvalue().splitlines() if "flushing" in line]
    assert [line.rpartition("groups_left=")[2] for line in lines] == list("665554")
    assert reported_ms == [9_000, 18_000]


@pytest.mark.parametrize(("after_ms", "is_refused"), [(19_000, False), (21_000, True)])
def test_long_stop_refuses_writes_that_would_prolong_it(after_ms, is_refused):
    node = StoppingNode(9_000)
    node.run_until(after_ms)
    node.loop.step(Write("client", "token", CopyId(0, 99, 0), (0,), (0,)))
    node.loop.run_once()
    details = [each.refusal.detail for each in node.sent if type(each) is NodeRefused]
    assert ("the node is stopping" in details) is is_refused


def test_stopping_node_is_not_ready_and_counts_its_unflushed_groups():
    node = StoppingNode(1_000)
    assert node.loop.unready_reason() == ""
    assert f"process.{UNFLUSHED}" not in node.loop.collect_counters()
    node.run_until(2_500)
    assert node.loop.unready_reason() == "shutting down"
    assert node.loop.collect_counters()[f"process.{UNFLUSHED}"] == GROUPS - 2


def test_stop_wakes_the_loop_at_its_limit():
    node = StoppingNode(9_000, stop_ms=1)
    assert node.loop.run_once() is None
    assert node.loop.next_wakeup_ms == node.now_ms + 1


def test_needed_node_outlasts_its_flush_quietly():
    node = StoppingNode(100)
    node.loop.is_still_needed = lambda: node.now_ms < 10_000
    node.run_until()
    assert node.now_ms == 10_000
    assert "flushing" not in node.log.getvalue()
    assert "groups evicted for the flush" in node.log.getvalue()


def test_host_can_cut_a_stop_short():
    node = StoppingNode(9_000)
    node.loop.is_stop_cut_short = lambda: node.now_ms >= 1_000
    assert node.run_until() == 0
    assert node.now_ms == 1_000


@pytest.mark.parametrize(("stopping_ms", "code"), [(0, 5), (1_000, 5), (55_000, 0)])
def test_fenced_node_ends_at_once_and_fails_unless_it_has_flushed(stopping_ms, code):
    node = StoppingNode(9_000)
    node.loop.is_still_needed = lambda: True
    node.run_until(stopping_ms)
    node.harness.node.state.fenced = True
    assert node.loop.unready_reason() == "shutting down"
    assert node.loop.run_once() == code


FAULTS = {
    "writes": (Reason.FAILED, CloneInstance),
    "everything": (Reason.FAILED, object),
    "space": (Reason.NO_SPACE, CloneInstance | ProbeWrite),
    "descriptors": (Reason.FAILED, object),
}


def make_node_with_a_fault(fault, is_failing, **options):
    """Return a node whose disk has `fault` while `is_failing(node)`, and is fast."""
    node = StoppingNode(0, **options)
    reason, kinds = FAULTS[fault]
    waiting = deque()

    def poll():
        if not waiting:
            return []
        work = waiting.popleft()
        copy = get_copy_id_for_completion(work)
        if isinstance(work, kinds) and is_failing(node):
            return [events.WorkFailed(work.job, copy, reason, is_at_limit=fault == "descriptors")]
        if isinstance(work, ProbeWrite):
            return [events.InstanceVerified(work.job, copy, b"")]
        if isinstance(work, CloneInstance):
            node.written.append(work)
        return [node.harness.perform_io(work)]

    node.disk.submit = waiting.append
    node.disk.poll = poll
    return node


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("fails_ms", [1_000, 17_000])
def test_flush_outlasts_a_fault(fault, fails_ms):
    node = make_node_with_a_fault(fault, lambda node: node.now_ms < fails_ms)
    assert (node.run_until(), len(node.written)) == (0, GROUPS)
    assert node.now_ms <= fails_ms + 3_000


@pytest.mark.parametrize("fault", FAULTS)
def test_lasting_fault_ends_the_stop_after_20_s(fault):
    node = make_node_with_a_fault(fault, bool)
    is_failure = fault != "space"
    assert node.run_until() == int(is_failure)
    assert node.loop.stop_result == (GROUPS, 0, is_failure)
    assert 20_000 <= node.now_ms <= 21_000


def test_full_disk_that_turns_read_only_fails_the_stop():
    node = make_node_with_a_fault("space", bool)
    node.run_until(19_000)
    node.loop._detector.writes.note_refusal("", "read-only")
    node.disk.poll = list
    assert node.run_until() == 1


def test_each_written_copy_prolongs_the_retries():
    node = make_node_with_a_fault("space", lambda node: node.now_ms < 15_000 * len(node.written))
    assert (node.run_until(), node.loop.stop_result.lost_groups) == (0, 0)
    assert node.now_ms > 60_000


@pytest.mark.parametrize(("outage_ms", "stop_ms"), [(19_000, 20_000), (21_000, 0)])
def test_disk_that_failed_long_before_adds_no_wait(outage_ms, stop_ms):
    node = make_node_with_a_fault("everything", bool)
    node.stop_reason = ""
    node.loop._detector.writes.note_refusal("", "read-only")
    node.run_until(outage_ms)
    node.stop_reason = "SIGTERM"
    assert node.run_until() == 1
    assert 0 <= node.now_ms - outage_ms - stop_ms <= 1_000


@pytest.mark.parametrize("options", [{"ephemeral": True}, {"stop_ms": 0}, {"ssd": 0}])
def test_loss_that_the_settings_explain_is_no_failure(options):
    node = make_node_with_a_fault("everything", bool, **options)
    assert (node.run_until(), node.loop.stop_result.lost_groups) == (0, GROUPS)


def test_full_tier_without_evictions_is_no_failure():
    node = make_node_with_a_fault("writes", lambda _: False, ssd=8)
    assert node.run_until() == 0
    assert 0 < node.loop.stop_result.lost_groups < GROUPS
    assert node.now_ms < 6_000, "only the directory was awaited"


def test_hung_disk_fails_the_stop_although_not_all_groups_would_fit():
    node = StoppingNode(NEVER, ssd=4)
    assert node.run_until() == 1


def test_retries_of_a_flush_pause():
    node = make_node_with_a_fault("space", bool)
    retried_ms = []
    step = node.loop.step

    def record(event):
        if isinstance(event, events.FlushRetryDue):
            retried_ms.append(node.now_ms)
        step(event)

    node.loop.step = record
    node.run_until()
    assert min(later - earlier for earlier, later in pairwise(retried_ms)) >= RETRY_MS


def start_io(node, work):
    """Return a failure detector that has seen `work` start."""
    detector = FailureDetector(node.harness.node, node, lambda: node.now_ms, node.disk)
    detector.observe_state_machine_step(events.Tick(), Ready(transfer=(work,)), node.now_ms)
    return detector


@pytest.mark.parametrize(
    ("work", "completion", "is_write"),
    [
        (ReleaseInstance(1, FILE), events.InstanceReleased(1, COPY), True),
        (ReleaseInstance(1, FILE), events.WorkFailed(1, COPY, Reason.FAILED), False),
        (LoadBlocks(1, FILE, make_spec("a"), (0,)), events.BlocksLoaded(1, COPY, (0,)), False),
        (
            ReleaseInstance(1, Instance(COPY, Tier.REMOTE_SSD, (), STORE)),
            events.InstanceReleased(1, COPY),
            False,
        ),
    ],
)
def test_only_a_change_of_the_disk_shows_that_a_flush_advances(work, completion, is_write):
    detector = start_io(StoppingNode(NEVER), work)
    detector.observe_state_machine_step(completion, Ready(), 700)
    assert detector.find_last_disk_write_ms() == (700 if is_write else 0)


@pytest.mark.parametrize(
    ("waited_ms", "piece_ms", "is_refusing"),
    [(HUNG_MS, NEVER, True), (HUNG_MS - 1, NEVER, False), (HUNG_MS, 1_000, False)],
)
def test_disk_refuses_writes_only_after_a_long_silence(waited_ms, piece_ms, is_refusing):
    node = StoppingNode(NEVER, piece_ms)
    node.now_ms = HUNG_MS
    node.harness.node.state.ops[1] = StorageOp(1, OpKind.RELEASE, COPY, Tier.SSD, node.now_ms)
    detector = start_io(node, ReleaseInstance(1, FILE))
    node.now_ms += waited_ms
    detector.send(DIRECTORY, Heartbeat("n1", 1, 1, 1))
    assert bool(detector.writes.refusals) is is_refusing


def test_failed_deletion_says_nothing_about_the_disks_space():
    detector = start_io(StoppingNode(NEVER), ReleaseInstance(1, FILE))
    detector.observe_state_machine_step(events.WorkFailed(1, COPY, Reason.NO_SPACE), Ready(), 0)
    assert not detector.writes.is_disk_full


def test_full_store_says_nothing_about_the_disks_space():
    stored = Instance(COPY, Tier.REMOTE_SSD, (), STORE)
    detector = start_io(StoppingNode(NEVER), StoreBlocks(1, stored, make_spec("a"), (), ()))
    detector.observe_state_machine_step(events.WorkFailed(1, COPY, Reason.NO_SPACE), Ready(), 0)
    assert not detector.writes.is_disk_full


@pytest.mark.parametrize(("options", "level"), [({}, "error"), ({"ephemeral": True}, "warning")])
def test_only_an_unexpected_loss_is_logged_as_an_error(options, level):
    node = StoppingNode(NEVER, **options)
    node.run_until()
    assert f"{level} node: groups not flushed" in " ".join(node.log.getvalue().split())


def test_hung_disk_fails_no_stop_whose_groups_were_deleted_meanwhile():
    node = StoppingNode(NEVER)
    node.run_until(1_000)
    for number in range(1, GROUPS + 1):
        free = orders.Free(CopyId(0, number, 0))
        node.loop.step(orders.Order(0, 1, 1, node.harness.order_number + number, free))
    assert (node.run_until(), node.loop.stop_result.lost_groups) == (0, 0)


def test_full_disk_that_hangs_fails_the_stop():
    node = make_node_with_a_fault("space", bool)
    node.run_until(1_000)
    node.disk.poll = list
    assert node.run_until() == 1


def test_disk_that_failed_long_before_is_used_if_it_recovers_while_the_node_is_needed():
    node = make_node_with_a_fault("everything", lambda node: node.now_ms < 22_000)
    node.stop_reason = ""
    node.loop._detector.writes.note_refusal("", "read-only")
    node.loop.is_still_needed = lambda: node.now_ms < 30_000
    node.run_until(21_000)
    node.stop_reason = "SIGTERM"
    assert (node.run_until(), len(node.written)) == (0, GROUPS)


def test_outage_of_the_disk_ends_with_its_recovery():
    writes = start_io(StoppingNode(NEVER), ReleaseInstance(1, FILE)).writes
    outages_ms = []
    for is_writable in (False, True):
        change = events.WritabilityChanged(Tier.SSD, is_writable=is_writable)
        writes.observe_state_machine_step(change, Ready(), 1_000)
        outages_ms.append(writes.measure_disk_outage_ms(5_000))
    assert outages_ms == [4_000, 0]


def test_retries_of_a_flush_wait_for_no_heartbeat():
    node = make_node_with_a_fault("everything", lambda node: node.now_ms < 1_500)
    machine = node.harness.node
    machine.config = evolve(machine.config, heartbeat_ms=60_000)
    node.run_until(1_400)
    for _ in range(50):
        if node.written:
            break
        assert node.loop.next_wakeup_ms <= node.now_ms + RETRY_MS
        node.loop.run_once()
    assert len(node.written) == GROUPS


def test_retry_of_a_flush_starts_its_writes_in_the_same_iteration():
    node = make_node_with_a_fault("space", lambda node: node.now_ms < 1_000)
    written_ms = []
    retried_ms = []
    step = node.loop.step

    def record(event):
        if isinstance(event, events.FlushRetryDue):
            retried_ms.append(node.now_ms)
        if isinstance(event, events.InstanceCloned):
            written_ms.append(node.now_ms)
        step(event)

    node.loop.step = record
    node.run_until()
    assert written_ms[0] in retried_ms


@pytest.mark.parametrize("is_promotion", [False, True])
def test_copy_that_is_not_written_to_the_disk_prolongs_no_retries(is_promotion):
    node = make_node_with_a_fault("space", bool)
    node.run_until(10_000)
    moves = node.harness.node.state.moves
    if is_promotion:
        moves[COPY] = LocalMove(COPY, Tier.SSD, Tier.DRAM)
    node.loop.step(events.InstanceCloned(NEVER, COPY, b""))
    moves.pop(COPY, None)
    node.run_until()
    assert node.now_ms <= 21_000
