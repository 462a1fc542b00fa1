"""LIMIT-1, TIME-1: a directory step does a bounded amount of work, and asks for no idle tick."""

from __future__ import annotations

from collections import Counter

from pinfold.core import commands, reports
from pinfold.core.events import Tick
from pinfold.core.ids import FREEING, INCOMING, RETIRING
from pinfold.verify.promises.eviction import find_capacity, find_high_watermarks
from pinfold.verify.promises.step import Step, require


def check_effort(step: Step) -> None:
    if step.ready.persist and not step.after.halted:
        _check_batches(step)
        if type(step.event) is not Tick:
            _check_tick_request(step)


def _check_batches(step: Step) -> None:
    """Check that the cleanup after a session or a node takes one batch per step."""
    before, after, limit = step.before, step.after, step.config.housekeeping_items
    if type(step.event) is commands.CloseSession or (
        type(step.event) is Tick and before.orphaned_owners
    ):
        owners = {session.owner for session in after.sessions.values()}
        ended = Counter(h.owner for key, h in before.holds.items() if key not in after.holds)
        is_stuck = any(
            not ended[owner]
            for owner in after.orphaned_owners.keys()
            - (() if type(step.event) is Tick else before.orphaned_owners)
        )
        require(not is_stuck, "HOLD-2", "the holds of an ended session are not released")
        for owner in ended.keys() - owners - after.lost.keys():  # a loss replaces a prefix pin
            is_first = type(step.event) is Tick and owner not in before.orphaned_owners
            require(is_first or ended[owner] <= limit, "LIMIT-1", "a step releases too many holds")
    if before.nodes != after.nodes or before.expiring_nodes:
        absent = Counter(c.node for each in after.copies.values() for c in each if c.absent)
        absent.subtract(c.node for each in before.copies.values() for c in each if c.absent)
        is_bounded = max(absent.values(), default=0) <= limit
        require(is_bounded, "LIMIT-1", "a step marks too many copies absent")


def _check_tick_request(step: Step) -> None:
    """Check that a new copy starts eviction exactly if it takes its node above the watermark."""
    before, after = step.before, step.after
    is_asked, is_full = after.alarm_at <= step.now, False
    if before.alarm_at <= step.now or before.deferred or after.deferred:
        return
    for key in after.group_of.keys() - before.group_of:
        (new,) = [copy for copy in after.copies[after.group_of[key]] if copy.id == key]
        limits = [
            each * find_capacity(step, new.node) for each in find_high_watermarks(step, new.node)
        ]
        staying = sum(
            copy.slots
            for group in after.groups.values()
            for copy in after.copies[group.id]
            if copy.node == new.node and copy.role not in (RETIRING, FREEING)
            if copy.role is INCOMING or not group.state.name.startswith("MIGRATING")
        )
        require(
            is_asked or staying * 1000 <= max(limits), "CAP-2", f"{new.node} starts no eviction"
        )
        is_full |= new.store or after.used[new.node] * 1000 > min(limits)
    body = getattr(step.event, "body", step.event)
    if is_asked and isinstance(
        body, commands.Create | commands.Pin | commands.Unpin | commands.Move | reports.Report
    ):
        work = (
            *(is_full, after.pressure, after.quota_pressure, after.evicting_to_low, after.ending),
            *(after.eviction_blocked, after.chain_checks, after.shared_prefixes, after.prefetches),
            *(before.repairing, any(due <= step.now for due in after.timed)),
            any(group.cause.name == "DRAIN" for group in before.groups.values()),
            len(getattr(body, "facts", ())) > 1,
            any(not new.copies for _, new in step.iter_transitions()),  # a put may reuse the record
        )
        require(any(work), "TIME-1", "the directory asks for a tick without work")
