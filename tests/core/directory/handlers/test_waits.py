"""The `Await` query: its conditions, waiters and timeouts."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands
from pinfold.core.answers import Awaited, Refused
from pinfold.core.commands import Await
from pinfold.core.directory.handlers import queries
from pinfold.core.directory.state import Purged, Waiter
from pinfold.core.ids import FREEING, NO_COPY, RETIRING, CopyId, GroupId, NodeName, Reason, State
from pinfold.core.waits import WaitCondition
from tests.support.bare_directory import NOW
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE, DirectoryHarness, group_id_of
from tests.support.staged_directory import StagedDirectory, summarize

UNKNOWN = GroupId(b"u" * 16)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3, stores=50)


def list_long_poll_responses(world: DirectoryHarness) -> list[Awaited]:
    return [
        reply.message.answer
        for reply in world.ready.reply
        if isinstance(reply.message.answer, Awaited)
    ]


def test_await_responds_immediately_if_condition_is_already_met(world: DirectoryHarness) -> None:
    copy = world.put("A")
    for want, outcome in (("readable", "readable"), ("settled", "settled"), ("gone", "timeout")):
        world.step(commands.Await(CLIENT, "w", want, group_id_of("A"), copy))
        assert [answer.outcome for answer in list_long_poll_responses(world)] == [outcome]
    world.step(commands.Await(CLIENT, "w", "readable", group_id_of("X"), timeout_ms=100))
    assert list_long_poll_responses(world) == [
        Awaited(group_id_of("X"), "gone", -1, 0, Reason.NONE)
    ]


def test_completed_write_notifies_each_waiter_once(world: DirectoryHarness) -> None:
    created = world.create("A")
    for token in ("one", "two"):
        world.step(commands.Await(CLIENT, token, "readable", group_id_of("A"), timeout_ms=1_000))
        assert list_long_poll_responses(world) == []
    world.report_write_verified(created.copy)
    assert [answer.outcome for answer in list_long_poll_responses(world)] == [
        "readable",
        "readable",
    ]
    world.tick(2_000)
    assert list_long_poll_responses(world) == []


def test_await_drained_completes_when_last_copy_is_freed(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.execute(commands.Evict(group_id_of("A")))
    world.execute(commands.Drain(N1))
    world.step(commands.Await(CLIENT, "w", "drained", node=N1, timeout_ms=1_000))
    assert list_long_poll_responses(world) == []
    world.report_freed(copy)
    assert [answer.outcome for answer in list_long_poll_responses(world)] == ["drained"]


def test_await_gone_completes_when_evicted_copy_is_freed(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.step(commands.Await(CLIENT, "w", "gone", group_id_of("A"), timeout_ms=1_000))
    world.execute(commands.Evict(group_id_of("A")))
    assert list_long_poll_responses(world) == []
    world.report_freed(copy)
    assert [(answer.outcome, answer.reason) for answer in list_long_poll_responses(world)] == [
        ("gone", Reason.EVICTED)
    ]


def test_invalid_await_is_refused(world: DirectoryHarness) -> None:
    for event, reason in (
        (commands.Await(CLIENT, "w", "better times", timeout_ms=10), "BadRequest"),
        (commands.Await(CLIENT, "w", "drained", node=NodeName("n9"), timeout_ms=10), "UnknownNode"),
    ):
        answer = world.run_query(event)
        assert isinstance(answer, Refused)
        assert answer.refusal.reason == reason


def test_await_timeout_is_capped_at_wait_ms_max() -> None:
    world = DirectoryHarness(wait_ms_max=500)
    world.step(
        commands.Await(
            CLIENT, "w", "readable", group_id_of("A"), world.create("A").copy, timeout_ms=10**9
        )
    )
    assert next(iter(world.state.waits.waiters.values())).due == world.state.meta.clock_ms + 500


@pytest.mark.parametrize(
    ("want", "waiters", "refused"),
    [("gone", 15, False), ("gone", 16, True), ("loaded", 13, False), ("loaded", 14, True)],
)
def test_loads_leave_an_eighth_of_the_waiters(want: str, waiters: int, refused: bool) -> None:
    d = StagedDirectory(waiters_max=16)
    ctx = d.context()
    for index in range(waiters):
        queries.notify_when_readable(ctx, CLIENT, str(index), UNKNOWN, NO_COPY, NOW)
    answer = d.send_request(Await(CLIENT, "q", want, UNKNOWN))
    assert summarize(answer) == (("Overloaded", "waiters_max", 20) if refused else None)
    assert refused or answer == Awaited(UNKNOWN, "gone", -1, 0, Reason.NONE)
    queries.notify_when_readable(ctx, CLIENT, "last", UNKNOWN, NO_COPY, NOW)
    assert len(d.state.waits.waiters) == min(16, waiters + 1)


def test_repeated_await_replaces_its_waiter() -> None:
    d = StagedDirectory(wait_ms_max=50)
    a = d.add("a")
    d.change_node(N1, draining=True)
    ctx = d.context()
    queries.handle_await(ctx, Await(CLIENT, "q", "drained", node=N1, timeout_ms=51))
    assert (list(d.state.waits.waiters_on), d.state.alarm_at) == ([N1], NOW + 50)
    queries.handle_await(ctx, Await(CLIENT, "q", "gone", a, timeout_ms=1))
    assert d.state.waits.waiters == {
        (CLIENT, "q"): Waiter(CLIENT, "q", WaitCondition.GONE, a, NO_COPY, NodeName(""), NOW + 1)
    }
    assert (d.state.waits.waiters_on, ctx.reply) == ({a: {(CLIENT, "q"): None}}, [])


@pytest.mark.parametrize(
    ("want", "state", "copy", "outcome"),
    [
        ("settled", State.MIGRATING_OUT, None, "timeout"),
        ("settled", State.MIGRATING_OUT, 1, "timeout"),
        ("settled", State.MIGRATING_OUT, 0, "settled"),
        ("settled", State.LOCAL, None, "settled"),
        ("gone", State.EVICTING, None, "timeout"),
        ("gone", State.EVICTED, None, "gone"),
        ("readable", State.EVICTING, None, "gone"),
        ("readable", State.EVICTED, None, "gone"),
        ("readable", State.LOCAL, None, "readable"),
        ("readable", State.LOCAL, 0, "readable"),
        ("readable", State.LOCAL, 1, "timeout"),
        ("readable", State.LOCAL, 2, "gone"),
        ("loaded", State.LOCAL, None, "loaded"),
    ],
)
def test_wait_outcome(want: str, state: State, copy: int | None, outcome: str) -> None:
    d = StagedDirectory()
    a = d.add("a")
    d.start_move("a")
    d.change_group("a", state=state, epoch=7, reason=Reason.LOST)
    ids = [*[each.id for each in d.state.copies[a]], CopyId(0, 99, 0)]
    answer = d.send_request(Await(CLIENT, "q", want, a, NO_COPY if copy is None else ids[copy]))
    assert answer == Awaited(a, outcome, state, 7, Reason.LOST)


@pytest.mark.parametrize("role", [RETIRING, FREEING])
def test_old_copy_counts_as_gone(role: Any) -> None:
    d = StagedDirectory()
    a = d.add("a", N1, N2)
    d.change_copy("a", 1, role=role)
    assert (
        d.send_request(Await(CLIENT, "q", "readable", a, d.state.copies[a][1].id)).outcome == "gone"
    )


def test_awaited_load_is_queued_for_the_readers_node() -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a")
    d.move_and_commit("a", STORE)
    assert d.step(Await(CLIENT, "q", "loaded", a, node=N2, timeout_ms=9)).reply == ()
    assert d.state.loader.prefetches == {(False, N2): {a: None}}


def test_waiters_expire_with_their_last_outcome() -> None:
    d = StagedDirectory()
    d.add("a")
    d.state.purges = dict.fromkeys("pq", Purged("t", ""))
    d.state.purger.purge_passes = dict.fromkeys("pq", (GroupId(b""), False))
    d.change_link(N2, ready=False)
    d.change_node(N1, draining=True)
    ctx = d.context()
    for token, want, node, timeout_ms in (
        ("1", "purged", "p", 5),
        ("2", "purged", "q", 5),
        ("3", "drained", N1, 5),
        ("4", "drained", N1, 6),
    ):
        queries.handle_await(ctx, Await(CLIENT, token, want, node=node, timeout_ms=timeout_ms))
    del d.state.purger.purge_passes["q"]
    ctx.now += 5
    queries.expire_waiters(ctx)
    assert [reply.message.answer for reply in ctx.reply] == [
        Awaited(GroupId(b""), outcome, -1, 0, Reason.NONE, blocker, **counts)
        for outcome, blocker, counts in (
            ("timeout", "an inventory from n2", {}),
            ("purged", "", {"evicted_groups": 0}),
            ("timeout", "", {"copies_left": 1}),
        )
    ]
    assert list(d.state.waits.waiters) == [(CLIENT, "4")]
