"""The groups that are absent although their records do not show it (see `readability.py`).

The eviction order and the choice of a chunk's group are indexes, so they cannot follow a node's
record, which changes all its copies at once. They follow `Chains.absent_groups` instead. The pass
after a lease's expiry adds a node's groups in batches, and repeats that in each new term. The
comparison with the node's inventory removes them.
"""

from __future__ import annotations

from pinfold.core.directory.records import chains, members, stranded
from pinfold.core.directory.records.indexes import add_count
from pinfold.core.directory.records.readability import is_absent_now
from pinfold.core.directory.state import DirectoryState, Group
from pinfold.core.ids import GroupId, NodeName
from pinfold.core.split_tables import split_if_large


def add_group_if_absent(state: DirectoryState, group_id: GroupId) -> None:
    """List a group whose only copy is absent, unless its record shows that."""
    copies = state.copies[group_id]
    if len(copies) != 1 or copies[0].absent or group_id in state.chains.absent_groups:
        return
    if is_absent_now(state, copies[0]):
        state.chains.absent_groups[group_id] = copies[0].node
        _update_dependents(state, state.groups[group_id], copies[0].node, 1)


def remove_group(state: DirectoryState, group_id: GroupId) -> bool:
    """Stop listing a group, and return whether it was listed."""
    node = state.chains.absent_groups.pop(group_id, None)
    if node is not None:
        _update_dependents(state, state.groups[group_id], node, -1)
    return node is not None


def count_absent_children(state: DirectoryState, chunk: GroupId, location: NodeName) -> int:
    """Count a chunk's listed children outside `location`. A chain within one node stays whole."""
    tables = state.chains.absent_children
    return sum([counts.get(chunk, 0) for node, counts in tables.items() if node != location])


def split_tables(state: DirectoryState) -> None:
    """Split the tables once they are large, which otherwise happens only after writes."""
    state.chains.absent_groups = split_if_large(state.chains.absent_groups)
    tables = state.chains.absent_children
    tables.update({node: split_if_large(counts) for node, counts in tables.items()})


def _update_dependents(state: DirectoryState, group: Group, node: NodeName, delta: int) -> None:
    if group.spec.parent is not None:
        _count_child(state, group.spec.parent, node, delta)
    if state.stuck_space.stranded:
        stranded.update_group(state, group.id)
    if state.run_count and (others := members.list_overlapping_groups(state, group.spec)):
        # The children of the shared chunks may now depend on another of these groups.
        for each in (group.id, *others):
            state.ranking.invalidate(each)
        chains.queue_children(state, *group.spec.chunks)


def _count_child(state: DirectoryState, parent: GroupId, node: NodeName, delta: int) -> None:
    tables = state.chains.absent_children
    add_count(tables.setdefault(node, {}), parent, delta)
    if not tables[node]:
        del tables[node]
    for group_id in members.list_groups_with_chunk(state, parent):
        # Most parents are on the same node, and ranking those again would slow its restart.
        if any(copy.node != node for copy in state.copies.get(group_id, ())):
            state.ranking.invalidate(group_id)
