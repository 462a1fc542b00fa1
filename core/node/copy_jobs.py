"""Copy jobs: execution of `Reserve`, `Fetch` and `Spill` orders.

A job ends once, with `CopyDone` or `CopyFailed`, and is never retried under its copy ID (see
"Delayed failure" in why.md). Within a job, missing blocks are requested again. The deadline runs on
the node's own clock, from the arrival of the order. The directory may resend an order under a new
number; if its copy is already known, the node only reports the result again.
"""

from __future__ import annotations

from pinfold.core.effects import CloneInstance, Instance, StoreBlocks
from pinfold.core.events import InstanceCloned, InstanceVerified, PeerUnreachable, WorkFailed
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Peer, Reason, Tier
from pinfold.core.node.context import Turn
from pinfold.core.node.freeing import let_go, place_is_bad, settle
from pinfold.core.node.io import bad_blocks, become_verified, note_stored, verify
from pinfold.core.node.state import Copy, CopyJob, Kind, Place, Stage, Work, mask_of, readable_place
from pinfold.core.orders import Fetch, Order, Reserve, Spill
from pinfold.core.reports import Condition, CopyDone, CopyFailed, Sealed, TierChanged
from pinfold.core.requests import Blocks, NodeRefused, Read

PASSING = ("Overloaded", "NotVerified", "TierFailed")
"""Refusals by the source node after which a fetch is retried. Any other fails the fetch."""


def start(turn: Turn, body: Reserve | Fetch, tier: Tier | None) -> None:
    """Allocate the whole group in `tier` for a writer or a fetch.

    If `tier` is None, no tier has space, and `CopyFailed(NO_SPACE)` is reported.
    """
    if isinstance(body, Fetch):
        reachable = body.source_address or body.source in turn.config.stores
        if len(turn.state.jobs) >= turn.config.jobs_max or not reachable:
            _fail_at_once(turn, body, Reason.FAILED)
            return
    place = None if tier is None else turn.allocate(body.copy, body.spec, tier)
    if tier is not None and tier is not body.tier and len(turn.config.tiers) > 1:
        # Report the actual tier, because the directory uses it to decide what to prefetch.
        turn.tell(TierChanged(body.copy, tier), body.copy.shard)
    if place is None:
        _fail_at_once(turn, body, Reason.NO_SPACE)
    elif isinstance(body, Reserve):
        turn.put(Copy(body.copy, body.spec, Condition.RESERVED, (place,), writer=body.writer))
    else:
        _fetch(turn, body, place)


def _fetch(turn: Turn, body: Fetch, place: Place) -> None:
    """Start fetching a copy from another node (by `Read`) or a store (by `CloneInstance`)."""
    turn.put(Copy(body.copy, body.spec, Condition.RESERVED, (place,)))
    job = _new_job(turn, body)
    if body.source_address:
        job = evolve(
            job, source_address=body.source_address, token=f"{turn.boot}/fetch/{turn.number()}"
        )
        turn.state.tokens[job.token] = body.copy
        turn.state.jobs[body.copy] = job
        ask(turn, job)
        return
    turn.state.jobs[body.copy] = job
    source = Instance(body.source_copy, Tier.REMOTE_SSD, (), body.source)
    tier = place.instance.tier
    number = turn.begin(Kind.CLONE, body.copy, tier, ((body.copy, tier),))
    turn.transfer(CloneInstance(number, source, place.instance, body.spec, body.manifest))


def take_spill(turn: Turn, order: Order, body: Spill) -> None:
    """Start writing a local copy to a shared store.

    The clone operation guards the local data. The new object occupies no local slots.
    """
    if is_known(turn, body.copy):
        return
    source = turn.state.copies.get(body.source_copy)
    place = None if source is None else readable_place(source, turn.config)
    reason = Reason.NONE
    if len(turn.state.jobs) >= turn.config.jobs_max or body.store not in turn.config.stores:
        reason = Reason.FAILED
    elif place is None or source is None:
        reason = Reason.LOST
    elif source.manifest != body.manifest:
        reason = Reason.CORRUPT
    if place is None or reason:
        _remember_spill(turn, body.copy, reason)
        turn.tell(CopyFailed(body.copy, reason), order.shard)
        return
    target = Place(Instance(body.copy, Tier.REMOTE_SSD, (), body.store), (), Stage.FILLING)
    turn.put(Copy(body.copy, body.spec, Condition.RESERVED, (target,), store=body.store))
    turn.state.jobs[body.copy] = _new_job(turn, body)
    touches = ((body.source_copy, place.instance.tier), (body.copy, Tier.REMOTE_SSD))
    number = turn.begin(Kind.CLONE, body.copy, Tier.REMOTE_SSD, touches)
    turn.transfer(CloneInstance(number, place.instance, target.instance, body.spec, body.manifest))


def _new_job(turn: Turn, body: Fetch | Spill) -> CopyJob:
    deadline = turn.now + (body.deadline_ms or turn.config.job_ms)
    return CopyJob(body.copy, body.manifest, deadline, body.source_copy)


def is_known(turn: Turn, copy_id: CopyId) -> bool:
    """Return whether `copy_id` was ordered before, and if so report its result again.

    A duplicate order must have no second effect, but the first report may have been lost.
    """
    failed = turn.state.failed_spills.get(copy_id)
    copy = turn.state.copies.get(copy_id)
    if failed is not None:
        turn.tell(CopyFailed(copy_id, failed), copy_id.shard)
    elif copy is not None:
        tell_again(turn, copy)
    return failed is not None or copy is not None


def tell_again(turn: Turn, copy: Copy) -> None:
    """Report a copy's result again, if it has one, in case the first report was lost.

    A completed write is reported as `Sealed`, and a completed copy job as `CopyDone`.
    """
    if copy.failed:
        turn.tell(CopyFailed(copy.id, copy.failed), copy.id.shard)
    elif copy.condition is Condition.VERIFIED:
        done = Sealed(copy.id, copy.manifest) if copy.writer else CopyDone(copy.id, copy.manifest)
        turn.tell(done, copy.id.shard)


def _fail_at_once(turn: Turn, body: Reserve | Fetch, reason: Reason) -> None:
    """Report an order as failed without starting it.

    The failure is remembered as a copy without instances until `Free` arrives. A resent order must
    not succeed after the directory may have received the failure.
    """
    turn.tell(CopyFailed(body.copy, reason), body.copy.shard)
    if body.copy in turn.state.copies or len(turn.state.copies) < turn.config.copies_max:
        turn.put(Copy(body.copy, body.spec, Condition.RESERVED, (), failed=reason))


def fail(turn: Turn, copy_id: CopyId, reason: Reason) -> None:
    """End a copy job, if it is still running, and report its failure.

    A fetched copy keeps its slots until `Free`. This node releases a spill's object itself, because
    the store's steward may be another node, which could free the object while the clone is still
    running.
    """
    job = turn.state.jobs.pop(copy_id, None)
    if job is None:
        return
    turn.state.tokens.pop(job.token, None)
    copy = turn.put(evolve(turn.state.copies[copy_id], failed=reason))
    turn.tell(CopyFailed(copy_id, reason), copy_id.shard)
    if copy.store:
        _remember_spill(turn, copy_id, reason)
        let_go(turn, copy, wanted=False)
    elif job.source_address:
        _go_on(turn, job.source_address)


def _remember_spill(turn: Turn, copy_id: CopyId, reason: Reason) -> None:
    remembered = turn.state.failed_spills
    remembered[copy_id] = reason
    while len(remembered) > turn.config.failed_spills_max:
        del remembered[next(iter(remembered))]


def _done(turn: Turn, job: CopyJob) -> None:
    del turn.state.jobs[job.copy]
    turn.state.tokens.pop(job.token, None)
    turn.tell(CopyDone(job.copy, job.manifest), job.copy.shard)


def cloned(turn: Turn, work: Work, event: InstanceCloned) -> None:
    """Finish a copy job after its clone from or to a shared store.

    A fetched copy becomes readable on this node. A spilled object belongs to the store, so its
    local record is deleted.
    """
    job = turn.state.jobs.get(work.copy)
    copy = turn.state.copies[work.copy]
    if job is not None and event.manifest != job.manifest:
        fail(turn, work.copy, Reason.CORRUPT)
    elif job is not None and copy.store:
        _done(turn, job)
        del turn.state.copies[work.copy]
    elif job is not None:
        become_verified(turn, evolve(copy, checksums=event.checksums), event.manifest)
        _done(turn, job)
    _settle_touched(turn, work)


def not_cloned(turn: Turn, work: Work, event: WorkFailed) -> None:
    """Fail a copy job after its clone has failed.

    If a spill found its source LOST or CORRUPT, that source instance is discarded too.
    """
    fail(turn, work.copy, event.reason)
    if event.reason in (Reason.LOST, Reason.CORRUPT):
        for touched, tier in work.touches:
            if touched != work.copy:
                place_is_bad(turn, touched, tier, event.reason)
    _settle_touched(turn, work)


def _settle_touched(turn: Turn, work: Work) -> None:
    for touched, _ in work.touches:
        settle(turn, touched)


def ask(turn: Turn, job: CopyJob) -> None:
    """Request a fetch's missing blocks from the source, up to the limit of bytes in flight.

    Requests are pipelined, so that the next blocks arrive while earlier ones are being stored. Once
    all blocks have been received and stored, start verification.
    """
    copy, config = turn.state.copies[job.copy], turn.config
    sizes = copy.spec.sizes
    have = copy.stored | job.storing | job.asked
    missing = [block for block in range(len(sizes)) if not have >> block & 1]
    if not missing and not job.asked:
        turn.state.jobs[job.copy] = evolve(job, ask_at=0)
        if not job.storing:
            verify(turn, copy, job.manifest)
        return
    if job.tries >= config.fetch_tries_max:
        fail(turn, job.copy, Reason.FAILED)
        return
    others = _under_way(turn, job.source_address) - turn.state.jobs[job.copy].asked_bytes
    asked, asked_bytes, tries = job.asked, job.asked_bytes, job.tries
    while missing:
        blocks = missing[:1]
        size = sizes[blocks[0]]
        while (
            len(blocks) < min(len(missing), config.fetch_chunk)
            and size + sizes[missing[len(blocks)]] <= config.fetch_bytes
        ):
            size += sizes[missing[len(blocks)]]
            blocks.append(missing[len(blocks)])
        if others + asked_bytes and others + asked_bytes + size > config.fetches_bytes_max:
            break
        turn.send(
            job.source_address,
            Read(config.address, job.token, job.source_copy, tuple(blocks), patient=True),
        )
        asked, asked_bytes, tries = (
            asked | mask_of(tuple(blocks)),
            asked_bytes + size,
            job.tries + 1,
        )
        missing = missing[len(blocks) :]
    ask_at = turn.now + config.fetch_timeout_ms
    turn.state.jobs[job.copy] = evolve(
        job, asked=asked, asked_bytes=asked_bytes, ask_at=ask_at, tries=tries
    )


def _under_way(turn: Turn, source: Peer) -> int:
    """Return the bytes that all fetches have requested from `source` and not yet received."""
    return sum(
        [job.asked_bytes for job in turn.state.jobs.values() if job.source_address == source]
    )


def _go_on(turn: Turn, source: Peer) -> None:
    """Resume the fetches that wait for `source`, in order, up to the limit of bytes in flight."""
    for copy in list(turn.state.jobs):
        # A failure earlier in this loop may have resumed or ended it.
        job = turn.state.jobs.get(copy)
        if job is not None and job.source_address == source and job.ask_at and not job.asked:
            if _under_way(turn, source) >= turn.config.fetches_bytes_max:
                return
            ask(turn, job)


def blocks_came(turn: Turn, event: Blocks) -> None:
    """Store the blocks that a fetch has received, and request more.

    Late blocks, duplicates and malformed messages are ignored.
    """
    job = _job_of(turn, event.token, event.copy)
    if job is None:
        turn.drop()
        return
    copy = turn.state.copies[job.copy]
    count = len(event.blocks)
    if (
        bad_blocks(event.blocks, len(copy.spec.sizes))
        or len(event.checksums) != count
        or len(event.data) not in (0, count)
    ):
        turn.drop()
        return
    have = copy.stored | job.storing
    fresh = [index for index, block in enumerate(event.blocks) if not have >> block & 1]
    if not fresh:
        turn.drop()
        return
    blocks = tuple([event.blocks[index] for index in fresh])
    checksums = tuple([event.checksums[index] for index in fresh])
    data = tuple([event.data[index] for index in fresh]) if event.data else ()
    instance = copy.places[0].instance
    number = turn.begin(
        Kind.STORE,
        copy.id,
        instance.tier,
        ((copy.id, instance.tier),),
        blocks=blocks,
        checksums=checksums,
    )
    turn.transfer(StoreBlocks(number, instance, copy.spec, blocks, checksums, data))
    mask = mask_of(blocks)
    here = sum([copy.spec.sizes[block] for block in blocks if job.asked >> block & 1])
    job = evolve(
        job,
        storing=job.storing | mask,
        asked=job.asked & ~mask,
        asked_bytes=job.asked_bytes - here,
        tries=0,
    )
    turn.state.jobs[job.copy] = job
    ask(turn, job)
    _go_on(turn, job.source_address)


def fetch_stored(turn: Turn, work: Work) -> None:
    """Record the blocks that a fetch has stored, and start verification after the last one."""
    job = turn.state.jobs.get(work.copy)
    if job is not None:
        mask = mask_of(work.blocks)
        copy = turn.put(note_stored(turn.state.copies[work.copy], work.blocks, work.checksums))
        job = evolve(job, storing=job.storing & ~mask)
        turn.state.jobs[job.copy] = job
        if not job.storing and copy.stored.bit_count() == len(copy.spec.sizes):
            ask(turn, job)
    settle(turn, work.copy)


def fetch_verified(turn: Turn, work: Work, event: InstanceVerified) -> None:
    """Complete a fetch if its stored data matches the order's manifest, and otherwise fail it.

    After completion, the source copy is no longer needed.
    """
    job = turn.state.jobs.get(work.copy)
    if job is not None and event.manifest != job.manifest:
        fail(turn, work.copy, Reason.CORRUPT)
    elif job is not None:
        become_verified(turn, turn.state.copies[work.copy], event.manifest)
        _done(turn, job)
    settle(turn, work.copy)


def fetch_failed(turn: Turn, work: Work, event: WorkFailed) -> None:
    """Fail a fetch whose blocks could not be stored or verified."""
    fail(turn, work.copy, event.reason)
    settle(turn, work.copy)


def peer_refused(turn: Turn, event: NodeRefused) -> None:
    """Retry a fetch after a transient refusal by the source, or fail it after any other."""
    job = _job_of(turn, event.token, event.copy)
    if job is None or not job.ask_at:
        turn.drop()
    elif event.refusal.reason in PASSING:
        turn.state.jobs[job.copy] = evolve(job, ask_at=turn.now + turn.config.fetch_retry_ms)
    else:
        fail(turn, job.copy, Reason.CORRUPT if event.refusal.reason == "Corrupt" else Reason.FAILED)


def peer_unreachable(turn: Turn, event: PeerUnreachable) -> None:
    """Retry fetches from an unreachable peer early, instead of waiting for their timeout.

    The event is only a hint, so it never fails a fetch.
    """
    waiting = [
        job for job in turn.state.jobs.values() if job.ask_at and job.source_address == event.peer
    ]
    for job in waiting:
        ask_at = min(job.ask_at, turn.now + turn.config.fetch_retry_ms)
        turn.state.jobs[job.copy] = evolve(job, ask_at=ask_at)
    turn.quiet = not waiting


def _job_of(turn: Turn, token: str, source_copy: CopyId) -> CopyJob | None:
    copy_id = turn.state.tokens.get(token)
    job = None if copy_id is None else turn.state.jobs[copy_id]
    return job if job is not None and job.source_copy == source_copy else None


def drive_jobs(turn: Turn) -> None:
    """On each `Tick`, fail the copy jobs past their deadline, and resend timed-out requests."""
    for copy in list(turn.state.jobs):
        job = turn.state.jobs[copy]
        if job.deadline <= turn.now:
            fail(turn, job.copy, Reason.DEADLINE)
        elif job.ask_at and job.ask_at <= turn.now:
            job = evolve(job, asked=0, asked_bytes=0)
            turn.state.jobs[copy] = job
            ask(turn, job)
