"""Quotas: the most room that the groups of one tenant may have together.

A group counts once, however many copies it has, from its `Create` until it is evicted. A tenant near its quota makes room among
its own groups, the least valuable first (`eviction.free_quota`), and nobody else loses any for it.
"""

from __future__ import annotations

from typing import Final

from ..ids import EVICTED, EVICTING
from .indexes import add
from .state import DirectoryConfig, DirectoryState, Group
from .turn import Turn

OTHERS: Final = "*"
"""In place of a tenant: each that has no quota of its own."""


def quota_of(config: DirectoryConfig, tenant: str) -> int:
    """In slots; 0: none."""
    others = 0
    for name, slots in config.quotas:
        if name == tenant:
            return slots
        if name == OTHERS:
            others = slots
    return others


def excess(state: DirectoryState, config: DirectoryConfig, tenant: str, wish: int = 0) -> int:
    """Slots to free: down to the high mark, and until `wish` has room."""
    quota, taken = quota_of(config, tenant), state.taken.get(tenant, 0)
    return max(0, taken - quota * config.high // 1000, taken + wish - quota)


def counts(group: Group) -> bool:
    return group.state is not EVICTING and group.state is not EVICTED


def count_all(state: DirectoryState, config: DirectoryConfig) -> None:
    """At a start: only now it is known which tenants have quotas."""
    state.taken = {}
    for group in state.groups.values() if config.quotas else ():
        enter(state, config, group)


def enter(state: DirectoryState, config: DirectoryConfig, group: Group) -> None:
    tenant = group.spec.key.tenant
    if counts(group) and quota_of(config, tenant):
        add(state.taken, tenant, group.spec.slots)
        if excess(state, config, tenant):
            state.crowding.setdefault(tenant, 0)


def follow(turn: Turn, was: Group | None, group: Group) -> None:
    """A record has changed. What a restore finds of a group may have another size."""
    state, tenant = turn.state, group.spec.key.tenant
    if was is not None and counts(was):
        if counts(group) and was.spec.slots == group.spec.slots:
            return
        if quota_of(turn.config, tenant):
            add(state.taken, tenant, -was.spec.slots)
    enter(state, turn.config, group)
    if tenant in state.crowding:
        turn.wake(turn.now)
