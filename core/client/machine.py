"""The client state machine: sessions, retries, routing and deadlines.

Each `step(event, now) -> Ready` handles the event, advances the affected calls, fires due timers,
assigns sequence numbers and sets the next alarm.

Each call gets exactly one response, by its deadline (ANSWER-1). A command is applied at most once,
and exactly once if the response is `Done` (ONCE-1). A failed call releases its holds (HOLD-1).
Responses older than one already used are ignored (LIN-1). A stale route costs a bounded number of
attempts (ROUTE-1).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any
from zlib import crc32

from pinfold.core import answers, requests
from pinfold.core.client import (
    call_lifecycle,
    cluster_change,
    get,
    holds,
    lanes,
    loads,
    pacing,
    put,
    reserve,
    routes,
    rpc,
    runs,
    sequencing,
    session,
    simple_calls,
)
from pinfold.core.client.call_lifecycle import (
    cancel_call,
    expire_call,
    make_failure,
    release_call_resources,
)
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
    GetChunks,
    GetGroup,
    LinkReport,
    PutGroup,
    ReadRoute,
    ReserveGroup,
    SendApart,
    StreamReport,
    WriteBlocks,
)
from pinfold.core.client.rpc import DIRECTORY, Completion, StepContext
from pinfold.core.client.state import (
    BACKGROUND,
    CallRecord,
    ClientConfig,
    ClientState,
    Degradation,
    Exchange,
    LaneId,
    SessionPhase,
    make_initial_state,
)
from pinfold.core.effects import Ready
from pinfold.core.errors import DOOR, Refusal
from pinfold.core.events import PeerReturned, PeerUnreachable, Tick
from pinfold.core.runs import split_routes_by_chunk


class Client:
    """The client state machine, with its state and configuration.

    `checksums` has the functions with which it verifies the data that it reads, by algorithm. The
    caller must verify data with any other algorithm (`GotGroup.checksum`).
    """

    def __init__(
        self,
        config: ClientConfig,
        state: ClientState | None = None,
        checksums: Mapping[str, Callable[[Any], int]] = {"crc32": crc32},
    ) -> None:
        self.config = config
        self._checksums = checksums
        self.state = make_initial_state(config) if state is None else state

    def copy(self) -> Client:
        """Return an independent state machine in the same state."""
        return Client(self.config, self.state.copy(), self._checksums)

    def step(self, event: ClientEvent, now: int) -> Ready:
        """Apply one event and return its effects. `now` is the caller's monotonic clock, in ms."""
        ctx = StepContext(self.state, self.config, now)
        if isinstance(event, answers.Answered):
            rpc.record_peer_response(ctx, DIRECTORY)
            sequencing.on_command_response(ctx, event)
        elif isinstance(event, answers.Told):
            on_query_answer(ctx, event)
        elif isinstance(event, Call):
            on_call(ctx, event)
        elif isinstance(event, Calls):
            _on_calls(ctx, event)
        elif isinstance(event, SendApart):
            sequencing.on_unsendable_batch(ctx, event)
        elif isinstance(event, CancelCall):
            _on_cancel_call(ctx, event)
        elif isinstance(event, PeerUnreachable):
            rpc.on_peer_unreachable(ctx, event.peer)
        elif isinstance(event, PeerReturned):
            rpc.on_peer_returned(ctx, event.peer)
        elif isinstance(event, StreamReport):
            rpc.on_stream_report(ctx, event)
        elif isinstance(event, LinkReport):
            get.on_link_report(ctx, event)
        elif isinstance(event, ClusterReplaced):
            cluster_change.on_cluster_replaced(ctx)
        elif isinstance(event, requests.Blocks) and self._is_damaged(event):
            refusal = Refusal("Corrupt", f"the data of {event.copy} changed in transit")
            on_node_answer(ctx, requests.NodeRefused(event.node, event.token, event.copy, refusal))
        elif not isinstance(event, Tick):
            on_node_answer(ctx, event)
        deliver_completions(ctx)
        fired = self.state.alarm is not None and now >= self.state.alarm
        if fired:
            fire_due_timers(ctx)
        sequencing.send_queued_commands(ctx)
        deliver_completions(ctx)
        while ctx.unblocked_nodes:
            resume_stalled_calls(ctx)
            sequencing.send_queued_commands(ctx)
            deliver_completions(ctx)
        if self.config.degradation is Degradation.LOCAL_ONLY and rpc.is_breaker_open(
            ctx, DIRECTORY
        ):
            fall_back_to_preferred_node(ctx)
        if ctx.pending_lookups:
            routes.send_lookups(ctx)
        if fired:
            self.state.alarm = earliest_timer_deadline(ctx)
        elif not (
            self.state.calls
            or self.state.exchanges
            or self.state.numbers
            or session.needs_session(ctx)
        ):
            self.state.alarm = None
        return Ready((), tuple(ctx.sends), (), tuple(ctx.replies), self.state.alarm)

    def _is_damaged(self, answer: requests.Blocks) -> bool:
        compute = self._checksums.get(answer.checksum)
        return bool(
            compute and answer.data and tuple(map(compute, answer.data)) != answer.checksums
        )


def _on_calls(ctx: StepContext, event: Calls) -> None:
    run_puts: list[CallRecord] = []
    for call in event.calls:
        on_call(ctx, call, run_puts)
    runs.start_puts(ctx, run_puts)


def on_call(ctx: StepContext, event: Call, run_puts: list[CallRecord] | None = None) -> None:
    """Start a call, or refuse it if admission fails. Leave a put for a run in `run_puts`.

    Raises ValueError if the call ID is in use, because the two responses would be ambiguous.
    """
    state = ctx.state
    config = ctx.config
    if event.call in state.calls or event.call == BACKGROUND:
        raise ValueError(f"call id {event.call!r} is in use")
    if isinstance(event.op, GetGroup) and event.op.hint is not None:
        # Before admission, because a read with a cached route passes the directory's breaker.
        routes.cache_hint(ctx, event.op.hint)
    if state.open_writes:
        put.forget_ended_write(ctx, event.op)
    refusal = _find_admission_refusal(ctx, event)
    if refusal is not None:
        if isinstance(event.op, PutGroup) and event.op.begun is not None:
            # Abort the write that `BeginGroup` started, because no other call will end it.
            holds.release_holds_and_writes_of_ended_call(ctx, event.op.begun)
        ctx.reply(event.call, make_failure(ctx, event.op, refusal, refusal.info.definite))
        ctx.count_event(f"failed.{refusal.reason}")
        return
    deadline = ctx.now + (event.timeout_ms or config.timeout_ms)
    ctx.schedule_wakeup(deadline)
    if state.session.phase is SessionPhase.OPEN:
        ctx.schedule_wakeup(state.session.renew_at)
    state.calls[event.call] = record = CallRecord(event.call, event.op, ctx.now, deadline)
    record.rank = ctx.rank_new_call()
    if isinstance(event.op, GetGroup | ReadRoute):
        get.start_get(ctx, record)
    elif isinstance(event.op, GetChunks):
        loads.start_load(ctx, record)
    elif isinstance(event.op, BeginGroup):
        put.queue_create_command(ctx, record)
    elif isinstance(event.op, PutGroup):
        if event.op.run > 1 and run_puts is not None and runs.may_join_run(event.op):
            run_puts.append(record)
        else:
            put.start_put(ctx, record)
    elif isinstance(event.op, WriteBlocks):
        put.write_blocks(ctx, record)
    else:
        simple_calls.start_simple_call(ctx, record)


def _find_admission_refusal(ctx: StepContext, event: Call) -> Refusal | None:
    """Return the refusal of a new call, or None to admit it.

    Limits are checked first, then the circuit breaker, then the rate limit, so that a refused call
    consumes nothing (REFUSE-1). The circuit breaker and the rate limit never refuse a call that
    releases holds: such a call waits for the breaker, or continues in the background.
    """
    state = ctx.state
    config = ctx.config
    op = event.op
    if event.timeout_ms < 0:
        return Refusal("BadRequest", "the timeout must not be negative")
    is_release = isinstance(op, CloseSessionOp) or (
        isinstance(op, Do) and sequencing.is_release_command(op.body)
    )
    if state.session.phase is SessionPhase.CLOSING:
        return Refusal("SessionEnded", "the session is being closed")
    calls_limit = config.calls_max + (config.holds_max if is_release else 0)
    if len(state.calls) >= calls_limit:
        return Refusal("Overloaded", check="calls_max")
    has_cached_route = (
        isinstance(op, GetGroup) and get.find_usable_cached_route(ctx, op) is not None
    )
    needs_sequence = isinstance(op, (Do, PutGroup, BeginGroup, GetGroup)) and not has_cached_route
    if needs_sequence and not is_release:
        if len(state.queue) >= config.queue_max:
            return Refusal("Overloaded", check="queue_max")
        if len(state.holds) >= config.holds_max:
            return Refusal("Overloaded", check="holds_max")
    if is_release:
        return None
    refusal = None if has_cached_route else _find_breaker_refusal(ctx, op)
    if refusal is not None or config.calls_per_s <= 0:
        return refusal
    state.calls_bucket, wait = pacing.take_token(
        state.calls_bucket, ctx.now, config.calls_per_s, config.calls_burst
    )
    return Refusal("RateLimited", retry_after_ms=wait) if wait else None


def _find_breaker_refusal(ctx: StepContext, op: Any) -> Refusal | None:
    """Return a refusal if a circuit breaker blocks the call's first request, else None."""
    if isinstance(op, GetGroup) and ctx.config.degradation is Degradation.LOCAL_ONLY:
        return None
    if isinstance(op, GetChunks):  # each of its chunks may need another server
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
    return rpc.find_breaker_refusal(ctx, target)


def _on_cancel_call(ctx: StepContext, event: CancelCall) -> None:
    record = ctx.state.calls.get(event.call)
    cancel_call(ctx, event.call)
    if record is not None and isinstance(record.op, CloseSessionOp):
        simple_calls.abandon_closing_session(ctx)


def deliver_completions(ctx: StepContext) -> None:
    """Deliver the responses and local failures of this step to their calls, in order."""
    while ctx.completions:
        completion = ctx.completions.popleft()
        record = ctx.state.calls.get(completion.call)
        if record is not None:
            _dispatch_completion(ctx, record, completion)
        elif isinstance(completion.answer, answers.ItemAnswer | answers.BatchAnswer):
            # The call ended earlier in this step, so release what this response grants.
            holds.release_holds_and_writes_of_ended_call(ctx, completion.answer)


def _dispatch_completion(ctx: StepContext, record: CallRecord, completion: Completion) -> None:
    answer = completion.answer
    if completion.slot == "run":
        # The call is a rider: it has waited for an internal call, its carrier.
        runs.on_carrier_ended(ctx, record, completion)
    elif isinstance(record.op, GetChunks):
        loads.on_completion(ctx, record, completion)
    elif isinstance(record.op, BeginGroup) and put.try_outwait_abandoned_write(ctx, record, answer):
        return
    elif isinstance(record.op, ReserveGroup):
        reserve.on_completion(ctx, record, completion)
    elif isinstance(record.op, (PutGroup, BeginGroup)):
        is_refused_run = (
            record.riders and record.step == "create" and type(answer) is answers.Refused
        )
        if not (is_refused_run and runs.try_split(ctx, record, answer.refusal)):
            put.on_completion(ctx, record, completion)
    elif isinstance(record.op, (GetGroup, ReadRoute)):
        get.on_completion(ctx, record, completion)
    elif isinstance(record.op, WriteBlocks):
        put.on_write_blocks_completion(ctx, record, completion)
    else:
        simple_calls.on_completion(ctx, record, completion)
        if isinstance(answer, answers.Located | answers.PrefixPinned) and answer.head:
            runs.start_head_copy(ctx, answer.head)


def fall_back_to_preferred_node(ctx: StepContext) -> None:
    """Make the gets that wait for an unreachable directory read from the preferred node instead.

    Used only in the `LOCAL_ONLY` degradation mode.
    """
    for call in list(ctx.state.calls):
        record = ctx.state.calls[call]
        if isinstance(record.op, GetGroup) and record.step in (
            "seek",
            "pin",
            "await",
            "bring",
            "load",
        ):
            get.read_from_preferred_node(ctx, release_call_resources(ctx, record))
    deliver_completions(ctx)


def on_query_answer(ctx: StepContext, event: answers.Told) -> None:
    """Handle the directory's response to a query or a session message."""
    rpc.record_peer_response(ctx, DIRECTORY)
    state = ctx.state
    exchange = state.exchanges.get(event.token)
    if exchange is None or exchange.target != DIRECTORY:
        return
    answer = event.answer
    if isinstance(answer, answers.Refused) and answer.refusal.reason in DOOR:
        rpc.schedule_request_resend(ctx, exchange, answer.refusal)
        return
    is_session_answer = (exchange.owner == BACKGROUND and exchange.slot != "refresh") or isinstance(
        answer, answers.SessionClosed
    )
    if event.term < state.term or (event.revision < state.revision and not is_session_answer):
        ctx.count_event("old_answers")
        rpc.schedule_request_resend(ctx, exchange)
        return
    state.term = max(state.term, event.term)
    state.revision = max(state.revision, event.revision)
    rpc.drop_pending_request(ctx, exchange)
    if isinstance(answer, answers.Located):
        answer = split_routes_by_chunk(exchange.message, answer)
        for route in answer.routes:
            routes.cache_route(ctx, route, exchange.message.near, event.term, event.revision)
    if exchange.owner == BACKGROUND:
        if exchange.slot == "seek":
            routes.on_lookup_response(ctx, exchange, answer, event.term, event.revision)
        elif exchange.slot == "open":
            session.on_open_session_response(ctx, exchange, answer)
        elif exchange.slot == "keep":
            session.on_keepalive_response(ctx, exchange, answer)
        return
    completion = Completion(
        exchange.owner,
        exchange.slot,
        answer,
        message=exchange.message,
        term=event.term,
        revision=event.revision,
    )
    ctx.completions.append(completion)


def on_node_answer(ctx: StepContext, event: requests.NodeAnswer) -> None:
    """Handle a node's response to a request."""
    exchange = ctx.state.exchanges.get(event.token)
    if exchange is None or exchange.target == DIRECTORY:
        return
    rpc.record_peer_response(ctx, exchange.target)
    if isinstance(event, requests.NodeRefused) and event.refusal.check == requests.QUEUED:
        return
    if isinstance(event, requests.NodeRefused) and (
        event.refusal.reason == "Overloaded"
        or _may_write_abort_have_arrived_early(ctx, exchange, event.refusal)
        or _may_relayed_read_have_arrived_early(ctx, exchange, event.refusal)
    ):
        rpc.schedule_request_resend(ctx, exchange, event.refusal)
        return
    if exchange.lane and not isinstance(event, requests.NodeRefused):
        lanes.measure_rate(ctx.state.lanes[exchange.lane], ctx.config, exchange, ctx.now)
    rpc.drop_pending_request(ctx, exchange)
    if exchange.owner != BACKGROUND:
        was_resent = exchange.timer.attempts > 1
        ctx.completions.append(
            Completion(
                exchange.owner,
                exchange.slot,
                event,
                message=exchange.message,
                repeated=was_resent,
                size=exchange.size,
            )
        )


def _may_write_abort_have_arrived_early(
    ctx: StepContext, exchange: Exchange, refusal: Refusal
) -> bool:
    """Whether a refused `AbortWrite` may have reached the node before the copy's reservation.

    Such an abort is retried, because nothing else would end the write.
    """
    unknown = isinstance(exchange.message, requests.AbortWrite) and refusal.check == "copy_known"
    return unknown and ctx.now < exchange.started + ctx.config.reserve_wait_ms


def _may_relayed_read_have_arrived_early(
    ctx: StepContext, exchange: Exchange, refusal: Refusal
) -> bool:
    """Whether a refused `Read` may have overtaken the directory's notice to its relay."""
    record = ctx.state.calls.get(exchange.owner)
    is_early = refusal.check == "copy_known" and exchange.timer.attempts < ctx.config.node_attempts
    return is_early and record is not None and get.is_relayed(record.route)


def resume_stalled_calls(ctx: StepContext) -> None:
    """Resume the calls that flow control has blocked at a node, now that fewer bytes are in flight.

    The calls resume in the order in which they were blocked, and then in that of their lanes.
    """
    node = next(iter(ctx.unblocked_nodes))
    del ctx.unblocked_nodes[node]
    while node in ctx.state.stalled and rpc.has_send_window_space(ctx, node):
        record = call_lifecycle.remove_from_window_queue(
            ctx, ctx.state.calls[next(iter(ctx.state.stalled[node]))]
        )
        _resume_transfer(ctx, record)
    for lane in (LaneId(node, is_write=False), LaneId(node, is_write=True)):
        while (sender := lanes.find_next_sender(ctx.state, lane)) and not sender.stalled:
            _resume_transfer(ctx, sender)


def _resume_transfer(ctx: StepContext, record: CallRecord) -> None:
    if isinstance(record.op, WriteBlocks):
        put.write_blocks(ctx, record)
    elif isinstance(record.op, PutGroup):
        put.send_write_requests(ctx, record)
    else:
        get.send_read_requests(ctx, record)
    deliver_completions(ctx)


def fire_due_timers(ctx: StepContext) -> None:
    """Fire all due timers in a fixed order.

    The order is call deadlines, pauses, command retries, retries of other requests, and lease
    renewal.
    """
    state = ctx.state
    now = ctx.now
    for call in [call for call, record in state.calls.items() if record.deadline <= now]:
        record = state.calls.get(call)
        if record is not None and record.step != "run":  # it ends with its internal calls
            expire_call(ctx, record)
            if isinstance(record.op, CloseSessionOp):
                simple_calls.abandon_closing_session(ctx)
                deliver_completions(ctx)
    for call in [call for call, record in state.calls.items() if is_pause_over(record, now)]:
        record = state.calls[call]
        if isinstance(record.op, PutGroup | BeginGroup):
            put.resume_put(ctx, record)
        elif isinstance(record.op, Do):
            simple_calls.start_simple_call(ctx, record)
        else:
            get.resume_get(ctx, record)
    for sequence in [
        sequence for sequence, pending in state.numbers.items() if pending.timer.due <= now
    ]:
        pending = state.numbers.get(sequence)
        if pending is not None:
            sequencing.on_command_timer(ctx, pending)
    deliver_completions(ctx)
    for token in [
        token for token, exchange in state.exchanges.items() if exchange.timer.due <= now
    ]:
        exchange = state.exchanges.get(token)
        if exchange is not None:
            _on_request_timer(ctx, exchange)
            deliver_completions(ctx)
    if (
        state.session.phase is SessionPhase.OPEN
        and state.session.renew_at <= now
        and session.needs_session(ctx)
    ):
        session.renew_session(ctx)


def is_pause_over(record: CallRecord, now: int) -> bool:
    return record.step == "pause" and record.sleep_until <= now


def _on_request_timer(ctx: StepContext, exchange: Exchange) -> None:
    if exchange.slot == "open" and not session.needs_session(ctx) and not ctx.state.queue:
        # Stop resending `OpenSession`, because no call needs a session any more. A later attempt
        # reuses the same request token.
        rpc.drop_pending_request(ctx, exchange)
        session.cancel_session_open(ctx)
    elif exchange.slot in ("seek", "refresh") and not routes.has_waiting_calls(ctx, exchange):
        rpc.drop_pending_request(ctx, exchange)
    else:
        rpc.on_request_timer(ctx, exchange)


def earliest_timer_deadline(ctx: StepContext) -> int | None:
    """Return the time of the earliest timer, or None if no timer is set."""
    state = ctx.state
    instants = [pending.timer.due for pending in state.numbers.values()]
    instants += [exchange.timer.due for exchange in state.exchanges.values()]
    for record in state.calls.values():
        instants.append(record.deadline)
        if record.step == "pause":
            instants.append(record.sleep_until)
    if state.session.phase is SessionPhase.OPEN:
        if session.needs_session(ctx):
            instants.append(state.session.renew_at)
        if state.queue or state.releases:
            blocked_until = rpc.get_breaker_retry_time(ctx, DIRECTORY)
            if blocked_until:
                instants.append(blocked_until)
    return min(instants, default=None)
