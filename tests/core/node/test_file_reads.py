"""Reads of files: when they promote a copy, and what a full node writes for them."""

from attrs import evolve

from pinfold.core import orders, requests
from pinfold.core.effects import CloneInstance, LoadBlocks
from pinfold.core.ids import Tier
from pinfold.core.node.state import TierRoom
from tests.support.node_harness import (
    READER,
    NodeHarness,
    make_config,
    make_copy_id,
    make_read,
    make_write,
    manifest_of,
)

C1 = make_copy_id(1)


def make_node_with_file():
    world = NodeHarness()
    world.register()
    world.put(C1, "1", tier=Tier.SSD)
    return world


def make_full_node(high_percent=98):
    """Return a node with 44 copies, whose free space holds 4 more, and its copies on SSD."""
    tiers = (TierRoom(Tier.DRAM, 32, high_percent=high_percent), TierRoom(Tier.SSD, 64, slab=False))
    world = NodeHarness(make_config(tiers=tiers))
    world.register()
    for copy in map(make_copy_id, range(1, 45)):
        world.reserve(copy, "g")
        world.step(evolve(make_write(copy, "g"), manifest=manifest_of("g")))
        world.complete_all_io()
    return world, list(world.node.state.lru[Tier.SSD])


def run_events(world, events):
    """Run each event and all I/O that it causes. Return that I/O in the order of submission."""
    operations = []
    for event in events:
        world.step(event)
        while world.operations:
            operations.append(next(iter(world.operations.values())))
            world.complete_io(operations[-1])
    return operations


def list_moves(operations, target):
    moves = [each for each in operations if isinstance(each, CloneInstance)]
    return [move.target.copy for move in moves if move.target.tier is target]


def test_promotion_is_submitted_before_the_load_that_causes_it():
    operations = run_events(make_node_with_file(), [evolve(make_read(C1), unverified=True)])
    assert list(map(type, operations)) == [CloneInstance, LoadBlocks]
    assert operations[1].unverified


def test_later_request_of_a_split_read_starts_no_promotion():
    assert list_moves(run_events(make_node_with_file(), [make_read(C1, 1)]), Tier.DRAM) == []


def test_read_into_full_dram_is_not_followed_by_a_promotion():
    world, files = make_full_node(high_percent=100)
    assert list_moves(run_events(world, [make_read(files[0])]), Tier.DRAM) == []
    # That read has made space for the next one.
    assert list_moves(run_events(world, [make_read(files[1])]), Tier.DRAM) == [files[1]]


def test_read_that_overtakes_its_prefetch_cancels_it():
    world, files = make_full_node(high_percent=100)
    world.step(orders.Prefetch(0, (files[0],)))
    assert list_moves(run_events(world, [make_read(files[0])]), Tier.DRAM) == []


def test_scanning_a_full_node_writes_nothing_after_the_first_pass():
    world, files = make_full_node()
    reads = list(map(make_read, files))
    assert len(list_moves(run_events(world, reads), Tier.SSD)) <= 4
    operations = run_events(world, reads * 2)
    assert list_moves(operations, Tier.SSD) == []
    assert len(list_moves(operations, Tier.DRAM)) >= len(files)


def test_copy_that_is_hot_in_shared_memory_outlasts_a_scan():
    world, (hot, *files) = make_full_node()
    run_events(world, [make_read(hot), requests.HaveRead(READER, ((hot, 1),))])
    run_events(world, map(make_read, files[:8]))
    assert hot in world.node.state.lru[Tier.DRAM]


def test_prefetch_on_a_full_node_does_not_displace_its_own_start():
    world, files = make_full_node()
    run_events(world, [orders.Prefetch(0, tuple(files))])
    assert [copy for copy in files if copy in world.node.state.lru[Tier.DRAM]] == files[:2]


def test_interleaved_split_reads_do_not_displace_each_other():
    world, files = make_full_node()
    operations = run_events(world, [make_read(copy, 0) for copy in files[:8]])
    promoted = list_moves(operations, Tier.DRAM)
    assert len(promoted) == 2
    assert {world.read(copy, 1).tier for copy in promoted} == {Tier.DRAM}
    assert list_moves(run_events(world, [make_read(files[8], 0)]), Tier.DRAM) == [files[8]]
