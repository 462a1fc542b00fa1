"""The client's side of exactly once, in order (rule 1): its numbers.

A command waits in `queue` without a number until the session is open and the window and the breaker
let it through. Those that wait together share a number, and so a message and a commit. Until then a
command surely has not happened; after that its number is repeated until it is answered. If all its
calls end first (deadline, cancel), the number goes on as a `Cancel` in the background, and a hold
that the answer brings is released: nothing leaks. A command that only gives back is not cancelled:
it goes on as it is.
"""

from __future__ import annotations

from typing import Final

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client import rpc
from pinfold.core.client.calls import CallId, Do, SendApart
from pinfold.core.client.holds import fits, give_back, note
from pinfold.core.client.rpc import DIRECTORY, News, Turn
from pinfold.core.client.session import (
    abandon_session,
    forget_if_lapsed,
    open_session,
    session_over,
)
from pinfold.core.client.state import BACKGROUND, CallRecord, Numbered, Queued, SessionPhase, Timer
from pinfold.core.errors import DOOR, Refusal
from pinfold.core.evolve import evolve
from pinfold.core.limits import THROTTLED

DOUBTFUL: Final = frozenset({"TooLarge", "WrongShard", "BadRequest", "NotStored"})
"""These refusals may come from before the sequence check. Then the number is still unused, and no
later one could be applied. A `Cancel` ends it, used or not.
"""

GIVES_BACK: Final = (c.Unpin, c.Unref, c.ReleaseRequest)


def gives_back(body: c.Body | c.Batch) -> bool:
    if isinstance(body, c.Batch):
        return all(isinstance(item, GIVES_BACK) for item in body.items)
    return isinstance(body, GIVES_BACK)


# ---- queueing and sending


def submit(turn: Turn, owner: CallId, slot: str, body: c.Body | c.Batch) -> None:
    """Queue a command for a call."""
    turn.state.queue.append(Queued(owner, slot, body))
    turn.update(turn.state.calls[owner], queued=True)


def pump(turn: Turn) -> None:
    """Give numbers to what waits, as far as session, window and breaker allow."""
    state = turn.state
    if not (state.releases or state.queue) or state.session.phase is SessionPhase.CLOSING:
        return
    forget_if_lapsed(turn)
    if state.session.phase is not SessionPhase.OPEN:
        open_session(turn)
        return
    while state.releases or state.queue:
        held = rpc.held_until(turn, DIRECTORY)
        if held:
            turn.wake(held)
        if held or state.next_sequence >= state.low + turn.config.window:
            return
        sequence = state.next_sequence
        state.next_sequence += 1
        number = Numbered(sequence, _next_items(turn), Timer(turn.now))
        if not number.owners:
            number.give_up = turn.now + turn.config.background_ms
        state.numbers[sequence] = number
        for owner in number.owners:
            turn.update(state.calls[owner], queued=False, sequence=sequence)
        overdue(turn, number)


def _next_items(turn: Turn) -> tuple[Queued, ...]:
    """What gets the next number.

    What gives back goes first, and by itself: it is taken when other commands are not.
    """
    state, config = turn.state, turn.config
    items: list[Queued] = []
    while state.releases and len(items) < config.batch_max:
        items.append(Queued(BACKGROUND, "", state.releases.popleft()))
    if items:
        return tuple(items)
    blocks = 0
    while state.queue and len(items) < config.batch_max:
        item = state.queue[0]
        blocks += len(item.body.spec.sizes) if isinstance(item.body, c.Create) else 0
        apart = item.alone or isinstance(item.body, c.Batch)
        if items and (
            apart
            or blocks > config.batch_blocks_max
            or gives_back(item.body) != gives_back(items[0].body)
        ):
            break
        items.append(state.queue.popleft())
        if apart:
            break
    return tuple(items)


def _arm(turn: Turn, number: Numbered, timer: Timer) -> None:
    turn.state.numbers[number.sequence] = evolve(number, timer=timer)
    turn.wake(timer.due)


def overdue(turn: Turn, number: Numbered) -> None:
    """The number's timer has come: send it, or put it off."""
    if number.give_up and turn.now >= number.give_up:
        abandon_session(turn)
        return
    timer, send = rpc.fire(turn, number.timer, DIRECTORY, turn.config.attempt_ms)
    _arm(turn, number, timer)
    if send:
        _transmit(turn, number)


def _transmit(turn: Turn, number: Numbered) -> None:
    state = turn.state
    body = c.Cancel() if number.cancelled else number.body
    message = c.Command(turn.config.client, state.session.id, number.sequence, state.low, body)
    turn.send(DIRECTORY, message)


def leave(turn: Turn, sequence: int, owner: CallId) -> None:
    """This call does not wait for the number any more.

    When none does, make sure that nothing happens under it, or learn what has; but what only gives
    back is wanted, late or not.
    """
    number = turn.state.numbers[sequence]
    items = tuple(
        [evolve(item, owner=BACKGROUND) if item.owner == owner else item for item in number.items]
    )
    turn.state.numbers[sequence] = number = evolve(number, items=items)
    if not number.owners:
        _go_on_alone(turn, number, cancelled=not gives_back(number.body))


def _go_on_alone(turn: Turn, number: Numbered, *, cancelled: bool) -> None:
    """In the background."""
    items = tuple([evolve(item, owner=BACKGROUND) for item in number.items])
    number = evolve(
        number, items=items, cancelled=cancelled, give_up=turn.now + turn.config.background_ms
    )
    turn.state.numbers[number.sequence] = number
    if cancelled and not rpc.held_until(turn, DIRECTORY):
        # The first Cancel is not a repetition: it takes nothing from the retry budget, and leaves
        # at once.
        _arm(
            turn,
            number,
            Timer(turn.now + turn.config.attempt_ms, number.timer.attempts, waiting=True),
        )
        rpc.note_sent(turn, DIRECTORY)
        _transmit(turn, number)


def send_apart(turn: Turn, event: SendApart) -> None:
    """Nothing of this number has left: its commands get numbers of their own.

    One that had such a number is over.
    """
    number = turn.state.numbers.get(event.sequence)
    if number is None or number.cancelled:
        return
    again = len(number.items) > 1
    for item in reversed(number.items):
        if item.owner != BACKGROUND:
            if again:
                turn.state.queue.appendleft(evolve(item, alone=True))
            turn.update(turn.state.calls[item.owner], queued=again, sequence=0)
    _go_on_alone(turn, number, cancelled=True)


def unqueue(turn: Turn, owner: CallId) -> None:
    """Nobody waits for this queued command any more: it never happens, unless it gives something
    back.
    """
    queue = turn.state.queue
    for index in [index for index, item in enumerate(queue) if item.owner == owner]:
        item = queue[index]
        if gives_back(item.body):
            queue[index] = evolve(item, owner=BACKGROUND)
        else:
            del queue[index]


def will_happen(turn: Turn, record: CallRecord) -> bool:
    """Whether what the call has asked for may still happen, or have happened, when nobody waits for
    it any more.
    """
    goes_on = record.queued and isinstance(record.op, Do) and gives_back(record.op.body)
    return bool(goes_on or record.sequence or record.writing or record.unsure)


# ---- answers


def take(turn: Turn, event: a.Answered) -> None:
    """The directory's answer to a number."""
    state = turn.state
    number = state.numbers.get(event.sequence)
    if (
        state.session.phase is SessionPhase.NONE
        or event.session != state.session.id
        or number is None
    ):
        return
    answer = event.answer
    if isinstance(answer, a.Refused):
        reason = answer.refusal.reason
        # Must be heard some day.
        unstored = reason == "NotStored" and (number.cancelled or gives_back(number.body))
        # An old `low`, overtaken by a newer one.
        if reason in DOOR or unstored or answer.refusal.check == "low":
            timer = rpc.later(turn, number.timer, answer.refusal)
            _arm(turn, evolve(number, early=reason == "Early"), timer)
            for behind in list(state.numbers.values()) if answer.refusal.check == THROTTLED else ():
                # A release that waits for a throttled command must not end the session.
                if behind.give_up:
                    state.numbers[behind.sequence] = evolve(
                        behind, give_up=turn.now + turn.config.background_ms
                    )
            return
        if reason == "SessionEnded":
            # A directory of an earlier term has been deposed: it can't know what was opened since.
            # The number is repeated.
            if event.term >= state.term:
                session_over(turn, answer.refusal)
            return
        if reason in DOUBTFUL and not number.cancelled:
            _tell(turn, number, event)
            _go_on_alone(turn, number, cancelled=True)
            return
    elif not fits(number, answer):
        refusal = Refusal(
            "SequenceConflict", f"sequence number {event.sequence} was used for another command"
        )
        abandon_session(turn, refusal)
        return
    del state.numbers[event.sequence]
    state.term = max(state.term, event.term)
    state.revision = max(state.revision, answer.revision)
    note(turn, number, event)
    _tell(turn, number, event)
    _nudge(turn)


def _tell(turn: Turn, number: Numbered, event: a.Answered) -> None:
    """Each call gets its part of the answer. What nobody waits for is given back."""
    answer = event.answer
    parts: tuple[a.ItemAnswer | a.BatchAnswer, ...] = (answer,) * len(number.items)
    if len(number.items) > 1 and isinstance(answer, a.BatchAnswer):
        parts = answer.items
    for item, part in zip(number.items, parts, strict=True):
        if item.owner == BACKGROUND:
            give_back(turn, part)
        else:
            turn.update(turn.state.calls[item.owner], sequence=0)
            turn.news.append(
                News(item.owner, item.slot, part, term=event.term, revision=answer.revision)
            )


def _nudge(turn: Turn) -> None:
    """The lowest number had been told `Early`: now it is its turn, without waiting for its
    pause.
    """
    number = turn.state.numbers.get(turn.state.low)
    if number is not None and number.early and not rpc.held_until(turn, DIRECTORY):
        _arm(
            turn,
            evolve(number, early=False),
            Timer(turn.now + turn.config.attempt_ms, number.timer.attempts + 1, waiting=True),
        )
        _transmit(turn, number)
