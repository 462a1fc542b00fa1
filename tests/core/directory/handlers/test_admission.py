"""A put to a full node is deferred at the directory until the node has freed space."""

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders
from pinfold.core.answers import CommandCancelled, Created, Pinned, Refused
from pinfold.core.directory.handlers.admission import WAIT_MS
from pinfold.core.events import ForTenant
from pinfold.core.evolve import evolve
from pinfold.core.ids import State, group_id
from tests.support.directory_harness import CLIENT, N1, DirectoryHarness, group_id_of, make_spec

PUT = commands.Create(make_spec("C"), wait=True)


@pytest.fixture(name="world")
def directory_harness_fixture():
    world = DirectoryHarness(N1, capacity=2, high=1000, low=1000)
    world.put("A")
    world.put("B")
    return world


def make_command(world, sequence_offset, body):
    """Build a command whose sequence number is `ahead` beyond the session's next one."""
    first = world.sequences[world.session] + 1
    return commands.Command(CLIENT, world.session, first + sequence_offset, first, body)


def list_response_types(world):
    return [type(reply.message.answer) for reply in world.ready.reply]


def report_evicted_copy_freed(world):
    [order] = world.sent_orders(orders.Free)
    world.report_freed(order.copy)


def test_commands_waiting_for_space_apply_once_and_in_order(world):
    for ahead, body in ((0, PUT), (1, commands.Pin(group_id_of("B"))), (0, PUT)):
        assert world.step(make_command(world, ahead, body)).reply == ()
    report_evicted_copy_freed(world)
    assert list_response_types(world) == [Created, Pinned]
    assert world.state.deferred == world.state.claimed == {}


def test_put_waiting_for_space_can_be_cancelled(world):
    world.step(make_command(world, 0, PUT))
    world.step(make_command(world, 0, commands.Cancel()))
    report_evicted_copy_freed(world)
    assert list_response_types(world) == [CommandCancelled]
    assert group_id_of("C") not in world.state.groups


def test_later_puts_fail_at_once_after_wait_for_space_times_out(world):
    world.tick()
    world.step(make_command(world, 0, PUT))
    world.tick(WAIT_MS)
    assert list_response_types(world) == [Refused]
    world.step(make_command(world, 1, PUT))
    assert list_response_types(world) == [Refused]
    assert world.is_in_state("B", State.LOCAL)


def test_command_that_a_tick_resumes_gets_the_tick_that_it_asks_for():
    world = DirectoryHarness(N1, "n2", capacity=2, high=1000, low=1000)
    world.put("A", node=N1)
    world.put("B", node=N1)
    world.tick()
    world.step(make_command(world, 0, evolve(PUT, node=N1)))
    world.step(make_command(world, 1, commands.Drain("n2")))
    world.step(make_command(world, 0, commands.Cancel()))
    world.tick()
    assert world.state.nodes["n2"].draining
    assert world.state.alarm_at == world.state.meta.clock_ms


def test_commands_waiting_for_space_stay_restricted_to_their_tenant(world):
    key = evolve(PUT.spec.key, tenant="other")
    world.step(
        ForTenant(
            "other",
            make_command(world, 0, evolve(PUT, spec=commands.Spec(group_id(key), key, (1,)))),
        )
    )
    world.step(ForTenant("other", make_command(world, 1, commands.Pin(group_id_of("B")))))
    report_evicted_copy_freed(world)
    assert list_response_types(world) == [Created, Refused]


def test_refused_put_evicts_nothing(world):
    world.expect_refusal(evolve(PUT, spec=evolve(PUT.spec, group=group_id_of("D"))), "BadRequest")
    world.pin("A")
    world.expect_refusal(commands.Create(make_spec("E", 2), wait=True), "NoSpace")
    world.tick()
    assert world.sent_orders(orders.Free) == []
