"""A node's work stays bounded at any size, and a shrunk tier keeps its files."""

import random
from collections import OrderedDict

from pinfold.core import events, orders, split_tables
from pinfold.core.effects import CloneInstance, LoadBlocks, ReleaseInstance
from pinfold.core.ids import Tier
from pinfold.core.node import io, registration
from pinfold.core.reports import Heartbeat, Inventory, Register
from tests.support.node_harness import (
    NodeHarness,
    make_config,
    make_copy_id,
    make_read,
    make_spec,
    manifest_of,
)

IDS = [make_copy_id(revision) for revision in range(10, 130, 10)]


def start_node_with_files(ssd=64, **config):
    world = NodeHarness(make_config(ssd=ssd, **config))
    for copy in reversed(IDS):
        world.step(events.InstanceFound(copy, make_spec("a"), manifest_of("a"), Tier.SSD))
    world.register()
    return world


def finish_inventory(world):
    for _ in range(10):
        world.tick(registration.PARTS_PAUSE_MS)
    return world.sent_messages(Inventory)


def test_inventory_is_sent_in_batches_while_copies_change():
    world = start_node_with_files(inventory_part=2)
    assert len(world.sent_messages(Inventory)) == registration.PARTS_PER_STEP
    late = make_copy_id(75)
    new = make_copy_id(200)
    for copy in (IDS[0], IDS[6]):
        world.send_order(orders.Free(copy))
    world.complete_all_io()
    for copy in (late, make_copy_id(76), new):
        world.reserve(copy, "b")
    world.expect_no_change(orders.HeartbeatSeen(0, 1, 1, inventory=True))
    parts = finish_inventory(world)
    assert [(each.part, each.parts, each.snapshot, each.number) for each in parts] == [
        (part, 6, 1, 0) for part in range(6)
    ]
    listed = [entry.copy for each in parts for entry in each.entries]
    assert listed == sorted({*IDS, late, make_copy_id(76)} - {IDS[6]})


def test_new_term_restarts_the_inventory():
    world = start_node_with_files(inventory_part=2)
    world.sent.clear()
    world.step(orders.HeartbeatSeen(0, 2, 1, inventory=True))
    assert [(each.term, each.part) for each in finish_inventory(world)] == [
        (2, part) for part in range(6)
    ]


def test_requested_spec_is_in_a_later_batch():
    world = start_node_with_files(inventory_part=2)
    world.send_order(orders.Identify((IDS[-1],)))
    assert finish_inventory(world)[-1].entries[-1].spec == make_spec("a")


def test_scrub_queue_is_filled_in_batches(monkeypatch):
    monkeypatch.setattr(io, "SCRUB_BATCH", 2)
    world = start_node_with_files(scrub_ms=10_000)
    scrubbed = []
    world.tick(10_000)
    for _ in range(20):
        assert len(world.node.state.scrub_queue) < 4
        for load in world.pending_operations(LoadBlocks):
            scrubbed.append(load.instance.copy)
            world.step(events.WorkFailed(load.job, load.instance.copy, 0))
        world.tick(100)
    assert list(dict.fromkeys(scrubbed)) == IDS


def test_shrunk_tier_keeps_its_files_until_the_directory_evicts():
    world = start_node_with_files(ssd=8)
    assert not world.pending_operations(ReleaseInstance)
    assert [entry.copy for entry in world.sent_messages(Inventory)[0].entries] == IDS
    registered = world.sent_messages(Register)[0]
    assert registered.capacity - sum(fill.overhead for fill in registered.tiers) == 8
    for copy in IDS[4:]:  # among them all that had slots
        world.send_order(orders.Free(copy))
        world.complete_all_io()
    ssd = world.sent_messages(Heartbeat)[-1].tiers[-1]
    assert (ssd.used, ssd.overhead, sorted(world.node.state.copies)) == (8, 0, IDS[:4])


def test_surplus_file_is_read_without_a_promotion():
    """As a spare, it would be deleted, or be demoted into slots that the tier does not have."""
    world = start_node_with_files(ssd=8)
    world.step(make_read(IDS[0], 0, 1))
    assert [load.instance.tier for load in world.pending_operations(LoadBlocks)] == [Tier.SSD]
    assert not world.pending_operations(CloneInstance)


def test_order_admitted_to_a_full_disk_displaces_a_spare_before_the_next_demotion():
    world = NodeHarness(make_config(local_moves_max=1))
    world.register()
    world.put(IDS[0], "coldest")
    world.put(IDS[1], "promoted", tier=Tier.SSD)
    world.read(IDS[1], 0, 1)
    world.complete_all_io()
    assert IDS[1] in world.node.state.spares[Tier.SSD]
    world.put(IDS[2], "file", tier=Tier.SSD)
    world.reserve(IDS[3], "unsealed")
    for copy, blocks, tier in zip(
        IDS[4:], (4, 3, 1), (Tier.DRAM, Tier.SSD, Tier.DRAM), strict=False
    ):
        world.reserve(copy, f"queued {blocks}", blocks, tier)
    assert len(world.node.state.admission_queue) == 3
    world.complete_all_io()
    assert (world.used_slots(Tier.DRAM), world.used_slots(Tier.SSD)) == (8, 8)


def test_large_tables_are_replaced(monkeypatch):
    monkeypatch.setattr(split_tables, "SPLIT_SIZE", 3)
    state = start_node_with_files().node.state
    assert type(state.copies) is split_tables.SplitTable
    assert type(state.lru[Tier.SSD]) is split_tables.LinkedTable
    assert list(state.lru[Tier.SSD]) == IDS[::-1]


def test_linked_table_keeps_the_order_of_an_ordered_dict():
    old = OrderedDict.fromkeys(range(10))
    rng = random.Random(1)
    tables = (old.copy(), split_tables.LinkedTable(old))
    for _ in range(2_000):
        key = rng.randrange(20)
        action = rng.randrange(3)
        for table in tables:
            if action == 0:
                table.setdefault(key, -key)
            elif action == 1:
                table.pop(key, None)
            elif key in table:
                table.move_to_end(key)
        assert list(tables[1].items()) == list(tables[0].items())
        assert len(tables[1]) == len(tables[0])
