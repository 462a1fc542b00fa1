"""Each step of keeping promised copies and of draining a node."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.answers import ReplicaAccepted
from pinfold.core.commands import Evict, Explain, Replicate
from pinfold.core.directory.handlers import dry_run
from pinfold.core.directory.machine import apply_command
from pinfold.core.directory.policy import draining, redundancy
from pinfold.core.directory.policy.redundancy import Repair
from pinfold.core.directory.records import replicas
from pinfold.core.ids import (
    AUTHORITATIVE,
    NO_COPY,
    REPLICA,
    RETIRING,
    Cause,
    GroupId,
    NodeName,
    Reason,
)
from pinfold.core.reports import Part
from tests.support.bare_directory import NOW
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE
from tests.support.staged_directory import N4, StagedDirectory, summarize

ANY = NodeName("")


def replicate(d: StagedDirectory, copies: int, target: NodeName = ANY, **config: Any) -> Any:
    return redundancy.handle_replicate(
        d.context(**config), Replicate(d.ids["a"], target, 70, copies)
    )


def make_under_replicated(names: str, *nodes: NodeName, **config: Any) -> StagedDirectory:
    """Return a directory, two leases old, whose groups on n1 lack their second copy."""
    d = StagedDirectory(*nodes, **config)
    for name in names:
        d.add(name, copies=2)
    d.state.started_at = NOW - 6_000
    return d


def test_enough_copies_raise_the_promise_and_name_the_last_copy() -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2, N3)
    revision = d.state.meta.revision
    last = d.state.copies[a][2].id
    assert replicate(d, 2) == ReplicaAccepted(a, last, revision + 2, enough=True)
    assert replicate(d, 2) == ReplicaAccepted(a, last, revision + 3, enough=True)
    assert d.get_group("a").wanted_copies == 2


@pytest.mark.parametrize(("copies", "promised", "purpose"), [(2, 0, 2), (2, 3, 3), (3, 2, 3)])
def test_new_copy_carries_the_promise_and_is_joined(
    copies: int, promised: int, purpose: int
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", copies=promised)
    first = replicate(d, copies, N3)
    copy = d.get_copy(first.copy)
    assert (copy.node, copy.due, copy.id.purpose) == (N3, NOW + 70, purpose)
    assert replicate(d, copies) == ReplicaAccepted(a, copy.id, first.revision + 1)


@pytest.mark.parametrize(
    ("quota", "refusal"), [(0, None), (7, None), (6, None), (5, ("TooLarge", "quota", 0))]
)
def test_all_copies_must_fit_in_the_quota(quota: int, refusal: Any) -> None:
    d = StagedDirectory(N1, N2, N3, high=1_000)
    d.add("a", slots=2)
    assert summarize(replicate(d, 3, quotas=(("t", quota),))) == refusal


def test_node_that_cannot_reach_the_source_is_not_available() -> None:
    d = StagedDirectory(N1, N2, N3)
    d.add("a", N1, N2)
    d.fail(N3, Part.PEER, "node/n1")
    assert summarize(replicate(d, 3)) == ("NodeNotReady", "enough_nodes", 0)


def test_copy_without_room_is_refused_for_now() -> None:
    d = StagedDirectory(capacity=1)
    d.add("a")
    d.add("x", N2)
    d.pin("x")
    assert summarize(replicate(d, 2)) == ("NoSpace", "has_room", 20)


def test_unpinned_automatic_replica_yields_its_node() -> None:
    d = StagedDirectory(N1, N2, N3, N4)
    a = d.add("a")
    for node in (N2, N3, N4):
        accepted: Any = replicas.begin_replication(d.context(), Replicate(a, node), 1)
        d.report_copy_done(accepted.copy)
    d.pin("a", near=N2)
    for _ in range(2):
        assert summarize(replicate(d, 2)) == ("NoSpace", "has_room", 20)
        assert d.nodes_of("a", RETIRING) == [N3]


def test_dry_run_reports_the_refusal_that_drops_an_automatic_replica() -> None:
    d = StagedDirectory(N1, N2)
    a = d.add("a")
    accepted: Any = replicas.begin_replication(d.context(), Replicate(a, N2), 1)
    d.report_copy_done(accepted.copy)
    query = Explain(CLIENT, "q", d.session, Replicate(a, ANY, copies=2))
    explained = dry_run.handle_explain(d.context(), query, apply_command)
    assert d.nodes_of("a", REPLICA) == [N2]
    assert explained.refusal is not None
    assert explained.refusal == replicate(d, 2)


def test_refused_copies_of_a_batch_add_up_their_evictions() -> None:
    d = StagedDirectory(capacity=3)
    a = d.add("a", slots=2)
    d.fill("xyz", N2)
    ctx = d.context()
    for slots in (2, 3):
        refusal = redundancy.handle_replicate(ctx, Replicate(a, ANY, copies=2))
        assert (summarize(refusal), d.state.pressure) == (
            ("NoSpace", "has_room", 20),
            {(N2,): slots},
        )


@pytest.mark.parametrize(
    ("hosts", "cut_off", "target"),
    [
        ("abbb", N2, N3),
        ("abbb", N3, N4),
        ("aaba", N2, N3),
        ("aaab", N2, N4),
        ("aaaa", N2, N3),
        ("abab", N4, N2),
    ],
)
def test_copy_goes_to_another_host_and_beside_its_parent(
    hosts: str, cut_off: NodeName, target: NodeName
) -> None:
    d = StagedDirectory(N1, N2, N3, N4)
    d.add("x", N2, slots=9)
    d.add("a", parent=d.add("p", N1, N3))
    for node, host in zip((N1, N2, N3, N4), hosts, strict=True):
        d.change_node(node, host=host)
    d.fail(cut_off, Part.PEER, "node/n1")
    assert redundancy._choose_node_for_copy(d.context(), d.get_group("a"), N1) == target


def test_repair_starts_one_replica() -> None:
    d = make_under_replicated("a", N1, N2, N3)
    for counters in ({"repairs": 1}, {}):
        assert redundancy.repair_group(d.context(), d.get_group("a")) is Repair.PENDING
        assert d.state.counters == counters
    assert d.state.repairing == {d.ids["a"]: d.state.copies[d.ids["a"]][1].id}


@pytest.mark.parametrize(
    ("obstacle", "outcome"),
    [
        ("move", Repair.PENDING),
        ("client's replica", Repair.PENDING),
        ("failed repair", Repair.PENDING),
        ("leaving", Repair.IDLE),
        ("spilled", Repair.IDLE),
        ("absent", Repair.IDLE),
        ("no node", Repair.IDLE),
        ("other repair", Repair.BLOCKED),
        ("full node", Repair.BLOCKED),
    ],
)
def test_repair_outcome_names_its_obstacle(obstacle: str, outcome: Repair) -> None:
    d = make_under_replicated("a", capacity=1, stores=1, drain_moves_max=1)
    a = d.ids["a"]
    {
        "move": lambda: d.start_move("a"),
        "client's replica": lambda: d.execute(Replicate(a, N2)),
        "failed repair": lambda: d.state.repairing.update({a: NO_COPY}),
        "leaving": lambda: d.change_group("a", leaving=True),
        "spilled": lambda: (d.change_group("a", wanted_copies=1), d.move_and_commit("a", STORE)),
        "absent": lambda: d.change_copy("a", 0, absent=True),
        "no node": lambda: d.change_node(N2, draining=True),
        "other repair": lambda: d.state.repairing.update({GroupId(b"x"): NO_COPY}),
        "full node": lambda: d.add("x", N2),
    }[obstacle]()
    ctx = d.context()
    assert (redundancy.repair_group(ctx, d.get_group("a")), ctx.persist) == (outcome, [])


@pytest.mark.parametrize(
    ("quota", "situation", "outcome", "evicted"),
    [
        (3, "", Repair.PENDING, ""),
        (2, "", Repair.PENDING, "x"),
        (2, "held", Repair.IDLE, ""),
        (2, "evicting", Repair.PENDING, ""),
    ],
)
def test_repair_evicts_for_the_quota(
    quota: int, situation: str, outcome: Repair, evicted: str
) -> None:
    d = StagedDirectory(high=1_000)
    d.add("x")
    d.add("a", copies=2)
    if situation == "held":
        for name in "xa":
            d.pin(name)
    ctx = d.context(quotas=(("t", quota),))
    if situation == "evicting":
        d.state.quota_pressure["t"] = 0
    assert (redundancy.repair_group(ctx, d.get_group("a")), d.evicted()) == (outcome, evicted)
    assert d.incoming() == ({} if situation else {"a": N2})


def test_replica_takes_over_from_a_draining_owner() -> None:
    d = StagedDirectory(N1, N2, N3)
    d.add("a", N1, N2, copies=2)
    d.change_node(N1, draining=True)
    assert redundancy.repair_group(d.context(), d.get_group("a"), may_copy=False) is Repair.PENDING
    assert (d.nodes_of("a", AUTHORITATIVE), d.incoming()) == ([N2], {})


@pytest.mark.parametrize(
    ("copies", "drained", "retiring"),
    [(0, ANY, []), (2, ANY, [N3]), (3, ANY, []), (2, N1, [N1]), (3, N1, [])],
)
def test_surplus_replicas_are_dropped(
    copies: int, drained: NodeName, retiring: list[NodeName]
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2, N3, copies=copies)
    d.change_node(N1, draining=drained == N1)
    redundancy.drop_surplus_replicas(d.context(), a)
    assert d.nodes_of("a", RETIRING) == retiring


@pytest.mark.parametrize(
    ("age", "is_due", "repairs"), [(6_000, True, 2), (5_999, True, 0), (6_000, False, 0)]
)
def test_pass_starts_when_due_and_two_leases_into_the_term(
    age: int, is_due: bool, repairs: int
) -> None:
    d = make_under_replicated("abc", housekeeping_items=2)
    d.state.started_at = NOW - age
    redundancy.advance_repairs(d.context(), is_due)
    assert list(d.state.repairing) == sorted(d.ids.values())[:repairs]


def test_pass_continues_in_batches_until_its_end() -> None:
    d = make_under_replicated("abc", housekeeping_items=2)
    order = sorted(d.ids.values())
    for is_due, after in ((True, order[1]), (False, order[2]), (False, None)):
        redundancy.advance_repairs(d.context(), is_due)
        assert d.state.repair_after == after
    assert list(d.state.repairing) == order


def test_blocked_pass_skips_groups_only_once_per_interval() -> None:
    d = make_under_replicated("abc", drain_moves_max=1, housekeeping_items=2)
    order = sorted(d.ids.values())
    for is_due, after in ((True, order[1]), (False, order[1]), (True, order[2])):
        redundancy.advance_repairs(d.context(), is_due)
        assert (d.state.repair_after, list(d.state.repairing)) == (after, order[:1])


@pytest.mark.parametrize(("absent_ms", "incoming"), [(5_999, {}), (6_000, {"a": N3})])
def test_repair_waits_two_leases_for_an_absent_copy(absent_ms: int, incoming: Any) -> None:
    d = StagedDirectory(N1, N2, N3, absent_limit_ms=50_000)
    d.add("a", N1, N2, copies=2)
    d.state.started_at = 0
    d.change_copy("a", 1, absent=True, due=NOW - absent_ms + 50_000)
    redundancy.advance_repairs(d.context(), is_repair_due=True)
    assert d.incoming() == incoming


@pytest.mark.parametrize(("is_due", "remaining"), [(False, "bcd"), (True, "d")])
def test_failed_repair_keeps_its_slot_until_the_next_pass(is_due: bool, remaining: str) -> None:
    d = make_under_replicated("abcd")
    for name in "abcd":
        redundancy.repair_group(d.context(), d.get_group(name))
    done, failed, freed, _ = d.state.repairing.values()
    d.state.started_at = NOW
    d.report_copy_done(done)
    d.report_copy_failed(failed)
    d.report_copy_lost(freed)
    redundancy.advance_repairs(d.context(), is_due)
    assert list(d.state.repairing) == [d.ids[name] for name in remaining]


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
    d.state.futile_visits = {N1: visits} if visits else {}
    assert draining.has_drain_work(d.state, d.config, d.state.nodes[N1]) is expected


def test_drain_resumes_after_its_last_copy_and_wraps_around() -> None:
    d = StagedDirectory(housekeeping_items=3)
    d.fill("abcde")
    copies = list(d.state.copies_at[N1])
    d.state.drain_after[N1] = copies[3]
    drain(d)
    assert d.incoming() == dict.fromkeys("abe", N2)
    assert (d.state.drain_after, d.state.futile_visits) == ({N1: copies[1]}, {N1: 3})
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
    assert (d.state.futile_visits, d.state.drain_after) == ({N1: 2}, {})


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
        (8, (Part.STORE,), N2),
        (7, (Part.PEER,), STORE),
        (7, (Part.PEER, Part.STORE), N2),
        (8, (Part.PEER, Part.STORE), STORE),
    ],
)
def test_drain_prefers_a_reachable_node_below_its_watermark(
    used: int, failing: tuple[Part, ...], target: NodeName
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
    assert d.incoming() == {"a": target}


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
    ("node", "evicted"), [({}, ""), ({"alive": False}, "a"), ({"draining": True}, "a")]
)
def test_drain_waits_only_for_a_node_in_service(node: dict[str, bool], evicted: str) -> None:
    d = StagedDirectory()
    d.add("a")
    d.change_link(N2, ready=False)
    d.change_node(N2, **node)
    drain(d)
    assert (d.evicted(), bool(d.state.drain_after)) == (evicted, bool(evicted))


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
        d.state.repairing[GroupId(b"x")] = NO_COPY
    drain(d)
    assert (d.nodes_of("a", REPLICA), bool(d.state.drain_after)) == (
        [] if dropped else [N1],
        continues,
    )


def test_finished_repair_starts_the_next_and_deleted_group_ends_its_repair() -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", copies=3)
    redundancy.repair_group(d.context(), d.get_group("a"))
    d.report_copy_done(d.state.repairing[a])
    d.state.repairing[GroupId(b"deleted")] = NO_COPY
    redundancy.advance_repairs(d.context(), is_repair_due=True)
    assert d.state.repairing == {a: d.state.copies[a][2].id}


def test_request_for_copies_of_an_unreadable_group_is_refused() -> None:
    d = StagedDirectory()
    d.ids["a"] = GroupId(b"unknown")
    assert summarize(replicate(d, 2)) == ("UnknownGroup", "known", 0)
    d.ids["a"] = d.create("a").group
    assert summarize(replicate(d, 2, N2)) == ("NotSealed", "legal", 20)
