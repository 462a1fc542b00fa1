"""Second copies of widely shared prefixes.

Without one, the loss of a single node would cause a miss for every prompt with that prefix.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.commands import Replicate
from pinfold.core.directory.context import Turn
from pinfold.core.directory.policy import eviction, placement, usage
from pinfold.core.directory.records import capacity, health, migration
from pinfold.core.errors import Refusal
from pinfold.core.ids import LOCAL, GroupId

REPLICA_SHARE: Final = 16
"""Extra copies use at most one part in this many of the cluster's capacity."""
COPIES_A_TICK: Final = 16
CHUNKS_PER_CHILD: Final = 8
"""A prefix is widely shared if it has at least one child per this many chunks.

A long document with few questions about it is not.
"""


def replicate(turn: Turn) -> None:
    """Start a batch of replicas for one entry of `DirectoryState.shared_prefixes`.

    Each new child of a prefix adds the prefix to that table again.
    """
    state = turn.state
    if not state.common_heads:
        return
    last, _ = state.common_heads.popitem()
    budget = usage.capacity_in_groups(turn) // REPLICA_SHARE - (
        len(state.group_of) - len(state.groups)
    )
    single = [
        group
        for group in _head(turn, last)
        if len(state.copies[group]) == 1 and state.groups[group].state is LOCAL
    ]
    target = placement.NONE
    for group in single[:COPIES_A_TICK] if len(single) <= budget else ():
        owner = state.copies[group][0]
        avoid = (owner.node, *health.cut_off_from(state, owner.node))
        target = placement.choose(turn, owner.slots, home=target, avoid=avoid, evicting=True)
        if not target or owner.absent:
            return
        eviction.free_for(turn, target, owner.slots)
        if not capacity.has_room(turn, target, owner.slots):
            state.common_heads[last] = None
            return
        if isinstance(migration.replicate(turn, Replicate(group, target)), Refusal):
            return
        usage.touch(turn, group, times=0)
        turn.count("head_replicas")
    if COPIES_A_TICK < len(single) <= budget:
        state.common_heads[last] = None


def _head(turn: Turn, last: GroupId) -> list[GroupId]:
    """Return the chain that ends in `last`, from its start, or [] if it is not widely shared."""
    state = turn.state
    longest = min(turn.config.locate_groups_max, CHUNKS_PER_CHILD * state.children.get(last, 0))
    chain: list[GroupId] = []
    group: GroupId | None = last
    while group is not None and group in state.groups:
        if len(chain) >= longest:
            return []
        chain.append(group)
        group = state.groups[group].spec.parent
    return chain[::-1]
