"""Shortfall: a device that has less space than its configured capacity.

The node reports the shortfall, the directory subtracts it, and successful writes reduce it.
"""

from __future__ import annotations

import pytest
from attrs import evolve

from pinfold.cli.doctor import _diagnose_cluster
from pinfold.cli.status import _format_status
from pinfold.core import commands as c
from pinfold.core import events, orders, reports
from pinfold.core.effects import CloneInstance, StoreBlocks
from pinfold.core.ids import Reason, Role, Tier
from pinfold.core.node.state import TierRoom
from pinfold.core.node.tiering import list_memory_only_copies
from pinfold.processes import probe
from pinfold.settings.sources import load
from tests.support.directory_harness import CLIENT, N1, N2, World, id_of, spec_of
from tests.support.node_harness import NodeWorld, config_of, copy_id, write_of


def disk(slots: int = 20) -> NodeWorld:
    """Return a node with one SSD tier, which accepts groups of up to four slots."""
    world = NodeWorld(config_of(tiers=(TierRoom(Tier.SSD, slots, slab=False, high_percent=100),)))
    world.register()
    return world


def refuse(world: NodeWorld, number: int) -> None:
    """Start a write of two blocks, and fail it with `NO_SPACE`."""
    world.reserve(copy_id(number), f"g{number}")
    world.step(write_of(copy_id(number), f"g{number}"))
    world.fail(world.work(StoreBlocks), Reason.NO_SPACE)


def short_of(world: NodeWorld) -> int:
    return sum(world.node.state.shortfall.values())


def told(world: NodeWorld) -> list[int]:
    """Return the shortfall in each heartbeat of the last step."""
    beats = [
        send.message for send in world.ready.send if isinstance(send.message, reports.Heartbeat)
    ]
    return [sum(fill.short for fill in beat.tiers) for beat in beats]


def with_a_full_disk() -> NodeWorld:
    """Return a node whose DRAM is above the high watermark and whose demotion found the SSD
    full.
    """
    world = NodeWorld(config_of(dram=8, ssd=8))
    world.register()
    for number in range(1, 5):
        world.put(copy_id(number), f"g{number}")
    world.fail(world.work(CloneInstance), Reason.NO_SPACE)
    return world


def test_a_write_without_room_tells_at_once_how_much_is_short() -> None:
    world = disk()
    for number in range(5):
        world.put(copy_id(number + 1), f"g{number + 1}")
    refuse(world, 6)
    assert told(world) == [20 - 10]


def test_a_write_that_fails_otherwise_says_nothing_about_room() -> None:
    world = disk()
    world.reserve(copy_id(1), "g1")
    world.step(write_of(copy_id(1), "g1"))
    world.fail(world.work(StoreBlocks))
    assert short_of(world) == 0


def test_room_that_is_used_is_not_short() -> None:
    world = disk()
    for number in range(1, 6):
        world.put(copy_id(number), f"g{number}")
    refuse(world, 6)
    world.order(orders.Free(copy_id(6)))
    world.complete_all()
    world.put(copy_id(7), "g7")
    assert short_of(world) == 8
    for number in range(8, 12):
        world.put(copy_id(number), f"g{number}")
    assert world.node.state.shortfall == {}
    assert world.used(Tier.SSD) == 20


def test_a_full_disk_offers_the_failed_size_and_later_everything() -> None:
    world = disk()
    refuse(world, 1)
    assert short_of(world) == 20 - 2
    world.tick(world.node.config.inventory_ms)
    assert short_of(world) == 0
    world.complete_all()
    for number in range(2, 10):
        world.put(copy_id(number), f"g{number}")
    assert short_of(world) == 0


def test_a_node_smaller_than_its_largest_group_reports_what_it_can_hold():
    world = NodeWorld(config_of(dram=16, ssd=800, group_slots=50))
    world.register()
    for number in range(1, 8):
        world.put(copy_id(number), "g")
    world.complete(world.work(CloneInstance))
    world.fail(world.work(CloneInstance), Reason.NO_SPACE)
    # 16 slots in DRAM and 2 on disk, minus the scaled reserve.
    assert world.node.config.capacity - told(world)[-1] == 17


def test_reusing_freed_disk_space_keeps_the_shortfall():
    world = NodeWorld(config_of(ssd=40))
    world.register()
    for number in (1, 2, 3):
        world.put(copy_id(number), "g", tier=Tier.SSD)
    world.reserve(copy_id(4), "g", tier=Tier.SSD)
    world.step(write_of(copy_id(4), "g"))
    world.fail(world.work(StoreBlocks), Reason.NO_SPACE)
    for number in (1, 4):
        world.order(orders.Free(copy_id(number)))
    world.complete_all()
    world.put(copy_id(5), "g", tier=Tier.SSD)
    assert short_of(world) == 40 - 6


def test_a_move_between_tiers_finds_out_too() -> None:
    """The shortfall is tracked per tier: the SSD has one, and DRAM does not."""
    world = with_a_full_disk()
    assert world.node.state.shortfall == {Tier.SSD: min(8, world.node.config.capacity - 4)}


def test_a_disk_that_has_room_again_is_tried_with_each_inventory() -> None:
    """Each inventory period clears the shortfall, because no write would detect new space.

    The directory respects the reduced capacity, so memory never fills and nothing is demoted.
    """
    world = with_a_full_disk()
    world.complete_all()
    world.order(orders.Free(copy_id(1)))
    world.complete_all()
    world.tick(world.node.config.inventory_ms // 2)
    assert short_of(world) > 0
    world.tick(world.node.config.inventory_ms // 2)
    assert short_of(world) == 0
    assert told(world)[-1] == 0, "the node must report the change immediately"


def test_a_node_that_is_to_end_tries_all_the_same_to_write_its_memory_down() -> None:
    """The disk has free space again, but the node has not detected that yet."""
    world = with_a_full_disk()
    world.complete_all()
    assert short_of(world) > 0
    world.step(events.EndAsked())
    world.complete_all()
    assert list_memory_only_copies(world.node.state) == []


def beat(world: World, short: int) -> None:
    fill = reports.TierFill(Tier.SSD, 100, 0, 0, short)
    term, number = world.state.meta.term, world.state.numbers.get(N1, 0)
    world.step(reports.Heartbeat(N1, world.incarnation(N1), term, number, (fill,)))


def test_status_and_doctor_say_whose_disk_is_short(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(N1, capacity=100)
    beat(world, 50)
    report = evolve(world.query(c.Status(CLIENT, "")), trouble="the disk is full")
    assert (
        "             short     the SSD disk is 200KiB short of its configured capacity"
        in _format_status(report, [])
    )
    monkeypatch.setattr(probe, "fetch_status", lambda *_: report)
    monkeypatch.setattr(probe, "describe_connect_failure", lambda _: "")
    monkeypatch.setattr(probe, "fetch_node_status", lambda *_: None)
    settings = load({}).settings
    found = {
        finding.what: (finding.verdict, finding.sentence)
        for finding in _diagnose_cluster(settings, {}, 1_000)[0]
    }
    assert found["groups"] == ("fail", "new groups are refused: the disk is full")
    assert found["node"][0] == "warn"


def test_what_is_short_counts_against_capacity_and_starts_eviction() -> None:
    world = World(N1, capacity=100, low=850)
    first = [world.put(f"g{number}") for number in range(50)]
    world.tick()
    assert all(world.role(copy) is Role.AUTHORITATIVE for copy in first)
    beat(world, 50)
    assert world.ready.alarm == world.now, "a shortfall must schedule eviction immediately"
    world.tick()
    gone = [copy for copy in first if world.role(copy) is not Role.AUTHORITATIVE]
    assert gone == first[:8], (
        "eviction must stop at the low watermark of the real capacity: 85% of 50"
    )


@pytest.mark.parametrize("short", [0, 1])
def test_room_that_is_short_is_not_given_away(short: int) -> None:
    world = World(N1, N2, capacity=2, high=1000)
    world.put("A", N1)
    world.beat(N2)
    beat(world, short)
    assert world.create("B", N1).node == (N2 if short else N1)


def test_file_headers_start_eviction():
    world = World(N1, capacity=100)
    first = [world.put(f"g{number}") for number in range(60)]
    fill = reports.TierFill(Tier.SSD, 100, 60, overhead=60)
    world.step(
        reports.Heartbeat(
            N1, world.incarnation(N1), world.state.meta.term, world.state.numbers[N1], (fill,)
        )
    )
    world.tick()
    assert world.role(first[0]) is not Role.AUTHORITATIVE


def test_a_held_copy_is_not_evicted_for_it() -> None:
    world = World(N1, capacity=4, high=1000)
    copy = world.put("A")
    world.pin("A")
    beat(world, 4)
    world.tick()
    assert world.role(copy) is Role.AUTHORITATIVE
    world.refused(c.Create(spec_of("B")), "NoSpace")
    beat(world, 0)
    world.create("B")
    assert id_of("B") in world.state.groups
