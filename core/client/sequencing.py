"""Sequence numbers: the client's side of "Exactly-once, ordered commands" in protocol.md.

A command waits in `queue` until the session is open and the window and circuit breaker allow
sending. Commands that wait together share one sequence number, and so one message and one commit. A
queued command has certainly had no effect. Once it has a sequence number, it is resent until it is
answered.

If all its calls end first (by deadline or cancellation), a `Cancel` is sent in the background under
the same number, and any hold in the response is released, so nothing leaks. A release is never
canceled: it continues unchanged in the background.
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
"""Refusals that the directory may issue before it checks the sequence number.

The number would then stay unused and block all later ones. A `Cancel` consumes it in either case.
"""

GIVES_BACK: Final = (c.Unpin, c.Unref, c.ReleaseRequest)


def gives_back(body: c.Body | c.Batch) -> bool:
    """Whether a command, or every item of a batch, only releases holds."""
    if isinstance(body, c.Batch):
        return all(isinstance(item, GIVES_BACK) for item in body.items)
    return isinstance(body, GIVES_BACK)


def submit(turn: Turn, owner: CallId, slot: str, body: c.Body | c.Batch) -> None:
    """Queue a command for a call."""
    turn.state.queue.append(Queued(owner, slot, body))
    turn.update(turn.state.calls[owner], queued=True)


def pump(turn: Turn) -> None:
    """Assign sequence numbers to queued commands and send them.

    Stop when the session, the window or the circuit breaker does not allow more.
    """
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
    """Dequeue the commands that will share the next sequence number.

    Releases go first and are never mixed with other commands, because the directory accepts
    releases even when it refuses the others.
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
    """Handle a pending command's due timer: send it, delay it or abandon the session."""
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
    """Detach a call from the sequence number that it was waiting for.

    When no call is left, a `Cancel` either prevents the command or reveals its result. A release is
    not canceled, because it is still needed even if late.
    """
    number = turn.state.numbers[sequence]
    items = tuple(
        [evolve(item, owner=BACKGROUND) if item.owner == owner else item for item in number.items]
    )
    turn.state.numbers[sequence] = number = evolve(number, items=items)
    if not number.owners:
        _go_on_alone(turn, number, cancelled=not gives_back(number.body))


def _go_on_alone(turn: Turn, number: Numbered, *, cancelled: bool) -> None:
    """Keep resending a command that has no waiting calls, as a `Cancel` if `cancelled`."""
    items = tuple([evolve(item, owner=BACKGROUND) for item in number.items])
    number = evolve(
        number, items=items, cancelled=cancelled, give_up=turn.now + turn.config.background_ms
    )
    turn.state.numbers[number.sequence] = number
    if cancelled and not rpc.held_until(turn, DIRECTORY):
        # The first `Cancel` is not a retry: it is sent immediately and does not use the retry
        # budget.
        _arm(
            turn,
            number,
            Timer(turn.now + turn.config.attempt_ms, number.timer.attempts, waiting=True),
        )
        rpc.note_sent(turn, DIRECTORY)
        _transmit(turn, number)


def send_apart(turn: Turn, event: SendApart) -> None:
    """Requeue each command of an unsendable batch, to get a sequence number of its own.

    A command that was already alone is not retried.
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
    """Remove a call's queued commands. Releases stay in the queue as background work."""
    queue = turn.state.queue
    for index in [index for index, item in enumerate(queue) if item.owner == owner]:
        item = queue[index]
        if gives_back(item.body):
            queue[index] = evolve(item, owner=BACKGROUND)
        else:
            del queue[index]


def will_happen(turn: Turn, record: CallRecord) -> bool:
    """Whether the call may have taken effect, or still may, if it is abandoned now."""
    goes_on = record.queued and isinstance(record.op, Do) and gives_back(record.op.body)
    return bool(goes_on or record.sequence or record.writing or record.unsure)


def take(turn: Turn, event: a.Answered) -> None:
    """Handle the directory's response to a command."""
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
        # A release or `Cancel` must be applied eventually, so it is resent after `NotStored`.
        unstored = reason == "NotStored" and (number.cancelled or gives_back(number.body))
        # The check `low` fails for a stale message that one with a newer `low` has overtaken.
        if reason in DOOR or unstored or answer.refusal.check == "low":
            timer = rpc.later(turn, number.timer, answer.refusal)
            _arm(turn, evolve(number, early=reason == "Early"), timer)
            for behind in list(state.numbers.values()) if answer.refusal.check == THROTTLED else ():
                # A release that waits behind a throttled command must not time out and end the
                # session.
                if behind.give_up:
                    state.numbers[behind.sequence] = evolve(
                        behind, give_up=turn.now + turn.config.background_ms
                    )
            return
        if reason == "SessionEnded":
            # Ignore a superseded directory from an earlier term: it cannot know of sessions opened
            # since then. The command is resent.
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
    """Give each call its part of a batch's response, and undo the parts that have no call."""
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
    """Resend the lowest pending command without backoff if it was refused as `Early`.

    Its predecessors have all been answered, so the directory can now apply it.
    """
    number = turn.state.numbers.get(turn.state.low)
    if number is not None and number.early and not rpc.held_until(turn, DIRECTORY):
        _arm(
            turn,
            evolve(number, early=False),
            Timer(turn.now + turn.config.attempt_ms, number.timer.attempts + 1, waiting=True),
        )
        _transmit(turn, number)
