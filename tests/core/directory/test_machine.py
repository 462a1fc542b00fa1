"""What the directory does around each event: clocks, alarms, checks and the work of a tick."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import effects, orders
from pinfold.core.answers import Answered, CommandCancelled
from pinfold.core.commands import Batch, Cancel, Create, Evict, OpenSession, Status
from pinfold.core.directory import Directory, invariants, machine, timers
from pinfold.core.directory.handlers import membership
from pinfold.core.directory.policy.ranking import EXPIRY
from pinfold.core.directory.state import (
    SELF_KEY,
    DeferredCommands,
    DirectoryConfig,
    HotGroup,
    Mark,
    Meta,
    OrderedScan,
    StoreSpec,
    Waiter,
)
from pinfold.core.errors import InvariantViolation, WorldError
from pinfold.core.events import ForTenant
from pinfold.core.ids import FREEING, NO_COPY, RETIRING, GroupId, NodeName, Reason, SessionId
from pinfold.core.reports import Part
from tests.support.bare_directory import NOW, add_node, make_context
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE
from tests.support.staged_directory import StagedDirectory, sized_spec, summarize

G = GroupId(b"g")
QUERY = Status(CLIENT, "q")


@pytest.mark.parametrize(("shard", "shards"), [(-1, 1), (1, 1), (0, 4_097)])
def test_shard_out_of_range_is_rejected(shard: int, shards: int) -> None:
    with pytest.raises(ValueError, match="numbered from 0"):
        Directory.blank("s", shard, shards)


def test_blank_store_starts_at_time_one() -> None:
    assert Directory.blank("s").meta == Meta("s", 0, 1, 0, 0, 1)
    assert Directory.blank("s", 4_095, 4_096).meta == Meta("s", 4_095, 4_096, 0, 0, 1)


def test_damaged_store_and_unknown_event_are_rejected() -> None:
    state = Directory.blank("s")
    orphan = Answered(0, 1, SessionId(1), 1, CommandCancelled(1))
    with pytest.raises(WorldError, match="no meta record"):
        Directory.load({})
    with pytest.raises(WorldError, match="unknown session 1"):
        Directory.load(
            {effects.META: {effects.META: state.meta}, effects.ANSWERS: {(1, 1): orphan}}
        )
    with pytest.raises(TypeError, match="cannot handle Cancel"):
        Directory(DirectoryConfig(), state).step(Cancel(), 0)


def test_start_claims_the_next_term_and_keeps_the_first_cluster_id() -> None:
    directory = Directory(DirectoryConfig(), Directory.blank("s", 1, 2))
    ready = directory.start(7, 4, "c")
    meta = Meta("s", 1, 2, 5, 0, 1)
    assert ready.persist == (
        (effects.MARKS, SELF_KEY, Mark("c")),
        (effects.META, effects.META, meta),
    )
    assert (ready.alarm, directory.state.alarm_at, directory.state.started_at) == (7, 1, 1)
    assert directory.start(8, 2, "d").persist == (
        (effects.META, effects.META, evolve(meta, term=6)),
    )
    directory.step(QUERY, 10)
    assert directory.state.meta.clock_ms == 3


def test_restore_continues_beyond_the_bound_and_persists_it_last() -> None:
    directory = Directory(DirectoryConfig(), Directory.blank("s", 1, 2))
    ready = directory.restore(7, 500, cluster="c")
    meta = directory.state.meta
    assert (evolve(meta, revision=0), meta.revision >= 500) == (Meta("s", 1, 2, 501, 0, 1), True)
    assert (ready.persist[-1], ready.alarm) == ((effects.META, effects.META, meta), 7)
    assert (directory.state.cluster, SELF_KEY in directory.state.restored) == ("c", True)


def test_start_finds_shrunk_locations_and_broken_chains() -> None:
    d = StagedDirectory(N1, N2, N3, stores=9)
    d.add("a", slots=2, parent=G)
    d.add("b", N2, slots=2, parent=d.ids["a"])
    d.change_node(N1, capacity=1)
    d.change_node(N2, capacity=2)
    d.change_node(N3, capacity=0, alive=False)
    d.state.used[STORE] = 10
    d.state.links = {}
    d.state.chain_checks = {}
    d.directory.start(0)
    assert (list(d.state.shrunk), list(d.state.links)) == ([N1, STORE], [N1, N2])
    assert d.state.chain_checks == {d.ids["a"]: False}


def test_clock_of_a_loaded_state_starts_with_its_first_step() -> None:
    directory = Directory(DirectoryConfig(), Directory.blank("s"))
    clocks = []
    for now in (500, 501, 400, 501, 503, 9_000):
        directory.step(QUERY, now)
        clocks.append(directory.state.meta.clock_ms)
    assert clocks == [1, 2, 2, 2, 4, 1_004]


@pytest.mark.parametrize(("delay_ms", "alarm"), [(-5, 0), (0, 0), (1, 1), (1_001, 1_000)])
def test_alarm_is_between_now_and_the_longest_step(delay_ms: int, alarm: int) -> None:
    d = StagedDirectory()
    d.state.alarm_at = NOW + delay_ms
    assert d.step(QUERY).alarm == alarm


@pytest.mark.parametrize(
    ("every", "checks", "failing_step"), [(1, True, 1), (3, True, 3), (0, True, 0), (1, False, 0)]
)
def test_whole_state_is_checked_periodically(every: int, checks: bool, failing_step: int) -> None:
    d = StagedDirectory()
    d.add("a")
    d.state.used[N1] += 1
    directory = Directory(evolve(d.config, checks=checks, check_all_every=every), d.state)
    for step in range(1, 5):
        if failing_step and step % failing_step == 0:
            with pytest.raises(InvariantViolation, match="CAP-1"):
                directory.step(QUERY, 0)
        else:
            assert len(directory.step(QUERY, 0).reply) == 1


def test_each_changed_record_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    d = StagedDirectory(checks=True)
    groups = [d.add("a"), d.add("b")]
    checked = []
    monkeypatch.setattr(invariants, "check_group", lambda _, group: checked.append(group))
    d.state.futile_visits[N1] = 1
    d.step(QUERY)
    assert (checked, d.state.futile_visits) == ([], {N1: 1})
    d.execute(Batch(tuple(map(Evict, groups))))
    assert (checked, d.state.futile_visits) == (groups, {})


@pytest.mark.parametrize(("outdated", "remaining"), [(6, 6), (7, 0)])
def test_ranks_are_refreshed_after_two_batches(outdated: int, remaining: int) -> None:
    d = StagedDirectory(housekeeping_items=3)
    d.state.unranked = dict.fromkeys(GroupId(bytes([index])) for index in range(outdated))
    d.step(QUERY)
    assert len(d.state.unranked) == remaining


def test_large_tables_are_split_every_1024_revisions(monkeypatch: pytest.MonkeyPatch) -> None:
    d = StagedDirectory()
    splits = []
    monkeypatch.setattr(machine, "split_large_tables", splits.append)
    for revision in (511, 1_022, 1_023, 1_024):
        d.state.meta = evolve(d.state.meta, revision=revision)
        d.open_session()
        assert len(splits) == (revision >= 1_023)


def test_refusals_are_counted_by_reason() -> None:
    d = StagedDirectory(batch_items=2)
    revision = d.state.meta.revision
    d.context()
    batch = d.execute(Batch((Evict(G), Evict(G))))
    assert [each.revision for each in (batch, *batch.items)] == [revision] * 3
    assert d.state.counters == {"refused_UnknownGroup": 2}
    too_large = d.execute(Batch((Cancel(),) * 3))
    assert (summarize(too_large), too_large.revision) == (("TooLarge", "batch_items", 0), revision)


def test_only_named_sessions_get_the_tenants_prefix() -> None:
    d = StagedDirectory()
    for token, name in (("1", ""), ("2", "n")):
        d.step(ForTenant("t", OpenSession(CLIENT, token, name)))
    assert [session.name for session in d.state.sessions.values()] == ["", "", "t/n"]


def test_only_commands_behind_a_resumed_one_may_wait_again() -> None:
    d = StagedDirectory(capacity=1, high=1_000)
    d.add("x")
    d.add("y", N2)
    first, second = [
        d.next_command(Create(sized_spec(name), node, wait=True), sequence=number, low=1)
        for name, node, number in (("a", N1, 3), ("b", N2, 4))
    ]
    assert d.step(first).reply == d.step(second).reply == ()
    assert d.step(evolve(first, sequence=2)).reply[0].message.sequence == 2
    d.state.deferred[d.session] = evolve(d.state.deferred[d.session], due=NOW, tenant="t")
    assert d.step(QUERY).reply[1:] == ()
    ctx = d.context()
    machine._resume_deferred_commands(ctx)
    assert [summarize(reply.message.answer) for reply in ctx.reply] == [("NoSpace", "has_room", 20)]
    assert (d.state.deferred[d.session].commands, ctx.tenant) == ((second,), "")


WAITER = Waiter(CLIENT, "q", "gone", G, NO_COPY, N1, NOW + 7)
HOT = {G: HotGroup(0, 0, 0)}
AT_ONCE = (
    "ending quota_pressure pressure chain_checks evicting_to_low orphaned_owners expiring_nodes "
    "comparing"
)


@pytest.mark.parametrize(
    ("work", "delay_ms"),
    [
        ({}, 5_000),
        ({"session_due": {}}, 1_000),
        ({"node_due": {N1: NOW + 7}}, 7),
        ({"timed": {NOW + 7: {}}}, 7),
        ({"waiters": {1: WAITER}}, 7),
        ({"deferred": {1: DeferredCommands((), (), "", NOW + 7, ())}}, 7),
        ({"eviction_order": {EXPIRY: [[(NOW + 7, 1, G)]]}}, 7),
        *[({name: {G: 1}}, 20) for name in ("shared_prefixes", "unsaved", "balancing")],
        ({"repair_after": G}, 20),
        ({"hot": HOT}, 9),
        ({"hot": HOT, "balancing": {G: 1}}, 20),
        ({"purge_passes": {"p": (b"", False)}}, 300),
        ({"purge_passes": {"p": (b"", False), "q": (G, False)}}, 0),
        *[({name: {G: True}}, 0) for name in AT_ONCE.split()],
        ({"evicting_to_low": {N1: False}}, 5_000),
        ({"recounting": b""}, 0),
        ({"eviction_blocked": True}, 1_000),
        ({"under_replicated": [[G]]}, 300),
        ({"repairing": {G: NO_COPY}}, 300),
        ({"copies_at": {N1: {NO_COPY: G}}}, 5_000),
        ({"copies_at": {N2: {NO_COPY: G}}}, 0),
        ({"copies_at": {N2: {NO_COPY: G}}, "futile_visits": {N2: 1}}, 300),
    ],
)
def test_next_tick_is_at_the_earliest_work(work: dict[str, Any], delay_ms: int) -> None:
    ctx = make_context()
    add_node(ctx, N1)
    add_node(ctx, N2, draining=True)
    times = {"session_due": {1: NOW + 5_000}, "repair_at": NOW + 300, "balance_at": NOW + 9}
    ctx.state = evolve(ctx.state, **times | work)
    assert timers.next_tick_time(ctx) == NOW + delay_ms


def test_stores_and_forgotten_nodes_need_ticks() -> None:
    ctx = make_context(stores=(StoreSpec(STORE, 1),))
    ctx.state.repair_at = NOW + 300
    assert timers.next_tick_time(ctx) == NOW + 300
    add_node(ctx, N1, draining=True, boot=membership.FORGOTTEN)
    assert timers.next_tick_time(ctx) == NOW


@pytest.mark.parametrize("is_due", [False, True])
def test_repair_pass_resets_backoffs(is_due: bool) -> None:
    ctx = make_context()
    state = ctx.state
    state.repair_at = NOW + (not is_due)
    state.futile_visits = {N1: 1}
    state.slow_to_free = {N1: None}
    state.over_quota = {"t": 0}
    state.tickets = {("t", G): 0}
    state.sought = {G: None}
    timers.on_tick(ctx)
    tables = state.futile_visits, state.slow_to_free, state.over_quota, state.tickets, state.sought
    assert list(map(len, tables)) == [int(not is_due)] * 5
    assert state.repair_at == NOW + (1_000 if is_due else 1)


def test_repair_pass_retries_tenants_above_their_quota() -> None:
    d = StagedDirectory(high=1_000)
    d.fill("ab")
    ctx = d.context(quotas=(("t", 1),))
    d.state.over_quota = {"t": 0}
    timers.on_tick(ctx)
    assert d.evicted() == "a"


def test_leases_expire_at_their_deadline_and_holds_are_counted() -> None:
    d = StagedDirectory(housekeeping_items=1)
    d.add("a")
    idle = d.open_session()
    later = d.open_session()
    for _ in range(3):
        d.pin("a")
    ctx = d.context()
    state = d.state
    state.session_due = {d.session: NOW, idle: NOW, later: NOW + 1}
    state.node_due = {N1: NOW + 1, N2: NOW}
    timers.on_tick(ctx)
    assert (list(state.sessions), state.holding, d.get_counter("holds_expired")) == (
        [later],
        {d.session: 1},
        3,
    )
    assert [node.alive for node in state.nodes.values()] == [True, False]


@pytest.mark.parametrize(
    ("batch", "late_ms", "aborted"), [(9, 0, "b"), (9, 2, "abc"), (2, 2, "bc")]
)
def test_earliest_deadlines_expire_first(batch: int, late_ms: int, aborted: str) -> None:
    d = StagedDirectory(housekeeping_items=batch)
    d.fill("abc")
    for name, deadline_ms in zip("abc", (3, 1, 2), strict=True):
        d.start_move(name, deadline_ms=deadline_ms)
    ctx = d.context()
    ctx.now += 1 + late_ms
    timers._expire_due_copies(ctx)
    assert "".join(name for name in "abc" if name not in d.incoming()) == aborted
    assert d.get_counter("moves_aborted_deadline") == len(aborted)


@pytest.mark.parametrize(
    ("situation", "roles"),
    [
        ("", [FREEING]),
        ("early", [RETIRING]),
        ("expiring", [RETIRING]),
        ("pinned", [RETIRING]),
        ("absent", []),
    ],
)
def test_old_copy_is_freed_when_nothing_needs_it(situation: str, roles: list[Any]) -> None:
    d = StagedDirectory()
    a = d.add("a")
    if situation == "pinned":
        d.pin("a")
    d.move_and_commit("a", allow_pinned=True)
    d.change_copy("a", 0, absent=situation == "absent")
    ctx = d.context()
    ctx.now += 499 if situation == "early" else 500
    d.state.expiring_nodes = {N3: NO_COPY} if situation == "expiring" else {}
    for copy in d.state.copies[a]:
        timers._expire_copy(ctx, copy.id, a)
    assert [copy.role for copy in d.state.copies[a] if copy.node == N1] == roles
    assert d.evicted() == ""


def test_old_copy_outlives_an_owner_that_expires_in_the_same_tick() -> None:
    d = StagedDirectory()
    a = d.add("a")
    d.move_and_commit("a")
    d.change_copy("a", 1, absent=True, due=NOW + 500)
    d.change_copy("a", 0, due=NOW + 500)
    ctx = d.context()
    ctx.now += 500
    timers._expire_due_copies(ctx)
    assert ([copy.node for copy in d.state.copies[a]], d.evicted()) == ([N1], "")


def test_deferred_evictions_run_in_batches() -> None:
    d = StagedDirectory(housekeeping_items=2)
    for name in "abc":
        d.add(name)
        d.change_group(name, leaving=True)
    timers._finish_evictions(d.context())
    assert (d.evicted(), d.state.counters) == ("ab", {"evictions_asked": 2})
    assert d.get_group("a").reason is Reason.EVICTED


def test_store_deletions_are_resent_in_rotation_and_scans_when_due() -> None:
    d = StagedDirectory(stores=9, housekeeping_items=2)
    copies = []
    for name in "abc":
        group = d.add(name)
        copies.append(d.move_and_commit(name, STORE))
        d.execute(Evict(group))
    a, b, c = [orders.FreeObject(copy, STORE) for copy in copies]
    stores = StoreSpec(NodeName("unreached"), 1), *d.config.stores
    for due, sent in ((NOW + 1, [a, b]), (NOW, [c, a, orders.Scan(STORE, (), False, 1)])):
        d.state.scans[STORE] = OrderedScan(N1, 1, 1, due)
        ctx = d.context(stores=stores)
        timers._send_due_store_deletions_and_scans(ctx)
        assert [send.message.body for send in ctx.send] == sent
    assert [(name, scan.due) for name, scan in d.state.scans.items()] == [(STORE, NOW + 10_000)]


def test_sought_group_is_lost_once_its_store_is_unreachable_for_long() -> None:
    d = StagedDirectory(N1, stores=9, unreadable_limit_ms=5)
    for name in "ab":
        d.add(name)
        d.move_and_commit(name, STORE)
        d.report_copy_lost(d.state.copies[d.ids[name]][0].id)
    local = d.add("c")
    ctx = d.context()
    state = d.state
    timers._track_unreachable_stores(ctx)
    assert state.unreachable_stores == {}
    d.fail(N1, Part.STORE, STORE, unreadable=True)
    for elapsed, lost in ((0, ""), (4, ""), (5, "a")):
        ctx.now = NOW + elapsed
        state.sought = dict.fromkeys([G, local, d.ids["a"]])
        timers._track_unreachable_stores(ctx)
        assert (state.unreachable_stores, d.evicted(), state.sought) == ({STORE: NOW}, lost, {})
    d.change_node(N1, alive=False)
    timers._track_unreachable_stores(ctx)
    assert state.unreachable_stores == {}


def test_only_dead_nodes_without_copies_are_forgotten() -> None:
    d = StagedDirectory(N1, N2, N3, stores=1, node_forget_ms=5)
    d.add("a", N2)
    for name in (N2, N3):
        d.change_node(name, alive=False)
    ctx = d.context()
    state = d.state
    state.marks = dict.fromkeys([SELF_KEY, STORE, "marked"], Mark("c"))
    state.idle = {N1: 0, N2: 0, "marked": NOW - 1}
    for elapsed, names in (
        (0, [N1, N2, N3, "", STORE, "marked"]),
        (4, [N1, N2, N3, "", STORE]),
        (5, [N1, N2, "", STORE]),
    ):
        ctx.now = NOW + elapsed
        timers._remove_idle_nodes(ctx)
        assert [*state.nodes, *state.marks] == names
    assert not {N1, N2} & set(state.idle)


def test_group_is_lost_when_its_absent_owner_expires() -> None:
    d = StagedDirectory()
    d.add("a")
    d.change_copy("a", 0, absent=True, due=NOW)
    timers._expire_due_copies(d.context())
    assert (d.evicted(), d.get_group("a").reason) == ("a", Reason.LOST)
