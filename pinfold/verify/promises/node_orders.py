"""The orders that the directory must send to its nodes, and those that it must not."""

from __future__ import annotations

from typing import Any

from pinfold.core import orders
from pinfold.core.directory.state import SELF_KEY, Copy, DirectoryState
from pinfold.core.events import Tick
from pinfold.core.ids import AUTHORITATIVE, FREEING, INCOMING, WRITING, CopyId, NodeName, Tier
from pinfold.core.reports import Part
from pinfold.verify.promises.step import Step, require


def find_copy(state: DirectoryState, copy_id: CopyId) -> Copy | None:
    copies = state.copies.get(state.group_of.get(copy_id), ())  # type: ignore[arg-type]
    return next((copy for copy in copies if copy.id == copy_id), None)


def list_ordered(step: Step, *kinds: type) -> list[CopyId]:
    return [each.body.copy for each in step.list_sent(orders.Order) if type(each.body) in kinds]


def check_orders(step: Step) -> None:
    """ORDER-1: each new or freed copy is ordered at once, from the right node and in order."""
    after, numbers = step.after, dict(step.before.numbers)
    for send in [each for each in step.ready.send if type(each.message) is orders.Order]:
        order = send.message
        nodes = [
            n
            for n in after.nodes.values()
            if (n.address, n.incarnation) == (send.target, order.incarnation)
        ]
        require(nodes and order.number == numbers.get(nodes[0].name, 0) + 1, "FENCE-1", f"{send}")
        numbers[nodes[0].name] = order.number
        if type(order.body) is orders.Scan:
            _check_scan(step, nodes[0].name, order.body)
        copy = find_copy(after, getattr(order.body, "copy", None))  # type: ignore[arg-type]
        if copy and copy.role is INCOMING:
            expected = make_order(step, copy)
            require(
                expected in (None, (nodes[0].name, order.body)),
                "ORDER-1",
                f"{order} is not {expected}",
            )
    created = list_ordered(step, orders.Reserve, orders.Fetch, orders.Spill)
    freed = list_ordered(step, orders.Free, orders.FreeObject)
    for old, new in step.iter_transitions():
        roles = {copy.id: copy.role for copy in old.copies} if old else {}
        for copy in [each for each in new.copies if each.role is not roles.get(each.id)]:
            able = [n for n in after.nodes.values() if n.alive and copy.node in (n.name, *n.stores)]
            if copy.role is FREEING and able:
                require(copy.id in freed, "ORDER-1", f"no node is told to free {copy.id}")
            elif copy.role is INCOMING and (expected := make_order(step, copy)):
                is_up = after.nodes[expected[0]].alive
                require(copy.id in created or not is_up, "ORDER-1", f"{copy.id} is not ordered")


def _check_scan(step: Step, steward: NodeName, scan: orders.Scan) -> None:
    """ORDER-1: a healthy node lists a store, and fences older writers only after a restore."""
    state = step.after
    is_adopting = state.restored.get(SELF_KEY) not in (None, state.restored.get(scan.store))
    require(scan.adopting == is_adopting, "ORDER-1", "a listing misstates a restore")
    healthy = [
        name
        for name, node in state.nodes.items()
        if node.alive and scan.store in node.stores
        if not any(
            s.subject == scan.store or s.part is Part.INBOUND for s in state.links[name].symptoms
        )
    ]
    current = [name for name in healthy if state.links[name].run_slots]
    healthy = current if current and state.runs_of else healthy
    if type(step.event) is Tick and healthy and bool(state.runs_of) == bool(step.before.runs_of):
        require(steward == min(healthy), "ORDER-1", f"{steward} is not the steward")


def make_order(step: Step, copy: Copy) -> tuple[Any, Any] | None:
    """Return the node and the order that create a copy, or None if its source has gone."""
    state = step.after
    if copy.id not in state.group_of:
        return None
    group, left_ms = state.groups[state.group_of[copy.id]], max(1, copy.due - step.now)
    if group.state is WRITING:
        return copy.node, orders.Reserve(
            copy.id, group.spec, copy.tier, state.sessions[group.writer].client
        )
    for source in state.copies[group.id]:
        if source.role is AUTHORITATIVE and not source.absent:
            data = copy.id, group.spec, group.manifest, source.id
            if copy.store:
                return source.node, orders.Spill(*data, copy.node, left_ms)
            address: Any = "" if source.store else state.nodes[source.node].address
            return copy.node, orders.Fetch(*data, source.node, address, Tier.DRAM, left_ms)
    return None


def check_freed_ids(step: Step) -> None:
    """ROLLBACK-1: an ID that this metadata never issued proves a rollback, not garbage."""
    state = step.after
    bounds = getattr(state.marks.get(SELF_KEY), "skipped", ())
    for key in list_ordered(step, orders.Free, orders.FreeObject):
        ranges = zip(bounds[::2], bounds[1::2], strict=True)
        is_newer = key.revision > state.meta.revision or any(
            a < key.revision <= b for a, b in ranges
        )
        require(key in state.group_of or not is_newer, "ROLLBACK-1", "newer data is freed")
