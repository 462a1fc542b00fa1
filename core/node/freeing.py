"""Releasing storage: `Free` orders, retries, quarantine and data loss; also shared-store scans.

A release always takes these steps in order:

1. New guards are refused.
2. After the last guard ends, `ReleaseInstance` is issued.
3. When it completes, the slots become free or quarantined (USE-1).
4. The copy's record is deleted, and `Freed` is reported.

A failed release keeps its slots counted, is retried with exponential backoff, and is listed in each
heartbeat.
"""

from __future__ import annotations

from itertools import zip_longest
from typing import Final

from pinfold.core.effects import Instance, ListStore, ReleaseInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import (
    InstanceReleased,
    QuarantineLifted,
    StoreListed,
    WorkFailed,
    WriterUncertain,
)
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node.allocator import give, lift, quarantine
from pinfold.core.node.context import Turn
from pinfold.core.node.state import (
    NO_SPEC,
    SPEC_CHARS_MAX,
    Copy,
    Kind,
    LocalMove,
    Place,
    Stage,
    Unreleased,
    Work,
    place_of,
    readable_place,
    spare_of,
)
from pinfold.core.orders import Free, FreeObject, Order, Scan
from pinfold.core.reports import (
    Condition,
    CopyLost,
    Freed,
    InventoryEntry,
    Report,
    StoreScanned,
    TierChanged,
)

SCAN_PART: Final = 2**16
"""Maximum objects per `StoreScanned` report, because the listing of a large store exceeds the
message size limit.
"""


def take_free(turn: Turn, order: Order, body: Free) -> None:
    """Handle a `Free` order. It is idempotent: an unknown copy is reported `Freed` at once."""
    copy = turn.state.copies.get(body.copy)
    turn.state.failed_spills.pop(body.copy, None)
    if copy is None:
        turn.tell(Freed(body.copy), order.shard)
    else:
        let_go(turn, copy, wanted=True)


def take_free_object(turn: Turn, order: Order, body: FreeObject) -> None:
    """Handle a `FreeObject` order, which deletes an object from a shared store.

    If this node is still spilling to that object, the spill ends first.
    """
    state = turn.state
    copy = state.copies.get(body.copy)
    state.failed_spills.pop(body.copy, None)
    if copy is None and body.store in turn.config.stores:
        place = Place(Instance(body.copy, Tier.REMOTE_SSD, (), body.store), (), Stage.RETIRING)
        copy = turn.put(Copy(body.copy, NO_SPEC, Condition.FREEING, (place,), store=body.store))
    if copy is not None and copy.store == body.store:
        let_go(turn, evolve(copy, freed_in=order.term), wanted=True)


def take_scan(turn: Turn, order: Order, body: Scan) -> None:
    """Handle a `Scan` order, unless a listing of that store and shard is already running.

    The directory repeats an order that was skipped or has failed.
    """
    running = [
        (work.store, work.order[0]) for work in turn.state.works.values() if work.kind is Kind.LIST
    ]
    if body.store in turn.config.stores and (body.store, order.shard) not in running:
        stamp = (order.shard, order.term, order.incarnation, order.number)
        job = turn.begin(
            Kind.LIST, CopyId(order.shard, 0, 0), Tier.REMOTE_SSD, store=body.store, order=stamp
        )
        turn.transfer(
            ListStore(
                job,
                body.store,
                body.sought,
                (order.shard, order.term) if body.adopting else None,
                body.page,
            )
        )


def store_listed(turn: Turn, work: Work, event: StoreListed) -> None:
    """Report a shared store's listing to the directory.

    The listing is discarded if the term or incarnation has changed since the `Scan`, because its
    order number would now identify another order.
    """
    shard, term, incarnation, number = work.order
    link = turn.state.links[shard]
    if (link.term, link.incarnation) != (term, incarnation):
        return
    objects = [event.objects[at : at + SCAN_PART] for at in range(0, len(event.objects), SCAN_PART)]
    found: list[list[InventoryEntry]] = []
    room = 0
    for entry in event.found:
        if room <= 0:
            found.append([])
            room = SPEC_CHARS_MAX
        found[-1].append(entry)
        room -= len(repr(entry.spec))
    parts = max(1, len(objects), len(found))
    for part, (some, told) in enumerate(zip_longest(objects or [()], found, fillvalue=())):
        fact = StoreScanned(
            work.store, term, number, some, tuple(told), part, parts, event.page, event.more
        )
        turn.send(link.peer, Report(turn.config.name, incarnation, (fact,)))


def let_go(turn: Turn, copy: Copy, *, wanted: bool) -> None:
    """Mark a copy FREEING, end its copy job and write, and retire all its instances.

    `free_ordered` is true if the directory ordered this and so expects a `Freed` report.
    """
    end_job(turn, copy.id)
    turn.stop_waiting(copy.id, "Freeing", "not_freeing")
    ending = copy.ending
    if ending is not None:
        turn.refuse(ending.client, ending.token, copy.id, "Freeing", check="not_freeing")
    copy = evolve(copy, condition=Condition.FREEING, ending=None, wanted=copy.wanted or wanted)
    turn.put(copy)
    for place in copy.places:
        if place.stage < Stage.RETIRING:
            copy = turn.set_place(copy, evolve(place, stage=Stage.RETIRING))
    settle(turn, copy.id)


def end_job(turn: Turn, copy: CopyId) -> None:
    """Remove a copy's job. Its running storage operations keep their guards until they complete."""
    job = turn.state.jobs.pop(copy, None)
    if job is not None:
        turn.state.tokens.pop(job.token, None)


def settle(turn: Turn, copy_id: CopyId) -> None:
    """Release a copy's unguarded RETIRING instances, and delete a FREEING copy that has none left.

    Call this whenever a guard or storage operation on the copy has ended.
    """
    copy = turn.state.copies.get(copy_id)
    if copy is None:
        return
    for place in copy.places:
        if (
            place.stage is Stage.RETIRING
            and (copy_id, place.instance.tier) not in turn.state.touched
        ):
            copy = turn.set_place(copy, evolve(place, stage=Stage.RELEASING))
            release(turn, copy_id, place.instance)
    if not copy.places and copy.condition is Condition.FREEING:
        del turn.state.copies[copy_id]
        turn.state.unreadable.pop(copy_id, None)
        if copy.wanted:
            turn.tell(Freed(copy_id), copy_id.shard)


def release(turn: Turn, copy_id: CopyId, instance: Instance) -> None:
    job = turn.begin(Kind.RELEASE, copy_id, instance.tier)
    turn.transfer(
        ReleaseInstance(job, instance, turn.state.copies[copy_id].freed_in if instance.place else 0)
    )


def released(turn: Turn, work: Work, event: InstanceReleased) -> None:
    """Free or quarantine the slots of a released instance. They must not be reused earlier."""
    state = turn.state
    copy = state.copies[work.copy]
    place = place_of(copy, work.tier)
    if place is None:
        return
    state.unreleased.pop((work.copy, work.tier), None)
    if place.slots and copy.uncertain:
        state.slots[work.tier] = quarantine(state.slots[work.tier], place.slots)
        state.quarantine[work.copy] = (
            *state.quarantine.get(work.copy, ()),
            (work.tier, place.slots),
        )
        turn.heartbeat = True
    elif place.slots:
        state.slots[work.tier] = give(state.slots[work.tier], place.slots)
    turn.put(evolve(copy, places=tuple([old for old in copy.places if old is not place])))
    state.moves.pop(work.copy, None)
    settle(turn, work.copy)


def release_failed(turn: Turn, work: Work, event: WorkFailed) -> None:
    """Schedule a retry of a failed release, whose slots stay counted meanwhile.

    If the data was already gone (LOST), the release counts as complete.
    """
    if event.reason is Reason.LOST:
        released(turn, work, InstanceReleased(event.job, event.copy))
        return
    key = (work.copy, work.tier)
    before = turn.state.unreleased.get(key)
    tries = 1 if before is None else before.tries + 1
    delay = min(
        turn.config.release_retry_ms << min(tries - 1, 20), turn.config.release_retry_ms_max
    )
    turn.state.unreleased[key] = Unreleased(turn.now + delay, tries)


def retry_releases(turn: Turn) -> None:
    """On each `Tick`, retry the failed releases that are due.

    The entry stays during a retry, so that heartbeats still list it. Its `at` is 0 meanwhile,
    because a time in the past would make the node request ticks continuously.
    """
    for key, unreleased in list(turn.state.unreleased.items()):
        if 0 < unreleased.at <= turn.now:
            copy = turn.state.copies[key[0]]
            place = place_of(copy, key[1])
            if place is not None:
                turn.state.unreleased[key] = evolve(unreleased, at=0)
                release(turn, key[0], place.instance)


def writer_uncertain(turn: Turn, event: WriterUncertain) -> None:
    """Mark a copy's slots for quarantine on release, because a delayed write may reach them."""
    copy = turn.state.copies.get(event.copy)
    if copy is None or copy.uncertain:
        turn.drop()
    else:
        turn.put(evolve(copy, uncertain=True))


def quarantine_lifted(turn: Turn, event: QuarantineLifted) -> None:
    """Free a copy's quarantined slots, because no delayed write can reach them any more.

    Slots of the copy that are released later skip quarantine.
    """
    state = turn.state
    copy = state.copies.get(event.copy)
    lifted = state.quarantine.pop(event.copy, ())
    if not lifted and (copy is None or not copy.uncertain):
        turn.drop()
        return
    for tier, numbers in lifted:
        state.slots[tier] = lift(state.slots[tier], numbers)
        turn.heartbeat = True
    if copy is not None:
        turn.put(evolve(copy, uncertain=False))


def place_is_bad(turn: Turn, copy_id: CopyId, tier: Tier, reason: Reason) -> None:
    """Discard a copy's instance in `tier`, whose data is LOST or CORRUPT.

    Another instance takes over, possibly a spare. If there is none, the copy is lost. The loss is
    reported at once, so that the directory stops routing readers here, and the slots are released
    as usual.
    """
    copy = turn.state.copies.get(copy_id)
    place = None if copy is None else place_of(copy, tier)
    if copy is None or place is None or copy.condition is not Condition.VERIFIED:
        return
    spare = spare_of(copy)
    if place.stage is Stage.VERIFIED and spare is not None:
        step_down(turn, copy, place, spare, bad=True)
        return
    if place.stage in (Stage.VERIFIED, Stage.SPARE):
        copy = turn.set_place(copy, evolve(place, stage=Stage.RETIRING))
    if readable_place(copy, turn.config) is None:
        turn.tell(CopyLost(copy_id, reason), copy_id.shard)
        let_go(turn, copy, wanted=False)
    else:
        settle(turn, copy_id)


def step_down(turn: Turn, copy: Copy, place: Place, spare: Place, *, bad: bool = False) -> None:
    """Make the spare the readable instance of a copy, and retire `place`.

    The spare gets slots again, which always succeeds because spares occupy only free space. `bad`
    means that `place` is lost or corrupt, which exempts the move from `local_moves_max`.
    """
    source, target = place.instance.tier, spare.instance.tier
    again = turn.allocate(copy.id, copy.spec, target)
    if again is None:
        raise InvariantViolation("CAP-1", f"the spare of {copy.id} overlaps another copy's slots")
    turn.state.moves[copy.id] = LocalMove(copy.id, source, target, extra=bad, slots=copy.spec.slots)
    copy = turn.set_place(copy, evolve(spare, slots=again.slots, stage=Stage.VERIFIED))
    turn.set_place(copy, evolve(place, stage=Stage.RETIRING))
    turn.tell(TierChanged(copy.id, target), copy.id.shard)
    settle(turn, copy.id)
