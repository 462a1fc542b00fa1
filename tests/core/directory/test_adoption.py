"""Adoption of unrecorded copies from nodes and shared stores after a restore.

See "Directory restart and restore" in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as c
from pinfold.core import orders, reports
from pinfold.core.directory.records.table import MOVING, READABLE
from pinfold.core.directory.recovery.adoption import is_awaited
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
    World,
    entry,
    id_of,
    spec_of,
)


def told(copy: CopyId, name: str = "A", manifest: bytes = MANIFEST) -> InventoryEntry:
    """Build an inventory entry with the group's spec, as a node sends after `Identify`."""
    return evolve(entry(copy, manifest=manifest), spec=spec_of(name))


def lost(number: int) -> CopyId:
    """Return the ID of a copy made after the backup. A higher `number` is newer."""
    return CopyId(0, 1_000 + number, 0)


@pytest.fixture
def restored() -> World:
    """A restored directory with which no node has registered yet."""
    world = World(N1, N2, stores=10)
    world.put("A")
    world.restore()
    return world


def test_a_node_is_asked_what_its_unknown_copies_are_and_takes_nothing_new_until_then(
    restored: World,
) -> None:
    restored.register(N2, ready=False)
    restored.inventory(N2, [entry(lost(1))])
    assert not restored.state.links[N2].ready
    assert restored.orders(orders.Identify) == [orders.Identify((lost(1),))]
    restored.inventory(N2, [told(lost(1), "B")])
    assert restored.is_in("B", State.LOCAL)
    assert restored.state.links[N2].ready
    assert restored.orders(orders.Free) == []


@pytest.mark.parametrize("stale", [False, True])
def test_a_part_of_an_inventory_is_taken_in_before_the_others_come(
    restored: World, stale: bool
) -> None:
    restored.register(N2, ready=False)
    term, number = restored.state.meta.term, restored.state.numbers.get(N2, 0)
    entries = told(lost(1), "B"), told(lost(9), "C", b""), entry(lost(2))
    restored.step(
        reports.Inventory(N2, restored.incarnation(N2), term - stale, number, 1, 0, 2, entries)
    )
    assert set(restored.state.groups) - {id_of("A")} == (set() if stale else {id_of("B")})
    assert restored.orders(orders.Free) == []
    assert is_awaited(restored.state, N2)


def test_what_is_told_after_everything_was_told_is_garbage_as_ever(restored: World) -> None:
    restored.register(N2)
    assert not is_awaited(restored.state, N2)
    restored.inventory(N2, [told(lost(1), "B")])
    assert restored.orders(orders.Free, N2) == [orders.Free(lost(1))]
    assert is_awaited(restored.state, N1)


def test_a_place_is_awaited_until_it_has_told_all_over_restarts_too(restored: World) -> None:
    restored.restart()
    restored.register(N2, ready=False)
    restored.inventory(N2, [told(lost(1), "B")])
    assert restored.is_in("B", State.LOCAL)


def test_a_copy_of_the_same_content_is_one_more_copy_of_it(restored: World) -> None:
    for node, copy in (N1, lost(2)), (N2, lost(1)):
        restored.register(node, ready=False)
        restored.inventory(node, [told(copy)])
    assert (restored.role(lost(2)), restored.role(lost(1))) == (Role.AUTHORITATIVE, Role.REPLICA)
    restored.lost(lost(2))
    assert restored.role(lost(1)) is Role.AUTHORITATIVE


@pytest.mark.parametrize("newer_first", [True, False])
def test_of_two_contents_the_newer_one_counts_whoever_comes_first(
    restored: World, newer_first: bool
) -> None:
    older, newer = told(lost(1), manifest=MANIFEST), told(lost(2), manifest=OTHER_MANIFEST)
    first, second = (newer, older) if newer_first else (older, newer)
    for node, has in (N1, first), (N2, second):
        restored.register(node, ready=False)
        restored.inventory(node, [has])
    assert restored.group("A").manifest == OTHER_MANIFEST
    assert restored.role(lost(2)) is Role.AUTHORITATIVE
    restored.advance(1_000)
    assert orders.Free(lost(1)) in restored.orders(orders.Free)


def test_a_copy_that_somebody_reads_is_not_freed_under_a_newer_content(restored: World) -> None:
    restored.register(N1, ready=False)
    restored.inventory(N1, [told(lost(1))])
    restored.pin("A")
    restored.register(N2, ready=False)
    restored.inventory(N2, [told(lost(2), manifest=OTHER_MANIFEST)])
    restored.advance(1_000)
    assert restored.orders(orders.Free) == []


def test_what_was_written_since_the_restore_stays(restored: World) -> None:
    restored.register(N1, ready=False)
    restored.inventory(N1, [])
    assert restored.state.links[N1].ready
    written = restored.put("A", manifest=OTHER_MANIFEST)
    restored.register(N2, ready=False)
    restored.inventory(N2, [told(lost(1))])
    assert restored.role(written) is Role.AUTHORITATIVE
    assert restored.orders(orders.Free, N2) == [orders.Free(lost(1))]


def bring(world: World, state: State) -> None:
    """Bring group A, which n1 owns, into `state`."""
    world.register(N3)
    world.advance(300)
    if state in (State.REMOTE, State.MIGRATING_IN):
        world.moved("A", STORE)
        world.advance(300)
    if state in MOVING:
        world.move("A", N3)
    assert world.is_in("A", state)


@pytest.mark.parametrize("state", READABLE, ids=lambda state: state.name)
def test_a_second_copy_at_one_node_is_freed_and_so_is_one_from_before_the_group_was_written_anew(
    state: State,
) -> None:
    """A node's second copy of a group is freed, as is any copy older than a new write."""
    for written in False, True:
        world = World(N1, stores=10)
        world.restore()
        world.register(N1, ready=False)
        world.inventory(N1, [] if written else [told(lost(1))])
        if written:
            world.put("A")
        bring(world, state)
        world.register(N2, ready=False)
        world.inventory(N2, [told(lost(2)), told(lost(3))])
        freed = [lost(2), lost(3)] if written else [lost(3)]
        assert world.orders(orders.Free, N2) == [orders.Free(copy) for copy in freed]


@pytest.mark.parametrize("state", [State.REMOTE, State.EVICTING], ids=lambda state: state.name)
def test_an_older_content_is_freed_where_a_newer_one_is_in_a_store_or_still_read(
    restored: World, state: State
) -> None:
    restored.register(N1, ready=False)
    restored.inventory(N1, [told(lost(5))])
    if state is State.REMOTE:
        bring(restored, state)
    else:
        restored.register(N3)
        replica = restored.replica("A", N3)
        restored.pin("A", copy=replica)
        restored.do(c.DropReplica(id_of("A"), replica))
        restored.do(c.Evict(id_of("A")))
    assert restored.is_in("A", state)
    restored.register(N2, ready=False)
    restored.inventory(N2, [told(lost(1), manifest=OTHER_MANIFEST)])
    assert restored.orders(orders.Free, N2) == [orders.Free(lost(1))]


def test_an_inventory_from_before_the_last_order_adopts_nothing(restored: World) -> None:
    """A listed copy may have been freed since the inventory was taken."""
    restored.register(N2, ready=False)
    half = entry(lost(9), Condition.RESERVED)
    restored.inventory(N2, [half, entry(lost(1))])
    assert restored.orders(orders.Free) == [orders.Free(lost(9))], "no writer can finish that copy"
    restored.inventory(N2, [told(lost(1), "B")], number=0)
    assert id_of("B") not in restored.state.groups
    restored.inventory(N2, [told(lost(1), "B")])
    assert restored.is_in("B", State.LOCAL)


def test_a_copy_that_cannot_be_read_now_is_waited_for(restored: World) -> None:
    restored.register(N2, ready=False)
    restored.inventory(N2, [evolve(entry(lost(1), Condition.RESERVED, slots=0), tier=Tier.SSD)])
    assert restored.state.links[N2].ready
    restored.inventory(N2, [told(lost(1), "B")])
    assert restored.is_in("B", State.LOCAL)


def test_a_copy_that_has_failed_is_freed_and_does_not_look_like_one_that_cannot_be_read(
    restored: World,
) -> None:
    """A failed copy resembles a temporarily unreadable one: both are RESERVED without slots."""
    restored.register(N2, ready=False)
    restored.inventory(N2, [evolve(entry(lost(1), Condition.RESERVED, slots=0), tier=Tier.HBM)])
    assert restored.orders(orders.Free, N2) == [orders.Free(lost(1))]
    assert not is_awaited(restored.state, N2)


def test_what_is_told_of_a_copy_must_make_sense(restored: World) -> None:
    restored.register(N2, ready=False)
    wrong = evolve(spec_of("B"), group=group_id(spec_of("C").key))
    restored.inventory(
        N2, [evolve(told(lost(1)), spec=wrong), evolve(told(lost(2), "D"), manifest=b"")]
    )
    assert restored.orders(orders.Free) == [orders.Free(lost(1)), orders.Free(lost(2))]


def test_facts_about_unknown_copies_free_nothing_while_their_node_is_awaited(
    restored: World,
) -> None:
    restored.register(N2, ready=False)
    restored.report(
        N2, reports.Sealed(lost(1), MANIFEST), reports.CopyFailed(lost(2), Reason.FAILED)
    )
    assert restored.orders(orders.Free) == [], "only the inventory decides, even for a failed copy"


def test_a_node_of_which_nobody_knows_is_told_to_register_again() -> None:
    """The node kept running while the directory lost all its records."""
    world = World(N1)
    world.step(reports.Heartbeat(N2, 7, 1, 0, address=world.state.nodes[N1].address))
    assert world.sent[-1] == (world.state.nodes[N1].address, orders.RegisterAgain(0, 1, 7))


def test_objects_of_a_store_are_sought_by_name_and_adopted(restored: World) -> None:
    restored.register(N1)
    restored.advance(1_000)
    found = evolve(told(lost(1), "B"), tier=Tier.REMOTE_SSD)

    def scan(*whole: InventoryEntry) -> None:
        number = restored.state.scans[STORE].number
        objects = (lost(1), lost(2))
        restored.report(
            N1, reports.StoreScanned(STORE, restored.state.meta.term, number, objects, whole)
        )

    scan()
    assert restored.orders(orders.Scan)[-1].sought == (lost(1), lost(2))
    assert restored.orders(orders.FreeObject) == []
    scan(found)
    assert restored.is_in("B", State.REMOTE)
    assert restored.orders(orders.FreeObject) == [orders.FreeObject(lost(2), STORE)], (
        "an incomplete object must not be adopted"
    )
    assert not is_awaited(restored.state, STORE)


def test_many_objects_of_a_store_are_sought_at_once(restored: World) -> None:
    """Each scan lists the whole store, so seeking a few at a time would take hours."""
    restored.register(N1)
    restored.advance(1_000)
    objects = tuple([CopyId(0, 1, number) for number in range(1_000)])
    number = restored.state.scans[STORE].number
    restored.report(N1, reports.StoreScanned(STORE, restored.state.meta.term, number, objects))
    assert restored.orders(orders.Scan)[-1].sought == objects


def test_what_is_newer_is_freed_if_the_operator_says_so() -> None:
    world = World(N1, N2)
    world.restore(adopt=False)
    assert SELF_KEY not in world.state.restored
    world.register(N2, ready=False)
    world.inventory(N2, [told(lost(1))])
    assert world.orders(orders.Free) == [orders.Free(lost(1))]


def test_groups_that_are_evicted_since_the_restore_do_not_come_back_from_a_node_that_has_told_all(
    restored: World,
) -> None:
    restored.register(N2, ready=False)
    restored.inventory(N2, [told(lost(1), "B")])
    restored.do(c.Evict(id_of("B")))
    restored.inventory(N2, [told(lost(1), "B")])
    assert restored.is_in("B", State.EVICTING)
    restored.freed(lost(1))
    restored.tick(1)
    restored.inventory(N2, [told(lost(1), "B")])
    assert id_of("B") not in restored.state.groups
