"""The refusals, quotas and side effects of moves, replicas, spills and loads."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.answers import (
    EvictAccepted,
    MoveAccepted,
    MoveCancelled,
    ReplicaAccepted,
    ReplicaDropped,
)
from pinfold.core.commands import CancelMove, DropReplica, Evict, Move, Replicate
from pinfold.core.directory.records import migration, replicas
from pinfold.core.directory.state import SELF_KEY, PendingWork, Restored
from pinfold.core.ids import NO_COPY, RETIRING, Cause, CopyId, GroupId, NodeName, Reason, Tier
from pinfold.core.reports import Part
from pinfold.core.sorted_ids import discard_sorted
from tests.support.bare_directory import NOW
from tests.support.directory_harness import MANIFEST, N1, N2, N3, OTHER_MANIFEST, STORE
from tests.support.staged_directory import N4, StagedDirectory, summarize

ANY = NodeName("")
G = GroupId(b"g")
GONE = CopyId(0, 999, 0)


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


def test_replica_goes_to_a_node_that_its_client_can_reach() -> None:
    d = StagedDirectory(N1, N2, N3)
    d.add("a")
    ctx = d.context()
    ctx.cut_off = (N2,)
    assert replicas.choose_replica_node(ctx, d.get_group("a")) == N3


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
    assert (d.state.counters, d.state.loader.fresh) == ({"moves_committed": 1}, {})


@pytest.mark.parametrize(("manifest", "fresh"), [(MANIFEST, [G, "a"]), (OTHER_MANIFEST, ["a", G])])
def test_loaded_group_becomes_the_freshest(manifest: bytes, fresh: list[Any]) -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a")
    d.move_and_commit("a", STORE)
    d.state.store_watch.unreachable_stores[STORE] = NOW
    copy = d.get_copy(d.execute(Replicate(a, N2)).copy)
    d.state.loader.fresh = {a: 0, G: 0}
    migration.on_copy_transfer_completed(d.context(), d.get_group("a"), copy, manifest)
    assert list(d.state.loader.fresh) == [d.ids.get(name, G) for name in fresh]
    assert (d.state.loader.fresh[a], d.state.counters) == (NOW if manifest == MANIFEST else 0, {})
    assert (d.state.store_watch.sought, d.incoming()) == ({a: None}, {})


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


@pytest.mark.parametrize("item", range(8))
def test_discard_removes_only_a_present_id(item: int) -> None:
    sublists = [[1, 2], [4, 5, 6]]
    discard_sorted(sublists, item)
    assert [each for part in sublists for each in part] == [
        each for each in (1, 2, 4, 5, 6) if each != item
    ]
