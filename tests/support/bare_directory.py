"""Directory states built by hand, for tests of functions that read only a few tables."""

from __future__ import annotations

from typing import Any

from attrs import evolve

from pinfold.core.directory import Directory
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.state import Copy, DirectoryConfig, Group, Node
from pinfold.core.ids import AUTHORITATIVE, LOCAL, REPLICA, CopyId, GroupId, NodeName, Peer, Tier
from tests.support.directory_harness import BLOCK, N1, STORE, make_spec

NOW = 100_000
NO_ALARM = 10**9


def make_context(**config: Any) -> StepContext:
    """Return a step at time `NOW` and revision 50 of an empty directory."""
    state = Directory.blank("test")
    state.alarm_at = NO_ALARM
    return StepContext(state, DirectoryConfig(**config), NOW, revision=50)


def add_node(ctx: StepContext, name: NodeName, **fields: Any) -> None:
    ctx.state.nodes[name] = evolve(Node(name, Peer(f"node/{name}"), "boot", 3, 100, ()), **fields)


def add_group(
    ctx: StepContext, name: str, *nodes: NodeName, slots: int = 1, tenant: str = "t", **spec: Any
) -> GroupId:
    """Add a LOCAL group, created at revision 5, with its owner and replicas on `nodes`.

    Its ID is `group_id_of(name)` whatever its size and tenant.
    """
    state = ctx.state
    base = make_spec(name, **spec)
    group = base.group
    sized = evolve(base, key=evolve(base.key, tenant=tenant), sizes=(BLOCK * slots,))
    state.groups[group] = Group(group, sized, LOCAL, created=5)
    state.copies[group] = ()
    for node in nodes or (N1,):
        copy = CopyId(0, 5 + len(state.group_of), 0)
        role = REPLICA if state.copies[group] else AUTHORITATIVE
        state.copies[group] += (Copy(copy, node, node == STORE, Tier.DRAM, role, slots),)
        state.group_of[copy] = group
    return group


def change_copy(ctx: StepContext, group: GroupId, index: int, **fields: Any) -> None:
    copies = list(ctx.state.copies[group])
    copies[index] = evolve(copies[index], **fields)
    ctx.state.copies[group] = tuple(copies)
