"""The whole answers of queries, waits and dry runs."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import commands
from pinfold.core.answers import (
    Awaited,
    CopyLine,
    Described,
    GroupLine,
    HoldLine,
    Missing,
    NodeLine,
    StatusReport,
)
from pinfold.core.commands import Await, Describe, Explain, ListGroups, Locate, Status
from pinfold.core.directory.handlers import dry_run, membership, queries
from pinfold.core.directory.machine import apply_command
from pinfold.core.directory.state import AccessStats, Purged, Waiter
from pinfold.core.ids import (
    AUTHORITATIVE,
    FREEING,
    INCOMING,
    NO_COPY,
    REPLICA,
    RETIRING,
    Cause,
    CopyId,
    GroupId,
    HoldKind,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
    State,
    Tier,
)
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import Part, Symptom, TierFill
from tests.support.bare_directory import NOW
from tests.support.directory_harness import (
    BLOCK,
    CLIENT,
    MANIFEST,
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    make_spec,
)
from tests.support.staged_directory import StagedDirectory, sized_spec, summarize

UNKNOWN = GroupId(b"u" * 16)


@pytest.mark.parametrize(
    ("query", "refusal"),
    [
        (Locate(CLIENT, "q", (UNKNOWN,) * 3), ("TooLarge", "locate_groups_max", 0)),
        (Locate(CLIENT, "q", (UNKNOWN,) * 2), None),
        (Describe(CLIENT, "q", UNKNOWN), ("UnknownGroup", "known", 0)),
        (ListGroups(CLIENT, "q", limit=0), ("BadRequest", "list_max", 0)),
        (ListGroups(CLIENT, "q", limit=1), None),
        (ListGroups(CLIENT, "q", limit=2), None),
        (ListGroups(CLIENT, "q", limit=3), ("BadRequest", "list_max", 0)),
        (ListGroups(CLIENT, "q", limit=1, model="m" * 9_000), ("TooLarge", "key_chars_max", 0)),
        (Await(CLIENT, "q", "other"), ("BadRequest", "want", 0)),
        (Await(CLIENT, "q", "drained", node=N3), ("UnknownNode", "known_node", 0)),
        (Await(CLIENT, "q", "purged", node=N1), ("BadRequest", "known_purge", 0)),
        (Await(CLIENT, "q" * 9_000, "gone"), ("TooLarge", "key_chars_max", 0)),
    ],
)
def test_invalid_query_is_refused_at_the_current_revision(query: Any, refusal: Any) -> None:
    d = StagedDirectory(locate_groups_max=2, list_max=2)
    answer = d.send_request(query)
    assert summarize(answer) == refusal
    assert refusal is None or answer.revision == d.state.meta.revision


def test_lookup_says_why_groups_are_missing() -> None:
    d = StagedDirectory()
    a, b = d.add("a", N1, N2), d.add("b")
    d.execute(commands.Evict(b))
    found = d.send_request(Locate(CLIENT, "q", (UNKNOWN, b, a), prefix=False, near=N2))
    assert [route.node for route in found.routes] == [N2]
    assert found.missing == (Missing(UNKNOWN, -1, Reason.NONE), Missing(b, 5, Reason.EVICTED))


@pytest.mark.parametrize("option", ["chain", "prefetch", "prefix"])
def test_lookup_prefetches_to_the_readers_node_on_request(option: str) -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a")
    d.move_and_commit("a", STORE)
    d.send_request(Locate(CLIENT, "q", (a,), near=N2, **{option: True}))
    assert d.state.prefetches == ({} if option == "prefix" else {(True, N2): {a: None}})


def test_description_and_listing_show_a_moving_group() -> None:
    d = StagedDirectory(N1, N2, N3, holds_told_max=3)
    a = d.add("a", N1, N2, slots=2)
    ref = d.ref("a")
    pins = [d.pin("a", near=node, request="r") for node in (N2, N1, N1)]
    target = d.start_move("a", N3, allow_pinned=True, cause=Cause.BALANCE)
    owner, replica, _ = [copy.id for copy in d.state.copies[a]]
    d.state.hints[owner] = Tier.SSD
    d.state.access[a] = AccessStats(1, 22, 33, 0, 0, 0)
    d.change_group("a", epoch=7, version=8, leaving=True)
    lines = [
        HoldLine(hold, HoldKind.PIN, copy, "r", "", a)
        for hold, copy in zip(pins, (replica, owner, owner), strict=True)
    ]
    copies = (
        CopyLine(owner, N1, Tier.SSD, AUTHORITATIVE, False, 2, False),
        CopyLine(replica, N2, Tier.DRAM, REPLICA, False, 1, False),
        CopyLine(target, N3, Tier.DRAM, INCOMING, False, 0, False),
    )
    head = State.MIGRATING_OUT, 7, 8
    move = target, owner, Cause.BALANCE
    assert d.send_request(Describe(CLIENT, "q", a)) == Described(
        sized_spec("a", 2), *head, Reason.NONE, MANIFEST, *move, True, copies, tuple(lines), 22, 33
    )
    assert (
        queries.handle_describe(d.context(holds_told_max=4), Describe(CLIENT, "q", a)).holds[0].hold
        == ref
    )
    assert d.send_request(ListGroups(CLIENT, "q")).groups == (
        GroupLine(a, *head, N1, Tier.SSD, 3, 3, 1, 2 * BLOCK, 1, "t", "m", "a", "1"),
    )


def test_listing_shows_no_node_for_a_group_without_owner() -> None:
    d = StagedDirectory()
    d.create("a", N2)
    (line,) = d.send_request(ListGroups(CLIENT, "q")).groups
    assert (line.node, line.tier, line.refs) == ("", Tier.DRAM, 0)


@pytest.mark.parametrize(
    ("filters", "look_max", "names", "more"),
    [
        ({"request": "r"}, 2, "ab", False),
        ({"block": "x"}, 2, "ac", False),
        ({"node": N2}, 2, "ad", False),
        ({"request": "r", "block": "x"}, 9, "a", False),
        ({"request": "r", "node": N2}, 9, "a", False),
        ({"request": "r", "revision": "2"}, 9, "", False),
        ({"request": "r", "tenant": "t", "model": "m", "revision": "1"}, 9, "ab", False),
        ({"request": "none"}, 1, "", False),
        ({"tenant": "none"}, 3, "", True),
        ({"tenant": "none"}, 4, "", False),
    ],
)
def test_small_index_spares_a_listing_the_scan(
    filters: dict[str, Any], look_max: int, names: str, more: bool
) -> None:
    d = StagedDirectory(list_look_max=look_max)
    d.add("a", N1, N2, request="r", block_ids=("x",))
    d.add("b", request="r")
    d.add("c", block_ids=("x",))
    d.add("d", N2)
    expected = sorted(d.ids[name] for name in names)
    page = d.send_request(ListGroups(CLIENT, "q", **filters))
    assert ([line.group for line in page.groups], page.more) == (expected, more)
    for after in expected[:1]:
        page = d.send_request(ListGroups(CLIENT, "q", after, **filters))
        assert [line.group for line in page.groups] == expected[1:]


def test_status_reports_every_node_store_and_total() -> None:
    d = StagedDirectory(N3, N2, N1, stores=9)
    d.add("a", slots=2, copies=2)
    d.add("b", slots=3)
    d.add("c")
    for name in "aac":
        d.pin(name)
    d.report_copy_lost(d.state.copies[d.ids["c"]][0].id)
    d.move_and_commit("b", STORE)
    tiers = (TierFill(Tier.DRAM, 50, 0, 1, 2, 4), TierFill(Tier.SSD, 50, 0, 8))
    d.change_link(N1, tiers=tiers, stuck=("x",))
    d.fail(N1, Part.INBOUND)
    d.change_node(N2, alive=False, draining=True)
    d.change_node(N3, boot=membership.FORGOTTEN)
    state = d.state
    ctx = d.context()
    del state.links[N2]
    state.counters = {"z": 1, "y": 2}
    state.unreachable_chunks = 1
    state.tenants = {name: TenantLimits(name, 1) for name in "ut*"}
    first, second = [(name, Peer(f"node/{name}"), d.incarnation_of(name)) for name in (N1, N2)]
    symptoms = (Symptom(Part.INBOUND, "", "fails"),)
    lines = (
        NodeLine(*first, True, False, False, False, 100, 5, 15, 2, tiers, ("x",), symptoms),
        NodeLine(*second, False, False, True, False, 100, 0, 0, 0, (), (), stopped=True),
        NodeLine(STORE, Peer(""), 0, True, True, False, True, 9, 3, 0, 1, (), ()),
    )
    limits = tuple(TenantLimits(name, 1) for name in "*tu")
    assert queries.handle_status(ctx, Status(CLIENT, "q")) == StatusReport(
        lines,
        1,
        3,
        2,
        NOW,
        "hand",
        (("y", 2), ("z", 1)),
        limits=limits,
        unreachable_chunks=1,
        under_replicated=1,
    )
    assert queries.handle_status(d.context("t"), Status(CLIENT, "q")).limits == limits[:2]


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
    assert len(d.state.waiters) == min(16, waiters + 1)


def test_repeated_await_replaces_its_waiter() -> None:
    d = StagedDirectory(wait_ms_max=50)
    a = d.add("a")
    ctx = d.context()
    queries.handle_await(ctx, Await(CLIENT, "q", "drained", node=N1, timeout_ms=51))
    assert (list(d.state.waiters_on), d.state.alarm_at) == ([N1], NOW + 50)
    queries.handle_await(ctx, Await(CLIENT, "q", "gone", a, timeout_ms=1))
    assert d.state.waiters == {
        (CLIENT, "q"): Waiter(CLIENT, "q", "gone", a, NO_COPY, NodeName(""), NOW + 1)
    }
    assert (d.state.waiters_on, ctx.reply) == ({a: {(CLIENT, "q"): None}}, [])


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
    assert d.state.prefetches == {(False, N2): {a: None}}


def test_waiters_expire_with_their_last_outcome() -> None:
    d = StagedDirectory()
    d.add("a")
    d.state.purges = dict.fromkeys("pq", Purged("t", ""))
    d.state.purge_passes = dict.fromkeys("pq", (GroupId(b""), False))
    d.change_link(N2, ready=False)
    ctx = d.context()
    for token, want, node, timeout_ms in (
        ("1", "purged", "p", 5),
        ("2", "purged", "q", 5),
        ("3", "drained", N1, 5),
        ("4", "drained", N1, 6),
    ):
        queries.handle_await(ctx, Await(CLIENT, token, want, node=node, timeout_ms=timeout_ms))
    del d.state.purge_passes["q"]
    ctx.now += 5
    queries.expire_waiters(ctx)
    assert [reply.message.answer for reply in ctx.reply] == [
        Awaited(GroupId(b""), outcome, -1, 0, Reason.NONE, blocker)
        for outcome, blocker in (
            ("timeout", "an inventory from n2"),
            ("purged", ""),
            ("timeout", ""),
        )
    ]
    assert list(d.state.waiters) == [(CLIENT, "4")]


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
    d.state.unreachable_stores[STORE] = NOW
    d.state.tenants = {name: TenantLimits(name, write_bytes_per_s=1) for name in "tu"}
    d.state.paced["u"] = 10**15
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


def test_dry_run_explains_a_pin_in_an_unreadable_store() -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a")
    d.move_and_commit("a", STORE)
    for node in d.state.nodes:
        d.fail(node, Part.STORE, STORE, unreadable=True)
    explained = d.send_request(Explain(CLIENT, "q", d.session, commands.Pin(a)))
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


@pytest.mark.parametrize("is_written_again", [False, True])
def test_group_with_a_repeated_block_id_is_listed_once_and_can_end(is_written_again) -> None:
    d = DirectoryHarness()
    spec = evolve(make_spec("a", 2), block_ids=("b", "b"))
    copy = d.execute(commands.Create(spec, pin=False)).copy
    d.report_write_verified(copy)
    assert len(d.run_query(ListGroups(CLIENT, "q", block="b")).groups) == 1
    d.execute(commands.Evict(spec.group))
    if is_written_again:
        d.execute(commands.Create(spec))
    d.report_freed(copy)
    d.tick()
    assert len(d.run_query(ListGroups(CLIENT, "q", block="b")).groups) == is_written_again
