"""Whether a copy can be read now, given its record and that of its node.

A node's restart would rewrite all its groups' records twice if each had to show the absence. A
group's *sole* copy is therefore absent, whatever its record says, from the end of its node's lease
until an inventory confirms it. The next change of the group's record stores the absence.

All decisions use `is_readable_now`. Indexes use `transitions.is_readable`, which reads the record
alone, and learn of these absences from `absent_groups.py`.
"""

from __future__ import annotations

from pinfold.core.directory.context import StepContext
from pinfold.core.directory.state import Copy, DirectoryState
from pinfold.core.evolve import evolve
from pinfold.core.ids import AUTHORITATIVE, REPLICA, GroupId, NodeName


def may_lack_copies(state: DirectoryState, location: NodeName) -> bool:
    """Return whether a location is a node that is down, or has yet to confirm its copies."""
    node = state.nodes.get(location)
    return node is not None and (node.unconfirmed > 0 or not node.alive)


def is_absent_now(state: DirectoryState, copy: Copy) -> bool:
    if copy.absent or not may_lack_copies(state, copy.node):
        return copy.absent
    return is_sole_copy(state, copy) and not _is_confirmed(state, copy)


def is_readable_now(state: DirectoryState, copy: Copy) -> bool:
    return (copy.role is AUTHORITATIVE or copy.role is REPLICA) and not is_absent_now(state, copy)


def is_sole_copy(state: DirectoryState, copy: Copy) -> bool:
    return copy.role is AUTHORITATIVE and len(state.copies[state.group_of[copy.id]]) == 1


def _is_confirmed(state: DirectoryState, copy: Copy) -> bool:
    """Return whether the running comparison with its node's inventory has passed a copy.

    Such a copy must count at once. An eviction drops an absent copy without an order to free it,
    and the comparison would not find the file again.
    """
    comparison = state.inventories.comparing.get(copy.node)
    return (
        comparison is not None
        and comparison.term == state.meta.term
        and copy.id <= comparison.after
    )


def list_readable_copies(state: DirectoryState, group_id: GroupId) -> list[Copy]:
    return [copy for copy in state.copies.get(group_id, ()) if is_readable_now(state, copy)]


def list_copies_now(ctx: StepContext, group_id: GroupId) -> tuple[Copy, ...]:
    """Return a group's copies as a transition must see them, each with its present absence."""
    copies = ctx.state.copies.get(group_id, ())
    if len(copies) == 1 and not copies[0].absent and is_absent_now(ctx.state, copies[0]):
        return (evolve(copies[0], absent=True, due=ctx.now + ctx.config.absent_limit_ms),)
    return copies
