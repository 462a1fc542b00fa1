"""A node's reads and frees: freed data is never returned, and data in use is never freed."""

from typing import Any

import pytest

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import (
    CloneInstance,
    ListStore,
    LoadBlocks,
    ReleaseInstance,
    StoreBlocks,
    VerifyInstance,
)
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node.guards import format_stuck_items
from pinfold.core.reports import Condition, CopyFailed, CopyLost, Freed, StoreScanned
from pinfold.transport.codec import encode_message
from tests.support.node_harness import (
    READER,
    STORE,
    WRITER,
    NodeWorld,
    checksums_of,
    config_of,
    content,
    copy_id,
    fetch_of,
    instances,
    manifest_of,
    read_of,
    spec_of,
    write_of,
)

C1, C2, C3, C9 = copy_id(1), copy_id(2), copy_id(3), copy_id(9)


@pytest.fixture
def world() -> NodeWorld:
    world = NodeWorld()
    world.register()
    return world


def end_of(name: str, copy: Any = C1, token: str = "end") -> requests.EndWrite:
    return requests.EndWrite(WRITER, token, copy, manifest_of(name))


def test_each_wrong_read_is_refused_and_changes_nothing(world: NodeWorld) -> None:
    world.put(C1, "a")
    world.refused(read_of(C2), "StaleCopy")
    world.refused(read_of(C1, 2), "BadRequest")
    world.refused(read_of(C1, -1), "BadRequest")
    world.refused(read_of(C1, 0, 0), "BadRequest")
    world.refused(requests.Read(READER, "t", C1, tuple(range(2_000))), "TooLarge")


def test_the_named_limits_refuse_for_load() -> None:
    world = NodeWorld(config_of(reads_max=1, writes_max=1, jobs_max=0))
    world.register()
    world.put(C1, "a")
    world.step(read_of(C1))
    world.refused(read_of(C1, token="second"), "Overloaded")
    world.complete_all()
    world.reserve(C2, "b")
    world.step(write_of(C2, "b", (0,)))
    world.refused(write_of(C2, "b", (1,)), "Overloaded")
    world.order(fetch_of("c", C3))
    assert world.facts()[-1] == CopyFailed(C3, Reason.FAILED)


def test_corrupt_bytes_are_never_given_and_the_copy_is_lost(world: NodeWorld) -> None:
    world.put(C1, "a")
    world.scribble(next(instances(world, C1)))
    world.step(read_of(C1))
    world.complete(world.work(LoadBlocks))
    assert world.answers(requests.Blocks) == []
    assert world.replies[-1][1].refusal.reason == "Corrupt"
    assert world.facts()[-1] == CopyLost(C1, Reason.CORRUPT)
    world.complete_all()
    assert world.used() == 0
    assert Freed(C1) not in world.facts()  # no `Free` was ordered, so `CopyLost` is the only report
    world.refused(read_of(C1), "StaleCopy")


@pytest.mark.parametrize(
    ("reason", "refusal", "kept"),
    [
        (Reason.FAILED, "TierFailed", True),
        (Reason.LOST, "StaleCopy", False),
        (Reason.CORRUPT, "Corrupt", False),
    ],
)
def test_a_read_error_costs_the_copy_only_if_its_bytes_are_gone(
    world: NodeWorld, reason: Reason, refusal: str, kept: bool
) -> None:
    world.put(C1, "a")
    world.step(read_of(C1))
    world.fail(world.work(LoadBlocks), reason)
    assert world.replies[-1][1].refusal.reason == refusal
    assert (world.node.state.copies[C1].condition is Condition.VERIFIED) is kept


def test_a_copy_that_nobody_can_read_for_long_is_lost_so_that_its_group_can_be_put_again(
    world: NodeWorld,
) -> None:
    """The loss is reported so that the group can be put again."""
    limit_ms = world.node.config.unreadable_limit_ms
    for copy, name in ((C1, "a"), (C2, "b"), (C3, "c")):
        world.put(copy, name)

    def read(copy: CopyId, *, fails: bool) -> bool:
        """Read the copy, and return whether the node still has it as verified."""
        world.step(read_of(copy))
        work = world.work(LoadBlocks)
        if fails:
            world.fail(work, Reason.FAILED)
        else:
            world.complete(work)
        found = world.node.state.copies.get(copy)
        return found is not None and found.condition is Condition.VERIFIED

    assert read(C1, fails=True)
    world.tick(limit_ms - 1)
    assert world.messages(reports.Heartbeat)[-1].stuck == (
        f"reads of DRAM fail, and none has succeeded for {limit_ms - 1} ms",
    )
    assert read(C2, fails=True)
    assert read(C3, fails=False), "a successful read must keep the copy"
    world.tick(1)
    assert format_stuck_items(world.node.state, world.now, 30_000, 8) == ()
    assert read(C2, fails=True)
    assert not read(C1, fails=True), (
        "a copy that stays unreadable on a working tier must be dropped"
    )
    assert world.facts()[-1] == CopyLost(C1, Reason.LOST)
    world.tick(limit_ms)
    assert not read(C3, fails=True), (
        "a copy must be dropped once no read of its tier has succeeded within the limit"
    )


def test_a_disk_that_takes_and_gives_back_what_is_new_is_there() -> None:
    """Two reads fail hours apart. The only I/O in between is a successful, verified write."""
    world = NodeWorld()
    world.register()
    for copy, name in ((C1, "a"), (C2, "b")):
        world.put(copy, name, tier=Tier.SSD)
    world.step(read_of(C1))
    world.fail(world.work(LoadBlocks), Reason.FAILED)
    world.tick(world.node.config.unreadable_limit_ms)
    world.put(C3, "c", tier=Tier.SSD)
    world.step(read_of(C2))
    world.fail(world.work(LoadBlocks), Reason.FAILED)
    assert world.node.state.copies[C2].condition is Condition.VERIFIED


def test_what_nobody_asks_for_is_not_given_up_while_its_disk_is_away() -> None:
    world = NodeWorld(config_of(scrub_ms=1_000, unreadable_limit_ms=1))
    world.register()
    world.put(C1, "a", tier=Tier.SSD)
    failed = 0
    while failed < 3:
        world.tick(1_000)
        for work in world.running(LoadBlocks):
            world.fail(work, Reason.FAILED)
            failed += 1
    assert world.node.state.copies[C1].condition is Condition.VERIFIED


def test_payloads_may_be_left_out(world: NodeWorld) -> None:
    world.reserve(C1, "a")
    sums = checksums_of("a")
    world.step(requests.Write(WRITER, "w", C1, (0, 1), sums))
    store = world.work(StoreBlocks)
    world.step(events.BlocksStored(store.job, C1))
    world.step(end_of("a"))
    world.step(events.InstanceVerified(world.work(VerifyInstance).job, C1, manifest_of("a")))
    world.step(read_of(C1, 1))
    world.step(events.BlocksLoaded(world.work(LoadBlocks).job, C1, sums[1:]))
    assert world.answers(requests.Blocks)[-1].data == ()


def test_late_and_repeated_completions_change_nothing(world: NodeWorld) -> None:
    world.put(C1, "a")
    world.step(read_of(C1))
    work = world.work(LoadBlocks)
    event = world.perform(work)
    world.changes_nothing(events.BlocksStored(work.job, C1))
    world.changes_nothing(events.BlocksLoaded(work.job, C2, ()))
    world.complete(work)
    world.changes_nothing(event)
    world.changes_nothing(events.WorkFailed(work.job, C1, Reason.LOST))


def test_an_unknown_copy_is_freed_at_once(world: NodeWorld) -> None:
    world.order(orders.Free(C1))
    assert world.facts() == [Freed(C1)]


def test_a_free_waits_for_the_reader_and_the_slots_for_the_release(world: NodeWorld) -> None:
    world.put(C1, "a")
    world.step(read_of(C1))
    world.order(orders.Free(C1))
    world.refused(read_of(C1, token="new"), "Freeing")
    assert not world.running(ReleaseInstance)
    world.complete(world.work(LoadBlocks))
    assert world.answers(requests.Blocks)[-1].data[0] == content("a", 0)
    assert world.used() == 2
    assert Freed(C1) not in world.facts()
    world.complete(world.work(ReleaseInstance))
    assert world.used() == 0
    assert world.facts()[-1] == Freed(C1)


def test_a_free_during_a_write_answers_the_writer(world: NodeWorld) -> None:
    world.reserve(C1, "a")
    world.step(write_of(C1, "a"))
    world.step(end_of("a"))
    world.order(orders.Free(C1))
    world.refused(write_of(C1, "a", token="new"), "Freeing")
    world.complete_all()
    reasons = [answer.refusal.reason for answer in world.answers(requests.NodeRefused)]
    assert reasons == ["Freeing", "Freeing", "Freeing"]
    assert world.facts() == [Freed(C1)]


def test_a_release_that_finds_nothing_there_is_done(world: NodeWorld) -> None:
    """The data is already gone, so the slots are freed and the release is not retried."""
    world.put(C1, "a")
    world.order(orders.Free(C1))
    world.fail(world.work(ReleaseInstance), Reason.LOST)
    assert world.facts()[-1] == Freed(C1)
    assert world.used() == 0
    assert not world.node.state.release_retries


def test_a_failed_release_keeps_its_slots_is_named_and_tried_again(world: NodeWorld) -> None:
    world.put(C1, "a")
    world.order(orders.Free(C1))
    world.fail(world.work(ReleaseInstance))
    assert world.used() == 2
    assert world.ready.alarm == 200
    world.tick(100)
    assert not world.works
    world.tick(100)
    world.fail(world.work(ReleaseInstance))
    world.tick(399)
    assert not world.works
    world.tick(1_000)
    world.tick(1_000)
    assert len(world.works) == 1  # no further retry starts while one is running
    assert "release of c0.1.0 in DRAM failed 2 times" in world.messages(reports.Heartbeat)[-1].stuck
    world.complete_all()
    assert world.facts()[-1] == Freed(C1)
    assert world.used() == 0


def test_as_steward_a_node_deletes_objects_and_lists_them(world: NodeWorld) -> None:
    world.put(C1, "a")
    world.order(orders.Spill(C2, spec_of("a"), manifest_of("a"), C1, STORE, 5_000))
    world.complete_all()
    world.order(orders.Scan(STORE))
    world.complete(world.work(ListStore))
    assert world.facts()[-1] == StoreScanned(STORE, world.term, world.numbers, (C2,))
    world.order(orders.FreeObject(C2, STORE))
    world.complete_all()
    assert world.facts()[-1] == Freed(C2)
    assert C2 not in world.node.state.copies
    world.order(orders.Scan(STORE))
    world.complete(world.work(ListStore))
    assert world.facts()[-1] == StoreScanned(STORE, world.term, world.numbers, ())


def test_the_list_of_a_large_store_travels_in_parts(world: NodeWorld) -> None:
    world.order(orders.Scan(STORE))
    listing = world.work(ListStore)
    del world.works[listing.job]
    objects = tuple([CopyId(0, 2**49 + number, 0) for number in range(400_000)])
    world.step(events.StoreListed(listing.job, STORE, objects))
    told = [
        message
        for message in world.messages(reports.Report)
        if isinstance(message.facts[0], StoreScanned)
    ]
    assert all(encode_message(message, "node/n1") for message in told)
    assert sum([message.facts[0].objects for message in told], ()) == objects
    assert {message.facts[0].parts for message in told} == {len(told)}


def test_so_does_what_many_of_its_objects_say_of_themselves(world: NodeWorld) -> None:
    world.order(orders.Scan(STORE))
    listing = world.work(ListStore)
    del world.works[listing.job]
    spec = evolve(spec_of("a"), block_ids=tuple([f"{number:064}" for number in range(4_096)]))
    entry = reports.InventoryEntry(C1, Condition.VERIFIED, b"m", Tier.REMOTE_SSD, 1, spec)
    found = tuple([evolve(entry, copy=copy_id(number)) for number in range(1, 33)])
    world.step(events.StoreListed(listing.job, STORE, (C1,), found))
    told = [
        message
        for message in world.messages(reports.Report)
        if isinstance(message.facts[0], StoreScanned)
    ]
    assert all(encode_message(message, "node/n1") for message in told)
    assert sum([message.facts[0].found for message in told], ()) == found
    assert [message.facts[0].objects for message in told] == [(C1,), *[()] * (len(told) - 1)]


def test_a_scan_of_an_earlier_term_is_not_told_under_its_number(world: NodeWorld) -> None:
    world.order(orders.Scan(STORE))
    world.step(orders.HeartbeatSeen(0, 2, 1, inventory=False))
    world.complete(world.work(ListStore))
    assert world.facts() == []


def test_what_was_read_without_asking_counts_as_read() -> None:
    """A read through shared memory makes the copy hot, and is counted for the directory.

    Reads of copies that the node does not have are ignored.
    """
    world = NodeWorld()
    world.register()
    for number in range(1, 4):
        world.put(copy_id(number), str(number))
    world.step(requests.HaveRead(READER, ((copy_id(1), 3), (copy_id(9), 1))))
    assert world.node.state.reads == {copy_id(1): 3}
    world.put(copy_id(4), "4")
    assert world.work(CloneInstance).source.copy == copy_id(2), "the coldest copy must be demoted"


def test_a_node_that_fetches_makes_no_use_of_a_group() -> None:
    world = NodeWorld()
    world.register()
    world.put(C1, "a")
    for patient in (False, True):
        world.step(requests.Read(READER, str(patient), C1, (0,), patient=patient))
        world.complete_all()
    assert world.node.state.reads == {C1: 1}


def test_listings_of_a_store_never_overlap(world: NodeWorld) -> None:
    for _ in range(3):
        world.order(orders.Scan(STORE))
    assert [type(work) for work in world.works.values()] == [ListStore]
