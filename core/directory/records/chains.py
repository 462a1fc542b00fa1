"""Tracking of unreachable groups: those that follow a missing group in their chain (CHAIN-1).

A change spreads down a chain through `Chains.chain_checks`, one batch per `Tick`.
"""

from __future__ import annotations

from pinfold.core.commands import Spec
from pinfold.core.directory.records import members
from pinfold.core.directory.records.quotas import is_live_group
from pinfold.core.directory.state import DirectoryState
from pinfold.core.ids import GroupId


def is_missing(state: DirectoryState, group_id: GroupId) -> bool:
    group = state.groups.get(group_id)
    return group is None or not is_live_group(group)


def follows_gap(state: DirectoryState, group_id: GroupId) -> bool:
    """Return whether a group is cached, but its parent is missing or unreachable."""
    parent = None if is_missing(state, group_id) else state.groups[group_id].spec.parent
    if parent is None:
        return False
    parent = members.find_chain_group(state, parent)
    return parent in state.chains.unreachable or is_missing(state, parent)


def update_reachability(state: DirectoryState, group_id: GroupId) -> None:
    chains = state.chains
    chunks = state.groups[group_id].spec.chunks
    is_unreachable = follows_gap(state, group_id)
    chains.unreachable_chunks += (is_unreachable - (group_id in chains.unreachable)) * len(chunks)
    if is_unreachable:
        chains.unreachable[group_id] = None
    else:
        chains.unreachable.pop(group_id, None)
    queue_children(state, *chunks)


def queue_children(state: DirectoryState, *chunks: GroupId, evict: bool = False) -> None:
    for parent in filter(state.children.__contains__, chunks):
        first = state.first_child.get(parent)
        for child in (*([first] if first else ()), *state.other_children.get(parent, ())):
            state.chains.chain_checks[child] = evict or state.chains.chain_checks.get(child, False)


def find_parent_group(state: DirectoryState, spec: Spec) -> GroupId | None:
    """Return the ID of the group that has the chunk before this group, or None."""
    return None if spec.parent is None else members.find_chain_group(state, spec.parent)


def has_offloaded_child(state: DirectoryState, group_id: GroupId) -> bool:
    return bool(state.offloaded) and any(
        chunk in state.offloaded and members.find_chain_group(state, chunk) == group_id
        for chunk in state.groups[group_id].spec.chunks
    )
