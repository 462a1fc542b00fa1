"""Helpers that the cases share, for the directory and node harnesses."""

from __future__ import annotations

from typing import Any

from pinfold.core import commands as c
from pinfold.core import orders, reports, requests
from pinfold.core.ids import CopyId, NodeName, Role, SessionId, Tier
from pinfold.core.node.state import TierRoom
from tests.support.directory_harness import CLIENT, World
from tests.support.node_harness import C9, N2, NodeWorld, checksums_of, config_of, content, slots_in


def end_by_lease(world: World, ends: SessionId, *others: SessionId) -> None:
    """Advance time until the `expiring` session ends, renewing the nodes and the other sessions."""
    until = world.now + 60_000
    while ends in world.state.sessions:
        assert world.now < until, "the session outlived its lease"
        world.now += 500
        for other in others:
            world.ask(c.KeepAlive(CLIENT, "renew", other))
        beat_all(world)
        world.tick()


def beat_all(world: World) -> None:
    for name, node in list(world.state.nodes.items()):
        if node.alive:
            world.beat(name)


def free_all(world: World) -> int:
    """Report every FREEING copy as freed, and return the number of such copies."""
    freed = 0
    for copy_id, group in list(world.state.group_of.items()):
        if any(
            copy.id == copy_id and copy.role is Role.FREEING for copy in world.state.copies[group]
        ):
            world.freed(copy_id)
            freed += 1
    return freed


def settle(world: World, ms: int = 2_000) -> None:
    """Advance time by `ms`, completing the directory's free orders along the way."""
    for _ in range(ms // 500):
        world.advance(500)
        free_all(world)
    world.tick()


def used(world: World, place: NodeName) -> int:
    return world.state.used.get(place, 0)


def pin_and_unpin(world: World, name: str) -> None:
    """Pin and unpin a group to show that the group is readable."""
    world.do(c.Unpin(world.pin(name)))


def free_orders(world: World, copy: CopyId) -> int:
    return world.orders(orders.Free).count(orders.Free(copy))


def known_of(world: NodeWorld, kind: type) -> list[Any]:
    return [fact for fact in world.facts() if isinstance(fact, kind)]


def freed_of(world: NodeWorld, copy: CopyId) -> int:
    """Return how often the node has reported the copy as freed."""
    return world.facts().count(reports.Freed(copy))


def fetched(world: NodeWorld, name: str, *blocks: int) -> requests.Blocks:
    """Build the source's response to the node's last `Read`.

    The response has the given blocks, or all requested blocks if none are given.
    """
    ask = world.messages(requests.Read)[-1]
    numbers = blocks or ask.blocks
    sums = checksums_of(name, 64)
    data = tuple(content(name, block) for block in numbers)
    given = tuple(sums[block] for block in numbers)
    return requests.Blocks(
        N2, ask.token, C9, numbers, tuple(map(len, data)), "crc32", given, Tier.DRAM, data
    )


def slots_of(world: NodeWorld, copy: CopyId) -> set[tuple[Tier, int]]:
    """Return the `(tier, slot)` pairs that a copy occupies."""
    return {
        (place.instance.tier, slot)
        for place in world.node.state.copies[copy].places
        for slot in slots_in(place.slots)
    }


def small_node(slots: int = 4, **more: Any) -> NodeWorld:
    """Return a registered node with one slab of `slots` slots, and so no moves between tiers."""
    world = NodeWorld(config_of(**{"tiers": (TierRoom(Tier.DRAM, slots),), **more}))
    world.register()
    return world
