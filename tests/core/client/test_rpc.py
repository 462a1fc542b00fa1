"""Test the client's pending requests: timers, retries, circuit breakers and flow control."""

from unittest.mock import ANY

import pytest

from pinfold.core import requests
from pinfold.core.client import rpc
from pinfold.core.client.pacing import Breaker, BreakerLimits, TokenBucket, compute_backoff_ms
from pinfold.core.client.rpc import Completion, StepContext
from pinfold.core.client.state import BACKGROUND, Exchange, Timer
from pinfold.core.errors import Refusal
from pinfold.core.limits import THROTTLED
from tests.support.client_harness import CLIENT, DIRECTORY, NODE
from tests.support.client_step import (
    GROUP,
    NOW,
    OTHER_NODE,
    PUT,
    UNPIN,
    add_call,
    add_command,
    add_request,
    list_sends,
    make_context,
    open_breaker,
)

STAT = requests.NodeStat(CLIENT, "t")
DIRECTORIES = ("d0", "d1", "d2")


def test_context_counts_events_and_numbers_tokens() -> None:
    ctx = make_context()
    for name in "aba":
        ctx.count_event(name)
    assert ctx.state.counters == {"a": 2, "b": 1}
    assert [ctx.new_token(), ctx.new_token()] == ["boot.1", "boot.2"]


def test_backoff_uses_configured_bounds_and_advances_seed() -> None:
    base = make_context()
    ctx = StepContext(base.state, base.config, NOW)
    seed = 1
    for attempt in (0, 3, 20):
        seed, pause = compute_backoff_ms(seed, attempt, 20, 2_000)
        assert (ctx.draw_backoff_ms(attempt), ctx.state.random) == (pause, seed)


def test_wakeup_only_moves_alarm_earlier() -> None:
    ctx = make_context()
    for time_ms, alarm in ((50, 50), (60, 50), (49, 49)):
        ctx.schedule_wakeup(time_ms)
        assert ctx.state.alarm == alarm


def test_response_closes_breaker_and_keeps_most_recent_nodes() -> None:
    ctx = make_context(peers_max=2)
    for ctx.now, target in enumerate(("a", "b", "a", "c", rpc.DIRECTORY)):
        open_breaker(ctx, target)
        rpc.record_peer_response(ctx, target)
    assert (list(ctx.state.heard.items()), ctx.state.breakers) == ([("a", 2), ("c", 3)], {})


def test_full_breaker_table_drops_oldest_only_for_new_peer() -> None:
    ctx = make_context(peers_max=2)
    for peer, kept in zip("abbc", ("a", "ab", "ab", "bc"), strict=True):
        rpc.record_peer_failure_in_breaker(ctx, peer)
        assert "".join(ctx.state.breakers) == kept


def test_breaker_is_counted_once_when_it_opens() -> None:
    ctx = make_context(breaker=BreakerLimits(failures=2))
    for ctx.now, opened in ((0, 0), (100, 1), (200, 1), (300, 2)):
        rpc.record_peer_failure_in_breaker(ctx, NODE)
        assert ctx.state.counters.get("breakers_opened", 0) == opened


def test_only_directory_failures_rotate_its_addresses() -> None:
    ctx = make_context(directories=DIRECTORIES)
    for target, index in ((NODE, 0), ("", 1), ("d0", 1), ("d1", 2), ("", 0)):
        rpc.record_peer_failure_in_breaker(ctx, target)
        assert (ctx.state.directory, ctx.resolve_peer(rpc.DIRECTORY)) == (index, f"d{index}")


def test_timeout_counts_failure_and_backs_off() -> None:
    ctx = make_context()
    assert rpc.fire_retry_timer(ctx, Timer(NOW, 2, True), NODE, 30) == (Timer(1_102, 2), False)
    assert ctx.state.breakers == {NODE: Breaker(1, NOW)}


def test_open_breaker_delays_send_and_half_open_allows_probe() -> None:
    ctx = make_context()
    open_breaker(ctx, NODE)
    assert rpc.fire_retry_timer(ctx, Timer(NOW, 2), NODE, 30) == (Timer(1_200, 2), False)
    ctx.now = 1_200
    assert rpc.fire_retry_timer(ctx, Timer(NOW, 2), NODE, 30) == (Timer(1_230, 3, True), True)
    assert (rpc.get_breaker_retry_time(ctx, NODE), rpc.is_breaker_open(ctx, NODE)) == (2_200, False)


def test_only_retries_use_retry_budget() -> None:
    ctx = make_context(retries_per_s=10, retries_burst=1)
    results = [rpc.fire_retry_timer(ctx, Timer(NOW, sends), NODE, 30) for sends in (1, 2, 0)]
    assert results == [
        (Timer(1_030, 2, True), True),
        (Timer(1_100, 2), False),
        (Timer(1_030, 1, True), True),
    ]
    assert (ctx.state.counters, ctx.state.retries_bucket) == ({"retries": 1}, TokenBucket(0, NOW))


@pytest.mark.parametrize(
    ("check", "after_ms", "timer"),
    [
        ("", 0, Timer(1_102, 2)),
        ("", 500, Timer(1_500, 2)),
        (THROTTLED, 0, Timer(1_001, 0)),
        (THROTTLED, 7, Timer(1_007, 0)),
    ],
)
def test_refused_request_is_resent_after_delay(check, after_ms, timer) -> None:
    ctx = make_context()
    calls = [add_call(ctx, PUT, call) for call in "cde"]
    sharers = (("ended", GROUP), ("d", GROUP))
    exchange = add_request(ctx, owner="c", timer=Timer(NOW, 2, True), sharers=sharers)
    refusal = Refusal("Overloaded", check=check, retry_after_ms=after_ms)
    rpc.schedule_request_resend(ctx, exchange, refusal)
    assert (exchange.timer, ctx.state.alarm) == (timer, timer.due)
    put_off = Refusal("RateLimited", check=check, retry_after_ms=after_ms) if check else None
    assert [record.put_off for record in calls] == [put_off, put_off, None]


@pytest.mark.parametrize(
    ("target", "address", "due"), [(NODE, NODE, 2_005), (rpc.DIRECTORY, DIRECTORY, 1_255)]
)
def test_request_is_sent_and_recorded(target, address, due) -> None:
    ctx = make_context()
    sharers = (("d", GROUP),)
    record = add_call(ctx, PUT, tokens=("s",))
    assert rpc.send_request(ctx, "c", "x", target, STAT, give_up_at=9, extra_ms=5, sharers=sharers)
    timer = Timer(due, 1, True)
    assert ctx.state.exchanges == {
        "t": Exchange("t", target, STAT, "c", "x", NOW, timer, 9, 5, 0, sharers)
    }
    assert (list_sends(ctx), record.tokens) == ([(address, STAT)], ("s", "t"))
    assert (ctx.state.alarm, ctx.state.flights) == (due, {})


def test_delayed_request_waits_for_its_timer() -> None:
    ctx = make_context()
    assert rpc.send_request(ctx, BACKGROUND, "x", NODE, STAT, after_ms=40)
    assert ctx.state.exchanges == {"t": Exchange("t", NODE, STAT, "", "x", NOW, Timer(1_040))}
    assert (ctx.sends, ctx.state.alarm) == ([], 1_040)


def test_small_requests_count_as_share_of_window() -> None:
    ctx = make_context(flight_bytes_max=512 * 1_000)
    for size, total, has_space in ((1, 1_000, True), (510_000, 511_000, True), (1, 512_000, False)):
        message = requests.NodeStat(CLIENT, ctx.new_token())
        rpc.send_request(ctx, BACKGROUND, "x", NODE, message, size=size)
        assert (ctx.state.flights, rpc.has_send_window_space(ctx, NODE)) == (
            {NODE: total},
            has_space,
        )
    assert rpc.has_send_window_space(make_context(flight_bytes_max=1), NODE)


@pytest.mark.parametrize(
    ("owner", "target", "fails"), [("c", NODE, True), ("", NODE, False), ("c", "", False)]
)
def test_open_breaker_fails_only_call_request_to_node(owner, target, fails) -> None:
    ctx = make_context()
    add_call(ctx, PUT)
    open_breaker(ctx, target)
    assert rpc.send_request(ctx, owner, "x", target, STAT) is not fails
    refused = Completion("c", "x", Refusal("BreakerOpen", ANY), None, STAT, False, 0, 0, 0)
    assert (list(ctx.completions), ctx.sends) == ([refused] * fails, [])
    assert [each.timer for each in ctx.state.exchanges.values()] == [Timer(1_200)] * (not fails)


@pytest.mark.parametrize(
    ("heard", "size", "age_ms", "keeps_waiting"),
    [
        (1, 1, 9_999, True),
        (1, 1, 10_000, False),
        (0, 1, 0, False),
        (None, 1, 0, False),
        (1, 0, 0, False),
    ],
)
def test_transfer_waits_longer_for_responsive_node(heard, size, age_ms, keeps_waiting) -> None:
    ctx = make_context()
    if heard is not None:
        ctx.state.heard[NODE] = heard
    exchange = add_request(ctx, "t", NODE, size=size, started=NOW - age_ms, timer=Timer(0, 2, True))
    rpc.on_request_timer(ctx, exchange)
    assert exchange.timer == (Timer(2_000, 2, True) if keeps_waiting else Timer(1_102, 2))
    assert (ctx.sends, bool(ctx.state.breakers)) == ([], not keeps_waiting)


@pytest.mark.parametrize(
    ("owner", "target", "timer", "is_open", "result"),
    [
        ("c", NODE, Timer(NOW, 2), False, Timer(2_000, 3, True)),
        ("c", NODE, Timer(NOW, 3), False, "Unreachable"),
        ("c", NODE, Timer(NOW, 3), True, "Unreachable"),
        ("c", NODE, Timer(NOW, 2), True, "BreakerOpen"),
        ("c", NODE, Timer(NOW, 3, True), True, Timer(1_103, 3)),
        ("", NODE, Timer(NOW, 3), False, Timer(2_000, 4, True)),
        ("c", "", Timer(NOW, 3), False, Timer(1_250, 4, True)),
    ],
)
def test_due_request_is_resent_or_fails(owner, target, timer, is_open, result) -> None:
    ctx = make_context()
    add_call(ctx, PUT)
    if is_open:
        open_breaker(ctx, target)
    if not timer.waiting:
        ctx.state.heard[target] = NOW
    exchange = add_request(ctx, "t", target, owner, timer=timer, size=1)
    rpc.on_request_timer(ctx, exchange)
    if isinstance(result, Timer):
        assert (exchange.timer, len(ctx.sends), len(ctx.completions)) == (result, result.waiting, 0)
    else:
        assert list(ctx.completions) == [Completion("c", "ask", Refusal(result, ANY), message="t")]
        assert (ctx.state.exchanges, ctx.sends, exchange.timer) == ({}, [], timer)


@pytest.mark.parametrize(("give_up_at", "kept"), [(0, 1), (NOW, 0), (NOW + 1, 1)])
def test_background_request_is_dropped_at_its_deadline(give_up_at, kept) -> None:
    ctx = make_context()
    rpc.on_request_timer(ctx, add_request(ctx, timer=Timer(NOW), give_up_at=give_up_at))
    assert (len(ctx.state.exchanges), len(ctx.sends)) == (kept, kept)


def test_only_delayed_request_is_rescheduled() -> None:
    ctx = make_context()
    delayed = add_request(ctx, "a", timer=Timer(5_000, 2))
    waiting = add_request(ctx, "b")
    for token in "abc":
        rpc.reschedule_request(ctx, token, 30)
    assert (delayed.timer, waiting.timer) == (Timer(1_030, 2), Timer(1_250, 1, True))


def test_dropped_request_frees_window_and_token() -> None:
    ctx = make_context()
    record = add_call(ctx, PUT)
    first, second = (add_request(ctx, str(size), NODE, "c", size=size) for size in (3, 5))
    rpc.drop_pending_request(ctx, first)
    assert (ctx.state.flights, record.tokens, ctx.unblocked_nodes) == ({NODE: 5}, ("5",), {})
    ctx.state.stalled[NODE] = {"d": None}
    rpc.drop_pending_request(ctx, second)
    assert (ctx.state.flights, record.tokens, ctx.unblocked_nodes) == ({}, (), {NODE: None})


@pytest.mark.parametrize("peer", ["d0", "d1", NODE])
@pytest.mark.parametrize("has_requests", [False, True])
def test_unreachable_peer_ends_only_its_own_waits(peer, has_requests) -> None:
    ctx = make_context(directories=DIRECTORIES)
    waiting = Timer(1_250, 1, True)
    delayed = Timer(5_000, 1)
    backoff = Timer(1_101, 1)
    targets = {"d0": rpc.DIRECTORY, NODE: NODE, OTHER_NODE: OTHER_NODE} if has_requests else {}
    for address, target in targets.items():
        add_request(ctx, f"delayed {address}", target, timer=delayed)
        add_request(ctx, address, target)
    for timer in (delayed, waiting):
        add_command(ctx, ("", UNPIN), timer=timer)
    rpc.on_peer_unreachable(ctx, peer)
    assert [each.timer for each in ctx.state.exchanges.values()] == [
        timer for address in targets for timer in (delayed, backoff if address == peer else waiting)
    ]
    timers = [each.timer for each in ctx.state.numbers.values()]
    assert timers == [delayed, backoff if peer == "d0" else waiting]
    assert (ctx.state.breakers, ctx.state.directory) == ({peer: Breaker(1, NOW)}, peer == "d0")
    assert ctx.state.alarm == (1_101 if peer == "d0" or peer in targets else None)


@pytest.mark.parametrize(("peer", "target", "index"), [("d2", "", 2), (NODE, NODE, 0)])
def test_returned_peer_gets_its_delayed_retries_now(peer, target, index) -> None:
    ctx = make_context(directories=DIRECTORIES)
    for address in (peer, OTHER_NODE):
        open_breaker(ctx, address)
    timers = [Timer(5_000, 2, True), Timer(5_000, 0), Timer(5_000, 2)]
    for number, timer in enumerate(timers):
        add_request(ctx, str(number), target, timer=timer)
    other = add_request(ctx, "other", OTHER_NODE, timer=Timer(5_000, 2))
    rpc.on_peer_returned(ctx, peer)
    expected = [*timers[:2], Timer(NOW, 2), Timer(5_000, 2)]
    assert [each.timer for each in ctx.state.exchanges.values()] == expected
    assert (ctx.state.directory, list(ctx.state.breakers)) == (index, [other.target])
    assert ctx.state.alarm == NOW


@pytest.mark.parametrize(("peer", "due", "alarm"), [(DIRECTORY, NOW, NOW), (NODE, 5_000, None)])
def test_returned_directory_gets_delayed_commands_now(peer, due, alarm) -> None:
    ctx = make_context()
    for waiting in (True, False):
        add_command(ctx, ("", UNPIN), timer=Timer(5_000, 2, waiting))
    rpc.on_peer_returned(ctx, peer)
    timers = [each.timer for each in ctx.state.numbers.values()]
    assert (timers, ctx.state.alarm) == ([Timer(5_000, 2, True), Timer(due, 2)], alarm)
