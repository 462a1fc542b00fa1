"""A forgotten node leaves nothing behind in the directory's state (LEASE-3)."""

from operator import attrgetter

import pytest

from pinfold.core.commands import Drain, Replicate
from pinfold.core.directory.invariants import check_no_forgotten_node_is_named
from pinfold.core.directory.state.node_tables import NODE_TABLES
from pinfold.core.errors import InvariantViolation
from tests.support.bare_directory import add_node, make_context
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, group_id_of
from tests.support.state_parts import read_all_fields

A, B = map(group_id_of, "AB")
EMPTIED_ELSEWHERE = {
    "evictor.pressure",  # by each tick
    "loader.immediate_loads",  # likewise
    "stuck_space.viewed",  # by the end of a lease
    "chains.absent_groups",  # with the node's copies, before it can be forgotten
}


def make_entries(path, node, group):
    return {
        "evictor.pressure": {(N1, node): 1},
        "drains.drain_refusals": {group: (node,)},
        "drains.awaited_nodes": {node: (node,)},
        "chains.absent_groups": {group: node},
        "balancer.balancing": {(group, node): 1},
        "loader.prefetches": {(True, node): {group: None}},
        "loader.immediate_loads": {group: node},
    }.get(path, {node: 1})


def stage_table(path):
    """Return a context in which one table names the registered N1 and the unknown N2."""
    ctx = make_context()
    add_node(ctx, N1)
    attrgetter(path)(ctx.state).update(make_entries(path, N1, A) | make_entries(path, N2, B))
    return ctx


@pytest.mark.parametrize("path", NODE_TABLES)
def test_invariant_finds_a_forgotten_node_in_each_table(path):
    ctx = stage_table(path)
    with pytest.raises(InvariantViolation, match=f"{path} names the forgotten node {N2}"):
        check_no_forgotten_node_is_named(ctx.state, ctx.config)


@pytest.mark.parametrize("path", sorted(NODE_TABLES.keys() - EMPTIED_ELSEWHERE))
def test_each_table_drops_only_the_forgotten_node(path):
    state = stage_table(path).state
    state.on_lease_ended(N2)
    state.on_node_forgotten(N2)
    expected = make_entries(path, N1, A)
    if path == "loader.prefetches":
        expected |= make_entries(path, "", B)
    assert attrgetter(path)(state) == expected


@pytest.mark.parametrize("on_request", [False, True])
def test_node_with_past_transfers_leaves_no_trace(on_request):
    world = DirectoryHarness(stores=100, node_forget_ms=5_000)
    world.put("A", N1)
    world.move_and_commit("A", STORE)
    load = world.execute(Replicate(A, N2)).copy
    world.report_copy_failed(load)
    assert N2 in world.state.loader.transfer_windows
    assert N2 in world.state.stuck_space.stuck_freeing
    world.send_heartbeat(N2, last=True)
    if on_request:
        world.execute(Drain(N2, forget=True))
    world.advance(2_000 if on_request else 8_000)
    fields = read_all_fields(world.state)
    del fields["answers"]
    assert [name for name, value in fields.items() if repr(N2) in repr(value)] == []
