"""No step's work grows with a backlog, and a backlog ends with its fault."""

import sys

import pytest

from benchmarks.deletions import ROUND_MS, Fault, PurgedNode
from pinfold.core import events, orders
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node.freeing import RETRY_TIMERS_MAX, RUNNING_DELETIONS_MAX
from pinfold.core.node.invariants import check_node
from pinfold.core.reports import Heartbeat, Inventory

BACKLOG = 300


def count_lines(function, *arguments):
    lines = []

    def trace(*_):
        lines.append(None)
        return trace

    outer = sys.gettrace()
    sys.settrace(trace)
    try:
        function(*arguments)
    finally:
        sys.settrace(outer)
    return len(lines)


def run_deletions(purged, duration_ms, undeletable=()):
    end_ms = purged.now + duration_ms
    while purged.now <= end_ms:
        purged.step(events.Tick())
        while purged.running:
            assert len(purged.running) <= RUNNING_DELETIONS_MAX + RETRY_TIMERS_MAX
            work = purged.running.popleft()
            if work.instance.copy in undeletable:
                purged.step(events.WorkFailed(work.job, work.instance.copy, Reason.FAILED))
            else:
                purged.step(events.InstanceReleased(work.job, work.instance.copy))
        purged.now = purged.alarm
    check_node(purged.node.state, purged.node.config)


def list_sent(purged, event):
    return [send.message for send in purged.node.step(event, purged.now).send]


@pytest.mark.parametrize("fault", Fault)
def test_node_runs_the_same_lines_with_more_deletions(fault):
    few, many = PurgedNode(fault, BACKLOG), PurgedNode(fault, 3 * BACKLOG)
    assert count_lines(few.advance, ROUND_MS) == count_lines(many.advance, ROUND_MS)
    recovery = events.WritabilityChanged(Tier.SSD, is_writable=True)
    assert count_lines(few.step, recovery) == count_lines(many.step, recovery)


@pytest.mark.parametrize("fault", Fault)
def test_first_retry_after_the_fault_ends_the_backlog(fault):
    purged = PurgedNode(fault, BACKLOG)
    run_deletions(purged, purged.node.config.release_retry_ms_max)
    assert not purged.node.state.copies


def test_undeletable_files_do_not_hold_up_the_others():
    purged = PurgedNode(Fault.READ_ONLY_STORE, BACKLOG)
    undeletable = list(purged.node.state.copies)[: 2 * RETRY_TIMERS_MAX]
    run_deletions(purged, 2 * ROUND_MS, undeletable)
    assert list(purged.node.state.copies) == undeletable


def test_hung_disk_delays_no_deletion_in_a_store():
    purged = PurgedNode(Fault.HUNG_DISK, BACKLOG)
    purged.step(orders.Order(0, 1, 1, BACKLOG + 1, orders.FreeObject(CopyId(0, 1, 1), "shared")))
    assert purged.running[-1].instance.place == "shared"


def test_queued_deletions_are_reported_when_the_disk_fails():
    purged = PurgedNode(Fault.HUNG_DISK, BACKLOG)
    purged.step(events.WritabilityChanged(Tier.SSD, is_writable=True))
    heartbeat, *_, inventory = list_sent(
        purged, events.WritabilityChanged(Tier.SSD, is_writable=False)
    )
    queued = BACKLOG - RUNNING_DELETIONS_MAX
    assert f"{queued} more releases in SSD are waiting" in heartbeat.stuck
    assert [entry.tier for entry in inventory.entries] == [Tier.SSD] * BACKLOG


def test_new_term_learns_of_the_disk_before_the_inventory():
    purged = PurgedNode(Fault.READ_ONLY_DISK, 1)
    sent = list_sent(purged, orders.Order(0, 2, 1, 1, orders.Free(CopyId(0, 1, 0))))
    assert list(map(type, sent)) == [Heartbeat, Inventory]
