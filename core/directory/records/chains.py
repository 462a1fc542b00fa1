"""Tracking of unreachable groups: those that follow a missing group in their chain (CHAIN-1).

A change spreads down a chain through `DirectoryState.chain_checks`, one batch per `Tick`.
"""

from __future__ import annotations

from pinfold.core.directory.records.quotas import is_live_group
from pinfold.core.directory.state import DirectoryState
from pinfold.core.ids import GroupId


def is_missing(state: DirectoryState, group_id: GroupId) -> bool:
    group = state.groups.get(group_id)
    return group is None or not is_live_group(group)


def follows_gap(state: DirectoryState, group_id: GroupId) -> bool:
    """Return whether a group is cached, but its parent is missing or unreachable."""
    parent = None if is_missing(state, group_id) else state.groups[group_id].spec.parent
    return parent is not None and (parent in state.unreachable or is_missing(state, parent))


def update_reachability(state: DirectoryState, group_id: GroupId) -> None:
    if follows_gap(state, group_id):
        state.unreachable[group_id] = None
    else:
        state.unreachable.pop(group_id, None)
    queue_children(state, group_id)


def queue_children(state: DirectoryState, parent: GroupId, *, evict: bool = False) -> None:
    if parent in state.children:
        first = state.first_child.get(parent)
        for child in (*([first] if first else ()), *state.other_children.get(parent, ())):
            state.chain_checks[child] = evict or state.chain_checks.get(child, False)
