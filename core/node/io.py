"""A node's data path: `Write`, `EndWrite`, `AbortWrite`, `Read` and their I/O completions.

A write ends by sealing: the node rereads the stored data and compares it with the writer's manifest
before it marks the copy verified (see "Incomplete write" in why.md). A read returns either data
whose checksums were verified or an error (BYTES-1).
"""

from __future__ import annotations

from pinfold.core.effects import LoadBlocks, StoreBlocks, VerifyInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import BlocksLoaded, InstanceVerified, WorkFailed
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Peer, Reason, manifest_hash
from pinfold.core.node.context import Turn
from pinfold.core.node.freeing import place_is_bad, settle
from pinfold.core.node.guards import stores_running, why_unreadable, why_unwritable, writer_guard
from pinfold.core.node.state import (
    Copy,
    Ending,
    Kind,
    Stage,
    Work,
    mask_of,
    place_of,
    readable_place,
)
from pinfold.core.node.tiering import promote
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


def bad_blocks(blocks: tuple[int, ...], count: int) -> bool:
    """Return whether `blocks` is empty, has duplicates, or has an index outside `range(count)`."""
    return (
        not blocks
        or min(blocks) < 0
        or max(blocks) >= count
        or mask_of(blocks).bit_count() != len(blocks)
    )


def too_many(turn: Turn, kind: Kind, limit: int) -> bool:
    """Return whether at least `limit` storage operations of this kind are running.

    The total is compared first, which nearly always avoids counting by kind.
    """
    works = turn.state.works
    return len(works) >= limit and sum(1 for work in works.values() if work.kind is kind) >= limit


def write(turn: Turn, request: Write) -> None:
    """Store blocks of a reserved copy. The storage operation acts as the write guard."""
    copy = turn.state.copies.get(request.copy)
    if (
        request.manifest
        and copy is not None
        and (copy.condition is Condition.VERIFIED or _is_of(copy.ending, request))
    ):
        end_write(turn, request)  # a retry: these blocks are already stored
        return
    if copy is not None and copy.condition is Condition.VERIFIED and _has_them(copy, request):
        turn.reply(
            request.client,
            Written(turn.config.name, request.token, copy.id, request.blocks),
            copy.id,
        )
        return
    reason, check = why_unwritable(copy, request.client)
    if check == "has_space":
        turn.park(request)
        return
    if reason or copy is None:
        turn.deny(request, reason, check=check)
        return
    count = len(request.blocks)
    if count > turn.config.request_blocks_max:
        turn.deny(request, "TooLarge", check="request_blocks_max")
    elif bad_blocks(request.blocks, len(copy.spec.sizes)):
        turn.deny(
            request,
            "BadRequest",
            "block indexes must be distinct and in range",
            check="blocks_in_range",
        )
    elif len(request.checksums) != count or len(request.data) not in (0, count):
        turn.deny(
            request,
            "BadRequest",
            "expected one checksum and one buffer per block",
            check="lengths_equal",
        )
    elif too_many(turn, Kind.STORE, turn.config.writes_max):
        turn.deny(request, "Overloaded", check="writes_max")
    else:
        mask = mask_of(request.blocks)
        for running, client, token in stores_running(turn.state, copy.id):
            if (client, token) == (request.client, request.token):
                turn.drop()  # duplicate of a running write, which will respond
                return
            if running & mask:
                # Concurrent writes to one block have no defined order.
                turn.deny(
                    request,
                    "Overloaded",
                    "one of these blocks is already being written",
                    check="one_store_per_block",
                )
                return
        instance = copy.places[0].instance
        job = turn.begin(
            Kind.STORE,
            copy.id,
            instance.tier,
            ((copy.id, instance.tier),),
            client=request.client,
            token=request.token,
            blocks=request.blocks,
            checksums=request.checksums,
            manifest=request.manifest,
        )
        turn.transfer(
            StoreBlocks(job, instance, copy.spec, request.blocks, request.checksums, request.data)
        )


def _has_them(copy: Copy, request: Write) -> bool:
    """Return whether the writer is resending blocks of a sealed copy, after a lost response."""
    known = copy.checksums
    if copy.writer != request.client or bad_blocks(request.blocks, len(known)):
        return False
    return tuple([known[block] for block in request.blocks]) == request.checksums


def note_stored(copy: Copy, blocks: tuple[int, ...], checksums: tuple[int, ...]) -> Copy:
    """Return the copy with these blocks marked as stored and their checksums recorded."""
    known = list(copy.checksums or (0,) * len(copy.spec.sizes))
    for block, checksum in zip(blocks, checksums, strict=True):
        known[block] = checksum
    return evolve(copy, stored=copy.stored | mask_of(blocks), checksums=tuple(known))


def write_stored(turn: Turn, work: Work) -> None:
    """Respond to a `Write` whose blocks were stored, or start sealing if it had a manifest.

    If the copy was freed or its write aborted meanwhile, the writer gets a refusal.
    """
    copy = turn.state.copies[work.copy]
    if copy.condition is Condition.FREEING:
        turn.refuse(work.client, work.token, copy.id, "Freeing", check="not_freeing")
    elif copy.failed:
        turn.refuse(work.client, work.token, copy.id, "Cancelled", check="not_failed")
    else:
        copy = turn.put(note_stored(copy, work.blocks, work.checksums))
        if work.manifest and copy.ending is None and writer_guard(turn.state, copy.id) is None:
            copy = turn.put(
                evolve(copy, ending=Ending(work.client, work.token, work.manifest, work.blocks))
            )
        else:
            turn.reply(
                work.client, Written(turn.config.name, work.token, copy.id, work.blocks), copy.id
            )
        go_on_ending(turn, copy)
    settle(turn, work.copy)


def write_failed(turn: Turn, work: Work, event: WorkFailed) -> None:
    """Refuse a `Write` whose storage operation failed.

    Its blocks may be partly written, so they do not count as stored until they are rewritten.
    """
    reason = "NoSpace" if event.reason is Reason.NO_SPACE else "TierFailed"
    turn.refuse(work.client, work.token, work.copy, reason, event.detail)
    copy = turn.state.copies[work.copy]
    if copy.condition is Condition.RESERVED:
        copy = turn.put(evolve(copy, stored=copy.stored & ~mask_of(work.blocks)))
        go_on_ending(turn, copy)
    settle(turn, work.copy)


def _is_of(ending: Ending | None, request: EndWrite | Write) -> bool:
    """Return whether `request` is a duplicate of the request that started the pending seal."""
    return ending is not None and (ending.client, ending.token) == (request.client, request.token)


def end_write(turn: Turn, request: EndWrite | Write) -> None:
    """Start sealing a copy: verify its stored data against the writer's manifest.

    If the copy is already verified, repeat the response and the `Sealed` report.
    """
    copy = turn.state.copies.get(request.copy)
    if copy is not None and copy.condition is Condition.VERIFIED and not copy.store:
        if copy.manifest == request.manifest:
            turn.tell(Sealed(copy.id, copy.manifest), copy.id.shard)
            turn.reply(
                request.client, WriteEnded(turn.config.name, request.token, copy.id, copy.manifest)
            )
        else:
            turn.deny(request, "ManifestMismatch", check="manifest_equal")
        return
    if copy is not None and _is_of(copy.ending, request):
        turn.drop()
        return
    reason, check = why_unwritable(copy, request.client)
    holder = None if copy is None else writer_guard(turn.state, copy.id)
    if reason or copy is None:
        turn.deny(request, reason, check=check)
    elif holder is not None:
        # Data can still change under a write guard, so later reads might differ from what is
        # verified now.
        turn.deny(
            request,
            "Incomplete",
            "a write guard is held",
            check="no_write_guard",
            holder=holder.owner,
        )
    elif not stores_running(turn.state, copy.id) and _why_not_whole(copy, request.manifest):
        turn.deny(request, _why_not_whole(copy, request.manifest), check="blocks_all_stored")
    else:
        ending = Ending(request.client, request.token, request.manifest)
        go_on_ending(turn, turn.put(evolve(copy, ending=ending)))


def _why_not_whole(copy: Copy, manifest: bytes) -> str:
    """Return the reason to refuse sealing, judging by the recorded blocks, or "" if there is none.

    A copy that was written through a write guard can be checked only by reading it.
    """
    count = len(copy.spec.sizes)
    if copy.mapped:
        return ""
    if copy.stored.bit_count() != count:
        return "Incomplete"
    if manifest_hash(copy.spec.checksum, copy.spec.sizes, copy.checksums) != manifest:
        return "ManifestMismatch"
    return ""


def go_on_ending(turn: Turn, copy: Copy) -> None:
    """Continue a pending seal once no blocks of the copy are being stored."""
    ending = copy.ending
    if ending is None or stores_running(turn.state, copy.id):
        return
    reason = _why_not_whole(copy, ending.manifest)
    if reason:
        turn.put(evolve(copy, ending=None))
        # This `Write` succeeded, but other blocks are delayed or lost.
        if ending.blocks and reason == "Incomplete":
            turn.reply(
                ending.client,
                Written(turn.config.name, ending.token, copy.id, ending.blocks),
                copy.id,
            )
        else:
            turn.refuse(ending.client, ending.token, copy.id, reason, check="blocks_all_stored")
        return
    verify(turn, copy, ending.manifest)


def verify(turn: Turn, copy: Copy, manifest: bytes) -> None:
    """Start rereading a copy's FILLING instance to verify it against `manifest`."""
    instance = copy.places[0].instance
    job = turn.begin(Kind.VERIFY, copy.id, instance.tier, ((copy.id, instance.tier),))
    turn.transfer(VerifyInstance(job, instance, copy.spec, manifest))


def become_verified(turn: Turn, copy: Copy, manifest: bytes) -> None:
    """Make a copy readable, after all its data was verified against `manifest` (COPY-1)."""
    known = () if copy.mapped else copy.checksums
    if known and manifest_hash(copy.spec.checksum, copy.spec.sizes, known) != manifest:
        # The source peer sent wrong checksums for correct data. The first read recomputes them.
        known = ()
    copy = evolve(
        copy, condition=Condition.VERIFIED, manifest=manifest, checksums=known, ending=None
    )
    turn.set_place(copy, evolve(copy.places[0], stage=Stage.VERIFIED))
    if turn.state.unwritten is not None:
        turn.state.unwritten.append(copy.id)


def write_verified(turn: Turn, work: Work, event: InstanceVerified) -> None:
    """Seal a copy if its verified data matches the writer's manifest, and respond to the writer."""
    copy = turn.state.copies[work.copy]
    ending = copy.ending
    if ending is not None and event.manifest == ending.manifest:
        become_verified(turn, copy, event.manifest)
        turn.tell(Sealed(copy.id, event.manifest), copy.id.shard)
        answer = WriteEnded(turn.config.name, ending.token, copy.id, event.manifest)
        turn.reply(ending.client, answer, copy.id)
    elif ending is not None:
        turn.put(evolve(copy, ending=None))
        turn.refuse(
            ending.client, ending.token, copy.id, "ManifestMismatch", check="manifest_equal"
        )
    settle(turn, work.copy)


def write_not_verified(turn: Turn, work: Work, event: WorkFailed) -> None:
    """Refuse a seal whose verification failed. The copy stays RESERVED, so the writer may retry."""
    copy = turn.state.copies[work.copy]
    ending = copy.ending
    if ending is not None:
        reason = "ManifestMismatch" if event.reason is Reason.CORRUPT else "TierFailed"
        turn.put(evolve(copy, ending=None))
        turn.refuse(ending.client, ending.token, copy.id, reason, event.detail)
    settle(turn, work.copy)


def abort_write(turn: Turn, request: AbortWrite) -> None:
    """Abort a write and report it as failed. Repeating the request is harmless.

    The copy keeps its slots until the directory frees it.
    """
    copy = turn.state.copies.get(request.copy)
    reason, check = why_unwritable(copy, request.client)
    if copy is not None and not copy.store and reason in ("Overloaded", "StaleCopy"):
        # A write can be aborted even if it is being sealed, is queued or has already failed.
        reason = ""
    if reason or copy is None:
        turn.deny(request, reason, check=check)
        return
    if copy.ending is not None:
        turn.refuse(
            copy.ending.client, copy.ending.token, copy.id, "Cancelled", check="write_not_aborted"
        )
    turn.stop_waiting(copy.id, "Cancelled", "write_not_aborted")
    copy = turn.put(evolve(copy, ending=None, failed=copy.failed or Reason.CANCELLED))
    turn.tell(CopyFailed(copy.id, copy.failed), copy.id.shard)
    turn.reply(request.client, WriteAborted(turn.config.name, request.token, copy.id), copy.id)


def read(turn: Turn, request: Read) -> None:
    """Load blocks from the copy's fastest instance. The storage operation acts as the guard."""
    copy = turn.state.copies.get(request.copy)
    reason, check = why_unreadable(copy)
    if reason or copy is None:
        turn.deny(request, reason, check=check)
    elif len(request.blocks) > turn.config.request_blocks_max:
        turn.deny(request, "TooLarge", check="request_blocks_max")
    elif bad_blocks(request.blocks, len(copy.spec.sizes)):
        turn.deny(
            request,
            "BadRequest",
            "block indexes must be distinct and in range",
            check="blocks_in_range",
        )
    elif too_many(turn, Kind.LOAD, turn.config.reads_max):
        turn.deny(request, "Overloaded", check="reads_max")
    else:
        load(turn, copy, request.client, request.token, request.blocks, request.patient)


def load(
    turn: Turn, copy: Copy, client: Peer, token: str, blocks: tuple[int, ...], patient: bool = False
) -> None:
    """Start loading blocks of a readable copy.

    Until the copy's block checksums are known, all blocks are read, because the manifest hash
    covers them only together. Afterwards, blocks can be read and verified individually.
    """
    place = readable_place(copy, turn.config)
    if place is None:
        raise InvariantViolation("COPY-2", f"{copy.id} is verified but has no verified instance")
    loaded = blocks if copy.checksums else tuple(range(len(copy.spec.sizes)))
    tier = place.instance.tier
    job = turn.begin(
        Kind.LOAD,
        copy.id,
        tier,
        ((copy.id, tier),),
        client=client,
        token=token,
        blocks=blocks,
        loaded=loaded,
        patient=patient,
    )
    turn.transfer(LoadBlocks(job, place.instance, copy.spec, loaded))


def blocks_loaded(turn: Turn, work: Work, event: BlocksLoaded) -> None:
    """Verify the checksums of loaded blocks, and respond to the reader.

    On a mismatch, read another instance of the copy, or refuse if there is none.
    """
    copy = turn.state.copies[work.copy]
    known = copy.checksums
    if len(event.checksums) != len(work.loaded) or len(event.data) not in (0, len(work.loaded)):
        same = False
    elif known:
        same = all(
            known[block] == found for block, found in zip(work.loaded, event.checksums, strict=True)
        )
    else:
        same = manifest_hash(copy.spec.checksum, copy.spec.sizes, event.checksums) == copy.manifest
        if same:
            copy = turn.put(evolve(copy, checksums=event.checksums))
    if not same:
        _read_elsewhere(turn, work, Reason.CORRUPT, "the bytes do not match their checksums")
        return
    turn.state.unreadable.pop(copy.id, None)
    at = {block: index for index, block in enumerate(work.loaded)}
    checksums = tuple([event.checksums[at[block]] for block in work.blocks])
    data = tuple([event.data[at[block]] for block in work.blocks]) if event.data else ()
    sizes = tuple([copy.spec.sizes[block] for block in work.blocks])
    answer = Blocks(
        turn.config.name,
        work.token,
        copy.id,
        work.blocks,
        sizes,
        copy.spec.checksum,
        checksums,
        work.tier,
        data,
    )
    turn.reply(work.client, answer, copy.id)
    place = place_of(copy, work.tier)
    if work.client and place is not None and place.stage is Stage.VERIFIED:
        turn.state.warmth[work.tier].move_to_end(copy.id)
        if not work.patient:
            promote(turn, copy)
    if work.client and not work.patient:
        _note_read(turn, copy.id, 0 in work.blocks)
    settle(turn, work.copy)


def have_read(turn: Turn, request: HaveRead) -> None:
    """Count a local client's shared-memory reads as if they had been `Read` requests."""
    turn.quiet = True
    for copy, count in request.reads:
        if copy in turn.state.copies:
            for warmth in turn.state.warmth.values():
                if copy in warmth:
                    warmth.move_to_end(copy)
            turn.state.shared_reads[copy] = turn.state.shared_reads.get(copy, 0) + count
            _note_read(turn, copy, count)


def _note_read(turn: Turn, copy: CopyId, count: int) -> None:
    """Count reads for the next heartbeat, because the directory does not see them itself.

    A read that is split into several requests counts once, for the request with block 0.
    """
    reads = turn.state.reads
    reads[copy] = reads.pop(copy, 0) + count
    if len(reads) > turn.config.reads_told_max:
        turn.state.shared_reads.pop(next(iter(reads)), None)
        del reads[next(iter(reads))]


def load_failed(turn: Turn, work: Work, event: WorkFailed) -> None:
    """Handle a failed read, discarding the instance if its data is LOST or CORRUPT.

    An isolated I/O error only refuses the request. Errors that persist count as LOST.
    """
    reason = (
        Reason.LOST if event.reason is Reason.FAILED and _is_past_hope(turn, work) else event.reason
    )
    if reason in (Reason.LOST, Reason.CORRUPT):
        _read_elsewhere(turn, work, reason, event.detail)
    else:
        retry = turn.config.fetch_retry_ms
        turn.refuse(
            work.client, work.token, work.copy, "TierFailed", event.detail, retry_after_ms=retry
        )
        settle(turn, work.copy)


def _is_past_hope(turn: Turn, work: Work) -> bool:
    """Record a failed client read, and return whether the outage exceeds `unreadable_limit_ms`.

    Without the limit, the groups on a dead disk could never be put again. A disk that recovers
    within the limit keeps all its groups, and one that recovers later keeps those that no client
    requested. Failed scrub reads do not count.
    """
    if not work.client:
        return False
    unreadable = turn.state.unreadable
    since = min(
        unreadable.setdefault(copy_or_tier, turn.now) for copy_or_tier in (work.copy, work.tier)
    )
    return turn.now - since >= turn.config.unreadable_limit_ms


def read_back(turn: Turn) -> None:
    """On each `Tick`, read the next copy in the scrub queue, unless a scrub read is running.

    Scrubbing finds corruption before a client needs the data.
    """
    state, config = turn.state, turn.config
    if config.scrub_ms and state.scrub_at <= turn.now:
        if state.scrub_at:
            files = [order for tier, order in state.warmth.items() if tier in state.spares]
            state.uncompared |= {copy: True for order in files for copy in order}
        state.scrub_at = turn.now + config.scrub_ms
    if not state.uncompared or state.read_back_at > turn.now:
        return
    state.read_back_at = turn.now + config.read_back_ms
    if any(work.kind is Kind.LOAD and not work.client for work in state.works.values()):
        return
    while state.uncompared:
        copy_id, always = next(iter(state.uncompared.items()))
        del state.uncompared[copy_id]
        copy = state.copies.get(copy_id)
        if (
            copy is not None
            and copy.condition is Condition.VERIFIED
            and (always or not copy.checksums)
        ):
            load(turn, copy, Peer(""), "", tuple(range(len(copy.spec.sizes))))
            return


def _read_elsewhere(turn: Turn, work: Work, reason: Reason, detail: str) -> None:
    place_is_bad(turn, work.copy, work.tier, reason)
    copy = turn.state.copies.get(work.copy)
    if copy is not None and copy.condition is Condition.VERIFIED:
        load(turn, copy, work.client, work.token, work.blocks, work.patient)
    else:
        refusal = "Corrupt" if reason is Reason.CORRUPT else "StaleCopy"
        turn.refuse(work.client, work.token, work.copy, refusal, detail)
    settle(turn, work.copy)
