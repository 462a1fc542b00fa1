"""Prefetching of looked-up chunks from SSD and shared stores into memory before they are read.

Prefetches are hints: losing one costs only latency.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Final

from pinfold.core.answers import Route
from pinfold.core.commands import Replicate
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy import eviction, placement
from pinfold.core.directory.records import capacity, health, migration
from pinfold.core.effects import Send
from pinfold.core.errors import Refusal
from pinfold.core.ids import GroupId, NodeName, Role, State, Tier
from pinfold.core.orders import Prefetch

QUEUE_MAX: Final = 4_096
IN_FLIGHT_MAX: Final = 32
"""Maximum prefetches from shared stores in flight."""


def request_prefetch(ctx: StepContext, routes: Sequence[Route], near: NodeName) -> None:
    """Start loading the groups that a lookup found on SSD or in a shared store into memory.

    Nodes are asked to load their own copies. Groups in a shared store are queued for replication to
    a node.
    """
    state = ctx.state
    slow = [route for route in routes if route.tier >= Tier.SSD]
    if not slow:
        return
    for name in dict.fromkeys([route.node for route in slow if route.address]):
        copies = tuple([route.copy for route in routes if route.node == name])
        ctx.send.append(Send(state.nodes[name].address, Prefetch(state.meta.shard, copies)))
    # Limit the total size, so that a long chain does not evict its own start.
    budget = max([node.capacity for node in state.nodes.values()], default=0)
    for route in slow:
        if not route.address and budget > 0 and len(state.prefetches) < QUEUE_MAX:
            budget -= 2 * state.groups[route.group].spec.slots
            state.prefetches.setdefault(route.group, near)
            ctx.request_tick(ctx.now)


def advance_prefetches(ctx: StepContext) -> None:
    """Keep up to `IN_FLIGHT_MAX` of the oldest queued prefetches running."""
    queue, running = ctx.state.prefetches, 0
    for group_id, near in list(islice(queue.items(), 4 * IN_FLIGHT_MAX)):
        copies = ctx.state.copies[group_id]
        is_running: bool | None = any(copy.role is Role.INCOMING for copy in copies)
        if (
            near is not None
            and len(copies) == 1
            and ctx.state.groups[group_id].state is State.REMOTE
        ):
            is_running = _start_prefetch(ctx, group_id, near) if running < IN_FLIGHT_MAX else None
        if is_running is None:
            return
        if is_running:
            queue[group_id] = None
            running += 1
        else:
            del queue[group_id]


def _start_prefetch(ctx: StepContext, group_id: GroupId, near: NodeName) -> bool | None:
    """Start copying a group from its shared store to a node, and return whether the copy started.

    The preferred node is `near`, and then the node of the group's parent. Return None if space is
    still being freed, so that the caller retries.
    """
    state = ctx.state
    spec = state.groups[group_id].spec
    parent_copies = state.copies.get(spec.parent, ()) if spec.parent else ()
    home = next((copy.node for copy in parent_copies if not copy.store), placement.NO_NODE)
    avoid = tuple(
        [
            name
            for name, node in state.nodes.items()
            if state.copies[group_id][0].node not in node.stores
        ]
    )
    avoid += health.list_nodes_unable_to_reach_source(state, state.copies[group_id][0].node)
    target = placement.choose_node(
        ctx, spec.slots, preferred=near, home=home, avoid=avoid, evicting=True
    )
    if not target:
        return False
    eviction.evict_to_fit(ctx, target, spec.slots)
    if not capacity.has_capacity(ctx, target, spec.slots):
        return None
    if isinstance(migration.begin_replication(ctx, Replicate(group_id, target)), Refusal):
        return False
    ctx.increment_counter("prefetches")
    return True
