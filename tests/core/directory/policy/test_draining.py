"""Draining a node: concurrent moves are bounded, and held copies are freed only after release.

See Holds and Bounded work in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders
from pinfold.core.answers import Awaited, DrainAccepted, Refused, Told
from pinfold.core.ids import NO_COPY, NodeName, Reason, Role, State
from pinfold.loops.stats import DirectoryStats
from tests.support.directory_harness import CLIENT, N1, N2, N3, DirectoryHarness, group_id_of


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3)


def test_drain_moves_all_groups_including_pinned_ones(world: DirectoryHarness) -> None:
    copies = [world.put("A"), world.put("B"), world.put("C")]
    hold = world.pin("A")
    answer = world.execute(commands.Drain(N1))
    assert answer == DrainAccepted(N1, 3, world.state.meta.revision)
    world.step(commands.Await(CLIENT, "w", "drained", node=N1, timeout_ms=60_000))
    world.tick()
    moves = [group.target for group in world.state.groups.values()]
    assert {world.get_copy(move).node for move in moves} == {N2, N3}
    for move in moves:
        world.report_copy_done(move)
    world.advance(600)
    for copy in copies[1:]:
        world.report_freed(copy)
    assert world.role_of(copies[0]) is Role.RETIRING
    world.execute(commands.Unpin(hold))
    world.tick()
    world.report_freed(copies[0])
    responses = [
        reply.message.answer
        for reply in world.ready.reply
        if isinstance(reply.message, Told) and reply.message.token == "w"
    ]
    assert [answer.outcome for answer in responses if isinstance(answer, Awaited)] == ["drained"]


@pytest.mark.parametrize(
    ("reason", "failing", "outcome"),
    [
        (Reason.NO_SPACE, (N2,), N3),
        (Reason.NO_SPACE, (N3,), N2),
        (Reason.NO_SPACE, (N2, N3), "evicted"),
        (Reason.FAILED, (N2, N3), "retrying"),
    ],
)
def test_drain_passes_over_nodes_that_keep_reporting_no_space(reason, failing, outcome) -> None:
    world = DirectoryHarness(N1, N2, N3, backoff_ms_max=400)
    world.put("A")
    for node in failing:  # so that the other node is the worse choice
        world.put(f"on the other than {node}", node=N3 if node == N2 else N2)
    world.execute(commands.Drain(N1))
    for _ in range(20):
        world.advance(500)
        group = world.get_group("A")
        if group.state is State.EVICTING:
            assert (outcome, group.reason) == ("evicted", Reason.DRAINED)
            return
        if group.target != NO_COPY:
            target = world.get_copy(group.target).node
            if target not in failing:
                assert target == outcome
                return
            world.report_copy_failed(group.target, reason)
            world.report_freed(group.target)
    assert outcome == "retrying"


def test_drain_limits_concurrent_moves() -> None:
    world = DirectoryHarness(N1, N2, drain_moves_max=2)
    for name in "ABCD":
        world.put(name)
    world.execute(commands.Drain(N1))
    world.tick()
    assert (
        sum(1 for group in world.state.groups.values() if group.state is State.MIGRATING_OUT) == 2
    )
    world.advance(600)
    assert (
        sum(1 for group in world.state.groups.values() if group.state is State.MIGRATING_OUT) == 2
    )


def test_drain_without_target_evicts_groups_once_unheld() -> None:
    world = DirectoryHarness(N1)
    unheld = world.put("A")
    held = world.put("B")
    pin = world.pin("B")
    world.execute(commands.Drain(N1))
    world.tick()
    assert world.role_of(unheld) is Role.FREEING
    assert world.role_of(held) is Role.AUTHORITATIVE
    world.expect_refusal(commands.Pin(group_id_of("B")), "Leaving")
    world.execute(commands.Unpin(pin))
    world.tick()
    assert world.role_of(held) is Role.FREEING


def test_drain_spills_to_shared_store_when_nodes_are_full() -> None:
    world = DirectoryHarness(N1, N2, capacity=1, stores=5, high=1000)
    copy = world.put("A", N1)
    world.put("B", N2)
    world.execute(commands.Drain(N1))
    world.tick()
    assert [order.source_copy for order in world.sent_orders(orders.Spill, N1)] == [copy]


def test_drain_drops_replicas_and_survives_restart(world: DirectoryHarness) -> None:
    world.put("A", N2)
    replica = world.add_replica("A", N1)
    world.execute(commands.Drain(N1))
    world.restart()
    for name in (N1, N2, N3):
        world.send_heartbeat(name)
        world.send_inventory(name)
    world.tick()
    assert world.role_of(replica) is Role.RETIRING
    assert world.create("B", N1).node != N1


def test_canceled_drain_makes_node_usable_again(world: DirectoryHarness) -> None:
    world.execute(commands.Drain(N1))
    assert world.create("A", N1).node != N1
    world.execute(commands.Drain(N1, on=False))
    assert world.create("B", N1).node == N1
    assert isinstance(world.execute(commands.Drain(NodeName("n9"))), Refused)


def test_drained_node_is_not_counted_as_unreachable() -> None:
    world = DirectoryHarness(N1, N2)
    world.expire_node_lease(N1)
    assert count_unreachable_nodes(world) == 1
    world.execute(commands.Drain(N1))
    assert count_unreachable_nodes(world) == 0
    world.execute(commands.Drain(N1, False))
    assert count_unreachable_nodes(world) == 1


def count_unreachable_nodes(world: DirectoryHarness) -> int:
    return DirectoryStats().collect_metrics(world.state, world.config, 0)["away"]


def test_drain_keeps_last_readable_replica_until_owner_returns() -> None:
    world = DirectoryHarness(N1, N2, N3)
    world.put("A", N1)
    replica = world.add_replica("A", N2)
    world.expire_node_lease(N1)
    world.execute(commands.Drain(N2))
    world.advance(2_000)
    assert world.role_of(replica) is Role.REPLICA
    world.pin("A")
    world.register(N1, boot="b2")
    world.advance(2_000)
    assert world.role_of(replica) is Role.RETIRING
