"""A put to a full node is deferred at the directory until the node has freed space."""

import pytest

from pinfold.core import commands as c
from pinfold.core import orders
from pinfold.core.answers import CommandCancelled, Created, Pinned, Refused
from pinfold.core.directory.handlers.admission import WAIT_MS
from pinfold.core.events import ForTenant
from pinfold.core.evolve import evolve
from pinfold.core.ids import State, group_id
from tests.support.directory_harness import CLIENT, N1, World, id_of, spec_of

PUT = c.Create(spec_of("C"), wait=True)


@pytest.fixture
def world():
    world = World(N1, capacity=2, high=1000, low=1000)
    world.put("A")
    world.put("B")
    return world


def command(world, ahead, body):
    """Build a command whose sequence number is `ahead` beyond the session's next one."""
    first = world.sequences[world.session] + 1
    return c.Command(CLIENT, world.session, first + ahead, first, body)


def answers(world):
    return [type(reply.message.answer) for reply in world.ready.reply]


def confirm(world):
    [order] = world.orders(orders.Free)
    world.freed(order.copy)


def test_deferred_commands_apply_once_and_in_order(world):
    for ahead, body in ((0, PUT), (1, c.Pin(id_of("B"))), (0, PUT)):
        assert world.step(command(world, ahead, body)).reply == ()
    confirm(world)
    assert answers(world) == [Created, Pinned]
    assert world.state.deferred == world.state.claimed == {}


def test_a_cancel_replaces_a_deferred_put(world):
    world.step(command(world, 0, PUT))
    world.step(command(world, 0, c.Cancel()))
    confirm(world)
    assert answers(world) == [CommandCancelled]
    assert id_of("C") not in world.state.groups


def test_a_node_that_does_not_free_is_waited_for_only_once(world):
    world.tick()
    world.step(command(world, 0, PUT))
    world.tick(WAIT_MS)
    assert answers(world) == [Refused]
    world.step(command(world, 1, PUT))
    assert answers(world) == [Refused]
    assert world.is_in("B", State.LOCAL)


def test_queued_commands_keep_their_tenant(world):
    key = evolve(PUT.spec.key, tenant="other")
    world.step(
        ForTenant("other", command(world, 0, evolve(PUT, spec=c.Spec(group_id(key), key, (1,)))))
    )
    world.step(ForTenant("other", command(world, 1, c.Pin(id_of("B")))))
    confirm(world)
    assert answers(world) == [Created, Refused]


def test_nothing_is_evicted_for_a_put_that_is_refused(world):
    world.refused(evolve(PUT, spec=evolve(PUT.spec, group=id_of("D"))), "BadRequest")
    world.pin("A")
    world.refused(c.Create(spec_of("E", 2), wait=True), "NoSpace")
    world.tick()
    assert world.orders(orders.Free) == []
