"""The rules about the directory's background work: when it runs, and how much per step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from pinfold.core import commands, reports
from pinfold.core.directory.state import Copy, DirectoryState
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    AUTHORITATIVE,
    EVICTED,
    INCOMING,
    MIGRATING_IN,
    MIGRATING_OUT,
    REPLICA,
    RETIRING,
    WRITING,
    Cause,
    GroupId,
    NodeName,
)
from pinfold.verify.promises.records import (
    count_slots_outside_watermarks,
    find_owner,
    get_group_of,
    is_held,
    list_copies_at,
    list_readable,
)
from pinfold.verify.promises.rules import require
from pinfold.verify.promises.step import SPILL_HIGH, Step, on_step


@on_step()
def check_alarm_meets_deadlines(step: Step) -> None:
    """TIME-1: the directory asks for a tick by its next deadline."""
    state = step.after
    if _sleeps(step):
        due = min(_iter_deadlines(state), default=state.alarm_at)
        require(state.alarm_at <= due, "TIME-1", "the directory sleeps past {}", due)


def _sleeps(step: Step) -> bool:
    return step.after.alarm_at > step.now and not step.after.halted


def _iter_deadlines(state: DirectoryState) -> Iterator[int]:
    yield from state.leases.session_due.values()
    yield from state.leases.node_due.values()
    yield from state.membership.absence_due.values()
    for waiter in state.waits.waiters.values():
        yield waiter.due
    for put in state.admission.deferred.values():
        yield put.due
    for group, copies in state.copies.items():
        for copy in copies:
            if copy.due and not _is_kept_past_grace(state, group, copy):
                yield copy.due


def _is_kept_past_grace(state: DirectoryState, group: GroupId, copy: Copy) -> bool:
    if copy.role is not RETIRING or copy.absent:
        return False
    return copy.id in state.pinned or not list_readable(state, group)


@on_step()
def check_unfinished_work_continues(step: Step) -> None:
    """TIME-1: the directory does not sleep while a cleanup or an eviction can proceed."""
    state = step.after
    if not _sleeps(step):
        return
    cleanups = (
        state.leases.orphaned_owners,
        state.membership.expiring_nodes,
        state.inventories.comparing,
        state.chains.chain_checks,
    )
    require(not any(cleanups), "TIME-1", "the directory sleeps between two batches")
    require(
        not (state.evictor.pressure or state.evictor.quota_pressure),
        "TIME-1",
        "a request for space waits",
    )
    for group in state.groups.values():
        require(group.state is not EVICTED, "TIME-1", "the record of an evicted group stays")
        if group.leaving and group.state is not WRITING:
            require(is_held(state, group.id), "TIME-1", "a deferred eviction waits for nothing")


@on_step()
def check_purge_and_drain_start_at_once(step: Step) -> None:
    """TIME-1: a new purge or drain asks for a tick, as does each finished move of a drain."""
    before, after = step.before, step.after
    if not _sleeps(step):
        return
    has_new_purge = before.purges.keys() < after.purges.keys()
    require(not has_new_purge, "TIME-1", "a purge does not start")
    for name, node in after.nodes.items():
        if node.draining:
            require(before.nodes.get(name, node).draining, "TIME-1", "a drain does not start")
    if isinstance(step.event, Tick):
        return  # it may find a finished move in an inventory, and then continues the drain itself
    for old, new in step.updates:
        if old.group.cause is Cause.DRAIN and (owner := find_owner(new.copies)):
            require(owner.id != old.group.target, "TIME-1", "a drain pauses after a move")


@on_step(reports.Report)
def check_report_resumes_transfers(step: Step) -> None:
    """TIME-1: a report that changes a copy lets the queued loads and repairs continue."""
    before = step.before
    if _sleeps(step) and step.ready.persist and step.after.nodes == before.nodes:
        require(
            not (before.loader.prefetches or before.repairs.repairing),
            "TIME-1",
            "queued transfers wait",
        )


@on_step()
def check_new_node_resumes_drain(step: Step) -> None:
    """DRAIN-1: a drain that has found no target tries again when a node becomes ready."""
    if step.after.drains.futile_visits and type(step.event) is not Tick:
        for name, link in step.after.membership.links.items():
            has_joined = link.ready and not step.before.membership.links.get(name, link).ready
            require(not has_joined, "DRAIN-1", "a drain ignores {}", name)


@on_step(commands.CloseSession, Tick)
def check_ended_session_loses_holds(step: Step) -> None:
    """HOLD-2: closing a session, and each tick after it, releases some of its remaining holds."""
    if not _is_releasing_holds(step):
        return
    released = _count_released_holds(step)
    for owner in step.after.leases.orphaned_owners:
        if type(step.event) is Tick or owner not in step.before.leases.orphaned_owners:
            require(released[owner], "HOLD-2", "the holds of an ended session are not released")


@on_step(commands.CloseSession, Tick)
def check_holds_are_released_in_batches(step: Step) -> None:
    """LIMIT-1: a step releases at most one batch of an ended session's holds."""
    if not _is_releasing_holds(step):
        return
    live = {session.owner for session in step.after.sessions.values()}
    for owner, count in _count_released_holds(step).items():
        has_just_expired = (
            type(step.event) is Tick and owner not in step.before.leases.orphaned_owners
        )
        # A loss replaces the record of a prefix pin, which looks like a release.
        if not (owner in live or owner in step.after.lost or has_just_expired):
            require(
                count <= step.config.housekeeping_items, "LIMIT-1", "{} holds end at once", count
            )


def _has_written(step: Step) -> bool:
    return bool(step.ready.persist) and not step.after.halted


def _is_releasing_holds(step: Step) -> bool:
    is_closing = type(step.event) is commands.CloseSession
    return _has_written(step) and (is_closing or bool(step.before.leases.orphaned_owners))


def _count_released_holds(step: Step) -> Counter[object]:
    holds = step.before.holds
    return Counter(hold.owner for hold in holds.values() if hold.id not in step.after.holds)


@on_step()
def check_copies_become_absent_in_batches(step: Step) -> None:
    """LIMIT-1: a step marks at most one batch of a failed node's copies as absent."""
    before, after = step.before, step.after
    if _has_written(step) and (before.nodes != after.nodes or before.membership.expiring_nodes):
        for count in _count_new_absences(step).values():
            require(
                count <= step.config.housekeeping_items, "LIMIT-1", "{} copies lapse at once", count
            )


def _count_new_absences(step: Step) -> Counter[NodeName]:
    """Count the writes that only record an absence. Any other write of a sole copy does so too."""
    return Counter(
        later.node
        for old, new in step.updates
        if evolve(old.group, version=new.group.version) == new.group
        for earlier, later in zip(old.copies, new.copies, strict=False)
        if earlier.id == later.id and later.absent and not earlier.absent
        if not step.after.nodes[later.node].alive
    )


@on_step()
def check_full_location_starts_eviction(step: Step) -> None:
    """CAP-2: a new copy that takes its location above the high watermark asks for a tick."""
    if _writes_while_asleep(step) and _sleeps(step):
        for copy in _list_new_copies(step):
            stranded = count_slots_outside_watermarks(step.after, copy.node)
            limit = step.config.high * (step.find_capacity(step.after, copy.node) - stranded)
            staying = _count_settled_slots(step.after, copy.node) - stranded
            require(staying * 1000 <= limit, "CAP-2", "{} starts no eviction", copy.node)


def _writes_while_asleep(step: Step) -> bool:
    """Return whether only the step's own changes can be the cause of a tick."""
    if type(step.event) is Tick or step.before.admission.deferred or step.after.admission.deferred:
        return False
    return _has_written(step) and step.before.alarm_at > step.now


def _list_new_copies(step: Step) -> list[Copy]:
    return [new for _, old, new in step.copy_changes if not old and new.id in step.after.group_of]


def _count_settled_slots(state: DirectoryState, location: NodeName) -> int:
    """Return the slots of the copies that are neither leaving a location nor about to."""
    slots = 0
    for copy in list_copies_at(state, location):
        is_moving = get_group_of(state, copy).state in (MIGRATING_IN, MIGRATING_OUT)
        if copy.role is INCOMING or (copy.role in (AUTHORITATIVE, REPLICA) and not is_moving):
            slots += copy.slots
    return slots


@on_step(commands.Command, reports.Report)
def check_no_tick_without_work(step: Step) -> None:
    """TIME-1: a put, pin, release, move or single fact asks for a tick only if there is work."""
    body = getattr(step.event, "body", None)
    is_frequent = type(body) in (commands.Create, commands.Pin, commands.Unpin, commands.Move)
    if (is_frequent or len(step.facts) == 1) and _writes_while_asleep(step) and not _sleeps(step):
        is_full = any(_may_be_above_watermark(step, copy) for copy in _list_new_copies(step))
        require(is_full or _has_work(step), "TIME-1", "the directory asks for a tick without work")


def _may_be_above_watermark(step: Step, copy: Copy) -> bool:
    state = step.after
    if copy.store or step.is_near_copy_limit(state, copy.node):
        return True
    high = min(step.config.high, SPILL_HIGH) if step.config.spill else step.config.high
    stranded = count_slots_outside_watermarks(state, copy.node)
    capacity = step.find_capacity(state, copy.node) - stranded
    return (state.used[copy.node] - stranded) * 1000 > high * capacity


def _has_work(step: Step) -> bool:
    before, after = step.before, step.after
    evictions = (
        after.evictor.pressure,
        after.evictor.quota_pressure,
        after.evictor.evicting_to_low,
        after.evictor.eviction_blocked,
        after.ranking.has_priorities and not before.ranking.has_priorities,
    )
    queues = (
        after.ending,
        after.chains.chain_checks,
        after.repairs.shared_prefixes,
        after.loader.prefetches,
    )
    is_due = any(due <= step.now for due in after.timed)
    # An eviction may retire a replica without a grace period, and then free it with its group.
    is_due |= any(0 < copy.due <= step.now for _, new in step.transitions for copy in new.copies)
    is_draining = any(group.cause is Cause.DRAIN for group in before.groups.values())
    # A put may reuse the record in the same step, after its deletion has asked for the tick.
    has_emptied_record = any(not new.copies for _, new in step.transitions)
    return any(
        (*evictions, *queues, before.repairs.repairing, is_due, is_draining, has_emptied_record)
    )
