"""Level-triggered reconciliation: what inventories and reports may change (INV-1).

See Fencing and Reconciliation in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Reason, Role, State, Tier
from pinfold.core.reports import Condition, Inventory
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    OTHER_MANIFEST,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness()


def test_reports_resent_in_heartbeat_are_applied_and_acknowledged(world: DirectoryHarness) -> None:
    copy = world.create("A").copy
    facts = (reports.Sealed(copy, MANIFEST),)
    beat = reports.Heartbeat(N1, world.incarnation_of(N1), 1, 1, facts=facts)
    for _ in range(2):
        ready = world.step(beat)
        assert ready.send[-1].message.heard == facts
        assert world.is_in_state("A", State.LOCAL)
    assert world.get_counter("stale_facts") == 0, "a repeated fact must not count as stale"
    stale = evolve(beat, incarnation=0, facts=(reports.Freed(copy),))
    world.step(stale)
    assert world.is_in_state("A", State.LOCAL)


@pytest.mark.parametrize("stale", ["number", "term"])
def test_stale_inventory_can_replace_lost_completion_reports(
    world: DirectoryHarness, stale: str
) -> None:
    """Even an old inventory can stand in for a lost `CopyDone`, since verified copies stay
    verified.
    """
    world.put("A")
    move = world.start_move("A")
    created = world.create("B", N2)
    if stale == "number":
        world.send_inventory(
            N2,
            [
                make_inventory_entry(move),
                make_inventory_entry(created.copy, manifest=OTHER_MANIFEST),
            ],
            number=0,
        )
    else:
        world.restart()
        world.send_inventory(
            N2,
            [
                make_inventory_entry(move),
                make_inventory_entry(created.copy, manifest=OTHER_MANIFEST),
            ],
            term=1,
        )
    assert world.role_of(move) is Role.AUTHORITATIVE
    assert world.is_in_state("B", State.LOCAL)
    assert world.get_group("B").manifest == OTHER_MANIFEST


def test_wrong_manifest_in_inventory_aborts_move_or_loses_copy(world: DirectoryHarness) -> None:
    world.put("A")
    move = world.start_move("A")
    world.send_inventory(N2, [make_inventory_entry(move, manifest=OTHER_MANIFEST)])
    assert world.is_in_state("A", State.LOCAL)
    assert world.role_of(move) is Role.FREEING
    other = world.put("B")
    world.send_inventory(
        N1,
        [
            *(e for e in world.expected_inventory(N1) if e.copy != other),
            make_inventory_entry(other, manifest=OTHER_MANIFEST),
        ],
    )
    assert world.get_group("B").reason is Reason.LOST


def test_inventory_restores_absent_copy(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.expire_node_lease(N1)
    world.register(N1, ready=False)
    assert world.get_copy(copy).absent
    world.send_inventory(N1, [make_inventory_entry(copy)], number=0)
    assert not world.get_copy(copy).absent


def test_tier_reported_by_node_updates_routes_without_a_commit(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.send_inventory(
        N1, [reports.InventoryEntry(copy, Condition.VERIFIED, MANIFEST, Tier.SSD, 1)]
    )
    assert world.ready.persist == ()
    assert world.execute(commands.Pin(group_id_of("A"))).route.tier is Tier.SSD
    world.send_node_report(N1, reports.TierChanged(copy, Tier.DRAM))
    assert world.execute(commands.Pin(group_id_of("A"))).route.tier is Tier.DRAM


def test_copy_missing_from_inventory_taken_before_its_creation_is_kept(
    world: DirectoryHarness,
) -> None:
    """`CopyDone` overtakes an inventory taken before the `Fetch`, and the group must not be lost.

    See "Delayed inventory" in why.md.
    """
    world.put("A")
    order_number = world.state.numbers.get(N2, 0)
    move = world.start_move("A")
    world.report_copy_done(move)
    world.send_inventory(N2, [], number=order_number)
    assert world.role_of(move) is Role.AUTHORITATIVE


def test_unacknowledged_order_is_resent_with_new_number(world: DirectoryHarness) -> None:
    created = world.create("A")
    world.send_inventory(N1, [], number=0)
    assert world.is_in_state("A", State.WRITING)
    sent = [
        message
        for _target, message in world.sent
        if isinstance(message, orders.Order) and isinstance(message.body, orders.Reserve)
    ]
    assert [(order.body.copy, order.number) for order in sent] == [
        (created.copy, 1),
        (created.copy, 2),
    ]


def test_free_is_resent_until_node_starts_freeing(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.execute(commands.Evict(group_id_of("A")))
    world.send_inventory(N1, [make_inventory_entry(copy)], number=1)
    world.send_inventory(N1, [make_inventory_entry(copy)])
    assert world.sent_orders(orders.Free, N1) == [orders.Free(copy)] * 3
    world.send_inventory(N1, [make_inventory_entry(copy, Condition.FREEING)])
    assert len(world.sent_orders(orders.Free, N1)) == 3, (
        "the node is already freeing the copy and waits for a guard"
    )
    assert world.role_of(copy) is Role.FREEING


@pytest.mark.parametrize("term", [0, 1])
def test_copy_missing_from_inventory_of_other_term_is_kept(
    world: DirectoryHarness, term: int
) -> None:
    copy = world.put("A")
    world.restart()
    world.send_inventory(N1, [], term=term, number=100)
    assert world.role_of(copy) is Role.AUTHORITATIVE
    assert not world.state.links[N1].ready


def test_readable_copy_missing_from_current_inventory_is_lost(world: DirectoryHarness) -> None:
    copy = world.put("A")
    hold = world.pin("A")
    world.send_inventory(N1, [])
    assert world.role_of(copy) is None
    assert world.get_group("A").reason is Reason.LOST
    world.expect_refusal(commands.Unpin(hold), "HoldLost")


def test_eviction_completes_when_current_inventory_omits_copy(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.execute(commands.Evict(group_id_of("A")))
    world.send_inventory(N1, [])
    assert world.is_in_state("A", State.EVICTED)
    assert world.role_of(copy) is None


def test_move_and_write_abort_when_current_inventory_omits_their_copies(
    world: DirectoryHarness,
) -> None:
    world.put("A")
    move = world.start_move("A")
    created = world.create("B", N2)
    world.send_inventory(N2, [])
    assert world.is_in_state("A", State.LOCAL)
    assert world.role_of(move) is None
    assert world.is_in_state("B", State.EVICTED)
    world.expect_refusal(commands.Unpin(created.hold), "HoldLost")


def test_readable_copy_is_lost_if_its_node_reports_deleting_it(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.send_inventory(N1, [make_inventory_entry(copy, Condition.FREEING)], number=0)
    assert world.role_of(copy) is Role.AUTHORITATIVE, (
        "the inventory predates the copy's Reserve order"
    )
    world.send_inventory(N1, [make_inventory_entry(copy, Condition.FREEING)])
    assert world.role_of(copy) is None
    assert world.sent_orders(orders.Free, N1) == []


def test_inventory_taken_before_seal_loses_nothing(world: DirectoryHarness) -> None:
    """The `Sealed` report overtakes the inventory.

    The directory sent no order in between, so it cannot detect from order numbers that the
    inventory is older.
    """
    copy = world.put("A")
    world.send_inventory(N1, [make_inventory_entry(copy, Condition.RESERVED)])
    assert world.role_of(copy) is Role.AUTHORITATIVE
    assert world.sent_orders(orders.Free, N1) == []


def test_inventory_listing_unfinished_transfer_changes_nothing(world: DirectoryHarness) -> None:
    world.put("A")
    move = world.start_move("A")
    before = world.state.copy()
    world.send_inventory(N2, [make_inventory_entry(move, Condition.RESERVED)])
    world.assert_unchanged(before)


def test_incoming_copy_listed_as_freeing_aborts_move(world: DirectoryHarness) -> None:
    world.put("A")
    move = world.start_move("A")
    world.send_inventory(N2, [make_inventory_entry(move, Condition.FREEING)])
    assert world.is_in_state("A", State.LOCAL)


def send_inventory_part(
    world: DirectoryHarness,
    index: int,
    parts: int,
    *entries: reports.InventoryEntry,
    snapshot: int = 50,
    order_number: int = 100,
) -> None:
    world.step(
        Inventory(
            N1,
            world.incarnation_of(N1),
            world.state.meta.term,
            order_number,
            snapshot,
            index,
            parts,
            entries,
        )
    )


def test_split_inventory_applies_once_all_its_messages_have_arrived(
    world: DirectoryHarness,
) -> None:
    """The messages of one inventory may arrive in any order and more than once."""
    copies = [world.put(name) for name in "ABC"]
    send_inventory_part(world, 2, 3, make_inventory_entry(copies[2]))
    send_inventory_part(world, 2, 3, make_inventory_entry(copies[2]))
    send_inventory_part(world, 0, 3)
    assert all(world.role_of(copy) is Role.AUTHORITATIVE for copy in copies)
    send_inventory_part(world, 1, 3, make_inventory_entry(copies[1]))
    assert [world.role_of(copy) for copy in copies] == [
        None,
        Role.AUTHORITATIVE,
        Role.AUTHORITATIVE,
    ]


def test_messages_of_different_inventories_are_never_combined(world: DirectoryHarness) -> None:
    copies = [world.put(name) for name in "AB"]
    send_inventory_part(world, 0, 2, make_inventory_entry(copies[0]), snapshot=50)
    send_inventory_part(world, 1, 2, make_inventory_entry(copies[1]), snapshot=51)
    send_inventory_part(world, 1, 2, snapshot=50)
    assert all(world.role_of(copy) is Role.AUTHORITATIVE for copy in copies)
    send_inventory_part(world, 0, 2, make_inventory_entry(copies[0]), snapshot=51)
    assert all(world.role_of(copy) is Role.AUTHORITATIVE for copy in copies)


def test_late_message_of_old_inventory_does_not_replace_newer_inventory(
    world: DirectoryHarness,
) -> None:
    copies = [world.put(name) for name in "AB"]
    send_inventory_part(world, 0, 2, make_inventory_entry(copies[0]), snapshot=51)
    send_inventory_part(world, 0, 2, snapshot=50)
    send_inventory_part(world, 1, 2, make_inventory_entry(copies[1]), snapshot=51)
    assert all(world.role_of(copy) is Role.AUTHORITATIVE for copy in copies)
    assert N1 not in world.state.partial_inventories, (
        "the parts of a complete inventory are discarded"
    )
    send_inventory_part(world, 0, 2, snapshot=50)
    assert N1 in world.state.partial_inventories, "a later part starts a new inventory"


def test_lease_expiry_discards_partial_inventory(world: DirectoryHarness) -> None:
    copy = world.put("A")
    send_inventory_part(world, 0, 2)
    world.expire_node_lease(N1)
    assert N1 not in world.state.partial_inventories
    world.register(N1, ready=False)
    send_inventory_part(world, 1, 2)
    assert world.role_of(copy) is Role.AUTHORITATIVE


@pytest.mark.parametrize(("index", "parts"), [(0, 0), (2, 2), (-1, 2), (0, 5_000)])
def test_inventory_message_with_invalid_index_or_count_is_dropped(
    world: DirectoryHarness, index: int, parts: int
) -> None:
    copy = world.put("A")
    send_inventory_part(world, index, parts)
    assert world.role_of(copy) is Role.AUTHORITATIVE
    assert world.get_counter("bad_inventories") == 1
    assert not world.state.partial_inventories


def test_unrecorded_copy_with_past_id_is_freed_as_garbage(world: DirectoryHarness) -> None:
    world.put("A")
    stray = CopyId(0, 1, 0)
    world.send_inventory(N1, [*world.expected_inventory(N1), make_inventory_entry(stray)])
    assert world.sent_orders(orders.Free, N1) == [orders.Free(stray)]
    world.send_inventory(
        N1, [*world.expected_inventory(N1), make_inventory_entry(stray, Condition.FREEING)]
    )
    assert len(world.sent_orders(orders.Free, N1)) == 1


def test_copy_listed_by_wrong_node_is_freed_there(world: DirectoryHarness) -> None:
    copy = world.put("A", N1)
    world.send_inventory(N2, [make_inventory_entry(copy)])
    assert world.sent_orders(orders.Free, N2) == [orders.Free(copy)]
    assert world.role_of(copy) is Role.AUTHORITATIVE


def test_copies_of_other_shards_are_ignored(world: DirectoryHarness) -> None:
    world.send_inventory(N1, [make_inventory_entry(CopyId(3, 10_000, 0))])
    world.send_node_report(N1, reports.Sealed(CopyId(3, 10_000, 0), MANIFEST))
    assert world.sent_orders(orders.Free) == []
    assert not world.state.halted


def test_metadata_rollback_is_detected_before_inventory_is_applied() -> None:
    """Handling a lost copy raises the directory's revision to that of a newer, unknown copy.

    The directory must still detect the rollback, instead of freeing the unknown copy as an old one.
    """
    world = DirectoryHarness()
    world.put("A")
    newer = CopyId(0, world.state.meta.revision + 1, 0)
    world.send_inventory(N1, [make_inventory_entry(newer)])
    assert world.state.halted
    assert world.sent_orders(orders.Free) == []
    assert world.is_in_state("A", State.LOCAL)


def test_metadata_rollback_is_detected_before_report_is_applied(world: DirectoryHarness) -> None:
    created = world.create("A")
    newer = CopyId(0, world.state.meta.revision + 1, 0)
    world.send_node_report(
        N1, reports.Sealed(created.copy, MANIFEST), reports.CopyDone(newer, MANIFEST)
    )
    assert world.state.halted
    assert world.sent_orders(orders.Free) == []


@pytest.mark.parametrize("by", ["inventory", "seal", "copy done"])
def test_copy_newer_than_metadata_store_halts_directory(world: DirectoryHarness, by: str) -> None:
    """A directory on an old backup would free all newer copies as orphans.

    See "Superseded directory" in why.md.
    """
    newer = CopyId(0, world.state.meta.revision + 1, 0)
    if by == "inventory":
        world.send_inventory(N1, [make_inventory_entry(newer)])
    else:
        world.send_node_report(
            N1, (reports.Sealed if by == "seal" else reports.CopyDone)(newer, MANIFEST)
        )
    assert world.state.halted.startswith("StoreRegressed")
    assert world.sent_orders(orders.Free) == []
    revision = world.state.meta.revision
    ready = world.directory.step(world.next_command(commands.Evict(group_id_of("A"))), world.now)
    assert (ready.persist, ready.send, ready.reply, ready.alarm) == ((), (), (), None)
    assert world.state.meta.revision == revision


def test_directory_started_from_old_backup_frees_nothing() -> None:
    world = DirectoryHarness()
    backup = world.store.copy()
    copy = world.put("A")
    world.store = backup
    world.restart()
    world.send_heartbeat(N1, 0)
    world.send_inventory(N1, [make_inventory_entry(copy)])
    assert world.state.halted
    assert world.sent_orders(orders.Free) == []


def test_stale_item_does_not_block_rest_of_node_report(world: DirectoryHarness) -> None:
    created = world.create("A", N1)
    world.send_node_report(
        N1, reports.Freed(CopyId(0, 1, 9)), reports.Sealed(created.copy, MANIFEST)
    )
    assert world.is_in_state("A", State.LOCAL)
    assert world.get_counter("stale_facts") == 1
    world.send_node_report(N1, reports.TierChanged(created.copy, Tier.SSD))
    assert world.get_counter("stale_facts") == 1


def test_copy_that_node_frees_without_order_counts_as_lost(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.report_freed(copy)
    assert (
        world.state.groups.get(group_id_of("A")) is None
        or world.get_group("A").reason is Reason.LOST
    )
    first = world.put("B")
    world.add_replica("B", N2)
    world.execute(commands.Evict(group_id_of("B")))
    reason = world.get_group("B").reason
    assert reason is not Reason.LOST
    world.report_freed(first)
    assert world.get_group("B").reason is reason
    (second,) = world.state.copies[group_id_of("B")]
    assert second.role is Role.FREEING


def test_copy_being_deleted_is_not_lost_if_inventory_omits_it(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.add_replica("A", N2)
    world.execute(commands.Evict(group_id_of("A")))
    reason = world.get_group("A").reason
    world.send_inventory(N1, [])
    assert world.role_of(copy) is None
    assert world.get_group("A").reason is reason
    assert reason is not Reason.LOST


def test_metrics_count_tier_changes_and_copies_of_rejoined_nodes(world: DirectoryHarness) -> None:
    copy = world.put("A")
    for tier in (Tier.SSD, Tier.SSD, Tier.DRAM):
        world.send_node_report(N1, reports.TierChanged(copy, tier))
    assert (world.get_counter("demotions"), world.get_counter("promotions")) == (1, 1)
    world.expire_node_lease(N1)
    world.register(N1, ready=False)
    world.send_inventory(N1, [make_inventory_entry(copy)])
    assert world.get_counter("returns") == 1


def test_inventory_does_not_clear_nodes_stuck_operation_warnings(world: DirectoryHarness) -> None:
    world.step(reports.Heartbeat(N1, world.incarnation_of(N1), 1, 0, stuck=("check 7",)))
    world.send_inventory(N1)
    assert world.state.links[N1].stuck == ("check 7",)
