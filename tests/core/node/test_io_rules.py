"""The exact responses and I/O requests of `io.py`, each on a state built by hand."""

import pytest
from attrs import evolve

from pinfold.core import events, orders
from pinfold.core.effects import (
    Instance,
    LoadBlocks,
    ReleaseInstance,
    Reply,
    StoreBlocks,
    VerifyInstance,
)
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import NO_COPY, CopyId, Reason
from pinfold.core.node import io
from pinfold.core.node.state import OpKind, PendingSeal, StorageOp, TierRoom
from pinfold.core.reports import Condition, CopyFailed, CopyLost, Sealed, TierChanged
from pinfold.core.requests import (
    AbortWrite,
    Acquire,
    Blocks,
    EndWrite,
    HaveRead,
    Read,
    Write,
    WriteAborted,
    WriteEnded,
    Written,
)
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    FILLING,
    HBM,
    MANIFEST,
    NOW,
    SPARE,
    SPEC,
    SSD,
    SUMS,
    VERIFIED,
    add_copy,
    add_reservation,
    assert_ignored,
    assert_refused,
    fail_op,
    handle,
    make_context,
    make_instance,
    make_refusal,
    take_outputs,
)
from tests.support.node_harness import READER, STORE, WRITER, checksums_of

WRITE = Write(WRITER, "w", C1, (0, 1), SUMS, (b"a", b"b"))
LAST_WRITE = evolve(WRITE, manifest=MANIFEST)
END = EndWrite(WRITER, "end", C1, MANIFEST)
ABORT = AbortWrite(WRITER, "abort", C1)
READ = Read(READER, "r", C1, (0, 1))
WRITE_GUARD = Acquire(WRITER, "g", "process:1", C1, write=True)
WRITTEN = Reply(WRITER, Written("n1", "w", C1, (0, 1)))
STORED = {"stored_mask": 3, "checksums": SUMS}
MEMORY = make_instance(C1)


def make_writable(config=None, **fields):
    ctx = make_context(**config or {})
    add_reservation(ctx, C1, **fields)
    return ctx


def make_readable(config=None, **fields):
    ctx = make_context(**config or {})
    add_copy(ctx, C1, **fields)
    return ctx


def write_block(block, token="w", manifest=b""):
    return Write(WRITER, token, C1, (block,), (SUMS[block],), manifest=manifest)


@pytest.mark.parametrize(
    ("change", "reason", "check"),
    [
        ({"copy": C2}, "StaleCopy", "copy_known"),
        ({"copy": C2, "manifest": MANIFEST}, "StaleCopy", "copy_known"),
        ({"client": READER}, "BadRequest", "is_the_writer"),
        ({"blocks": (0, 1, 2)}, "TooLarge", "request_blocks_max"),
        ({"blocks": ()}, "BadRequest", "blocks_in_range"),
        ({"blocks": (-1, 0)}, "BadRequest", "blocks_in_range"),
        ({"blocks": (0, 2)}, "BadRequest", "blocks_in_range"),
        ({"blocks": (1, 1)}, "BadRequest", "blocks_in_range"),
        ({"checksums": (1,)}, "BadRequest", "lengths_equal"),
        ({"data": (b"a",)}, "BadRequest", "lengths_equal"),
    ],
)
def test_invalid_write_names_the_failed_check(change, reason, check):
    assert_refused(make_writable({"request_blocks_max": 2}), evolve(WRITE, **change), reason, check)


@pytest.mark.parametrize(
    ("change", "reason", "check"),
    [
        ({"copy": C2}, "StaleCopy", "copy_known"),
        ({"blocks": (0, 1, 2)}, "TooLarge", "request_blocks_max"),
        ({"blocks": (0, 2)}, "BadRequest", "blocks_in_range"),
    ],
)
def test_invalid_read_names_the_failed_check(change, reason, check):
    assert_refused(make_readable({"request_blocks_max": 2}), evolve(READ, **change), reason, check)


def test_reads_and_writes_have_separate_limits():
    ctx = make_writable({"reads_max": 2, "writes_max": 1})
    add_copy(ctx, C2)
    read = evolve(READ, copy=C2)
    assert [type(handle(ctx, each)[0]) for each in (read, write_block(0), read)] == [
        LoadBlocks,
        StoreBlocks,
        LoadBlocks,
    ]
    assert_refused(ctx, read, "Overloaded", "reads_max")
    assert_refused(ctx, write_block(1, "other"), "Overloaded", "writes_max")


def test_running_write_ignores_its_duplicate_and_excludes_overlaps():
    ctx = make_writable()
    assert handle(ctx, WRITE) == [StoreBlocks(1, MEMORY, SPEC, (0, 1), SUMS, (b"a", b"b"))]
    assert_ignored(ctx, WRITE)
    assert_refused(ctx, write_block(1, "other"), "Overloaded", "one_store_per_block")
    assert handle(ctx, events.BlocksStored(1, C1)) == [WRITTEN]


def test_only_an_identical_write_is_acknowledged_after_sealing():
    ctx = make_readable(writer=WRITER)
    assert handle(ctx, WRITE) == [WRITTEN]
    for change in ({"client": READER}, {"blocks": (0, 2)}, {"checksums": SUMS[::-1]}):
        assert_refused(ctx, evolve(WRITE, **change), "BadRequest", "write_not_ended")


@pytest.mark.parametrize("request_", [LAST_WRITE, END])
def test_repeated_seal_repeats_the_report_if_the_manifest_is_equal(request_):
    ctx = make_readable(writer=WRITER)
    ended = Reply(WRITER, WriteEnded("n1", request_.token, C1, MANIFEST))
    assert handle(ctx, request_) == [Sealed(C1, MANIFEST), ended]
    assert_refused(ctx, evolve(request_, manifest=b"x"), "ManifestMismatch", "manifest_equal")
    assert_refused(make_readable(store=STORE), request_, "StaleCopy", "copy_known")


def test_last_write_is_answered_once_after_verification():
    ctx = make_writable()
    handle(ctx, LAST_WRITE)
    assert handle(ctx, events.BlocksStored(1, C1)) == [VerifyInstance(2, MEMORY, SPEC, MANIFEST)]
    assert_ignored(ctx, LAST_WRITE)
    for other in (WRITE, evolve(LAST_WRITE, token="other"), END):
        assert_refused(ctx, other, "Overloaded", "write_not_ending")
    assert handle(ctx, events.InstanceVerified(2, C1, MANIFEST)) == [
        Sealed(C1, MANIFEST),
        Reply(WRITER, WriteEnded("n1", "w", C1, MANIFEST)),
    ]
    assert ctx.state.copies == make_readable(writer=WRITER, stored_mask=3).state.copies


def test_last_write_is_only_acknowledged_while_blocks_are_missing():
    ctx = make_writable()
    handle(ctx, write_block(1, manifest=MANIFEST))
    assert handle(ctx, events.BlocksStored(1, C1)) == [Reply(WRITER, Written("n1", "w", C1, (1,)))]
    assert ctx.state.copies == make_writable(stored_mask=2, checksums=(0, SUMS[1])).state.copies


def test_last_write_with_another_manifest_is_refused():
    ctx = make_writable()
    handle(ctx, evolve(WRITE, manifest=b"x"))
    assert handle(ctx, events.BlocksStored(1, C1)) == [
        make_refusal(WRITER, "w", C1, "ManifestMismatch", check="blocks_all_stored")
    ]


@pytest.mark.parametrize(("meanwhile", "verifies"), [(END, True), (WRITE_GUARD, False)])
def test_last_write_does_not_seal_past_a_guard_or_another_seal(meanwhile, verifies):
    ctx = make_writable()
    handle(ctx, LAST_WRITE)
    handle(ctx, meanwhile)
    verification = [VerifyInstance(2, MEMORY, SPEC, MANIFEST)] * verifies
    assert handle(ctx, events.BlocksStored(1, C1)) == [*verification, WRITTEN]


def test_write_that_ends_after_a_free_or_abort_is_refused():
    freed = make_writable()
    aborted = make_writable()
    for ctx, event in [(freed, orders.Free(C1)), (aborted, ABORT)]:
        handle(ctx, WRITE)
        handle(ctx, event)
    assert handle(freed, events.BlocksStored(1, C1)) == [
        ReleaseInstance(2, MEMORY),
        make_refusal(WRITER, "w", C1, "Freeing", check="not_freeing"),
    ]
    assert handle(aborted, events.BlocksStored(1, C1)) == [
        make_refusal(WRITER, "w", C1, "Cancelled", check="not_failed")
    ]


@pytest.mark.parametrize(
    ("reason", "refusal"), [(Reason.NO_SPACE, "NoSpace"), (Reason.LOST, "TierFailed")]
)
def test_failed_write_also_refuses_the_waiting_seal(reason, refusal):
    ctx = make_writable(**STORED)
    handle(ctx, write_block(1))
    assert handle(ctx, END) == []
    assert fail_op(ctx, 1, reason) == [
        make_refusal(WRITER, "w", C1, refusal, "EIO"),
        make_refusal(WRITER, "end", C1, "Incomplete", check="blocks_all_stored"),
    ]
    assert ctx.state.copies == make_writable(stored_mask=1, checksums=SUMS).state.copies


@pytest.mark.parametrize(
    ("request_", "completion"),
    [
        (WRITE, events.WorkFailed(1, C1, Reason.FAILED)),
        (END, events.WorkFailed(1, C1, Reason.FAILED)),
        (END, events.InstanceVerified(1, C1, MANIFEST)),
        (READ, events.WorkFailed(1, C1, Reason.FAILED)),
        (READ, events.WorkFailed(1, C1, Reason.CORRUPT)),
        (READ, events.BlocksLoaded(1, C1, SUMS)),
    ],
)
def test_freed_copy_is_released_however_its_last_operation_ends(request_, completion):
    ctx = make_readable() if request_ is READ else make_writable(**STORED)
    handle(ctx, request_)
    handle(ctx, orders.Free(C1))
    assert handle(ctx, completion)[0] == ReleaseInstance(2, MEMORY)


@pytest.mark.parametrize(
    ("fields", "reason", "check"),
    [
        ({"stored_mask": 1, "checksums": SUMS}, "Incomplete", "blocks_all_stored"),
        ({"stored_mask": 3, "checksums": (1, 2)}, "ManifestMismatch", "blocks_all_stored"),
        ({"failed": Reason.FAILED}, "StaleCopy", "not_failed"),
    ],
)
def test_invalid_seal_names_the_failed_check(fields, reason, check):
    assert_refused(make_writable(**fields), END, reason, check)


def test_seal_under_a_write_guard_names_its_holder():
    ctx = make_writable()
    handle(ctx, WRITE_GUARD)
    assert_refused(ctx, END, "Incomplete", "no_write_guard", holder="process:1")
    assert_refused(ctx, evolve(END, copy=C2), "StaleCopy", "copy_known")


@pytest.mark.parametrize(
    ("completion", "reason", "fields"),
    [
        (events.InstanceVerified(1, C1, b"x"), "ManifestMismatch", {"check": "manifest_equal"}),
        (events.WorkFailed(1, C1, Reason.CORRUPT, "EIO"), "ManifestMismatch", {"detail": "EIO"}),
        (events.WorkFailed(1, C1, Reason.LOST, "EIO"), "TierFailed", {"detail": "EIO"}),
    ],
)
def test_failed_verification_lets_the_writer_try_again(completion, reason, fields):
    ctx = make_writable(**STORED)
    handle(ctx, END)
    assert_ignored(ctx, END)
    assert handle(ctx, completion) == [make_refusal(WRITER, "end", C1, reason, **fields)]
    assert handle(ctx, END) == [VerifyInstance(2, MEMORY, SPEC, MANIFEST)]


@pytest.mark.parametrize(
    ("mapped", "recorded", "kept"), [(False, SUMS, SUMS), (True, SUMS, ()), (False, (1, 2), ())]
)
def test_verified_copy_keeps_only_checksums_that_match_its_data(mapped, recorded, kept):
    ctx = make_context()
    io.mark_verified(ctx, add_reservation(ctx, C1, mapped=mapped, checksums=recorded), MANIFEST)
    assert ctx.state.copies[C1].checksums == kept


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({}, Reason.CANCELLED),
        ({"failed": Reason.NO_SPACE}, Reason.NO_SPACE),
        ({"pending_seal": PendingSeal(WRITER, "end", MANIFEST)}, Reason.CANCELLED),
    ],
)
def test_abort_reports_the_first_failure_and_cancels_a_seal(fields, reason):
    ctx = make_writable(**fields)
    cancelled = make_refusal(WRITER, "end", C1, "Cancelled", check="write_not_aborted")
    assert handle(ctx, ABORT) == [
        CopyFailed(C1, reason),
        *[cancelled] * ("pending_seal" in fields),
        Reply(WRITER, WriteAborted("n1", "abort", C1)),
    ]
    assert ctx.state.copies == make_writable(failed=reason).state.copies


def test_abort_refuses_the_writes_that_wait_for_space():
    ctx = make_context(dram=1)
    handle(ctx, orders.Reserve(C1, SPEC, DRAM, WRITER))
    assert handle(ctx, WRITE) == []
    assert handle(ctx, ABORT)[1] == make_refusal(
        WRITER, "w", C1, "Cancelled", check="write_not_aborted"
    )


def test_invalid_abort_names_the_failed_check():
    assert_refused(make_context(), ABORT, "StaleCopy", "copy_known")
    assert_refused(make_writable(store=STORE), ABORT, "StaleCopy", "copy_known")
    assert_refused(make_writable(writer=READER), ABORT, "BadRequest", "is_the_writer")


@pytest.mark.parametrize(("known", "loaded"), [(True, (2, 0)), (False, (0, 1, 2))])
def test_read_returns_the_requested_blocks_in_their_order(known, loaded):
    sums = checksums_of("g", 3)
    ctx = make_readable(blocks=3, checksums=sums if known else ())
    ctx.state.unreadable_since = {C1: 1, DRAM: 1, C2: 1, SSD: 1}
    (load,) = handle(ctx, evolve(READ, blocks=(2, 0)))
    assert (load.blocks, load.unverified) == (loaded, False)
    done = events.BlocksLoaded(
        1, C1, tuple(sums[i] for i in loaded), tuple(b"%d" % i for i in loaded)
    )
    blocks = Blocks(
        "n1", "r", C1, (2, 0), (16, 16), "crc32", (sums[2], sums[0]), DRAM, (b"2", b"0")
    )
    assert handle(ctx, done) == [Reply(READER, blocks)]
    assert (ctx.state.copies[C1].checksums, ctx.state.unreadable_since) == (sums, {C2: 1, SSD: 1})


@pytest.mark.parametrize(
    ("known", "found", "data"),
    [(SUMS, SUMS[:1], ()), (SUMS, SUMS, (b"a",)), (SUMS, (SUMS[0], 0), ()), ((), (1, 2), ())],
)
def test_load_that_does_not_match_loses_the_copy(known, found, data):
    ctx = make_readable(checksums=known)
    handle(ctx, READ)
    lost, _, reply = handle(ctx, events.BlocksLoaded(1, C1, found, data))
    assert (lost, reply.message.refusal.reason) == (CopyLost(C1, Reason.CORRUPT), "Corrupt")
    assert ctx.state.copies[C1].checksums == known


@pytest.mark.parametrize(
    ("client", "patient", "block", "reads", "touched", "promoted"),
    [
        (READER, False, 0, {C1: 1}, True, True),
        (READER, False, 1, {C1: 0}, True, True),
        (READER, True, 0, {}, True, False),
        ("", False, 0, {}, False, False),
    ],
)
def test_only_a_client_read_counts_and_promotes(client, patient, block, reads, touched, promoted):
    ctx = make_readable({"tiers": (TierRoom(HBM, 8), TierRoom(DRAM, 8))})
    add_copy(ctx, C2)
    handle(ctx, Read(client, "r", C1, (block,), patient))
    assert len(handle(ctx, events.BlocksLoaded(1, C1, (SUMS[block],)))) == bool(client)
    assert (ctx.state.reads, C1 in ctx.state.promotions) == (reads, promoted)
    assert list(ctx.state.lru[DRAM]) == ([C2, C1] if touched else [C1, C2])


def test_later_request_of_a_split_read_does_not_make_a_copy_hot():
    ctx = make_readable({"promote": False}, stages=SSD)
    for job, block in enumerate((0, 1), 1):
        handle(ctx, evolve(READ, blocks=(block,)))
        handle(ctx, events.BlocksLoaded(job, C1, (SUMS[block],)))
    assert ctx.state.recent_reads == {C1: 1}


def test_shared_memory_reads_add_up_and_the_oldest_are_dropped():
    ctx = make_context(reads_told_max=2)
    for copy in (C1, C2, C3):
        add_copy(ctx, copy)
    ctx.state.reads = {C5: 1, C1: 10}
    handle(ctx, HaveRead(READER, ((C4, 9), (C1, 2), (C2, 3), (C1, 4))))
    assert list(ctx.state.reads.items()) == [(C2, 3), (C1, 16)]
    assert (list(ctx.state.lru[DRAM]), ctx.no_op) == ([C3, C2, C1], True)
    handle(ctx, HaveRead(READER, ((C3, 1),)))
    assert (ctx.state.reads, ctx.state.shared_reads) == ({C1: 16, C3: 1}, {C1: 6, C3: 1})


@pytest.mark.parametrize(
    ("reason", "failing", "is_lost"),
    [
        (Reason.FAILED, {}, False),
        (Reason.FAILED, {C1: NOW - 99, DRAM: NOW - 99}, False),
        (Reason.FAILED, {C1: NOW - 100}, True),
        (Reason.FAILED, {DRAM: NOW - 100}, True),
        (Reason.DEADLINE, {DRAM: NOW - 100}, True),
        (Reason.NO_SPACE, {C1: 0, DRAM: 0}, False),
    ],
)
def test_read_errors_lose_a_copy_at_the_limit(reason, failing, is_lost):
    ctx = make_readable({"unreadable_limit_ms": 100, "fetch_retry_ms": 7})
    ctx.state.unreadable_since = dict(failing)
    handle(ctx, READ)
    lost = [
        CopyLost(C1, Reason.LOST),
        ReleaseInstance(2, MEMORY),
        make_refusal(READER, "r", C1, "StaleCopy", "EIO"),
    ]
    retry = [make_refusal(READER, "r", C1, "TierFailed", "EIO", retry_after_ms=7)]
    assert fail_op(ctx, 1, reason) == (lost if is_lost else retry)
    assert ctx.state.unreadable_since == {C1: NOW, DRAM: NOW, **failing}


def test_read_that_is_retried_on_the_spare_keeps_its_priority():
    ctx = make_readable(stages={SSD: SPARE, DRAM: VERIFIED})
    handle(ctx, Read(READER, "r", C1, (1,), patient=True, unverified=True))
    assert fail_op(ctx, 1, Reason.LOST) == [
        TierChanged(C1, SSD),
        ReleaseInstance(2, MEMORY),
        LoadBlocks(3, Instance(C1, SSD), SPEC, (1,)),
    ]
    assert ctx.state.ops[3] == StorageOp(
        3,
        OpKind.LOAD,
        C1,
        SSD,
        NOW,
        ((C1, SSD),),
        READER,
        "r",
        (1,),
        loaded=(1,),
        low_priority=True,
    )


def test_verified_copy_without_a_readable_instance_violates_an_invariant():
    with pytest.raises(InvariantViolation, match=r"^COPY-2"):
        handle(make_readable(stages={DRAM: FILLING}), READ)


@pytest.mark.parametrize(
    ("scrub_ms", "due", "next_due", "starts"),
    [
        (50, 0, NOW + 50, False),
        (50, NOW, NOW + 50, True),
        (50, NOW + 1, NOW + 1, False),
        (0, 5, 5, False),
    ],
)
def test_scrub_pass_starts_one_interval_after_the_first_tick(scrub_ms, due, next_due, starts):
    ctx = make_readable({"scrub_ms": scrub_ms, "read_back_ms": 7}, stages=SSD)
    ctx.state.scrub_at = due
    io.scrub_next_copy(ctx)
    assert take_outputs(ctx) == [LoadBlocks(1, Instance(C1, SSD), SPEC, (0, 1))] * starts
    assert (ctx.state.scrub_at, ctx.state.scrub_read_at) == (next_due, NOW + 7 if starts else 0)


@pytest.mark.parametrize(
    ("queued", "last", "queue", "passes"),
    [
        ([C5], C4, [C5, C3], {0: (C3, C4)}),
        ([C5], C2, [C5], {}),
        ([C5, C1], C4, [C5, C1], {0: (C1, C4)}),
    ],
)
def test_running_scrub_pass_queues_its_next_batch_of_files(
    monkeypatch, queued, last, queue, passes
):
    monkeypatch.setattr(io, "SCRUB_BATCH", 2)
    ctx = make_context()
    for copy, tier in [(C1, SSD), (C2, DRAM), (C3, SSD), (C4, SSD)]:
        add_copy(ctx, copy, tier)
    state = ctx.state
    state.scrub_queue = dict.fromkeys(queued, True)
    state.scrub_passes = {0: (C1, last)}
    state.scrub_at = NOW
    state.scrub_read_at = NOW + 1
    io.scrub_next_copy(ctx)
    assert (state.scrub_queue, state.scrub_passes) == (dict.fromkeys(queue, True), passes)
    assert take_outputs(ctx) == []


def test_run_is_scrubbed_in_parts(monkeypatch):
    ctx = make_context()
    copy = add_copy(ctx, C1, SSD, blocks=5)
    ctx.set_copy_record(evolve(copy, spec=evolve(copy.spec, members=(copy.spec.group,) * 5)))
    add_copy(ctx, C2, SSD, blocks=3)
    monkeypatch.setattr(io, "SCRUB_BYTES", 2 * max(copy.spec.sizes))
    ctx.state.scrub_queue = {C1: True, C2: True}
    for _ in range(5):
        ctx.state.scrub_read_at = 0
        ctx.state.ops.clear()
        io.scrub_next_copy(ctx)
    assert [load.blocks for load in take_outputs(ctx)] == [(0, 1), (2, 3), (4,), (0, 1, 2)]


def test_scrub_pass_without_files_still_pauses_between_batches():
    ctx = make_readable({"read_back_ms": 7})
    ctx.state.scrub_passes = {1: (NO_COPY, CopyId(1, 1, 0)), 0: (NO_COPY, C1)}
    io.scrub_next_copy(ctx)
    assert (list(ctx.state.scrub_passes), ctx.state.scrub_read_at) == ([1], NOW + 7)


@pytest.mark.parametrize(
    ("batch", "kind", "client", "left"),
    [
        (4, OpKind.LOAD, READER, [C5]),
        (4, OpKind.STORE, "", [C5]),
        (3, OpKind.STORE, "", [C4, C5]),
        (4, OpKind.LOAD, "", [C1, C2, C3, C4, C5]),
    ],
)
def test_scrub_reads_one_copy_that_still_needs_it(monkeypatch, batch, kind, client, left):
    monkeypatch.setattr(io, "SCRUB_BATCH", batch)
    ctx = make_context()
    add_copy(ctx, C2, SSD, condition=Condition.FREEING)
    add_copy(ctx, C3, SSD)
    add_copy(ctx, C4, SSD, checksums=())
    add_copy(ctx, C5, SSD)
    ctx.begin_storage_op(kind, C5, SSD, client=client)
    ctx.state.scrub_queue = {C1: True, C2: True, C3: False, C4: False, C5: True}
    ctx.state.scrub_read_at = NOW
    io.scrub_next_copy(ctx)
    assert list(ctx.state.scrub_queue) == left
    assert take_outputs(ctx) == [LoadBlocks(2, Instance(C4, SSD), SPEC, (0, 1))] * (C4 not in left)


def test_refusal_without_a_detail_or_check_leaves_them_empty():
    assert handle(make_context(), READ) == [
        make_refusal(READER, "r", C1, "StaleCopy", check="copy_known")
    ]
    ctx = make_context()
    ctx.reject_request(READ, "Overloaded")
    assert take_outputs(ctx) == [make_refusal(READER, "r", C1, "Overloaded")]


@pytest.mark.parametrize("queued", [1_023, 1_024])
def test_scrub_pass_waits_while_a_whole_batch_is_queued(queued):
    ctx = make_readable(stages=SSD)
    ctx.state.scrub_queue = dict.fromkeys(range(queued))
    ctx.state.scrub_read_at = NOW + 1
    ctx.state.scrub_passes[0] = (NO_COPY, C1)
    io.scrub_next_copy(ctx)
    assert len(ctx.state.scrub_queue) == 1_024
