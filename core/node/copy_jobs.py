"""Copy jobs: `Reserve`, `Fetch` and `Spill` orders, and what follows from them.

A job ends once, as `CopyDone` or `CopyFailed`, and is never tried again under its copy id (why 19);
within a job, missing blocks are asked for again. Its deadline is on the node's own clock, from the
order's arrival. An order may come again under a new number: if its copy is known already, the node
repeats the facts about it.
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
"""A peer's refusals that may be gone when it is asked again; any other ends the fetch."""


# ---- orders


def start(turn: Turn, body: Reserve | Fetch, tier: Tier | None) -> None:
    """Allocate the whole group in `tier` for a writer or a fetch.

    Without a tier, report `CopyFailed(NO_SPACE)`.
    """
    if isinstance(body, Fetch):
        reachable = body.source_address or body.source in turn.config.stores
        if len(turn.state.jobs) >= turn.config.jobs_max or not reachable:
            _fail_at_once(turn, body, Reason.FAILED)
            return
    place = None if tier is None else turn.allocate(body.copy, body.spec, tier)
    if tier is not None and tier is not body.tier and len(turn.config.tiers) > 1:
        # The directory prefetches by this hint.
        turn.tell(TierChanged(body.copy, tier), body.copy.shard)
    if place is None:
        _fail_at_once(turn, body, Reason.NO_SPACE)
    elif isinstance(body, Reserve):
        turn.put(Copy(body.copy, body.spec, Condition.RESERVED, (place,), writer=body.writer))
    else:
        _fetch(turn, body, place)


def _fetch(turn: Turn, body: Fetch, place: Place) -> None:
    """A copy from another node (by `Read`) or from a store (by `CloneInstance`)."""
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
    """An object in a store from a copy of ours.

    The running clone is the guard on our bytes; the object takes no slots.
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
    """A copy id that was ordered before: no second effect; its facts are told again, should they
    have been lost.
    """
    failed = turn.state.failed_spills.get(copy_id)
    copy = turn.state.copies.get(copy_id)
    if failed is not None:
        turn.tell(CopyFailed(copy_id, failed), copy_id.shard)
    elif copy is not None:
        tell_again(turn, copy)
    return failed is not None or copy is not None


def tell_again(turn: Turn, copy: Copy) -> None:
    """What is true of a copy and may not have arrived.

    A write ends as `Sealed`, a job as `CopyDone`.
    """
    if copy.failed:
        turn.tell(CopyFailed(copy.id, copy.failed), copy.id.shard)
    elif copy.condition is Condition.VERIFIED:
        done = Sealed(copy.id, copy.manifest) if copy.writer else CopyDone(copy.id, copy.manifest)
        turn.tell(done, copy.id.shard)


def _fail_at_once(turn: Turn, body: Reserve | Fetch, reason: Reason) -> None:
    """The failure is remembered as a copy without places, until Free: an order sent again must not
    succeed after the directory may have heard of the failure.
    """
    turn.tell(CopyFailed(body.copy, reason), body.copy.shard)
    if body.copy in turn.state.copies or len(turn.state.copies) < turn.config.copies_max:
        turn.put(Copy(body.copy, body.spec, Condition.RESERVED, (), failed=reason))


# ---- ends


def fail(turn: Turn, copy_id: CopyId, reason: Reason) -> None:
    """The job has failed.

    A fetched copy's slots count until Free. A spill's object is released by this node: the store's
    steward may be another node, and might free the object while our clone still runs.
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
    """A clone from a store is a copy of ours now; a spilled object is the store's, and no record
    stays here.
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
    """If a spill finds its source LOST or CORRUPT, that place of the source copy is bad (why 8)."""
    fail(turn, work.copy, event.reason)
    if event.reason in (Reason.LOST, Reason.CORRUPT):
        for touched, tier in work.touches:
            if touched != work.copy:
                place_is_bad(turn, touched, tier, event.reason)
    _settle_touched(turn, work)


def _settle_touched(turn: Turn, work: Work) -> None:
    for touched, _ in work.touches:
        settle(turn, touched)


# ---- a fetch from a node


def ask(turn: Turn, job: CopyJob) -> None:
    """Send `Read`s for missing blocks, as far as there is room on the way from the source: the next
    one comes while this one is stored. If none is missing, verify, once all stores are done.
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
    """Bytes that fetches have asked of `source`."""
    return sum(
        [job.asked_bytes for job in turn.state.jobs.values() if job.source_address == source]
    )


def _go_on(turn: Turn, source: Peer) -> None:
    """Fetches that have waited for others from `source`, in order, as far as there is room now."""
    for copy in list(turn.state.jobs):
        job = turn.state.jobs.get(copy)  # an earlier one may have failed, and let others go on
        if job is not None and job.source_address == source and job.ask_at and not job.asked:
            if _under_way(turn, source) >= turn.config.fetches_bytes_max:
                return
            ask(turn, job)


def blocks_came(turn: Turn, event: Blocks) -> None:
    """Store the blocks that are missing.

    Late and repeated blocks are dropped, and so is a message that contradicts itself.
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
    """Blocks of a fetch are in place; after the last, verify."""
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
    """The bytes were read back.

    If they fit the order's manifest, the job is done and the source is not needed any more.
    """
    job = turn.state.jobs.get(work.copy)
    if job is not None and event.manifest != job.manifest:
        fail(turn, work.copy, Reason.CORRUPT)
    elif job is not None:
        become_verified(turn, turn.state.copies[work.copy], event.manifest)
        _done(turn, job)
    settle(turn, work.copy)


def fetch_failed(turn: Turn, work: Work, event: WorkFailed) -> None:
    """A store or the verification has failed."""
    fail(turn, work.copy, event.reason)
    settle(turn, work.copy)


def peer_refused(turn: Turn, event: NodeRefused) -> None:
    """The source says no: for now, or for good."""
    job = _job_of(turn, event.token, event.copy)
    if job is None or not job.ask_at:
        turn.drop()
    elif event.refusal.reason in PASSING:
        turn.state.jobs[job.copy] = evolve(job, ask_at=turn.now + turn.config.fetch_retry_ms)
    else:
        fail(turn, job.copy, Reason.CORRUPT if event.refusal.reason == "Corrupt" else Reason.FAILED)


def peer_unreachable(turn: Turn, event: PeerUnreachable) -> None:
    """A hint: no use in waiting the whole time-out. Never a reason to give up (rule 7)."""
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
    """On Tick: deadlines first, then what has waited long enough is asked for again."""
    for copy in list(turn.state.jobs):
        job = turn.state.jobs[copy]
        if job.deadline <= turn.now:
            fail(turn, job.copy, Reason.DEADLINE)
        elif job.ask_at and job.ask_at <= turn.now:
            job = evolve(job, asked=0, asked_bytes=0)
            turn.state.jobs[copy] = job
            ask(turn, job)
