"""Starts a client's gets, and answers their requests."""

from typing import Any

from pinfold.core import answers, commands
from pinfold.core.client import get, routes
from pinfold.core.client.calls import GetGroup
from pinfold.core.client.rpc import Completion, drop_pending_request
from pinfold.core.client.state import Degradation
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from tests.support.client_harness import ClientHarness, make_blocks, make_put_op, make_route
from tests.support.client_step import GROUP, PUT, add_call

STORED = make_put_op("g", blocks=3)
STORED_GROUP = STORED.spec.group

GET = GetGroup(GROUP)
PINNING = GetGroup(GROUP, keep_pin=True)
STORE_ROUTE = make_route(PUT, address="")
CORRUPT = Refusal("Corrupt", "first")
LOCAL_ONLY = {"degradation": Degradation.LOCAL_ONLY}


def start_get_and_answer_lookup(op: GetGroup | None = None, **changes: Any) -> ClientHarness:
    """Start a get, and answer its route lookup."""
    harness = ClientHarness(**changes)
    harness.call("x", op or GetGroup(STORED_GROUP))
    harness.answer_locate(STORED)
    return harness


def start_get_that_pins_group(
    op: GetGroup | None = None, **changes: Any
) -> tuple[ClientHarness, commands.Command]:
    """Start a get that pins the group, and return the harness and the `Pin` command."""
    harness = ClientHarness(**changes)
    harness.call("x", op or GetGroup(STORED_GROUP, keep_pin=True))
    harness.open_session()
    return harness, harness.take_command(commands.Pin)


def expect_unpin(harness: ClientHarness) -> None:
    """Answer the `Unpin` that the client must have sent, and assert that no hold remains."""
    unpin = harness.take_command(commands.Unpin)
    harness.answer_command(unpin, answers.Released(STORED_GROUP, unpin.body.hold, 7))
    assert not harness.client.state.holds
    assert not harness.client.state.releases


def start(ctx, op, route=None, near="", **fields):
    """Start a get, with `route` cached from a lookup near the node `near`."""
    if route is not None:
        routes.cache_route(ctx, route, near, 1, 1)
    record = add_call(ctx, op, **fields)
    get.start_get(ctx, record)
    return record


def complete(ctx, record, answer, **fields) -> None:
    get.on_completion(ctx, record, Completion("c", record.step, answer, **fields))


def answer_read(ctx, token="boot.1", put=PUT, **changes) -> None:
    exchange = ctx.state.exchanges[token]
    drop_pending_request(ctx, exchange)
    blocks = evolve(make_blocks(exchange.message, put), **changes)
    completion = Completion("c", exchange.slot, blocks, message=exchange.message)
    get.on_completion(ctx, ctx.state.calls["c"], completion)
