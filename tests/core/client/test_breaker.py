"""Test the state transitions of a peer's circuit breaker."""

from pinfold.core.client.pacing import (
    CLOSED,
    BreakerLimits,
    breaker_blocked_until,
    get_breaker_phase,
    update_breaker_after_failure,
    update_breaker_after_send,
)

LIMITS = BreakerLimits(failures=3, pause_ms=100, pause_max_ms=350, spacing_ms=10, probe_ms=50)


def test_breaker_opens_after_consecutive_failures() -> None:
    breaker = CLOSED
    for now in (100, 200):
        breaker = update_breaker_after_failure(breaker, now, LIMITS)
        assert get_breaker_phase(breaker, now) == "closed"
    breaker = update_breaker_after_failure(breaker, 300, LIMITS)
    assert get_breaker_phase(breaker, 300) == "open"
    assert breaker_blocked_until(breaker, 300) == 400


def test_breaker_counts_simultaneous_failures_once() -> None:
    breaker = CLOSED
    for now in (100, 101, 105, 109):
        breaker = update_breaker_after_failure(breaker, now, LIMITS)
    assert breaker.failures == 1


def test_half_open_breaker_allows_one_probe() -> None:
    breaker = CLOSED
    for now in (100, 200, 300):
        breaker = update_breaker_after_failure(breaker, now, LIMITS)
    assert get_breaker_phase(breaker, 400) == "half-open"
    assert breaker_blocked_until(breaker, 400) == 0
    breaker = update_breaker_after_send(breaker, 400, LIMITS)
    assert breaker_blocked_until(breaker, 401) == 450  # other sends wait for the probe
    assert breaker_blocked_until(breaker, 450) == 0  # a lost probe times out, allowing another


def test_failed_probe_doubles_breaker_pause_up_to_limit() -> None:
    breaker = CLOSED
    for now in (100, 200, 300):
        breaker = update_breaker_after_failure(breaker, now, LIMITS)
    pauses = []
    for _ in range(4):
        now = breaker.open_until_ms
        breaker = update_breaker_after_send(breaker, now, LIMITS)
        breaker = update_breaker_after_failure(breaker, now + 20, LIMITS)
        pauses.append(breaker.open_until_ms - (now + 20))
    assert pauses == [200, 350, 350, 350]


def test_open_breaker_ignores_late_failure() -> None:
    breaker = CLOSED
    for now in (100, 200, 300):
        breaker = update_breaker_after_failure(breaker, now, LIMITS)
    assert update_breaker_after_failure(breaker, 350, LIMITS) == breaker


def test_send_leaves_closed_breaker_unchanged() -> None:
    assert update_breaker_after_send(CLOSED, 5, LIMITS) == CLOSED
