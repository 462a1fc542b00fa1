"""A node keeps its name during its lease, and a delayed `Register` never replaces it.

See "Node leases and rejoining" in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import orders, reports
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName, Peer, Role
from tests.support.directory_harness import N1, N2, DirectoryHarness
from tests.support.node_harness import NodeHarness


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2)


def send_register_message(
    world: DirectoryHarness, boot: str, replaced_incarnation: int = 0, name: NodeName = N1
) -> orders.Registered | orders.NameTaken:
    """Deliver one raw `Register` message, and return the directory's response."""
    ready = world.step(
        reports.Register(name, boot, Peer(f"node/{name}"), 100, over=replaced_incarnation)
    )
    (answer,) = [
        send.message
        for send in ready.send
        if isinstance(send.message, orders.Registered | orders.NameTaken)
    ]
    return answer


def make_expected_name_taken_response(world: DirectoryHarness, boot: str) -> orders.NameTaken:
    """Build the `NameTaken` that a node process with ID `boot` should get when registering as
    n1.
    """
    holder = world.state.nodes[N1]
    lease_ms = world.config.node_lease_ms
    notice = orders.NameTaken(0, world.state.meta.term, N1, boot, holder.incarnation)
    if holder.alive:
        due = world.state.leases.node_due[N1]
        left_ms = due - world.state.meta.clock_ms
        return evolve(
            notice,
            holder=holder.address,
            heard_ms=due - lease_ms,
            lease_ms=lease_ms,
            left_ms=left_ms,
        )
    return notice


@pytest.mark.parametrize("lease_expired", [False, True])
@pytest.mark.parametrize("over", ["nobody", "older"])
def test_delayed_registration_of_dead_process_changes_nothing(
    world: DirectoryHarness, lease_expired: bool, over: str
) -> None:
    """The boot may never have registered, and the current node's lease may have expired."""
    first = world.incarnation_of(N1)
    copy = world.put("A", N1)
    world.register(N1, "b2")
    world.send_inventory(N1, ())
    assert world.role_of(copy) is None
    if lease_expired:
        world.expire_node_lease(N1)
    before = world.state.copy()
    for boot in ("b1", "b0"):
        assert send_register_message(
            world, boot, first if over == "older" else 0
        ) == make_expected_name_taken_response(world, boot)
        world.assert_unchanged(before)
        assert world.ready.persist == ()
    assert world.state.nodes[N1].boot == "b2"
    if not lease_expired:
        assert isinstance(world.send_heartbeat(N1), orders.HeartbeatSeen)


def test_restarted_node_registers_with_higher_incarnation(world: DirectoryHarness) -> None:
    before = world.incarnation_of(N1)
    world.expire_node_lease(N1)
    assert send_register_message(world, "b2") == orders.NameTaken(0, 1, N1, "b2", before)
    registered = send_register_message(world, "b2", before)
    assert isinstance(registered, orders.Registered)
    assert registered.incarnation > before
    assert send_register_message(world, "b2") == registered, (
        "idempotent by boot, regardless of `over`"
    )


def test_node_name_cannot_be_taken_during_lease(world: DirectoryHarness) -> None:
    """The live node keeps its name and copies, whichever incarnation the new process asks to
    replace.
    """
    copy = world.put("A", N1)
    before = world.state.copy()
    for over in (0, world.incarnation_of(N1)):
        notice = send_register_message(world, "b2", over)
        assert notice == make_expected_name_taken_response(world, "b2")
        assert isinstance(notice, orders.NameTaken)
        assert (notice.holder, notice.lease_ms) == ("node/n1", world.config.node_lease_ms)
        world.assert_unchanged(before)
    world.send_heartbeat(N1)
    assert world.role_of(copy) is Role.AUTHORITATIVE
    world.pin("A")


def test_shutdown_heartbeat_releases_node_name_immediately(world: DirectoryHarness) -> None:
    copy = world.put("A", N1)
    world.send_heartbeat(N1, last=True)
    assert world.is_absent(copy)
    assert isinstance(
        send_register_message(world, "b2", world.incarnation_of(N1)), orders.Registered
    )


def test_delayed_shutdown_heartbeat_does_not_affect_new_boot(world: DirectoryHarness) -> None:
    first = world.incarnation_of(N1)
    world.register(N1, "b2")
    before = world.state.copy()
    world.send_heartbeat(N1, incarnation=first, last=True)
    world.assert_unchanged(before)


def test_first_of_two_new_boots_gets_node_name(world: DirectoryHarness) -> None:
    before = world.incarnation_of(N1)
    world.expire_node_lease(N1)
    second = send_register_message(world, "b2", before)
    assert isinstance(second, orders.Registered)
    for over in (before, second.incarnation):
        assert send_register_message(world, "b3", over) == make_expected_name_taken_response(
            world, "b3"
        )
    world.expire_node_lease(N1)
    assert isinstance(send_register_message(world, "b3", second.incarnation), orders.Registered)
    assert world.send_heartbeat(N1, 0, second.incarnation) == orders.FencedOff(
        0, 1, second.incarnation, "b3"
    )


def test_same_process_can_register_again_after_lease_expiry(world: DirectoryHarness) -> None:
    world.expire_node_lease(N1)
    assert isinstance(send_register_message(world, "b1"), orders.Registered)


def test_node_keeps_its_name_across_directory_restart(world: DirectoryHarness) -> None:
    current = world.register(N1, "b2")
    world.restart()
    notice = send_register_message(world, "b1")
    assert notice == make_expected_name_taken_response(world, "b1")
    assert notice.incarnation == current


def list_sent_registrations(world: NodeHarness) -> list[reports.Register]:
    return [send.message for send in world.ready.send if isinstance(send.message, reports.Register)]


def test_node_retries_registration_to_replace_previous_process() -> None:
    world = NodeHarness(boot="b2")
    world.tick()
    (first,) = list_sent_registrations(world)
    assert first.over == 0
    world.step(orders.NameTaken(0, 1, N1, "b2", 7))
    assert list_sent_registrations(world) == [evolve(first, over=7)]
    world.expect_no_change(orders.NameTaken(0, 1, N1, "b2", 6))
    world.expect_no_change(orders.NameTaken(0, 1, N1, "b1", 9))
    world.expect_no_change(orders.NameTaken(0, 1, NodeName("n9"), "b2", 9))
    world.step(orders.NameTaken(0, 1, N1, "b2", 9))
    assert [message.over for message in list_sent_registrations(world)] == [9]
    world.step(orders.Registered(0, 1, N1, "b2", 11, 3_000))
    world.expect_no_change(orders.NameTaken(0, 1, N1, "b2", 10))


def test_new_node_retries_registration_only_after_old_nodes_lease_ends() -> None:
    """A lease renewal seen during the first lease may be delayed, so the old node may still be
    dead.
    """
    world = NodeHarness(boot="b2")
    world.tick()
    world.step(orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), 1_000, 3_000, 900))
    for heard_ms, left_ms in ((1_000, 900), (3_999, 2_800), (3_999, 0)):
        world.step(
            orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), heard_ms, 3_000, left_ms)
        )
        world.tick(left_ms)
        assert list_sent_registrations(world) == []
        world.tick(world.node.config.register_ms)
        assert [message.over for message in list_sent_registrations(world)] == [7]
        assert not world.node.state.fenced
    world.step(orders.Registered(0, 1, N1, "b2", 11, 3_000))
    assert world.node.state.link.registered


def test_new_node_stops_if_live_node_has_its_name() -> None:
    """The node that has the name renewed its lease after the first observed lease would have
    ended.
    """
    world = NodeHarness(boot="b2")
    world.tick()
    world.step(orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), 1_000, 3_000))
    world.step(orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), 4_000, 3_000))
    assert world.node.state.fenced


def test_delayed_notice_of_expired_lease_does_not_stop_new_node() -> None:
    world = NodeHarness(boot="b2")
    world.tick()
    world.step(orders.NameTaken(0, 1, N1, "b2", 7))
    world.step(orders.NameTaken(0, 1, N1, "b2", 7, Peer("node/other"), 4_000, 3_000))
    assert not world.node.state.fenced


def test_stopping_node_sends_last_heartbeat_if_registered() -> None:
    world = NodeHarness(boot="b1")
    assert world.node.end(world.now).send == ()
    world.register()
    (last_heartbeat,) = world.node.end(world.now).send
    assert isinstance(last_heartbeat.message, reports.Heartbeat)
    assert (last_heartbeat.message.incarnation, last_heartbeat.message.last) == (
        world.incarnation,
        True,
    )


def test_replaced_node_stops_when_newer_incarnation_has_its_name() -> None:
    world = NodeHarness(boot="b1")
    world.register()
    world.step(orders.RegisterAgain(0, 1, world.incarnation))
    world.expect_no_change(orders.NameTaken(0, 1, N1, "b1", world.incarnation))
    assert not world.node.state.fenced
    world.step(orders.NameTaken(0, 1, N1, "b1", world.incarnation + 1))
    assert world.node.state.fenced
