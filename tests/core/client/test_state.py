"""Test the copy and the audit of the client's state."""

import attrs
import pytest

from pinfold.core.client.pacing import TokenBucket
from pinfold.core.client.state import (
    ClientState,
    Lane,
    LaneId,
    QueuedCommand,
    audit_client_state,
    make_initial_state,
)
from pinfold.core.evolve import evolve
from tests.support.client_harness import NODE, make_config
from tests.support.client_step import (
    HOLD,
    PIN,
    PUT,
    add_call,
    add_command,
    add_hold,
    add_request,
    make_context,
)

LANE = LaneId(NODE, is_write=True)


def make_full_context():
    """Return a consistent state with every kind of wait, and each table at its limit."""
    ctx = make_context(
        window=2, calls_max=4, holds_max=2, routes_max=1, peers_max=2, lost_holds_max=3
    )
    state = ctx.state
    add_command(ctx, ("", PIN))
    add_command(ctx, (add_call(ctx, PUT, "sent").call, PIN))
    state.queue.append(QueuedCommand(add_call(ctx, PUT, "queued", queued=True).call, "do", PIN))
    add_request(ctx, "t", NODE, add_call(ctx, PUT, "asking").call, size=3)
    add_request(ctx, "u", NODE, size=4)
    add_call(ctx, PUT, "seeking", sought=add_request(ctx, "v").token)
    state.stalled[NODE] = {add_call(ctx, PUT, "stalled", stalled=NODE).call: None}
    add_call(ctx, PUT, "paused", sleep_until=9, hold=add_hold(ctx))
    state.routes["a"] = state.left["b"] = 1
    state.lanes[LANE] = Lane(1, 0)
    state.breakers = dict.fromkeys("ab")
    state.lost_holds = (HOLD,) * 3
    return ctx


def test_initial_state_has_full_buckets_and_nothing_else() -> None:
    state = make_initial_state(make_config(calls_burst=2, retries_burst=3))
    assert state == ClientState(1, TokenBucket(2_000), TokenBucket(3_000))
    assert (state.term, state.revision, state.refresh_at, state.has_resumed) == (0, 0, 0, False)
    assert (state.lowest_unanswered_sequence, state.session.id) == (1, 0)


def test_copy_is_equal_and_shares_nothing_mutable() -> None:
    state = make_full_context().state
    state.releases.append(PIN)
    for number, name in enumerate(attrs.fields_dict(ClientState), 100):
        value = getattr(state, name)
        if value is None or isinstance(value, int):
            setattr(state, name, number)
        elif not value:
            setattr(state, name, {name: number} if isinstance(value, dict) else (number,))
    copy = state.copy()
    assert copy == state
    for name in attrs.fields_dict(ClientState):
        if hasattr(getattr(state, name), "clear"):
            assert getattr(copy, name) is not getattr(state, name), name
    for name, key in (("calls", "sent"), ("exchanges", "t"), ("stalled", NODE)):
        assert getattr(copy, name)[key] is not getattr(state, name)[key]
    assert copy.lanes[LANE].queue is not state.lanes[LANE].queue


@pytest.mark.parametrize(
    ("damage", "findings"),
    [
        (lambda state: None, []),
        (lambda state: state.numbers.update({1: state.numbers.pop(1)}), ["out of order"]),
        (lambda state: setattr(state, "next_sequence", 2), ["out of order"]),
        (lambda state: setattr(state, "next_sequence", 4), ["than the window allows"]),
        (lambda state: state.queue.clear(), ["queued: queued is True"]),
        (lambda state: setattr(state.calls["paused"], "sleep_until", 0), ["paused is stuck"]),
        (
            lambda state: setattr(state.calls["sent"], "sequence", 1),
            ["another call's", "number 2 has the wrong owner"],
        ),
        (lambda state: state.exchanges.pop("v"), ["seeking waits for a lost exchange v"]),
        (
            lambda state: state.exchanges.pop("t"),
            ["asking waits for a lost exchange t", "in flight"],
        ),
        (lambda state: state.stalled.clear(), ["stalled waits for capacity"]),
        (lambda state: state.lanes[LANE].queue.append("sent"), ["disagrees"]),
        (lambda state: setattr(state.exchanges["t"], "lane", LANE), ["disagrees"]),
        (lambda state: state.holds.clear(), ["paused uses an unknown hold"]),
        (lambda state: state.flights.update({NODE: 8}), ["in flight"]),
        (lambda state: setattr(state.exchanges["u"], "owner", "sent"), ["u has a wrong owner"]),
    ],
)
def test_audit_reports_each_inconsistency(damage, findings) -> None:
    ctx = make_full_context()
    damage(ctx.state)
    for finding, violation in zip(findings, audit_client_state(ctx.state, ctx.config), strict=True):
        assert finding in violation


def test_audit_reports_each_table_over_its_limit() -> None:
    ctx = make_full_context()
    config = evolve(ctx.config, calls_max=3, routes_max=0, peers_max=1, lost_holds_max=2)
    assert audit_client_state(ctx.state, config) == (
        "6 calls, the limit is 5",
        "1 routes, the limit is 0",
        "1 abandoned groups, the limit is 0",
        "2 breakers, the limit is 1",
        "3 lost holds, the limit is 2",
    )
