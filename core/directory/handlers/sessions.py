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
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.records import holds, leases, migration
from pinfold.core.directory.records.indexes import remove_nested_item
from pinfold.core.directory.state import DirectoryState, Session
from pinfold.core.effects import Reply
from pinfold.core.errors import Refusal
from pinfold.core.ids import Peer, Reason, SessionId, session_id


def send_response(ctx: StepContext, client: Peer, token: str, response: QueryAnswer) -> None:
    """Send the response to a query or a session request."""
    meta = ctx.state.meta
    ctx.reply.append(Reply(client, Told(meta.shard, meta.term, ctx.revision, token, response)))


def on_open_session(ctx: StepContext, event: OpenSession) -> None:
    """Open a session for a new token, or renew the session that the token already opened.

    Opening a named session closes the older sessions with the same name, unless `join` is set.
    """
    state = ctx.state
    existing_id = state.tokens.get(event.client, {}).get(event.token)
    if existing_id is not None:
        leases.renew_session_lease(ctx, existing_id)
        _send_session_opened(ctx, state.sessions[existing_id])
        return
    others = tuple(state.named.get(event.name, ()))
    refusal = _check_open_session(ctx, event, len(others))
    if refusal is not None:
        send_response(ctx, event.client, event.token, Refused(refusal, ctx.revision))
        return
    if others and not event.join and max(others) > event.over:
        send_response(ctx, event.client, event.token, SessionTaken(max(others)))
        return
    if event.name in state.leases.orphaned_owners:
        # Finish releasing the holds of ended sessions with this name, so that the new session does
        # not inherit them.
        holds.release_orphaned_holds(ctx, event.name)
    new_id = session_id(state.meta.shard, ctx.next_revision())
    session = Session(new_id, event.name, event.client, event.token, event.lease_ms)
    add_session_to_tables(state, session, 0, 1)
    leases.renew_session_lease(ctx, new_id)
    ctx.persist.append((effects.SESSIONS, new_id, session))
    if not event.join:
        for other in others:
            end_session(ctx, other)
    _send_session_opened(ctx, session)


def _send_session_opened(ctx: StepContext, session: Session) -> None:
    """Send `SessionOpened`, with the existing holds that the session is responsible for releasing.

    Holds that another live session with the same name took are omitted, because that session
    releases them itself.
    """
    ctx.request_tick(ctx.now + session.lease_ms)
    state = ctx.state
    others = [other_id for other_id in state.named.get(session.name, ()) if other_id != session.id]
    held = (
        hold for hold in holds.iter_holds(state, session.owner) if hold.id.session not in others
    )
    lines = tuple(
        [
            holds.make_hold_summary(hold)
            for hold in islice(held, ctx.config.holds_told_max)
            if not hold.lost
        ]
    )
    send_response(
        ctx, session.client, session.token, SessionOpened(session.id, session.lease_ms, lines)
    )


def add_session_to_tables(state: DirectoryState, session: Session, applied: int, low: int) -> None:
    """Add a new or loaded session to the tables."""
    state.sessions[session.id] = session
    state.tokens.setdefault(session.client, {})[session.token] = session.id
    if session.name:
        state.named.setdefault(session.name, {})[session.id] = None
    state.progress[session.id] = (applied, low)


def _check_open_session(ctx: StepContext, event: OpenSession, others: int) -> Refusal | None:
    config = ctx.config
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
    if len(ctx.state.tokens.get(event.client, ())) >= config.client_sessions_max:
        return Refusal(
            "Overloaded",
            f"{config.client_sessions_max} sessions of one client",
            check="client_sessions_max",
        )
    if len(ctx.state.sessions) >= config.sessions_max and (event.join or not others):
        return Refusal("Overloaded", f"{config.sessions_max} sessions", check="sessions_max")
    return None


def find_client_session(ctx: StepContext, client: Peer, sid: SessionId) -> Session | None:
    """Return the session if it exists and belongs to `client`, and otherwise None."""
    session = ctx.state.sessions.get(sid)
    return session if session is not None and session.client == client else None


def _refuse_unknown_session() -> Refusal:
    return Refusal("SessionEnded", "", check="session_live")


def on_keep_alive(ctx: StepContext, event: KeepAlive) -> None:
    session = find_client_session(ctx, event.client, event.session)
    if session is None:
        send_response(
            ctx,
            event.client,
            event.token,
            Refused(_refuse_unknown_session(), ctx.revision),
        )
        return
    leases.renew_session_lease(ctx, session.id)
    send_response(
        ctx,
        event.client,
        event.token,
        KeptAlive(session.id, session.lease_ms, holds.list_lost_holds(ctx, session.id)),
    )


def on_close_session(ctx: StepContext, event: CloseSession) -> None:
    """Close a session. Closing an unknown session succeeds, so the request is idempotent.

    Other sessions of the same name continue. They keep the holds that they took, unless
    `everything` is set.
    """
    session = find_client_session(ctx, event.client, event.session)
    released = 0
    if session is not None:
        if len(ctx.state.named.get(session.name, ())) > 1:
            released = holds.release_session_holds(
                ctx, session.owner, holds.ANY_SESSION if event.everything else session.id
            )
        released += end_session(ctx, session.id)
    send_response(ctx, event.client, event.token, SessionClosed(event.session, released))


def end_session(ctx: StepContext, sid: SessionId) -> int:
    """End a closed, replaced or expired session, and return the number of holds released.

    The session's stored responses are deleted and its writes are aborted. Its holds are released,
    unless another session with the same name still exists.
    """
    state = ctx.state
    ctx.next_revision()
    session = state.sessions.pop(sid)
    remove_nested_item(state.tokens, session.client, session.token)
    remove_nested_item(state.named, session.name, sid)
    applied, low = state.progress.pop(sid)
    for sequence in range(low, applied + 1):
        if state.answers.pop((sid, sequence), None) is not None:
            ctx.persist.append((effects.ANSWERS, (sid, sequence), None))
    state.leases.on_session_ended(sid)
    leases.clear_session_expiry(ctx, sid)
    ctx.persist.append((effects.SESSIONS, sid, None))
    if session.name in state.named:
        released = 0
        for hold in [
            state.holds[hold]
            for hold in state.lost.get(session.owner, ())
            if sid in state.holds[hold].deaf
        ]:
            holds.acknowledge_lost_hold(ctx, hold, sid)
    else:
        released = holds.start_releasing_holds(ctx, session.owner)
    for group_id in tuple(state.writes.get(sid, ())):
        group = state.groups[group_id]
        migration.abort_incoming_copy(ctx, group, group.target, Reason.SESSION_ENDED)
    ctx.increment_counter("sessions_ended")
    return released


def check_sequence(ctx: StepContext, command: Command) -> Refusal | Answered | None:
    """Check a command's session and sequence number, and return None if the body should be applied.

    A duplicate gets its stored response. A refusal does not consume the sequence number. A live
    session is renewed in every case.
    """
    state = ctx.state
    sid = command.session
    if find_client_session(ctx, command.client, sid) is None:
        return _refuse_unknown_session()
    leases.renew_session_lease(ctx, sid)
    applied, _ = state.progress[sid]
    sequence = command.sequence
    if sequence <= applied:
        stored = state.answers.get((sid, sequence))
        if stored is None:
            return Refusal(
                "AlreadyDone",
                f"number {sequence} was answered and acknowledged",
                check="acknowledged",
            )
        return stored
    # Accept a `low` that is smaller than one received before, because an earlier command may have
    # been resent with a more recent value.
    if not 1 <= command.low <= sequence:
        return Refusal(
            "BadRequest", f"low is {command.low}: not between 1 and number {sequence}", check="low"
        )
    if sequence >= command.low + ctx.config.window:
        return Refusal(
            "WindowFull",
            f"{ctx.config.window} commands in flight",
            check="window",
            retry_after_ms=ctx.config.retry_after_ms,
        )
    if sequence != applied + 1:
        return Refusal(
            "Early",
            f"expected command {applied + 1}",
            check="in_order",
            retry_after_ms=ctx.config.retry_after_ms,
        )
    return None


def store_response(ctx: StepContext, command: Command, answered: Answered) -> None:
    """Store a command's response, and delete the stored responses that the client has acknowledged.

    The response is persisted in the same commit as the command's effect.
    """
    state = ctx.state
    persist = ctx.persist
    sid, sequence = key = (command.session, command.sequence)
    _, low = state.progress[sid]
    while low < command.low:
        if state.answers.pop((sid, low), None) is not None:
            persist.append((effects.ANSWERS, (sid, low), None))
        low += 1
    state.answers[key] = answered
    state.progress[sid] = (sequence, low)
    persist.append((effects.ANSWERS, key, answered))
