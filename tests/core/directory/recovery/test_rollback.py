"""The directory detects a rollback of its metadata store from IDs that it has no record of
issuing.
"""

import pytest
from attrs import evolve

from pinfold.core import effects
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import rollback
from pinfold.core.directory.state import SELF_KEY, Mark, Restored
from pinfold.core.ids import CopyId
from pinfold.core.reports import Heartbeat
from tests.support.bare_directory import add_group, add_node, make_context
from tests.support.directory_harness import N1, N2, DirectoryHarness, make_inventory_entry


def restart_at_revision(world, floor):
    world.directory = Directory(world.config, Directory.load(world.store.load()))
    world.store.commit(world.directory.start(world.now, floor=floor).persist)


def test_revision_is_unissued_only_if_a_restart_skipped_it():
    world = DirectoryHarness()
    issued = set(range(world.state.meta.revision + 1))
    for floor in (20, 30, 10, 40):
        restart_at_revision(world, floor - 1)
        restart_at_revision(world, floor)
        issued.add(world.open_session())
    assert {
        revision
        for revision in range(50)
        if not rollback.is_unissued_revision(world.state, revision)
    } == issued


def test_copy_with_never_issued_revision_halts_directory_until_restore():
    world = DirectoryHarness()
    restart_at_revision(world, 100)
    world.sent.clear()
    world.send_inventory(N2, [make_inventory_entry(CopyId(0, 50, 0))])
    assert world.sent == []
    restart_at_revision(world, 200)
    assert world.state.halted.startswith("StoreRegressed: n2 has c0.50.0")
    world.restore()
    assert not world.state.halted
    assert not rollback.is_unissued_revision(world.state, 50)


@pytest.mark.parametrize(
    ("incarnation", "term", "number", "halts"),
    [(0, 1, 9, False), (0, 2, 9, True), (0, 3, 0, True), (50, 1, 0, True)],
)
def test_heartbeat_ahead_of_directory_reveals_rollback(incarnation, term, number, halts):
    world = DirectoryHarness()
    restart_at_revision(world, 100)
    world.step(
        Heartbeat(
            N1,
            incarnation or world.incarnation_of(N1),
            term,
            number,
            address=world.state.nodes[N1].address,
        )
    )
    assert bool(world.state.halted) == halts


def make_context_at_revision_10(*skipped):
    ctx = make_context()
    ctx.state.meta = evolve(ctx.state.meta, term=2, revision=10)
    ctx.state.marks[SELF_KEY] = Mark("cluster", skipped)
    return ctx


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ((), (10, 11)),
        ((2, 9), (2, 9, 10, 11)),
        ((1, 2, 5, 10), (1, 2, 5, 11)),
        (tuple(range(-2_000, 0)), (*range(-1_998, 0), 10, 11)),
    ],
)
def test_last_1000_skipped_ranges_are_kept_and_adjacent_ones_merge(before, after):
    state = make_context_at_revision_10(*before).state
    mark = Mark("cluster", after)
    assert rollback.skip_to_revision(state, 10) == []
    assert rollback.skip_to_revision(state, 11) == [(effects.MARKS, SELF_KEY, mark)]
    assert (state.meta.revision, state.marks) == (11, {SELF_KEY: mark})


@pytest.mark.parametrize(("halted", "regressed"), [("why", ""), ("", "why"), ("why", "older")])
def test_halted_directory_skips_nothing(halted, regressed):
    state = make_context_at_revision_10().state
    state.halted = halted
    state.marks[SELF_KEY] = Mark("", (), regressed)
    assert (rollback.skip_to_revision(state, 20), state.meta.revision) == ([], 10)
    assert state.halted == "why"


@pytest.mark.parametrize(
    ("restored", "groups", "is_blank"), [(10, "", True), (9, "", False), (10, "A", False)]
)
def test_freshly_restored_blank_store_moves_its_restore_forward(restored, groups, is_blank):
    ctx = make_context_at_revision_10()
    ctx.state.marks = {}
    ctx.state.restored = {SELF_KEY: Restored(restored)}
    for name in groups:
        add_group(ctx, name)
    assert rollback.skip_to_revision(ctx.state, 20) == [
        (effects.RESTORED, SELF_KEY, Restored(20))
        if is_blank
        else (effects.MARKS, SELF_KEY, Mark("", (10, 20)))
    ]
    assert ctx.state.restored == {SELF_KEY: Restored(20 if is_blank else restored)}


def test_restore_forgets_the_skipped_ranges_but_not_the_cluster():
    state = make_context_at_revision_10(2, 5).state
    forget = rollback.forget_skipped_revision_ranges
    assert forget(state) == [(effects.MARKS, SELF_KEY, Mark("cluster"))]
    assert (forget(state), state.cluster) == ([], "cluster")
    assert forget(make_context().state) == []


@pytest.mark.parametrize(
    ("fields", "ordered", "skipped", "halts"),
    [
        ({}, 0, (5, 8), False),
        ({"number": 1}, 0, (5, 8), True),
        ({"number": 4}, 4, (5, 8), False),
        ({"number": 5}, 4, (5, 8), True),
        ({"term": 3}, 4, (5, 8), True),
        ({"term": 3}, 0, (), False),
        ({"term": 3, "node": N2}, 0, (5, 8), False),
        ({"term": 3, "address": "node/other"}, 0, (5, 8), False),
        ({"term": 3, "incarnation": 5}, 0, (5, 8), False),
        ({"incarnation": 6}, 0, (5, 8), True),
    ],
)
def test_only_the_registered_node_can_prove_a_rollback(fields, ordered, skipped, halts):
    ctx = make_context_at_revision_10(*skipped)
    add_node(ctx, N1)
    ctx.state.membership.numbers = {N1: ordered} if ordered else {}
    heartbeat = evolve(Heartbeat(N1, 3, 2, 0, address="node/n1"), **fields)
    assert rollback.halt_if_node_is_ahead(ctx, heartbeat) is halts
    mark = Mark("cluster", skipped, ctx.state.halted)
    assert ctx.persist == [(effects.MARKS, SELF_KEY, mark)] * halts
    assert ctx.state.halted.startswith("StoreRegressed: n1 has seen") is halts


def test_halt_is_not_persisted_without_skipped_ranges():
    ctx = make_context()
    rollback.halt_directory(ctx, "evidence")
    assert ctx.state.halted.startswith("StoreRegressed: evidence")
    assert "pinfold restore" in ctx.state.halted
    assert (ctx.persist, ctx.state.marks) == ([], {})
