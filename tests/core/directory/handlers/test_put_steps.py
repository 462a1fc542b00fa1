"""The checks, placement and admission of a put."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core.answers import Created, Joined
from pinfold.core.commands import Batch, Cancel, Create, Evict, Ref
from pinfold.core.directory.handlers import admission, creation
from pinfold.core.directory.handlers.purging import make_purge_id
from pinfold.core.directory.state import (
    DeferredCommands,
    DirectoryConfig,
    MissedChunk,
    Purged,
    Waiter,
)
from pinfold.core.ids import (
    CopyId,
    GroupId,
    HoldId,
    NodeName,
    Peer,
    Reason,
    SessionId,
    Tier,
    shard_of,
)
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import Part
from tests.support.bare_directory import NO_ALARM, NOW
from tests.support.directory_harness import BLOCK, CLIENT, N1, N2, N3, make_spec
from tests.support.staged_directory import StagedDirectory, sized_spec, summarize

A = make_spec("a")
ANY = NodeName("")


@pytest.mark.parametrize(
    ("spec", "reason", "check"),
    [
        (make_spec("a", 2), "", ""),
        (make_spec("a", 3), "TooLarge", "group_blocks_max"),
        (evolve(A, sizes=()), "TooLarge", "group_blocks_max"),
        (evolve(A, sizes=(1, 1), block_ids=()), "BadRequest", "block_count"),
        (evolve(A, block_ids=("x", "y")), "BadRequest", "block_count"),
        (evolve(A, block_ids=(), request="r", sizes=(1,)), "", ""),
        (evolve(A, request="rr"), "TooLarge", "key_chars_max"),
        (evolve(make_spec("a", 2), sizes=(1, 0)), "BadRequest", "block_bytes"),
        (evolve(A, sizes=(2**26,)), "", ""),
        (evolve(A, sizes=(2**26 + 1,)), "TooLarge", "block_bytes"),
        (evolve(A, group=GroupId(b"x")), "BadRequest", "group_id"),
    ],
)
def test_spec_is_checked_at_its_bounds(spec: Any, reason: str, check: str) -> None:
    refusal = creation.check_spec(DirectoryConfig(group_blocks_max=2, key_chars_max=5), spec)
    assert summarize(refusal) == ((reason, check, 0) if reason else None)


def test_each_check_of_a_put_has_its_refusal() -> None:
    d = StagedDirectory()
    d.add("a")
    new = sized_spec("b")

    def check(body: Create, tenant: str = "", **config: Any) -> Any:
        return creation.check_create(d.context(tenant, **config), d.session, body)

    assert summarize(check(Create(new), session_holds_max=0)) == (
        "TooManyHolds",
        "session_holds_max",
        0,
    )
    assert check(Create(new, pin=False), "t") is None
    assert summarize(check(Create(new), "u", session_holds_max=1)) == ("Forbidden", "own_tenant", 0)
    assert summarize(check(Create(new, N3))) == ("UnknownNode", "known_node", 0)
    mismatch = check(Create(sized_spec("a", 2)))
    assert (summarize(mismatch), mismatch.row) == (
        ("LayoutMismatch", "same_key", 0),
        "LOCAL/CREATE",
    )
    assert summarize(check(Create(new), groups_max=1)) == ("TooManyRecords", "groups_max", 0)
    d.state.announced[new.group] = MissedChunk(-1, 0, 9, 0, 0, 0)
    assert summarize(check(Create(new), quotas=(("t", 2),))) == ("TooLarge", "chain_fits", 0)
    d.state.meta = evolve(d.state.meta, shards=2, shard=1 - shard_of(new.group, 2))
    assert summarize(check(Create(new))) == ("WrongShard", "own_shard", 0)
    d.state.purges[make_purge_id("t", "")] = Purged("t", "")
    assert summarize(check(Create(new))) == ("Leaving", "purged", 20)


@pytest.mark.parametrize(("write_ms", "lasts_ms"), [(0, 90), (1, 1), (89, 89), (91, 90)])
def test_put_reserves_a_copy_a_hold_and_a_waiter(write_ms: int, lasts_ms: int) -> None:
    d = StagedDirectory(write_ms=90)
    revision = d.state.meta.revision + 1
    hold = HoldId(d.session, 1, 0)
    copy = CopyId(0, revision, 0)
    created = d.execute(Create(A, N2, Tier.HBM, "r", write_ms, promise="p"))
    assert created == Created(A.group, copy, N2, Peer("node/n2"), hold, revision, revision)
    reserved = d.get_copy(copy)
    due = NOW + lasts_ms
    assert (reserved.due, reserved.incarnation, reserved.tier) == (
        due,
        d.incarnation_of(N2),
        Tier.HBM,
    )
    assert (d.state.last_placed, d.state.holds[hold].request) == (N2, "r")
    assert d.execute(Create(A, promise="j")) == Joined(A.group, copy, revision)
    assert list(d.state.waiters.values()) == [
        Waiter(CLIENT, token, "readable", A.group, copy, ANY, at)
        for token, at in (("p", due), ("j", NOW + 90))
    ]


@pytest.mark.parametrize(
    ("avoid", "is_writer", "aborted"),
    [(N1, True, True), (N2, True, False), (N1, False, False), (ANY, True, False)],
)
def test_only_the_writer_aborts_its_write_on_the_avoided_node(
    avoid: NodeName, is_writer: bool, aborted: bool
) -> None:
    d = StagedDirectory()
    d.create("a")
    d.execute(Create(A, avoid=avoid), d.session if is_writer else d.open_session())
    assert d.get_group("a").reason is (Reason.WRITE_ENDED if aborted else Reason.NONE)


@pytest.mark.parametrize("pin", [False, True])
def test_put_of_existing_group_routes_to_its_node_or_a_failing_disk(pin: bool) -> None:
    d = StagedDirectory()
    d.add("a", N1, N2)
    exists = d.execute(Create(A, N2, pin=pin, request="r"))
    assert (exists.route.node, exists.revision) == (N2, d.state.meta.revision)
    assert {hold.id: hold.request for hold in d.state.holds.values()} == (
        {exists.hold: "r"} if pin else {}
    )
    assert (exists.hold is not None) is pin
    for index, node in enumerate((N1, N2)):
        d.change_copy("a", index, tier=Tier.SSD)
        d.fail(node, Part.DISK, unreadable=True)
    assert d.execute(Create(A, N2, pin=pin)).route.node == N1


@pytest.mark.parametrize(("limit", "keeps_parent"), [(1, True), (2, False)])
def test_parent_that_closes_a_cycle_is_dropped(limit: int, keeps_parent: bool) -> None:
    d = StagedDirectory(locate_groups_max=limit)
    c = d.add("c", parent=d.add("b", parent=A.group))
    d.add("a", parent=c)
    assert d.get_group("a").spec.parent == (c if keeps_parent else None)
    d.add("e", parent=sized_spec("d").group)
    d.add("d", parent=GroupId(b"x"))
    assert d.get_group("d").spec.parent == b"x"


@pytest.mark.parametrize(
    ("children", "replicas", "shared"), [(3, (), False), (4, (), True), (4, (N2,), False)]
)
def test_fourth_child_marks_a_single_copy_prefix_as_shared(
    children: int, replicas: Any, shared: bool
) -> None:
    d = StagedDirectory()
    parent = d.add("p", N1, *replicas)
    for name in "xyz"[: children - 1]:
        d.add(name, parent=parent)
    d.context()
    d.execute(Create(make_spec("a", parent=parent)))
    assert (list(d.state.shared_prefixes), d.state.alarm_at == NOW) == ([parent] * shared, shared)


@pytest.mark.parametrize("wait", [False, True])
@pytest.mark.parametrize(
    ("more", "node"),
    [
        ({}, N1),
        ({"beside": "p"}, N3),
        ({"parent": "p", "beside": "q"}, N3),
        ({"parent": "p", "node": N2}, N2),
        ({"host": "h"}, N3),
        ({"avoid": N1}, N2),
        ({"avoid": N1, "unreachable": (N2,)}, N3),
        ({"node": N2, "unreachable": (N1, N2, N3)}, N2),
    ],
)
def test_put_is_placed_by_its_hints(more: dict[str, Any], node: NodeName, wait: bool) -> None:
    d = StagedDirectory(N1, N2, N3)
    d.add("q", N2)
    d.add("p", N3, slots=2)
    d.change_node(N3, host="h")
    hints = {name: d.ids.get(value, value) for name, value in more.items()}
    spec = make_spec("a", parent=hints.pop("parent", None))
    assert d.execute(Create(spec, wait=wait, **hints)).node == node


def test_started_put_returns_its_ticket_and_throttled_put_is_counted() -> None:
    d = StagedDirectory(capacity=2)
    d.state.tenants["t"] = TenantLimits("t", write_bytes_per_s=BLOCK)
    d.create("a")
    assert (d.state.tickets, d.state.throttled) == ({}, {})
    assert summarize(d.execute(Create(sized_spec("b")))) == ("NoSpace", "tenant_limit", 900)
    assert summarize(d.execute(Create(sized_spec("c", 3)))) == ("TooLarge", "group_slots", 0)
    assert d.state.throttled == {"t": 2}


def test_refused_put_requests_eviction_at_its_preferred_node_first() -> None:
    d = StagedDirectory(capacity=2)
    d.add("x")
    d.add("y", N2, slots=2)
    assert summarize(d.execute(Create(sized_spec("a", 2), N2))) == ("NoSpace", "has_room", 20)
    assert d.state.pressure == {(N2, N1): 2}


def admit(d: StagedDirectory, *items: Any, tenant: str = "", **config: Any) -> Any:
    """Return the nodes that admission chooses for a batch, or None if it defers the batch."""
    placed = admission.place_or_defer_puts(
        d.context(tenant, **config), d.next_command(Batch(items))
    )
    return placed and [getattr(item, "node", None) for item in placed.body.items]


def waiting(name: str, slots: int = 1, node: NodeName = ANY, **spec: Any) -> Create:
    return Create(sized_spec(name, slots, **spec), node, wait=True)


def test_only_puts_that_will_reserve_space_are_placed() -> None:
    d = StagedDirectory(N1)
    old = d.add("a")
    d.create("w")
    d.execute(Evict(d.add("e")))
    d.state.tenants["u"] = TenantLimits("u", write_bytes_per_s=1)
    d.state.paced["u"] = 10**15
    skipped = (
        waiting("a"),
        waiting("w"),
        waiting("b"),
        waiting("c", 0),
        waiting("d", tenant="u"),
        Create(sized_spec("f")),
    )
    assert admit(d, Ref(old), waiting("b"), waiting("e"), *skipped) == [None, N1, N1, *[ANY] * 6]
    assert (d.state.claimed, d.state.deferred, d.state.alarm_at) == ({}, {}, NO_ALARM)
    assert admit(d, waiting("b"), batch_items=1) == [N1]
    assert admit(d, waiting("b"), waiting("c")) == [ANY, ANY]


def test_batch_keeps_a_chain_together_and_spreads_the_rest() -> None:
    d = StagedDirectory()
    assert admit(d, waiting("a", 5, N2), waiting("b", parent=A.group), waiting("c")) == [N2, N2, N1]
    assert admit(d, *map(waiting, "abc"), placement="round_robin") == [N1, N2, N1]


def test_deferred_batch_claims_space_and_protects_its_parents() -> None:
    d = StagedDirectory(N1, capacity=4, high=1_000)
    d.fill("pxyz")
    parent = d.ids["p"]
    items = waiting("a", 2, parent=parent), waiting("b", parent=A.group)
    assert admit(d, *items, tenant="t") is None
    command = d.next_command(Batch(tuple(evolve(item, node=N1) for item in items)))
    deferral = DeferredCommands((command,), ((N1, 3),), "t", NOW + 200, (parent,))
    assert (d.state.deferred, d.evicted()) == ({d.session: deferral}, "xyz")
    assert (d.state.claimed, d.state.extending, d.get_counter("puts_deferred")) == (
        {N1: 3},
        {parent: 1},
        2,
    )
    ctx = d.context()
    ctx.now += 200
    assert list(admission.pop_resumable_commands(ctx)) == [deferral]
    assert (d.state.claimed, d.state.extending, d.state.unranked) == ({}, {}, {parent: None})


@pytest.mark.parametrize(("slots", "nodes", "alarm"), [(1, [N1], NO_ALARM), (2, None, NOW + 200)])
def test_put_waits_only_if_it_needs_the_space_being_freed(
    slots: int, nodes: Any, alarm: int
) -> None:
    d = StagedDirectory(N1, capacity=2, high=1_000)
    d.execute(Evict(d.add("x")))
    assert (admit(d, waiting("a", slots)), d.state.alarm_at) == (nodes, alarm)


@pytest.mark.parametrize(
    ("quota", "records", "sizes", "nodes", "evicted"),
    [
        (6, 9, (1, 2), [N1, N1], ""),
        (5, 9, (1, 2), [N1, N1], "x"),
        (9, 5, (1, 1), [N1, N1], ""),
        (9, 4, (1, 1, 1), [N1] * 3, "xy"),
        (3, 9, (3, 1), [N1, ANY], "xyz"),
        (3, 9, (4,), [ANY], ""),
        (2, 9, (1,), [ANY], ""),
    ],
)
def test_batch_books_its_tenants_quota(
    quota: int, records: int, sizes: tuple[int, ...], nodes: list[NodeName], evicted: str
) -> None:
    d = StagedDirectory(N1, high=1_000)
    d.fill("xyz")
    d.state.tenants["t"] = TenantLimits("t", quota_bytes=quota * BLOCK, records=records)
    assert (admit(d, *map(waiting, "abc", sizes)), d.evicted()) == (nodes, evicted)


@pytest.mark.parametrize(
    ("held", "node", "reason"), [(False, N2, Reason.EVICTED), (True, ANY, Reason.NONE)]
)
def test_put_replaces_an_unheld_group_on_a_failing_disk(
    held: bool, node: NodeName, reason: Reason
) -> None:
    d = StagedDirectory()
    d.add("a")
    if held:
        d.pin("a")
    d.change_copy("a", 0, tier=Tier.SSD)
    d.fail(N1, Part.DISK, unreadable=True)
    assert (admit(d, waiting("a")), d.get_group("a").reason) == ([node], reason)


def test_put_that_exceeds_its_quota_keeps_the_group_on_a_failing_disk() -> None:
    d = StagedDirectory()
    d.add("a")
    d.change_copy("a", 0, tier=Tier.SSD)
    d.fail(N1, Part.DISK, unreadable=True)
    d.state.tenants["t"] = TenantLimits("t", quota_bytes=BLOCK)
    assert (admit(d, waiting("a")), d.get_group("a").reason) == ([ANY], Reason.NONE)


def test_queue_is_ordered_drops_duplicates_and_takes_cancellations() -> None:
    d = StagedDirectory()
    first, second, third = [d.next_command(Ref(A.group), sequence=number) for number in (1, 2, 3)]
    d.state.deferred[d.session] = DeferredCommands((first,), (), "", NOW, ())
    ctx = d.context()
    for command in (third, second, evolve(first, body=Evict(A.group))):
        admission.enqueue_behind_deferred_command(ctx, command)
    assert (d.state.deferred[d.session].commands, d.state.alarm_at) == (
        (first, second, third),
        NO_ALARM,
    )
    cancel = evolve(second, body=Cancel())
    admission.enqueue_behind_deferred_command(ctx, cancel)
    assert (d.state.deferred[d.session].commands, d.state.alarm_at) == ((first, cancel, third), NOW)


@pytest.mark.parametrize(
    ("due", "body", "is_open", "resumes"),
    [
        (NOW + 1, Ref(A.group), True, False),
        (NOW, Ref(A.group), True, True),
        (NOW + 1, Cancel(), True, True),
        (NOW + 1, Ref(A.group), False, True),
    ],
)
def test_wait_for_space_ends(due: int, body: Any, is_open: bool, resumes: bool) -> None:
    d = StagedDirectory(capacity=2)
    d.execute(Evict(d.add("x")))
    full = DeferredCommands((d.next_command(body),), ((N1, 2), (N2, 9)), "", due, ())
    fitting = DeferredCommands((d.next_command(Ref(A.group)),), ((N1, 1),), "", NOW + 1, ())
    d.state.deferred = {d.session if is_open else SessionId(99): full, d.open_session(): fitting}
    assert list(admission.pop_resumable_commands(d.context())) == [full] * resumes + [fitting]
    assert list(d.state.slow_to_free) == [N1] * (due == NOW)
