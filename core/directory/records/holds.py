"""Holds (pins and refs), which commands take and release. Each ends exactly once (HOLD-1, HOLD-2).

All pins of one `PinPrefix` share one record, called a *run*. Each part of a run has its own hold ID
and can end separately. A lost part gets its own record.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

from pinfold.core import effects
from pinfold.core.answers import HoldLine, Released, RequestReleased
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records import quotas
from pinfold.core.directory.records.indexes import add, drop_from, note, put_in
from pinfold.core.directory.state import DirectoryState, Hold, Owner
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId, HoldKind, SessionId, shard_of_session

ANY: Final = SessionId(0)
NO_GROUP: Final = GroupId(b"")
REF: Final = HoldKind.REF


def places_of(hold: Hold) -> Sequence[CopyId | GroupId]:
    """Return what a hold protects: its copy, the live copies of its run, or the group of a ref."""
    if hold.run:
        return (
            hold.run if NO_COPY not in hold.run else [copy for copy in hold.run if copy != NO_COPY]
        )
    return (hold.group if hold.copy == NO_COPY else hold.copy,)


def _counts(state: DirectoryState, hold: Hold) -> dict[Any, int]:
    return state.referred if hold.kind is REF else state.pinned


def count_in(state: DirectoryState, hold: Hold, places: Sequence[CopyId | GroupId]) -> None:
    """Add a live hold to the counts of the copies or the group that it protects."""
    counts, holders, holder = _counts(state, hold), state.holders, hold.id
    for place in places:
        there = holders.get(place)
        if there is None:
            counts[place] = 1
            holders[place] = {holder: None}
        else:
            counts[place] += 1
            there[holder] = None


def uncount(turn: Turn, hold: Hold, places: Sequence[CopyId | GroupId]) -> None:
    """Remove an ending hold from the counts of the copies or the group that it protects.

    The end of the last hold may unblock a deferred eviction, a retiring copy or eviction for space.
    """
    state = turn.state
    counts, holders, holder, unsettled = (
        _counts(state, hold),
        state.holders,
        hold.id,
        state.unsettled,
    )
    before = len(counts)
    for place in places:
        left = counts[place] - 1
        if left:
            counts[place] = left
            holders[place].pop(holder, None)
            continue
        del counts[place], holders[place]
        group: Any = state.group_of.get(place, place)  # type: ignore[arg-type]
        state.unranked[group] = None
        if group in unsettled:
            note(turn, group)
            if group in state.charged:
                quotas.follow(turn, state.groups[group])
    if len(counts) < before:
        state.in_vain.clear()
        if state.short_of_room:
            turn.wake(turn.now)


def run_of(turn: Turn, part: HoldId) -> Hold | None:
    """Return the run that contains or contained this part, or None."""
    holds, (session, sequence, ordinal) = turn.state.holds, part
    run = holds.get(HoldId(session, sequence, ~ordinal))  # callers usually name the first part
    if run is not None:
        return run
    earliest = max(0, ordinal - turn.config.locate_groups_max)
    # Outside a batch, a run starts at ordinal 0, so try that first.
    for first in chain((0,), range(ordinal - 1, earliest, -1)):
        run = holds.get(HoldId(session, sequence, ~first))
        if run is not None and 0 <= ordinal - first < len(run.run):
            return run
    return None


def parts_of(state: DirectoryState, run: Hold) -> Iterator[Hold]:
    """Yield each live part of a run as a separate hold, or yield an ordinary hold unchanged."""
    if not run.run:
        yield run
    for at, copy in enumerate(run.run):
        if copy != NO_COPY:
            part = HoldId(run.id.session, run.id.sequence, ~run.id.ordinal + at)
            yield Hold(part, run.kind, state.group_of[copy], copy, run.request, False, run.name)


def each(state: DirectoryState, owner: Owner | None = None) -> Iterator[Hold]:
    """Yield all holds, or those of one owner, with each run expanded into its parts."""
    for hold in state.holds if owner is None else state.held.get(owner, ()):
        yield from parts_of(state, state.holds[hold])


def find(turn: Turn, hold: HoldId) -> Hold | None:
    """Return the hold with this ID, which may be a part of a run, or None."""
    found = turn.state.holds.get(hold)
    run = None if found is not None or hold.ordinal < 0 else run_of(turn, hold)
    return (
        found
        if run is None
        else next((part for part in parts_of(turn.state, run) if part.id == hold), None)
    )


def shorten(turn: Turn, run: Hold, at: int, count: int) -> int:
    """End `count` parts of a run, starting at index `start`, with a single write.

    Return the number of those parts that were live.
    """
    state = turn.state
    over = run.run[at : at + count]
    left = (*run.run[:at], *(NO_COPY,) * len(over), *run.run[at + count :])
    live = len(over) - over.count(NO_COPY)
    if left.count(NO_COPY) == len(left):
        drop(turn, run)
        return live
    ended = [copy for copy in over if copy != NO_COPY]
    uncount(turn, run, ended)
    for copy in ended:
        if copy in left:  # the run pins the same copy twice
            put_in(state.holders, copy, run.id, None)
    add(state.holding, run.owner, -live)
    changed = state.holds[run.id] = evolve(run, run=left)
    turn.persist.append((effects.HOLDS, run.id, changed))
    return live


def lose(turn: Turn, hold_id: HoldId) -> None:
    """End a hold as LOST, so that it no longer protects anything.

    Its record stays until the holder acknowledges the loss (see Holds in protocol.md).
    """
    state = turn.state
    hold = state.holds.get(hold_id)
    if hold is None:
        run = run_of(turn, hold_id)
        hold = find(turn, hold_id)
        assert run is not None
        assert hold is not None
        shorten(turn, run, hold_id.ordinal - ~run.id.ordinal, 1)
        marked = evolve(hold, lost=True, deaf=tuple(state.named.get(hold.name, ())))
        enter(state, marked)
    else:
        uncount(turn, hold, places_of(hold))
        marked = state.holds[hold_id] = evolve(
            hold, lost=True, deaf=tuple(state.named.get(hold.name, ()))
        )
        put_in(state.lost, hold.owner, hold_id, None)
    turn.persist.append((effects.HOLDS, hold_id, marked))
    turn.count("holds_lost")


def hear(turn: Turn, hold: Hold, session: SessionId) -> None:
    """Record that a session has acknowledged a lost hold, or has ended.

    Every session of the hold's name may try to release it, so the record is deleted only with the
    last acknowledgment.
    """
    deaf = tuple([other for other in hold.deaf if other != session])
    if deaf:
        turn.state.holds[hold.id] = left = evolve(hold, deaf=deaf)
        turn.persist.append((effects.HOLDS, hold.id, left))
    else:
        drop(turn, hold)


def take(
    turn: Turn, hold_id: HoldId, kind: HoldKind, group: GroupId, copy: CopyId, request: str
) -> None:
    """Create and persist a live hold.

    The caller has already checked the transition's preconditions and `check_hold_limit`.
    """
    session = turn.state.sessions.get(SessionId(hold_id.session))
    hold = Hold(
        hold_id, kind, group, copy, request, False, session.name if session is not None else ""
    )
    enter(turn.state, hold)
    turn.persist.append((effects.HOLDS, hold_id, hold))


def take_run(turn: Turn, first: HoldId, run: tuple[CopyId, ...], request: str) -> None:
    """Pin each copy of a run, and persist all the pins as one record."""
    session = turn.state.sessions.get(SessionId(first.session))
    name = session.name if session is not None else ""
    hold = Hold(
        HoldId(first.session, first.sequence, ~first.ordinal),
        HoldKind.PIN,
        NO_GROUP,
        NO_COPY,
        request,
        False,
        name,
        run,
    )
    enter(turn.state, hold)
    turn.persist.append((effects.HOLDS, hold.id, hold))


def enter(state: DirectoryState, hold: Hold) -> None:
    """Add a new or loaded hold to the table, the counts and the indexes."""
    owner, places = hold.owner, places_of(hold)
    state.holds[hold.id] = hold
    if hold.lost:
        state.lost.setdefault(owner, {})[hold.id] = None
    else:
        count_in(state, hold, places)
    put_in(state.held, owner, hold.id, None)
    add(state.holding, owner, len(places))
    if hold.request:
        put_in(state.requested, (owner, hold.request), hold.id, None)


def owner_of(state: DirectoryState, session: SessionId) -> Owner:
    """Return the owner of the holds that this session takes: its name, or else its ID."""
    found = state.sessions.get(session)
    return session if found is None else found.owner


def line_of(hold: Hold) -> HoldLine:
    return HoldLine(hold.id, hold.kind, hold.copy, hold.request, hold.name, hold.group)


def room(turn: Turn, session: SessionId) -> int:
    """Return how many more holds a session may take."""
    return turn.config.session_holds_max - turn.state.holding.get(owner_of(turn.state, session), 0)


def full(turn: Turn, session: SessionId) -> Refusal | None:
    """Refuse a new hold if the session has reached `session_holds_max`, or return None."""
    return None if room(turn, session) > 0 else too_many(turn, session)


def too_many(turn: Turn, session: SessionId) -> Refusal:
    return Refusal(
        "TooManyHolds",
        f"{turn.config.session_holds_max} holds in session {session}",
        check="session_holds_max",
    )


def drop(turn: Turn, hold: Hold) -> None:
    """Remove a hold from the counts (unless it is lost), the indexes and the metadata store."""
    state = turn.state
    owner, places = hold.owner, places_of(hold)
    del state.holds[hold.id]
    if hold.lost:
        drop_from(state.lost, owner, hold.id)
    else:
        uncount(turn, hold, places)
    drop_from(state.held, owner, hold.id)
    add(state.holding, owner, -len(places))
    if hold.request:
        drop_from(state.requested, (owner, hold.request), hold.id)
    turn.persist.append((effects.HOLDS, hold.id, None))


def release(
    turn: Turn, session: SessionId, hold_id: HoldId, kind: HoldKind, parts: int = 1
) -> Released | Refusal:
    """Apply an `Unpin` or `Unref`.

    An invalid release is never ignored. An ended hold is refused with `AlreadyDone`, one that never
    existed with `UnknownHold`, and a lost one with `HoldLost`.
    """
    state = turn.state
    hold = state.holds.get(hold_id) if hold_id.ordinal >= 0 else None
    run = run_of(turn, hold_id) if hold is None or parts > 1 else None
    found = run or hold
    if found is None:
        return _missing(turn, session, hold_id)
    owner = owner_of(state, session)
    if found.owner != owner:
        return Refusal(
            "UnknownHold",
            "the hold belongs to another session",
            check="own_hold",
            holder=str(hold_id),
        )
    if found.deaf and session not in found.deaf:
        return Refusal("AlreadyDone", "", check="hold_live", holder=str(hold_id))
    if found.kind is not kind and not found.lost:
        return Refusal("BadRequest", f"{hold_id} is a {found.kind.name}", check="hold_kind")
    if run is not None or parts > 1:
        return _release_parts(turn, session, owner, run, hold_id, parts)
    turn.next_revision()
    if found.lost:
        hear(turn, found, session)
        return Refusal("HoldLost", "", check="hold_live", holder=str(hold_id))
    drop(turn, found)
    return Released(found.group, hold_id, turn.revision)


def _release_parts(
    turn: Turn, session: SessionId, owner: Owner, run: Hold | None, first: HoldId, parts: int
) -> Released | Refusal:
    """Release the live parts in a range of a run, and acknowledge the lost ones.

    The client does not need to know which parts were lost.
    """
    state = turn.state
    if (
        run is not None
        and parts >= len(run.run)
        and owner not in state.lost
        and first.ordinal == ~run.id.ordinal
    ):
        turn.next_revision()
        group = state.group_of[places_of(run)[0]]  # type: ignore[index]
        drop(turn, run)
        return Released(group, first, turn.revision)
    lost = [
        hold
        for hold in state.lost.get(owner, ())
        if hold[:2] == first[:2] and 0 <= hold.ordinal - first.ordinal < parts
    ]
    at = 0 if run is None else first.ordinal - ~run.id.ordinal
    live = () if run is None else [copy for copy in run.run[at : at + parts] if copy != NO_COPY]
    if not live and not lost:
        return Refusal("AlreadyDone", "", check="hold_live", holder=str(first))
    turn.next_revision()
    group = state.group_of[live[0]] if live else state.holds[lost[0]].group
    for hold in lost:
        hear(turn, state.holds[hold], session)
    if run is not None and live:
        shorten(turn, run, at, parts)
    return Released(group, first, turn.revision)


def _missing(turn: Turn, session: SessionId, hold_id: HoldId) -> Refusal:
    """Return the refusal for releasing a hold that has no record.

    While the session that took the hold exists, the sequence number shows whether the hold ever
    existed.
    """
    state, taker = turn.state, SessionId(hold_id.session)
    if shard_of_session(taker) != state.meta.shard:
        return Refusal(
            "WrongShard",
            f"the hold belongs to shard {shard_of_session(taker)}",
            check="own_shard",
            holder=str(hold_id),
        )
    applied, _ = state.progress.get(taker, (0, 0))
    if owner_of(state, taker) == owner_of(state, session) and 1 <= hold_id.sequence <= applied:
        return Refusal("AlreadyDone", "", check="hold_live", holder=str(hold_id))
    return Refusal("UnknownHold", "", check="hold_live", holder=str(hold_id))


def release_request(turn: Turn, session: SessionId, request: str) -> RequestReleased:
    """Release every hold that this session took for `request`, whether or not it was read."""
    state = turn.state
    holds = [
        state.holds[hold] for hold in state.requested.get((owner_of(state, session), request), ())
    ]
    if holds:
        turn.next_revision()
    for hold in holds:
        drop(turn, hold)
    return RequestReleased(request, sum([len(places_of(hold)) for hold in holds]), turn.revision)


def release_taken(turn: Turn, owner: Owner, taker: SessionId = ANY) -> int:
    """Release the holds of a name that has other sessions: all, or only those that `taker` took.

    Return the number of holds that were live.
    """
    state = turn.state
    live = 0
    for hold_id in [hold for hold in state.held.get(owner, ()) if taker in (ANY, hold.session)]:
        hold = state.holds[hold_id]
        live += 0 if hold.lost else len(places_of(hold))
        drop(turn, hold)
    return live


def release_all(turn: Turn, owner: Owner) -> int:
    """Start releasing the holds of an owner whose last session has ended (HOLD-2).

    One batch is released now and one at each `Tick`. Return the number of holds that were live.
    """
    state = turn.state
    live = state.holding.get(owner, 0) - len(state.lost.get(owner, ()))
    state.released[owner] = None
    release_some(turn, owner, turn.config.housekeeping_items)
    return live


def release_some(turn: Turn, owner: Owner, most: int | None = None) -> None:
    """Release up to `limit` holds of an owner that has no session. None releases all."""
    state = turn.state
    left = state.holding.get(owner, 0) if most is None else most
    for hold in [state.holds[hold] for hold in islice(state.held.get(owner, ()), left)]:
        if left > 0:
            left -= len(places_of(hold))
            drop(turn, hold)
    if owner in state.held:
        turn.wake(turn.now)
    else:
        del state.released[owner]


def still_released(state: DirectoryState) -> dict[Owner, None]:
    """Return the owners that have holds but no session, to resume their release after a restart."""
    return {
        owner: None
        for owner in state.held
        if owner not in state.named and owner not in state.sessions
    }


def heard_of_losses(turn: Turn, session: SessionId) -> tuple[HoldId, ...]:
    """Return the lost holds to report to a session.

    Their records stay until the session releases them or ends.
    """
    state = turn.state
    lost = (state.holds[hold] for hold in state.lost.get(owner_of(state, session), ()))
    return tuple(
        islice(
            (hold.id for hold in lost if not hold.deaf or session in hold.deaf),
            turn.config.lost_told_max,
        )
    )
