"""The `Explain` query predicts a command's response, and changes nothing."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import commands
from pinfold.core.answers import Explained, Refused
from pinfold.core.commands import Explain
from pinfold.core.directory.handlers import dry_run
from pinfold.core.directory.machine import apply_command
from pinfold.core.directory.records.table import CREATE_RESPONSES
from pinfold.core.ids import INCOMING, CopyId, GroupId, MovePolicy, NodeName, Peer, SessionId
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import Part
from tests.support.bare_directory import NOW
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.staged_directory import StagedDirectory, sized_spec, summarize

UNKNOWN = GroupId(b"u" * 16)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3, stores=50)


def query_explanation_of_command(world: DirectoryHarness, body: object) -> Explained:
    answer = world.run_query(commands.Explain(CLIENT, "e", world.session, body))  # type: ignore[arg-type]
    assert isinstance(answer, Explained)
    return answer


def test_explain_shows_refusal_and_each_precondition(world: DirectoryHarness) -> None:
    copy = world.put("A")
    hold = world.pin("A")
    explained = query_explanation_of_command(world, commands.Move(group_id_of("A"), N2))
    assert explained.refusal is not None
    assert (explained.refusal.reason, explained.refusal.holder) == ("Pinned", f"{hold} on {copy}")
    summary = (
        f"LOCAL at epoch {world.get_group('A').epoch}, 0 refs, copies: {copy} AUTHORITATIVE at n1 "
        "with 1 pins"
    )
    assert explained.steps[0] == summary
    assert "row LOCAL/MOVE/INCOMING, check unpinned_or_allowed: no -> Pinned" in explained.steps
    assert (
        query_explanation_of_command(
            world, commands.Move(group_id_of("A"), N2, allow_pinned=True)
        ).refusal
        is None
    )


def make_command_bodies(world: DirectoryHarness) -> list[commands.Body]:
    copy = world.state.copies[group_id_of("A")][0].id
    return [
        commands.Move(group_id_of("A"), N2),
        commands.Move(group_id_of("A"), N1),
        commands.Move(group_id_of("A"), N3, expected_epoch=1),
        commands.Move(group_id_of("A"), N3, True),
        commands.Replicate(group_id_of("A"), N2),
        commands.Replicate(group_id_of("A"), STORE),
        commands.Evict(group_id_of("A")),
        commands.Evict(group_id_of("A"), expected_epoch=1),
        commands.Pin(group_id_of("A")),
        commands.Pin(group_id_of("A"), copy),
        commands.Pin(group_id_of("A"), policy=MovePolicy.WAIT),
        commands.Ref(group_id_of("A")),
        commands.DropReplica(group_id_of("A"), copy),
        commands.Create(make_spec("A"), N1),
        commands.CancelMove(group_id_of("A"), copy),
    ]


SCENARIOS = (
    "local",
    "pinned",
    "referenced",
    "full",
    "moving",
    "leaving",
    "absent",
    "replicated",
    "writing",
)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_explain_agrees_with_real_command(scenario: str) -> None:
    """`Explain` predicts each command's refusal, and the precondition that causes it."""
    world = DirectoryHarness(N1, N2, N3, stores=50)
    if scenario == "full":
        world = DirectoryHarness(N1, N2, N3, capacity=1, stores=50)
        world.put("F", N2)
        world.put("G", N3)
    if scenario == "writing":
        world.create("A")
    else:
        world.put("A")
    {
        "pinned": lambda: world.pin("A"),
        "referenced": lambda: world.ref("A"),
        "moving": lambda: world.start_move("A"),
        "leaving": lambda: (
            world.pin("A"),
            world.execute(commands.Evict(group_id_of("A"), wait=True)),
        ),
        "absent": lambda: world.expire_node_lease(N1),
        "replicated": lambda: world.add_replica("A"),
    }.get(scenario, lambda: None)()
    for number in range(len(make_command_bodies(world))):
        trial = DirectoryHarness.__new__(DirectoryHarness)
        trial.__dict__.update(world.__dict__)
        trial.directory = world.directory.copy()
        trial.store = world.store.copy()
        trial.sequences = dict(world.sequences)
        body = make_command_bodies(world)[number]
        explained = query_explanation_of_command(trial, body)
        answer = trial.execute(body)
        refusal = answer.refusal if isinstance(answer, Refused) else None
        assert explained.refusal == refusal, body
        failed_checks = [step for step in explained.steps if ": no -> " in step]
        if refusal is None:
            answered = (
                bool(failed_checks) and failed_checks[0].rpartition(" ")[2] in CREATE_RESPONSES
            )
            assert failed_checks == [] or answered or getattr(answer, "done", False), body
        elif refusal.check in CHECKS_OUTSIDE_TABLE:
            continue
        elif explained.steps[-1].startswith("no row"):
            assert explained.steps[-1].endswith(f"refused as {refusal.reason}"), body
        else:
            assert failed_checks[0].startswith(
                f"row {refusal.row}, check {refusal.check}: no -> "
            ), (body, explained)


CHECKS_OUTSIDE_TABLE = ("is_target", "listed", "reaches_store", "usable")
"""Checks that run before the transition table is consulted."""


def test_explain_query_reports_unknown_group_or_illegal_command(world: DirectoryHarness) -> None:
    assert query_explanation_of_command(world, commands.Evict(group_id_of("X"))).steps == (
        "there is no record of this group",
    )
    world.create("A")
    assert (
        query_explanation_of_command(world, commands.Evict(group_id_of("A"))).steps[-1]
        == "no row for EVICT in WRITING: refused as NotSealed"
    )
    assert query_explanation_of_command(world, commands.ReleaseRequest("r")) == Explained(None, ())


@pytest.mark.parametrize("has_session", [True, False])
def test_explain_of_joining_put_registers_no_waiter(
    world: DirectoryHarness, has_session: bool
) -> None:
    world.create("A")
    session = world.session if has_session else SessionId(0)
    put = commands.Create(make_spec("A"), promise="p")
    assert world.run_query(commands.Explain(CLIENT, "e", session, put)).refusal is None
    assert world.state.waits.waiters == {}


def test_explain_refuses_an_overlong_promise_like_the_put(world: DirectoryHarness) -> None:
    put = commands.Create(make_spec("A"), promise="p" * (world.config.key_chars_max + 1))
    explained = world.run_query(commands.Explain(CLIENT, "e", world.session, put))
    assert explained.refusal == world.execute(put).refusal


def explain(d: StagedDirectory, body: Any) -> Any:
    return d.send_request(Explain(CLIENT, "q", d.session, body))


def list_failed_checks(explained: Any) -> list[str]:
    return [step.split("check ")[1].split(":")[0] for step in explained.steps if "no ->" in step]


def test_dry_run_lists_the_preconditions_that_fail() -> None:
    d = StagedDirectory(N1, N2, N3, capacity=3, stores=1)
    a = d.add("a", N1, N2)
    moving = d.add("m")
    spilled = d.add("s")
    d.pin("a")
    d.move_and_commit("s", STORE)
    move = d.start_move("m")
    owner, replica = [copy.id for copy in d.state.copies[a]]
    epoch = d.get_group("a").epoch
    gone = CopyId(0, 99, 0)
    d.add("x", N2)
    for body, failed in [
        (commands.Move(a, N3), ["unpinned_or_allowed"]),
        (commands.Move(a, N3, True, epoch), []),
        (commands.Move(a, N1, True, epoch + 1), ["epoch_as_expected", "not_at_target", "has_room"]),
        (commands.Replicate(a, STORE), ["target_is_node", "has_room"]),
        (commands.Replicate(a, N3), []),
        (commands.Replicate(spilled, NodeName("")), []),
        (commands.Replicate(a, NodeName("")), ["not_at_target", "has_room"]),
        (commands.Evict(a, epoch + 1), ["epoch_as_expected", "unpinned"]),
        (commands.DropReplica(a, owner), ["is_replica"]),
        (commands.DropReplica(a, replica), []),
        (commands.Pin(a, gone), ["copy_is_readable"]),
        (commands.Pin(a), []),
        (commands.Pin(moving, policy=MovePolicy.WAIT), ["policy_allows_moving"]),
        (commands.Ref(a), []),
        (commands.CancelMove(moving, move), []),
        (commands.Create(sized_spec("a"), N1), ["nothing_readable"]),
    ]:
        explained = explain(d, body)
        assert list_failed_checks(explained) == failed, body
        assert explained.steps[-1].startswith("row "), body


def test_dry_run_of_a_put_goes_on_to_the_pin() -> None:
    d = StagedDirectory(capacity=1)
    a = d.add("a", N1, N2)
    d.pin("a")
    d.change_copy("a", 1, absent=True)
    owner, replica = [copy.id for copy in d.state.copies[a]]
    copies = f"{owner} AUTHORITATIVE at n1 with 1 pins, {replica} REPLICA absent at n2 with 0 pins"
    assert explain(d, commands.Create(sized_spec("a"))).steps == (
        f"LOCAL at epoch {d.get_group('a').epoch}, 0 refs, copies: {copies}",
        "row LOCAL/CREATE, check not_leaving: yes",
        "row LOCAL/CREATE, check nothing_readable: no -> Exists",
        "row LOCAL/CREATE, check has_room: no -> NoSpace",
        "row LOCAL/PIN, check not_leaving: yes",
        "row LOCAL/PIN, check some_copy_readable: yes",
        "row LOCAL/PIN, check copy_is_readable: yes",
    )


def test_dry_run_tells_answers_from_refusals() -> None:
    d = StagedDirectory()
    a = d.create("a").group
    assert explain(d, commands.Create(sized_spec("a"))).steps[1:] == (
        "no row for CREATE in WRITING: answered Joined",
    )
    assert explain(d, commands.Pin(a)).steps[1:] == (
        "no row for PIN in WRITING: refused as NotSealed",
    )
    assert explain(d, commands.Drain(N1)).steps == ()


def test_dry_run_leaves_all_soft_state_unchanged() -> None:
    d = StagedDirectory(capacity=2, stores=1, quotas=(("q", 2),))
    a = d.add("a")
    d.move_and_commit("a", STORE)
    d.add("q", N2, tenant="q")
    for node in d.state.nodes:
        d.fail(node, Part.STORE, STORE, unreadable=True)
    d.state.store_watch.unreachable_stores[STORE] = NOW
    d.state.tenants = {name: TenantLimits(name, write_bytes_per_s=1) for name in "tu"}
    d.state.pacer.paced["u"] = 10**15
    ctx = d.context(high=1_000)
    d.state.alarm_at = 0
    before = d.state.copy()
    specs = sized_spec("b", 2), sized_spec("c", 1, "q"), sized_spec("d", 1, "u")
    for body in (
        *map(commands.Create, specs),
        commands.Replicate(a, N3),
        commands.Pin(a),
        commands.PinPrefix((UNKNOWN,), chain=True),
    ):
        dry_run.handle_explain(ctx, Explain(CLIENT, "q", d.session, body), apply_command)
    assert d.state == before


@pytest.mark.parametrize("is_put", [False, True])
def test_dry_run_explains_a_pin_or_put_in_an_unreadable_store(is_put: bool) -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a")
    d.move_and_commit("a", STORE)
    for node in d.state.nodes:
        d.fail(node, Part.STORE, STORE, unreadable=True)
    body = commands.Create(d.get_group("a").spec) if is_put else commands.Pin(a)
    explained = d.send_request(Explain(CLIENT, "q", d.session, body))
    assert explained.refusal.reason == "Unreadable"
    assert "row REMOTE/PIN, check some_copy_readable: no -> Unreadable" in explained.steps


def test_dry_run_of_a_promised_copy_checks_the_node_that_it_would_get() -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1)
    d.add_replica("a", N2)
    explained = d.send_request(Explain(CLIENT, "q", d.session, commands.Replicate(a, "", copies=3)))
    assert explained.refusal is None
    assert [line for line in explained.steps[1:] if not line.endswith(": yes")] == []


def test_replica_without_a_target_goes_to_a_node_during_a_spill() -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a")
    d.execute(commands.Move(a, STORE))
    d.execute(commands.Replicate(a, NodeName("")))
    assert d.nodes_of("a", INCOMING) == [STORE, N2]


def test_promised_copy_goes_to_a_node_that_reaches_the_store() -> None:
    d = StagedDirectory(N1, N2, N3, stores=1)
    a = d.add("a", N3)
    d.move_and_commit("a", STORE)
    d.register(N1, stores=())
    d.add("b", N2)
    d.execute(commands.Replicate(a, NodeName(""), copies=2))
    assert d.nodes_of("a", INCOMING) == [N2]


def test_tenant_explains_only_in_its_own_session() -> None:
    d = StagedDirectory()
    own = Explain(CLIENT, "q", d.session, commands.Pin(d.add("a", tenant="u")))
    foreign = evolve(own, client=Peer("client/b"))
    for tenant, event, refusal in (
        ("t", own, "UnknownGroup"),
        ("t", evolve(foreign, session=0), "UnknownGroup"),
        ("", foreign, None),
    ):
        answer = dry_run.handle_explain(d.context(tenant), event, apply_command)
        assert (answer.refusal and answer.refusal.reason) == refusal
    answer = dry_run.handle_explain(d.context("t"), foreign, apply_command)
    assert (summarize(answer), answer.revision) == (
        ("Forbidden", "own_session", 0),
        d.state.meta.revision,
    )
