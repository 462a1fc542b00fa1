"""The exact messages and timers of `copy_jobs.py` and `admission.py`, on states built by hand."""

import pytest
from attrs import evolve

from pinfold.core import events, orders
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    ReleaseInstance,
    Send,
    StoreBlocks,
    VerifyInstance,
)
from pinfold.core.errors import Refusal
from pinfold.core.ids import Peer, Reason, Tier
from pinfold.core.node import admission, copy_jobs
from pinfold.core.node.state import (
    Copy,
    CopyJob,
    LocalMove,
    OpKind,
    QueuedOrder,
    StorageOp,
    TierRoom,
)
from pinfold.core.reports import Condition, CopyDone, CopyFailed, CopyLost, Sealed, TierChanged
from pinfold.core.requests import Blocks, NodeRefused, Read
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    HBM,
    MANIFEST,
    NOW,
    SPEC,
    SSD,
    SUMS,
    add_copy,
    add_reservation,
    assert_ignored,
    fail_op,
    get_stages,
    handle,
    make_context,
    make_instance,
    take_outputs,
)
from tests.support.node_harness import C9, N2, NODE2, STORE, WRITER, make_fetch, make_spec

FETCH = make_fetch("g", C1)
RESTORE = evolve(FETCH, source=STORE, source_address=Peer(""))
SPILL = orders.Spill(C2, SPEC, MANIFEST, C1, STORE, 5_000)
RESERVE = orders.Reserve(C1, SPEC, DRAM, WRITER)
OBJECT = Instance(C2, Tier.REMOTE_SSD, (), STORE)
MEMORY = make_instance(C1)
TOKEN = "b1/fetch/1"
NODE3 = Peer("node/n3")


def make_request(*blocks, number=1):
    return Send(NODE2, Read("node/n1", f"b1/fetch/{number}", C9, blocks, patient=True))


def make_blocks(*blocks):
    sums = tuple(100 + i for i in blocks)
    data = tuple(b"%d" % i for i in blocks)
    return Blocks(N2, TOKEN, C9, blocks, (16,) * len(blocks), "crc32", sums, DRAM, data)


def start_fetch(**config):
    ctx = make_context(**config)
    handle(ctx, FETCH)
    return ctx


def add_job(ctx, copy, source=NODE2, **fields):
    add_reservation(ctx, copy, writer=Peer(""))
    job = CopyJob(copy, MANIFEST, NOW + 5_000, C9, source, f"b1/fetch/{copy.revision}")
    ctx.state.jobs[copy] = evolve(job, **fields)
    ctx.state.fetch_tokens[job.token] = copy


@pytest.mark.parametrize(
    ("tiers", "facts"),
    [((DRAM, SSD), [TierChanged(C1, DRAM)]), ((SSD,), [TierChanged(C1, SSD)]), ((HBM,), [])],
)
def test_other_tier_than_ordered_is_reported(tiers, facts):
    ctx = make_context(tiers=tuple(TierRoom(tier, 8) for tier in tiers))
    handle(ctx, evolve(RESERVE, tier=HBM))
    admission.admit_queued_orders(ctx)
    assert take_outputs(ctx) == facts


@pytest.mark.parametrize(
    ("config", "order", "reason", "is_remembered"),
    [
        ({"copies_max": 2}, evolve(FETCH, source_address=Peer("")), Reason.FAILED, True),
        ({"group_slots": 1}, RESERVE, Reason.NO_SPACE, True),
        ({"copies_max": 1}, RESERVE, Reason.NO_SPACE, False),
    ],
)
def test_rejected_order_is_remembered_up_to_the_copy_limit(config, order, reason, is_remembered):
    ctx = make_context(**config)
    add_copy(ctx, C2)
    assert handle(ctx, order) == handle(ctx, order) == [CopyFailed(C1, reason)]
    failed = Copy(C1, SPEC, Condition.RESERVED, (), failed=reason)
    assert ctx.state.copies.get(C1) == (failed if is_remembered else None)


def test_queued_order_that_fails_is_remembered_at_the_copy_limit():
    ctx = make_context(dram=1, ssd=1, copies_max=1)
    handle(ctx, RESERVE)
    admission.admit_queued_orders(ctx)
    assert ctx.state.copies[C1].failed is Reason.NO_SPACE


def test_order_queues_behind_earlier_ones_with_the_demand_that_demotion_can_meet():
    ctx = make_context(dram=6, group_slots=4)
    add_reservation(ctx, C5, blocks=3)
    large = evolve(RESERVE, spec=make_spec("g", 4))
    fetch = make_fetch("g", C2)
    assert handle(ctx, large) == handle(ctx, fetch) == []
    assert ctx.state.admission_queue == {C1: QueuedOrder(large), C2: QueuedOrder(fetch, demand=2)}
    assert ctx.state.copies[C1] == Copy(C1, large.spec, Condition.RESERVED, (), writer=WRITER)
    assert ctx.state.copies[C2] == Copy(C2, SPEC, Condition.RESERVED, ())


@pytest.mark.parametrize(
    ("used", "demand", "tier", "is_moving", "placed"),
    [
        (8, 2, DRAM, True, []),
        (8, 2, DRAM, False, []),
        (8, 0, DRAM, True, [SSD]),
        (6, 2, DRAM, True, [DRAM]),
        (6, 0, SSD, False, [SSD]),
    ],
)
def test_queued_order_waits_only_for_a_demotion_that_helps(used, demand, tier, is_moving, placed):
    ctx = make_context(ssd=32)
    add_copy(ctx, C2)
    add_copy(ctx, C3, blocks=used - 2)
    if is_moving:
        ctx.state.moves[C2] = LocalMove(C2, DRAM, SSD)
        ctx.begin_storage_op(OpKind.CLONE, C2, SSD)
    add_copy(ctx, C1, {}, condition=Condition.RESERVED)
    ctx.state.admission_queue[C1] = QueuedOrder(evolve(RESERVE, tier=tier), demand=demand)
    admission.admit_queued_orders(ctx)
    assert list(get_stages(ctx, C1)) == placed
    assert (C3 in ctx.state.moves) is (not is_moving and not placed)


@pytest.mark.parametrize(
    ("fields", "facts"),
    [
        ({}, [CopyDone(C1, MANIFEST)]),
        ({"writer": WRITER}, [Sealed(C1, MANIFEST)]),
        ({"condition": Condition.RESERVED}, []),
        ({"condition": Condition.FREEING, "failed": Reason.LOST}, [CopyFailed(C1, Reason.LOST)]),
    ],
)
def test_repeated_order_only_repeats_its_result(fields, facts):
    ctx = make_context()
    copy = add_copy(ctx, C1, **fields)
    assert handle(ctx, FETCH) == handle(ctx, evolve(SPILL, copy=C1)) == facts
    assert ctx.state.copies == {C1: copy}


@pytest.mark.parametrize(("ordered_ms", "allowed_ms"), [(5, 5), (0, 70)])
def test_fetch_starts_with_its_deadline_and_request_timeout(ordered_ms, allowed_ms):
    ctx = make_context(job_ms=70, fetch_timeout_ms=30)
    assert handle(ctx, evolve(FETCH, deadline_ms=ordered_ms)) == [make_request(0, 1)]
    job = CopyJob(C1, MANIFEST, NOW + allowed_ms, C9, NODE2, TOKEN, 0, 3, 32, NOW + 30, 1)
    assert (ctx.state.jobs, ctx.state.fetch_tokens) == ({C1: job}, {TOKEN: C1})


def test_job_queues_share_one_limit():
    ctx = make_context(dram=32, jobs_max=2)
    for copy, source in [(C3, NODE2), (C4, NODE2), (C5, ""), (C9, "")]:
        add_job(ctx, copy, token=source)
    assert handle(ctx, FETCH) == handle(ctx, SPILL) == []
    assert ctx.state.queued_jobs == ({C2: (SPILL, NOW + 5_000)}, {C1: (FETCH, NOW + 5_000)})
    ctx.state.queued_jobs[1].update(dict.fromkeys(range(2 * 1_024 - 3)))
    last, excess = (evolve(SPILL, copy=C9._replace(revision=number)) for number in (10, 11))
    assert handle(ctx, last) == []
    assert handle(ctx, excess) == [CopyFailed(excess.copy, Reason.FAILED)]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"store": "other"}, Reason.FAILED),
        ({"source_copy": C4}, Reason.LOST),
        ({"source_copy": C3}, Reason.LOST),
        ({"manifest": b"x"}, Reason.CORRUPT),
    ],
)
def test_spill_that_cannot_start_is_never_retried(change, reason):
    ctx = make_context(failed_spills_max=2)
    add_copy(ctx, C1)
    add_reservation(ctx, C3)
    ctx.state.failed_spills = dict.fromkeys((C4, C5), Reason.DEADLINE)
    assert handle(ctx, evolve(SPILL, **change)) == handle(ctx, SPILL) == [CopyFailed(C2, reason)]
    assert ctx.state.failed_spills == {C5: Reason.DEADLINE, C2: reason}


@pytest.mark.parametrize("left_ms", [0, 1])
def test_queued_spill_starts_only_before_its_deadline(left_ms):
    ctx = make_context()
    add_copy(ctx, C1)
    ctx.state.queued_jobs[0][C2] = (SPILL, NOW + left_ms)
    copy_jobs.start_queued_jobs(ctx)
    clone = CloneInstance(1, MEMORY, OBJECT, SPEC, MANIFEST)
    assert take_outputs(ctx) == [clone if left_ms else CopyFailed(C2, Reason.DEADLINE)]


@pytest.mark.parametrize(
    ("reason", "is_lost"),
    [(Reason.FAILED, False), (Reason.NO_SPACE, False), (Reason.LOST, True), (Reason.CORRUPT, True)],
)
def test_failed_spill_deletes_its_object_and_a_bad_source(reason, is_lost):
    ctx = make_context()
    add_copy(ctx, C1)
    handle(ctx, SPILL)
    assert fail_op(ctx, 1, reason) == [
        CopyFailed(C2, reason),
        *[CopyLost(C1, reason)] * is_lost,
        ReleaseInstance(2, OBJECT),
        *[ReleaseInstance(3, MEMORY)] * is_lost,
    ]
    assert handle(ctx, events.InstanceReleased(2, C2)) == []
    assert (ctx.state.failed_spills, ctx.state.shortfall) == ({C2: reason}, {})


@pytest.mark.parametrize(
    ("event", "fact"),
    [
        (events.InstanceCloned(1, C1, MANIFEST, SUMS), CopyDone(C1, MANIFEST)),
        (events.InstanceCloned(1, C1, b"x", SUMS), CopyFailed(C1, Reason.CORRUPT)),
        (events.WorkFailed(1, C1, Reason.LOST), CopyFailed(C1, Reason.LOST)),
    ],
)
def test_fetch_from_a_store_ends_with_its_clone(event, fact):
    ctx = make_context()
    source = Instance(C9, Tier.REMOTE_SSD, (), STORE)
    assert handle(ctx, RESTORE) == [CloneInstance(1, source, MEMORY, SPEC, MANIFEST)]
    assert ctx.state.ops == {1: StorageOp(1, OpKind.CLONE, C1, DRAM, NOW, ((C1, DRAM),))}
    assert ctx.state.jobs == {C1: CopyJob(C1, MANIFEST, NOW + 5_000, C9, "", "", 0, 0, 0, 0, 0)}
    assert (handle(ctx, event), ctx.state.jobs) == ([fact], {})
    assert ctx.state.copies[C1].checksums == (SUMS if isinstance(fact, CopyDone) else ())


@pytest.mark.parametrize(
    ("config", "other_bytes", "requests"),
    [
        ({"fetch_chunk": 3}, 0, [(0, 1, 2), (3,)]),
        ({"fetch_bytes": 50}, 0, [(0, 1), (2,), (3,)]),
        ({"fetch_bytes": 60}, 0, [(0, 1, 2), (3,)]),
        ({"fetch_bytes": 59}, 0, [(0, 1), (2,), (3,)]),
        ({"fetch_chunk": 1, "fetches_bytes_max": 5}, 0, [(0,)]),
        ({"fetch_chunk": 1, "fetches_bytes_max": 70}, 10, [(0,), (1,), (2,)]),
        ({"fetch_chunk": 1, "fetches_bytes_max": 69}, 10, [(0,), (1,)]),
        ({"fetch_chunk": 1, "fetches_bytes_max": 19}, 10, []),
    ],
)
def test_requests_are_cut_at_the_block_and_byte_limits(config, other_bytes, requests):
    ctx = make_context(dram=32, **config)
    sizes = (10, 20, 30, 40)
    add_job(ctx, C2, requested_bytes=other_bytes)
    add_job(ctx, C3, NODE3, requested_bytes=1_000)
    outputs = handle(ctx, evolve(FETCH, spec=evolve(make_spec("g", 4), sizes=sizes)))
    assert outputs == [make_request(*blocks) for blocks in requests]
    job = ctx.state.jobs[C1]
    count = sum(map(len, requests))
    assert (job.requested_mask, job.requested_bytes) == (2**count - 1, sum(sizes[:count]))
    assert (job.tries, job.retry_at) == (int(count > 0), NOW + 1_000)


def test_received_blocks_are_stored_once_and_make_way_for_the_next_request():
    ctx = make_context(fetch_chunk=1, fetches_bytes_max=32)
    spec = make_spec("g", 4)
    memory = make_instance(C1, 0, 4)
    assert handle(ctx, make_fetch("g", C1, 4)) == [make_request(0), make_request(1)]
    assert handle(ctx, make_blocks(1)) == [
        make_request(2),
        StoreBlocks(2, memory, spec, (1,), (101,), (b"1",)),
    ]
    assert_ignored(ctx, make_blocks(1))
    # Block 3 arrives although it is not requested.
    assert handle(ctx, make_blocks(1, 3, 2)) == [
        StoreBlocks(3, memory, spec, (3, 2), (103, 102), (b"3", b"2"))
    ]
    job = ctx.state.jobs[C1]
    assert (job.storing_mask, job.requested_mask, job.requested_bytes, job.tries) == (14, 1, 16, 0)
    assert handle(ctx, events.BlocksStored(2, C1)) == []
    assert_ignored(ctx, make_blocks(1))
    assert handle(ctx, evolve(make_blocks(0), data=())) == [
        StoreBlocks(4, memory, spec, (0,), (100,))
    ]
    assert ctx.state.jobs[C1].retry_at == 0
    assert_ignored(ctx, NodeRefused(N2, TOKEN, C9, Refusal("Freeing")))
    assert handle(ctx, events.BlocksStored(4, C1)) == []
    manifest = job.manifest
    assert handle(ctx, events.BlocksStored(3, C1)) == [VerifyInstance(5, memory, spec, manifest)]
    assert ctx.state.copies[C1].checksums == (100, 101, 102, 103)
    assert handle(ctx, events.InstanceVerified(5, C1, manifest)) == [CopyDone(C1, manifest)]
    assert (ctx.state.jobs, ctx.state.fetch_tokens) == ({}, {})


def test_stored_block_does_not_postpone_the_request_timeout():
    ctx = start_fetch()
    handle(ctx, make_blocks(0))
    ctx.now += 10
    assert (handle(ctx, events.BlocksStored(2, C1)), ctx.state.jobs[C1].retry_at) == (
        [],
        NOW + 1_000,
    )


@pytest.mark.parametrize(
    "change",
    [{"token": "other"}, {"copy": C1}, {"blocks": (0, 2)}, {"checksums": (1,)}, {"data": (b"a",)}],
)
def test_malformed_blocks_are_ignored(change):
    assert_ignored(start_fetch(), evolve(make_blocks(0, 1), **change))


@pytest.mark.parametrize("is_freed", [False, True])
@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (events.WorkFailed(2, C1, Reason.NO_SPACE), Reason.NO_SPACE),
        (events.WorkFailed(3, C1, Reason.LOST), Reason.LOST),
        (events.InstanceVerified(3, C1, b"x"), Reason.CORRUPT),
    ],
)
def test_fetch_fails_with_its_storage_operation_unless_freed(event, reason, is_freed):
    ctx = start_fetch()
    handle(ctx, make_blocks(0, 1))
    if event.job == 3:
        handle(ctx, events.BlocksStored(2, C1))
    if is_freed:
        handle(ctx, orders.Free(C1))
    release = ReleaseInstance(event.job + 1, MEMORY)
    assert handle(ctx, event) == [release if is_freed else CopyFailed(C1, reason)]
    assert (ctx.state.jobs, ctx.state.fetch_tokens) == ({}, {})


@pytest.mark.parametrize(
    ("refusal", "reason"),
    [
        ("Overloaded", None),
        ("NotVerified", None),
        ("TierFailed", None),
        ("Corrupt", Reason.CORRUPT),
        ("Freeing", Reason.FAILED),
    ],
)
def test_refusal_by_the_source_shortens_the_timeout_or_fails_the_fetch(refusal, reason):
    ctx = start_fetch(fetch_retry_ms=7)
    assert_ignored(ctx, NodeRefused(N2, "other", C9, Refusal(refusal)))
    outputs = handle(ctx, NodeRefused(N2, TOKEN, C9, Refusal(refusal)))
    retries = [job.retry_at for job in ctx.state.jobs.values()]
    assert (outputs, retries) == (([CopyFailed(C1, reason)], []) if reason else ([], [NOW + 7]))


def test_unreachable_peer_only_advances_the_retries_of_its_fetches():
    ctx = make_context(fetch_retry_ms=7)
    for copy, source, retry_at in [
        (C1, NODE2, NOW + 8),
        (C2, NODE2, NOW + 6),
        (C3, NODE3, NOW + 8),
        (C4, "node/n4", 0),
    ]:
        add_job(ctx, copy, source, retry_at=retry_at)
    assert (handle(ctx, events.PeerUnreachable(NODE2)), ctx.no_op) == ([], False)
    assert [job.retry_at for job in ctx.state.jobs.values()] == [NOW + 7, NOW + 6, NOW + 8, 0]
    assert_ignored(ctx, events.PeerUnreachable(Peer("node/n4")))


@pytest.mark.parametrize(
    ("fields", "outputs"),
    [
        ({"deadline": NOW + 1, "retry_at": NOW + 1}, []),
        ({"retry_at": 0}, []),
        ({"deadline": NOW, "retry_at": NOW}, [CopyFailed(C1, Reason.DEADLINE)]),
        ({"retry_at": NOW, "tries": 2}, [make_request(0, 1)]),
        ({"retry_at": NOW, "tries": 3}, [CopyFailed(C1, Reason.FAILED)]),
    ],
)
def test_job_timers_fire_at_their_time(fields, outputs):
    ctx = make_context(fetch_tries_max=3)
    add_job(ctx, C1, requested_mask=3, requested_bytes=32, **fields)
    copy_jobs.run_copy_job_timers(ctx)
    assert take_outputs(ctx) == outputs
    assert all(job.requested_bytes == 32 for job in ctx.state.jobs.values())


@pytest.mark.parametrize(("limit", "retry_at"), [(48, NOW + 1), (49, NOW + 1_000)])
def test_only_waiting_fetches_of_the_same_source_resume(limit, retry_at):
    ctx = make_context(dram=32, fetches_bytes_max=limit)
    add_job(ctx, C1, NODE3, retry_at=NOW + 1)
    add_job(ctx, C2)
    add_job(ctx, C3, retry_at=NOW + 1, requested_mask=1, requested_bytes=16)
    add_job(ctx, C4, retry_at=NOW + 1)
    add_job(ctx, C5, retry_at=NOW + 1)
    copy_jobs._resume_fetches(ctx, NODE2)
    assert take_outputs(ctx) == [make_request(0, 1, number=4)]
    assert ctx.state.jobs[C5].retry_at == retry_at


def test_received_blocks_resume_a_waiting_fetch():
    ctx = start_fetch(fetches_bytes_max=32)
    assert handle(ctx, make_fetch("g", C2)) == []
    assert handle(ctx, make_blocks(0, 1))[0] == make_request(0, 1, number=2)
