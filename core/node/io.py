"""A node's data path: `Write`, `EndWrite`, `AbortWrite`, `Read` and their I/O completions.

A write ends by sealing: the node rereads the stored data and compares it with the writer's manifest
before it marks the copy verified (see "Incomplete write" in why.md). A read returns either data
whose checksums were verified or an error (BYTES-1). A reader can ask to verify the data itself,
and a writer can leave that to the readers.
"""

from __future__ import annotations

from itertools import islice

from pinfold.core.commands import Spec
from pinfold.core.effects import LoadBlocks, StoreBlocks, VerifyInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import BlocksLoaded, InstanceVerified, WorkFailed
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, Peer, Reason, Tier, manifest_hash
from pinfold.core.node.context import StepContext
from pinfold.core.node.freeing import discard_bad_instance, release_retired_instances_not_in_use
from pinfold.core.node.guards import (
    find_read_refusal,
    find_write_guard,
    find_write_refusal,
    list_running_writes,
)
from pinfold.core.node.read_counts import (
    count_chunks_read,
    list_reported_chunks,
)
from pinfold.core.node.relaying import start_relayed_read
from pinfold.core.node.state import (
    Copy,
    NodeState,
    OpKind,
    PendingSeal,
    Stage,
    StorageOp,
    find_instance_in_tier,
    find_readable_instance,
    find_relay,
    get_id_range,
    list_copies_in_range,
    make_block_mask,
)
from pinfold.core.node.tiering import promote_after_read, promote_before_read, record_read
from pinfold.core.reports import Condition, CopyFailed, Sealed
from pinfold.core.requests import (
    AbortWrite,
    Blocks,
    EndWrite,
    HaveRead,
    Read,
    Write,
    WriteAborted,
    WriteEnded,
    Written,
)
from pinfold.core.runs import count_chunk_starts

SCRUB_BATCH = 1_024
"""The most copies that one step adds to the scrub queue, or skips in it."""
SCRUB_BYTES = 16 << 20
"""A run is scrubbed in parts of this size, because clients' reads wait for a part's buffers."""


def has_invalid_blocks(blocks: tuple[int, ...], count: int) -> bool:
    """Return whether `blocks` is empty, has duplicates, or has an index outside `range(count)`."""
    return (
        not blocks
        or min(blocks) < 0
        or max(blocks) >= count
        or make_block_mask(blocks).bit_count() != len(blocks)
    )


def is_at_op_limit(ctx: StepContext, kind: OpKind, limit: int) -> bool:
    """Return whether at least `limit` storage operations of this kind are running.

    The total is compared first, which nearly always avoids counting by kind.
    """
    ops = ctx.state.ops
    return len(ops) >= limit and sum(1 for op in ops.values() if op.kind is kind) >= limit


def on_write(ctx: StepContext, request: Write) -> None:
    """Store blocks of a reserved copy. The storage operation acts as the write guard."""
    copy = ctx.state.copies.get(request.copy)
    if (
        request.manifest
        and copy is not None
        and (
            copy.condition is Condition.VERIFIED
            or _is_duplicate_end_write(copy.pending_seal, request)
        )
    ):
        on_end_write(ctx, request)  # a retry: these blocks are already stored
        return
    if (
        copy is not None
        and copy.condition is Condition.VERIFIED
        and _is_resent_write(copy, request)
    ):
        ctx.reply(
            request.client,
            Written(ctx.config.name, request.token, copy.id, request.blocks),
            copy.id,
        )
        return
    reason, check = find_write_refusal(copy, request.client)
    if check == "has_space":
        ctx.queue_write_until_allocated(request)
        return
    if reason or copy is None:
        ctx.reject_request(request, reason, check=check)
        return
    count = len(request.blocks)
    if count > ctx.config.request_blocks_max:
        ctx.reject_request(request, "TooLarge", check="request_blocks_max")
    elif has_invalid_blocks(request.blocks, len(copy.spec.sizes)):
        ctx.reject_request(
            request,
            "BadRequest",
            "block indexes must be distinct and in range",
            check="blocks_in_range",
        )
    elif len(request.checksums) != count or len(request.data) not in (0, count):
        ctx.reject_request(
            request,
            "BadRequest",
            "expected one checksum and one buffer per block",
            check="lengths_equal",
        )
    elif is_at_op_limit(ctx, OpKind.STORE, ctx.config.writes_max):
        ctx.reject_request(request, "Overloaded", check="writes_max")
    else:
        mask = make_block_mask(request.blocks)
        for running, client, token in list_running_writes(ctx.state, copy.id):
            if (client, token) == (request.client, request.token):
                ctx.ignore_event()  # duplicate of a running write, which will respond
                return
            if running & mask:
                # Concurrent writes to one block have no defined order.
                ctx.reject_request(
                    request,
                    "Overloaded",
                    "one of these blocks is already being written",
                    check="one_store_per_block",
                )
                return
        instance = copy.places[0].instance
        if copy.skips_hash != request.unverified:
            ctx.set_copy_record(evolve(copy, skips_hash=request.unverified))
        job = ctx.begin_storage_op(
            OpKind.STORE,
            copy.id,
            instance.tier,
            ((copy.id, instance.tier),),
            client=request.client,
            token=request.token,
            blocks=request.blocks,
            checksums=request.checksums,
            manifest=request.manifest,
        )
        ctx.submit_io(
            StoreBlocks(job, instance, copy.spec, request.blocks, request.checksums, request.data)
        )


def _is_resent_write(copy: Copy, request: Write) -> bool:
    """Return whether the writer is resending blocks of a completed write, after a lost response."""
    known_checksums = copy.checksums
    if copy.writer != request.client or has_invalid_blocks(request.blocks, len(known_checksums)):
        return False
    return tuple([known_checksums[block] for block in request.blocks]) == request.checksums


def mark_blocks_stored(copy: Copy, blocks: tuple[int, ...], checksums: tuple[int, ...]) -> Copy:
    """Return the copy with these blocks marked as stored and their checksums recorded."""
    known_checksums = list(copy.checksums or (0,) * len(copy.spec.sizes))
    for block, checksum in zip(blocks, checksums, strict=True):
        known_checksums[block] = checksum
    return evolve(
        copy,
        stored_mask=copy.stored_mask | make_block_mask(blocks),
        checksums=tuple(known_checksums),
    )


def on_write_stored(ctx: StepContext, op: StorageOp) -> None:
    """Acknowledge a `Write` whose blocks were stored, or verify the copy after the last one.

    The last `Write` is the one that carries the manifest hash. If the copy was freed or its write
    aborted meanwhile, the writer gets a refusal.
    """
    copy = ctx.state.copies[op.copy]
    if copy.condition is Condition.FREEING:
        ctx.send_refusal(op.client, op.token, copy.id, "Freeing", check="not_freeing")
    elif copy.failed:
        ctx.send_refusal(op.client, op.token, copy.id, "Cancelled", check="not_failed")
    else:
        copy = ctx.set_copy_record(mark_blocks_stored(copy, op.blocks, op.checksums))
        if (
            op.manifest
            and copy.pending_seal is None
            and find_write_guard(ctx.state, copy.id) is None
        ):
            copy = ctx.set_copy_record(
                evolve(copy, pending_seal=PendingSeal(op.client, op.token, op.manifest, op.blocks))
            )
        else:
            ctx.reply(op.client, Written(ctx.config.name, op.token, copy.id, op.blocks), copy.id)
        verify_copy_if_all_blocks_are_stored(ctx, copy)
    release_retired_instances_not_in_use(ctx, op.copy)


def on_write_failed(ctx: StepContext, op: StorageOp, event: WorkFailed) -> None:
    """Refuse a `Write` whose storage operation failed.

    Its blocks may be partly written, so they do not count as stored until they are rewritten.
    """
    reason = "NoSpace" if event.reason is Reason.NO_SPACE else "TierFailed"
    ctx.send_refusal(op.client, op.token, op.copy, reason, event.detail)
    copy = ctx.state.copies[op.copy]
    if copy.condition is Condition.RESERVED:
        copy = ctx.set_copy_record(
            evolve(copy, stored_mask=copy.stored_mask & ~make_block_mask(op.blocks))
        )
        verify_copy_if_all_blocks_are_stored(ctx, copy)
    release_retired_instances_not_in_use(ctx, op.copy)


def _is_duplicate_end_write(pending_seal: PendingSeal | None, request: EndWrite | Write) -> bool:
    """Return whether `request` is a duplicate of the pending request to finish the write."""
    return pending_seal is not None and (pending_seal.client, pending_seal.token) == (
        request.client,
        request.token,
    )


def on_end_write(ctx: StepContext, request: EndWrite | Write) -> None:
    """Start sealing a copy: verify its stored data against the writer's manifest.

    If the copy is already verified, repeat the response and the `Sealed` report.
    """
    copy = ctx.state.copies.get(request.copy)
    if copy is not None and copy.condition is Condition.VERIFIED and not copy.store:
        if copy.manifest == request.manifest:
            ctx.queue_report_to_directory(Sealed(copy.id, copy.manifest))
            ctx.reply(
                request.client, WriteEnded(ctx.config.name, request.token, copy.id, copy.manifest)
            )
        else:
            ctx.reject_request(request, "ManifestMismatch", check="manifest_equal")
        return
    if copy is not None and _is_duplicate_end_write(copy.pending_seal, request):
        ctx.ignore_event()
        return
    reason, check = find_write_refusal(copy, request.client)
    holder = None if copy is None else find_write_guard(ctx.state, copy.id)
    if reason or copy is None:
        ctx.reject_request(request, reason, check=check)
    elif holder is not None:
        # Data can still change under a write guard, so later reads might differ from what is
        # verified now.
        ctx.reject_request(
            request,
            "Incomplete",
            "a write guard is held",
            check="no_write_guard",
            holder=holder.owner,
        )
    elif not list_running_writes(ctx.state, copy.id) and _find_end_write_refusal(
        copy, request.manifest
    ):
        ctx.reject_request(
            request, _find_end_write_refusal(copy, request.manifest), check="blocks_all_stored"
        )
    else:
        pending_seal = PendingSeal(request.client, request.token, request.manifest)
        verify_copy_if_all_blocks_are_stored(
            ctx, ctx.set_copy_record(evolve(copy, pending_seal=pending_seal))
        )


def _find_end_write_refusal(copy: Copy, manifest: bytes) -> str:
    """Return the reason why the write cannot be finished, or "" if there is none.

    This checks only the recorded blocks and checksums. A copy that was written directly to memory,
    under a write guard, has no such records and can be checked only by reading it.
    """
    count = len(copy.spec.sizes)
    if copy.mapped:
        return ""
    if copy.stored_mask.bit_count() != count:
        return "Incomplete"
    if manifest_hash(copy.spec.checksum, copy.spec.sizes, copy.checksums) != manifest:
        return "ManifestMismatch"
    return ""


def verify_copy_if_all_blocks_are_stored(ctx: StepContext, copy: Copy) -> None:
    """Verify a copy whose writer has asked to finish, once no blocks are still being stored."""
    pending_seal = copy.pending_seal
    if pending_seal is None or list_running_writes(ctx.state, copy.id):
        return
    reason = _find_end_write_refusal(copy, pending_seal.manifest)
    if reason:
        ctx.set_copy_record(evolve(copy, pending_seal=None))
        # The last `Write` was stored, but earlier blocks are still missing, so acknowledge only
        # that request.
        if pending_seal.blocks and reason == "Incomplete":
            ctx.reply(
                pending_seal.client,
                Written(ctx.config.name, pending_seal.token, copy.id, pending_seal.blocks),
                copy.id,
            )
        else:
            ctx.send_refusal(
                pending_seal.client, pending_seal.token, copy.id, reason, check="blocks_all_stored"
            )
        return
    start_verification(ctx, copy, pending_seal.manifest)


def start_verification(ctx: StepContext, copy: Copy, manifest: bytes) -> None:
    """Start rereading a copy's FILLING instance to verify it against `manifest`."""
    instance = copy.places[0].instance
    job = ctx.begin_storage_op(OpKind.VERIFY, copy.id, instance.tier, ((copy.id, instance.tier),))
    unverified = copy.skips_hash and instance.tier is Tier.DRAM and not copy.mapped
    ctx.submit_io(VerifyInstance(job, instance, copy.spec, manifest, unverified))


def mark_verified(ctx: StepContext, copy: Copy, manifest: bytes) -> None:
    """Make a copy readable, after all its data was verified against `manifest` (COPY-1)."""
    known_checksums = () if copy.mapped else copy.checksums
    if (
        known_checksums
        and manifest_hash(copy.spec.checksum, copy.spec.sizes, known_checksums) != manifest
    ):
        # The source peer sent wrong checksums for correct data. The first read recomputes them.
        known_checksums = ()
    copy = evolve(
        copy,
        condition=Condition.VERIFIED,
        manifest=manifest,
        checksums=known_checksums,
        pending_seal=None,
    )
    ctx.replace_copy_instance_in_tier(copy, evolve(copy.places[0], stage=Stage.VERIFIED))
    if ctx.state.flush_queue is not None:
        ctx.state.flush_queue.append(copy.id)


def on_write_verified(ctx: StepContext, op: StorageOp, event: InstanceVerified) -> None:
    """Seal a copy if its verified data matches the writer's manifest, and respond to the writer."""
    copy = ctx.state.copies[op.copy]
    pending_seal = copy.pending_seal
    if pending_seal is not None and event.manifest == pending_seal.manifest:
        mark_verified(ctx, copy, event.manifest)
        ctx.queue_report_to_directory(Sealed(copy.id, event.manifest))
        response = WriteEnded(ctx.config.name, pending_seal.token, copy.id, event.manifest)
        ctx.reply(pending_seal.client, response, copy.id)
    elif pending_seal is not None:
        ctx.set_copy_record(evolve(copy, pending_seal=None))
        ctx.send_refusal(
            pending_seal.client,
            pending_seal.token,
            copy.id,
            "ManifestMismatch",
            check="manifest_equal",
        )
    release_retired_instances_not_in_use(ctx, op.copy)


def on_write_verify_failed(ctx: StepContext, op: StorageOp, event: WorkFailed) -> None:
    """Refuse to finish a write whose verification failed.

    The copy stays RESERVED, so the writer may retry.
    """
    copy = ctx.state.copies[op.copy]
    pending_seal = copy.pending_seal
    if pending_seal is not None:
        reason = "ManifestMismatch" if event.reason is Reason.CORRUPT else "TierFailed"
        ctx.set_copy_record(evolve(copy, pending_seal=None))
        ctx.send_refusal(pending_seal.client, pending_seal.token, copy.id, reason, event.detail)
    release_retired_instances_not_in_use(ctx, op.copy)


def on_abort_write(ctx: StepContext, request: AbortWrite) -> None:
    """Abort a write and report it as failed. Repeating the request is harmless.

    The copy keeps its slots until the directory frees it.
    """
    copy = ctx.state.copies.get(request.copy)
    reason, check = find_write_refusal(copy, request.client)
    if copy is not None and not copy.store and reason in ("Overloaded", "StaleCopy"):
        # A write can be aborted even if it is being verified, waits for space or has already
        # failed.
        reason = ""
    if reason or copy is None:
        ctx.reject_request(request, reason, check=check)
        return
    if copy.pending_seal is not None:
        ctx.send_refusal(
            copy.pending_seal.client,
            copy.pending_seal.token,
            copy.id,
            "Cancelled",
            check="write_not_aborted",
        )
    ctx.cancel_queued_order(copy.id, "Cancelled", "write_not_aborted")
    copy = ctx.set_copy_record(
        evolve(copy, pending_seal=None, failed=copy.failed or Reason.CANCELLED)
    )
    ctx.queue_report_to_directory(CopyFailed(copy.id, copy.failed))
    ctx.reply(request.client, WriteAborted(ctx.config.name, request.token, copy.id), copy.id)


def on_read(ctx: StepContext, request: Read) -> None:
    """Load blocks from the copy's fastest instance, which is guarded until the load completes."""
    copy = ctx.state.copies.get(request.copy)
    reason, check = find_read_refusal(copy)
    if relay := find_relay(ctx.state, request.copy):
        if _try_accept_read(ctx, request, relay.spec, OpKind.RELAY):
            start_relayed_read(ctx, relay, request)
    elif reason or copy is None:
        ctx.reject_request(request, reason, check=check)
    elif _try_accept_read(ctx, request, copy.spec, OpKind.LOAD):
        if not request.patient:
            promote_before_read(ctx, copy, request.blocks, request.span)
        start_load(
            ctx,
            copy,
            request.client,
            request.token,
            request.blocks,
            request.patient,
            unverified=request.unverified,
        )


def _try_accept_read(ctx: StepContext, request: Read, spec: Spec, kind: OpKind) -> bool:
    """Refuse an invalid or excessive read. Each kind has its own limit, as a store may hang."""
    if len(request.blocks) > ctx.config.request_blocks_max:
        ctx.reject_request(request, "TooLarge", check="request_blocks_max")
    elif has_invalid_blocks(request.blocks, len(spec.sizes)):
        ctx.reject_request(
            request,
            "BadRequest",
            "block indexes must be distinct and in range",
            check="blocks_in_range",
        )
    elif is_at_op_limit(ctx, kind, ctx.config.reads_max):
        ctx.reject_request(request, "Overloaded", check="reads_max")
    else:
        return True
    return False


def start_load(
    ctx: StepContext,
    copy: Copy,
    client: Peer,
    token: str,
    blocks: tuple[int, ...],
    low_priority: bool = False,
    *,
    unverified: bool = False,
) -> None:
    """Start loading blocks of a readable copy.

    Until the copy's block checksums are known, all blocks are read, because the manifest hash
    covers them only together. Afterwards, blocks can be read and verified individually.
    """
    place = find_readable_instance(copy, ctx.config)
    if place is None:
        raise InvariantViolation("COPY-2", f"{copy.id} is verified but has no verified instance")
    loaded = blocks if copy.checksums else tuple(range(len(copy.spec.sizes)))
    tier = place.instance.tier
    job = ctx.begin_storage_op(
        OpKind.LOAD,
        copy.id,
        tier,
        ((copy.id, tier),),
        client=client,
        token=token,
        blocks=blocks,
        loaded=loaded,
        low_priority=low_priority,
    )
    ctx.submit_io(LoadBlocks(job, place.instance, copy.spec, loaded, unverified))


def on_blocks_loaded(ctx: StepContext, op: StorageOp, event: BlocksLoaded) -> None:
    """Verify the checksums of loaded blocks, and respond to the reader.

    On a mismatch, read another instance of the copy, or refuse if there is none.
    """
    copy = ctx.state.copies[op.copy]
    known_checksums = copy.checksums
    if len(event.checksums) != len(op.loaded) or len(event.data) not in (0, len(op.loaded)):
        intact = False
    elif known_checksums:
        intact = all(
            known_checksums[block] == found
            for block, found in zip(op.loaded, event.checksums, strict=True)
        )
    else:
        intact = (
            manifest_hash(copy.spec.checksum, copy.spec.sizes, event.checksums) == copy.manifest
        )
        if intact:
            copy = ctx.set_copy_record(evolve(copy, checksums=event.checksums))
    if not intact:
        _discard_instance_and_retry_read(
            ctx, op, Reason.CORRUPT, "the bytes do not match their checksums"
        )
        return
    ctx.state.unreadable_since.pop(copy.id, None)
    position_of = {block: index for index, block in enumerate(op.loaded)}
    checksums = tuple([event.checksums[position_of[block]] for block in op.blocks])
    data = tuple([event.data[position_of[block]] for block in op.blocks]) if event.data else ()
    sizes = tuple([copy.spec.sizes[block] for block in op.blocks])
    response = Blocks(
        ctx.config.name,
        op.token,
        copy.id,
        op.blocks,
        sizes,
        copy.spec.checksum,
        checksums,
        op.tier,
        data,
    )
    ctx.reply(op.client, response, copy.id)
    if op.client and not op.low_priority:
        chunks = count_chunk_starts(copy.spec, op.blocks)
        count_chunks_read(ctx, copy.id, chunks)
        if chunks:
            record_read(ctx.state, copy.id, chunks)
    place = find_instance_in_tier(copy, op.tier)
    if op.client and place is not None and place.stage is Stage.VERIFIED:
        ctx.state.lru[op.tier].move_to_end(copy.id)
        if not op.low_priority:
            promote_after_read(ctx, copy, op.tier)
    release_retired_instances_not_in_use(ctx, op.copy)


def on_shared_memory_reads(ctx: StepContext, request: HaveRead) -> None:
    """Count a local client's shared-memory reads as if they had been `Read` requests."""
    ctx.no_op = True
    state = ctx.state
    for copy, chunks in list_reported_chunks(state, request):
        for lru in state.lru.values():
            if copy in lru:
                lru.move_to_end(copy)
        state.shared_reads[copy] = state.shared_reads.get(copy, 0) + chunks
        count_chunks_read(ctx, copy, chunks)
        record_read(state, copy, chunks)


def on_load_failed(ctx: StepContext, op: StorageOp, event: WorkFailed) -> None:
    """Handle a failed read, discarding the instance if its data is LOST or CORRUPT.

    An isolated I/O error only refuses the request. Errors that persist count as LOST.
    """
    is_io_error = event.reason is Reason.FAILED and not event.is_at_limit
    reason = (
        Reason.LOST
        if is_io_error and _record_read_failure_and_check_timeout(ctx, op)
        else event.reason
    )
    if reason in (Reason.LOST, Reason.CORRUPT):
        _discard_instance_and_retry_read(ctx, op, reason, event.detail)
    else:
        retry = ctx.config.fetch_retry_ms
        ctx.send_refusal(
            op.client, op.token, op.copy, "TierFailed", event.detail, retry_after_ms=retry
        )
        release_retired_instances_not_in_use(ctx, op.copy)


def _record_read_failure_and_check_timeout(ctx: StepContext, op: StorageOp) -> bool:
    """Record a failed client read, and return whether the outage exceeds `unreadable_limit_ms`.

    After that limit, a copy whose read fails is declared lost. Otherwise the groups on a dead disk
    could never be written again. A disk that recovers within the limit keeps all its groups, and
    one that recovers later keeps those that no client requested. Failed scrub reads do not count.
    """
    if not op.client:
        return False
    unreadable = ctx.state.unreadable_since
    since = min(unreadable.setdefault(copy_or_tier, ctx.now) for copy_or_tier in (op.copy, op.tier))
    return ctx.now - since >= ctx.config.unreadable_limit_ms


def scrub_next_copy(ctx: StepContext) -> None:
    """On each `Tick`, read the next copy in the scrub queue, unless a scrub read is running.

    Scrubbing finds corruption before a client needs the data.
    """
    state = ctx.state
    config = ctx.config
    if config.scrub_ms and state.scrub_at <= ctx.now:
        if state.scrub_at and state.scrub_pass is None:
            state.scrub_pass = get_id_range(state)
        state.scrub_at = ctx.now + config.scrub_ms
    if state.scrub_pass and len(state.scrub_queue) < SCRUB_BATCH:
        _, last = state.scrub_pass
        batch = list_copies_in_range(state, state.scrub_pass, SCRUB_BATCH)
        state.scrub_pass = (batch[-1].id, last) if len(batch) == SCRUB_BATCH else None
        for tier in state.spares:
            state.scrub_queue |= {each.id: True for each in batch if each.id in state.lru[tier]}
    if not (state.scrub_queue or state.scrub_pass) or state.scrub_read_at > ctx.now:
        return
    state.scrub_read_at = ctx.now + config.read_back_ms
    if any(op.kind is OpKind.LOAD and not op.client for op in state.ops.values()):
        return
    for copy_id, always in list(islice(state.scrub_queue.items(), SCRUB_BATCH)):
        copy = state.copies.get(copy_id)
        if (
            copy is not None
            and copy.condition is Condition.VERIFIED
            and (always or not copy.checksums)
        ):
            start_load(ctx, copy, Peer(""), "", _take_blocks_to_scrub(state, copy))
            return
        del state.scrub_queue[copy_id]


def _take_blocks_to_scrub(state: NodeState, copy: Copy) -> tuple[int, ...]:
    """Return a copy's next blocks. With its last ones, it leaves the scrub queue."""
    sizes = copy.spec.sizes
    resumed, next_block = state.scrub_resume
    start = next_block if resumed == copy.id else 0
    stop = len(sizes)
    if copy.spec.members and copy.checksums:
        stop = min(stop, start + max(1, SCRUB_BYTES // max(1, *sizes)))
    if stop < len(sizes):
        state.scrub_resume = (copy.id, stop)
    else:
        state.scrub_resume = (NO_COPY, 0)
        del state.scrub_queue[copy.id]
    return tuple(range(start, stop))


def _discard_instance_and_retry_read(
    ctx: StepContext, op: StorageOp, reason: Reason, detail: str
) -> None:
    discard_bad_instance(ctx, op.copy, op.tier, reason)
    copy = ctx.state.copies.get(op.copy)
    if copy is not None and copy.condition is Condition.VERIFIED:
        start_load(ctx, copy, op.client, op.token, op.blocks, op.low_priority)
    else:
        refusal = "Corrupt" if reason is Reason.CORRUPT else "StaleCopy"
        ctx.send_refusal(op.client, op.token, op.copy, refusal, detail)
    release_retired_instances_not_in_use(ctx, op.copy)
