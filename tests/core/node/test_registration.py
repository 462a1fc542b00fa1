"""Registration, heartbeats, inventories, and rejoining with the same or a new boot ID."""

import pytest
from attrs import evolve

from pinfold.backends.tier import Found
from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import LoadBlocks, ReleaseInstance
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Peer, Reason, Tier, manifest_hash
from pinfold.core.node import registration
from pinfold.core.node.state import TierRoom
from pinfold.core.reports import (
    Condition,
    CopyFailed,
    CopyLost,
    Freed,
    Heartbeat,
    Inventory,
    Register,
    Sealed,
)
from tests.support.node_harness import (
    READER,
    NodeHarness,
    make_config,
    make_copy_id,
    make_read,
    make_spec,
    manifest_of,
)

C1 = make_copy_id(1)
C2 = make_copy_id(2)
C3 = make_copy_id(3)
N1 = NodeName("n1")


def make_registered_response(
    incarnation: int = 1, term: int = 1, boot: str = "b1", shard: int = 0
) -> orders.Registered:
    return orders.Registered(shard, term, N1, boot, incarnation, 10_000)


def test_registration_is_retried_with_backoff() -> None:
    world = NodeHarness()
    world.tick()
    assert world.sent_messages(Register) == [
        Register(
            N1,
            "b1",
            "node/n1",
            12,
            world.usage_by_tier(),
            (NodeName("s1"),),
            4,
            copies_max=1_000_000,
        )
    ]
    alarms = []
    for _ in range(7):
        alarm = world.ready.alarm
        assert alarm is not None
        alarms.append(alarm - world.now)
        world.expect_no_change(events.Tick())  # an early tick has no effect
        world.tick(alarm - world.now)
    assert alarms == [200, 400, 800, 1_600, 3_200, 5_000, 5_000]
    assert len(world.sent_messages(Register)) == 8
    world.step(make_registered_response())
    assert world.sent_messages(Inventory) == [
        Inventory(N1, 1, 1, 0, 1, 0, 1, (), run_slots=1, can_relay=True)
    ]
    assert world.ready.alarm == world.now + 1_000


def test_stale_registration_response_is_dropped() -> None:
    world = NodeHarness()
    world.tick()
    world.expect_no_change(make_registered_response(boot="b0"))
    world.expect_no_change(make_registered_response(shard=3))
    world.step(make_registered_response(incarnation=5, term=2))
    world.expect_no_change(make_registered_response(incarnation=5, term=2))
    world.expect_no_change(make_registered_response(incarnation=4, term=3))
    world.expect_no_change(make_registered_response(incarnation=6, term=1))


def test_heartbeats_and_inventories_are_periodic() -> None:
    world = NodeHarness()
    world.register()
    world.put(C1, "a")
    world.sent.clear()
    for _ in range(60):
        world.tick(1_000)
    heartbeats = world.sent_messages(Heartbeat)
    assert len(heartbeats) == 60
    assert (heartbeats[-1].number, heartbeats[-1].tiers[0].used) == (1, 2)
    assert [entry.copy for entry in world.sent_messages(Inventory)[-1].entries] == [C1]
    assert len(world.sent_messages(Inventory)) == 1


def test_inventory_is_paged_and_repeats_copy_failure_reports() -> None:
    world = NodeHarness(make_config(inventory_part=2))
    world.register()
    world.put(C1, "a")
    world.reserve(C2, "b")
    world.reserve(C3, "c", 5)
    world.step(make_read(C1))
    world.send_order(orders.Free(C1))
    world.sent.clear()
    world.step(orders.HeartbeatSeen(0, 1, 1, inventory=True))
    first, second = world.sent_messages(Inventory)
    assert [
        (entry.copy, entry.condition, entry.slots) for entry in first.entries + second.entries
    ] == [(C1, Condition.FREEING, 2), (C2, Condition.RESERVED, 2), (C3, Condition.RESERVED, 0)]
    assert (first.snapshot, first.part, first.parts) == (second.snapshot, 0, 2)
    assert first.number == 4
    assert world.items_reported_to_directory() == [CopyFailed(C3, Reason.NO_SPACE)]
    world.expect_no_change(orders.HeartbeatSeen(0, 1, 1, inventory=False))
    world.expect_no_change(orders.HeartbeatSeen(0, 1, 9, inventory=True))
    world.expect_no_change(orders.HeartbeatSeen(0, 0, 1, inventory=True))


def test_node_describes_requested_copies_up_to_message_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = NodeHarness()
    world.register()
    for copy, name in (C1, "a"), (C2, "b"), (C3, "c"):
        world.put(copy, name)
    world.send_order(orders.Identify((C1, C3)))
    inventory = world.sent_messages(Inventory)[-1]
    assert [entry.spec for entry in inventory.entries] == [make_spec("a"), None, make_spec("c")]
    assert inventory.number == world.order_number, (
        "the inventory must be taken after the Identify order"
    )
    monkeypatch.setattr(registration, "SPEC_CHARS_MAX", 1)
    world.send_order(orders.Identify((C1, C3)))
    assert [entry.spec for entry in world.sent_messages(Inventory)[-1].entries] == [
        make_spec("a"),
        None,
        None,
    ]


def test_heartbeats_repeat_node_report_until_acknowledged() -> None:
    world = NodeHarness(make_config(unheard_max=2))
    world.register()
    world.put(C1, "a")
    sealed = Sealed(C1, manifest_of("a"))
    for _ in range(2):
        world.tick(1_000)
        assert world.sent_messages(Heartbeat)[-1].facts == (sealed,)
    world.expect_no_change(orders.HeartbeatSeen(0, 1, 1, False))
    world.expect_no_change(orders.HeartbeatSeen(0, 0, 1, False, (sealed,)))
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    # A late acknowledgment of the `Sealed` fact does not cover the newer `Freed` fact.
    world.step(orders.HeartbeatSeen(0, 1, 1, False, (sealed,)))
    world.tick(1_000)
    assert world.sent_messages(Heartbeat)[-1].facts == (Freed(C1),)
    world.step(orders.HeartbeatSeen(0, 1, 1, False, (Freed(C1),)))
    world.tick(1_000)
    assert world.sent_messages(Heartbeat)[-1].facts == ()
    for copy in (C1, C2, C3):
        world.send_order(orders.Free(copy))
    world.tick(1_000)
    assert world.sent_messages(Heartbeat)[-1].facts == (Freed(C2), Freed(C3)), (
        "the oldest fact must be left to the next inventory"
    )


def test_node_lists_its_copies_in_pages() -> None:
    world = NodeHarness(make_config(inventory_part=2))
    world.register()
    for copy in (C3, C1, C2):
        world.reserve(copy, str(copy))
    world.step(requests.ListCopies(READER, "page", NO_COPY))
    world.step(requests.ListCopies(READER, "page", C2, 1))
    first, second = world.sent_responses(requests.CopiesListed)
    assert ([entry.copy for entry in first.entries], first.more) == ([C1, C2], True)
    assert ([entry.copy for entry in second.entries], second.more) == ([C3], False)
    world.expect_refusal(requests.ListCopies(READER, "page", NO_COPY, 0), "BadRequest")


def test_node_rejoins_after_lease_expiry_with_its_copies() -> None:
    world = NodeHarness()
    world.register()
    world.put(C1, "a")
    world.expect_no_change(orders.RegisterAgain(0, 1, 9))
    world.sent.clear()
    world.step(orders.RegisterAgain(0, 1, 1))
    assert world.sent_messages(Register)[0].boot == "b1"
    world.expect_no_change(orders.RegisterAgain(0, 1, 1))
    world.incarnation = 2
    world.order_number = 0
    world.step(make_registered_response(incarnation=2))
    inventory = world.sent_messages(Inventory)[-1]
    assert (inventory.incarnation, inventory.number) == (2, 0)
    assert [(entry.copy, entry.condition, entry.manifest) for entry in inventory.entries] == [
        (C1, Condition.VERIFIED, manifest_of("a"))
    ]
    world.expect_no_change(orders.Order(0, 1, 1, 50, orders.Free(C1)))
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    assert world.items_reported_to_directory() == [Freed(C1)]


def test_restarted_node_keeps_recovered_copies() -> None:
    old = NodeHarness()
    old.register()
    old.put(C1, "a", tier=Tier.SSD)
    old.put(C2, "b")
    world = NodeHarness(boot="b2")
    world.bytes = {key: data for key, data in old.bytes.items() if key[0] is Tier.SSD}
    found = events.InstanceFound(C1, make_spec("a"), manifest_of("a"), Tier.SSD)
    world.step(found)
    world.expect_no_change(found)
    world.incarnation = 2
    world.register()
    assert [entry.copy for entry in world.sent_messages(Inventory)[-1].entries] == [C1]
    assert world.read(C1).data == old.read(C1).data
    world.expect_refusal(make_read(C2), "StaleCopy")
    world.expect_no_change(events.InstanceFound(C3, make_spec("c"), manifest_of("c"), Tier.SSD))


def test_first_read_detects_corrupt_recovered_copy() -> None:
    world = NodeHarness()
    world.step(events.InstanceFound(C1, make_spec("a"), manifest_of("a"), Tier.SSD))
    world.register()
    world.step_and_complete_io(make_read(C1, 0))
    assert world.replies[-1][1].refusal.reason == "Corrupt"
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)


def make_header_scan_event(copy: CopyId, name: str) -> events.InstanceFound:
    """Return the event of a recovery scan that has read only the file's header."""
    return events.InstanceFound(copy, make_spec(name), manifest_of(name), Tier.SSD, compared=False)


def make_restarted_node() -> NodeHarness:
    """Return a restarted node whose disk has C1, C2 and C3, none of them scanned yet."""
    old = NodeHarness()
    old.register()
    for copy, name in ((C1, "a"), (C2, "b"), (C3, "c")):
        old.put(copy, name, tier=Tier.SSD)
    world = NodeHarness(make_config(promote=False), boot="b2")
    world.bytes = {key: data for key, data in old.bytes.items() if key[0] is Tier.SSD}
    world.incarnation = 2
    return world


def test_recovered_copies_are_scrubbed_one_at_a_time() -> None:
    world = make_restarted_node()
    for copy, name in ((C1, "a"), (C2, "b"), (C3, "c")):
        world.step(make_header_scan_event(copy, name))
    world.register()
    assert [load.instance.copy for load in world.pending_operations(LoadBlocks)] == [C1]
    world.tick(100)
    assert len(world.pending_operations(LoadBlocks)) == 1, "only one copy may be scrubbed at a time"
    world.complete_all_io()
    assert world.read(C2).data, "a copy must be readable before its scrub; the read verifies it"
    world.tick(100)
    assert [load.instance.copy for load in world.pending_operations(LoadBlocks)] == [C3]
    world.complete_all_io()
    world.tick(100)
    assert world.pending_operations(LoadBlocks) == []
    assert world.items_reported_to_directory() == []
    assert [reply for _, reply in world.replies if isinstance(reply, requests.Blocks)] == [
        world.replies[-1][1]
    ]


def test_large_recovered_copy_allows_partial_reads() -> None:
    """The background check of the whole copy runs concurrently with the partial read."""
    world = NodeHarness(make_config(tiers=(TierRoom(Tier.SSD, 4_096, slab=False),)))
    spec = evolve(make_spec("a"), sizes=(1 << 20, 1 << 20))
    large = Found(C1, spec, manifest_hash(spec.checksum, spec.sizes, (1, 2)), (1, 2))
    world.step(large.event(Tier.SSD, compared=False))
    world.register()
    world.step(make_read(C1, 1))
    assert [load.blocks for load in world.pending_operations(LoadBlocks)] == [(0, 1), (1,)]


def test_scrub_finds_corruption_without_a_read() -> None:
    world = NodeHarness()
    world.step(make_header_scan_event(C1, "a"))
    world.register()
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)
    assert world.replies == []


def test_periodic_scrub_verifies_all_ssd_copies() -> None:
    """Copies that were verified before are scrubbed too, because disks corrupt data over time."""
    world = NodeHarness(make_config(promote=False))
    world.register()
    world.put(C1, "a", tier=Tier.SSD)
    world.put(C2, "b")
    world.tick(world.node.config.scrub_ms // 2)
    assert world.pending_operations(LoadBlocks) == []
    world.bytes[world.storage_keys(world.node.state.copies[C1].places[0].instance, 2)[0]] = (
        b"rotten"
    )
    world.tick(world.node.config.scrub_ms)
    assert [load.instance.copy for load in world.pending_operations(LoadBlocks)] == [C1], (
        "copies in memory must not be scrubbed"
    )
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)


def test_unreadable_file_is_not_served_until_recovered() -> None:
    world = make_restarted_node()
    world.step(events.InstanceUnread(C1, Tier.SSD))
    world.expect_no_change(events.InstanceUnread(C1, Tier.SSD))
    world.register()
    world.expect_no_change(events.InstanceUnread(C2, Tier.SSD))
    entries = world.sent_messages(Inventory)[-1].entries
    assert [(entry.copy, entry.condition) for entry in entries] == [(C1, Condition.RESERVED)]
    world.expect_refusal(make_read(C1), "NotVerified")
    world.step(make_header_scan_event(C1, "a"))
    entries = world.sent_messages(Inventory)[-1].entries
    assert [(entry.copy, entry.condition, entry.slots) for entry in entries] == [
        (C1, Condition.VERIFIED, 2)
    ]
    assert world.read(C1).data


def test_unreadable_file_can_be_freed() -> None:
    world = make_restarted_node()
    world.step(events.InstanceUnread(C1, Tier.SSD))
    world.register()
    world.send_order(orders.Free(C1))
    world.expect_no_change(make_header_scan_event(C1, "a"))
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == Freed(C1)
    world.expect_no_change(make_header_scan_event(C1, "a"))


def test_duplicate_of_recovered_copy_is_released() -> None:
    world = NodeHarness(make_config(ssd=2))
    world.step(events.InstanceFound(C1, make_spec("a"), manifest_of("a"), Tier.SSD))
    world.step(events.InstanceFound(C1, make_spec("a"), manifest_of("a"), Tier.DRAM))
    assert len(world.pending_operations(ReleaseInstance)) == 1
    world.complete_all_io()
    assert list(world.node.state.copies) == [C1]
    assert len(world.node.state.copies[C1].places) == 1


def test_node_registers_with_each_shard_separately() -> None:
    world = NodeHarness(make_config(directories=(Peer("directory/0"), Peer("directory/1"))))
    world.tick()
    world.step(make_registered_response(incarnation=3))
    world.step(make_registered_response(incarnation=8, term=4, shard=1))
    other = make_copy_id(1, shard=1)
    world.step(orders.Order(1, 4, 8, 1, orders.Free(other)))
    target, report = world.sent[-1]
    assert (target, report) == (Peer("directory/1"), reports.Report(N1, 8, (Freed(other),)))
    world.expect_no_change(orders.Order(1, 4, 3, 2, orders.Free(other)))


def list_sent_cluster_ids(world: NodeHarness) -> list[str]:
    """Return the cluster ID in each `Register` of the last step."""
    return [send.message.cluster for send in world.ready.send if isinstance(send.message, Register)]


def test_node_reregisters_with_the_cluster_id() -> None:
    world = NodeHarness()
    world.tick()
    assert list_sent_cluster_ids(world) == [""]
    notice = orders.OtherCluster(0, 1, N1, "b1", "c1")
    world.expect_no_change(evolve(notice, boot="b0"))
    world.expect_no_change(evolve(notice, node=NodeName("n9")))
    world.step(notice)
    assert list_sent_cluster_ids(world) == ["c1"]
    world.expect_no_change(notice)
    world.step(orders.Registered(0, 1, N1, "b1", 1, 3_000))
    world.expect_no_change(evolve(notice, cluster="c2"))
    assert not world.node.state.fenced


def test_node_fences_itself_on_meeting_another_cluster() -> None:
    """The node's memory has the first cluster's data, and another cluster's directory responds."""
    world = NodeHarness()
    world.tick()
    world.step(orders.OtherCluster(0, 1, N1, "b1", "c1"))
    world.step(orders.OtherCluster(0, 1, N1, "b1", "c2"))
    assert world.node.state.fenced
    assert list_sent_cluster_ids(world) == []
