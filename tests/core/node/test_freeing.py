"""The exact outputs of `freeing.py` and `guards.py`, each on a state built by hand."""

import pytest
from attrs import evolve

from pinfold.core import events, orders
from pinfold.core.effects import Instance, ListStore, ReleaseInstance, Reply
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node import freeing, guards
from pinfold.core.node.state import Guard, LocalMove, OpKind, PendingSeal, ReleaseRetry, StorageOp
from pinfold.core.reports import (
    Condition,
    CopyLost,
    Freed,
    InventoryEntry,
    StoreScanned,
    TierChanged,
)
from pinfold.core.requests import Acquire, Guarded, Let, LetGo
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    DRAM,
    FILLING,
    MANIFEST,
    NOW,
    RELEASING,
    RETIRING,
    SPARE,
    SPEC,
    SSD,
    TWO_SHARDS,
    VERIFIED,
    add_copy,
    add_reservation,
    assert_ignored,
    assert_refused,
    change_link,
    fail_op,
    get_stages,
    handle,
    make_context,
    make_instance,
    make_refusal,
    take_outputs,
)
from tests.support.node_harness import N2, READER, STORE, WRITER, make_write

MEMORY = make_instance(C1)
FILE = Instance(C1, SSD)
OBJECT = Instance(C1, Tier.REMOTE_SSD, (), STORE)
ACQUIRE = Acquire(WRITER, "g", "process:1", C1)
RESERVED = {"condition": Condition.RESERVED}


def test_freed_copy_leaves_no_trace():
    ctx = make_context()
    add_copy(ctx, C1, {SSD: SPARE, DRAM: VERIFIED}, free_term=9)
    state = ctx.state
    state.unreadable_since[C1] = 1
    state.recent_reads[C1] = True
    state.failed_spills[C1] = Reason.LOST
    state.queued_jobs[1][C1] = (None, 0)
    assert handle(ctx, orders.Free(C1)) == [ReleaseInstance(1, FILE), ReleaseInstance(2, MEMORY)]
    assert handle(ctx, orders.Free(C1)) == handle(ctx, events.InstanceReleased(1, C1)) == []
    assert handle(ctx, events.InstanceReleased(2, C1)) == [Freed(C1)]
    empty = make_context().state
    assert evolve(state, links=empty.links, unacked_facts={}, sorted_ids={}, next_id=1) == empty
    assert not ctx.heartbeat_due


def test_free_refuses_the_waiting_seal_and_writes():
    ctx = make_context(dram=3)
    add_reservation(ctx, C1, pending_seal=PendingSeal(WRITER, "end", MANIFEST))
    handle(ctx, orders.Reserve(C2, SPEC, DRAM, WRITER))
    for token in "ab":
        handle(ctx, make_write(C2, "g", token=token))
    assert handle(ctx, orders.Free(C1))[1:] == [
        make_refusal(WRITER, "end", C1, "Freeing", check="not_freeing")
    ]
    assert ctx.state.copies[C1].pending_seal is None
    assert handle(ctx, orders.Free(C2)) == [
        Freed(C2),
        *[make_refusal(WRITER, token, C2, "Freeing", check="not_freeing") for token in "ab"],
    ]


def test_ordered_free_is_reported_even_if_the_node_also_frees_the_copy():
    ctx = make_context()
    freeing.start_freeing(ctx, add_copy(ctx, C1, {}, free_ordered=True), free_ordered=False)
    assert take_outputs(ctx) == [Freed(C1)]


def test_object_is_deleted_under_the_term_of_its_order():
    ctx = make_context()
    ctx.state.failed_spills[C1] = Reason.LOST
    assert handle(ctx, orders.FreeObject(C1, STORE)) == [ReleaseInstance(1, OBJECT, 2)]
    assert handle(ctx, orders.FreeObject(C1, STORE)) == []
    assert handle(ctx, events.InstanceReleased(1, C1)) == [Freed(C1)]
    assert (ctx.state.copies, ctx.state.failed_spills, ctx.state.sorted_ids) == ({}, {}, {})


def test_object_deletion_spares_local_copies_and_unknown_stores():
    ctx = make_context()
    copy = add_copy(ctx, C1)
    assert (
        handle(ctx, orders.FreeObject(C1, STORE)) == handle(ctx, orders.FreeObject(C2, "s2")) == []
    )
    assert ctx.state.copies == {C1: copy}


def test_each_store_is_listed_once_per_shard_at_a_time():
    ctx = make_context(directories=TWO_SHARDS, stores=(STORE, "s2"))
    assert handle(ctx, orders.Scan(STORE, (C1,), True, 4)) == [
        ListStore(1, STORE, (C1,), (0, 2), 4)
    ]
    listing = StorageOp(
        1, OpKind.LIST, CopyId(0, 0, 0), Tier.REMOTE_SSD, NOW, store=STORE, order=(0, 2, 3, 6)
    )
    assert ctx.state.ops == {1: listing}
    assert handle(ctx, orders.Scan(STORE)) == handle(ctx, orders.Scan("s3")) == []
    assert handle(ctx, orders.Scan("s2")) == [ListStore(2, "s2")]
    assert handle(ctx, orders.Order(1, 2, 3, 6, orders.Scan(STORE))) == [ListStore(3, STORE)]
    assert handle(ctx, events.WorkFailed(1, C3, Reason.FAILED)) == []
    assert list(ctx.state.ops) == [2, 3]


@pytest.mark.parametrize(
    ("objects", "described", "extra_chars", "parts"),
    [
        ((), 0, 0, [((), 0)]),
        ((C1, C2, C3), 0, 0, [((C1, C2), 0), ((C3,), 0)]),
        ((C1, C2), 3, 0, [((C1, C2), 1), ((), 1), ((), 1)]),
        ((C1,), 3, 1, [((C1,), 2), ((), 1)]),
    ],
)
def test_listing_is_split_by_objects_and_by_spec_size(
    monkeypatch, objects, described, extra_chars, parts
):
    monkeypatch.setattr(freeing, "SCAN_REPORT_OBJECTS_MAX", 2)
    monkeypatch.setattr(freeing, "SPEC_CHARS_MAX", len(repr(SPEC)) + extra_chars)
    ctx = make_context()
    entry = InventoryEntry(C1, Condition.VERIFIED, MANIFEST, SSD, 2, SPEC)
    handle(ctx, orders.Scan(STORE))
    assert handle(ctx, events.StoreListed(1, STORE, objects, (entry,) * described, 4, True)) == [
        StoreScanned(STORE, 2, 6, listed, (entry,) * count, part, len(parts), 4, True)
        for part, (listed, count) in enumerate(parts)
    ]


@pytest.mark.parametrize("change", [{"term": 3}, {"incarnation": 4}])
def test_listing_is_discarded_after_order_numbers_restart(change):
    ctx = make_context()
    handle(ctx, orders.Scan(STORE))
    change_link(ctx, **change)
    assert handle(ctx, events.StoreListed(1, STORE, ())) == []


@pytest.mark.parametrize(
    ("failures", "limit", "delay"), [(0, 99, 3), (2, 99, 12), (2, 11, 11), (25, 2**40, 3 * 2**20)]
)
def test_failed_release_is_retried_once_after_a_doubling_delay(failures, limit, delay):
    ctx = make_context(release_retry_ms=3, release_retry_ms_max=limit)
    key = (C1, DRAM)
    add_copy(ctx, C1)
    handle(ctx, orders.Free(C1))
    if failures:
        ctx.state.release_retries[key] = ReleaseRetry(0, failures)
    assert fail_op(ctx, 1) == []
    for ctx.now, outputs in [
        (NOW + delay - 1, []),
        (NOW + delay, [ReleaseInstance(2, MEMORY)]),
        (NOW + delay, []),
    ]:
        freeing.retry_releases(ctx)
        assert take_outputs(ctx) == outputs
    assert ctx.state.release_retries == {key: ReleaseRetry(0, failures + 1)}
    assert (fail_op(ctx, 2, Reason.LOST), ctx.state.release_retries) == ([Freed(C1)], {})


def test_quarantine_covers_every_instance_and_is_reported_at_once():
    ctx = make_context()
    add_copy(ctx, C1, {DRAM: VERIFIED, SSD: FILLING})
    for event in (
        events.WriterUncertain(C2),
        events.QuarantineLifted(C2),
        events.QuarantineLifted(C1),
    ):
        assert_ignored(ctx, event)
    handle(ctx, events.WriterUncertain(C1))
    assert_ignored(ctx, events.WriterUncertain(C1))
    for event in (orders.Free(C1), events.InstanceReleased(1, C1), events.InstanceReleased(2, C1)):
        handle(ctx, event)
    assert (ctx.state.quarantine, ctx.heartbeat_due) == (
        {C1: ((DRAM, ((0, 2),)), (SSD, ((0, 2),)))},
        True,
    )
    ctx.heartbeat_due = False
    handle(ctx, events.QuarantineLifted(C1))
    assert (ctx.state.slots, ctx.heartbeat_due) == (make_context().state.slots, True)


def test_spare_has_no_slots_to_quarantine():
    ctx = make_context()
    add_copy(ctx, C1, {SSD: SPARE}, needs_quarantine=True)
    handle(ctx, orders.Free(C1))
    handle(ctx, events.InstanceReleased(1, C1))
    assert (ctx.state.quarantine, ctx.heartbeat_due) == ({}, False)


@pytest.mark.parametrize(
    ("before", "tier", "after", "facts"),
    [
        ({DRAM: VERIFIED}, SSD, {DRAM: VERIFIED}, []),
        ({DRAM: VERIFIED}, DRAM, {DRAM: RELEASING}, [CopyLost(C1, Reason.CORRUPT)]),
        (
            {DRAM: VERIFIED, SSD: SPARE},
            DRAM,
            {DRAM: RELEASING, SSD: VERIFIED},
            [TierChanged(C1, SSD)],
        ),
        ({DRAM: VERIFIED, SSD: SPARE}, SSD, {DRAM: VERIFIED, SSD: RELEASING}, []),
        ({DRAM: VERIFIED, SSD: FILLING}, SSD, {DRAM: VERIFIED, SSD: FILLING}, []),
    ],
)
def test_bad_instance_loses_its_copy_only_if_no_other_is_complete(before, tier, after, facts):
    ctx = make_context()
    add_copy(ctx, C1, before)
    for copy in (C2, C1):
        freeing.discard_bad_instance(ctx, copy, tier, Reason.CORRUPT)
    assert [each for each in take_outputs(ctx) if not isinstance(each, ReleaseInstance)] == facts
    assert (get_stages(ctx, C1), ctx.state.copies[C1].free_ordered) == (after, False)
    assert ctx.state.moves == (
        {C1: LocalMove(C1, DRAM, SSD, True, 2)} if after.get(SSD) is VERIFIED else {}
    )


def test_spare_without_free_slots_violates_an_invariant():
    ctx = make_context(ssd=1)
    add_copy(ctx, C1, {DRAM: VERIFIED, SSD: SPARE})
    with pytest.raises(InvariantViolation, match=r"^CAP-1"):
        freeing.discard_bad_instance(ctx, C1, DRAM, Reason.LOST)


def test_guard_on_a_missing_instance_violates_an_invariant():
    ctx = make_context()
    with pytest.raises(InvariantViolation, match=r"^USE-1"):
        ctx.adjust_access_guard_count(add_copy(ctx, C1).id, SSD, 1)


@pytest.mark.parametrize(
    ("fields", "write", "reason", "check"),
    [
        ({"store": STORE}, False, "StaleCopy", "copy_known"),
        ({"store": STORE}, True, "StaleCopy", "copy_known"),
        ({"condition": Condition.FREEING}, False, "Freeing", "not_freeing"),
        ({"condition": Condition.FREEING}, True, "Freeing", "not_freeing"),
        ({**RESERVED, "failed": Reason.LOST}, False, "StaleCopy", "not_failed"),
        ({**RESERVED, "failed": Reason.LOST}, True, "StaleCopy", "not_failed"),
        (RESERVED, False, "NotVerified", "verified"),
        (RESERVED, True, "BadRequest", "is_the_writer"),
        ({"stages": {DRAM: RETIRING}}, False, "NotVerified", "verified"),
        ({}, True, "BadRequest", "write_not_ended"),
        ({**RESERVED, "writer": WRITER, "stages": {}}, True, "Overloaded", "has_space"),
    ],
)
def test_guard_refusal_names_the_failed_check(fields, write, reason, check):
    ctx = make_context()
    add_copy(ctx, C1, **fields)
    assert_refused(ctx, evolve(ACQUIRE, write=write), reason, check)


def test_guard_belongs_to_its_token_and_client():
    ctx = make_context(guards_max=1)
    add_copy(ctx, C1, {SSD: SPARE, DRAM: VERIFIED})
    granted = Reply(WRITER, Guarded("n1", "g", C1, 1, DRAM, ((0, 2),)))
    assert handle(ctx, ACQUIRE) == handle(ctx, ACQUIRE) == [granted]
    assert ctx.state.guards == {1: Guard(1, C1, DRAM, "process:1", WRITER, "g", False, False, NOW)}
    assert not ctx.state.copies[C1].mapped
    for change in ({"copy": C2}, {"owner": "process:2"}, {"write": True}):
        assert_refused(ctx, evolve(ACQUIRE, **change), "BadRequest", "token_unused")
    assert_refused(ctx, evolve(ACQUIRE, token="h", owner="x"), "BadRequest", "owner_is_known")
    assert_refused(ctx, evolve(ACQUIRE, token="h"), "Overloaded", "guards_max")
    for request in (Let(READER, "let", 1), Let(WRITER, "let", 2)):
        assert_refused(ctx, request, "UnknownGuard", "guard_known")
    assert handle(ctx, Let(WRITER, "let", 1)) == [Reply(WRITER, LetGo("n1", "let", 1))]


def test_peer_guards_are_listed_and_released_per_shard_and_incarnation():
    ctx = make_context()
    other = CopyId(1, 1, 0)
    add_copy(ctx, C1)
    add_copy(ctx, other)
    owners = ["peer:n2/5", "peer:n2/6", "peer:n2/5", "peer:a:b/c/7", "peer:n2/x", "process:1/8"]
    for number, owner in enumerate(owners):
        handle(ctx, Acquire(READER, str(number), owner, C1))
    handle(ctx, Acquire(READER, "other", "peer:n2/5", other))
    assert guards.list_peers_reading_copies(ctx.state, 0) == (("n2", 5), ("n2", 6), ("a:b/c", 7))
    assert not guards.is_copy_locked_in_its_tier(ctx.state, C1)
    assert guards.find_write_guard(ctx.state, C1) is None
    handle(ctx, orders.PeerGone(0, 2, N2, 5))
    assert (list(ctx.state.guards), ctx.no_op) == ([2, 4, 5, 6, 7], False)
    assert_ignored(ctx, orders.PeerGone(0, 2, N2, 5))
    assert_ignored(ctx, events.ProcessExited("process:1"))


def test_guard_locks_only_its_own_copy():
    ctx = make_context()
    add_reservation(ctx, C1)
    handle(ctx, evolve(ACQUIRE, write=True, stay=True))
    assert [guards.is_copy_locked_in_its_tier(ctx.state, copy) for copy in (C1, C2)] == [
        True,
        False,
    ]
    assert [guards.find_write_guard(ctx.state, copy) for copy in (C1, C2)] == [
        ctx.state.guards[1],
        None,
    ]


@pytest.mark.parametrize("age_ms", [9, 10])
def test_overdue_work_is_described_with_its_age(age_ms):
    ctx = make_context()
    add_copy(ctx, C1)
    handle(ctx, ACQUIRE)
    ctx.begin_storage_op(OpKind.LOAD, C2, SSD)
    ctx.state.unreadable_since = {C1: NOW, SSD: NOW}
    ctx.state.release_retries[C3, SSD] = ReleaseRetry(0, 4)
    overdue = ["guard 1 on c0.1.0 by process:1 for 10 ms", "a read of c0.2.0 has run for 10 ms"]
    assert guards.describe_overdue_and_failing_operations(ctx.state, NOW + age_ms, 10, 9) == (
        f"reads of SSD fail, and none has succeeded for {age_ms} ms",
        *overdue * (age_ms == 10),
        "release of c0.3.0 in SSD failed 4 times",
    )


@pytest.mark.parametrize(("extra", "parts"), [(0, 1), (1, 2)])
def test_one_report_lists_at_most_65536_objects(extra, parts):
    ctx = make_context()
    handle(ctx, orders.Scan(STORE))
    assert len(handle(ctx, events.StoreListed(1, STORE, (C1,) * (65_536 + extra)))) == parts


@pytest.mark.parametrize(("chars", "parts"), [(2**20 - 1, 1), (2**20, 2)])
def test_one_report_ends_after_a_mebibyte_of_specs(chars, parts):
    ctx = make_context()
    spec = evolve(SPEC, request="r" * (chars - len(repr(SPEC))))
    handle(ctx, orders.Scan(STORE))
    found = (InventoryEntry(C1, Condition.VERIFIED, MANIFEST, SSD, 2, spec),) * 2
    assert len(handle(ctx, events.StoreListed(1, STORE, (), found))) == parts
