"""Shortfall: a device that has less space than its configured capacity.

The node reports the shortfall, the directory subtracts it, and successful writes reduce it.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from attrs import evolve

from pinfold.cli.doctor.cluster import judge_cluster, probe_cluster
from pinfold.cli.status import _format_status
from pinfold.core import commands as commands
from pinfold.core import events, orders, reports
from pinfold.core.effects import CloneInstance, StoreBlocks
from pinfold.core.ids import Reason, Role, Tier
from pinfold.core.node.flushing import list_memory_only_copies
from pinfold.core.node.state import TierRoom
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


def total_capacity_shortfall(world: NodeHarness) -> int:
    return sum(world.node.state.shortfall.values())


def list_reported_shortfalls(world: NodeHarness) -> list[int]:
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


def test_node_reports_reduced_capacity_as_soon_as_disk_is_full() -> None:
    world = make_ssd_node()
    for number in range(5):
        world.put(make_copy_id(number + 1), f"g{number + 1}")
    fail_write_for_space(world, 6)
    assert list_reported_shortfalls(world) == [20 - 10]


def test_write_error_other_than_full_disk_does_not_reduce_capacity() -> None:
    world = make_ssd_node()
    world.reserve(make_copy_id(1), "g1")
    world.step(make_write(make_copy_id(1), "g1"))
    world.fail_io(world.oldest_operation(StoreBlocks))
    assert total_capacity_shortfall(world) == 0


def test_successful_writes_restore_capacity_lost_to_full_disk() -> None:
    world = make_ssd_node()
    for number in range(1, 6):
        world.put(make_copy_id(number), f"g{number}")
    fail_write_for_space(world, 6)
    world.send_order(orders.Free(make_copy_id(6)))
    world.complete_all_io()
    world.put(make_copy_id(7), "g7")
    assert total_capacity_shortfall(world) == 8
    for number in range(8, 12):
        world.put(make_copy_id(number), f"g{number}")
    assert world.node.state.shortfall == {}
    assert world.used_slots(Tier.SSD) == 20


def test_full_disk_still_admits_a_trial_write_and_later_recovers() -> None:
    world = make_ssd_node()
    fail_write_for_space(world, 1)
    assert total_capacity_shortfall(world) == 20 - 2
    world.tick(world.node.config.inventory_ms)
    assert total_capacity_shortfall(world) == 0
    world.complete_all_io()
    for number in range(2, 10):
        world.put(make_copy_id(number), f"g{number}")
    assert total_capacity_shortfall(world) == 0


def test_node_with_less_space_than_largest_group_reports_real_capacity():
    world = NodeHarness(make_config(dram=16, ssd=800, group_slots=50))
    world.register()
    for number in range(1, 8):
        world.put(make_copy_id(number), "g")
    world.complete_io(world.oldest_operation(CloneInstance))
    world.fail_io(world.oldest_operation(CloneInstance), Reason.NO_SPACE)
    # The usable capacity is 16 slots in DRAM plus 2 on disk, minus a slot kept in reserve.
    assert world.node.config.capacity - list_reported_shortfalls(world)[-1] == 17


def test_capacity_stays_reduced_if_write_only_reuses_freed_space():
    world = NodeHarness(make_config(ssd=40))
    world.register()
    for number in (1, 2, 3):
        world.put(make_copy_id(number), "g", tier=Tier.SSD)
    world.reserve(make_copy_id(4), "g", tier=Tier.SSD)
    world.step(make_write(make_copy_id(4), "g"))
    world.fail_io(world.oldest_operation(StoreBlocks), Reason.NO_SPACE)
    for number in (1, 4):
        world.send_order(orders.Free(make_copy_id(number)))
    world.complete_all_io()
    world.put(make_copy_id(5), "g", tier=Tier.SSD)
    assert total_capacity_shortfall(world) == 40 - 6


def test_demotion_to_full_disk_reduces_capacity_of_that_tier_only() -> None:
    """The shortfall is tracked per tier: the SSD has one, and DRAM does not."""
    world = make_node_with_full_disk()
    assert world.node.state.shortfall == {Tier.SSD: min(8, world.node.config.capacity - 4)}


def test_capacity_lost_to_full_disk_is_restored_periodically() -> None:
    """The node resets its shortfall periodically, because no write would discover new disk space.

    The directory respects the reduced capacity, so memory never fills and nothing is written to
    disk.
    """
    world = make_node_with_full_disk()
    world.complete_all_io()
    world.send_order(orders.Free(make_copy_id(1)))
    world.complete_all_io()
    world.tick(world.node.config.inventory_ms // 2)
    assert total_capacity_shortfall(world) > 0
    world.tick(world.node.config.inventory_ms // 2)
    assert total_capacity_shortfall(world) == 0
    assert list_reported_shortfalls(world)[-1] == 0, "the node must report the change immediately"


def test_shutdown_flush_tries_disk_that_was_reported_full() -> None:
    """The disk has free space again, but the node has not detected that yet."""
    world = make_node_with_full_disk()
    world.complete_all_io()
    assert total_capacity_shortfall(world) > 0
    world.step(events.EndAsked())
    world.complete_all_io()
    assert list_memory_only_copies(world.node.state) == []


def report_capacity_shortfall(world: DirectoryHarness, missing_slots: int) -> None:
    fill = reports.TierFill(Tier.SSD, 100, 0, 0, missing_slots)
    term = world.state.meta.term
    number = world.state.membership.numbers.get(N1, 0)
    world.step(reports.Heartbeat(N1, world.incarnation_of(N1), term, number, (fill,)))


def test_status_and_doctor_show_disk_smaller_than_configured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = DirectoryHarness(N1, capacity=100)
    report_capacity_shortfall(world, 50)
    report = evolve(world.run_query(commands.Status(CLIENT, "")), trouble="the disk is full")
    assert "n1: the SSD disk is 200KiB short of its configured capacity" in _format_status(
        report, []
    )
    monkeypatch.setattr(probe, "fetch_status", lambda *_, **__: report)
    monkeypatch.setattr(probe, "describe_connect_failure", lambda _: "")
    monkeypatch.setattr(probe, "fetch_node_status", lambda *_: SimpleNamespace(counters=()))
    config = load({})
    found = {
        finding.what: (finding.verdict, finding.sentence)
        for finding in judge_cluster(probe_cluster(config.settings, 1_000), config)
    }
    assert found["groups"] == ("fail", "new groups are refused: the disk is full")
    assert found["node"][0] == "warn"


def test_reported_disk_shortage_lowers_capacity_and_starts_eviction() -> None:
    world = DirectoryHarness(N1, capacity=100, low=850)
    first = [world.put(f"g{number}") for number in range(50)]
    world.tick()
    assert all(world.role_of(copy) is Role.AUTHORITATIVE for copy in first)
    report_capacity_shortfall(world, 50)
    assert world.ready.alarm == world.now, "a shortfall must schedule eviction immediately"
    world.tick()
    evicted = [copy for copy in first if world.role_of(copy) is not Role.AUTHORITATIVE]
    assert evicted == first[:8], (
        "eviction must stop at the low watermark of the real capacity: 85% of 50"
    )


@pytest.mark.parametrize("short", [0, 1])
def test_placement_skips_node_whose_disk_has_less_space_than_configured(short: int) -> None:
    world = DirectoryHarness(N1, N2, capacity=2, high=1000)
    world.put("A", N1)
    world.send_heartbeat(N2)
    report_capacity_shortfall(world, short)
    assert world.create("B", N1).node == (N2 if short else N1)


def test_file_header_overhead_starts_eviction():
    world = DirectoryHarness(N1, capacity=100)
    first = [world.put(f"g{number}") for number in range(60)]
    fill = reports.TierFill(Tier.SSD, 100, 60, overhead=60)
    world.step(
        reports.Heartbeat(
            N1,
            world.incarnation_of(N1),
            world.state.meta.term,
            world.state.membership.numbers[N1],
            (fill,),
        )
    )
    world.tick()
    assert world.role_of(first[0]) is not Role.AUTHORITATIVE


def test_reduced_node_capacity_does_not_evict_pinned_copy() -> None:
    world = DirectoryHarness(N1, capacity=4, high=1000)
    copy = world.put("A")
    world.pin("A")
    report_capacity_shortfall(world, 4)
    world.tick()
    assert world.role_of(copy) is Role.AUTHORITATIVE
    world.expect_refusal(commands.Create(make_spec("B")), "NoSpace")
    report_capacity_shortfall(world, 0)
    world.create("B")
    assert group_id_of("B") in world.state.groups
