"""The client state machine: sessions, retries, routing and deadlines.

Each `step(event, now) -> Ready` handles the event, advances the affected calls, fires due timers,
assigns sequence numbers and sets the next alarm.

Each call gets exactly one response, by its deadline (ANSWER-1). A command is applied at most once,
and exactly once if the response is `Done` (ONCE-1). A failed call releases its holds (HOLD-1).
Responses older than one already used are ignored (LIN-1). A stale route costs a bounded number of
attempts (ROUTE-1).
"""

from __future__ import annotations

from typing import Any

from pinfold.core import answers as a
from pinfold.core import requests as r
from pinfold.core.client import (
    call_lifecycle,
    cluster_change,
    get,
    holds,
    pacing,
    put,
    routes,
    rpc,
    sequencing,
    session,
    simple_calls,
)
from pinfold.core.client.call_lifecycle import cancel, expire, failure, let_go
from pinfold.core.client.calls import (
    AskNode,
    BeginGroup,
    Call,
    Calls,
    CancelCall,
    ClientEvent,
    CloseSessionOp,
    ClusterReplaced,
    Do,
    GetGroup,
    PutGroup,
    ReadRoute,
    SendApart,
    WriteBlocks,
)
from pinfold.core.client.rpc import DIRECTORY, News, Turn
from pinfold.core.client.state import (
    BACKGROUND,
    CallRecord,
    ClientConfig,
    ClientState,
    Degradation,
    Exchange,
    SessionPhase,
    fresh,
)
from pinfold.core.effects import Ready
from pinfold.core.errors import DOOR, Refusal
from pinfold.core.events import PeerReturned, PeerUnreachable, Tick


class Client:
    """The client state machine, with its state and configuration."""

    def __init__(self, config: ClientConfig, state: ClientState | None = None) -> None:
        self.config = config
        self.state = fresh(config) if state is None else state

    def copy(self) -> Client:
        """Return an independent state machine in the same state."""
        return Client(self.config, self.state.copy())

    def step(self, event: ClientEvent, now: int) -> Ready:
        """Apply one event and return its effects. `now` is the caller's monotonic clock, in ms."""
        turn = Turn(self.state, self.config, now)
        if isinstance(event, a.Answered):
            rpc.note_answer(turn, DIRECTORY)
            sequencing.take(turn, event)
        elif isinstance(event, a.Told):
            told(turn, event)
        elif isinstance(event, Call):
            accept(turn, event)
        elif isinstance(event, Calls):
            for call in event.calls:
                accept(turn, call)
        elif isinstance(event, SendApart):
            sequencing.send_apart(turn, event)
        elif isinstance(event, CancelCall):
            _cancel(turn, event)
        elif isinstance(event, PeerUnreachable):
            rpc.unreachable(turn, event.peer)
        elif isinstance(event, PeerReturned):
            rpc.returned(turn, event.peer)
        elif isinstance(event, ClusterReplaced):
            cluster_change.start_over(turn)
        elif not isinstance(event, Tick):
            node_answered(turn, event)
        hear(turn)
        fired = self.state.alarm is not None and now >= self.state.alarm
        if fired:
            timers(turn)
        sequencing.pump(turn)
        hear(turn)
        while turn.eased:
            go_on(turn)
            sequencing.pump(turn)
            hear(turn)
        if self.config.degradation is Degradation.LOCAL_ONLY and rpc.is_open(turn, DIRECTORY):
            fall_back(turn)
        if turn.seeking:
            routes.ask_for_routes(turn)
        if fired:
            self.state.alarm = next_alarm(turn)
        elif not (
            self.state.calls or self.state.exchanges or self.state.numbers or session.needed(turn)
        ):
            self.state.alarm = None
        return Ready((), tuple(turn.sends), (), tuple(turn.replies), self.state.alarm)


def accept(turn: Turn, event: Call) -> None:
    """Start a call, or refuse it if admission fails.

    Raises ValueError if the call ID is in use, because the two responses would be ambiguous.
    """
    state, config = turn.state, turn.config
    if event.call in state.calls or event.call == BACKGROUND:
        raise ValueError(f"call id {event.call!r} is in use")
    refusal = _refuse(turn, event)
    if refusal is not None:
        if isinstance(event.op, PutGroup) and event.op.begun is not None:
            holds.give_back(turn, event.op.begun)  # no other call will end this write
        turn.reply(event.call, failure(turn, event.op, refusal, refusal.info.definite))
        turn.count(f"failed.{refusal.reason}")
        return
    deadline = turn.now + (event.timeout_ms or config.timeout_ms)
    turn.wake(deadline)
    if state.session.phase is SessionPhase.OPEN:
        turn.wake(state.session.renew_at)
    state.calls[event.call] = record = CallRecord(event.call, event.op, turn.now, deadline)
    if isinstance(event.op, GetGroup | ReadRoute):
        get.start(turn, record)
    elif isinstance(event.op, BeginGroup):
        put.create(turn, record)
    elif isinstance(event.op, PutGroup):
        put.start(turn, record)
    elif isinstance(event.op, WriteBlocks):
        put.write_blocks(turn, record)
    else:
        simple_calls.start(turn, record)


def _refuse(turn: Turn, event: Call) -> Refusal | None:
    """Return the refusal of a new call, or None to admit it.

    Limits are checked first, then the circuit breaker, then the rate limit, so that a refused call
    consumes nothing (REFUSE-1). The last two never refuse a release: it waits for the breaker, or
    continues in the background.
    """
    state, config, op = turn.state, turn.config, event.op
    if event.timeout_ms < 0:
        return Refusal("BadRequest", "the timeout must not be negative")
    gives_back = isinstance(op, CloseSessionOp) or (
        isinstance(op, Do) and sequencing.gives_back(op.body)
    )
    if state.session.phase is SessionPhase.CLOSING:
        return Refusal("SessionEnded", "the session is being closed")
    room = config.calls_max + (config.holds_max if gives_back else 0)
    if len(state.calls) >= room:
        return Refusal("Overloaded", check="calls_max")
    by_route = isinstance(op, GetGroup) and get.known_route(turn, op) is not None
    numbered = isinstance(op, (Do, PutGroup, BeginGroup, GetGroup)) and not by_route
    if numbered and not gives_back:
        if len(state.queue) >= config.queue_max:
            return Refusal("Overloaded", check="queue_max")
        if len(state.holds) >= config.holds_max:
            return Refusal("Overloaded", check="holds_max")
    if gives_back:
        return None
    refusal = None if by_route else _breaker(turn, op)
    if refusal is not None or config.calls_per_s <= 0:
        return refusal
    state.calls_bucket, wait = pacing.take(
        state.calls_bucket, turn.now, config.calls_per_s, config.calls_burst
    )
    return Refusal("RateLimited", retry_after_ms=wait) if wait else None


def _breaker(turn: Turn, op: Any) -> Refusal | None:
    """Return a refusal if the call's first peer is blocked by its circuit breaker, else None."""
    if isinstance(op, GetGroup) and turn.config.degradation is Degradation.LOCAL_ONLY:
        return None
    target = DIRECTORY
    if isinstance(op, ReadRoute):
        target = op.route.address
        if not target:
            return Refusal(
                "Unreadable", f"{op.route.node} is a shared store, which cannot be read directly"
            )
    elif isinstance(op, AskNode):
        target = op.target
    until = rpc.held_until(turn, target)
    if not until:
        return None
    return Refusal(
        "BreakerOpen", f"{turn.peer(target)} is not responding", retry_after_ms=until - turn.now
    )


def _cancel(turn: Turn, event: CancelCall) -> None:
    record = turn.state.calls.get(event.call)
    cancel(turn, event.call)
    if record is not None and isinstance(record.op, CloseSessionOp):
        simple_calls.end_closing(turn)


def hear(turn: Turn) -> None:
    """Deliver this step's completions to their calls, in order."""
    while turn.news:
        news = turn.news.popleft()
        record = turn.state.calls.get(news.call)
        if record is not None:
            _hear(turn, record, news)
        elif isinstance(news.answer, a.ItemAnswer | a.BatchAnswer):
            holds.give_back(turn, news.answer)  # an earlier completion ended the call


def _hear(turn: Turn, record: CallRecord, news: News) -> None:
    if isinstance(record.op, (PutGroup, BeginGroup)):
        put.hear(turn, record, news)
    elif isinstance(record.op, (GetGroup, ReadRoute)):
        get.hear(turn, record, news)
    elif isinstance(record.op, WriteBlocks):
        put.blocks_written(turn, record, news)
    else:
        simple_calls.hear(turn, record, news)


def fall_back(turn: Turn) -> None:
    """Switch the gets that wait for an unreachable directory to the near node (`LOCAL_ONLY`)."""
    for call in list(turn.state.calls):
        record = turn.state.calls[call]
        if isinstance(record.op, GetGroup) and record.step in ("seek", "pin", "await", "bring"):
            get.read_locally(turn, let_go(turn, record))
    hear(turn)


def told(turn: Turn, event: a.Told) -> None:
    """Handle the directory's response to a query or a session message."""
    rpc.note_answer(turn, DIRECTORY)
    state = turn.state
    exchange = state.exchanges.get(event.token)
    if exchange is None or exchange.target != DIRECTORY:
        return
    answer = event.answer
    if isinstance(answer, a.Refused) and answer.refusal.reason in DOOR:
        rpc.put_off(turn, exchange, answer.refusal)
        return
    of_session = (exchange.owner == BACKGROUND and exchange.slot != "refresh") or isinstance(
        answer, a.SessionClosed
    )
    if event.term < state.term or (event.revision < state.revision and not of_session):
        turn.count("old_answers")
        rpc.put_off(turn, exchange)
        return
    state.term, state.revision = max(state.term, event.term), max(state.revision, event.revision)
    rpc.drop(turn, exchange)
    if isinstance(answer, a.Located):
        for route in answer.routes:
            routes.remember(turn, route, exchange.message.near, event.term, event.revision)
    if exchange.owner == BACKGROUND:
        if exchange.slot == "seek":
            routes.found(turn, exchange, answer, event.term, event.revision)
        elif exchange.slot == "open":
            session.opened(turn, exchange, answer)
        elif exchange.slot == "keep":
            session.kept(turn, exchange, answer)
        return
    news = News(
        exchange.owner,
        exchange.slot,
        answer,
        message=exchange.message,
        term=event.term,
        revision=event.revision,
    )
    turn.news.append(news)


def node_answered(turn: Turn, event: r.NodeAnswer) -> None:
    """Handle a node's response to a request."""
    exchange = turn.state.exchanges.get(event.token)
    if exchange is None or exchange.target == DIRECTORY:
        return
    rpc.note_answer(turn, exchange.target)
    if isinstance(event, r.NodeRefused) and event.refusal.check == r.QUEUED:
        return
    if isinstance(event, r.NodeRefused) and (
        event.refusal.reason == "Overloaded" or _is_early(turn, exchange, event.refusal)
    ):
        rpc.put_off(turn, exchange, event.refusal)
        return
    rpc.drop(turn, exchange)
    if exchange.owner != BACKGROUND:
        again = exchange.timer.attempts > 1
        turn.news.append(
            News(
                exchange.owner,
                exchange.slot,
                event,
                message=exchange.message,
                repeated=again,
                size=exchange.size,
            )
        )


def _is_early(turn: Turn, exchange: Exchange, refusal: Refusal) -> bool:
    """Whether a refused `AbortWrite` may have reached the node before the copy's reservation.

    Such an abort is retried, because nothing else would end the write.
    """
    unknown = isinstance(exchange.message, r.AbortWrite) and refusal.check == "copy_known"
    return unknown and turn.now < exchange.started + turn.config.reserve_wait_ms


def go_on(turn: Turn) -> None:
    """Resume, in order, the stalled calls of a node that now has fewer bytes in flight."""
    node = next(iter(turn.eased))
    del turn.eased[node]
    while node in turn.state.stalled and rpc.has_room(turn, node):
        record = call_lifecycle.unstall(
            turn, turn.state.calls[next(iter(turn.state.stalled[node]))]
        )
        if isinstance(record.op, WriteBlocks):
            put.write_blocks(turn, record)
        else:
            (put.fill if isinstance(record.op, PutGroup) else get.fill)(turn, record)
        hear(turn)


def timers(turn: Turn) -> None:
    """Fire all due timers in a fixed order.

    The order is call deadlines, pauses, command retries, exchange retries and lease renewal.
    """
    state, now = turn.state, turn.now
    for call in [call for call, record in state.calls.items() if record.deadline <= now]:
        record = state.calls.get(call)
        if record is not None:
            expire(turn, record)
            if isinstance(record.op, CloseSessionOp):
                simple_calls.end_closing(turn)
                hear(turn)
    for call in [call for call, record in state.calls.items() if is_awake(record, now)]:
        record = state.calls[call]
        (put.wake if isinstance(record.op, PutGroup | BeginGroup) else get.wake)(turn, record)
    for sequence in [
        sequence for sequence, number in state.numbers.items() if number.timer.due <= now
    ]:
        number = state.numbers.get(sequence)
        if number is not None:
            sequencing.overdue(turn, number)
    hear(turn)
    for token in [
        token for token, exchange in state.exchanges.items() if exchange.timer.due <= now
    ]:
        exchange = state.exchanges.get(token)
        if exchange is not None:
            _overdue(turn, exchange)
            hear(turn)
    if (
        state.session.phase is SessionPhase.OPEN
        and state.session.renew_at <= now
        and session.needed(turn)
    ):
        session.renew(turn)


def is_awake(record: CallRecord, now: int) -> bool:
    return record.step == "pause" and record.sleep_until <= now


def _overdue(turn: Turn, exchange: Exchange) -> None:
    if exchange.slot == "open" and not session.needed(turn) and not turn.state.queue:
        # No call needs a session any more. The next attempt to open one reuses the token.
        rpc.drop(turn, exchange)
        session.stop_opening(turn)
    elif exchange.slot in ("seek", "refresh") and not routes.is_wanted(turn, exchange):
        rpc.drop(turn, exchange)
    else:
        rpc.overdue(turn, exchange)


def next_alarm(turn: Turn) -> int | None:
    """Return the time of the earliest timer, or None if no timer is set."""
    state = turn.state
    instants = [number.timer.due for number in state.numbers.values()]
    instants += [exchange.timer.due for exchange in state.exchanges.values()]
    for record in state.calls.values():
        instants.append(record.deadline)
        if record.step == "pause":
            instants.append(record.sleep_until)
    if state.session.phase is SessionPhase.OPEN:
        if session.needed(turn):
            instants.append(state.session.renew_at)
        if state.queue or state.releases:
            held = rpc.held_until(turn, DIRECTORY)
            if held:
                instants.append(held)
    return min(instants, default=None)
