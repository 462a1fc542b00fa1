"""Moves between a node's own tiers (see "Tiering within a node" in protocol.md).

The new instance is written first, the old one stays while it is guarded, and the copy ID does not
change.
"""

import pytest
from attrs import evolve

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import CloneInstance, Instance, LoadBlocks, ReleaseInstance, StoreBlocks
from pinfold.core.ids import CopyId, NodeName, Reason, Tier
from pinfold.core.node.state import Stage, TierRoom
from pinfold.core.node.tiering import is_flush_complete, list_memory_only_copies
from pinfold.core.reports import CopyLost, Freed, TierChanged
from tests.support.node_harness import (
    READER,
    NodeWorld,
    config_of,
    content,
    copy_id,
    manifest_of,
    read_of,
    spec_of,
    write_of,
)

C1, C2, C3, C4 = (copy_id(number) for number in range(1, 5))


def pressed(**config) -> NodeWorld:
    """Return a node with four copies of two blocks each in eight DRAM slots.

    Usage exceeds the high watermark of six slots, so a demotion is pending.
    """
    world = NodeWorld(config_of(**config))
    world.register()
    for number in range(1, 5):
        world.put(copy_id(number), str(number))
    return world


def tiers(world: NodeWorld, copy: object) -> list[Tier]:
    return [place.instance.tier for place in world.node.state.copies[copy].places]  # type: ignore[index]


def test_above_high_the_coldest_go_down_until_low() -> None:
    world = pressed()
    assert world.work(CloneInstance).source.copy == C1
    assert len(world.works) == 2
    world.complete_all()
    assert [tiers(world, copy) for copy in (C1, C2, C3, C4)] == [[Tier.SSD]] * 2 + [[Tier.DRAM]] * 2
    assert [f for f in world.facts() if isinstance(f, TierChanged)] == [
        TierChanged(C1, Tier.SSD),
        TierChanged(C2, Tier.SSD),
    ]
    answer = world.read(C1)
    assert (answer.tier, answer.data[0]) == (Tier.SSD, content("1", 0))


def test_a_read_makes_a_copy_warm() -> None:
    world = NodeWorld()
    world.register()
    for number in range(1, 4):
        world.put(copy_id(number), str(number))
    world.read(C1)
    world.put(C4, "4")
    assert world.work(CloneInstance).source.copy == C2


def test_a_guarded_copy_is_passed_over() -> None:
    world = NodeWorld()
    world.register()
    for number in range(1, 4):
        world.put(copy_id(number), str(number))
    world.step(requests.Acquire(READER, "g", "process:1/1", C1))
    world.put(C4, "4")
    assert world.work(CloneInstance).source.copy == C2


def test_a_demotion_under_a_read_keeps_the_old_place_until_the_read_has_ended() -> None:
    world = pressed()
    clone = world.work(CloneInstance)
    world.step(read_of(C1))
    load = world.work(LoadBlocks)
    assert load.instance.tier is Tier.DRAM
    world.complete(clone)
    assert tiers(world, C1) == [Tier.DRAM, Tier.SSD]
    assert not world.running(ReleaseInstance)
    world.step(read_of(C1, token="second"))
    # New guards use the new instance.
    assert world.running(LoadBlocks)[-1].instance.tier is Tier.SSD
    world.step(requests.Acquire(READER, "g", "process:1/1", C1))
    guard = world.answers(requests.Guarded)[-1]
    assert guard.tier is Tier.SSD
    world.step(requests.Let(READER, "let", guard.guard))
    world.complete(load)
    world.complete(world.work(ReleaseInstance))
    assert tiers(world, C1) == [Tier.SSD]
    world.complete_all()
    assert [answer.data for answer in world.answers(requests.Blocks)] == [
        (content("1", 0), content("1", 1))
    ] * 2


def test_a_read_that_fails_in_the_old_place_goes_on_in_the_new_one() -> None:
    world = pressed()
    clone = world.work(CloneInstance)
    world.step(read_of(C1))
    world.complete(clone)
    world.fail(world.work(LoadBlocks), Reason.CORRUPT)
    world.complete_all()
    assert world.answers(requests.Blocks)[-1].tier is Tier.SSD
    assert not [fact for fact in world.facts() if isinstance(fact, CopyLost)]


def test_who_asked_it_to_stay_keeps_it_there() -> None:
    world = pressed()
    clone = world.work(CloneInstance)
    world.step(requests.Acquire(READER, "g", "process:1/1", C1, stay=True))
    world.complete(clone)
    world.complete(world.work(ReleaseInstance))
    assert tiers(world, C1) == [Tier.DRAM]


def test_a_free_during_a_local_move_frees_both_places() -> None:
    world = pressed()
    world.order(orders.Free(C1))
    assert not world.running(ReleaseInstance)
    world.complete(world.work(CloneInstance))
    assert len([w for w in world.running(ReleaseInstance) if w.instance.copy == C1]) == 2
    world.complete_all()
    assert Freed(C1) in world.facts()
    assert world.node.state.moves == {}


def test_a_failed_move_costs_nothing_and_is_tried_later() -> None:
    world = pressed(local_moves_max=1)
    world.fail(world.work(CloneInstance), Reason.FAILED)
    world.complete(world.work(ReleaseInstance))
    assert tiers(world, C1) == [Tier.DRAM]
    assert world.used(Tier.SSD) == 0
    assert not world.works
    world.tick(1_000)
    assert world.work(CloneInstance).source.copy == C1


def test_a_move_that_finds_its_source_corrupt_has_lost_the_copy() -> None:
    world = pressed()
    world.scribble(world.work(CloneInstance).source)
    world.complete(world.work(CloneInstance))
    assert world.facts()[-1] == CopyLost(C1, Reason.CORRUPT)
    world.complete_all()
    assert C1 not in world.node.state.copies


def test_a_read_from_a_slow_tier_brings_the_copy_back_where_there_is_room() -> None:
    world = pressed()
    world.complete_all()
    world.order(orders.Free(C4))
    world.complete_all()
    world.read(C1)
    clone = world.work(CloneInstance)
    assert (clone.source.tier, clone.target.tier) == (Tier.SSD, Tier.DRAM)
    world.complete_all()
    assert world.read(C1).tier is Tier.DRAM


@pytest.mark.parametrize(
    "limit", [{"local_moves_max": 1}, {"local_moves_bytes": 8_192}, {"local_moves_bytes": 1}]
)
def test_moves_in_flight_are_bounded(limit):
    world = pressed(**limit)
    assert len(world.works) == 1
    world.complete_all()
    assert world.used(Tier.DRAM) == 4


@pytest.mark.parametrize("high", [98, 100])
def test_hot_copies_return_to_a_full_node_at_the_second_read(high):
    world = NodeWorld(
        config_of(
            tiers=(TierRoom(Tier.DRAM, 32, high_percent=high), TierRoom(Tier.SSD, 64, slab=False))
        )
    )
    world.register()
    copies = [copy_id(number + 1) for number in range(world.node.config.capacity // 2)]
    for copy in copies:
        world.reserve(copy, "g")
        world.step(evolve(write_of(copy, "g"), manifest=manifest_of("g")))
        world.complete_all()
    assert {world.read(copy).tier for copy in copies[:12]} == {Tier.SSD}
    world.complete_all()
    assert {world.read(copy).tier for copy in copies[:12]} == {Tier.DRAM}


def test_a_fetch_by_another_node_does_not_promote():
    world = pressed()
    world.complete_all()
    world.do(evolve(read_of(C1), patient=True))
    assert not world.works


def test_file_headers_count_toward_the_tier_limit():
    rooms = (
        TierRoom(Tier.DRAM, 8, high_percent=1, low_percent=0),
        TierRoom(Tier.SSD, 8, slab=False, header_slots=1),
    )
    world = NodeWorld(config_of(tiers=rooms))
    world.register()
    for number in range(1, 8):
        world.put(copy_id(number), "g", 1)
    world.complete_all()
    world.tick(1_000)
    disk = world.messages(reports.Heartbeat)[-1].tiers[1]
    assert (disk.used, disk.overhead) == (4, 4)


@pytest.mark.parametrize(("tenant", "there"), [("t", [Tier.DRAM]), ("another", [Tier.SSD])])
def test_memory_that_one_tenant_reads_by_itself_has_no_groups_of_others(
    tenant: str, there: list[Tier]
) -> None:
    world = NodeWorld(config_of(tenant=tenant))
    world.register()
    world.put(C1, "1")
    for _ in range(3):
        assert world.read(C1).data[0] == content("1", 0)
        world.complete_all()
    assert tiers(world, C1) == there


def brought_up(*copies: CopyId, ssd: int = 8) -> NodeWorld:
    """Return a node on which each copy has two blocks on SSD, and a read has promoted it to
    DRAM.
    """
    world = NodeWorld(config_of(ssd=ssd))
    world.register()
    for copy in copies:
        world.put(copy, str(copy.revision), tier=Tier.SSD)
        world.read(copy)
        world.complete_all()
    return world


def stages(world: NodeWorld, copy: CopyId) -> dict[Tier, Stage]:
    return {place.instance.tier: place.stage for place in world.node.state.copies[copy].places}


UP = {Tier.SSD: Stage.SPARE, Tier.DRAM: Stage.VERIFIED}


def test_what_a_read_brings_to_memory_is_in_its_file_when_the_process_dies() -> None:
    world = brought_up(C1)
    assert stages(world, C1) == UP
    assert world.read(C1).tier is Tier.DRAM
    # The spare does not count as used.
    assert (world.used(Tier.DRAM), world.used(Tier.SSD)) == (2, 0)
    again = NodeWorld(boot="b2")
    again.bytes = {key: data for key, data in world.bytes.items() if key[0] is Tier.SSD}
    again.step(events.InstanceFound(C1, spec_of("1"), manifest_of("1"), Tier.SSD))
    again.register()
    assert again.read(C1).data[0] == content("1", 0)


def test_the_oldest_spares_go_when_their_room_is_wanted() -> None:
    world = brought_up(C1, C2, ssd=6)
    world.reserve(C3, "3", tier=Tier.SSD)
    assert [stages(world, copy) for copy in (C1, C2)] == [UP, UP]
    world.reserve(C4, "4", tier=Tier.SSD)
    # The new copy is placed as if the spares did not exist.
    assert world.node.state.copies[C4].places[0].instance.tier is Tier.SSD
    assert [work.instance for work in world.running(ReleaseInstance)] == [Instance(C1, Tier.SSD)]
    world.complete_all()
    assert [stages(world, copy) for copy in (C1, C2)] == [{Tier.DRAM: Stage.VERIFIED}, UP]


def test_a_spare_goes_when_the_medium_has_no_room_for_others() -> None:
    world = brought_up(C1)
    world.reserve(C2, "2", tier=Tier.SSD)
    world.step(write_of(C2, "2"))
    world.fail(world.work(StoreBlocks), Reason.NO_SPACE)
    world.complete_all()
    assert stages(world, C1) == {Tier.DRAM: Stage.VERIFIED}


def test_on_its_way_down_a_copy_with_a_spare_is_not_written_again() -> None:
    world = brought_up(C1)
    for number in range(2, 5):
        world.put(copy_id(number), str(number))
    assert [work.source.copy for work in world.running(CloneInstance)] == [C2]
    world.complete_all()
    assert stages(world, C1) == {Tier.SSD: Stage.VERIFIED}
    assert TierChanged(C1, Tier.SSD) in world.facts()
    assert world.used(Tier.SSD) == 4  # the next copy was demoted as usual


def test_a_spare_takes_over_from_bytes_that_are_bad() -> None:
    world = brought_up(C1)
    world.scribble(
        next(
            place.instance
            for place in world.node.state.copies[C1].places
            if place.stage is Stage.VERIFIED
        )
    )
    world.step(read_of(C1))
    world.complete(world.work(LoadBlocks))
    world.complete(world.work(LoadBlocks))
    answer = world.answers(requests.Blocks)[-1]
    assert (answer.tier, answer.data[0]) == (Tier.SSD, content("1", 0))
    assert not [fact for fact in world.facts() if isinstance(fact, CopyLost)]


def test_a_spare_goes_with_its_copy() -> None:
    world = brought_up(C1)
    world.order(orders.Free(C1))
    assert len(world.running(ReleaseInstance)) == 2
    world.complete_all()
    assert Freed(C1) in world.facts()
    assert not world.bytes


def filled(ssd: int) -> NodeWorld:
    """Return a node with C2, C3 and C1 in DRAM, in order from coldest to hottest."""
    world = NodeWorld(config_of(ssd=ssd))
    world.register()
    for number in range(1, 4):
        world.put(copy_id(number), str(number))
    world.read(C1)
    return world


def test_a_node_that_is_to_end_writes_down_what_fits_and_the_hottest_first() -> None:
    world = filled(ssd=5)
    assert list_memory_only_copies(world.node.state) == [C2, C3, C1]
    world.step(events.EndAsked())
    # The SSD has no space for C2.
    assert [work.source.copy for work in world.running(CloneInstance)] == [C1, C3]
    assert world.read(C1).tier is Tier.DRAM  # the node serves reads during the flush
    assert not is_flush_complete(world.node.state)
    world.complete_all()
    assert is_flush_complete(world.node.state)
    assert [stages(world, copy) for copy in (C1, C2, C3)] == [UP, {Tier.DRAM: Stage.VERIFIED}, UP]
    assert list_memory_only_copies(world.node.state) == [C2]
    world.changes_nothing(events.EndAsked())


def test_room_that_comes_while_others_are_written_down_is_used() -> None:
    world = filled(ssd=5)
    world.step(events.EndAsked())
    world.order(orders.Free(C3))
    world.complete_all()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == []


def test_what_is_sealed_while_the_node_ends_is_written_too() -> None:
    world = filled(ssd=8)
    world.step(events.EndAsked())
    world.put(C4, "4")
    world.complete_all()
    assert list_memory_only_copies(world.node.state) == []


def test_a_guard_that_stays_keeps_nobody_from_writing_it_down() -> None:
    world = filled(ssd=8)
    world.step(requests.Acquire(READER, "g", "process:1/1", C1, stay=True))
    world.step(events.EndAsked())
    world.complete_all()
    assert stages(world, C1) == UP


def test_what_a_spare_keeps_is_not_written_again_at_the_end() -> None:
    world = brought_up(C1)
    world.step(events.EndAsked())
    assert not world.works
    assert is_flush_complete(world.node.state)


def test_a_write_at_the_end_that_fails_costs_that_copy_alone() -> None:
    world = filled(ssd=8)
    world.step(events.EndAsked())
    world.fail(world.work(CloneInstance))
    world.complete_all()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == [C1]


def test_promotion_can_be_switched_off() -> None:
    rooms = (TierRoom(Tier.DRAM, 8), TierRoom(Tier.SSD, 8, slab=False))
    world = NodeWorld(config_of(tiers=rooms, promote=False))
    world.register()
    world.put(C1, "1", tier=Tier.SSD)
    world.read(C1)
    assert not world.works


def test_a_release_that_fails_keeps_the_old_place_counted() -> None:
    world = pressed()
    world.complete(world.work(CloneInstance))
    world.fail(world.work(ReleaseInstance))
    assert world.used(Tier.DRAM) == 8
    assert world.read(C1).tier is Tier.SSD
    world.tick(200)
    world.complete_all()
    assert world.used(Tier.DRAM) == 4


@pytest.mark.parametrize("guards", [1, 2])
@pytest.mark.parametrize(
    ("owner", "ending"),
    [
        ("process:1/1", events.ProcessExited("process:1/1")),
        ("peer:n2/5", events.RegistrationWithdrawn("peer:n2/5")),
        ("peer:n2/5", orders.PeerGone(0, 1, NodeName("n2"), 5)),
    ],
)
def test_when_all_are_guarded_nothing_moves_and_the_next_end_of_a_guard_starts_it(
    guards: int, owner: str, ending: object
) -> None:
    world = NodeWorld()
    world.register()
    for number in range(1, 4):
        world.put(copy_id(number), str(number))
        for index in range(guards):
            world.step(requests.Acquire(READER, f"{number}/{index}", owner, copy_id(number)))
    world.reserve(C4, "4")
    assert not world.works
    assert world.step(ending).transfer
    assert world.messages(reports.Report)


def test_a_tier_that_is_wished_for_in_vain_makes_room() -> None:
    """Groups of a third of the tier never exceed its high watermark.

    Without demotion on demand, all further groups would bypass the tier forever.
    """
    world = NodeWorld(config_of(dram=8, ssd=32))
    world.register()
    for number in (1, 2):
        world.put(copy_id(number), str(number), 3)
    assert world.used(Tier.DRAM) == 6
    world.reserve(C3, "3", 3)
    world.complete_all()
    assert tiers(world, C3) == [Tier.DRAM]


def test_a_prefetch_takes_at_most_half_of_the_memory():
    world = NodeWorld()
    world.register()
    for copy in (C1, C2, C3, C4):
        world.put(copy, "g", tier=Tier.SSD)
    world.step(orders.Prefetch(0, (copy_id(9), C1, C2, C3, C4)))
    assert [work.source.copy for work in world.running(CloneInstance)] == [C1, C2]


def test_withdrawn_tier_loses_its_copies_and_gets_no_new_ones():
    world = NodeWorld(config_of(ssd=32))
    world.register()
    world.put(copy_id(1), "g")
    world.step(events.TierWithdrawn(Tier.DRAM))
    world.changes_nothing(events.TierWithdrawn(Tier.DRAM))
    assert reports.CopyLost(copy_id(1), Reason.LOST) in world.facts()
    world.put(copy_id(2), "g")
    assert world.read(copy_id(2)).tier is Tier.SSD
    world.complete_all()
    assert world.read(copy_id(2)).tier is Tier.SSD
