"""Draining and forgetting a dead node (PURGE-1)."""

import pytest

from pinfold.core import commands, effects, orders
from pinfold.core.answers import PendingPurge
from pinfold.core.directory.state import Mark
from pinfold.core.events import ForTenant
from pinfold.core.evolve import evolve
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)


def fetch_status(world):
    return world.run_query(commands.Status(CLIENT, "s"))


def rejoin_with_copy(world, copy):
    world.register(N2, "b2", ready=False)
    world.send_inventory(N2, [evolve(make_inventory_entry(copy), spec=make_spec("A"))])


@pytest.mark.parametrize("case", ["plain", "pinned", "already draining", "restored"])
def test_draining_dead_node_releases_purge(case):
    world = DirectoryHarness()
    copy = world.put("A", N2)
    pin = world.pin("A") if case == "pinned" else None
    if case == "already draining":
        world.execute(commands.Drain(N2))
    world.send_heartbeat(N2, last=True)
    if case == "restored":  # as with in-memory metadata, only the node's mark remains
        world.restore(
            {effects.META: {effects.META: world.state.meta}, effects.MARKS: {N2: Mark("")}}
        )
    world.execute(commands.Purge("t", "m"))
    world.advance(3_000)
    if pin:
        world.execute(commands.Unpin(pin))
    assert fetch_status(world).purges == (
        PendingPurge("t", "m", "", "an inventory from n2", (N2,)),
    )
    world.execute(commands.Drain(N2))
    world.restart()
    world.register(N1)
    world.advance(5_000)
    assert fetch_status(world).purges == ()
    rejoin_with_copy(world, copy)
    assert orders.Free(copy) in world.sent_orders(orders.Free, N2)
    assert group_id_of("A") not in world.state.groups


def test_dead_node_with_copies_does_not_count_as_drained():
    world = DirectoryHarness()
    world.put("A", N2)
    world.send_heartbeat(N2, last=True)
    world.execute(commands.Drain(N2))
    awaited = world.run_query(commands.Await(CLIENT, "w", "drained", node=N2, timeout_ms=0))
    assert (awaited.outcome, awaited.copies_left) == ("timeout", 1)


def test_drained_dead_node_returns_with_its_data():
    world = DirectoryHarness()
    copy = world.put("A", N2)
    world.send_heartbeat(N2, last=True)
    world.execute(commands.Drain(N2))
    world.advance(2_000)
    rejoin_with_copy(world, copy)
    world.pin("A")


def test_canceled_drain_makes_purges_wait_again():
    world = DirectoryHarness()
    world.send_heartbeat(N2, last=True)
    for body in (commands.Drain(N2), commands.Drain(N2, on=False), commands.Purge("t")):
        world.execute(body)
    world.advance(3_000)
    assert len(fetch_status(world).purges) == 1
    other = world.step(ForTenant("other", commands.Status(CLIENT, "s"))).reply[0].message.answer
    assert other.purges == ()


@pytest.mark.parametrize("restored", [False, True])
def test_forgotten_node_loses_its_copies_for_good(restored):
    world = DirectoryHarness(housekeeping_items=1)
    copy = world.put("A", N2)
    if restored:
        world.restore()
        world.register(N1)
        rejoin_with_copy(world, copy)
    world.put("B", N2)
    world.add_replica("B", N1)
    refs = [world.ref(name) for name in "AB"]
    world.expect_refusal(commands.Drain(N2, forget=True), "BadRequest")
    world.send_heartbeat(N2, last=True)
    assert world.execute(commands.Drain(N2, forget=True)).copies == 2
    assert [line.node for line in fetch_status(world).nodes] == [N1]
    world.expect_refusal(commands.Drain(N2, on=False), "UnknownNode")
    world.restart()
    world.register(N2, ready=False)
    assert not world.state.nodes[N2].alive
    world.advance(2_000)
    assert list(world.state.nodes) == [N1]
    assert [world.state.holds[ref].lost for ref in refs] == [True, False]
    rejoin_with_copy(world, copy)
    assert orders.Free(copy) in world.sent_orders(orders.Free, N2)
    assert not world.state.nodes[N2].draining


def test_live_node_cannot_be_forgotten():
    DirectoryHarness().expect_refusal(commands.Drain(N2, forget=True), "BadRequest")
