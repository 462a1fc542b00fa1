"""Test the state transitions of a peer's circuit breaker."""

import pytest

from pinfold.core.client.pacing import (
    CLOSED,
    Breaker,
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


@pytest.mark.parametrize(
    ("before", "now", "after"),
    [
        (CLOSED, 0, Breaker(1, 0, 0, 0, 0)),
        (Breaker(1, 0), 9, Breaker(1, 0)),
        (Breaker(1, 0), 10, Breaker(2, 10)),
        (Breaker(2, 10), 20, Breaker(3, 20, 1, 120)),
        (Breaker(3, 20, 1, 120), 119, Breaker(3, 20, 1, 120)),
        (Breaker(3, 20, 1, 120, 170), 120, Breaker(4, 120, 2, 320)),
        (Breaker(1, 20, 1, 120), 120, Breaker(2, 120, 2, 320)),
    ],
)
def test_failure_moves_breaker_to_next_state(before, now, after) -> None:
    assert update_breaker_after_failure(before, now, LIMITS) == after


def test_probe_changes_only_probe_deadline() -> None:
    probing = update_breaker_after_send(Breaker(3, 20, 1, 120), 130, LIMITS)
    assert probing == Breaker(3, 20, 1, 120, 180)
