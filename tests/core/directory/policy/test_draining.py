"""Draining a node: concurrent moves are bounded, and held copies are freed only after release.

See Holds and Bounded work in protocol.md.
"""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands, orders
from pinfold.core.answers import Awaited, DrainAccepted, Refused, Told
from pinfold.core.commands import Evict
from pinfold.core.directory.policy import draining
from pinfold.core.ids import NO_COPY, REPLICA, Cause, GroupId, NodeName, Reason, Role, State
from pinfold.core.reports import Part
from pinfold.loops.stats import DirectoryStats
from tests.support.bare_directory import NOW
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE, DirectoryHarness, group_id_of
from tests.support.staged_directory import StagedDirectory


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


OBSTACLES = {
    "down": lambda world: world.expire_node_lease(N2),
    "draining": lambda world: world.execute(commands.Drain(N2)),
    "joining": lambda world: world.register(N2, "b2", ready=False),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_drain_that_needs_a_target_spares_the_last_node(obstacle: str) -> None:
    world = DirectoryHarness(N1, N2)
    world.put("A")
    OBSTACLES[obstacle](world)
    world.expect_refusal(commands.Drain(N1, needs_target=True), "LastReadable")
    world.execute(commands.Drain(N1))
    assert isinstance(world.execute(commands.Drain(N1, needs_target=True)), DrainAccepted)


@pytest.mark.parametrize("case", ["other node", "store", "evicted", "down"])
def test_drain_that_needs_a_target_starts_unless_it_would_lose_groups(case: str) -> None:
    world = DirectoryHarness(N1, stores=int(case == "store"))
    world.put("A")
    if case == "other node":
        world.register(N2)
    elif case == "evicted":
        world.execute(Evict(group_id_of("A")))
    elif case == "down":
        world.expire_node_lease(N1)
    assert isinstance(world.execute(commands.Drain(N1, needs_target=True)), DrainAccepted)


def test_one_live_group_among_evicted_ones_needs_a_target() -> None:
    world = DirectoryHarness(N1)
    for name in "AB":
        world.put(name)
    world.execute(Evict(group_id_of("A")))
    world.expect_refusal(commands.Drain(N1, needs_target=True), "LastReadable")
    cancelled = world.execute(commands.Drain(N1, on=False, needs_target=True))
    assert isinstance(cancelled, DrainAccepted)


@pytest.mark.parametrize("more", [{"stores": ()}, {"stores": (), "ready": False}])
def test_last_node_needs_its_own_store_and_may_have_unreported_groups(more) -> None:
    world = DirectoryHarness(N2, stores=5)
    world.execute(commands.Drain(N2))
    world.register(N1, **more)
    if "ready" not in more:
        world.put("A")
    world.expect_refusal(commands.Drain(N1, needs_target=True), "LastReadable")


def ask_for_drain(world: DirectoryHarness) -> Any:
    return world.send_request(commands.Await(CLIENT, "q", "drained", node=N1))


def find_refusals(world: DirectoryHarness) -> list[str]:
    answers = [reply.message.answer for reply in world.ready.reply if type(reply.message) is Told]
    return [answer.refusal.detail for answer in answers if isinstance(answer, Refused)]


def test_wait_ends_when_its_drain_is_cancelled(world: DirectoryHarness) -> None:
    world.put("A")
    world.execute(commands.Drain(N1))
    world.step(commands.Await(CLIENT, "w", "drained", node=N1, timeout_ms=60_000))
    world.execute(commands.Drain(N1, on=False))
    assert find_refusals(world) == [ask_for_drain(world).refusal.detail]
    assert "cancelled" in ask_for_drain(world).refusal.detail


def test_node_whose_drain_was_forgotten_is_not_drained() -> None:
    """A directory with in-memory metadata knows no copy between a registration and an inventory."""
    world = DirectoryHarness(N2)
    world.register(N1, ready=False)
    assert ask_for_drain(world).refusal.reason == "NodeNotReady"


def test_wait_fails_if_the_node_goes_down_and_loses_its_copies() -> None:
    world = DirectoryHarness(N1, N2, absent_limit_ms=1_000)
    world.put("A")
    world.execute(commands.Drain(N1))
    world.send_heartbeat(N1, last=True)
    assert ask_for_drain(world).outcome == "timeout"
    world.advance(2_000)
    assert "went down" in ask_for_drain(world).refusal.detail
    world.execute(commands.Drain(N1))
    assert ask_for_drain(world).outcome == "drained"


def test_drain_names_the_pin_that_keeps_a_moved_copy(world: DirectoryHarness) -> None:
    world.put("A")
    world.pin("A", world.open_session("engine"), request="r7")
    world.execute(commands.Drain(N1))
    world.tick()
    assert ask_for_drain(world).waiting_for == ""
    world.report_copy_done(world.get_group("A").target)
    pin = f"a pin of session 'engine', request 'r7', on group {group_id_of('A').hex()}"
    assert ask_for_drain(world).waiting_for == pin
    assert world.send_request(commands.Status(CLIENT, "s")).nodes[0].blocking_hold == pin
    world.execute(commands.Drain(N1, on=False))
    assert world.send_request(commands.Status(CLIENT, "s")).nodes[0].blocking_hold == ""


def test_drain_names_no_pin_on_another_nodes_copy(world: DirectoryHarness) -> None:
    world.put("A", N2)
    world.pin("A")
    world.move_and_commit("A", N1, allow_pinned=True)
    world.execute(commands.Drain(N1))
    assert ask_for_drain(world).waiting_for == ""


@pytest.mark.parametrize("kind", ["pin", "ref"])
def test_drain_names_the_hold_that_delays_an_eviction(kind: str) -> None:
    world = DirectoryHarness(N1)
    world.put("A")
    getattr(world, kind)("A")
    world.execute(commands.Drain(N1))
    world.tick()
    assert ask_for_drain(world).waiting_for.startswith(f"a {kind} of session {world.session} on")


def drain(d: StagedDirectory, **config: Any) -> None:
    d.change_node(N1, draining=True)
    draining.advance_drain(d.context(**config), d.state.nodes[N1])


@pytest.mark.parametrize(
    ("node", "visits", "moves_max", "expected"),
    [
        ({}, 1, 2, True),
        ({}, 2, 2, False),
        ({}, 0, 1, False),
        ({"alive": False}, 0, 2, False),
        ({"draining": False}, 0, 2, False),
    ],
)
def test_drain_has_work_until_all_copies_are_examined(
    node: dict[str, bool], visits: int, moves_max: int, expected: bool
) -> None:
    d = StagedDirectory(drain_moves_max=moves_max)
    d.fill("ab")
    d.start_move("a")
    d.change_node(N1, **{"draining": True, **node})
    d.state.drains.futile_visits = {N1: visits} if visits else {}
    assert draining.has_drain_work(d.state, d.config, d.state.nodes[N1]) is expected


def test_drain_resumes_after_its_last_copy_and_wraps_around() -> None:
    d = StagedDirectory(housekeeping_items=3)
    d.fill("abcde")
    copies = list(d.state.copies_at[N1])
    d.state.drains.drain_after[N1] = copies[3]
    drain(d)
    assert d.incoming() == dict.fromkeys("abe", N2)
    assert (d.state.drains.drain_after, d.state.drains.futile_visits) == ({N1: copies[1]}, {N1: 3})
    assert d.get_group("a").cause is Cause.DRAIN


@pytest.mark.parametrize(("batch", "evicted"), [(2, "ab"), (9, "abc")])
def test_groups_colder_than_the_targets_are_evicted_in_batches(batch: int, evicted: str) -> None:
    d = StagedDirectory(capacity=4, high=1_000, housekeeping_items=batch)
    d.fill("abc")
    d.fill("wxyz", N2)
    drain(d)
    assert (d.evicted(), d.incoming()) == (evicted, {})


def test_drain_waits_while_the_target_frees_a_colder_group() -> None:
    d = StagedDirectory(capacity=2, high=1_000)
    d.fill("xy", N2)
    d.fill("ab")
    drain(d)
    assert (d.evicted(), d.incoming()) == ("x", {})
    assert (d.state.drains.futile_visits, d.state.drains.drain_after) == ({N1: 2}, {})


@pytest.mark.parametrize(
    ("fields", "evicted"),
    [({"move_after": NOW}, "x"), ({"move_after": NOW + 1}, ""), ({"leaving": True}, "")],
)
def test_no_room_is_made_for_a_group_that_cannot_move(fields: dict[str, Any], evicted: str) -> None:
    d = StagedDirectory(capacity=1, high=1_000)
    d.add("x", N2)
    d.add("a")
    d.change_group("a", **fields)
    drain(d)
    assert (d.evicted(), d.incoming()) == (evicted, {})


@pytest.mark.parametrize(
    ("used", "failing", "target"),
    [
        (7, (), N2),
        (8, (), STORE),
        (6, (Part.STORE,), N2),
        (8, (Part.STORE,), None),
        (7, (Part.PEER,), STORE),
        (7, (Part.PEER, Part.STORE), N2),
        (8, (Part.PEER, Part.STORE), STORE),
    ],
)
def test_drain_prefers_a_reachable_node_below_its_watermark(
    used: int, failing: tuple[Part, ...], target: NodeName | None
) -> None:
    d = StagedDirectory(capacity=10, stores=1, high=800)
    d.add("a")
    d.add("x", N2, slots=used)
    d.pin("x")
    if Part.STORE in failing:
        d.fail(N1, Part.STORE, STORE)
    if Part.PEER in failing:
        d.fail(N2, Part.PEER, "node/n1")
    drain(d)
    assert d.incoming() == ({"a": target} if target else {})


@pytest.mark.parametrize(("used", "moves"), [(0, 6), (7, 5), (9, 4)])
def test_only_moves_to_a_store_are_limited_by_its_window(used: int, moves: int) -> None:
    d = StagedDirectory(capacity=10, stores=10, high=800, spill=False)
    d.fill("abcdef")
    for number in range(used):
        d.add(str(number), N2)
    drain(d)
    assert len(d.incoming()) == moves


@pytest.mark.parametrize(("limit_ms", "is_kept"), [(1, True), (0, False)])
def test_promised_copy_awaits_a_recovering_node_until_the_limit(
    limit_ms: int, is_kept: bool
) -> None:
    d = StagedDirectory(N1, N2, N3, absent_limit_ms=limit_ms)
    d.add("a", N2, N1, copies=2)
    d.add("x", N3, slots=d.state.nodes[N3].capacity)
    d.change_link(N3, ready=False)
    drain(d)
    assert (d.nodes_of("a", REPLICA) == [N1]) is is_kept
    assert d.state.drains.awaited_nodes == {N1: (N3,)}


def test_drained_group_follows_its_parent() -> None:
    d = StagedDirectory(N1, N2, N3)
    d.add("a", parent=d.add("p", N3))
    drain(d)
    assert d.incoming() == {"a": N3}


def test_group_without_target_is_evicted_once_unheld() -> None:
    d = StagedDirectory(N1)
    d.fill("abc")
    d.pin("b")
    d.pin("c")
    d.execute(Evict(d.ids["c"], wait=True))
    version = d.get_group("c").version
    drain(d)
    assert (d.evicted(), d.state.counters) == ("a", {"evictions": 1})
    assert (d.get_group("a").reason, d.get_group("b").leaving) == (Reason.DRAINED, True)
    assert d.get_group("c").version == version


@pytest.mark.parametrize(
    ("node", "evicted"),
    [
        ({}, ""),
        ({"alive": False}, ""),
        ({"alive": False, "draining": True}, "a"),
        ({"draining": True}, "a"),
    ],
)
def test_drain_waits_only_for_an_undrained_node(node: dict[str, bool], evicted: str) -> None:
    d = StagedDirectory()
    d.add("a")
    d.change_link(N2, ready=False)
    d.change_node(N2, **node)
    drain(d)
    assert (d.evicted(), bool(d.state.drains.drain_after)) == (evicted, bool(evicted))


@pytest.mark.parametrize(
    ("obstacle", "dropped", "continues"),
    [
        ("", True, True),
        ("absent owner", False, True),
        ("recovering", False, True),
        ("repair", False, True),
        ("blocked", False, False),
    ],
)
def test_replica_on_a_draining_node_is_dropped_when_safe(
    obstacle: str, dropped: bool, continues: bool
) -> None:
    d = StagedDirectory(N1, N2, N3, drain_moves_max=1)
    d.add("a", N2, N1, copies=0 if obstacle in ("", "absent owner") else 2)
    d.change_copy("a", 0, absent=obstacle == "absent owner")
    d.change_link(N3, ready=obstacle != "recovering")
    if obstacle == "blocked":
        d.state.repairs.repairing[GroupId(b"x")] = NO_COPY
    drain(d)
    assert (d.nodes_of("a", REPLICA), bool(d.state.drains.drain_after)) == (
        [] if dropped else [N1],
        continues,
    )
