"""A node that gives each copy in memory a spare file while it runs."""

from itertools import permutations
from random import Random

import pytest
from attrs import evolve

from pinfold.core import events, orders, requests
from pinfold.core.effects import CloneInstance, LoadBlocks, ReleaseInstance
from pinfold.core.ids import SLOT_BYTES, Reason, Tier
from pinfold.core.reports import Heartbeat
from tests.support.bare_node import C1, C2, C3, C4
from tests.support.node_harness import (
    NodeHarness,
    make_config,
    make_copy_id,
    make_read,
    make_spec,
    make_write,
    manifest_of,
)
from tests.support.node_tiers import THREE_TIERS


def make_node(dram=32, ssd=32, **options):
    world = NodeHarness(make_config(dram, ssd, write_behind=True, **options))
    world.register()
    return world


def put_without_disk(world, *copies):
    """Put copies, and complete all I/O except the writes of files."""
    for copy in copies:
        world.reserve(copy, "g")
        world.step(evolve(make_write(copy, "g"), manifest=manifest_of("g")))
        while others := [
            each for each in world.pending_operations(object) if type(each) is not CloneInstance
        ]:
            world.complete_io(others[0])


def list_writes(world):
    return [clone.target.copy for clone in world.pending_operations(CloneInstance)]


@pytest.mark.parametrize(("slots", "batch"), [(6, [C4, C3, C2]), (4, [C4, C3])])
def test_newest_copies_form_the_next_batch(slots, batch):
    world = make_node(local_moves_bytes=slots * SLOT_BYTES)
    put_without_disk(world, C1, C2, C3, C4)
    assert list_writes(world) == [C1]
    world.complete_io(world.oldest_operation(CloneInstance))
    assert list_writes(world) == batch
    world.complete_all_io()
    assert set(world.node.state.spares[Tier.SSD]) == {C1, C2, C3, C4}
    assert world.read(C1).tier is Tier.DRAM


def test_failed_write_is_repeated_after_a_pause():
    world = make_node()
    put_without_disk(world, C1)
    world.fail_io(world.oldest_operation(CloneInstance))
    world.complete_all_io()
    assert not world.node.state.spares[Tier.SSD]
    world.tick(world.node.config.move_retry_ms)
    assert list_writes(world) == [C1]


def test_freed_copies_keep_no_file():
    world = make_node()
    put_without_disk(world, C1, C2)
    for copy in C1, C2:
        world.send_order(orders.Free(copy))
    world.complete_all_io()
    assert not world.node.state.copies
    assert not world.node.state.unwritten


def test_hung_write_does_not_delay_a_demotion():
    world = make_node(dram=6, local_moves_max=1)
    put_without_disk(world, C1)
    world.complete_all_io()
    put_without_disk(world, C2, C3)
    assert C1 in world.node.state.lru[Tier.SSD]


@pytest.mark.parametrize("event", [events.Tick(), events.EndAsked()])
def test_denied_request_for_space_is_repeated(event):
    world = make_node(ssd=2)
    put_without_disk(world, C1, C2)
    world.complete_all_io()
    denied, _ = world.sent_messages(Heartbeat)[-1].evict
    link = world.node.state.link
    world.step(
        orders.HeartbeatSeen(
            0, link.term, link.incarnation, False, evicted=orders.SpaceGrant(denied, 0, 0)
        )
    )
    assert world.node.state.eviction_request == (0, 0)
    world.step(event)
    heartbeat = world.sent_messages(Heartbeat)[-1]
    assert heartbeat.evict == (denied + 1, 2)
    assert heartbeat.keeps_running is isinstance(event, events.Tick)


@pytest.mark.parametrize("is_stopping", [False, True])
@pytest.mark.parametrize("reader", ["scrub", "client"])
def test_victim_that_is_being_read_needs_no_second_victim(reader, is_stopping):
    world = NodeHarness(make_config(ssd=2, write_behind=not is_stopping, scrub_ms=100))
    world.step(events.InstanceFound(C1, make_spec("g"), manifest_of("g"), Tier.SSD))
    world.register()
    put_without_disk(world, C2)
    if reader == "scrub":
        world.tick(world.node.config.scrub_ms)
    else:
        world.step(make_read(C1, 1))  # block 0 would start a promotion
    assert [load.instance.copy for load in world.pending_operations(LoadBlocks)] == [C1]
    if is_stopping:
        world.step(events.EndAsked())
    request, slots = world.sent_messages(Heartbeat)[-1].evict
    world.send_order(orders.Free(C1))
    link = world.node.state.link
    grant = request, slots, link.number
    world.step(
        orders.HeartbeatSeen(
            0, link.term, link.incarnation, False, evicted=orders.SpaceGrant(*grant)
        )
    )
    world.complete_all_io()
    assert max(each.evict for each in world.sent_messages(Heartbeat)) == (request, 2)
    assert C2 in world.node.state.spares[Tier.SSD]


def test_coldest_copy_is_demoted_by_its_running_write():
    world = make_node(dram=6, local_moves_max=1)
    put_without_disk(world, C1, C2, C3)
    assert list_writes(world) == [C1]
    world.complete_io(world.oldest_operation(CloneInstance))
    assert list(world.node.state.lru[Tier.SSD]) == [C1]


def test_running_write_demotes_no_copy_that_is_read():
    world = make_node(dram=6, local_moves_max=1)
    put_without_disk(world, C1)
    world.step(requests.Acquire("client/a", "guard", "process:a", C1))
    put_without_disk(world, C2, C3)
    world.complete_all_io()
    assert C1 in world.node.state.lru[Tier.DRAM]


def test_copy_keeps_its_file_between_memory_tiers():
    world = make_node(tiers=THREE_TIERS)
    state = world.node.state
    for copy in C1, C2, C3, C4:
        world.put(copy, "g", tier=Tier.HBM)
        world.complete_all_io()
    for tier in Tier.DRAM, Tier.HBM:
        assert C1 in state.spares[Tier.SSD]
        assert world.read(C1).tier is tier
        world.complete_all_io()


def start_move_between_memory_tiers():
    world = make_node(tiers=THREE_TIERS)
    for copy in C1, C2, C3, C4:
        world.put(copy, "g", tier=Tier.HBM)
        world.complete_all_io()
    world.step(orders.Prefetch(0, (C1,)))
    clone = world.oldest_operation(CloneInstance)
    assert {clone.source.tier, clone.target.tier} == {Tier.HBM, Tier.DRAM}
    return world, clone


@pytest.mark.parametrize("order", list(permutations((Tier.HBM, Tier.DRAM, Tier.SSD), 2)))
def test_interrupted_move_ends_with_the_second_release(order):
    world, clone = start_move_between_memory_tiers()
    copy = clone.source.copy
    world.fail_io(clone, Reason.CORRUPT)
    world.send_order(orders.Free(copy))
    pending = world.pending_operations(ReleaseInstance)
    releases = {each.instance.tier: each for each in pending if each.instance.copy == copy}
    for tier in order:
        assert copy in world.node.state.moves
        world.complete_io(releases[tier])
    assert copy not in world.node.state.moves


@pytest.mark.parametrize("is_tier_lost", [False, True])
def test_copy_falls_back_to_its_file_during_a_move(is_tier_lost):
    world, clone = start_move_between_memory_tiers()
    state = world.node.state
    if is_tier_lost:
        world.step(events.TierWithdrawn(clone.source.tier))
    else:
        world.fail_io(clone, Reason.CORRUPT)
    assert clone.source.copy in state.lru[Tier.SSD]
    world.complete_all_io()
    assert not state.moves
    assert set(state.copies) == {C1, C2, C3, C4}


@pytest.mark.parametrize("seed", range(20))
def test_every_copy_gets_a_file_in_any_order_of_events(seed):
    """The harness checks the node's invariants after each step."""
    random = Random(seed)
    world = make_node(tiers=(*THREE_TIERS[:2], evolve(THREE_TIERS[2], slots=100)))
    state = world.node.state
    for number in range(1, 30):
        copy = make_copy_id(number)
        world.reserve(copy, "g", tier=random.choice([Tier.HBM, Tier.DRAM]))
        world.step(evolve(make_write(copy, "g"), manifest=manifest_of("g")))
        world.step(make_read(make_copy_id(random.randint(1, number)), 0, 1, token=str(number)))
        if random.random() < 0.3:
            world.send_order(orders.Free(make_copy_id(random.randint(1, number))))
        if number == 20 + seed:
            world.step(events.TierWithdrawn(Tier.HBM))
        while (pending := world.pending_operations(object)) and random.random() < 0.9:
            operation = random.choice(pending)
            if type(operation) is CloneInstance and random.random() < 0.1:
                world.fail_io(operation, random.choice([Reason.FAILED, Reason.CORRUPT]))
            else:
                world.complete_io(operation)
        world.tick(world.node.config.move_retry_ms)
    world.complete_all_io()
    assert not state.moves
    assert {*state.lru[Tier.HBM], *state.lru[Tier.DRAM]} == set(state.spares[Tier.SSD])
