"""The read-only queries `Locate`, `ListGroups`, `Describe`, `Status`, `Explain` and `Await`."""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core.answers import Awaited, Described, Explained, Located, Missing, Refused, Told
from pinfold.core.directory.records.table import CREATE_RESPONSES
from pinfold.core.ids import (
    NO_COPY,
    GroupId,
    HoldKind,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
    Role,
    SessionId,
    State,
    Tier,
)
from pinfold.core.reports import Heartbeat, Register, TierFill
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3, stores=50)


def locate_groups(world: DirectoryHarness, names: str, **more: object) -> Located:
    answer = world.run_query(
        commands.Locate(CLIENT, "l", tuple(group_id_of(name) for name in names), **more)
    )  # type: ignore[arg-type]
    assert isinstance(answer, Located)
    return answer


def test_locate_returns_readable_prefix_and_first_miss(world: DirectoryHarness) -> None:
    for name in "ABD":
        world.put(name)
    world.create("C")
    located = locate_groups(world, "ABCD")
    assert [route.group for route in located.routes] == [group_id_of("A"), group_id_of("B")]
    assert located.missing == (Missing(group_id_of("C"), State.WRITING, Reason.NONE),)
    located = locate_groups(world, "AX")
    assert located.missing == (Missing(group_id_of("X"), -1, Reason.NONE),)
    located = locate_groups(world, "AB")
    assert not located.missing


def test_locate_without_prefix_returns_all_readable_groups(world: DirectoryHarness) -> None:
    for name in "AC":
        world.put(name)
    located = locate_groups(world, "ABC", prefix=False)
    assert [route.group for route in located.routes] == [group_id_of("A"), group_id_of("C")]
    assert [missing.group for missing in located.missing] == [group_id_of("B")]


def test_route_has_all_fields_that_reader_needs(world: DirectoryHarness) -> None:
    copy = world.put("A", blocks=2)
    (route,) = world.run_query(commands.Locate(CLIENT, "l", (group_id_of("A", 2),))).routes
    assert (route.copy, route.node, route.address, route.tier) == (copy, N1, "node/n1", Tier.DRAM)
    assert (route.epoch, route.manifest, route.blocks, route.size_bytes) == (
        world.get_group("A", 2).epoch,
        MANIFEST,
        2,
        8192,
    )
    assert not route.moving


def test_locate_prefers_readers_node_then_owner_then_shared_store(world: DirectoryHarness) -> None:
    copy = world.put("A")
    replica = world.add_replica("A", N2)
    assert locate_groups(world, "A", near=N2).routes[0].copy == replica
    assert locate_groups(world, "A", near=N3).routes[0].copy == copy
    stored = world.move_and_commit("A", STORE)
    assert world.role_of(stored) is Role.AUTHORITATIVE
    assert locate_groups(world, "A").routes[0].copy == replica, "nodes before stores"
    world.report_copy_lost(replica)
    route = locate_groups(world, "A").routes[0]
    assert (route.copy, route.address) == (stored, "")


def test_route_has_current_node_address(world: DirectoryHarness) -> None:
    world.put("A")
    world.step(Register(N1, "b1", Peer("node/elsewhere"), 100))
    assert [route.address for route in locate_groups(world, "A").routes] == ["node/elsewhere"]


def test_locate_counts_as_access_unless_touch_is_off(world: DirectoryHarness) -> None:
    world.put("A")
    world.put("B")
    before = dict(world.state.access)
    locate_groups(world, "A", touch=False)
    assert world.state.access == before
    locate_groups(world, "A")
    (number, _, count, *_) = world.state.access[group_id_of("A")]
    (last, *_) = world.state.access[group_id_of("B")]
    assert count == before[group_id_of("A")][2] + 1
    assert number > last


def test_query_response_carries_term_and_revision(world: DirectoryHarness) -> None:
    world.put("A")
    world.restart()
    (reply,) = world.step(commands.Locate(CLIENT, "token", (group_id_of("A"),))).reply
    assert isinstance(reply.message, Told)
    assert (reply.target, reply.message.token, reply.message.shard) == (CLIENT, "token", 0)
    assert (reply.message.term, reply.message.revision) == (2, world.state.meta.revision)


def test_describe_shows_record_copies_and_holds(world: DirectoryHarness) -> None:
    copy = world.put("A", priority=3)
    job = world.open_session("job")
    pin = world.pin("A", job, request="r")
    ref = world.ref("A")
    move = world.start_move("A", N2, allow_pinned=True)
    described = world.run_query(commands.Describe(CLIENT, "d", group_id_of("A")))
    assert isinstance(described, Described)
    assert (described.state, described.move, described.move_source) == (
        State.MIGRATING_OUT,
        move,
        copy,
    )
    assert [(line.copy, line.role, line.pins) for line in described.copies] == [
        (copy, Role.AUTHORITATIVE, 1),
        (move, Role.INCOMING, 0),
    ]
    lines = {
        line.hold: (line.kind, line.copy, line.request, line.session_name)
        for line in described.holds
    }
    assert lines == {pin: (HoldKind.PIN, copy, "r", "job"), ref: (HoldKind.REF, NO_COPY, "", "")}
    assert described.access_count == 3
    assert isinstance(world.run_query(commands.Describe(CLIENT, "d", group_id_of("X"))), Refused)


def test_list_pages_return_each_group_once_in_id_order(world: DirectoryHarness) -> None:
    for name in "ABCDEFG":
        world.put(name)
    seen: list[GroupId] = []
    after = GroupId(b"")
    more = True
    while more:
        page = world.run_query(commands.ListGroups(CLIENT, "p", after, 3))
        seen += [line.group for line in page.groups]
        after = seen[-1]
        more = page.more
    assert seen == sorted(world.state.groups)


def test_shared_block_id_lists_all_its_groups(world: DirectoryHarness) -> None:
    """The block index keeps several groups per block, and deleting one leaves the others."""

    def list_groups_with_block() -> list[GroupId]:
        return [
            line.group
            for line in world.run_query(commands.ListGroups(CLIENT, "", block="shared")).groups
        ]

    copies = {name: world.put(name, block_ids=("shared",)) for name in "ABC"}
    assert list_groups_with_block() == sorted(map(group_id_of, "ABC"))
    world.execute(commands.Evict(group_id_of("A")))
    world.report_freed(copies["A"])
    world.tick()
    assert group_id_of("A") not in world.state.groups
    assert list_groups_with_block() == sorted(map(group_id_of, "BC"))


def test_list_filters_by_request_block_node_tenant_and_model(world: DirectoryHarness) -> None:
    world.put("A", N1, request="r1")
    world.put("B", N2, request="r1")
    world.put("C", N2, request="r2")

    def list_names(**filters: str) -> str:
        page = world.run_query(commands.ListGroups(CLIENT, "p", **filters))  # type: ignore[arg-type]
        return "".join(sorted(line.prefix for line in page.groups))

    assert list_names(request="r1") == "AB"
    assert list_names(block="C0") == "C"
    assert list_names(node=N2) == "BC"
    assert list_names(request="r1", node=N2) == "B"
    assert list_names(tenant="t", model="m") == "ABC"
    assert (
        list_names(tenant="other") == list_names(model="other") == list_names(request="none") == ""
    )


def test_list_entry_summarizes_group(world: DirectoryHarness) -> None:
    world.put("A", blocks=2)
    world.pin("A", blocks=2)
    world.execute(commands.Ref(group_id_of("A", 2)))
    (line,) = world.run_query(commands.ListGroups(CLIENT, "p")).groups
    assert (line.node, line.tier, line.copies, line.pins, line.refs) == (N1, Tier.DRAM, 1, 1, 1)
    assert (line.size_bytes, line.blocks, line.prefix, line.state) == (8192, 2, "A", State.LOCAL)


def test_recreated_group_is_listed_only_under_new_request(world: DirectoryHarness) -> None:
    world.put("A", request="old")
    world.execute(commands.Evict(group_id_of("A")))
    world.create("A", request="new")
    assert world.run_query(commands.ListGroups(CLIENT, "p", request="old")).groups == ()
    assert len(world.run_query(commands.ListGroups(CLIENT, "p", request="new")).groups) == 1


def test_status_reports_nodes_stores_sessions_and_counters(world: DirectoryHarness) -> None:
    world.put("A")
    world.pin("A")
    world.expect_refusal(commands.Pin(group_id_of("X")), "UnknownGroup")
    fill = (TierFill(Tier.DRAM, 100, 1, 4),)
    world.step(
        Heartbeat(N1, world.incarnation_of(N1), 1, 9, fill, ("check 3 on c0.4.0 for 40000 ms",))
    )
    world.expire_node_lease(N3)
    status = world.run_query(commands.Status(CLIENT, "s"))
    lines = {line.node: line for line in status.nodes}
    assert list(lines) == [N1, N2, N3, STORE]
    assert (lines[N1].used, lines[N1].quarantined, lines[N1].copies, lines[N1].ready) == (
        1,
        0,
        1,
        True,
    )
    assert not lines[N3].alive
    assert (lines[STORE].store, lines[STORE].capacity) == (True, 50)
    assert (status.sessions, status.groups, status.holds) == (1, 1, 1)
    counters = dict(status.counters)
    assert counters["refused_UnknownGroup"] == counters["lapses"] == 1
    assert list(counters) == sorted(counters)


def test_status_shows_stuck_guards_and_quarantined_slots() -> None:
    """Quarantined slots also reduce the node's usable capacity."""
    world = DirectoryHarness(N1, capacity=10)
    world.step(
        Heartbeat(
            N1, world.incarnation_of(N1), 1, 0, (TierFill(Tier.DRAM, 10, 0, 6),), ("check 3",)
        )
    )
    (line,) = world.run_query(commands.Status(CLIENT, "s")).nodes
    assert (line.stuck, line.quarantined) == (("check 3",), 6)
    world.expect_refusal(commands.Create(make_spec("A", 5), N1), "NoSpace")
    world.create("B", N1, 4)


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
    assert world.state.waiters == {}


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
    assert next(iter(world.state.waiters.values())).due == world.state.meta.clock_ms + 500
