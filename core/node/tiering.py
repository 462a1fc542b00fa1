"""Moves between a node's own tiers, which need no directory, new copy ID or new epoch.

    source VERIFIED -> target FILLING -> target VERIFIED, source RETIRING -> source released

Both instances occupy slots until the source is released, so the move lasts until then.
`local_moves_max` and `local_moves_bytes` bound the moves in flight. A failed move loses no data.
Queued promotions and orders (`admission.py`) count toward a tier's usage, so demotion frees space
for them.

A copy promoted from a file keeps that file, because memory does not survive a restart: the source
becomes SPARE instead of RETIRING. A spare returns its slots, so it does not count as used, and the
oldest spares are released as soon as their space is needed. Demoting a copy that still has a spare
needs no write. On shutdown, a node writes spares for the copies that are only in memory.

See Tiering within a node in protocol.md.
"""

from __future__ import annotations

from itertools import islice

from pinfold.core.commands import Spec
from pinfold.core.effects import CloneInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import EndAsked, InstanceCloned, TierWithdrawn, WorkFailed
from pinfold.core.evolve import evolve
from pinfold.core.ids import SLOT_BYTES, CopyId, Reason, Tier
from pinfold.core.node.allocator import count_of, give
from pinfold.core.node.context import Turn
from pinfold.core.node.freeing import place_is_bad, settle, step_down
from pinfold.core.node.guards import stays
from pinfold.core.node.state import (
    Copy,
    Kind,
    LocalMove,
    NodeState,
    Place,
    Stage,
    TierRoom,
    Work,
    place_of,
    readable_place,
    spare_of,
)
from pinfold.core.orders import Prefetch
from pinfold.core.reports import Condition, TierChanged

CANDIDATES_MAX = 64
"""Maximum copies skipped per demotion or flush, because they are guarded or fit no slower tier.
Demotion starts with the coldest copy.
"""

PROMOTIONS_MAX = 4_096
"""Length of the promotion queue. Further requests are ignored."""


def make_room(turn: Turn) -> None:
    """Start the promotions, demotions and flushes that are due, and release displaced spares.

    Called at the end of each step that changed the state.
    """
    state = turn.state
    for tier in state.spares:
        _make_way(turn, tier)
    if state.fenced:
        return
    if state.unwritten is not None:
        _write_down(turn, state.unwritten)
        return
    if len(state.slots) == 1:
        return
    _start_promotions(turn)
    demote(turn)
    if not state.moves:
        state.promotions.clear()  # no demotion can free space for these promotions


def _may_move(turn: Turn) -> bool:
    """Return whether another move between local tiers may start now."""
    state, config = turn.state, turn.config
    if state.fenced or state.unwritten is not None or state.move_again_at > turn.now:
        return False
    if len(state.moves) >= config.local_moves_max:
        return False
    return (
        sum([move.slots for move in state.moves.values()]) * SLOT_BYTES < config.local_moves_bytes
    )


def demote(turn: Turn) -> None:
    """Start demotions from each tier that is under pressure."""
    rooms = turn.config.tiers
    for index, room in enumerate(rooms[:-1]):
        while _may_move(turn) and _is_pressed(turn, room):
            if not _demote_one(turn, room, rooms[index + 1 :]):
                break


def can_hold(turn: Turn, spec: Spec, tier: Tier) -> bool:
    """Return whether demotion can free enough space in `tier` for this group.

    The group alone must not exceed the tier's low watermark.
    """
    for room in turn.config.tiers[:-1]:
        if room.tier is tier:
            return turn.allows(spec, tier) and spec.slots * 100 <= room.low_percent * room.slots
    return False


def is_draining(state: NodeState, tier: Tier) -> bool:
    """Return whether running I/O is moving a copy out of `tier`.

    A move that is blocked by a guard or a failed release does not count.
    """
    moves = state.moves
    return any(
        work.copy in moves and moves[work.copy].source is tier for work in state.works.values()
    )


def end_asked(turn: Turn, _event: EndAsked) -> None:
    """Start flushing memory-only copies to disk, hottest first. Duplicate events are ignored.

    From now on, copies move only to files. Devices that were found full are tried again, because
    underestimating their space would now lose data.
    """
    if turn.state.unwritten is None:
        hope_for_room(turn)
        turn.state.unwritten = in_memory_alone(turn.state)
    else:
        turn.drop()


def withdrawn(turn: Turn, event: TierWithdrawn) -> None:
    """Report a lost tier's copies as lost, and stop advertising and using its space."""
    state = turn.state
    if event.tier in state.withdrawn or event.tier not in state.slots:
        turn.drop()
        return
    state.withdrawn += (event.tier,)
    state.promotions.clear()
    turn.heartbeat = True
    for copy in tuple(state.warmth[event.tier]):
        place_is_bad(turn, copy, event.tier, Reason.LOST)


def in_memory_alone(state: NodeState) -> list[CopyId]:
    """Return the verified copies without a file, which a restart would lose, hottest last."""
    memory = [order for tier, order in state.warmth.items() if tier not in state.spares]
    return [
        copy for order in reversed(memory) for copy in order if spare_of(state.copies[copy]) is None
    ]


def is_written_down(state: NodeState) -> bool:
    """Return whether the shutdown flush has no queued copy and no running local move."""
    return not state.unwritten and not any(
        work.kind is Kind.CLONE and is_local(work, work.copy) for work in state.works.values()
    )


def _write_down(turn: Turn, unwritten: list[CopyId]) -> None:
    """Start writing spares for the queued memory-only copies that fit in free file space.

    Copies that do not fit stay queued while clones or releases are running, which may free space.
    """
    state, left = turn.state, list[CopyId]()
    while unwritten and len(state.moves) < turn.config.jobs_max and len(left) < CANDIDATES_MAX:
        copy = state.copies.get(unwritten.pop())
        if copy is None or copy.condition is not Condition.VERIFIED or len(copy.places) != 1:
            continue
        place = copy.places[0]
        if place.instance.tier in state.spares:
            continue
        for tier in state.spares:
            slots = state.slots[tier]
            room = slots.room - slots.spare - state.short.get(tier, 0)
            room -= _headers(turn, tier, len(state.spares[tier]) + len(state.moves) + 1)
            if room >= copy.spec.slots and _start(turn, copy, place, tier, extra=True):
                break
        else:
            left.append(copy.id)
    unwritten += reversed(left)
    if not any(work.kind in (Kind.CLONE, Kind.RELEASE) for work in state.works.values()):
        unwritten.clear()


def _is_pressed(turn: Turn, room: TierRoom) -> bool:
    """Update and return whether a tier must demote copies.

    Pressure starts above the high watermark and ends at the low one. Slots that are already moving
    out do not count.
    """
    state = turn.state
    leaving = sum([move.slots for move in state.moves.values() if move.source is room.tier])
    staying = (state.slots[room.tier].used - leaving + _demand(turn, room.tier)) * 100
    pressed = state.pressed[room.tier]
    if staying > room.high_percent * room.slots:
        pressed = True
    elif staying <= room.low_percent * room.slots:
        pressed = False
    if pressed != state.pressed[room.tier]:
        state.pressed[room.tier] = pressed
    return pressed


def _demand(turn: Turn, tier: Tier) -> int:
    """Return the slots in `tier` needed by the next batch of queued orders or promotions.

    Promotions count only if no order is queued.
    """
    state, batch = turn.state, turn.config.local_moves_max
    if state.waiting:
        return sum(
            [
                each.demand
                for each in islice(state.waiting.values(), batch)
                if each.order.tier is tier
            ]
        )
    return sum(
        [slots for target, slots in islice(state.promotions.values(), batch) if target is tier]
    )


def _headers(turn: Turn, tier: Tier, more: int) -> int:
    """Return the header slots for the readable copies in `tier` plus `additional` copies."""
    each = next(room.header_slots for room in turn.config.tiers if room.tier is tier)
    return each * (len(turn.state.warmth[tier]) + more)


def _demote_one(turn: Turn, room: TierRoom, slower: tuple[TierRoom, ...]) -> bool:
    state = turn.state
    free = {
        each.tier: state.slots[each.tier].room - _headers(turn, each.tier, len(state.moves) + 1)
        for each in slower
    }
    for copy_id in islice(state.warmth[room.tier], CANDIDATES_MAX + len(state.moves)):
        if (copy_id, room.tier) in state.touched:
            continue
        copy = state.copies[copy_id]
        place, spare = place_of(copy, room.tier), spare_of(copy)
        if place is None or len(copy.places) > (1 if spare is None else 2):
            continue
        if spare is not None:
            step_down(turn, copy, place, spare)
            return True
        for tier, slots in free.items():
            if copy.spec.slots <= slots and _start(turn, copy, place, tier):
                return True
    return False


def _make_way(turn: Turn, tier: Tier) -> None:
    """Release the oldest spares of `tier` until the rest fit in its usable free space."""
    state = turn.state
    spares, short = state.spares.get(tier), state.short.get(tier, 0)
    while (
        spares
        and state.slots[tier].spare + short + _headers(turn, tier, len(spares))
        > state.slots[tier].room
    ):
        copy = state.copies[next(iter(spares))]
        spare = spare_of(copy)
        if spare is None:
            raise InvariantViolation(
                "CAP-1", f"{copy.id} is wrongly listed as a spare of {tier.name}"
            )
        turn.set_place(copy, evolve(spare, stage=Stage.RETIRING))
        settle(turn, copy.id)


def promote(turn: Turn, copy: Copy) -> None:
    """Queue a copy for promotion to the fastest tier that can hold it."""
    place = readable_place(copy, turn.config)
    if place is None or not turn.config.promote or len(turn.state.promotions) >= PROMOTIONS_MAX:
        return
    for room in turn.config.tiers:
        if room.tier is place.instance.tier:
            return
        if can_hold(turn, copy.spec, room.tier):
            turn.state.promotions[copy.id] = (room.tier, copy.spec.slots)
            return


def prefetch(turn: Turn, hint: Prefetch) -> None:
    """Promote the leading copies of a prefetch hint, up to half of the faster tiers' capacity.

    The limit keeps a long chain from displacing its own first groups.
    """
    state = turn.state
    budget = sum([room.slots for room in turn.config.tiers[:-1]])
    for copy in filter(None, map(state.copies.get, hint.copies)):
        if budget <= 0:
            return
        budget -= 2 * copy.spec.slots
        for warmth in state.warmth.values():
            if copy.id in warmth:
                warmth.move_to_end(copy.id)
        promote(turn, copy)


def _start_promotions(turn: Turn) -> None:
    """Start queued promotions while they fit. Waiting orders get free space first."""
    state = turn.state
    while state.promotions and not state.waiting and _may_move(turn):
        copy_id, (tier, _) = next(iter(state.promotions.items()))
        copy = state.copies.get(copy_id)
        if copy is not None and copy.condition is Condition.VERIFIED and len(copy.places) == 1:
            place = copy.places[0]
            order = [room.tier for room in turn.config.tiers]
            is_slower = order.index(place.instance.tier) > order.index(tier)
            if is_slower and not stays(state, copy_id) and not _start(turn, copy, place, tier):
                return
        del state.promotions[copy_id]


def _start(turn: Turn, copy: Copy, source: Place, tier: Tier, *, extra: bool = False) -> bool:
    target = turn.allocate(copy.id, copy.spec, tier)
    if target is None:
        return False
    _make_way(turn, tier)
    copy_id, source_tier = copy.id, source.instance.tier
    turn.put(evolve(copy, places=(*copy.places, target)))
    turn.state.moves[copy_id] = LocalMove(copy_id, source_tier, tier, extra, copy.spec.slots)
    job = turn.begin(Kind.CLONE, copy_id, tier, ((copy_id, source_tier), (copy_id, tier)))
    turn.transfer(CloneInstance(job, source.instance, target.instance, copy.spec, copy.manifest))
    return True


def moved(turn: Turn, work: Work, event: InstanceCloned) -> None:
    """Switch a copy to its new instance after a clone between local tiers.

    The switch is skipped if the new data is wrong, the copy is being freed, or a guard with `stay`
    keeps the copy in its tier.
    """
    move = turn.state.moves[work.copy]
    copy = turn.state.copies[work.copy]
    source, target = place_of(copy, move.source), place_of(copy, move.target)
    if source is None or target is None:
        raise InvariantViolation("USE-1", f"an instance of {copy.id} was released during its clone")
    if copy.condition is Condition.VERIFIED and target.stage is Stage.FILLING:
        if event.manifest != copy.manifest:
            _give_up(turn, copy, target)
        elif turn.state.unwritten is not None and move.target in turn.state.spares:
            _set_aside(turn, copy, target)
        elif source.stage is Stage.VERIFIED and stays(turn.state, copy.id):
            _give_up(turn, copy, target)
        else:
            copy = turn.set_place(copy, evolve(target, stage=Stage.VERIFIED))
            if (
                source.stage is Stage.VERIFIED
                and move.target < move.source
                and move.source in turn.state.spares
            ):
                _set_aside(turn, copy, source)
            elif source.stage is Stage.VERIFIED:
                turn.set_place(copy, evolve(source, stage=Stage.RETIRING))
            turn.tell(TierChanged(copy.id, move.target), copy.id.shard)
    settle(turn, work.copy)


def _set_aside(turn: Turn, copy: Copy, place: Place) -> None:
    """Turn an instance into a spare. This returns its slots, and so ends the move."""
    tier = place.instance.tier
    turn.state.slots[tier] = give(turn.state.slots[tier], place.slots)
    turn.set_place(copy, evolve(place, slots=(), stage=Stage.SPARE))
    del turn.state.moves[copy.id]


def not_moved(turn: Turn, work: Work, event: WorkFailed) -> None:
    """Discard the target of a failed move between local tiers.

    LOST and CORRUPT refer to the source, which is then discarded too. Otherwise every later move of
    the copy would fail as well.
    """
    copy = turn.state.copies[work.copy]
    move = turn.state.moves[work.copy]
    target = place_of(copy, move.target)
    if target is not None and target.stage is Stage.FILLING:
        _give_up(turn, copy, target)
    if event.reason in (Reason.LOST, Reason.CORRUPT):
        place_is_bad(turn, work.copy, move.source, event.reason)
    settle(turn, work.copy)


def _give_up(turn: Turn, copy: Copy, target: Place) -> None:
    turn.set_place(copy, evolve(target, stage=Stage.RETIRING))
    turn.state.move_again_at = turn.now + turn.config.move_retry_ms


def is_local(work: Work, copy: CopyId) -> bool:
    """Return whether a clone is a move between local tiers: both ends belong to the same copy."""
    return len(work.touches) == 2 and all(touched == copy for touched, _ in work.touches)


def fell_short(turn: Turn, work: Work) -> None:
    """Lower a tier's advertised capacity after a write found its device full."""
    state = turn.state
    slots = state.slots.get(work.tier)
    if slots is not None:
        writing = {
            other.copy: other for other in (*state.works.values(), work) if other.tier is work.tier
        }
        unwritten = sum(
            [
                _size(turn, other)
                for other in writing.values()
                if other is work or other.kind is Kind.CLONE
            ]
        )
        others = slots.used + slots.spare + _headers(turn, work.tier, 0) - unwritten
        _set(
            turn,
            work.tier,
            max(state.short.get(work.tier, 0), slots.capacity - others),
            leave=_size(turn, work),
        )


def hope_for_room(turn: Turn) -> None:
    """Advertise the full configured capacity again.

    Only a write can show that a device that was full has space now.
    """
    for tier in tuple(turn.state.short):
        _set(turn, tier, 0)


def had_room(turn: Turn, work: Work) -> None:
    """Reduce a tier's capacity shortfall after a successful write.

    The write shows that the device holds at least the slots that are in use.
    """
    short = turn.state.short.get(work.tier, 0)
    if short:
        slots = turn.state.slots[work.tier]
        _set(turn, work.tier, min(short, slots.room - slots.spare))


def _size(turn: Turn, work: Work) -> int:
    """Return the slots of the whole instance that an operation writes, or 0 if it is gone."""
    copy = turn.state.copies.get(work.copy)
    place = place_of(copy, work.tier) if copy is not None else None
    return count_of(place.slots) if place is not None else 0


def _set(turn: Turn, tier: Tier, short: int, leave: int = 0) -> None:
    """Record that the device of `tier` lacks `short` of its configured slots.

    The node keeps advertising at least `keep_slots`, so that the device is tried again.
    """
    state, config = turn.state, turn.config
    elsewhere = sum([count for other, count in state.short.items() if other is not tier])
    total = sum([room.slots for room in config.tiers])
    kept = max(
        0, min(short, (config.capacity - leave) * total // max(1, config.capacity) - elsewhere)
    )
    if kept != state.short.get(tier, 0):
        turn.heartbeat = True
        if kept:
            state.short[tier] = kept
        else:
            del state.short[tier]
