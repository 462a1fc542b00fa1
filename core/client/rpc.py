"""The context of one client step, and requests that are resent until they are answered.

The client's modules share a `StepContext` during one step. Lower layers never call higher ones:
they append a `Completion` to `completions`, and `core/client/machine.py` delivers it to the call's
handler.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final, cast

from attrs import define

from pinfold.core.client import pacing
from pinfold.core.client.calls import CallId
from pinfold.core.client.state import (
    BACKGROUND,
    CallRecord,
    ClientConfig,
    ClientState,
    Exchange,
    Timer,
)
from pinfold.core.effects import Reply, Send
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, NodeName, Peer
from pinfold.core.limits import THROTTLED

LINE_MAX: Final = 5
"""How many `node_attempt_ms` periods a request waits for a busy node before it is resent."""
FLIGHT_REQUESTS_MAX: Final = 512
"""Maximum reads and writes in flight per node.

Each request, however small, counts as at least this fraction of `flight_bytes_max`.
"""
DIRECTORY = Peer("")
"""A target that stands for whichever directory address is in use when the message is sent."""


@define
class News:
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


class Turn:
    """The state, configuration and time of one step, and the outputs collected so far."""

    __slots__ = ("config", "eased", "news", "now", "replies", "seeking", "sends", "state")

    def __init__(self, state: ClientState, config: ClientConfig, now: int) -> None:
        self.state = state
        self.config = config
        self.now = now
        self.news: deque[News] = deque()
        self.seeking: dict[NodeName, list[tuple[CallId, GroupId]]] = {}
        """Calls that need a route, grouped by preferred node. Each group shares a `Locate`."""
        self.eased: dict[Peer, None] = {}
        """Nodes with stalled calls whose bytes in flight have decreased during this step."""
        self.sends: list[Send] = []
        self.replies: list[Reply] = []

    def count(self, name: str) -> None:
        self.state.counters[name] = self.state.counters.get(name, 0) + 1

    def token(self) -> str:
        self.state.tokens += 1
        return f"{self.config.boot}.{self.state.tokens}"

    def backoff(self, attempt: int) -> int:
        """Return a random delay in ms before retry number `attempt`, and advance the seed."""
        self.state.random, pause = pacing.backoff_ms(
            self.state.random, attempt, self.config.backoff_ms, self.config.backoff_max_ms
        )
        return pause

    def wake(self, at: int) -> None:
        """Make sure that the next alarm is no later than `at`."""
        if self.state.alarm is None or at < self.state.alarm:
            self.state.alarm = at

    def update(self, record: CallRecord, **changes: Any) -> CallRecord:
        """Set fields of a call's record in place, and return the record.

        Records are mutated because calls change often and the state is rarely copied.
        """
        for name, value in changes.items():
            setattr(record, name, value)
        return record

    def reply(self, call: CallId, message: Any) -> None:
        self.replies.append(Reply(cast(Peer, call), message))

    def peer(self, target: Peer) -> Peer:
        """Return the address of `target`, replacing `DIRECTORY` with the address in use."""
        return (
            target or self.config.directories[self.state.directory % len(self.config.directories)]
        )

    def send(self, target: Peer, message: Any) -> None:
        self.sends.append(Send(self.peer(target), message))


def held_until(turn: Turn, target: Peer) -> int:
    """Return the time until which the circuit breaker blocks `target`, or 0 if it does not."""
    found = turn.state.breakers.get(turn.peer(target))
    return 0 if found is None else pacing.held_until(found, turn.now)


def is_open(turn: Turn, target: Peer) -> bool:
    """Whether the circuit breaker of `target` is open. False while it is half-open."""
    found = turn.state.breakers.get(turn.peer(target))
    return found is not None and pacing.phase(found, turn.now) == "open"


def note_sent(turn: Turn, target: Peer) -> None:
    peer = turn.peer(target)
    found = turn.state.breakers.get(peer)
    if found is not None:
        turn.state.breakers[peer] = pacing.sent(found, turn.now, turn.config.breaker)


def note_answer(turn: Turn, target: Peer) -> None:
    """Close the peer's circuit breaker: any response proves that the peer is alive."""
    turn.state.breakers.pop(turn.peer(target), None)
    heard = turn.state.heard
    if target:
        heard.pop(target, None)
        heard[target] = turn.now
        if len(heard) > turn.config.peers_max:
            del heard[next(iter(heard))]


def note_failure(turn: Turn, target: Peer) -> None:
    """Count a timeout or transport failure against the peer's circuit breaker.

    If the directory has several addresses, switch to the next one.
    """
    peer = turn.peer(target)
    breakers = turn.state.breakers
    before = breakers.get(peer, pacing.CLOSED)
    after = pacing.failed(before, turn.now, turn.config.breaker)
    if peer not in breakers and len(breakers) >= turn.config.peers_max:
        breakers.pop(next(iter(breakers)))
    breakers[peer] = after
    if after.opened > before.opened:
        turn.count("breakers_opened")
    if peer == turn.peer(DIRECTORY):
        turn.state.directory = (turn.state.directory + 1) % len(turn.config.directories)


def fire(turn: Turn, timer: Timer, target: Peer, attempt_ms: int) -> tuple[Timer, bool]:
    """Handle a due retry timer. Return the next timer, and whether to send now.

    The circuit breaker and the retry budget only delay the send.
    """
    if timer.waiting:
        note_failure(turn, target)
        return again(turn, timer), False
    held = held_until(turn, target)
    if held:
        return Timer(held, timer.attempts), False
    if timer.attempts:
        config = turn.config
        turn.state.retries_bucket, wait = pacing.take(
            turn.state.retries_bucket, turn.now, config.retries_per_s, config.retries_burst
        )
        if wait:
            return Timer(turn.now + wait, timer.attempts), False
        turn.count("retries")
    note_sent(turn, target)
    return Timer(turn.now + attempt_ms, timer.attempts + 1, waiting=True), True


def again(turn: Turn, timer: Timer, after_ms: int = 0) -> Timer:
    """Return a timer that resends after a backoff of at least `after_ms`."""
    return Timer(turn.now + max(after_ms, turn.backoff(timer.attempts)), timer.attempts)


def later(turn: Turn, timer: Timer, refusal: Refusal) -> Timer:
    """Return a timer that resends after a temporary refusal.

    Throttling is not a failure, so it uses no attempt and no retry budget.
    """
    if refusal.check == THROTTLED:
        return Timer(turn.now + max(1, refusal.retry_after_ms))
    return again(turn, timer, refusal.retry_after_ms)


def ask(
    turn: Turn,
    owner: CallId,
    slot: str,
    target: Peer,
    message: Any,
    *,
    give_up: int = 0,
    extra_ms: int = 0,
    after_ms: int = 0,
    size: int = 0,
    sharers: tuple[tuple[CallId, GroupId], ...] = (),
) -> bool:
    """Send a request that already has its token, and resend it until it is answered.

    The first send waits for `after_ms` and for the circuit breaker. `extra_ms` extends the response
    timeout. Return False if a node's circuit breaker is open; the owner then also receives a
    completion with the refusal.
    """
    timer = Timer(turn.now + after_ms)
    size = size and max(size, turn.config.flight_bytes_max // FLIGHT_REQUESTS_MAX)
    exchange = Exchange(
        message.token,
        target,
        message,
        owner,
        slot,
        turn.now,
        timer,
        give_up,
        extra_ms,
        size,
        sharers,
    )
    turn.state.exchanges[exchange.token] = exchange
    if after_ms:
        turn.wake(timer.due)
    if size:
        turn.state.flights[target] = turn.state.flights.get(target, 0) + size
    if owner != BACKGROUND:
        record = turn.state.calls[owner]
        record.tokens += (exchange.token,)
    if _is_in_vain(turn, exchange):
        _fail(turn, exchange, Refusal("BreakerOpen", f"{target} is not responding"))
        return False
    if not after_ms:
        _fire(turn, exchange)
    return True


def _is_in_vain(turn: Turn, exchange: Exchange) -> bool:
    """Whether a node's open circuit breaker fails the exchange immediately.

    A background exchange does not fail: it waits until the breaker lets a request through.
    """
    return (
        exchange.target != DIRECTORY
        and exchange.owner != BACKGROUND
        and is_open(turn, exchange.target)
    )


def _is_in_line(turn: Turn, exchange: Exchange) -> bool:
    """Whether an overdue transfer is probably queued behind others on a busy network.

    That is assumed while its node keeps answering other requests, and resending would then only add
    load. The wait is bounded, because the request may have been lost.
    """
    heard, most_ms = turn.state.heard.get(exchange.target), LINE_MAX * turn.config.node_attempt_ms
    is_alive = heard is not None and heard > turn.now - turn.config.node_attempt_ms
    return (
        exchange.size > 0
        and is_alive
        and turn.now - exchange.started < exchange.timer.attempts * most_ms
    )


def has_room(turn: Turn, target: Peer) -> bool:
    """Whether the node's flow control window allows another read or write request."""
    return turn.state.flights.get(target, 0) < turn.config.flight_bytes_max


def _attempt_ms(turn: Turn, exchange: Exchange) -> int:
    base = turn.config.node_attempt_ms if exchange.target else turn.config.attempt_ms
    return base + exchange.extra_ms


def _fire(turn: Turn, exchange: Exchange) -> None:
    timer, send = fire(turn, exchange.timer, exchange.target, _attempt_ms(turn, exchange))
    _arm(turn, exchange, timer)
    if send:
        turn.send(exchange.target, exchange.message)


def _arm(turn: Turn, exchange: Exchange, timer: Timer) -> None:
    exchange.timer = timer
    turn.wake(timer.due)


def hurry(turn: Turn, token: str, after_ms: int) -> None:
    """Reschedule a delayed request so that it is sent in `after_ms`."""
    exchange = turn.state.exchanges.get(token)
    if exchange is not None and not exchange.timer.waiting:
        _arm(turn, exchange, Timer(turn.now + after_ms, exchange.timer.attempts))


def overdue(turn: Turn, exchange: Exchange) -> None:
    """Handle an exchange's due timer: resend, keep waiting or fail.

    A call's exchange with a node fails after `node_attempts`. A background exchange continues until
    `give_up_at`. An exchange with the directory ends when its owner does.
    """
    if exchange.give_up and turn.now >= exchange.give_up:
        drop(turn, exchange)
        return
    if exchange.timer.waiting and _is_in_line(turn, exchange):
        _arm(turn, exchange, evolve(exchange.timer, due=turn.now + turn.config.node_attempt_ms))
        return
    if exchange.target and exchange.owner != BACKGROUND and not exchange.timer.waiting:
        if exchange.timer.attempts >= turn.config.node_attempts:
            _fail(turn, exchange, Refusal("Unreachable", f"{exchange.target}: no response"))
            return
        if _is_in_vain(turn, exchange):
            _fail(turn, exchange, Refusal("BreakerOpen", f"{exchange.target} is not responding"))
            return
    _fire(turn, exchange)


def _fail(turn: Turn, exchange: Exchange, refusal: Refusal) -> None:
    drop(turn, exchange)
    turn.news.append(News(exchange.owner, exchange.slot, refusal, message=exchange.message))


def drop(turn: Turn, exchange: Exchange) -> None:
    """Remove an exchange, so that a late response is ignored."""
    del turn.state.exchanges[exchange.token]
    if exchange.size:
        flights, target = turn.state.flights, exchange.target
        flights[target] -= exchange.size
        if not flights[target]:
            del flights[target]
        if target in turn.state.stalled:
            turn.eased[target] = None
    record = turn.state.calls.get(exchange.owner)
    if record is not None and exchange.owner != BACKGROUND:
        record.tokens = tuple([token for token in record.tokens if token != exchange.token])


def put_off(turn: Turn, exchange: Exchange, refusal: Refusal | None = None) -> None:
    """Schedule a resend after a temporary refusal, or after an outdated response (`refusal`
    None).
    """
    _arm(
        turn,
        exchange,
        again(turn, exchange.timer) if refusal is None else later(turn, exchange.timer, refusal),
    )
    if refusal is not None and refusal.check == THROTTLED:
        for call in (exchange.owner, *[sharer for sharer, _ in exchange.sharers]):
            if call in turn.state.calls:
                turn.state.calls[call].put_off = evolve(refusal, reason="RateLimited")


def unreachable(turn: Turn, peer: Peer) -> None:
    """Handle the transport's report that `peer` is unreachable.

    Requests to the peer stop waiting for a response, and are resent after a backoff.
    """
    to_directory = peer == turn.peer(DIRECTORY)
    note_failure(turn, DIRECTORY if to_directory else peer)
    for exchange in list(turn.state.exchanges.values()):
        mine = to_directory if exchange.target == DIRECTORY else exchange.target == peer
        if mine and exchange.timer.waiting:
            _arm(turn, exchange, again(turn, exchange.timer))
    if to_directory:
        for sequence, number in turn.state.numbers.items():
            if number.timer.waiting:
                turn.state.numbers[sequence] = evolve(number, timer=again(turn, number.timer))
                turn.wake(turn.state.numbers[sequence].timer.due)


def returned(turn: Turn, peer: Peer) -> None:
    """Handle the transport's report that `peer` is back: resend its delayed requests now."""
    state, directories = turn.state, turn.config.directories
    if peer in directories:
        state.directory = directories.index(peer)
    state.breakers.pop(peer, None)
    for exchange in state.exchanges.values():
        if (
            turn.peer(exchange.target) == peer
            and exchange.timer.attempts
            and not exchange.timer.waiting
        ):
            _arm(turn, exchange, Timer(turn.now, exchange.timer.attempts))
    for sequence, number in state.numbers.items() if peer in directories else ():
        if not number.timer.waiting:
            state.numbers[sequence] = evolve(number, timer=Timer(turn.now, number.timer.attempts))
            turn.wake(turn.now)
