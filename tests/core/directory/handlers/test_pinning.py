"""The whole answers and side effects of taking and releasing holds, and of sessions."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import effects
from pinfold.core.answers import (
    KeptAlive,
    Referred,
    Released,
    Replica,
    RequestReleased,
    SessionClosed,
    SessionTaken,
)
from pinfold.core.commands import (
    Batch,
    Cancel,
    CloseSession,
    Evict,
    KeepAlive,
    OpenSession,
    Pin,
    PinPrefix,
    Ref,
    ReleaseRequest,
    Unpin,
    Unref,
)
from pinfold.core.directory.handlers import pinning, sessions
from pinfold.core.directory.records import holds
from pinfold.core.ids import (
    GroupId,
    HoldId,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
    SessionId,
    Tier,
    session_id,
)
from pinfold.core.prng import splitmix64
from pinfold.core.reports import Part
from tests.support.bare_directory import NO_ALARM, NOW
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE
from tests.support.staged_directory import StagedDirectory, summarize

UNKNOWN = GroupId(b"u" * 16)
OTHER = Peer("client/b")


@pytest.mark.parametrize(
    ("tier", "rate", "copies", "is_fallback"),
    [
        (Tier.DRAM, 0, 0, False),
        (Tier.SSD, 999, 0, None),
        (Tier.SSD, 1_000, 0, False),
        (Tier.SSD, 999, 2, True),
    ],
)
def test_replica_on_ssd_shares_only_frequent_reads(
    tier: Tier, rate: int, copies: int, is_fallback: Any
) -> None:
    d = StagedDirectory()
    owner, replica = d.state.copies[d.add("a", N1, N2, copies=copies)]
    d.state.hints[replica.id] = tier
    d.set_reads(N1, a=rate)
    route = pinning.build_read_route(d.context(), d.get_group("a"), owner)
    offered = Replica(replica.id, N2, Peer("node/n2"), tier, is_fallback)
    assert route.replicas == (() if is_fallback is None else (offered,))


def test_route_never_mixes_a_store_and_nodes() -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a", N1, N2)
    d.move_and_commit("a", STORE)
    _, replica, stored = d.state.copies[a]
    for copy in (replica, stored):
        assert pinning.build_read_route(d.context(), d.get_group("a"), copy).replicas == ()


@pytest.mark.parametrize(
    ("rate", "near", "spreads"), [(1_000, "", True), (999, "", False), (1_000, N1, False)]
)
def test_pins_of_a_hot_group_spread_over_its_nodes(
    rate: int, near: NodeName, spreads: bool
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2, N3)
    d.set_reads(N1, a=rate)
    ctx = d.context()
    for ctx.revision in range(8):
        expected = (N1, N2, N3)[splitmix64(NOW + ctx.revision) % 3] if spreads else N1
        assert pinning.choose_readable_copy(ctx, a, near).node == expected


def test_group_in_an_unreachable_store_is_missed_and_sought() -> None:
    d = StagedDirectory(N1, stores=1)
    a = d.add("a")
    d.move_and_commit("a", STORE)
    d.report_copy_lost(d.state.copies[a][0].id)
    d.state.unreachable_stores[STORE] = NOW
    assert (pinning.choose_readable_copy(d.context(), a, N1).node, d.state.sought) == (STORE, {})
    d.fail(N1, Part.STORE, STORE, unreadable=True)
    assert summarize(d.execute(Pin(a))) == ("Unreadable", "some_copy_readable", 20)
    assert d.execute(PinPrefix((a,), prefix=False)).others == ((a, "Unreadable"),)
    assert (d.state.sought, d.get_counter("pins_missed")) == ({a: None}, 2)


def test_only_missing_groups_count_as_missed_pins() -> None:
    d = StagedDirectory()
    a = d.add("a", N1, N2)
    writing = d.create("w").group
    d.context()
    assert summarize(d.execute(Pin(UNKNOWN))) == ("UnknownGroup", "known", 0)
    assert summarize(d.execute(Ref(UNKNOWN))) == ("UnknownGroup", "known", 0)
    d.execute(Pin(writing))
    d.execute(Pin(a))
    assert d.state.counters == {"pins_missed": 1, "refused_UnknownGroup": 2, "refused_NotSealed": 1}


def test_each_hold_takes_a_revision_and_counts_as_a_use() -> None:
    d = StagedDirectory()
    a, b = d.add("a"), d.add("b", N1, N2)
    revision = d.state.meta.revision
    touches = d.state.touches
    batch = d.execute(
        Batch((Pin(a, request="r"), PinPrefix((a, b), "r", N2), Pin(b, request="r"), Ref(a, "r")))
    )
    first, prefix, last, ref = batch.items
    assert [item.revision - revision for item in (first, prefix, last, batch)] == [1, 3, 4, 5]
    assert ref == Referred(a, first.hold._replace(ordinal=4), revision + 5)
    assert ([route.node for route in prefix.routes], d.state.touches) == ([N1, N2], touches + 5)
    assert d.execute(ReleaseRequest("r")) == RequestReleased("r", 5, revision + 6)
    assert d.execute(ReleaseRequest("r")) == RequestReleased("r", 0, revision + 6)


@pytest.mark.parametrize(
    ("policy", "absent", "cancels"),
    [
        (MovePolicy.CANCEL, False, True),
        (MovePolicy.CANCEL, True, False),
        (MovePolicy.SOURCE, False, False),
    ],
)
def test_pin_cancels_a_move_only_if_its_source_is_readable(
    policy: MovePolicy, absent: bool, cancels: bool
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2)
    d.start_move("a", N3)
    d.change_copy("a", 0, absent=absent)
    route = d.execute(Pin(a, policy=policy)).route
    assert (route.moving, d.get_counter("moves_aborted_cancelled")) == (not cancels, cancels)


@pytest.mark.parametrize(
    ("holds_max", "prefix", "pinned", "skipped", "missed"),
    [
        (9, True, "a", "", 3),
        (9, False, "ab", "Leaving UnknownGroup", 2),
        (2, False, "a", "Leaving UnknownGroup TooManyHolds", 0),
    ],
)
def test_prefix_pin_reports_what_it_skipped(
    holds_max: int, prefix: bool, pinned: str, skipped: str, missed: int
) -> None:
    d = StagedDirectory(session_holds_max=holds_max, locate_groups_max=4)
    a, b, leaving = map(d.add, "abl")
    d.pin("l")
    d.execute(Evict(leaving, wait=True))
    answer = d.execute(PinPrefix((a, leaving, UNKNOWN, b), prefix=prefix))
    assert [route.group for route in answer.routes] == [d.ids[name] for name in pinned]
    assert answer.others == tuple(zip((leaving, UNKNOWN, b), skipped.split(), strict=False))
    assert d.get_counter("pins_missed") == missed
    assert summarize(d.execute(PinPrefix((a,) * 5))) == ("TooLarge", "locate_groups_max", 0)
    full = ("TooManyHolds", "session_holds_max", 0) if holds_max == 2 else None
    assert [summarize(d.execute(body)) for body in (PinPrefix((a,)), Pin(a), Ref(a))] == [full] * 3


def test_invalid_release_names_its_check_and_hold() -> None:
    d = StagedDirectory()
    a = d.add("a")
    other = d.open_session()
    d.add("x")
    pin = d.pin("a")
    foreign = d.pin("a", other)
    lost = d.pin("x")
    ended = d.pin("a")
    run = d.execute(PinPrefix((a, a, a))).hold
    d.execute(Unpin(ended))
    d.execute(Unpin(run))
    d.report_copy_lost(d.state.holds[lost].copy)
    for body, reason, check in [
        (Unpin(foreign), "UnknownHold", "own_hold"),
        (Unpin(foreign._replace(ordinal=1)), "UnknownHold", "hold_live"),
        (Unpin(ended), "AlreadyDone", "hold_live"),
        (Unpin(HoldId(d.session, 1, 0)), "AlreadyDone", "hold_live"),
        (Unpin(HoldId(d.session, 0, 0)), "UnknownHold", "hold_live"),
        (Unpin(HoldId(d.session, 99, 0)), "UnknownHold", "hold_live"),
        (Unpin(HoldId(session_id(1, 1), 1, 0)), "WrongShard", "own_shard"),
        (Unpin(run), "AlreadyDone", "hold_live"),
        (Unpin(run._replace(ordinal=-1)), "AlreadyDone", "hold_live"),
        (Unpin(run._replace(ordinal=3)), "AlreadyDone", "hold_live"),
        (Unpin(run._replace(ordinal=1), 3), "BadRequest", "parts"),
        (Unpin(pin, 2), "BadRequest", "parts"),
        (Unpin(pin, 0), "BadRequest", "parts"),
        (Unref(pin), "BadRequest", "hold_kind"),
        (Unref(lost), "HoldLost", "hold_live"),
    ]:
        refusal = d.execute(body).refusal
        holder = "" if reason == "BadRequest" else str(body.hold)
        assert (refusal.reason, refusal.check, refusal.holder) == (reason, check, holder), body


@pytest.mark.parametrize(
    ("lost", "start", "parts", "group", "remaining"),
    [
        ("", 0, 4, "a", ""),
        ("", 1, 2, "b", "ad"),
        ("ad", 1, 2, "b", "ad"),
        ("b", 1, 2, "c", "ad"),
        ("bc", 1, 2, "b", "ad"),
        ("a", 0, 4, "b", ""),
        ("abcd", 1, 3, "b", "a"),
    ],
)
def test_range_of_prefix_pins_is_released_with_its_lost_ones(
    lost: str, start: int, parts: int, group: str, remaining: str
) -> None:
    d = StagedDirectory()
    d.fill("abcd")
    pinned = d.execute(Batch((Cancel(), Cancel(), PinPrefix(tuple(d.ids.values()))))).items[2]
    for name in lost:
        d.report_copy_lost(d.state.copies[d.ids[name]][0].id)
    first = pinned.hold._replace(ordinal=2 + start)
    revision = d.state.meta.revision
    assert d.execute(Unpin(first, parts)) == Released(d.ids[group], first, revision + 1)
    assert {hold.group for hold in holds.iter_holds(d.state)} == {d.ids[name] for name in remaining}
    assert (d.state.holding.get(d.session, 0), d.get_counter("holds_lost")) == (
        len(remaining),
        len(lost),
    )


@pytest.mark.parametrize(("pins", "blocked"), [(1, True), (1, False), (2, True)])
def test_release_of_the_last_pin_resumes_eviction_and_drains(pins: int, blocked: bool) -> None:
    d = StagedDirectory()
    a = d.add("a")
    hold, *_ = [d.pin("a") for _ in range(pins)]
    ctx = d.context()
    state = d.state
    state.eviction_blocked = blocked
    state.futile_visits = {N1: 1}
    holds.delete_hold(ctx, state.holds[hold])
    assert (state.futile_visits, state.unranked) == (
        ({}, {a: None}) if pins == 1 else ({N1: 1}, {})
    )
    assert state.alarm_at == (NOW if pins == 1 and blocked else NO_ALARM)


def test_holds_of_an_ended_session_are_released_in_batches_of_pins() -> None:
    d = StagedDirectory(housekeeping_items=2)
    a = d.add("a")
    d.add("x")
    d.execute(Batch((PinPrefix((a, a)), Pin(a), Pin(a), Pin(a))))
    d.report_copy_lost(d.state.holds[d.pin("x")].copy)
    ctx = d.context()
    state = d.state
    assert (sessions.end_session(ctx, d.session), state.holding) == (5, {d.session: 4})
    assert (state.alarm_at, state.counters) == (NOW, {"sessions_ended": 1})
    assert holds.find_ended_sessions_with_holds(state) == state.orphaned_owners == {d.session: None}
    holds.release_orphaned_holds(ctx, d.session)
    assert (state.holding, state.orphaned_owners) == ({}, {})


@pytest.mark.parametrize(
    ("event", "reason", "check"),
    [
        (OpenSession(OTHER, "t", lease_ms=99), "BadRequest", "session_lease_ms"),
        (OpenSession(OTHER, "t", lease_ms=600_001), "BadRequest", "session_lease_ms"),
        (OpenSession(OTHER, "", "n"), "BadRequest", "name_chars_max"),
        (OpenSession(OTHER, "t" * 256, "n"), "BadRequest", "name_chars_max"),
        (OpenSession(OTHER, "t", "n" * 256), "BadRequest", "name_chars_max"),
        (OpenSession(OTHER, "t" * 255, "n", 100, SessionId(99)), "", ""),
        (OpenSession(OTHER, "t", "n", 600_000, SessionId(99)), "", ""),
        (OpenSession(OTHER, "t", "n", join=True), "Overloaded", "sessions_max"),
        (OpenSession(OTHER, "t", "m"), "Overloaded", "sessions_max"),
        (OpenSession(CLIENT, "t", "n"), "Overloaded", "client_sessions_max"),
        (KeepAlive(OTHER, "t", SessionId(1)), "SessionEnded", "session_live"),
        (KeepAlive(CLIENT, "t", session_id(1, 1)), "WrongShard", "own_shard"),
        (CloseSession(CLIENT, "t", session_id(1, 1)), "WrongShard", "own_shard"),
    ],
)
def test_session_request_is_refused_at_its_limits(event: Any, reason: str, check: str) -> None:
    d = StagedDirectory(sessions_max=2, client_sessions_max=2)
    d.open_session("n")
    answer = d.send_request(event)
    assert summarize(answer) == ((reason, check, 0) if reason else None)
    assert not reason or answer.revision == d.state.meta.revision


@pytest.mark.parametrize(("everything", "released"), [(False, 2), (True, 3)])
def test_closing_one_of_several_sessions_releases_its_live_holds(
    everything: bool, released: int
) -> None:
    d = StagedDirectory()
    a = d.add("a")
    d.add("x")
    first = d.open_session("n")
    second = d.send_request(OpenSession(CLIENT, "second", "n", join=True)).session
    assert d.send_request(OpenSession(OTHER, "t", "n", over=first)) == SessionTaken(second)
    d.pin("a", first)
    d.execute(PinPrefix((a, a)), second)
    lost = d.pin("x", second)
    d.report_copy_lost(d.state.holds[lost].copy)
    d.execute(Unpin(lost), first)
    again = d.execute(Unpin(lost), first).refusal
    assert (again.reason, again.check, again.holder) == ("AlreadyDone", "hold_live", str(lost))
    for session, told in ((first, ()), (second, (lost,))):
        assert d.send_request(KeepAlive(CLIENT, "k", session)) == KeptAlive(session, 10_000, told)
    assert d.send_request(CloseSession(CLIENT, "c", second, everything)) == SessionClosed(
        second, released
    )
    assert d.state.holding.get("n", 0) == 3 - released


def test_ended_session_deletes_its_responses_and_aborts_its_writes() -> None:
    d = StagedDirectory()
    d.create("a")
    d.create("b")
    d.send_command(d.next_command(Cancel(), low=2))
    ctx = d.context()
    sessions.end_session(ctx, d.session)
    deleted = [key for table, key, value in ctx.persist if table == effects.ANSWERS and not value]
    assert (deleted, d.state.answers, d.state.session_due) == (
        [(d.session, 2), (d.session, 3)],
        {},
        {},
    )
    assert [d.get_group(name).reason for name in "ab"] == [Reason.WRITE_ENDED] * 2


@pytest.mark.parametrize(
    ("sequence", "low", "refusal"),
    [
        (1, 1, ("AlreadyDone", "acknowledged", 0)),
        (3, 0, ("BadRequest", "low", 0)),
        (3, 4, ("BadRequest", "low", 0)),
        (3, 1, None),
        (4, 1, ("WindowFull", "window", 20)),
        (4, 2, ("Early", "in_order", 20)),
    ],
)
def test_command_out_of_sequence_is_refused_and_counted(
    sequence: int, low: int, refusal: Any
) -> None:
    d = StagedDirectory(window=3)
    d.execute(Cancel())
    d.execute(Cancel())
    command = evolve(d.next_command(Cancel()), sequence=sequence, low=low)
    assert summarize(sessions.check_sequence(d.context(), command)) == refusal
    answers = [reply.message.answer for reply in d.step(command).reply]
    is_told = sequence > 1
    assert [(summarize(each), each.revision) for each in answers] == [
        (refusal, d.state.meta.revision)
    ] * is_told
    assert d.state.counters == ({f"refused_{refusal[0]}": 1} if refusal and is_told else {})
