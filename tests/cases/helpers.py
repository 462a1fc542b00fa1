"""Helpers that the bug cases share, built on the directory and node test harnesses."""

from __future__ import annotations

from typing import Any

from pinfold.core import commands as commands
from pinfold.core import orders, reports, requests
from pinfold.core.ids import CopyId, NodeName, Role, SessionId, Tier
from pinfold.core.node.state import TierRoom
from tests.support.directory_harness import CLIENT, DirectoryHarness
from tests.support.node_harness import (
    C9,
    N2,
    NodeHarness,
    block_content,
    checksums_of,
    make_config,
    slot_numbers,
)


def expire_session(world: DirectoryHarness, expiring: SessionId, *others: SessionId) -> None:
    """Advance time until the `expiring` session ends, renewing the nodes and the other sessions."""
    until = world.now + 60_000
    while expiring in world.state.sessions:
        assert world.now < until, "the session outlived its lease"
        world.now += 500
        for other in others:
            world.send_request(commands.KeepAlive(CLIENT, "renew", other))
        send_heartbeats(world)
        world.tick()


def send_heartbeats(world: DirectoryHarness) -> None:
    for name, node in list(world.state.nodes.items()):
        if node.alive:
            world.send_heartbeat(name)


def confirm_all_pending_frees(world: DirectoryHarness) -> int:
    """Report every FREEING copy as freed, and return the number of such copies."""
    freed = 0
    for copy_id, group in list(world.state.group_of.items()):
        if any(
            copy.id == copy_id and copy.role is Role.FREEING for copy in world.state.copies[group]
        ):
            world.report_freed(copy_id)
            freed += 1
    return freed


def advance_and_complete_frees(world: DirectoryHarness, ms: int = 2_000) -> None:
    """Advance time by `ms`, completing the directory's free orders along the way."""
    for _ in range(ms // 500):
        world.advance(500)
        confirm_all_pending_frees(world)
    world.tick()


def used_slots(world: DirectoryHarness, place: NodeName) -> int:
    return world.state.used.get(place, 0)


def pin_and_unpin(world: DirectoryHarness, name: str) -> None:
    """Pin and unpin a group to show that the group is readable."""
    world.execute(commands.Unpin(world.pin(name)))


def count_free_orders(world: DirectoryHarness, copy: CopyId) -> int:
    return world.sent_orders(orders.Free).count(orders.Free(copy))


def count_freed_reports(world: NodeHarness, copy: CopyId) -> int:
    """Return how often the node has reported the copy as freed."""
    return world.items_reported_to_directory().count(reports.Freed(copy))


def make_fetch_response(world: NodeHarness, name: str, *blocks: int) -> requests.Blocks:
    """Build the source's response to the node's last `Read`.

    The response has the given blocks, or all requested blocks if none are given.
    """
    request = world.sent_messages(requests.Read)[-1]
    numbers = blocks or request.blocks
    all_checksums = checksums_of(name, 64)
    data = tuple(block_content(name, block) for block in numbers)
    checksums = tuple(all_checksums[block] for block in numbers)
    return requests.Blocks(
        N2, request.token, C9, numbers, tuple(map(len, data)), "crc32", checksums, Tier.DRAM, data
    )


def occupied_slots(world: NodeHarness, copy: CopyId) -> set[tuple[Tier, int]]:
    """Return the `(tier, slot)` pairs that a copy occupies."""
    return {
        (place.instance.tier, slot)
        for place in world.node.state.copies[copy].places
        for slot in slot_numbers(place.slots)
    }


def make_small_node(slots: int = 4, **overrides: Any) -> NodeHarness:
    """Return a registered node whose only tier is DRAM with `slots` slots.

    With a single tier, the node never demotes or promotes a copy.
    """
    world = NodeHarness(make_config(**{"tiers": (TierRoom(Tier.DRAM, slots),), **overrides}))
    world.register()
    return world
