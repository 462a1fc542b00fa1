"""Moves between a node's own tiers (see "Tiering within a node" in protocol.md).

The new instance is written first, the old one stays while it is guarded, and the copy ID does not
change.
"""

import pytest
from attrs import evolve

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    LoadBlocks,
    Ready,
    ReleaseInstance,
    StoreBlocks,
)
from pinfold.core.ids import CopyId, NodeName, Reason, Tier
from pinfold.core.node.state import Stage, TierRoom
from pinfold.core.node.tiering import is_flush_complete, list_memory_only_copies
from pinfold.core.reports import CopyLost, Freed, Heartbeat, TierChanged
from pinfold.verify.promises.node_step import NodeStep
from tests.support.node_harness import (
    READER,
    NodeHarness,
    block_content,
    make_config,
    make_copy_id,
    make_read,
    make_spec,
    make_write,
    manifest_of,
)

C1, C2, C3, C4 = (make_copy_id(number) for number in range(1, 5))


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


def test_coldest_copies_are_demoted_to_low_watermark() -> None:
    world = make_node_under_pressure()
    assert world.oldest_operation(CloneInstance).source.copy == C1
    assert len(world.operations) == 2
    world.complete_all_io()
    assert [list_tiers_of_copy(world, copy) for copy in (C1, C2, C3, C4)] == [[Tier.SSD]] * 2 + [
        [Tier.DRAM]
    ] * 2
    assert [
        fact for fact in world.items_reported_to_directory() if isinstance(fact, TierChanged)
    ] == [
        TierChanged(C1, Tier.SSD),
        TierChanged(C2, Tier.SSD),
    ]
    response = world.read(C1)
    assert (response.tier, response.data[0]) == (Tier.SSD, block_content("1", 0))


def test_demotions_wait_until_the_disk_is_writable() -> None:
    world = NodeHarness()
    world.register()
    world.step(events.WritabilityChanged(Tier.SSD, is_writable=False))
    for number in range(1, 5):
        world.put(make_copy_id(number), str(number))
    assert not world.pending_operations(CloneInstance)
    world.step(events.WritabilityChanged(Tier.SSD, is_writable=True))
    world.step(events.Tick())
    world.complete_all_io()
    assert list_tiers_of_copy(world, C1) == [Tier.SSD]


def test_recently_read_copy_is_not_demoted() -> None:
    world = NodeHarness()
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
    world.read(C1)
    world.put(C4, "4")
    assert world.oldest_operation(CloneInstance).source.copy == C2


def test_guarded_copy_is_not_demoted() -> None:
    world = NodeHarness()
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
    world.step(requests.Acquire(READER, "g", "process:1/1", C1))
    world.put(C4, "4")
    assert world.oldest_operation(CloneInstance).source.copy == C2


def test_demotion_keeps_dram_data_until_read_ends() -> None:
    world = make_node_under_pressure()
    clone = world.oldest_operation(CloneInstance)
    world.step(make_read(C1))
    load = world.oldest_operation(LoadBlocks)
    assert load.instance.tier is Tier.DRAM
    world.complete_io(clone)
    assert list_tiers_of_copy(world, C1) == [Tier.DRAM, Tier.SSD]
    assert not world.pending_operations(ReleaseInstance)
    world.step(make_read(C1, token="second"))
    # Reads and guards that start after the demotion use the new instance on SSD.
    assert world.pending_operations(LoadBlocks)[-1].instance.tier is Tier.SSD
    world.step(requests.Acquire(READER, "g", "process:1/1", C1))
    guard = world.sent_responses(requests.Guarded)[-1]
    assert guard.tier is Tier.SSD
    world.step(requests.Let(READER, "let", guard.guard))
    world.complete_io(load)
    world.complete_io(world.oldest_operation(ReleaseInstance))
    assert list_tiers_of_copy(world, C1) == [Tier.SSD]
    world.complete_all_io()
    assert [response.data for response in world.sent_responses(requests.Blocks)] == [
        (block_content("1", 0), block_content("1", 1))
    ] * 2


def test_read_that_fails_in_old_tier_is_retried_in_new_tier() -> None:
    world = make_node_under_pressure()
    clone = world.oldest_operation(CloneInstance)
    world.step(make_read(C1))
    world.complete_io(clone)
    world.fail_io(world.oldest_operation(LoadBlocks), Reason.CORRUPT)
    world.complete_all_io()
    assert world.sent_responses(requests.Blocks)[-1].tier is Tier.SSD
    assert not [fact for fact in world.items_reported_to_directory() if isinstance(fact, CopyLost)]


def test_access_guard_can_lock_copy_in_its_tier() -> None:
    world = make_node_under_pressure()
    clone = world.oldest_operation(CloneInstance)
    world.step(requests.Acquire(READER, "g", "process:1/1", C1, stay=True))
    world.complete_io(clone)
    world.complete_io(world.oldest_operation(ReleaseInstance))
    assert list_tiers_of_copy(world, C1) == [Tier.DRAM]


def test_free_during_tier_move_releases_space_in_both_tiers() -> None:
    world = make_node_under_pressure()
    world.send_order(orders.Free(C1))
    assert not world.pending_operations(ReleaseInstance)
    world.complete_io(world.oldest_operation(CloneInstance))
    assert (
        len(
            [
                operation
                for operation in world.pending_operations(ReleaseInstance)
                if operation.instance.copy == C1
            ]
        )
        == 2
    )
    world.complete_all_io()
    assert Freed(C1) in world.items_reported_to_directory()
    assert world.node.state.moves == {}


def test_failed_tier_move_leaks_nothing_and_is_retried() -> None:
    world = make_node_under_pressure(local_moves_max=1)
    world.fail_io(world.oldest_operation(CloneInstance), Reason.FAILED)
    world.complete_io(world.oldest_operation(ReleaseInstance))
    assert list_tiers_of_copy(world, C1) == [Tier.DRAM]
    assert world.used_slots(Tier.SSD) == 0
    assert not world.operations
    world.tick(1_000)
    assert world.oldest_operation(CloneInstance).source.copy == C1


def test_tier_move_of_corrupt_source_reports_copy_lost() -> None:
    world = make_node_under_pressure()
    world.corrupt_blocks(world.oldest_operation(CloneInstance).source)
    world.complete_io(world.oldest_operation(CloneInstance))
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)
    world.complete_all_io()
    assert C1 not in world.node.state.copies


def test_read_promotes_copy_when_dram_has_space() -> None:
    world = make_node_under_pressure()
    world.complete_all_io()
    world.send_order(orders.Free(C4))
    world.complete_all_io()
    world.read(C1)
    clone = world.oldest_operation(CloneInstance)
    assert (clone.source.tier, clone.target.tier) == (Tier.SSD, Tier.DRAM)
    world.complete_all_io()
    assert world.read(C1).tier is Tier.DRAM


@pytest.mark.parametrize(
    "limit", [{"local_moves_max": 1}, {"local_moves_bytes": 8_192}, {"local_moves_bytes": 1}]
)
def test_tier_moves_in_flight_are_bounded(limit):
    world = make_node_under_pressure(**limit)
    assert len(world.operations) == 1
    world.complete_all_io()
    assert world.used_slots(Tier.DRAM) == 4


@pytest.mark.parametrize("high", [98, 100])
def test_hot_copies_are_promoted_on_a_full_node(high):
    world = NodeHarness(
        make_config(
            tiers=(TierRoom(Tier.DRAM, 32, high_percent=high), TierRoom(Tier.SSD, 64, slab=False))
        )
    )
    world.register()
    copies = [make_copy_id(number + 1) for number in range(world.node.config.capacity // 2)]
    for copy in copies:
        world.reserve(copy, "g")
        world.step(evolve(make_write(copy, "g"), manifest=manifest_of("g")))
        world.complete_all_io()
    assert {world.read(copy).tier for copy in copies[:12]} == {Tier.SSD}
    world.complete_all_io()
    for copy in copies[:12]:  # the second read makes them hot
        world.read(copy)
    world.complete_all_io()
    assert {world.read(copy).tier for copy in copies[:12]} == {Tier.DRAM}


def test_fetch_by_another_node_does_not_promote():
    world = make_node_under_pressure()
    world.complete_all_io()
    world.step_and_complete_io(evolve(make_read(C1), patient=True))
    assert not world.operations


def test_file_headers_count_toward_the_tier_limit():
    tier_configs = (
        TierRoom(Tier.DRAM, 8, high_percent=1, low_percent=0),
        TierRoom(Tier.SSD, 8, slab=False, header_slots=1),
    )
    world = NodeHarness(make_config(tiers=tier_configs))
    world.register()
    for number in range(1, 8):
        world.put(make_copy_id(number), "g", 1)
    world.complete_all_io()
    world.tick(1_000)
    disk = world.sent_messages(reports.Heartbeat)[-1].tiers[1]
    assert (disk.used, disk.overhead) == (4, 4)


@pytest.mark.parametrize(("tenant", "there"), [("t", [Tier.DRAM]), ("another", [Tier.SSD])])
def test_dram_reserved_for_tenant_never_stores_other_tenants_groups(
    tenant: str, there: list[Tier]
) -> None:
    world = NodeHarness(make_config(tenant=tenant))
    world.register()
    world.put(C1, "1")
    for _ in range(3):
        assert world.read(C1).data[0] == block_content("1", 0)
        world.complete_all_io()
    assert list_tiers_of_copy(world, C1) == there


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


def test_copy_promoted_to_dram_survives_crash_on_ssd() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    assert get_copy_status_by_tier(world, C1) == WITH_SPARE
    assert world.read(C1).tier is Tier.DRAM
    # The spare file on SSD does not count as used space.
    assert (world.used_slots(Tier.DRAM), world.used_slots(Tier.SSD)) == (2, 0)
    restarted = NodeHarness(boot="b2")
    restarted.bytes = {key: data for key, data in world.bytes.items() if key[0] is Tier.SSD}
    restarted.step(events.InstanceFound(C1, make_spec("1"), manifest_of("1"), Tier.SSD))
    restarted.register()
    assert restarted.read(C1).data[0] == block_content("1", 0)


def test_oldest_spare_ssd_file_is_released_when_space_is_needed() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1, C2, ssd=6)
    world.reserve(C3, "3", tier=Tier.SSD)
    assert [get_copy_status_by_tier(world, copy) for copy in (C1, C2)] == [
        WITH_SPARE,
        WITH_SPARE,
    ]
    world.reserve(C4, "4", tier=Tier.SSD)
    # The new copy is placed as if the spares did not exist.
    assert world.node.state.copies[C4].places[0].instance.tier is Tier.SSD
    assert [operation.instance for operation in world.pending_operations(ReleaseInstance)] == [
        Instance(C1, Tier.SSD)
    ]
    world.complete_all_io()
    assert [get_copy_status_by_tier(world, copy) for copy in (C1, C2)] == [
        {Tier.DRAM: Stage.VERIFIED},
        WITH_SPARE,
    ]


def test_spare_ssd_file_is_released_when_disk_is_full() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    world.reserve(C2, "2", tier=Tier.SSD)
    world.step(make_write(C2, "2"))
    world.fail_io(world.oldest_operation(StoreBlocks), Reason.NO_SPACE)
    world.complete_all_io()
    assert get_copy_status_by_tier(world, C1) == {Tier.DRAM: Stage.VERIFIED}


def test_demotion_reuses_spare_ssd_file_without_writing() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    for number in range(2, 5):
        world.put(make_copy_id(number), str(number))
    assert [operation.source.copy for operation in world.pending_operations(CloneInstance)] == [C2]
    world.complete_all_io()
    assert get_copy_status_by_tier(world, C1) == {Tier.SSD: Stage.VERIFIED}
    assert TierChanged(C1, Tier.SSD) in world.items_reported_to_directory()
    assert world.used_slots(Tier.SSD) == 4  # the next copy was demoted as usual


def test_spare_ssd_file_replaces_corrupt_dram_data() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    world.corrupt_blocks(
        next(
            place.instance
            for place in world.node.state.copies[C1].places
            if place.stage is Stage.VERIFIED
        )
    )
    world.step(make_read(C1))
    world.complete_io(world.oldest_operation(LoadBlocks))
    world.complete_io(world.oldest_operation(LoadBlocks))
    response = world.sent_responses(requests.Blocks)[-1]
    assert (response.tier, response.data[0]) == (Tier.SSD, block_content("1", 0))
    assert not [fact for fact in world.items_reported_to_directory() if isinstance(fact, CopyLost)]


def test_spare_ssd_file_is_freed_with_its_copy() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    world.send_order(orders.Free(C1))
    assert len(world.pending_operations(ReleaseInstance)) == 2
    world.complete_all_io()
    assert Freed(C1) in world.items_reported_to_directory()
    assert not world.bytes


def make_node_with_dram_copies(ssd: int) -> NodeHarness:
    """Return a node with C2, C3 and C1 in DRAM, in order from coldest to hottest."""
    world = NodeHarness(make_config(ssd=ssd))
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
    world.read(C1)
    return world


def test_shutdown_flushes_hottest_copies_that_fit() -> None:
    world = make_node_with_dram_copies(ssd=5)
    assert list_memory_only_copies(world.node.state) == [C2, C3, C1]
    world.step(events.EndAsked())
    # The SSD has no space for C2.
    assert [operation.source.copy for operation in world.pending_operations(CloneInstance)] == [
        C1,
        C3,
    ]
    assert world.read(C1).tier is Tier.DRAM  # the node serves reads during the flush
    assert not is_flush_complete(world.node.state)
    world.complete_all_io()
    assert not is_flush_complete(world.node.state)
    refusal = world.node.state.eviction_request[0], 0, 0
    world.step(orders.HeartbeatSeen(0, 1, 1, False, evicted=refusal))
    assert is_flush_complete(world.node.state)
    assert [get_copy_status_by_tier(world, copy) for copy in (C1, C2, C3)] == [
        WITH_SPARE,
        {Tier.DRAM: Stage.VERIFIED},
        WITH_SPARE,
    ]
    assert list_memory_only_copies(world.node.state) == [C2]
    world.expect_no_change(events.EndAsked())


def list_requested_slots(ready: Ready) -> list[int]:
    return [send.message.evict[1] for send in ready.send if type(send.message) is Heartbeat]


def test_flush_repeats_its_eviction_request_for_five_seconds() -> None:
    world = make_node_with_dram_copies(ssd=5)
    world.step(events.EndAsked())
    world.complete_all_io()
    world.step(orders.HeartbeatSeen(0, 1, 1, False))  # as from an older directory
    assert list_requested_slots(world.node.step(events.Tick(), world.now + 4_000)) == [1]
    assert not is_flush_complete(world.node.state)
    world.node.step(events.Tick(), world.now + 5_000)
    assert is_flush_complete(world.node.state)


@pytest.mark.parametrize(("ahead", "requested"), [(2, []), (3, [2]), (99, [4])])
def test_evictions_stay_close_to_the_flush(
    monkeypatch: pytest.MonkeyPatch, ahead: int, requested: list[int]
) -> None:
    monkeypatch.setattr("pinfold.core.node.tiering.FLUSH_AHEAD_SLOTS", ahead)
    world = make_node_with_dram_copies(ssd=2)
    assert list_requested_slots(world.node.step(events.EndAsked(), world.now)) == requested


def test_shutdown_flush_uses_space_freed_meanwhile() -> None:
    world = make_node_with_dram_copies(ssd=5)
    world.step(events.EndAsked())
    world.send_order(orders.Free(C3))
    world.complete_all_io()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == []


def test_shutdown_flush_includes_newly_sealed_copies() -> None:
    world = make_node_with_dram_copies(ssd=8)
    world.step(events.EndAsked())
    world.put(C4, "4")
    world.complete_all_io()
    assert list_memory_only_copies(world.node.state) == []


def test_shutdown_flushes_copy_that_is_moving_between_memory_tiers() -> None:
    tiers = (
        TierRoom(Tier.HBM, 2, high_percent=50, low_percent=25),
        TierRoom(Tier.DRAM, 8),
        TierRoom(Tier.SSD, 8, slab=False),
    )
    world = NodeHarness(make_config(tiers=tiers))
    world.register()
    world.put(C1, "1", tier=Tier.HBM)
    assert list_tiers_of_copy(world, C1) == [Tier.HBM, Tier.DRAM]
    world.step(events.EndAsked())
    world.complete_all_io()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == []


def test_move_that_waits_for_a_reader_does_not_end_the_flush() -> None:
    world = make_node_under_pressure(jobs_max=1, local_moves_max=1)
    world.step(requests.Acquire(READER, "g", "process:1/1", C1))
    world.complete_all_io()
    assert list(world.node.state.moves) == [C1]
    world.step(events.EndAsked())
    world.complete_all_io()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == []


def test_copy_locked_in_dram_is_still_flushed_at_shutdown() -> None:
    world = make_node_with_dram_copies(ssd=8)
    world.step(requests.Acquire(READER, "g", "process:1/1", C1, stay=True))
    world.step(events.EndAsked())
    world.complete_all_io()
    assert get_copy_status_by_tier(world, C1) == WITH_SPARE


def test_shutdown_flush_skips_copies_already_on_ssd() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    world.step(events.EndAsked())
    assert not world.operations
    assert is_flush_complete(world.node.state)


def test_failed_flush_write_affects_only_its_copy() -> None:
    world = make_node_with_dram_copies(ssd=8)
    world.step(events.EndAsked())
    world.fail_io(world.oldest_operation(CloneInstance))
    world.complete_all_io()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == [C1]


def test_promotion_can_be_disabled() -> None:
    tier_configs = (TierRoom(Tier.DRAM, 8), TierRoom(Tier.SSD, 8, slab=False))
    world = NodeHarness(make_config(tiers=tier_configs, promote=False))
    world.register()
    world.put(C1, "1", tier=Tier.SSD)
    world.read(C1)
    assert not world.operations


def test_slots_count_as_used_until_failed_release_is_retried() -> None:
    world = make_node_under_pressure()
    world.complete_io(world.oldest_operation(CloneInstance))
    world.fail_io(world.oldest_operation(ReleaseInstance))
    assert world.used_slots(Tier.DRAM) == 8
    assert world.read(C1).tier is Tier.SSD
    world.tick(200)
    world.complete_all_io()
    assert world.used_slots(Tier.DRAM) == 4


@pytest.mark.parametrize("guards", [1, 2])
@pytest.mark.parametrize(
    ("owner", "ending"),
    [
        ("process:1/1", events.ProcessExited("process:1/1")),
        ("peer:n2/5", events.RegistrationWithdrawn("peer:n2/5")),
        ("peer:n2/5", orders.PeerGone(0, 1, NodeName("n2"), 5)),
    ],
)
def test_demotion_starts_when_blocking_guards_end(guards: int, owner: str, ending: object) -> None:
    world = NodeHarness()
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
        for index in range(guards):
            world.step(requests.Acquire(READER, f"{number}/{index}", owner, make_copy_id(number)))
    world.reserve(C4, "4")
    assert not world.operations
    assert world.step(ending).transfer
    assert world.sent_messages(reports.Report)


def test_full_tier_demotes_older_copy_to_fit_new_one() -> None:
    """Two groups of this size leave no space for a third, yet stay within the high watermark.

    Unless a new copy triggers a demotion, all further groups would bypass DRAM forever.
    """
    world = NodeHarness(make_config(dram=8, ssd=32))
    world.register()
    for number in (1, 2):
        world.put(make_copy_id(number), str(number), 3)
    assert world.used_slots(Tier.DRAM) == 6
    world.reserve(C3, "3", 3)
    world.complete_all_io()
    assert list_tiers_of_copy(world, C3) == [Tier.DRAM]


def test_prefetch_uses_at_most_half_of_dram():
    world = NodeHarness()
    world.register()
    for copy in (C1, C2, C3, C4):
        world.put(copy, "g", tier=Tier.SSD)
    world.step(orders.Prefetch(0, (make_copy_id(9), C1, C2, C3, C4)))
    assert [operation.source.copy for operation in world.pending_operations(CloneInstance)] == [
        C1,
        C2,
    ]


def test_removed_tier_loses_its_copies_and_gets_no_new_ones():
    world = NodeHarness(make_config(ssd=32))
    world.register()
    world.put(make_copy_id(1), "g")
    world.step(events.TierWithdrawn(Tier.DRAM))
    world.expect_no_change(events.TierWithdrawn(Tier.DRAM))
    assert reports.CopyLost(make_copy_id(1), Reason.LOST) in world.items_reported_to_directory()
    world.put(make_copy_id(2), "g")
    assert world.read(make_copy_id(2)).tier is Tier.SSD
    world.complete_all_io()
    assert world.read(make_copy_id(2)).tier is Tier.SSD


def test_rules_see_a_failed_move_that_starts_again_in_the_same_step() -> None:
    world = make_node_under_pressure(local_moves_max=1, move_retry_ms=1)
    world.fail_io(world.oldest_operation(CloneInstance), Reason.FAILED)
    world.tick(1)
    release = world.oldest_operation(ReleaseInstance)
    before = world.node.state.copy()
    released = events.InstanceReleased(release.job, C1)
    ready = world.node.step(released, world.now)
    assert world.node.state.moves == before.moves
    step = NodeStep(before, world.node, released, ready, world.now)
    assert [move.copy for move in step.started_moves] == [C1]
