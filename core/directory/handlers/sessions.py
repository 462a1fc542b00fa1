"""Sessions and exactly-once commands: a sequence number is checked here before the body runs.

See "Exactly-once, ordered commands" in protocol.md.
"""

from __future__ import annotations

from itertools import islice

from pinfold.core import effects
from pinfold.core.answers import (
    Answered,
    KeptAlive,
    QueryAnswer,
    Refused,
    SessionClosed,
    SessionOpened,
    SessionTaken,
    Told,
)
from pinfold.core.commands import CloseSession, Command, KeepAlive, OpenSession
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records import holds, leases, migration
from pinfold.core.directory.records.indexes import drop_from
from pinfold.core.directory.state import DirectoryState, Session
from pinfold.core.effects import Reply
from pinfold.core.errors import Refusal
from pinfold.core.ids import Peer, Reason, SessionId, session_id, shard_of_session


def told(turn: Turn, client: Peer, token: str, answer: QueryAnswer) -> None:
    """Send the response to a query or a session request."""
    meta = turn.state.meta
    turn.reply.append(Reply(client, Told(meta.shard, meta.term, turn.revision, token, answer)))


def open_session(turn: Turn, event: OpenSession) -> None:
    """Open a session for a new token, or renew the session that the token already opened.

    A named session ends the older sessions of that name, unless it joins them.
    """
    state = turn.state
    known = state.tokens.get(event.client, {}).get(event.token)
    if known is not None:
        leases.renew_session(turn, known)
        _opened(turn, state.sessions[known])
        return
    others = tuple(state.named.get(event.name, ()))
    refusal = _refuse_open(turn, event, len(others))
    if refusal is not None:
        told(turn, event.client, event.token, Refused(refusal, turn.revision))
        return
    if others and not event.join and max(others) > event.over:
        told(turn, event.client, event.token, SessionTaken(max(others)))
        return
    if event.name in state.released:
        # A new session does not inherit the holds of ended ones.
        holds.release_some(turn, event.name)
    number = session_id(state.meta.shard, turn.next_revision())
    session = Session(number, event.name, event.client, event.token, event.lease_ms)
    enter(state, session, 0, 1)
    leases.renew_session(turn, number)
    turn.persist.append((effects.SESSIONS, number, session))
    for other in () if event.join else others:
        end_session(turn, other)
    _opened(turn, session)


def _opened(turn: Turn, session: Session) -> None:
    """Send `SessionOpened` with the holds that the session must release.

    Holds that another live session took are omitted, because that session releases them itself.
    """
    turn.wake(turn.now + session.lease_ms)
    state = turn.state
    others = [number for number in state.named.get(session.name, ()) if number != session.id]
    held = (hold for hold in holds.each(state, session.owner) if hold.id.session not in others)
    lines = tuple(
        [holds.line_of(hold) for hold in islice(held, turn.config.holds_told_max) if not hold.lost]
    )
    told(turn, session.client, session.token, SessionOpened(session.id, session.lease_ms, lines))


def enter(state: DirectoryState, session: Session, applied: int, low: int) -> None:
    """Add a new or loaded session to the tables."""
    state.sessions[session.id] = session
    state.tokens.setdefault(session.client, {})[session.token] = session.id
    if session.name:
        state.named.setdefault(session.name, {})[session.id] = None
    state.progress[session.id] = (applied, low)


def _refuse_open(turn: Turn, event: OpenSession, others: int) -> Refusal | None:
    config = turn.config
    if not config.session_lease_ms_min <= event.lease_ms <= config.session_lease_ms_max:
        return Refusal(
            "BadRequest",
            f"a session lease must be {config.session_lease_ms_min} to "
            f"{config.session_lease_ms_max} ms, got {event.lease_ms}",
            check="session_lease_ms",
        )
    if (
        not event.token
        or len(event.token) > config.name_chars_max
        or len(event.name) > config.name_chars_max
    ):
        return Refusal(
            "BadRequest",
            f"a session needs a token; token and name have at most {config.name_chars_max} "
            "characters",
            check="name_chars_max",
        )
    if len(turn.state.tokens.get(event.client, ())) >= config.client_sessions_max:
        return Refusal(
            "Overloaded",
            f"{config.client_sessions_max} sessions of one client",
            check="client_sessions_max",
        )
    if len(turn.state.sessions) >= config.sessions_max and (event.join or not others):
        return Refusal("Overloaded", f"{config.sessions_max} sessions", check="sessions_max")
    return None


def speaks(turn: Turn, client: Peer, number: SessionId) -> Session | None:
    """Return the session if it exists and belongs to `client`, and otherwise None."""
    session = turn.state.sessions.get(number)
    return session if session is not None and session.client == client else None


def _silence(turn: Turn, number: SessionId) -> Refusal:
    """Return the refusal for a request in a session that the client does not have on this shard.

    Only the shard that opened a session knows whether it has ended.
    """
    if shard_of_session(number) != turn.state.meta.shard:
        return Refusal(
            "WrongShard",
            f"session {number} belongs to shard {shard_of_session(number)}",
            check="own_shard",
        )
    return Refusal("SessionEnded", "", check="session_live")


def keep_alive(turn: Turn, event: KeepAlive) -> None:
    session = speaks(turn, event.client, event.session)
    if session is None:
        told(turn, event.client, event.token, Refused(_silence(turn, event.session), turn.revision))
        return
    leases.renew_session(turn, session.id)
    told(
        turn,
        event.client,
        event.token,
        KeptAlive(session.id, session.lease_ms, holds.heard_of_losses(turn, session.id)),
    )


def close_session(turn: Turn, event: CloseSession) -> None:
    """Close a session. Closing an unknown session succeeds, so the request is idempotent.

    Other sessions of the same name continue. They keep the holds that they took, unless
    `everything` is set.
    """
    session = speaks(turn, event.client, event.session)
    if session is None and _silence(turn, event.session).reason == "WrongShard":
        told(turn, event.client, event.token, Refused(_silence(turn, event.session), turn.revision))
        return
    released = 0
    if session is not None:
        if len(turn.state.named.get(session.name, ())) > 1:
            released = holds.release_taken(
                turn, session.owner, holds.ANY if event.everything else session.id
            )
        released += end_session(turn, session.id)
    told(turn, event.client, event.token, SessionClosed(event.session, released))


def end_session(turn: Turn, number: SessionId) -> int:
    """End a closed, replaced or expired session, and return the number of holds released.

    The stored responses are deleted and the writes abort. The holds are released unless the name
    has other sessions.
    """
    state = turn.state
    turn.next_revision()
    session = state.sessions.pop(number)
    drop_from(state.tokens, session.client, session.token)
    drop_from(state.named, session.name, number)
    applied, low = state.progress.pop(number)
    for sequence in range(low, applied + 1):
        if state.answers.pop((number, sequence), None) is not None:
            turn.persist.append((effects.ANSWERS, (number, sequence), None))
    state.session_due.pop(number, None)
    leases.lift_session(turn, number)
    turn.persist.append((effects.SESSIONS, number, None))
    if session.name in state.named:
        released = 0
        for hold in [
            state.holds[hold]
            for hold in state.lost.get(session.owner, ())
            if number in state.holds[hold].deaf
        ]:
            holds.hear(turn, hold, number)
    else:
        released = holds.release_all(turn, session.owner)
    for group_id in tuple(state.writes.get(number, ())):
        group = state.groups[group_id]
        migration.end_incoming(turn, group, group.target, Reason.SESSION_ENDED)
    turn.count("sessions_ended")
    return released


def admit(turn: Turn, command: Command) -> Refusal | Answered | None:
    """Check a command's session and sequence number, and return None if the body should be applied.

    A duplicate gets its stored response. A refusal does not consume the sequence number. A live
    session is renewed in every case.
    """
    state = turn.state
    number = command.session
    if speaks(turn, command.client, number) is None:
        return _silence(turn, number)
    leases.renew_session(turn, number)
    applied, _ = state.progress[number]
    sequence = command.sequence
    if sequence <= applied:
        stored = state.answers.get((number, sequence))
        if stored is None:
            return Refusal(
                "AlreadyDone",
                f"number {sequence} was answered and acknowledged",
                check="acknowledged",
            )
        return stored
    # A `low` below one that was already received is valid, because a resent earlier command may
    # have carried the newer value.
    if not 1 <= command.low <= sequence:
        return Refusal(
            "BadRequest", f"low is {command.low}: not between 1 and number {sequence}", check="low"
        )
    if sequence >= command.low + turn.config.window:
        return Refusal(
            "WindowFull",
            f"{turn.config.window} commands in flight",
            check="window",
            retry_after_ms=turn.config.retry_after_ms,
        )
    if sequence != applied + 1:
        return Refusal(
            "Early",
            f"expected command {applied + 1}",
            check="in_order",
            retry_after_ms=turn.config.retry_after_ms,
        )
    return None


def record(turn: Turn, command: Command, answered: Answered) -> None:
    """Store a response in the commit of its effect, and drop those that the client acknowledged."""
    state, persist = turn.state, turn.persist
    number, sequence = key = (command.session, command.sequence)
    _, low = state.progress[number]
    while low < command.low:
        if state.answers.pop((number, low), None) is not None:
            persist.append((effects.ANSWERS, (number, low), None))
        low += 1
    state.answers[key] = answered
    state.progress[number] = (sequence, low)
    persist.append((effects.ANSWERS, key, answered))
