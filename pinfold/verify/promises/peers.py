"""The promises about one step of a node or a client."""

from __future__ import annotations

from typing import Any

from pinfold.core.answers import Pinned
from pinfold.core.client.calls import GetGroup, GotGroup, PutDone
from pinfold.core.effects import Ready
from pinfold.core.ids import Tier
from pinfold.core.node import Node
from pinfold.core.node.state import NodeState
from pinfold.core.orders import Order
from pinfold.core.reports import Condition
from pinfold.verify.promises.step import require


def check_node_step(before: NodeState, node: Node, event: Any, ready: Ready) -> None:
    after = node.state
    if type(event) is Order:
        link = before.links[event.shard]
        is_new = (event.term, event.number) > (link.term, link.number)
        if before.fenced or event.incarnation != link.incarnation or not is_new:
            is_ignored = after.copies == before.copies and not (ready.send or ready.transfer)
            require(is_ignored, "FENCE-1", "a stale order took effect")
    disk = after.slots.get(Tier.SSD)
    for copy in after.copies.values():
        old = before.copies.get(copy.id)
        require(not old or old.condition <= copy.condition, "COPY-3", "a freed copy returns")
        if not disk or after.flush_queue is None or copy.condition is not Condition.VERIFIED:
            continue
        is_due = before.flush_queue is None or copy.id in before.flush_queue or old is None
        is_due |= old is not None and old.condition is not copy.condition
        # A guard or a failed release can keep a copy in two tiers, and so from being flushed.
        is_due &= len(copy.places) == 1 or any(op.copy == copy.id for op in after.ops.values())
        # The flush gives up if the only moves left have failed, and so have their releases.
        is_due &= not after.moves or any(op.copy in after.moves for op in after.ops.values())
        has_file = any(place.instance.tier >= Tier.SSD for place in copy.places)
        if is_due and not has_file and copy.id not in after.flush_queue:
            free = disk.free_slots - disk.spare - after.shortfall.get(Tier.SSD, 0)
            files = len(after.lru[Tier.SSD]) + len(after.spares[Tier.SSD]) + len(after.moves)
            free -= (files + 1) * node.config.tiers[-1].header_slots
            require(free < copy.spec.slots, "FLUSH-1", f"{copy.id} fits, but is not flushed")


def _list_released(ready: Ready) -> list[Any]:
    bodies = [getattr(send.message, "body", None) for send in ready.send]
    return [
        getattr(item, "hold", None) for body in bodies for item in getattr(body, "items", [body])
    ]


def check_client_step(before: Any, after: Any, event: Any, ready: Ready) -> None:
    """`before` and `after` are of type `ClientState`."""
    command = before.numbers.get(getattr(event, "sequence", None))
    if not command:
        require(
            before.holds.keys() - after.holds <= set(after.lost_holds),
            "HOLD-4",
            "a hold ends unreported",
        )
    if before.session.id and not after.session.id:
        require(not after.holds, "HOLD-4", "a hold outlives its session")
    confirmed = []
    answer: Any = getattr(event, "answer", None)
    for item, each in zip(
        command.items if command else (), getattr(answer, "items", [answer]), strict=False
    ):
        call = after.calls.get(item.owner)
        if type(each) is Pinned and call and call.step == "read":
            require(call.route.copy == each.route.copy, "ROUTE-2", "an unpinned copy is read")
        if getattr(each, "enough", False):
            confirmed.append((item.owner, getattr(item.body, "copies", 0)))
    for reply in ready.reply:
        call, result = before.calls.get(reply.target), getattr(reply.message, "value", None)
        if isinstance(result, PutDone | GotGroup | Pinned) and result.hold:
            require(
                result.hold not in _list_released(ready), "HOLD-3", "a caller gets a released pin"
            )
        if type(result) is PutDone and call and call.op.copies > 1:
            require(
                (call.carrier or call.call, call.op.copies) in confirmed,
                "REPL-3",
                "a put returns too early",
            )
    request = before.exchanges.get(getattr(event, "token", None))
    if request and getattr(getattr(event, "refusal", None), "reason", "") == "StaleCopy":
        old, new = before.calls.get(request.owner), after.calls.get(request.owner)
        if old and new and type(old.op) is GetGroup:
            is_used = new.attempt > old.attempt or len(new.route.replicas) < len(old.route.replicas)
            require(is_used, "ROUTE-1", "a stale route uses no attempt")
