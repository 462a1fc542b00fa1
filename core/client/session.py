"""The client's session, which is opened on first use and renewed while it is needed.

A session ends when the directory reports its end or does not respond for too long. Commands that
have a sequence number then have an unknown outcome. Queued commands continue in the next session.

Only the directory's clock decides when a lease expires. The client's clock decides when to renew,
and when to replace an idle session (see Fencing in protocol.md).
"""

from __future__ import annotations

from typing import Final

from pinfold.core import answers, commands
from pinfold.core.client import rpc
from pinfold.core.client.holds import forget_already_ended_holds, release_hold
from pinfold.core.client.rpc import DIRECTORY, Completion, StepContext
from pinfold.core.client.state import BACKGROUND, Exchange, HoldInfo, Session, SessionPhase
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldId

SESSION_ABANDONED: Final = Refusal(
    "SessionEnded", "session abandoned: the directory is not responding"
)
SESSION_CLOSED: Final = Refusal("SessionEnded", "closed by the caller")


def can_restart_call(refusal: Refusal) -> bool:
    """Whether a multi-step call may restart in the next session after this refusal.

    That is safe because the call's holds and writes ended with the old session.
    """
    return refusal.reason == "SessionEnded" and refusal != SESSION_CLOSED


def needs_session(ctx: StepContext) -> bool:
    """Whether the session's lease must be renewed."""
    return bool(ctx.state.calls) or _has_session_state(ctx)


def _has_session_state(ctx: StepContext) -> bool:
    """Whether the caller would lose something with the session."""
    state = ctx.state
    is_used = state.numbers or state.releases or state.holds or state.open_writes
    return bool(is_used or ctx.config.keep_session)


def discard_idle_session(ctx: StepContext) -> None:
    """Discard an idle session whose lease may have expired.

    The session has no holds, commands or streaming writes, so a new one loses nothing.
    """
    state = ctx.state
    session = ctx.state.session
    if (
        session.phase is SessionPhase.OPEN
        and not _has_session_state(ctx)
        and ctx.now - session.renewed_at >= session.lease_ms * 2 // 3
    ):
        state.session = Session(opening=session.opening + 1)


def open_session(ctx: StepContext) -> None:
    state = ctx.state
    config = ctx.config
    is_closing = bool(config.session_name) and any(
        exchange.slot == "bye" for exchange in state.exchanges.values()
    )
    if state.session.phase is SessionPhase.NONE and not is_closing:
        state.session = evolve(state.session, phase=SessionPhase.OPENING)
        token = f"{config.boot}.session.{state.session.opening}"
        join = config.join_session or state.has_resumed
        message = commands.OpenSession(
            config.client, token, config.session_name, config.lease_ms, state.session.over, join
        )
        rpc.send_request(ctx, BACKGROUND, "open", DIRECTORY, message)


def cancel_session_open(ctx: StepContext) -> None:
    ctx.state.session = evolve(ctx.state.session, phase=SessionPhase.NONE)


def on_open_session_response(
    ctx: StepContext, exchange: Exchange, answer: answers.QueryAnswer
) -> None:
    """Handle the response to `OpenSession`."""
    state = ctx.state
    if isinstance(answer, answers.SessionOpened) and answer.session in state.old_sessions:
        # The previous cluster at this address also used this session ID, so old hold IDs could
        # become valid again. Let the session expire and open another.
        state.session = Session(opening=state.session.opening + 1)
    elif isinstance(answer, answers.SessionOpened):
        sent_at = exchange.started
        lease = answer.lease_ms
        state.session = Session(
            SessionPhase.OPEN,
            state.session.opening,
            answer.session,
            lease,
            sent_at,
            sent_at + lease // 3,
            found=answer.holds,
        )
        # With `join_session`, the holds that already exist under the session name belong to other
        # clients, so the first session does not take them over.
        if state.has_resumed or not ctx.config.join_session:
            state.holds.update(
                {line.hold: HoldInfo(line.kind, line.request) for line in answer.holds}
            )
        ctx.schedule_wakeup(state.session.renew_at)
        state.next_sequence = 1
        state.has_resumed = True
        state.lost_holds = tuple([hold for hold in state.lost_holds if hold not in state.holds])
        ctx.count_event("sessions_opened")
    elif isinstance(answer, answers.SessionTaken):
        state.session = Session(opening=state.session.opening + 1, over=answer.session)
    elif isinstance(answer, answers.Refused):
        state.session = Session(opening=state.session.opening + 1)
        if answer.refusal.reason == "SessionEnded":
            # The session that this `OpenSession` token opened has already ended.
            # `send_queued_commands` will open another with a new token.
            return
        mark_holds_lost(ctx, tuple(state.holds))
        state.releases.clear()
        waiting = list(state.queue)
        state.queue.clear()
        for item in [item for item in waiting if item.owner != BACKGROUND]:
            ctx.update_call(state.calls[item.owner], queued=False)
            ctx.completions.append(Completion(item.owner, item.slot, answer.refusal, definite=True))


def renew_session(ctx: StepContext) -> None:
    """Send a `KeepAlive`, unless one is already in flight."""
    state = ctx.state
    lease = state.session.lease_ms
    state.open_writes = {copy: due for copy, due in state.open_writes.items() if due > ctx.now}
    state.session = evolve(state.session, renew_at=ctx.now + max(1, lease // 3))
    ctx.schedule_wakeup(state.session.renew_at)
    if not any(exchange.slot == "keep" for exchange in state.exchanges.values()):
        message = commands.KeepAlive(ctx.config.client, ctx.new_token(), state.session.id)
        rpc.send_request(
            ctx,
            BACKGROUND,
            "keep",
            DIRECTORY,
            message,
            give_up_at=ctx.now + ctx.config.background_ms,
        )


def on_keepalive_response(
    ctx: StepContext, exchange: Exchange, answer: answers.QueryAnswer
) -> None:
    """Handle the response to `KeepAlive`, which also lists the lost holds."""
    state = ctx.state
    if isinstance(answer, answers.KeptAlive) and answer.session == state.session.id:
        renew_after_ms = max(1, answer.lease_ms // 3)
        state.session = evolve(
            state.session,
            lease_ms=answer.lease_ms,
            renewed_at=exchange.started,
            renew_at=exchange.started + renew_after_ms,
        )
        ctx.schedule_wakeup(state.session.renew_at)
        # Release each lost hold, even one from an earlier session, because the directory keeps its
        # record until then.
        for hold in answer.lost:
            if hold in state.holds:
                release_hold(ctx, hold)
            elif hold.session != answer.session and hold not in state.lost_holds:
                # Only holds of earlier sessions are released here. For an unknown hold of the
                # current session, the response that grants it may still arrive.
                state.releases.append(commands.Unpin(hold))
        forget_already_ended_holds(ctx, answer.lost)
        mark_holds_lost(ctx, answer.lost)
    elif isinstance(answer, answers.Refused) and exchange.message.session == state.session.id:
        end_session(ctx, answer.refusal)


def mark_holds_lost(ctx: StepContext, lost: tuple[HoldId, ...]) -> None:
    """Remove holds from the active table and add them to `lost_holds`."""
    already_lost = frozenset(ctx.state.lost_holds)
    newly_lost = tuple(hold for hold in lost if hold not in already_lost)
    for hold in lost:  # a late response may have added a hold already reported lost
        ctx.state.holds.pop(hold, None)
    ctx.state.lost_holds = (*ctx.state.lost_holds, *newly_lost)[-ctx.config.lost_holds_max :]


def end_session(ctx: StepContext, refusal: Refusal) -> None:
    """End the session locally and mark all its holds as lost.

    Commands that have a sequence number fail with an unknown outcome. Queued commands continue in
    the next session.
    """
    state = ctx.state
    if state.session.id:
        ctx.count_event("sessions_ended")
    mark_holds_lost(ctx, tuple(state.holds))
    state.releases.clear()
    state.open_writes.clear()
    for item in [
        item
        for pending in state.numbers.values()
        for item in pending.items
        if item.owner != BACKGROUND
    ]:
        ctx.update_call(state.calls[item.owner], sequence=0)
        ctx.completions.append(Completion(item.owner, item.slot, refusal, definite=False))
    state.numbers.clear()
    for exchange in [
        each for each in state.exchanges.values() if each.slot in ("open", "keep", "close")
    ]:
        rpc.drop_pending_request(ctx, exchange)
        if exchange.owner != BACKGROUND:
            ctx.completions.append(Completion(exchange.owner, exchange.slot, refusal))
    state.session = Session(opening=state.session.opening + 1)
    for call, record in list(state.calls.items()):
        if record.hold is not None or record.writing is not None:
            ctx.update_call(record, hold=None)
            ctx.completions.append(Completion(call, "session", refusal, definite=False))


def abandon_session(ctx: StepContext, refusal: Refusal = SESSION_ABANDONED) -> None:
    """End the session because a command stays unanswered for too long and blocks all later ones.

    Lease expiry then releases the session's holds. With a session name, however, the next session
    would inherit holds that this client never learned of. So `CloseSession` is then resent until it
    is answered, and `open_session` waits for that response.
    """
    session = ctx.state.session.id
    end_session(ctx, refusal)
    message = commands.CloseSession(ctx.config.client, ctx.new_token(), session)
    give_up_at = 0 if ctx.config.session_name else ctx.now + ctx.config.background_ms
    rpc.send_request(ctx, BACKGROUND, "bye", DIRECTORY, message, give_up_at=give_up_at)
