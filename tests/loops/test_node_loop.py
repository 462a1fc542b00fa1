"""A node's loop from its start: its disk's recovery and its directory's messages."""

import io
from collections import deque
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from pinfold.backends.tier import Damage, Found, ScanReport, TierIo, TierRefused
from pinfold.core import orders
from pinfold.core.effects import Instance
from pinfold.core.ids import Tier
from pinfold.core.node import Node
from pinfold.loops.logs import Log
from pinfold.loops.node.loop import SILENCE_MS, Limits, NodeLoop
from pinfold.loops.refused_clients import list_refused_clients
from pinfold.system.progress import watch_progress
from pinfold.transport.base import Counters, Problem
from tests.support.bare_node import C1, C2, C3, C4, MANIFEST, SPEC, SUMS
from tests.support.node_harness import DIRECTORY, STORE, make_config
from tests.support.waiting import wait_until

LEASE_MS = 10_000
EMPTY_DISK = ScanReport()
OTHER_CLUSTER = orders.OtherCluster(0, 1, "n1", "b1", "c1")
REGISTERED = orders.Registered(0, 1, "n1", "b1", 1, LEASE_MS)


def make_found(copy):
    return Found(copy, SPEC, MANIFEST, SUMS)


class StartedNode:
    """The host, transport and folders of a node whose scan gives `report`, in virtual time."""

    stop_reason = ""
    fds = ready_fds = ()

    def __init__(self, report=EMPTY_DISK, ssd=8, **limits):
        self.now_ms = 0
        self.inbox = []
        self.problems = []
        self.counters = Counters()
        self.log = io.StringIO()
        self.disk = Mock(scan=Mock(return_value=report))
        self.store = Mock()
        self.found = deque()
        self.erased = Event()
        tiers = [SimpleNamespace(erase_freed=self.erased.set)]
        self.loop = NodeLoop(
            Node(make_config(ssd=ssd), "b1"),
            self,
            self,
            SimpleNamespace(submit=id, poll=list, fileno=int, tiers=tiers),
            Log("node", stream=self.log),
            folders={"n1": self.disk, STORE: self.store},
            found=self.found,
            retry_unreadable=len,
            limits=Limits(**limits),
        )
        self.loop.start()

    def clock_us(self):
        return self.now_ms * 1_000

    def poll(self, *_):
        return self.inbox

    def send(self, _target, _message):
        pass

    def on_readable(self, _ready):
        pass

    def unreachable(self):
        return []

    def take_problems(self):
        return self.problems

    def run(self, *messages, after_ms=0):
        self.now_ms += after_ms
        self.inbox = [(DIRECTORY, message) for message in messages]
        assert self.loop.run_once() is None

    def list_lines(self, event):
        return [line for line in self.log.getvalue().splitlines() if event in line]


def test_start_logs_what_the_scan_has_found_and_reports_progress():
    report = ScanReport(
        found=(make_found(C1), make_found(C2)),
        unread=(Damage(C3, "EIO"),),
        refused=(Damage(C4, "newer"),),
        foreign=("notes.txt",),
    )
    progress = Mock()
    with watch_progress(progress):
        node = StartedNode(report)
    assert progress.call_count >= len(report.found)
    for event, field in [
        ("copy temporarily unreadable", "reason=EIO"),
        ("unreadable copy kept", "reason=newer"),
        ("unrecognized files ignored", "first=notes.txt"),
        ("recovered", "copies=2"),
    ]:
        (line,) = node.list_lines(event)
        assert field in line.split()


def test_disk_with_more_than_the_default_size_is_refused():
    report = ScanReport(found=tuple(map(make_found, (C1, C2, C3))))
    StartedNode(report, ssd=4)
    with pytest.raises(TierRefused, match="pass --ssd"):
        StartedNode(report, ssd=4, may_shrink_disk=False)


@pytest.mark.parametrize("error", [None, TierIo("read-only")])
def test_damaged_copy_is_released_once_after_the_disk_proves_to_be_the_clusters(error):
    node = StartedNode(ScanReport(damaged=(Damage(C1, "corrupt"),)))
    node.disk.release.side_effect = error
    node.disk.release.assert_not_called()
    node.run(OTHER_CLUSTER, OTHER_CLUSTER)
    node.disk.release.assert_called_once_with(Instance(C1, Tier.SSD))
    assert len(node.list_lines("damaged copy released")) == 1
    assert len(node.list_lines("damaged copy not released")) == bool(error)


def test_unavailable_store_is_only_logged():
    node = StartedNode()
    node.store.claim.side_effect = TierIo("unmounted")
    node.run(OTHER_CLUSTER)
    (line,) = node.list_lines("shared store unavailable")
    assert "reason=unmounted" in line


def test_retried_copy_is_recovered_at_once_but_released_only_after_the_registration():
    node = StartedNode(ScanReport(unread=(Damage(C1, "EIO"), Damage(C2, "EIO"))))
    node.found += [make_found(C1), Damage(C2, "corrupt")]
    node.run()
    assert node.loop.machine.state.copies[C1].manifest == MANIFEST
    assert node.list_lines("damaged copy released") == []
    node.run(REGISTERED)
    node.run()
    (line,) = node.list_lines("damaged copy released")
    assert "reason=corrupt" in line


def test_node_is_ready_and_quiet_while_its_directory_responds():
    node = StartedNode()
    node.run(REGISTERED)
    seconds = range(max(LEASE_MS, SILENCE_MS) // 1_000 + 2)
    for _ in seconds:
        node.run(orders.HeartbeatSeen(0, 1, 1, False), after_ms=1_000)
    assert (node.loop.unready_reason(), node.list_lines("not responding")) == ("", [])
    for _ in seconds:
        node.run(after_ms=1_000)
    assert "has not renewed the lease" in node.loop.unready_reason()
    assert len(node.list_lines("not responding")) == 1


def test_node_erases_freed_bytes_when_its_directory_asks():
    node = StartedNode()
    node.run(REGISTERED, orders.HeartbeatSeen(0, 1, 1, False, erase=7))
    wait_until(node.erased.is_set, "the tier has erased its freed bytes")


def test_counters_list_a_refused_client():
    node = StartedNode()
    node.problems = [Problem("client/a", "UnknownKey", "why")]
    node.run()
    assert list_refused_clients(node.loop.collect_counters()) == [(0, "client/a: why")]
