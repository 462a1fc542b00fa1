"""Shortfall: a device that has less space than its configured capacity.

The node reports the shortfall, the directory subtracts it, and successful writes reduce it.
"""

from __future__ import annotations

import pytest
from attrs import evolve

from pinfold.cli.doctor import _diagnose_cluster
from pinfold.cli.status import _format_status
from pinfold.core import commands as commands
from pinfold.core import events, orders, reports
from pinfold.core.effects import CloneInstance, StoreBlocks
from pinfold.core.ids import Reason, Role, Tier
from pinfold.core.node.state import TierRoom
from pinfold.core.node.tiering import list_memory_only_copies
from pinfold.processes import probe
from pinfold.settings.sources import load
from tests.support.directory_harness import CLIENT, N1, N2, DirectoryHarness, group_id_of, make_spec
from tests.support.node_harness import NodeHarness, make_config, make_copy_id, make_write


def make_ssd_node(slots: int = 20) -> NodeHarness:
    """Return a node with one SSD tier, which accepts groups of up to four slots."""
    world = NodeHarness(
        make_config(tiers=(TierRoom(Tier.SSD, slots, slab=False, high_percent=100),))
    )
    world.register()
    return world


def fail_write_for_space(world: NodeHarness, number: int) -> None:
    """Start a write of two blocks, and fail it with `NO_SPACE`."""
    world.reserve(make_copy_id(number), f"g{number}")
    world.step(make_write(make_copy_id(number), f"g{number}"))
    world.fail_io(world.oldest_operation(StoreBlocks), Reason.NO_SPACE)


def total_shortfall(world: NodeHarness) -> int:
    return sum(world.node.state.shortfall.values())


def reported_shortfalls(world: NodeHarness) -> list[int]:
    """Return the shortfall in each heartbeat of the last step."""
    heartbeats = [
        send.message for send in world.ready.send if isinstance(send.message, reports.Heartbeat)
    ]
    return [sum(fill.short for fill in heartbeat.tiers) for heartbeat in heartbeats]


def make_node_with_full_disk() -> NodeHarness:
    """Return a node that tried to demote a copy from DRAM, and found its SSD full."""
    world = NodeHarness(make_config(dram=8, ssd=8))
    world.register()
    for number in range(1, 5):
        world.put(make_copy_id(number), f"g{number}")
    world.fail_io(world.oldest_operation(CloneInstance), Reason.NO_SPACE)
    return world


def test_full_disk_reports_shortfall_immediately() -> None:
    world = make_ssd_node()
    for number in range(5):
        world.put(make_copy_id(number + 1), f"g{number + 1}")
    fail_write_for_space(world, 6)
    assert reported_shortfalls(world) == [20 - 10]


def test_other_write_errors_cause_no_shortfall() -> None:
    world = make_ssd_node()
    world.reserve(make_copy_id(1), "g1")
    world.step(make_write(make_copy_id(1), "g1"))
    world.fail_io(world.oldest_operation(StoreBlocks))
    assert total_shortfall(world) == 0


def test_successful_writes_reduce_shortfall() -> None:
    world = make_ssd_node()
    for number in range(1, 6):
        world.put(make_copy_id(number), f"g{number}")
    fail_write_for_space(world, 6)
    world.send_order(orders.Free(make_copy_id(6)))
    world.complete_all()
    world.put(make_copy_id(7), "g7")
    assert total_shortfall(world) == 8
    for number in range(8, 12):
        world.put(make_copy_id(number), f"g{number}")
    assert world.node.state.shortfall == {}
    assert world.used_slots(Tier.SSD) == 20


def test_shortfall_leaves_space_for_one_write_then_clears() -> None:
    world = make_ssd_node()
    fail_write_for_space(world, 1)
    assert total_shortfall(world) == 20 - 2
    world.tick(world.node.config.inventory_ms)
    assert total_shortfall(world) == 0
    world.complete_all()
    for number in range(2, 10):
        world.put(make_copy_id(number), f"g{number}")
    assert total_shortfall(world) == 0


def test_node_below_group_size_reports_real_capacity():
    world = NodeHarness(make_config(dram=16, ssd=800, group_slots=50))
    world.register()
    for number in range(1, 8):
        world.put(make_copy_id(number), "g")
    world.complete_io(world.oldest_operation(CloneInstance))
    world.fail_io(world.oldest_operation(CloneInstance), Reason.NO_SPACE)
    # The usable capacity is 16 slots in DRAM plus 2 on disk, minus a slot kept in reserve.
    assert world.node.config.capacity - reported_shortfalls(world)[-1] == 17


def test_reusing_freed_disk_space_keeps_the_shortfall():
    world = NodeHarness(make_config(ssd=40))
    world.register()
    for number in (1, 2, 3):
        world.put(make_copy_id(number), "g", tier=Tier.SSD)
    world.reserve(make_copy_id(4), "g", tier=Tier.SSD)
    world.step(make_write(make_copy_id(4), "g"))
    world.fail_io(world.oldest_operation(StoreBlocks), Reason.NO_SPACE)
    for number in (1, 4):
        world.send_order(orders.Free(make_copy_id(number)))
    world.complete_all()
    world.put(make_copy_id(5), "g", tier=Tier.SSD)
    assert total_shortfall(world) == 40 - 6


def test_failed_demotion_records_shortfall_per_tier() -> None:
    """The shortfall is tracked per tier: the SSD has one, and DRAM does not."""
    world = make_node_with_full_disk()
    assert world.node.state.shortfall == {Tier.SSD: min(8, world.node.config.capacity - 4)}


def test_shortfall_clears_with_each_inventory() -> None:
    """The node resets its shortfall periodically, because no write would discover new disk space.

    The directory respects the reduced capacity, so memory never fills and nothing is written to
    disk.
    """
    world = make_node_with_full_disk()
    world.complete_all()
    world.send_order(orders.Free(make_copy_id(1)))
    world.complete_all()
    world.tick(world.node.config.inventory_ms // 2)
    assert total_shortfall(world) > 0
    world.tick(world.node.config.inventory_ms // 2)
    assert total_shortfall(world) == 0
    assert reported_shortfalls(world)[-1] == 0, "the node must report the change immediately"


def test_shutdown_flush_ignores_shortfall() -> None:
    """The disk has free space again, but the node has not detected that yet."""
    world = make_node_with_full_disk()
    world.complete_all()
    assert total_shortfall(world) > 0
    world.step(events.EndAsked())
    world.complete_all()
    assert list_memory_only_copies(world.node.state) == []


def report_shortfall(world: DirectoryHarness, short: int) -> None:
    fill = reports.TierFill(Tier.SSD, 100, 0, 0, short)
    term, number = world.state.meta.term, world.state.numbers.get(N1, 0)
    world.step(reports.Heartbeat(N1, world.incarnation_of(N1), term, number, (fill,)))


def test_status_and_doctor_report_shortfall(monkeypatch: pytest.MonkeyPatch) -> None:
    world = DirectoryHarness(N1, capacity=100)
    report_shortfall(world, 50)
    report = evolve(world.run_query(commands.Status(CLIENT, "")), trouble="the disk is full")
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


def test_shortfall_lowers_capacity_and_starts_eviction() -> None:
    world = DirectoryHarness(N1, capacity=100, low=850)
    first = [world.put(f"g{number}") for number in range(50)]
    world.tick()
    assert all(world.role_of(copy) is Role.AUTHORITATIVE for copy in first)
    report_shortfall(world, 50)
    assert world.ready.alarm == world.now, "a shortfall must schedule eviction immediately"
    world.tick()
    evicted = [copy for copy in first if world.role_of(copy) is not Role.AUTHORITATIVE]
    assert evicted == first[:8], (
        "eviction must stop at the low watermark of the real capacity: 85% of 50"
    )


@pytest.mark.parametrize("short", [0, 1])
def test_placement_avoids_space_lost_to_shortfall(short: int) -> None:
    world = DirectoryHarness(N1, N2, capacity=2, high=1000)
    world.put("A", N1)
    world.send_heartbeat(N2)
    report_shortfall(world, short)
    assert world.create("B", N1).node == (N2 if short else N1)


def test_file_header_overhead_starts_eviction():
    world = DirectoryHarness(N1, capacity=100)
    first = [world.put(f"g{number}") for number in range(60)]
    fill = reports.TierFill(Tier.SSD, 100, 60, overhead=60)
    world.step(
        reports.Heartbeat(
            N1, world.incarnation_of(N1), world.state.meta.term, world.state.numbers[N1], (fill,)
        )
    )
    world.tick()
    assert world.role_of(first[0]) is not Role.AUTHORITATIVE


def test_shortfall_does_not_evict_pinned_copy() -> None:
    world = DirectoryHarness(N1, capacity=4, high=1000)
    copy = world.put("A")
    world.pin("A")
    report_shortfall(world, 4)
    world.tick()
    assert world.role_of(copy) is Role.AUTHORITATIVE
    world.expect_refusal(commands.Create(make_spec("B")), "NoSpace")
    report_shortfall(world, 0)
    world.create("B")
    assert group_id_of("B") in world.state.groups
