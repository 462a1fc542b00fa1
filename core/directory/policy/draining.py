"""Draining of a node, one batch of copies per `Tick`.

In a full cluster, the least valuable groups of any node are evicted to free space for the rest.
"""

from __future__ import annotations

from itertools import islice

from pinfold.core.directory.context import Turn
from pinfold.core.directory.policy import eviction, placement, ranking
from pinfold.core.directory.records import capacity, health, migration
from pinfold.core.directory.records.ledger import copy_in, happen, read_off
from pinfold.core.directory.records.table import MOVING, On
from pinfold.core.directory.records.transitions import NOWHERE, is_readable
from pinfold.core.directory.state import DirectoryConfig, DirectoryState, Group, Node
from pinfold.core.ids import AUTHORITATIVE, REPLICA, Cause, NodeName, Reason


def has_work(state: DirectoryState, config: DirectoryConfig, node: Node) -> bool:
    """Return whether a drain can start more work now.

    The node must be below its limit of concurrent moves, and have copies that were not visited
    since the last change.
    """
    there = len(state.copies_at.get(node.name, ())) if node.draining and node.alive else 0
    return (
        state.in_vain.get(node.name, 0) < there
        and len(state.moves.get(node.name, ())) < config.drain_moves_max
    )


def drain(turn: Turn, node: Node) -> None:
    """Move or drop a batch of a draining node's copies.

    The oldest come first, so that the chunks of a chain follow their parents.
    """
    state, config = turn.state, turn.config
    here = state.copies_at.get(node.name, {})
    first = turn.revision
    for copy_id, group_id in list(islice(here.items(), config.housekeeping_items)):
        if not has_work(state, config, node):
            return
        while _evict_instead(turn, state.groups[group_id], node):
            if turn.revision - first >= config.housekeeping_items:
                return
        group, copies = state.groups[group_id], state.copies[group_id]
        copy = copy_in(copies, copy_id)
        if copy is None:
            continue
        if copy.role is REPLICA and not copy.absent:
            # Keep the last readable copy until the owner returns or this copy is promoted.
            if any(is_readable(other) for other in copies if other is not copy):
                happen(turn, group, On.DROP_REPLICA, copy, read_off(turn, group, copy))
        elif (
            copy.role is AUTHORITATIVE
            and not copy.absent
            and group.state not in MOVING
            and not _move(turn, group, node)
        ):
            state.in_vain[node.name] = len(here)
            return
        here[copy_id] = here.pop(copy_id)
        state.in_vain[node.name] = state.in_vain.get(node.name, 0) + 1


def _targets(
    turn: Turn, node: Node, slots: int, home: NodeName = placement.NONE
) -> tuple[NodeName, list[NodeName]]:
    """Return the node ("" for none) and the shared stores that can receive a drained group.

    If none is reachable, unreachable ones are retried, because a network partition must not lose
    data.
    """
    stores = capacity.stores_with_room(turn, node, slots)
    working = [store for store in stores if not health.store_fails(turn.state, node.name, store)]
    target = placement.choose(
        turn, slots, home=home, avoid=health.cut_off_from(turn.state, node.name), evicting=True
    )
    return (
        (target, working)
        if target or working
        else (placement.choose(turn, slots, home=home, evicting=True), stores)
    )


def _evict_instead(turn: Turn, group: Group, node: Node) -> bool:
    """Evict a draining node's least valuable group, if moving `group` would displace a better one.

    Return whether a copy was evicted.
    """
    slots = group.spec.slots
    target, stores = _targets(turn, node, slots)
    if not target or capacity.above_watermark(turn, target, slots) <= 0 or stores:
        return False
    own, other = ranking.lowest(turn, node.name), ranking.lowest(turn, target)
    return (
        own is not None
        and other is not None
        and own < other
        and eviction.drop_lowest(turn, node.name)
    )


def _move(turn: Turn, group: Group, node: Node) -> bool:
    """Move a group to another node, or else to a shared store, or else evict it once it is unheld.

    Return False if the drain must wait for the target to free space or to recover.
    """
    slots, parent = group.spec.slots, group.spec.parent
    target, targets = _targets(turn, node, slots, placement.home_of(turn, parent))
    if target and not targets and not group.leaving and group.move_after <= turn.now:
        eviction.free_for(turn, target, slots)
        if not capacity.has_room(turn, target, slots):
            return False
    if target and (not targets or capacity.above_watermark(turn, target, slots) <= 0):
        targets.insert(0, target)
    group = turn.state.groups[group.id]
    for name in targets:
        refusal = migration.begin(turn, group, name, cause=Cause.DRAIN, allow_pinned=True)
        if refusal is None or refusal.reason == "MoveTooSoon":
            return True
    if not targets and any(
        health.is_avoided(turn.state, name) for name in turn.state.nodes if name != node.name
    ):
        return False  # the degraded node may accept the group once it recovers
    if not targets and migration.evict(turn, group, Reason.DRAINED) is None:
        turn.count("evictions")
    elif not targets and not group.leaving:
        happen(turn, group, On.LEAVE, NOWHERE, read_off(turn, group, NOWHERE))
    return True
