"""Request pacing: a token bucket, exponential backoff and a per-peer circuit breaker.

All functions are pure.
"""

from __future__ import annotations

from attrs import define

from pinfold.core.prng import random_below


@define
class TokenBucket:
    """A token bucket. `level` is its content at time `at_ms`, in thousandths of a token."""

    level: int
    at_ms: int = 0


def make_full_token_bucket(burst: int) -> TokenBucket:
    return TokenBucket(burst * 1000)


def compute_bucket_level(bucket: TokenBucket, now: int, per_s: int, burst: int) -> int:
    """Return the bucket's level at `now`, in thousandths of a token.

    A clock that goes backward adds no tokens.
    """
    return min(burst * 1000, bucket.level + max(0, now - bucket.at_ms) * per_s)


def take_token(bucket: TokenBucket, now: int, per_s: int, burst: int) -> tuple[TokenBucket, int]:
    """Take one token and return `(new bucket, 0)`.

    If the bucket is empty, return it unchanged with the milliseconds until the next token.
    """
    level = compute_bucket_level(bucket, now, per_s, burst)
    if level >= 1000:
        return TokenBucket(level - 1000, max(now, bucket.at_ms)), 0
    missing = 1000 - level
    return bucket, max(1, -(-missing // per_s)) if per_s > 0 else NEVER_MS


NEVER_MS = 3_600_000
"""The wait time reported for a token bucket that never refills.

It is long enough that the waiting call reaches its deadline first.
"""


def compute_backoff_ms(seed: int, attempt: int, base_ms: int, max_ms: int) -> tuple[int, int]:
    """Return the next seed and a random delay before retry number `attempt`.

    The delay is 1 to min(max_ms, base_ms * 2**attempt) ms. It is never 0, which would busy-loop.
    """
    bound = min(max_ms, base_ms << min(attempt, 32))
    seed, drawn = random_below(seed, max(1, bound))
    return seed, drawn + 1


@define(frozen=True)
class BreakerLimits:
    """Configuration of the client's circuit breaker for each peer."""

    failures: int = 5
    """Consecutive failures that open the breaker."""
    pause_ms: int = 200
    """Initial time that the breaker stays open. Doubles each time it reopens."""
    pause_max_ms: int = 3_000
    """Longest time that the breaker stays open."""
    spacing_ms: int = 50
    """Failures closer together than this count once, because concurrent requests time out
    together.
    """
    probe_ms: int = 1_000
    """How long a half-open breaker waits for its trial request before it allows another."""


@define
class Breaker:
    """The circuit breaker of one peer. It is closed if `open_until_ms` is 0.

    `opened` counts how often it has opened since the peer's last response. A probe is in flight
    until `probe_until_ms`.
    """

    failures: int = 0
    failed_at_ms: int = -1
    opened: int = 0
    open_until_ms: int = 0
    probe_until_ms: int = 0


CLOSED = Breaker()


def get_breaker_phase(breaker: Breaker, now: int) -> str:
    """Return the breaker's phase: `closed`, `open` or `half-open`."""
    if breaker.open_until_ms == 0:
        return "closed"
    return "open" if now < breaker.open_until_ms else "half-open"


def breaker_blocked_until(breaker: Breaker, now: int) -> int:
    """Return the time until which the breaker blocks sending, or 0 if sending is allowed now."""
    until = max(breaker.open_until_ms, breaker.probe_until_ms)
    return until if until > now else 0


def update_breaker_after_send(breaker: Breaker, now: int, limits: BreakerLimits) -> Breaker:
    """Return the breaker after a request was sent. When half-open, that request is the probe."""
    if breaker.open_until_ms == 0:
        return breaker
    return Breaker(
        breaker.failures,
        breaker.failed_at_ms,
        breaker.opened,
        breaker.open_until_ms,
        now + limits.probe_ms,
    )


def update_breaker_after_failure(breaker: Breaker, now: int, limits: BreakerLimits) -> Breaker:
    """Return the breaker after a timeout or a transport failure.

    Late timeouts do not affect a breaker that is already open.
    """
    if now < breaker.open_until_ms:
        return breaker
    if breaker.failed_at_ms >= 0 and now - breaker.failed_at_ms < limits.spacing_ms:
        return breaker
    failures = breaker.failures + 1
    if failures < limits.failures and breaker.opened == 0:
        return Breaker(failures, now)
    pause = min(limits.pause_max_ms, limits.pause_ms << min(breaker.opened, 32))
    return Breaker(failures, now, breaker.opened + 1, now + pause)
