"""Test the seeded random numbers, the backoff and the token bucket."""

import pytest

from pinfold.core.client import pacing
from pinfold.core.prng import random_below


def test_random_below_covers_exactly_its_range() -> None:
    seed = 0
    found = set()
    for _ in range(1_000):
        seed, value = random_below(seed, 7)
        found.add(value)
    assert sorted(found) == list(range(7))


def test_backoff_is_positive_and_grows_up_to_cap() -> None:
    longest = []
    for attempt in range(12):
        seed = 3
        pauses = []
        for _ in range(500):
            seed, pause = pacing.compute_backoff_ms(seed, attempt, 20, 2_000)
            pauses.append(pause)
        assert 1 <= min(pauses) <= 1 + (20 << attempt) // 50  # full jitter includes short pauses
        longest.append(max(pauses))
    assert all(pause <= min(2_000, 20 << attempt) for attempt, pause in enumerate(longest))
    assert longest[7:] > [1_900] * 5


def test_backoff_is_capped_for_huge_attempt_count() -> None:
    assert pacing.compute_backoff_ms(1, 10**9, 20, 2_000)[1] <= 2_000


def test_token_bucket_allows_burst_then_steady_rate() -> None:
    bucket = pacing.make_full_token_bucket(3)
    for _ in range(3):
        bucket, wait = pacing.take_token(bucket, 0, 10, 3)
        assert wait == 0
    same, wait = pacing.take_token(bucket, 0, 10, 3)
    assert (same, wait) == (bucket, 100)
    bucket, wait = pacing.take_token(bucket, 100, 10, 3)
    assert wait == 0


def test_token_bucket_never_exceeds_burst() -> None:
    assert pacing.compute_bucket_level(pacing.make_full_token_bucket(3), 10**9, 10, 3) == 3_000


def test_zero_rate_token_bucket_waits_forever() -> None:
    _, wait = pacing.take_token(pacing.TokenBucket(0), 0, 0, 3)
    assert wait == pacing.NEVER_MS


def test_token_bucket_ignores_clock_going_backward() -> None:
    bucket = pacing.TokenBucket(500, 1_000)
    assert pacing.compute_bucket_level(bucket, 0, 10, 3) == 500


@pytest.mark.parametrize(
    ("level", "per_s", "expected"),
    [
        (1_000, 1, (pacing.TokenBucket(0, 50), 0)),
        (999, 1, (pacing.TokenBucket(999, 50), 1)),
        (0, 1, (pacing.TokenBucket(0, 50), 1_000)),
        (0, 3, (pacing.TokenBucket(0, 50), 334)),
        (0, 5_000, (pacing.TokenBucket(0, 50), 1)),
        (0, 0, (pacing.TokenBucket(0, 50), 3_600_000)),
    ],
)
@pytest.mark.parametrize("now", [40, 50])
def test_token_wait_is_rounded_up(level, per_s, expected, now) -> None:
    assert pacing.take_token(pacing.TokenBucket(level, 50), now, per_s, 3) == expected


def test_token_bucket_refills_from_its_last_use() -> None:
    assert pacing.make_full_token_bucket(3) == pacing.TokenBucket(3_000, 0)
    bucket = pacing.TokenBucket(500, 50)
    assert pacing.take_token(bucket, 150, 7, 3) == (pacing.TokenBucket(200, 150), 0)


@pytest.mark.parametrize(
    ("attempt", "base_ms", "max_ms", "bound"),
    [(0, 20, 99, 20), (2, 20, 99, 80), (3, 20, 99, 99), (0, 0, 9, 1), (40, 1, 2**40, 2**32)],
)
def test_backoff_is_uniform_from_one_to_bound(attempt, base_ms, max_ms, bound) -> None:
    for seed in range(8):
        next_seed, drawn = random_below(seed, bound)
        assert pacing.compute_backoff_ms(seed, attempt, base_ms, max_ms) == (next_seed, drawn + 1)
