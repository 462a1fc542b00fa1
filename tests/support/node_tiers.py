"""Builds nodes with copies in several tiers, and inspects their moves."""

from pinfold.core import orders
from pinfold.core.ids import CopyId, Tier
from pinfold.core.node import local_moves
from pinfold.core.node.state import Guard, QueuedOrder, Stage, TierRoom
from tests.support.bare_node import DRAM, HBM, NOW, SPARE, SPEC, SSD, VERIFIED, take_outputs
from tests.support.node_harness import READER, WRITER, NodeHarness, make_config, make_copy_id

THREE_TIERS = (
    TierRoom(HBM, 8, True, 75, 50),
    TierRoom(DRAM, 8, True, 75, 50),
    TierRoom(SSD, 8, False),
)
PROMOTED = {SSD: SPARE, DRAM: VERIFIED}


def make_node_under_pressure(**config) -> NodeHarness:
    """Return a node with four copies of two blocks each in eight DRAM slots.

    Usage exceeds the high watermark of six slots, so a demotion is pending.
    """
    world = NodeHarness(make_config(**config))
    world.register()
    for number in range(1, 5):
        world.put(make_copy_id(number), str(number))
    return world


def list_tiers_of_copy(world: NodeHarness, copy: object) -> list[Tier]:
    return [place.instance.tier for place in world.node.state.copies[copy].places]  # type: ignore[index]


def make_node_with_copies_in_dram_and_ssd(*copies: CopyId, ssd: int = 8) -> NodeHarness:
    """Return a node on which a read has promoted each copy from SSD to DRAM, leaving a spare."""
    world = NodeHarness(make_config(ssd=ssd))
    world.register()
    for copy in copies:
        world.put(copy, str(copy.revision), tier=Tier.SSD)
        world.read(copy)
        world.complete_all_io()
    return world


def get_copy_status_by_tier(world: NodeHarness, copy: CopyId) -> dict[Tier, Stage]:
    return {place.instance.tier: place.stage for place in world.node.state.copies[copy].places}


WITH_SPARE = {Tier.SSD: Stage.SPARE, Tier.DRAM: Stage.VERIFIED}


def list_moves(ctx):
    return [(move.copy, move.source, move.target) for move in ctx.state.moves.values()]


def start_move(ctx, copy, tier):
    assert local_moves.start_local_move(ctx, copy, copy.places[0], tier)
    return take_outputs(ctx)


def lock_in_tier(ctx, copy, tier):
    ctx.state.guards[9] = Guard(9, copy, tier, "process:1", READER, "g", False, True, NOW)
    ctx.adjust_access_guard_count(copy, tier, 1)


def queue_order(ctx, copy, tier, demand):
    ctx.state.admission_queue[copy] = QueuedOrder(
        orders.Reserve(copy, SPEC, tier, WRITER), (), demand
    )
