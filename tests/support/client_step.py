"""Builds the state of one client step by hand, for tests that call the client's handlers."""

from __future__ import annotations

from typing import Any
from unittest.mock import ANY

from pinfold.core import answers, commands
from pinfold.core.client import rpc
from pinfold.core.client.calls import Failed
from pinfold.core.client.pacing import Breaker
from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import (
    BACKGROUND,
    CallRecord,
    Exchange,
    HoldInfo,
    PendingCommand,
    QueuedCommand,
    Session,
    SessionPhase,
    Timer,
    make_initial_state,
)
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, HoldId, HoldKind, Peer, Reason, SessionId, State
from tests.support.client_harness import CLIENT, make_config, make_put_op, make_route

NOW = 1_000
SESSION = SessionId(7)
HOLD = HoldId(SESSION, 1, 0)
PUT = make_put_op("a")
GROUP = PUT.spec.group
ROUTE = make_route(PUT)
OTHER_GROUP = make_put_op("b").spec.group
OTHER_NODE = Peer("node/n2")
PIN = commands.Pin(GROUP)
UNPIN = commands.Unpin(HOLD)


class FixedBackoffContext(StepContext):
    """A context whose backoff is 100 ms plus the attempt number, so that tests can predict it."""

    def draw_backoff_ms(self, attempt: int) -> int:
        return 100 + attempt


def make_context(**changes: Any) -> StepContext:
    """Return a step at `NOW`, with an open session whose lease of 9 s has just started."""
    config = evolve(make_config(), **changes)
    state = make_initial_state(config)
    state.session = Session(SessionPhase.OPEN, 1, SESSION, 9_000, NOW, NOW + 3_000)
    return FixedBackoffContext(state, config, NOW)


def change_session(ctx: StepContext, **changes: Any) -> None:
    ctx.state.session = evolve(ctx.state.session, **changes)


def add_call(ctx: StepContext, op: Any, call: str = "c", **fields: Any) -> CallRecord:
    record = CallRecord(call, op, **{"started": NOW, "deadline": NOW + 10_000, **fields})
    ctx.state.calls[call] = record
    return record


def add_hold(
    ctx: StepContext, hold: HoldId = HOLD, kind: HoldKind = HoldKind.PIN, request: str = ""
) -> HoldId:
    ctx.state.holds[hold] = HoldInfo(kind, request)
    return hold


def add_request(
    ctx: StepContext,
    token: str = "t",
    target: Peer = rpc.DIRECTORY,
    owner: str = BACKGROUND,
    **fields: Any,
) -> Exchange:
    """Add a pending request. By default, it was sent once and waits for its response."""
    defaults = {"message": token, "slot": "ask", "started": NOW, "timer": Timer(NOW + 250, 1, True)}
    exchange = Exchange(token, target, owner=owner, **{**defaults, **fields})
    ctx.state.exchanges[token] = exchange
    if exchange.size:
        ctx.state.flights[target] = ctx.state.flights.get(target, 0) + exchange.size
    if owner != BACKGROUND:
        ctx.state.calls[owner].tokens += (token,)
    return exchange


def add_command(ctx: StepContext, *items: tuple[str, Any], **fields: Any) -> PendingCommand:
    """Add `(owner, body)` pairs under the next sequence number, by default as sent once."""
    state = ctx.state
    pending = PendingCommand(
        state.next_sequence,
        tuple(QueuedCommand(owner, "do", body) for owner, body in items),
        **{"timer": Timer(NOW + 250, 1, True), **fields},
    )
    state.numbers[pending.sequence] = pending
    state.next_sequence += 1
    for owner in pending.owners:
        state.calls[owner].sequence = pending.sequence
    return pending


def open_breaker(ctx: StepContext, target: Peer, until: int = NOW + 200) -> None:
    ctx.state.breakers[ctx.resolve_peer(target)] = Breaker(5, 0, 1, until)


def list_sends(ctx: StepContext) -> list[tuple[Peer, Any]]:
    return [(send.target, send.message) for send in ctx.sends]


def list_replies(ctx: StepContext) -> list[Any]:
    return [reply.message for reply in ctx.replies]


def failed(reason: str, definite: bool = True, **fields: Any) -> Failed:
    """Return a value that equals such a failure, whatever its human-readable detail."""
    return Failed(Refusal(reason, ANY, **fields), definite)


def list_queued_commands(ctx: StepContext) -> list[Any]:
    return [item.body for item in ctx.state.queue]


def make_await(want: str, copy: CopyId = NO_COPY, token: str = "boot.1", **fields: Any) -> Any:
    """Return a long poll for `GROUP`, by default of one full slice."""
    return commands.Await(CLIENT, token, want, GROUP, copy, **{"timeout_ms": 1_000, **fields})


def make_awaited(outcome: str) -> answers.Awaited:
    return answers.Awaited(GROUP, outcome, State.LOCAL, 9, Reason.NONE)
