"""The context of one client step, and requests that are resent until they are answered.

The client's modules share a `StepContext` during one step. Lower layers never call higher ones:
they append a `Completion` to `completions`, and `core/client/machine.py` delivers it to the call's
handler.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final, cast

from attrs import define

from pinfold.core.answers import Route
from pinfold.core.client import lanes, pacing
from pinfold.core.client.calls import CallId, StreamReport
from pinfold.core.client.state import (
    BACKGROUND,
    CallRecord,
    ClientConfig,
    ClientState,
    Exchange,
    LaneId,
    Timer,
)
from pinfold.core.effects import Reply, Send
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, NodeName, Peer, Tier
from pinfold.core.limits import THROTTLED

BUSY_WAIT_FACTOR: Final = 5
"""How many `node_attempt_ms` periods a request waits for a busy node before it is resent."""
FLIGHT_REQUESTS_MAX: Final = 512
"""Maximum number of read and write requests in flight per node.

To enforce it, each request counts as at least `flight_bytes_max // FLIGHT_REQUESTS_MAX` bytes.
"""
STREAMED_WRITE_BYTES: Final = 8 << 20
"""The target size of a write on a stream, where it delays no other request."""
STREAMED_READ_BYTES: Final = 8 << 20
"""Likewise for the read of a run in memory. From storage, small reads arrive earlier."""
STREAMED_BYTES_MIN: Final = 128 << 10
"""Smaller groups stay within the windows, because the transport may send them as messages."""
DIRECTORY = Peer("")
"""A target that stands for whichever directory address is in use when the message is sent."""


@define
class Completion:
    """A result that `call` was waiting for: a directory or node response, or a local `Refusal`.

    If `definite` is None, the refusal's reason decides whether the call certainly had no effect.
    """

    call: CallId
    slot: str
    answer: Any
    definite: bool | None = None
    message: Any = None
    """The request that this completion answers, or None."""
    repeated: bool = False
    """Whether the request was resent, so that an earlier response may have been lost."""
    size: int = 0
    """The payload that was sent or requested, in bytes."""
    term: int = 0
    revision: int = 0


class StepContext:
    """The state, configuration and time of one step, and the outputs collected so far."""

    __slots__ = (
        "completions",
        "config",
        "now",
        "pending_lookups",
        "replies",
        "sends",
        "state",
        "unblocked_nodes",
    )

    def __init__(self, state: ClientState, config: ClientConfig, now: int) -> None:
        self.state = state
        self.config = config
        self.now = now
        self.completions: deque[Completion] = deque()
        self.pending_lookups: dict[NodeName, list[tuple[CallId, GroupId]]] = {}
        """The calls that need a route, by preferred node. Each list shares one `Locate`."""
        self.unblocked_nodes: dict[Peer, None] = {}
        """Nodes whose flow control window has gained space in this step, while calls wait."""
        self.sends: list[Send] = []
        self.replies: list[Reply] = []

    def count_event(self, name: str) -> None:
        self.state.counters[name] = self.state.counters.get(name, 0) + 1

    def new_token(self) -> str:
        self.state.tokens += 1
        return f"{self.config.boot}.{self.state.tokens}"

    def rank_new_call(self) -> tuple[int, ...]:
        return self.now, len(self.state.calls)

    def draw_backoff_ms(self, attempt: int) -> int:
        """Return a random delay in ms before retry number `attempt`, and advance the seed."""
        self.state.random, pause = pacing.compute_backoff_ms(
            self.state.random, attempt, self.config.backoff_ms, self.config.backoff_max_ms
        )
        return pause

    def schedule_wakeup(self, time_ms: int) -> None:
        """Make sure that the next alarm is no later than `time_ms`."""
        if self.state.alarm is None or time_ms < self.state.alarm:
            self.state.alarm = time_ms

    def update_call(self, record: CallRecord, **changes: Any) -> CallRecord:
        """Set fields of a call's record in place, and return the record.

        Records are mutated because calls change often and the state is rarely copied.
        """
        for name, value in changes.items():
            setattr(record, name, value)
        return record

    def reply(self, call: CallId, message: Any) -> None:
        self.replies.append(Reply(cast(Peer, call), message))

    def resolve_peer(self, target: Peer) -> Peer:
        """Return the address of `target`, replacing `DIRECTORY` with the address in use."""
        return (
            target or self.config.directories[self.state.directory % len(self.config.directories)]
        )

    def send(self, target: Peer, message: Any) -> None:
        self.sends.append(Send(self.resolve_peer(target), message))


def get_breaker_retry_time(ctx: StepContext, target: Peer) -> int:
    """Return the time until which the circuit breaker blocks `target`, or 0 if it does not."""
    breaker = ctx.state.breakers.get(ctx.resolve_peer(target))
    return 0 if breaker is None else pacing.breaker_blocked_until(breaker, ctx.now)


def find_breaker_refusal(ctx: StepContext, target: Peer) -> Refusal | None:
    """Return a refusal if the circuit breaker blocks `target`, else None."""
    until = get_breaker_retry_time(ctx, target)
    if not until:
        return None
    detail = f"{ctx.resolve_peer(target)} is not responding"
    return Refusal("BreakerOpen", detail, retry_after_ms=until - ctx.now)


def is_breaker_open(ctx: StepContext, target: Peer) -> bool:
    """Whether the circuit breaker of `target` is open. False while it is half-open."""
    breaker = ctx.state.breakers.get(ctx.resolve_peer(target))
    return breaker is not None and pacing.get_breaker_phase(breaker, ctx.now) == "open"


def record_send(ctx: StepContext, target: Peer) -> None:
    peer = ctx.resolve_peer(target)
    breaker = ctx.state.breakers.get(peer)
    if breaker is not None:
        ctx.state.breakers[peer] = pacing.update_breaker_after_send(
            breaker, ctx.now, ctx.config.breaker
        )


def record_peer_response(ctx: StepContext, target: Peer) -> None:
    """Close the peer's circuit breaker: any response proves that the peer is alive."""
    ctx.state.breakers.pop(ctx.resolve_peer(target), None)
    last_seen = ctx.state.heard
    if target:
        last_seen.pop(target, None)
        last_seen[target] = ctx.now
        if len(last_seen) > ctx.config.peers_max:
            del last_seen[next(iter(last_seen))]


def record_peer_failure_in_breaker(ctx: StepContext, target: Peer) -> None:
    """Count a timeout or transport failure against the peer's circuit breaker.

    If the directory has several addresses, switch to the next one.
    """
    peer = ctx.resolve_peer(target)
    breakers = ctx.state.breakers
    before = breakers.get(peer, pacing.CLOSED)
    after = pacing.update_breaker_after_failure(before, ctx.now, ctx.config.breaker)
    if peer not in breakers and len(breakers) >= ctx.config.peers_max:
        breakers.pop(next(iter(breakers)))
    breakers[peer] = after
    if after.opened > before.opened:
        ctx.count_event("breakers_opened")
    if peer == ctx.resolve_peer(DIRECTORY):
        ctx.state.directory = (ctx.state.directory + 1) % len(ctx.config.directories)


def fire_retry_timer(
    ctx: StepContext, timer: Timer, target: Peer, attempt_ms: int
) -> tuple[Timer, bool]:
    """Handle a due retry timer. Return the next timer, and whether to send now.

    The circuit breaker and the retry budget only delay the send.
    """
    if timer.waiting:
        record_peer_failure_in_breaker(ctx, target)
        return make_retry_timer(ctx, timer), False
    until = get_breaker_retry_time(ctx, target)
    if until:
        return Timer(until, timer.attempts), False
    if timer.attempts:
        config = ctx.config
        ctx.state.retries_bucket, wait = pacing.take_token(
            ctx.state.retries_bucket, ctx.now, config.retries_per_s, config.retries_burst
        )
        if wait:
            return Timer(ctx.now + wait, timer.attempts), False
        ctx.count_event("retries")
    record_send(ctx, target)
    return Timer(ctx.now + attempt_ms, timer.attempts + 1, waiting=True), True


def make_retry_timer(ctx: StepContext, timer: Timer, after_ms: int = 0) -> Timer:
    """Return a timer that resends after a backoff of at least `after_ms`."""
    return Timer(ctx.now + max(after_ms, ctx.draw_backoff_ms(timer.attempts)), timer.attempts)


def make_retry_timer_for_refusal(ctx: StepContext, timer: Timer, refusal: Refusal) -> Timer:
    """Return a timer that resends after a temporary refusal.

    Throttling is not a failure, so it uses no attempt and no retry budget.
    """
    if refusal.check == THROTTLED:
        return Timer(ctx.now + max(1, refusal.retry_after_ms))
    return make_retry_timer(ctx, timer, refusal.retry_after_ms)


def send_request(
    ctx: StepContext,
    owner: CallId,
    slot: str,
    target: Peer,
    message: Any,
    *,
    give_up_at: int = 0,
    extra_ms: int = 0,
    after_ms: int = 0,
    size: int = 0,
    sharers: tuple[tuple[CallId, GroupId], ...] = (),
    lane: LaneId | None = None,
) -> bool:
    """Send a request that already has its token, and resend it until it is answered.

    The first send waits for `after_ms` and for the circuit breaker. `extra_ms` extends the response
    timeout. Return False if a node's circuit breaker is open; the requesting call then also
    receives a completion with the refusal.
    """
    timer = Timer(ctx.now + after_ms)
    size = size and max(size, ctx.config.flight_bytes_max // FLIGHT_REQUESTS_MAX)
    exchange = Exchange(
        message.token,
        target,
        message,
        owner,
        slot,
        ctx.now,
        timer,
        give_up_at,
        extra_ms,
        size,
        sharers,
        lane,
    )
    ctx.state.exchanges[exchange.token] = exchange
    if after_ms:
        ctx.schedule_wakeup(timer.due)
    if size:
        ctx.state.flights[target] = ctx.state.flights.get(target, 0) + size
    if lane:
        lanes.add_request(lanes.open_lane(ctx.state, ctx.config, lane, ctx.now), exchange)
    if owner != BACKGROUND:
        record = ctx.state.calls[owner]
        record.tokens += (exchange.token,)
    if _should_fail_fast(ctx, exchange):
        _fail_pending_request(ctx, exchange, Refusal("BreakerOpen", f"{target} is not responding"))
        return False
    if not after_ms:
        _fire_request_timer(ctx, exchange)
    return True


def _should_fail_fast(ctx: StepContext, exchange: Exchange) -> bool:
    """Whether a request to a node must fail immediately because its circuit breaker is open.

    A background request does not fail: it waits until the breaker lets a request through.
    """
    return (
        exchange.target != DIRECTORY
        and exchange.owner != BACKGROUND
        and is_breaker_open(ctx, exchange.target)
    )


def _shows_life(ctx: StepContext, node: Peer) -> bool:
    last_seen = ctx.state.heard.get(node)
    return last_seen is not None and last_seen > ctx.now - ctx.config.node_attempt_ms


def _is_queued_at_node(ctx: StepContext, exchange: Exchange) -> bool:
    """Whether an overdue transfer is probably queued behind others on a busy network.

    That is assumed while its node keeps answering other requests, and resending would then only add
    load. The wait is bounded, because the request may have been lost.
    """
    wait_max_ms = BUSY_WAIT_FACTOR * ctx.config.node_attempt_ms
    return (
        exchange.size > 0
        and _shows_life(ctx, exchange.target)
        and ctx.now - exchange.started < exchange.timer.attempts * wait_max_ms
    )


def has_send_window_space(ctx: StepContext, target: Peer) -> bool:
    """Whether the node's flow control window allows another read or write request."""
    return ctx.state.flights.get(target, 0) < ctx.config.flight_bytes_max


def is_streamed(ctx: StepContext, route: Route) -> bool:
    """Whether all requests of a transfer start at once, because its stream has backpressure."""
    return route.address in ctx.state.streamed and route.size_bytes >= STREAMED_BYTES_MIN


def choose_lane(ctx: StepContext, route: Route, *, is_write: bool) -> LaneId | None:
    """Return the lane of a transfer, or None if it needs none.

    A small transfer adds little to a queue, and a stream has backpressure. A read from storage can
    be slow on an idle link, and must not delay the reads from memory.
    """
    is_small = route.size_bytes < ctx.config.flight_bytes_max // FLIGHT_REQUESTS_MAX
    reads_storage = not is_write and route.tier >= Tier.SSD
    if is_small or reads_storage or is_streamed(ctx, route):
        return None
    return LaneId(route.address, is_write)


def on_stream_report(ctx: StepContext, report: StreamReport) -> None:
    """Record whether a node has streams, and restart the timeouts of requests that progress."""
    state = ctx.state
    others = tuple([node for node in state.streamed if node != report.node])
    state.streamed = (*others, report.node) if report.is_open else others
    for exchange in filter(None, map(state.exchanges.get, report.moving)):
        if exchange.timer.waiting:
            exchange.started = ctx.now
            exchange.timer = evolve(exchange.timer, due=ctx.now + ctx.config.node_attempt_ms)


def _response_timeout_ms(ctx: StepContext, exchange: Exchange) -> int:
    base = ctx.config.node_attempt_ms if exchange.target else ctx.config.attempt_ms
    return base + exchange.extra_ms


def _fire_request_timer(ctx: StepContext, exchange: Exchange) -> None:
    timer, send = fire_retry_timer(
        ctx, exchange.timer, exchange.target, _response_timeout_ms(ctx, exchange)
    )
    _set_request_timer(ctx, exchange, timer)
    if send:
        ctx.send(exchange.target, exchange.message)


def _set_request_timer(ctx: StepContext, exchange: Exchange, timer: Timer) -> None:
    exchange.timer = timer
    ctx.schedule_wakeup(timer.due)


def reschedule_request(ctx: StepContext, token: str, after_ms: int) -> None:
    """Reschedule a delayed request so that it is sent in `after_ms`."""
    exchange = ctx.state.exchanges.get(token)
    if exchange is not None and not exchange.timer.waiting:
        _set_request_timer(ctx, exchange, Timer(ctx.now + after_ms, exchange.timer.attempts))


def on_request_timer(ctx: StepContext, exchange: Exchange) -> None:
    """Handle a pending request's due timer: resend the request, keep waiting or fail it.

    A call's request to a node fails after `node_attempts` sends. A background request continues
    until `give_up_at`. A call's request to the directory continues until the call ends.
    """
    if exchange.give_up_at and ctx.now >= exchange.give_up_at:
        drop_pending_request(ctx, exchange)
        return
    if exchange.timer.waiting and _is_queued_at_node(ctx, exchange):
        _set_request_timer(
            ctx, exchange, evolve(exchange.timer, due=ctx.now + ctx.config.node_attempt_ms)
        )
        return
    if exchange.target and exchange.owner != BACKGROUND and not exchange.timer.waiting:
        if exchange.timer.attempts >= ctx.config.node_attempts:
            _fail_pending_request(
                ctx, exchange, Refusal("Unreachable", f"{exchange.target}: no response")
            )
            return
        if _should_fail_fast(ctx, exchange):
            _fail_pending_request(
                ctx, exchange, Refusal("BreakerOpen", f"{exchange.target} is not responding")
            )
            return
    _fire_request_timer(ctx, exchange)


def _fail_pending_request(ctx: StepContext, exchange: Exchange, refusal: Refusal) -> None:
    drop_pending_request(ctx, exchange)
    ctx.completions.append(
        Completion(exchange.owner, exchange.slot, refusal, message=exchange.message)
    )
    if exchange.lane and refusal.reason == "Unreachable" and not _shows_life(ctx, exchange.target):
        _fail_queued_calls(ctx, exchange, ctx.state.lanes[exchange.lane].queue, refusal)


def _fail_queued_calls(
    ctx: StepContext, failed: Exchange, queue: list[CallId], refusal: Refusal
) -> None:
    """Fail the attempts behind an unanswered request, or each would wait for its node in turn."""
    others = [call for call in queue if call != failed.owner]
    ctx.completions.extend([Completion(call, failed.slot, refusal) for call in others])
    if queue and (breaker := ctx.state.breakers.get(failed.target)):
        # The unsent requests would have timed out too, so one more failure opens the breaker.
        failures = max(breaker.failures, ctx.config.breaker.failures - 1)
        ctx.state.breakers[failed.target] = evolve(breaker, failures=failures)


def drop_pending_request(ctx: StepContext, exchange: Exchange) -> None:
    """Forget a pending request, so that it is not resent and a late response is ignored."""
    del ctx.state.exchanges[exchange.token]
    if exchange.size:
        flights = ctx.state.flights
        target = exchange.target
        flights[target] -= exchange.size
        if not flights[target]:
            del flights[target]
        if target in ctx.state.stalled:
            ctx.unblocked_nodes[target] = None
    record = ctx.state.calls.get(exchange.owner)
    if record is not None and exchange.owner != BACKGROUND:
        record.tokens = tuple([token for token in record.tokens if token != exchange.token])
        if exchange.lane:
            lane = ctx.state.lanes[exchange.lane]
            lanes.remove_request(lane, ctx.config, exchange, record.deadline, ctx.now)
            if lane.queue:
                ctx.unblocked_nodes[exchange.target] = None


def schedule_request_resend(
    ctx: StepContext, exchange: Exchange, refusal: Refusal | None = None
) -> None:
    """Schedule a request to be resent after a temporary refusal.

    A `refusal` of None means that the response was outdated instead.
    """
    _set_request_timer(
        ctx,
        exchange,
        make_retry_timer(ctx, exchange.timer)
        if refusal is None
        else make_retry_timer_for_refusal(ctx, exchange.timer, refusal),
    )
    if refusal is not None and refusal.check == THROTTLED:
        for call in (exchange.owner, *[sharer for sharer, _ in exchange.sharers]):
            if call in ctx.state.calls:
                ctx.state.calls[call].put_off = evolve(refusal, reason="RateLimited")


def on_peer_unreachable(ctx: StepContext, peer: Peer) -> None:
    """Handle the transport's report that `peer` is unreachable.

    Requests to the peer stop waiting for a response, and are resent after a backoff.
    """
    to_directory = peer == ctx.resolve_peer(DIRECTORY)
    record_peer_failure_in_breaker(ctx, DIRECTORY if to_directory else peer)
    for exchange in list(ctx.state.exchanges.values()):
        is_affected = to_directory if exchange.target == DIRECTORY else exchange.target == peer
        if is_affected and exchange.timer.waiting:
            _set_request_timer(ctx, exchange, make_retry_timer(ctx, exchange.timer))
    if to_directory:
        for sequence, pending in ctx.state.numbers.items():
            if pending.timer.waiting:
                ctx.state.numbers[sequence] = evolve(
                    pending, timer=make_retry_timer(ctx, pending.timer)
                )
                ctx.schedule_wakeup(ctx.state.numbers[sequence].timer.due)


def on_peer_returned(ctx: StepContext, peer: Peer) -> None:
    """Handle the transport's report that `peer` is back: resend its delayed requests now."""
    state = ctx.state
    directories = ctx.config.directories
    if peer in directories:
        state.directory = directories.index(peer)
    state.breakers.pop(peer, None)
    for exchange in state.exchanges.values():
        if (
            ctx.resolve_peer(exchange.target) == peer
            and exchange.timer.attempts
            and not exchange.timer.waiting
        ):
            _set_request_timer(ctx, exchange, Timer(ctx.now, exchange.timer.attempts))
    if peer not in directories:
        return
    for sequence, pending in state.numbers.items():
        if not pending.timer.waiting:
            state.numbers[sequence] = evolve(pending, timer=Timer(ctx.now, pending.timer.attempts))
            ctx.schedule_wakeup(ctx.now)
