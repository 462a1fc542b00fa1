"""Adoption of unrecorded copies from nodes and shared stores after a restore.

See "Directory restart and restore" in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.directory.records.table import MOVING, READABLE
from pinfold.core.directory.recovery.adoption import is_location_awaited
from pinfold.core.directory.state import SELF_KEY
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Reason, Role, State, Tier, group_id
from pinfold.core.reports import Condition, InventoryEntry
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)


def make_inventory_entry_with_spec(
    copy: CopyId, name: str = "A", manifest: bytes = MANIFEST
) -> InventoryEntry:
    """Build an inventory entry with the group's spec, as a node sends after `Identify`."""
    return evolve(make_inventory_entry(copy, manifest=manifest), spec=make_spec(name))


def make_unrecorded_copy_id(number: int) -> CopyId:
    """Return the ID of a copy made after the backup. A higher `number` is newer."""
    return CopyId(0, 1_000 + number, 0)


@pytest.fixture
def restored_world() -> DirectoryHarness:
    """A restored directory with which no node has registered yet."""
    world = DirectoryHarness(N1, N2, stores=10)
    world.put("A")
    world.restore()
    return world


def test_node_is_not_ready_until_unknown_copies_are_identified(
    restored_world: DirectoryHarness,
) -> None:
    restored_world.register(N2, ready=False)
    restored_world.send_inventory(N2, [make_inventory_entry(make_unrecorded_copy_id(1))])
    assert not restored_world.state.links[N2].ready
    assert restored_world.sent_orders(orders.Identify) == [
        orders.Identify((make_unrecorded_copy_id(1),))
    ]
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")]
    )
    assert restored_world.is_in_state("B", State.LOCAL)
    assert restored_world.state.links[N2].ready
    assert restored_world.sent_orders(orders.Free) == []


@pytest.mark.parametrize("stale", [False, True])
def test_copies_are_adopted_before_whole_inventory_has_arrived(
    restored_world: DirectoryHarness, stale: bool
) -> None:
    restored_world.register(N2, ready=False)
    term, number = restored_world.state.meta.term, restored_world.state.numbers.get(N2, 0)
    entries = (
        make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B"),
        make_inventory_entry_with_spec(make_unrecorded_copy_id(9), "C", b""),
        make_inventory_entry(make_unrecorded_copy_id(2)),
    )
    restored_world.step(
        reports.Inventory(
            N2, restored_world.incarnation_of(N2), term - stale, number, 1, 0, 2, entries
        )
    )
    assert set(restored_world.state.groups) - {group_id_of("A")} == (
        set() if stale else {group_id_of("B")}
    )
    assert restored_world.sent_orders(orders.Free) == []
    assert is_location_awaited(restored_world.state, N2)


def test_unknown_copy_is_freed_once_node_is_no_longer_awaited(
    restored_world: DirectoryHarness,
) -> None:
    restored_world.register(N2)
    assert not is_location_awaited(restored_world.state, N2)
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")]
    )
    assert restored_world.sent_orders(orders.Free, N2) == [orders.Free(make_unrecorded_copy_id(1))]
    assert is_location_awaited(restored_world.state, N1)


def test_node_stays_awaited_across_directory_restart(restored_world: DirectoryHarness) -> None:
    restored_world.restart()
    restored_world.register(N2, ready=False)
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")]
    )
    assert restored_world.is_in_state("B", State.LOCAL)


def test_copy_with_same_manifest_is_adopted_as_replica(restored_world: DirectoryHarness) -> None:
    for node, copy in (N1, make_unrecorded_copy_id(2)), (N2, make_unrecorded_copy_id(1)):
        restored_world.register(node, ready=False)
        restored_world.send_inventory(node, [make_inventory_entry_with_spec(copy)])
    assert (
        restored_world.role_of(make_unrecorded_copy_id(2)),
        restored_world.role_of(make_unrecorded_copy_id(1)),
    ) == (Role.AUTHORITATIVE, Role.REPLICA)
    restored_world.report_copy_lost(make_unrecorded_copy_id(2))
    assert restored_world.role_of(make_unrecorded_copy_id(1)) is Role.AUTHORITATIVE


@pytest.mark.parametrize("newer_first", [True, False])
def test_newer_content_wins_adoption_in_either_order(
    restored_world: DirectoryHarness, newer_first: bool
) -> None:
    older, newer = (
        make_inventory_entry_with_spec(make_unrecorded_copy_id(1), manifest=MANIFEST),
        make_inventory_entry_with_spec(make_unrecorded_copy_id(2), manifest=OTHER_MANIFEST),
    )
    first, second = (newer, older) if newer_first else (older, newer)
    for node, inventory_entry in (N1, first), (N2, second):
        restored_world.register(node, ready=False)
        restored_world.send_inventory(node, [inventory_entry])
    assert restored_world.get_group("A").manifest == OTHER_MANIFEST
    assert restored_world.role_of(make_unrecorded_copy_id(2)) is Role.AUTHORITATIVE
    restored_world.advance(1_000)
    assert orders.Free(make_unrecorded_copy_id(1)) in restored_world.sent_orders(orders.Free)


def test_pinned_copy_is_not_freed_when_newer_one_is_adopted(
    restored_world: DirectoryHarness,
) -> None:
    restored_world.register(N1, ready=False)
    restored_world.send_inventory(N1, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1))])
    restored_world.pin("A")
    restored_world.register(N2, ready=False)
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(2), manifest=OTHER_MANIFEST)]
    )
    restored_world.advance(1_000)
    assert restored_world.sent_orders(orders.Free) == []


def test_write_after_restore_wins_over_unrecorded_copy(restored_world: DirectoryHarness) -> None:
    restored_world.register(N1, ready=False)
    restored_world.send_inventory(N1, [])
    assert restored_world.state.links[N1].ready
    written = restored_world.put("A", manifest=OTHER_MANIFEST)
    restored_world.register(N2, ready=False)
    restored_world.send_inventory(N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1))])
    assert restored_world.role_of(written) is Role.AUTHORITATIVE
    assert restored_world.sent_orders(orders.Free, N2) == [orders.Free(make_unrecorded_copy_id(1))]


def bring_group_to_state(world: DirectoryHarness, state: State) -> None:
    """Bring group A, which n1 owns, into `state`."""
    world.register(N3)
    world.advance(300)
    if state in (State.REMOTE, State.MIGRATING_IN):
        world.move_and_commit("A", STORE)
        world.advance(300)
    if state in MOVING:
        world.start_move("A", N3)
    assert world.is_in_state("A", state)


@pytest.mark.parametrize("state", READABLE, ids=lambda state: state.name)
def test_adoption_frees_duplicate_and_superseded_copies(state: State) -> None:
    """A node's second copy of a group is freed, as is any copy older than a new write."""
    for written in False, True:
        world = DirectoryHarness(N1, stores=10)
        world.restore()
        world.register(N1, ready=False)
        world.send_inventory(
            N1, [] if written else [make_inventory_entry_with_spec(make_unrecorded_copy_id(1))]
        )
        if written:
            world.put("A")
        bring_group_to_state(world, state)
        world.register(N2, ready=False)
        world.send_inventory(
            N2,
            [
                make_inventory_entry_with_spec(make_unrecorded_copy_id(2)),
                make_inventory_entry_with_spec(make_unrecorded_copy_id(3)),
            ],
        )
        freed = (
            [make_unrecorded_copy_id(2), make_unrecorded_copy_id(3)]
            if written
            else [make_unrecorded_copy_id(3)]
        )
        assert world.sent_orders(orders.Free, N2) == [orders.Free(copy) for copy in freed]


@pytest.mark.parametrize("state", [State.REMOTE, State.EVICTING], ids=lambda state: state.name)
def test_adoption_frees_older_data_if_newer_copy_is_remote_or_pinned(
    restored_world: DirectoryHarness, state: State
) -> None:
    restored_world.register(N1, ready=False)
    restored_world.send_inventory(N1, [make_inventory_entry_with_spec(make_unrecorded_copy_id(5))])
    if state is State.REMOTE:
        bring_group_to_state(restored_world, state)
    else:
        restored_world.register(N3)
        replica = restored_world.add_replica("A", N3)
        restored_world.pin("A", copy=replica)
        restored_world.execute(commands.DropReplica(group_id_of("A"), replica))
        restored_world.execute(commands.Evict(group_id_of("A")))
    assert restored_world.is_in_state("A", state)
    restored_world.register(N2, ready=False)
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), manifest=OTHER_MANIFEST)]
    )
    assert restored_world.sent_orders(orders.Free, N2) == [orders.Free(make_unrecorded_copy_id(1))]


def test_inventory_older_than_last_order_adopts_nothing(restored_world: DirectoryHarness) -> None:
    """A listed copy may have been freed since the inventory was taken."""
    restored_world.register(N2, ready=False)
    unfinished = make_inventory_entry(make_unrecorded_copy_id(9), Condition.RESERVED)
    restored_world.send_inventory(
        N2, [unfinished, make_inventory_entry(make_unrecorded_copy_id(1))]
    )
    assert restored_world.sent_orders(orders.Free) == [orders.Free(make_unrecorded_copy_id(9))], (
        "no writer can finish that copy"
    )
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")], number=0
    )
    assert group_id_of("B") not in restored_world.state.groups
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")]
    )
    assert restored_world.is_in_state("B", State.LOCAL)


def test_unreadable_copy_is_adopted_once_verified(restored_world: DirectoryHarness) -> None:
    restored_world.register(N2, ready=False)
    restored_world.send_inventory(
        N2,
        [
            evolve(
                make_inventory_entry(make_unrecorded_copy_id(1), Condition.RESERVED, slots=0),
                tier=Tier.SSD,
            )
        ],
    )
    assert restored_world.state.links[N2].ready
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")]
    )
    assert restored_world.is_in_state("B", State.LOCAL)


def test_failed_copy_found_after_restore_is_freed_immediately(
    restored_world: DirectoryHarness,
) -> None:
    """A failed copy must not be mistaken for a temporarily unreadable one.

    An inventory lists both as RESERVED with zero slots.
    """
    restored_world.register(N2, ready=False)
    restored_world.send_inventory(
        N2,
        [
            evolve(
                make_inventory_entry(make_unrecorded_copy_id(1), Condition.RESERVED, slots=0),
                tier=Tier.HBM,
            )
        ],
    )
    assert restored_world.sent_orders(orders.Free, N2) == [orders.Free(make_unrecorded_copy_id(1))]
    assert not is_location_awaited(restored_world.state, N2)


def test_copy_with_invalid_spec_or_manifest_is_not_adopted(
    restored_world: DirectoryHarness,
) -> None:
    restored_world.register(N2, ready=False)
    wrong = evolve(make_spec("B"), group=group_id(make_spec("C").key))
    restored_world.send_inventory(
        N2,
        [
            evolve(make_inventory_entry_with_spec(make_unrecorded_copy_id(1)), spec=wrong),
            evolve(make_inventory_entry_with_spec(make_unrecorded_copy_id(2), "D"), manifest=b""),
        ],
    )
    assert restored_world.sent_orders(orders.Free) == [
        orders.Free(make_unrecorded_copy_id(1)),
        orders.Free(make_unrecorded_copy_id(2)),
    ]


def test_reports_from_awaited_node_free_no_unknown_copy(restored_world: DirectoryHarness) -> None:
    restored_world.register(N2, ready=False)
    restored_world.send_report(
        N2,
        reports.Sealed(make_unrecorded_copy_id(1), MANIFEST),
        reports.CopyFailed(make_unrecorded_copy_id(2), Reason.FAILED),
    )
    assert restored_world.sent_orders(orders.Free) == [], (
        "only the inventory decides, even for a failed copy"
    )


def test_unknown_node_is_asked_to_register_when_it_sends_heartbeat() -> None:
    """The node kept running while the directory lost all its records."""
    world = DirectoryHarness(N1)
    world.step(reports.Heartbeat(N2, 7, 1, 0, address=world.state.nodes[N1].address))
    assert world.sent[-1] == (world.state.nodes[N1].address, orders.RegisterAgain(0, 1, 7))


def test_unrecorded_store_objects_are_identified_and_adopted(
    restored_world: DirectoryHarness,
) -> None:
    restored_world.register(N1)
    restored_world.advance(1_000)
    found = evolve(
        make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B"), tier=Tier.REMOTE_SSD
    )

    def report_scan(*entries: InventoryEntry) -> None:
        number = restored_world.state.scans[STORE].number
        objects = (make_unrecorded_copy_id(1), make_unrecorded_copy_id(2))
        restored_world.send_report(
            N1,
            reports.StoreScanned(STORE, restored_world.state.meta.term, number, objects, entries),
        )

    report_scan()
    assert restored_world.sent_orders(orders.Scan)[-1].sought == (
        make_unrecorded_copy_id(1),
        make_unrecorded_copy_id(2),
    )
    assert restored_world.sent_orders(orders.FreeObject) == []
    report_scan(found)
    assert restored_world.is_in_state("B", State.REMOTE)
    assert restored_world.sent_orders(orders.FreeObject) == [
        orders.FreeObject(make_unrecorded_copy_id(2), STORE)
    ], "an incomplete object must not be adopted"
    assert not is_location_awaited(restored_world.state, STORE)


def test_one_store_scan_identifies_all_unrecorded_objects(restored_world: DirectoryHarness) -> None:
    """Each scan lists the whole store, so identifying a few objects per scan would take hours."""
    restored_world.register(N1)
    restored_world.advance(1_000)
    objects = tuple([CopyId(0, 1, number) for number in range(1_000)])
    number = restored_world.state.scans[STORE].number
    restored_world.send_report(
        N1, reports.StoreScanned(STORE, restored_world.state.meta.term, number, objects)
    )
    assert restored_world.sent_orders(orders.Scan)[-1].sought == objects


def test_restore_without_adoption_frees_unrecorded_copies() -> None:
    world = DirectoryHarness(N1, N2)
    world.restore(adopt=False)
    assert SELF_KEY not in world.state.restored
    world.register(N2, ready=False)
    world.send_inventory(N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1))])
    assert world.sent_orders(orders.Free) == [orders.Free(make_unrecorded_copy_id(1))]


def test_evicted_group_is_not_adopted_twice_from_one_node(restored_world: DirectoryHarness) -> None:
    restored_world.register(N2, ready=False)
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")]
    )
    restored_world.execute(commands.Evict(group_id_of("B")))
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")]
    )
    assert restored_world.is_in_state("B", State.EVICTING)
    restored_world.report_freed(make_unrecorded_copy_id(1))
    restored_world.tick(1)
    restored_world.send_inventory(
        N2, [make_inventory_entry_with_spec(make_unrecorded_copy_id(1), "B")]
    )
    assert group_id_of("B") not in restored_world.state.groups
