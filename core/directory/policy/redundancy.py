"""`Replicate` with a number of copies: the directory's side of a synchronously replicated put."""

from __future__ import annotations

from pinfold.core.answers import ItemAnswer, ReplicaAccepted
from pinfold.core.commands import DropReplica, Replicate
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy import balancing, placement, ranking
from pinfold.core.directory.records import capacity, health, migration, quotas
from pinfold.core.directory.records.transitions import is_readable
from pinfold.core.errors import Refusal
from pinfold.core.ids import FREEING, INCOMING, RETIRING


def handle_replicate(ctx: StepContext, body: Replicate) -> ItemAnswer | Refusal:
    """Handle a `Replicate` that asks for a total number of readable copies.

    The response either confirms that the group has enough copies, or identifies an unfinished
    replica for the client to wait for. If `body.copies` is 0, just start one replica.
    """
    state, group = ctx.state, ctx.find_group_visible_to_tenant(body.group) if body.copies else None
    copies = () if group is None else state.copies[group.id]
    readable = [copy for copy in copies if is_readable(copy)]
    if group is None or not readable:
        return migration.begin_replication(ctx, body)
    # Replicas created by load balancing do not count, because they are dropped when the read rate
    # falls.
    automatic = balancing.automatic_replicas_of(state, group.id)
    lasting = [copy for copy in readable if copy not in automatic]
    if len(lasting) >= body.copies:
        return ReplicaAccepted(group.id, lasting[-1].id, ctx.next_revision(), enough=True)
    for copy in copies:
        if copy.role is INCOMING:
            return ReplicaAccepted(group.id, copy.id, ctx.next_revision())
    slots, parent = group.spec.slots, group.spec.parent
    if (
        0
        < quotas.quota_of(ctx.config, group.spec.key.tenant, state.tenants) * ctx.config.high
        < body.copies * slots * 1_000
    ):
        return Refusal(
            "TooLarge", f"{body.copies} copies would fill the tenant's quota", check="quota"
        )
    avoid = (
        *[copy.node for copy in readable],
        *health.list_nodes_unable_to_reach_source(state, readable[0].node),
    )
    available = len(readable) + len(
        [
            name
            for name in capacity.list_candidate_nodes(ctx, slots, placement.NO_NODE)
            if name not in avoid
        ]
    )
    if available < body.copies:
        detail = (
            f"only {available} nodes can hold a copy: ask for fewer copies, or see `pinfold status`"
        )
        return Refusal("NodeNotReady", detail, check="enough_nodes")
    avoid += tuple([copy.node for copy in copies if copy.role is not FREEING])
    hosts = [state.nodes[copy.node].host for copy in readable if not copy.store]
    same_host = tuple([node.name for node in state.nodes.values() if node.host in hosts])
    home = next(
        (copy.node for copy in state.copies.get(parent or group.id, ()) if copy.node not in avoid),
        placement.NO_NODE,
    )
    target = body.target or placement.choose_node(
        ctx, slots, home=home, avoid=avoid + same_host, evicting=True
    )
    target = target or placement.choose_node(ctx, slots, home=home, avoid=avoid, evicting=True)
    if not target:
        # Drop automatic replicas, so that their nodes can take the requested copies.
        if automatic and lasting and not any(copy.role is RETIRING for copy in copies):
            for copy in sorted(automatic, key=lambda copy: copy.id in state.pinned)[
                : body.copies - len(lasting)
            ]:
                migration.handle_drop_replica(ctx, DropReplica(group.id, copy.id))
        return Refusal(
            "NoSpace",
            "held groups fill the other nodes",
            check="has_room",
            retry_after_ms=ctx.config.retry_after_ms,
        )
    pending_slots = state.pressure.get((target,), 0)
    response = migration.begin_replication(ctx, Replicate(group.id, target, body.deadline_ms))
    # Add these slots to those already requested at the target, so that the next tick evicts enough
    # for all refused replicas of the batch.
    if isinstance(response, Refusal) and not capacity.has_capacity(ctx, target, slots):
        return capacity.request_eviction(
            ctx,
            response,
            min(pending_slots + slots, ranking.evictable_slots(ctx, target)),
            (target,),
        )
    return response
