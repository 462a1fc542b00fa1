"""A node keeps its name during its lease, and a delayed `Register` never replaces it.

See "Node leases and rejoining" in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import orders, reports
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName, Peer, Role
from tests.support.directory_harness import N1, N2, World
from tests.support.node_harness import NodeWorld


@pytest.fixture
def world() -> World:
    return World(N1, N2)


def register(
    world: World, boot: str, over: int = 0, name: NodeName = N1
) -> orders.Registered | orders.NameTaken:
    """Deliver one raw `Register` message, and return the directory's response."""
    ready = world.step(reports.Register(name, boot, Peer(f"node/{name}"), 100, over=over))
    (answer,) = [
        send.message
        for send in ready.send
        if isinstance(send.message, orders.Registered | orders.NameTaken)
    ]
    return answer


def taken(world: World, boot: str) -> orders.NameTaken:
    """Build the `NameTaken` that `boot` should receive about the current holder of n1's name."""
    known, lease_ms = world.state.nodes[N1], world.config.node_lease_ms
    notice = orders.NameTaken(0, world.state.meta.term, N1, boot, known.incarnation)
    if known.alive:
        due = world.state.node_due[N1]
        left_ms = due - world.state.meta.clock_ms
        return evolve(
            notice,
            holder=known.address,
            heard_ms=due - lease_ms,
            lease_ms=lease_ms,
            left_ms=left_ms,
        )
    return notice


@pytest.mark.parametrize("lapsed", [False, True])
@pytest.mark.parametrize("over", ["nobody", "older"])
def test_the_late_word_of_a_dead_boot_changes_nothing(
    world: World, lapsed: bool, over: str
) -> None:
    """This holds for a boot that never registered too, and after the current lease has expired."""
    first = world.incarnation(N1)
    copy = world.put("A", N1)
    world.register(N1, "b2")
    world.inventory(N1, ())
    assert world.role(copy) is None
    if lapsed:
        world.lapse(N1)
    before = world.state.copy()
    for boot in ("b1", "b0"):
        assert register(world, boot, first if over == "older" else 0) == taken(world, boot)
        world.same(before)
        assert world.ready.persist == ()
    assert world.state.nodes[N1].boot == "b2"
    if not lapsed:
        assert isinstance(world.beat(N1), orders.HeartbeatSeen)


def test_a_newcomer_is_told_whom_it_replaces_and_replaces_it(world: World) -> None:
    before = world.incarnation(N1)
    world.lapse(N1)
    assert register(world, "b2") == orders.NameTaken(0, 1, N1, "b2", before)
    welcome = register(world, "b2", before)
    assert isinstance(welcome, orders.Registered)
    assert welcome.incarnation > before
    assert register(world, "b2") == welcome, "idempotent by boot, regardless of `over`"


def test_nobody_gets_the_name_of_a_node_whose_lease_holds(world: World) -> None:
    """The live node keeps its name and copies, whatever the new boot gives in `over`."""
    copy = world.put("A", N1)
    before = world.state.copy()
    for over in (0, world.incarnation(N1)):
        notice = register(world, "b2", over)
        assert notice == taken(world, "b2")
        assert isinstance(notice, orders.NameTaken)
        assert (notice.holder, notice.lease_ms) == ("node/n1", world.config.node_lease_ms)
        world.same(before)
    world.beat(N1)
    assert world.role(copy) is Role.AUTHORITATIVE
    world.pin("A")


def test_a_node_that_says_goodbye_leaves_its_name_at_once(world: World) -> None:
    copy = world.put("A", N1)
    world.beat(N1, last=True)
    assert world.copy(copy).absent
    assert isinstance(register(world, "b2", world.incarnation(N1)), orders.Registered)


def test_the_late_goodbye_of_a_node_ends_no_other_one(world: World) -> None:
    first = world.incarnation(N1)
    world.register(N1, "b2")
    before = world.state.copy()
    world.beat(N1, incarnation=first, last=True)
    world.same(before)


def test_of_two_newcomers_the_first_has_the_name(world: World) -> None:
    before = world.incarnation(N1)
    world.lapse(N1)
    second = register(world, "b2", before)
    assert isinstance(second, orders.Registered)
    for over in (before, second.incarnation):
        assert register(world, "b3", over) == taken(world, "b3")
    world.lapse(N1)
    assert isinstance(register(world, "b3", second.incarnation), orders.Registered)
    assert world.beat(N1, 0, second.incarnation) == orders.FencedOff(0, 1, second.incarnation, "b3")


def test_the_same_boot_comes_back_without_naming_anybody(world: World) -> None:
    world.lapse(N1)
    assert isinstance(register(world, "b1"), orders.Registered)


def test_a_restart_remembers_who_has_the_name(world: World) -> None:
    now = world.register(N1, "b2")
    world.restart()
    notice = register(world, "b1")
    assert notice == taken(world, "b1")
    assert notice.incarnation == now


def registers(world: NodeWorld) -> list[reports.Register]:
    return [send.message for send in world.ready.send if isinstance(send.message, reports.Register)]


def test_a_node_whose_name_is_taken_says_so_and_registers_over_it() -> None:
    world = NodeWorld(boot="b2")
    world.tick()
    (first,) = registers(world)
    assert first.over == 0
    world.step(orders.NameTaken(0, 1, N1, "b2", 7))
    assert registers(world) == [evolve(first, over=7)]
    world.changes_nothing(orders.NameTaken(0, 1, N1, "b2", 6))
    world.changes_nothing(orders.NameTaken(0, 1, N1, "b1", 9))
    world.changes_nothing(orders.NameTaken(0, 1, NodeName("n9"), "b2", 9))
    world.step(orders.NameTaken(0, 1, N1, "b2", 9))
    assert [one.over for one in registers(world)] == [9]
    world.step(orders.Registered(0, 1, N1, "b2", 11, 3_000))
    world.changes_nothing(orders.NameTaken(0, 1, N1, "b2", 10))


def test_a_newcomer_asks_again_until_the_lease_of_the_last_one_is_over() -> None:
    """A delayed renewal within the first observed lease does not prove the holder alive."""
    world = NodeWorld(boot="b2")
    world.tick()
    world.step(orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), 1_000, 3_000, 900))
    for heard_ms, left_ms in ((1_000, 900), (3_999, 2_800), (3_999, 0)):
        world.step(
            orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), heard_ms, 3_000, left_ms)
        )
        world.tick(left_ms)
        assert registers(world) == []
        world.tick(world.node.config.register_ms)
        assert [one.over for one in registers(world)] == [7]
        assert not world.node.state.fenced
    world.step(orders.Registered(0, 1, N1, "b2", 11, 3_000))
    assert world.node.state.links[0].registered


def test_a_newcomer_stops_when_the_one_that_has_its_name_lives() -> None:
    """The holder sent a message after the end of the lease that the new node first observed."""
    world = NodeWorld(boot="b2")
    world.tick()
    world.step(orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), 1_000, 3_000))
    world.step(orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), 4_000, 3_000))
    assert world.node.state.fenced


def test_a_late_word_of_a_lease_that_is_over_stops_no_newcomer() -> None:
    world = NodeWorld(boot="b2")
    world.tick()
    world.step(orders.NameTaken(0, 1, N1, "b2", 7))
    world.step(orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), 4_000, 3_000))
    assert not world.node.state.fenced


def test_a_node_that_ends_says_so_to_each_directory_that_has_it() -> None:
    world = NodeWorld(boot="b1")
    assert world.node.end(world.now).send == ()
    world.register()
    (goodbye,) = world.node.end(world.now).send
    assert isinstance(goodbye.message, reports.Heartbeat)
    assert (goodbye.message.incarnation, goodbye.message.last) == (world.incarnation, True)


def test_a_node_that_had_the_name_and_finds_it_taken_has_been_replaced() -> None:
    world = NodeWorld(boot="b1")
    world.register()
    world.step(orders.RegisterAgain(0, 1, world.incarnation))
    world.changes_nothing(orders.NameTaken(0, 1, N1, "b1", world.incarnation))
    assert not world.node.state.fenced
    world.step(orders.NameTaken(0, 1, N1, "b1", world.incarnation + 1))
    assert world.node.state.fenced
