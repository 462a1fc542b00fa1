"""Load balancing for reads: a busy node's hottest chains gain replicas, and cooler ones move.

Each round plans tasks from the rates in `read_rates.py`, and ticks start them in batches. Each task
is an ordinary transition, which the transition table may refuse.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from pinfold.core.commands import DropReplica, Replicate
from pinfold.core.directory.context import Turn
from pinfold.core.directory.policy import eviction, placement, read_rates
from pinfold.core.directory.policy.read_rates import SERVED
from pinfold.core.directory.records import capacity, health, migration, quotas
from pinfold.core.directory.records.indexes import add
from pinfold.core.directory.records.transitions import is_readable
from pinfold.core.directory.state import Copy, DirectoryState, Hot
from pinfold.core.errors import Refusal
from pinfold.core.ids import (
    AUTHORITATIVE,
    COPIES_MAX,
    INCOMING,
    LOCAL,
    REPLICA,
    Cause,
    GroupId,
    NodeName,
    Tier,
)

AUTOMATIC: Final = 1
"""The ordinal in the copy ID of an automatic replica.

It distinguishes such replicas from requested ones, even after a restart.
"""
GROUPS_MAX: Final = 4_096
"""Maximum number of groups with automatic replicas."""
BUDGET_SHARE: Final = 10
"""Automatic replicas use at most one part in this many of node capacity and of a tenant's quota."""
PARALLEL: Final = 8
ROUND, COOLING = 2, 15
"""The time between rounds, and how long a group must be cool before it loses its replicas.

Both are in repair intervals.
"""
REPLICATE, MOVE, DROP, RUNNING = range(4)


def recover(state: DirectoryState) -> None:
    """Rebuild the table of groups with automatic replicas at the start of a term."""
    groups = [group for copy, group in state.group_of.items() if copy.ordinal == AUTOMATIC]
    state.hot = {
        group: Hot(0, state.meta.clock_ms, sum([one.slots for one in replicas_of(state, group)]))
        for group in groups
    }


def replicas_of(state: DirectoryState, group: GroupId) -> list[Copy]:
    """Return a group's automatic replicas, including unfinished ones."""
    return [
        copy
        for copy in state.copies.get(group, ())
        if copy.id.ordinal == AUTOMATIC and copy.role in (INCOMING, REPLICA)
    ]


def advance(turn: Turn) -> None:
    """Start planned balancing tasks or, if none remain, plan the next round when it is due."""
    state = turn.state
    if state.balancing:
        _run(turn)
    elif (state.heat or state.hot) and turn.now >= state.balance_at:
        state.balance_at = turn.now + ROUND * turn.config.repair_ms
        _cool(turn)
        _plan(turn)


def _cool(turn: Turn) -> None:
    """Visit a batch of hot groups, and plan to drop the replicas of those that have stayed cool.

    A group is cool below an eighth of the read rate that triggered its last replica.
    """
    state = turn.state
    for group in list(islice(state.hot, read_rates.TRACKED)):
        old, replicas = state.hot.pop(group), replicas_of(state, group)
        is_warm = 8 * read_rates.rate(state, group) >= (old.rate or read_rates.ONCE_A_SECOND)
        if replicas:
            state.hot[group] = Hot(
                old.rate,
                turn.now if is_warm else old.warm_at,
                sum([copy.slots for copy in replicas]),
            )
        if not is_warm and turn.now - old.warm_at >= COOLING * turn.config.repair_ms:
            state.balancing.update({(group, copy.node): DROP for copy in replicas})


def _plan(turn: Turn) -> None:
    """Plan replicas and moves until an overloaded node is expected within 25% of the mean load."""
    state, busy = turn.state, read_rates.busy_load(turn)
    nodes = [node for node in state.nodes.values() if node.alive and not node.draining]
    loads = {
        node.name: state.heat[node.name].load if node.name in state.heat else 0 for node in nodes
    }
    mean = sum(loads.values()) // max(1, len(loads))
    overloaded = [name for name, load in loads.items() if 0 < busy <= load and 4 * load > 5 * mean]
    if not overloaded:
        return
    # Take the least recently balanced node, so that one that stays overloaded cannot starve the
    # others.
    source = max(overloaded, key=lambda name: (-state.balanced_at.get(name, 0), loads[name]))
    state.balanced_at[source] = turn.now
    cut_off, share = health.cut_off_from(state, source), max(mean // 2, busy // 4)
    others = [
        name
        for name in loads
        if name != source and name not in cut_off and capacity.usable(turn, name)
    ]
    spent: dict[str, int] = {}
    for group in [group for group in state.hot if group in state.groups]:
        add(spent, state.groups[group].spec.key.tenant, state.hot[group].slots)
    total = sum([node.capacity for node in nodes])
    for chain in read_rates.chains(state, state.heat[source].rates, SERVED)[
        : turn.config.housekeeping_items
    ]:
        if 4 * loads[source] <= 5 * mean:
            return
        load, targets = read_rates.load_of(state, chain), sorted(others, key=loads.__getitem__)
        if load > share or not all(_is_movable(state, group, source) for group in chain):
            tenant = state.groups[next(iter(chain))].spec.key.tenant
            quota = quotas.quota_of(turn.config, tenant, state.tenants) or total
            budget = min(
                total // BUDGET_SHARE - sum(spent.values()),
                quota // BUDGET_SHARE - spent.get(tenant, 0),
            )
            left = _plan_replicas(
                turn, chain, min(COPIES_MAX, -(-load // share)), targets, loads, budget
            )
            add(spent, tenant, budget - left)
        elif targets and loads[targets[0]] + 2 * load <= loads[source]:
            state.balancing.update({(group, targets[0]): MOVE for group in chain})
            loads[source], loads[targets[0]] = loads[source] - load, loads[targets[0]] + load


def _is_movable(state: DirectoryState, group: GroupId, source: NodeName) -> bool:
    """Return whether balancing may move a group off the node `source`.

    A group stays if it is pinned, replicated, in device memory, or mostly read through shared
    memory.
    """
    copy, *others = state.copies[group]
    is_free = (
        not others
        and copy.node == source
        and copy.id not in state.pinned
        and copy.tier is not Tier.HBM
    )
    return is_free and 2 * read_rates.rate(state, group, SERVED) > read_rates.rate(state, group)


def _plan_replicas(
    turn: Turn,
    chain: dict[GroupId, int],
    copies: int,
    targets: list[NodeName],
    loads: dict[NodeName, int],
    budget: int,
) -> int:
    """Plan up to `copies` copies of each group in a chain, and return the remaining budget.

    Replicas are planned one node at a time, and the expected `loads` are updated.
    """
    state = turn.state
    holders = {
        group: [copy.node for copy in state.copies[group] if copy.node in loads] for group in chain
    }
    for target in targets[:COPIES_MAX]:
        for group, nodes in holders.items():
            slots = state.copies[group][0].slots
            if slots <= budget and 0 < len(nodes) < copies and target not in nodes:
                budget -= slots
                state.balancing[group, target] = REPLICATE
                part = chain[group] * read_rates.cost(state, group) // (len(nodes) + 1)
                for node in nodes:
                    loads[node] -= part // len(nodes)
                loads[target] += part
                nodes.append(target)
    return budget


def _run(turn: Turn) -> None:
    """Start a batch of tasks in order, with at most `TRANSFERS_MAX` transfers in flight."""
    state, running = turn.state, 0
    for (group, node), task in list(
        islice(state.balancing.items(), turn.config.housekeeping_items)
    ):
        if task == DROP:
            _drop(turn, group, node)
        elif task != RUNNING and (running >= PARALLEL or not _start(turn, group, node, task)):
            break
        if any(copy.node == node and copy.role is INCOMING for copy in state.copies.get(group, ())):
            state.balancing[group, node] = RUNNING
            running += 1
        else:
            del state.balancing[group, node]
            # Delay the next round until the read rates reflect this change.
            state.balance_at = turn.now + 2 * ROUND * turn.config.repair_ms
    # The first task has waited too long, so discard the plan.
    if turn.now > state.balance_at + turn.config.move_ms:
        state.balancing.clear()


def _start(turn: Turn, group: GroupId, target: NodeName, task: int) -> bool:
    """Start a planned move or replica, if it is still possible.

    Return False if the task must wait for space or for a pin to end.
    """
    state = turn.state
    if not any(map(is_readable, state.copies.get(group, ()))) or migration.already_there(
        turn, state.groups[group], target
    ):
        return True
    slots, is_full = (
        state.copies[group][0].slots,
        task == REPLICATE and group not in state.hot and len(state.hot) >= GROUPS_MAX,
    )
    if is_full or placement.choose(turn, slots, wish=target, evicting=True) != target:
        return True
    eviction.free_for(turn, target, slots)
    if not capacity.has_room(turn, target, slots) or (
        task == MOVE and state.copies[group][0].id in state.pinned
    ):
        return False
    tenant = state.groups[group].spec.key.tenant
    if task == REPLICATE and quotas.exceeds(state, turn.config, tenant, slots, 1):
        eviction.free_quota(turn, tenant, slots)
    record = state.groups[group]
    if task == MOVE:
        if (
            record.state is LOCAL
            and migration.begin(turn, record, target, cause=Cause.BALANCE) is None
        ):
            turn.count("balance_moves")
    elif not isinstance(migration.replicate(turn, Replicate(group, target), AUTOMATIC), Refusal):
        state.hot[group] = Hot(
            read_rates.rate(state, group), turn.now, slots * len(replicas_of(state, group))
        )
        turn.count("hot_replicas")
    return True


def _drop(turn: Turn, group: GroupId, node: NodeName) -> None:
    """Drop a cool replica, unless it is pinned or the group's owner is unreachable."""
    state = turn.state
    has_owner = any(
        copy.role is AUTHORITATIVE and not copy.absent for copy in state.copies.get(group, ())
    )
    for copy in replicas_of(state, group) if has_owner and group in state.hot else ():
        if copy.node == node and copy.id not in state.pinned:
            if not isinstance(migration.drop_replica(turn, DropReplica(group, copy.id)), Refusal):
                turn.count("hot_replicas_dropped")
