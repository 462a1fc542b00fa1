"""Capacity, health, migration and ledger functions against hand calculations."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import orders
from pinfold.core.answers import (
    EvictAccepted,
    MoveAccepted,
    MoveCancelled,
    ReplicaAccepted,
    ReplicaDropped,
)
from pinfold.core.commands import CancelMove, DropReplica, Evict, Move, Replicate
from pinfold.core.directory.records import capacity, health, indexes, ledger, migration, replicas
from pinfold.core.directory.state import (
    SELF_KEY,
    NodeLink,
    OrderedScan,
    PendingWork,
    Restored,
    ScanProgress,
    StoreSpec,
)
from pinfold.core.errors import Refusal
from pinfold.core.ids import (
    NO_COPY,
    REPLICA,
    RETIRING,
    Cause,
    CopyId,
    GroupId,
    NodeName,
    Peer,
    Reason,
    Tier,
)
from pinfold.core.reports import Condition, Part, Symptom, TierFill
from tests.support.bare_directory import NO_ALARM, NOW, add_node, make_context
from tests.support.directory_harness import (
    BLOCK,
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    make_inventory_entry,
)
from tests.support.staged_directory import N4, StagedDirectory, summarize

ANY = NodeName("")
S2 = NodeName("s2")
G = GroupId(b"g")
GONE = CopyId(0, 999, 0)


@pytest.mark.parametrize("field", ["capacity", "used", "quarantined", "short", "overhead"])
def test_each_reported_count_is_bounded(field: str) -> None:
    fine = TierFill(Tier.DRAM, 1)
    fills = [(fine, evolve(fine, **{field: count})) for count in (-1, 0, 2**40, 2**40 + 1)]
    assert list(map(capacity.are_reported_slot_counts_valid, fills)) == [False, True, True, False]


@pytest.mark.parametrize(
    ("copies_max", "short", "slots", "limit"),
    [
        (0, 1, 0, 99),
        (0, 101, 0, 0),
        (7, 0, 0, 100),
        (6, 0, 0, 19),
        (6, 0, 4, 22),
        (6, 0, 31, 100),
        (3, 0, 9, 10),
    ],
)
def test_copy_limit_counts_once_half_is_used(
    copies_max: int, short: int, slots: int, limit: int
) -> None:
    """Three copies use 10 slots, so a further one is assumed to need 3."""
    ctx = make_context(
        stores=(StoreSpec(S2, 1), StoreSpec(STORE, 100 - short)), scan_objects_max=copies_max
    )
    add_node(ctx, N1, copies_max=copies_max)
    ctx.state.links[N1] = NodeLink(tiers=(TierFill(Tier.DRAM, 100, short=short),))
    for location in (N1, STORE):
        ctx.state.used[location] = 10
        ctx.state.copies_at[location] = dict.fromkeys(range(3))
        assert capacity.effective_capacity(ctx, location, slots) == limit
    assert capacity.effective_capacity(ctx, N2) == 0


@pytest.mark.parametrize(("part", "shortfall", "above"), [(Part.DISK, 7, 22), (Part.STORE, 9, 29)])
def test_failing_store_discounts_space_that_is_being_freed(
    part: Part, shortfall: int, above: int
) -> None:
    d = StagedDirectory(high=805)
    state = d.state
    state.used[N1] = 90
    state.claimed[N1] = 8
    state.leaving[N1] = 10
    state.freeing[N1] = 5
    state.stuck_freeing[N1] = 2
    d.fail(N1, part)
    assert capacity.compute_slot_shortfall(d.context(), N1, 14) == shortfall
    assert capacity.slots_above_watermark(d.context(), N1, 14) == above
    d.fail(N2, part)
    assert capacity.compute_slot_shortfall(d.context(), N2, 14) == -86
    assert capacity.slots_above_watermark(d.context(), N2, 14) == -66


@pytest.mark.parametrize(
    ("slots", "location", "largest"),
    [(5, N1, 0), (6, N1, 5), (7, ANY, 0), (8, ANY, 7), (8, N2, 7), (8, STORE, 0)],
)
def test_group_must_fit_on_an_empty_node(slots: int, location: NodeName, largest: int) -> None:
    ctx = make_context()
    add_node(ctx, N1, group_slots=5)
    add_node(ctx, N2, capacity=7)
    refusal: Any = capacity.check_group_size(ctx, slots, location)
    assert summarize(refusal) == (("TooLarge", "group_slots", 0) if largest else None)
    assert (
        not largest
        or f"at most {largest * BLOCK} bytes, and this one has {slots * BLOCK}:" in refusal.detail
    )


@pytest.mark.parametrize(
    ("config", "marks"),
    [
        ({}, (900, 850)),
        ({"high": 800, "low": 700}, (800, 700)),
        ({"spill": False}, (990, 985)),
        ({"stores": (StoreSpec(STORE, 1, overflow=False), StoreSpec(S2, 1))}, (990, 985)),
    ],
)
def test_spilling_node_has_lower_watermarks(config: dict[str, Any], marks: tuple[int, int]) -> None:
    ctx = StagedDirectory(stores=1, spill=True).context(**config)
    assert capacity.watermarks_of(ctx, N1) == marks
    assert capacity.watermarks_of(ctx, STORE) == (ctx.config.high, ctx.config.low)


@pytest.mark.parametrize(
    ("before", "took_ms", "moves_max", "after"),
    [
        (None, 999, 1, 5),
        (None, 1_000, 1, 4),
        (16, 2_000, 1, 16),
        (17, 2_001, 1, 14),
        (2, 2_001, 1, 2),
        (50, 0, 1, 33),
        (50, 0, 40, 41),
    ],
)
def test_transfer_window_adapts_to_latency(
    before: int | None, took_ms: int, moves_max: int, after: int
) -> None:
    ctx = make_context(spill_moves_max=moves_max)
    ctx.state.transfer_windows = {} if before is None else {N1: before}
    capacity.adapt_transfer_window(ctx, N1, took_ms)
    assert ctx.state.transfer_windows == {N1: after}


def test_candidates_are_ordered_by_preference_fill_and_name() -> None:
    d = StagedDirectory(N4, N3, N2, N1, capacity=2_000)
    d.change_node(N4, capacity=4_000)
    d.state.used = {N1: 2, N2: 1, N4: 3}
    assert capacity.list_candidate_nodes(d.context(), 1, ANY) == (N2, N3, N4, N1)
    assert capacity.list_candidate_nodes(d.context(), 1, N1) == (N1, N2, N3, N4)
    assert capacity.list_candidate_nodes(d.context(), 2_001, N1) == (N4,)


def test_only_lack_of_space_requests_eviction() -> None:
    ctx = make_context()
    state = ctx.state
    full = Refusal("NoSpace")
    other = Refusal("Pinned")
    assert [capacity.request_eviction(ctx, other, 3, nodes) for nodes in ((), (N1,))] == [other] * 2
    assert "no node" in capacity.request_eviction(ctx, full, 3, ()).detail
    assert (state.counters, state.pressure, state.alarm_at) == ({"room_in_vain": 1}, {}, NO_ALARM)
    assert [capacity.request_eviction(ctx, full, slots, (N1,)) for slots in (3, 2)] == [full] * 2
    assert (state.pressure, state.alarm_at) == ({(N1,): 3}, NOW)


@pytest.mark.parametrize(
    ("groups", "evicts", "full"),
    [(7, False, False), (8, True, False), (9, True, False), (10, True, True)],
)
def test_record_eviction_starts_at_the_high_watermark(
    groups: int, evicts: bool, full: bool
) -> None:
    ctx = make_context(groups_max=10, high=800)
    ctx.state.groups = dict.fromkeys(range(groups))
    assert capacity.is_at_group_limit(ctx) is full
    assert (ctx.state.pressure, ctx.state.alarm_at) == (
        ({(): 0}, NOW) if evicts else ({}, NO_ALARM)
    )


@pytest.mark.parametrize(
    ("nodes", "avoided"),
    [
        ("DD..", "12"),
        ("DDD.", ""),
        ("III.", "123"),
        ("IIII", ""),
        ("DDLL", "12"),
        ("LLD.", "3"),
        ("IDLL", "12"),
        ("DD.x", ""),
        ("DD.u", ""),
        (".P.S", ""),
    ],
)
def test_node_is_avoided_if_enough_others_are_healthier(nodes: str, avoided: str) -> None:
    """A capital is the initial of a failing part, x is a draining node and u is not ready."""
    d = StagedDirectory(N1, N2, N3, N4)
    parts = {part.name[0]: part for part in Part}
    for name, letter in zip(d.state.nodes, nodes, strict=True):
        d.change_node(name, draining=letter == "x")
        d.change_link(name, ready=letter != "u")
        if letter in parts:
            d.fail(name, parts[letter])
    assert (
        "".join(name[1] for name in d.state.nodes if health.is_node_avoided(d.state, name))
        == avoided
    )


def test_symptoms_decide_what_can_be_read_and_shown() -> None:
    d = StagedDirectory(N1, N2, N3, stores=1)
    state = d.state
    d.fail(N1, Part.DISK, unreadable=True)
    d.fail(N1, Part.PEER, "node/n2")
    d.fail(N1, Part.PEER, "node/n3")
    d.fail(N2, Part.STORE, STORE, unreadable=True)
    d.change_node(N3, alive=False)
    reads = (
        (N1, Tier.DRAM),
        (N1, Tier.SSD),
        (N2, Tier.SSD),
        (STORE, Tier.REMOTE_SSD),
        (S2, Tier.REMOTE_SSD),
    )
    assert [health.can_load(state, *read) for read in reads] == [True, False, True, True, False]
    assert [health.list_nodes_unable_to_reach_source(state, each) for each in (N1, N2, STORE)] == [
        (),
        (N1,),
        (N2,),
    ]
    assert health.list_partial_failures(state, N1) == (
        Symptom(Part.DISK, "", "fails", True),
        Symptom(Part.PEER, N2, "gets no response from node n2"),
    )
    d.change_node(N1, stores=())
    assert not health.can_load(state, STORE, Tier.REMOTE_SSD)


def test_each_invalid_transfer_has_its_refusal() -> None:
    d = StagedDirectory(N1, N2, N3, stores=9)
    a = d.add("a", slots=2)
    moving = d.add("m")
    orphan = d.add("o")
    d.start_move("m")
    move = d.start_move("o")
    d.report_copy_lost(d.state.copies[orphan][0].id)
    d.change_node(N1, stores=())
    d.change_node(N2, group_slots=1)
    d.change_node(N3, draining=True)
    unknown = Move(G, N1), CancelMove(G, GONE), Replicate(G, N1), DropReplica(G, GONE), Evict(G)
    for body, *expected in [
        *[(body, "UnknownGroup", "known", 0, "") for body in unknown],
        (Move(a, ANY), "NodeNotReady", "usable", 20, ""),
        (Move(a, N3), "NodeNotReady", "usable", 20, ""),
        (Move(a, N4), "UnknownNode", "known_target", 0, ""),
        (Move(a, N2), "TooLarge", "group_slots", 0, ""),
        (Move(a, STORE), "UnknownNode", "reaches_store", 0, ""),
        (Replicate(a, STORE), "UnknownNode", "reaches_store", 0, ""),
        (Replicate(a, ANY), "NodeNotReady", "usable", 20, ""),
        (CancelMove(a, NO_COPY), "StaleMove", "is_target", 0, "LOCAL/ENDED"),
        (CancelMove(moving, GONE), "StaleMove", "is_target", 0, "MIGRATING_OUT/ENDED"),
        (CancelMove(orphan, move), "Unreadable", "authority_present", 0, "MIGRATING_OUT/ENDED"),
        (DropReplica(a, GONE), "StaleCopy", "listed", 0, "LOCAL/DROP_REPLICA"),
        (Move(moving, N1), "MoveInProgress", "legal", 20, "MIGRATING_OUT/MOVE"),
        (Evict(a, 1, wait=True), "StaleEpoch", "epoch_as_expected", 20, "LOCAL/EVICT"),
    ]:
        refusal = d.execute(body).refusal
        assert [*summarize(refusal), refusal.row] == expected, body
    stale = migration.abort_incoming_copy(d.context(), d.get_group("a"), GONE, Reason.FAILED)
    assert summarize(stale) == ("StaleReport", "listed", 0)


def test_accepted_commands_have_whole_answers_and_counters() -> None:
    d = StagedDirectory()
    a = d.add("a")
    at = d.context().revision
    move = CopyId(0, at + 1, 0)
    replica = CopyId(0, at + 3, 0)
    owner = d.state.copies[a][0].id
    assert d.execute(Move(a, N2)) == MoveAccepted(a, move, at + 1, False, at + 1)
    assert d.execute(CancelMove(a, move)) == MoveCancelled(a, move, at + 2, at + 2)
    assert d.execute(Replicate(a, N2)) == ReplicaAccepted(a, replica, at + 3)
    d.report_copy_done(replica)
    assert d.execute(DropReplica(a, replica)) == ReplicaDropped(a, replica, at + 5)
    assert summarize(d.execute(Move(a, N2, expected_epoch=1)))[0] == "StaleEpoch"
    assert d.execute(Move(a, N2)) == MoveAccepted(a, replica, at + 6, True, at + 6)
    assert d.role_of(owner) is RETIRING
    assert d.execute(Evict(a)) == EvictAccepted(a, False, at + 7, at + 7)
    counted = "moves_begun moves_aborted moves_aborted_cancelled moves_committed moves_adopted"
    assert d.state.counters == dict.fromkeys(
        [*counted.split(), "evictions_asked", "refused_StaleEpoch"], 1
    )


def test_repeated_deferred_eviction_changes_nothing() -> None:
    d = StagedDirectory()
    a = d.add("a")
    d.ref("a")
    expected = EvictAccepted(a, True, d.get_group("a").epoch, d.state.meta.revision + 1)
    assert [d.execute(Evict(a, wait=True)) for _ in range(2)] == [expected] * 2


@pytest.mark.parametrize(
    ("pinned", "allow", "check"),
    [(False, True, None), (True, True, "quota"), (True, False, "unpinned_or_allowed")],
)
def test_move_needs_quota_only_to_keep_a_pinned_source(
    pinned: bool, allow: bool, check: str | None
) -> None:
    d = StagedDirectory(high=1_000, quotas=(("t", 1),))
    a = d.add("a")
    if pinned:
        d.pin("a")
    assert (summarize(d.execute(Move(a, N2, allow))) or (None, None))[1] == check
    assert summarize(d.execute(Replicate(a, N1)))[1] == "not_at_target"


@pytest.mark.parametrize(("offset", "inherits"), [(0, True), (-1, False)])
def test_copy_of_adopted_content_keeps_its_revision_and_promise(
    offset: int, inherits: bool
) -> None:
    d = StagedDirectory(stores=1)
    source = d.state.copies[d.add("a", copies=3)][0].id
    d.state.restored[SELF_KEY] = Restored(source.revision + offset)
    copy = d.get_copy(d.start_move("a", STORE))
    assert (copy.id.purpose, copy.id.content_revision) == (
        3,
        (source if inherits else copy.id).revision,
    )
    assert (copy.store, copy.tier, copy.incarnation) == (True, Tier.REMOTE_SSD, 0)


def test_replica_goes_to_a_node_that_has_or_can_fetch_it() -> None:
    d = StagedDirectory(N1, N2, N3, N4)
    a = d.add("a")
    d.fail(N2, Part.PEER, "node/n1")

    def choose() -> NodeName:
        return replicas.choose_replica_node(d.context(), d.get_group("a"))

    assert choose() == N3
    d.execute(Replicate(a, N2))
    assert choose() == N3
    copy = d.execute(Replicate(a, N4)).copy
    assert choose() == N4
    d.report_copy_done(copy)
    assert choose() == N4
    d.change_copy("a", 2, absent=True)
    assert choose() == N3


@pytest.mark.parametrize(
    ("cause", "grace_ms", "alarm_ms"),
    [(Cause.CALLER, 500, 500), (Cause.PRESSURE, 1, 1), (Cause.DRAIN, 500, 0)],
)
def test_cause_of_a_move_decides_what_follows_its_commit(
    cause: Cause, grace_ms: int, alarm_ms: int
) -> None:
    d = StagedDirectory()
    a = d.add("a")
    target = d.get_copy(d.start_move("a", cause=cause))
    assert (
        migration.on_copy_transfer_completed(d.context(), d.get_group("a"), target, MANIFEST)
        is None
    )
    assert (d.state.copies[a][0].due, d.state.alarm_at) == (NOW + grace_ms, NOW + alarm_ms)
    assert (d.state.counters, d.state.fresh) == ({"moves_committed": 1}, {})


@pytest.mark.parametrize(("manifest", "fresh"), [(MANIFEST, [G, "a"]), (OTHER_MANIFEST, ["a", G])])
def test_loaded_group_becomes_the_freshest(manifest: bytes, fresh: list[Any]) -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a")
    d.move_and_commit("a", STORE)
    d.state.unreachable_stores[STORE] = NOW
    copy = d.get_copy(d.execute(Replicate(a, N2)).copy)
    d.state.fresh = {a: 0, G: 0}
    migration.on_copy_transfer_completed(d.context(), d.get_group("a"), copy, manifest)
    assert list(d.state.fresh) == [d.ids.get(name, G) for name in fresh]
    assert (d.state.fresh[a], d.state.counters) == (NOW if manifest == MANIFEST else 0, {})
    assert (d.state.sought, d.incoming()) == ({a: None}, {})


@pytest.mark.parametrize(
    ("replicas", "index", "reason", "counters"),
    [
        ((), 0, Reason.LOST, "authorities_lost"),
        ((N2,), 0, Reason.CORRUPT, "authorities_lost copies_rotten moves_aborted"),
        ((N2,), 1, Reason.CORRUPT, "copies_rotten"),
        ((N2,), 2, Reason.LOST, "moves_aborted moves_aborted_lost"),
    ],
)
def test_losses_during_a_move_are_counted(
    replicas: Any, index: int, reason: Reason, counters: str
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, *replicas)
    d.start_move("a", N3)
    copy = d.state.copies[a][index]
    assert migration.on_copy_gone(d.context(), d.get_group("a"), copy, reason) is None
    assert (d.state.counters, d.role_of(copy.id)) == (dict.fromkeys(counters.split(), 1), None)


@pytest.mark.parametrize(
    ("failures", "backoff_ms"), [(0, 3), (2, 12), (20, 3 << 20), (21, 3 << 20)]
)
def test_transition_inputs_sum_up_copies_and_holds(failures: int, backoff_ms: int) -> None:
    d = StagedDirectory(N1, N2, N3, backoff_ms=3, backoff_ms_max=2**30)
    a = d.add("a", N1, N2, N3)
    for node in (N1, N1, N2, N3):
        d.pin("a", near=node)
    d.ref("a")
    d.change_copy("a", 1, absent=True)
    d.change_group("a", failures=failures)
    ctx = d.context()
    owner, _, last = d.state.copies[a]
    assert ledger.gather_transition_inputs(ctx, d.get_group("a"), owner) == ledger.Facts(
        ctx.revision + 1,
        NOW,
        2,
        3,
        1,
        2,
        2,
        promote=last.id,
        authority=owner.id,
        grace_due=NOW + 500,
        backoff_ms=backoff_ms,
    )


def test_refusal_names_its_blocker_and_delay() -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2)
    b = d.add("b")
    c = d.add("c")
    pin = d.pin("a", near=N2)
    ref = d.ref("b")
    move = d.start_move("b")
    d.change_group("c", move_after=NOW + 1)
    refusals = [d.execute(body).refusal for body in (Evict(a), Evict(b), Move(b, N3), Move(c, N2))]
    assert [(each.holder, each.retry_after_ms) for each in refusals] == [
        (f"{pin} on {d.state.copies[a][1].id}", 20),
        (str(ref), 20),
        (f"move {move}", 20),
        ("", 1),
    ]


@pytest.mark.parametrize(
    ("history", "stuck"),
    [
        ("replica", {}),
        ("moving", {N1: 2, N2: 2}),
        ("failed", {N1: 2, N2: 2}),
        ("spilling", {N1: 2}),
        ("replicating", {N2: 2}),
    ],
)
def test_copies_of_unfinished_transfers_may_be_stuck(
    history: str, stuck: dict[NodeName, int]
) -> None:
    d = StagedDirectory(stores=9)
    a = d.add("a", N1, *[N2] * (history == "replica"), slots=2)
    if history == "replicating":
        d.execute(Replicate(a, N2))
    elif history != "replica":
        move = d.start_move("a", STORE if history == "spilling" else N2)
        if history == "failed":
            d.report_copy_failed(move)
    d.execute(Evict(a))
    assert d.state.stuck_freeing == stuck
    d.state.slow_to_free = dict.fromkeys([N1, N2])
    d.report_freed(d.state.copies[a][0].id)
    assert (d.state.stuck_freeing.get(N1, 0), list(d.state.slow_to_free)) == (0, [N2])


def test_deleted_group_leaves_no_soft_state() -> None:
    d = StagedDirectory()
    a = d.add("a", request="r")
    state = d.state
    copy = d.state.copies[a][0].id
    assert summarize(ledger.delete_group_record(d.context(), d.get_group("a")))[1] == "legal"
    d.execute(Evict(a))
    state.hints[copy] = Tier.SSD
    d.report_freed(copy)
    state.unsaved[a] = state.last_used[a] = state.shared_prefixes[a] = 1
    ctx = d.context()
    assert ledger.delete_group_record(ctx, d.get_group("a")) is None
    assert (ctx.revision, list(ctx.touched)) == (state.meta.revision + 1, [a])
    names = (
        "hints ordered access unsaved last_used shared_prefixes by_request by_block ending copies"
    )
    assert [name for name in names.split() if getattr(state, name)] == []


@pytest.mark.parametrize(
    ("spec", "target", "alarm_ms"),
    [
        ({}, N2, 30_000),
        ({"ttl_ms": 7}, N2, 7),
        ({}, STORE, 0),
        ({"slots": 5}, N2, 30_000),
        ({"slots": 6}, N2, 0),
    ],
)
def test_new_copy_requests_a_tick_for_its_next_work(
    spec: Any, target: NodeName, alarm_ms: int
) -> None:
    d = StagedDirectory(capacity=10, stores=9, high=500)
    d.add("a", **spec)
    d.context()
    d.start_move("a", target)
    assert d.state.alarm_at == NOW + alarm_ms


def test_resent_orders_name_the_source_and_the_time_left() -> None:
    d = StagedDirectory(stores=9)
    a = d.add("a")
    stored = d.get_copy(d.start_move("a", STORE))
    group = d.get_group("a")
    source = d.state.copies[a][0].id
    ctx = d.context()
    ledger.order_copy_creation(ctx, group, evolve(stored, due=NOW - 5))
    d.change_copy("a", 0, absent=True)
    ledger.order_copy_creation(ctx, group, stored)
    ledger.order_copy_deletion(ctx, d.state.copies[a][0])
    spill = orders.Spill(stored.id, group.spec, MANIFEST, source, STORE, 1)
    assert [(send.target, send.message.body) for send in ctx.send] == [("node/n1", spill)]
    d.change_copy("a", 0, absent=False)
    d.report_copy_done(stored.id)
    replica = d.execute(Replicate(a, N2, 9)).copy
    fetch = orders.Fetch(replica, group.spec, MANIFEST, stored.id, STORE, Peer(""), Tier.DRAM, 9)
    assert [(send.target, send.message.body) for send in d.ready.send] == [("node/n2", fetch)]
    assert (d.state.loading, d.state.ordered[replica]) == ({N2: 1}, d.state.numbers[N2])


@pytest.mark.parametrize(("awaited", "lister", "page"), [(ANY, N1, 3), (N1, N1, 1), (ANY, N2, 1)])
def test_listing_continues_only_with_the_steward_that_answered(
    awaited: NodeName, lister: NodeName, page: int
) -> None:
    ctx = make_context()
    add_node(ctx, N1)
    listing = ScanProgress(lister, 1, 1, [], 3)
    ctx.state.scans[STORE] = OrderedScan(awaited, 1, 1, 1, listing=listing)
    ledger.send_store_scan_order(ctx, STORE, N1, 77, (GONE,))
    assert [send.message.body for send in ctx.send] == [orders.Scan(STORE, (GONE,), False, page)]
    assert ctx.state.scans[STORE] == OrderedScan(
        N1, 1, 50, 77, (GONE,), listing=listing if page > 1 else None
    )


def test_steward_is_the_first_healthy_node() -> None:
    d = StagedDirectory(N4, N3, N2, N1, stores=1)
    d.change_node(N1, alive=False)
    stewards = [ledger.choose_node_to_maintain_store(d.state, S2)]
    for name, part, subject in (
        (N2, Part.STORE, STORE),
        (N3, Part.INBOUND, ""),
        (N4, Part.INBOUND, ""),
    ):
        d.fail(name, part, subject)
        stewards.append(ledger.choose_node_to_maintain_store(d.state, STORE))
    assert stewards == [ANY, N3, N4, N2]


@pytest.mark.parametrize(
    ("cause", "copies", "replica_leaves"),
    [(Cause.PRESSURE, 2, True), (Cause.PRESSURE, 0, False), (Cause.CALLER, 2, False)],
)
def test_spill_frees_promised_replicas_too(cause: Cause, copies: int, replica_leaves: bool) -> None:
    d = StagedDirectory(stores=9)
    a = d.add("a", N1, N2, slots=2, copies=copies)
    move = d.start_move("a", STORE, cause=cause)
    leaving = ((N1, 2), (N2, 2))[: 1 + replica_leaves]
    assert d.state.unsettled == {a: PendingWork(((NOW + 30_000, move),), (STORE,), leaving, (), N1)}
    d.report_copy_done(move)
    assert (d.state.leaving, d.state.coming, d.state.moves) == ({N1: 2}, {}, {})


def test_only_an_identical_inventory_entry_is_skipped() -> None:
    d = StagedDirectory()
    a = d.add("a")
    (copy,) = d.state.copies[a]
    entry = make_inventory_entry(copy.id)
    changes = {"condition": Condition.FREEING}, {"tier": Tier.SSD}, {"manifest": OTHER_MANIFEST}
    different = [
        (copy, None),
        (evolve(copy, role=REPLICA), entry),
        (evolve(copy, absent=True), entry),
    ]
    for each in (*different, *[(copy, evolve(entry, **change)) for change in changes]):
        assert not indexes.does_inventory_entry_match_record(d.state, a, *each)
    assert indexes.does_inventory_entry_match_record(d.state, a, copy, entry)
    d.state.hints[copy.id] = Tier.SSD
    assert not indexes.does_inventory_entry_match_record(d.state, a, copy, entry)


@pytest.mark.parametrize("item", range(8))
def test_discard_removes_only_a_present_id(item: int) -> None:
    sublists = [[1, 2], [4, 5, 6]]
    indexes.discard_sorted(sublists, item)
    assert [each for part in sublists for each in part] == [
        each for each in (1, 2, 4, 5, 6) if each != item
    ]


def test_copy_ids_sort_by_revision_then_ordinal() -> None:
    ids = [CopyId(0, 1, 0), CopyId(0, 1, 5), CopyId(0, 2, 1)]
    assert indexes.sort_copy_ids(reversed(ids)) == ids


def test_children_are_indexed_until_they_are_evicted() -> None:
    d = StagedDirectory()
    parent = d.add("p")
    a, b, c = [d.add(name, parent=parent, priority=1) for name in "abc"]
    state = d.state
    d.execute(Evict(b))
    assert (state.first_child, state.other_children) == ({parent: a}, {parent: {c: None}})
    d.context()
    d.execute(Evict(a))
    assert (state.first_child, state.other_children) == ({}, {parent: {c: None}})
    assert (state.children, state.prioritized, parent in state.unranked) == (
        {parent: 1},
        {"t": 1},
        True,
    )
    d.execute(Evict(parent))
    assert (state.chain_checks, state.alarm_at) == ({c: False}, NOW)
