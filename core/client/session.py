"""The client's session, which is opened on first use and renewed while it is needed.

A session ends when the directory reports its end or does not respond for too long. Commands that
have a sequence number then have an unknown outcome. Queued commands continue in the next session.

Only the directory's clock decides when a lease expires. The client's clock decides when to renew,
and when to replace an idle session (see Fencing in protocol.md).
"""

from __future__ import annotations

from typing import Final

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client import rpc
from pinfold.core.client.holds import forget, release
from pinfold.core.client.rpc import DIRECTORY, News, Turn
from pinfold.core.client.state import BACKGROUND, Exchange, Held, Session, SessionPhase
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldId

SILENT: Final = Refusal("SessionEnded", "session abandoned: the directory is not responding")
CLOSED: Final = Refusal("SessionEnded", "closed by the caller")


def goes_on(refusal: Refusal) -> bool:
    """Whether a multi-step call may restart in the next session after this refusal.

    That is safe because the call's holds and writes ended with the old session.
    """
    return refusal.reason == "SessionEnded" and refusal != CLOSED


def needed(turn: Turn) -> bool:
    """Whether the session's lease must be renewed."""
    state = turn.state
    return bool(
        turn.config.keep_session or state.calls or state.numbers or state.releases or state.holds
    )


def forget_if_lapsed(turn: Turn) -> None:
    """Discard an idle session whose lease may have expired.

    The session has no holds or commands, so a new one loses nothing.
    """
    state, session = turn.state, turn.state.session
    idle = not (state.numbers or state.holds or state.releases or turn.config.keep_session)
    if (
        session.phase is SessionPhase.OPEN
        and idle
        and turn.now - session.renewed_at >= session.lease_ms * 2 // 3
    ):
        state.session = Session(opening=session.opening + 1)


def open_session(turn: Turn) -> None:
    state, config = turn.state, turn.config
    leaving = bool(config.session_name) and any(
        exchange.slot == "bye" for exchange in state.exchanges.values()
    )
    if state.session.phase is SessionPhase.NONE and not leaving:
        state.session = evolve(state.session, phase=SessionPhase.OPENING)
        token = f"{config.boot}.session.{state.session.opening}"
        join = config.join_session or state.has_resumed
        message = c.OpenSession(
            config.client, token, config.session_name, config.lease_ms, state.session.over, join
        )
        rpc.ask(turn, BACKGROUND, "open", DIRECTORY, message)


def stop_opening(turn: Turn) -> None:
    turn.state.session = evolve(turn.state.session, phase=SessionPhase.NONE)


def opened(turn: Turn, exchange: Exchange, answer: a.QueryAnswer) -> None:
    """Handle the response to `OpenSession`."""
    state = turn.state
    if isinstance(answer, a.SessionOpened) and answer.session in state.old_sessions:
        # The replaced cluster also used this session ID, so let it expire and open another.
        state.session = Session(opening=state.session.opening + 1)
    elif isinstance(answer, a.SessionOpened):
        begun, lease = exchange.started, answer.lease_ms
        state.session = Session(
            SessionPhase.OPEN,
            state.session.opening,
            answer.session,
            lease,
            begun,
            begun + lease // 3,
            found=answer.holds,
        )
        # A client that only joins the name leaves the existing holds to the client that took them.
        if state.has_resumed or not turn.config.join_session:
            state.holds.update({line.hold: Held(line.kind, line.request) for line in answer.holds})
        turn.wake(state.session.renew_at)
        state.next_sequence, state.has_resumed = 1, True
        state.lost_holds = tuple([hold for hold in state.lost_holds if hold not in state.holds])
        turn.count("sessions_opened")
    elif isinstance(answer, a.SessionTaken):
        state.session = Session(opening=state.session.opening + 1, over=answer.session)
    elif isinstance(answer, a.Refused):
        state.session = Session(opening=state.session.opening + 1)
        if answer.refusal.reason == "SessionEnded":
            # This token's session has already ended. `send_queued_commands` will open another with
            # a new token.
            return
        lose(turn, tuple(state.holds))
        state.releases.clear()
        waiting = list(state.queue)
        state.queue.clear()
        for item in [item for item in waiting if item.owner != BACKGROUND]:
            turn.update(state.calls[item.owner], queued=False)
            turn.news.append(News(item.owner, item.slot, answer.refusal, definite=True))


def renew(turn: Turn) -> None:
    """Send a `KeepAlive`, unless one is already in flight."""
    state = turn.state
    lease = state.session.lease_ms
    state.session = evolve(state.session, renew_at=turn.now + max(1, lease // 3))
    turn.wake(state.session.renew_at)
    if not any(exchange.slot == "keep" for exchange in state.exchanges.values()):
        message = c.KeepAlive(turn.config.client, turn.token(), state.session.id)
        rpc.ask(
            turn,
            BACKGROUND,
            "keep",
            DIRECTORY,
            message,
            give_up=turn.now + turn.config.background_ms,
        )


def kept(turn: Turn, exchange: Exchange, answer: a.QueryAnswer) -> None:
    """Handle the response to `KeepAlive`, which also lists the lost holds."""
    state = turn.state
    if isinstance(answer, a.KeptAlive) and answer.session == state.session.id:
        third = max(1, answer.lease_ms // 3)
        state.session = evolve(
            state.session,
            lease_ms=answer.lease_ms,
            renewed_at=exchange.started,
            renew_at=exchange.started + third,
        )
        turn.wake(state.session.renew_at)
        # The directory keeps a lost hold until it is released, whichever session took it.
        for hold in answer.lost:
            if hold in state.holds:
                release(turn, hold)
            elif hold.session != answer.session and hold not in state.lost_holds:
                # An unknown hold of this session is skipped, because the response that grants it
                # may still arrive.
                state.releases.append(c.Unpin(hold))
        forget(turn, answer.lost)
        lose(turn, answer.lost)
    elif isinstance(answer, a.Refused) and exchange.message.session == state.session.id:
        session_over(turn, answer.refusal)


def lose(turn: Turn, lost: tuple[HoldId, ...]) -> None:
    """Remove holds from the active table and add them to `lost_holds`."""
    known = frozenset(turn.state.lost_holds)
    new = tuple(hold for hold in lost if hold not in known)
    for hold in lost:  # a late response may have added a hold already reported lost
        turn.state.holds.pop(hold, None)
    turn.state.lost_holds = (*turn.state.lost_holds, *new)[-turn.config.lost_holds_max :]


def session_over(turn: Turn, refusal: Refusal) -> None:
    """End the session locally and mark all its holds as lost.

    Commands that have a sequence number fail with an unknown outcome. Queued commands continue in
    the next session.
    """
    state = turn.state
    if state.session.id:
        turn.count("sessions_ended")
    lose(turn, tuple(state.holds))
    state.releases.clear()
    for item in [
        item
        for number in state.numbers.values()
        for item in number.items
        if item.owner != BACKGROUND
    ]:
        turn.update(state.calls[item.owner], sequence=0)
        turn.news.append(News(item.owner, item.slot, refusal, definite=False))
    state.numbers.clear()
    for exchange in [e for e in state.exchanges.values() if e.slot in ("open", "keep", "close")]:
        rpc.drop(turn, exchange)
        if exchange.owner != BACKGROUND:
            turn.news.append(News(exchange.owner, exchange.slot, refusal))
    state.session = Session(opening=state.session.opening + 1)
    for call, record in list(state.calls.items()):
        if record.hold is not None or record.writing is not None:
            turn.update(record, hold=None)
            turn.news.append(News(call, "session", refusal, definite=False))


def abandon_session(turn: Turn, refusal: Refusal = SILENT) -> None:
    """End the session when a command stays unanswered for too long, blocking all later ones.

    Lease expiry then releases the session's holds. A named session could keep holds whose responses
    were lost, so its `CloseSession` is resent until it is answered, and `open_session` waits for
    that.
    """
    session = turn.state.session.id
    session_over(turn, refusal)
    message = c.CloseSession(turn.config.client, turn.token(), session)
    give_up = 0 if turn.config.session_name else turn.now + turn.config.background_ms
    rpc.ask(turn, BACKGROUND, "bye", DIRECTORY, message, give_up=give_up)
