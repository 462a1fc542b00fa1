"""One step of a node as its rules see it, and the points at which they are checked."""

from __future__ import annotations

from functools import cached_property
from typing import Any, get_args

from pinfold.core import effects, events, orders, reports, requests
from pinfold.core.commands import Spec
from pinfold.core.ids import NO_COPY, CopyId, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import (
    Copy,
    CopyJob,
    LocalMove,
    MovePurpose,
    NodeState,
    Stage,
    TierRoom,
)
from pinfold.core.reports import Condition
from pinfold.verify.promises.rules import RuleSet

COMPLETIONS = get_args(events.Completion)
NEW_COPY_ORDERS = (orders.Reserve, orders.Fetch, orders.Spill)


class NodeStep:
    """A node's step from `before` to `after`, with the outputs in `ready`.

    - `old_link`, `link`: the node's registration with the directory, before and after.
    - `order`: the instruction that the node has accepted in this step, or None.
    - `op`: the storage operation whose result the event is, or None.
    - `failure`: the reason for which that operation has failed, or None.
    - `facts`: what the node reports to the directory.
    """

    def __init__(
        self, before: NodeState, node: Node, event: Any, ready: effects.Ready, now: int
    ) -> None:
        self.config = node.config
        self.boot = node.boot
        self.before = before
        self.after = node.state
        self.event = event
        self.ready = ready
        self.now = now
        self.old_link = before.link
        self.link = node.state.link
        is_accepted = type(event) is orders.Order and self.link != self.old_link
        self.order: Any = event.body if is_accepted else None
        self.op = before.ops.get(getattr(event, "job", 0))
        self.failure: Reason | None = getattr(event, "reason", None)
        self.is_tick = type(event) is events.Tick
        self._sent: dict[type, list[Any]] = {}
        for send in ready.send:
            self._sent.setdefault(type(send.message), []).append(send.message)
        self.facts = [fact for report in self.list_sent(reports.Report) for fact in report.facts]
        # A node both gets and sends reads, so only those that it gets select rules.
        sent = [kind for kind in self._sent if kind is not requests.Read]
        self.kinds = type(event), type(self.order), *sent

    def list_sent(self, kind: type) -> list[Any]:
        return self._sent.get(kind, [])

    def list_replies(self, kind: type) -> list[Any]:
        return [reply.message for reply in self.ready.reply if type(reply.message) is kind]

    def list_io(self, kind: type) -> list[Any]:
        return [io for io in self.ready.transfer if type(io) is kind]

    def get_room(self, tier: Tier) -> TierRoom:
        return next(room for room in self.config.tiers if room.tier is tier)

    def is_freed_by_order(self, copy: CopyId) -> bool:
        return type(self.order) in (orders.Free, orders.FreeObject) and self.order.copy == copy

    def find_fetch(self) -> CopyJob | None:
        """Return the fetch that a peer's response belongs to, as it was before the step."""
        return self.before.jobs.get(self.before.fetch_tokens.get(self.event.token, NO_COPY))

    def find_spec(self, copy: CopyId) -> Spec | None:
        """Return the spec of a copy that the node had, or was told to relay."""
        record = self.before.relays.get(copy) or self.before.copies.get(copy)
        return None if record is None else record.spec

    @property
    def relay_of_read(self) -> orders.Relay | None:
        """The directory's notice, if the event is a read of an object that the node relays."""
        if type(self.event) is not requests.Read or self.event.copy in self.before.copies:
            return None
        return self.before.relays.get(self.event.copy)

    @cached_property
    def changed_copies(self) -> list[tuple[Copy | None, Copy | None]]:
        """The old and new record of each copy that has changed. None stands for no record."""
        old, new = self.before.copies, self.after.copies
        return [
            (old.get(key), new.get(key))
            for key in {**old, **new}
            if old.get(key) is not new.get(key)
        ]

    @cached_property
    def started_moves(self) -> list[LocalMove]:
        """The new demotions and promotions, without those for a flush or a repair."""
        # A failed move can end and start again in one step, and then has the same record.
        cloned = {io.target.copy for io in self.list_io(effects.CloneInstance)}
        return [
            move
            for move in self.after.moves.values()
            if move.purpose is MovePurpose.TIERING
            if move != self.before.moves.get(move.copy) or move.copy in cloned
        ]


def is_verified(copy: Copy | None) -> bool:
    return copy is not None and copy.condition is Condition.VERIFIED


def find_tier(copy: Copy | None) -> Tier | None:
    """Return the fastest tier in which a copy can be read."""
    if copy is None:
        return None
    tiers = [place.instance.tier for place in copy.places if place.stage is Stage.VERIFIED]
    return min(tiers, default=None)


def find_stage(copy: Copy, tier: Tier) -> Stage | None:
    return next((place.stage for place in copy.places if place.instance.tier is tier), None)


def has_file(copy: Copy) -> bool:
    return any(place.instance.tier >= Tier.SSD for place in copy.places)


def list_blocks(mask: int) -> list[int]:
    return [block for block in range(mask.bit_length()) if mask >> block & 1]


def list_local_copies(state: NodeState) -> list[CopyId]:
    return sorted(key for key, copy in state.copies.items() if not copy.store)


def get_store_queue(state: NodeState) -> dict[CopyId, tuple[Any, int]]:
    """Return the transfers to or from shared stores that wait, each as its order and deadline."""
    for_stores, _ = state.queued_jobs
    return for_stores


on_node_step = RuleSet[NodeStep]()
"""Each step. The event, the accepted order and the messages to the directory select the rules."""
on_node_protocol = RuleSet[NodeStep]()
"""The same, unless the checker omits the protocol. Only from here on is `now` known."""
on_active_node = RuleSet[NodeStep]()
"""The same, unless the node is fenced off."""
