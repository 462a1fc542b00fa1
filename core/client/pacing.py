"""How often a client asks: a rate limit, pauses that grow, and a circuit breaker for each peer.

Pure functions on records.
"""

from __future__ import annotations

from attrs import define

from pinfold.core.prng import below


@define
class TokenBucket:
    """`level` thousandths at the instant `at_ms`; it fills up to a burst."""

    level: int
    at_ms: int = 0


def full(burst: int) -> TokenBucket:
    return TokenBucket(burst * 1000)


def level_at(bucket: TokenBucket, now: int, per_s: int, burst: int) -> int:
    """Thousandths of a token at `now`. A clock that seems to go back fills nothing."""
    return min(burst * 1000, bucket.level + max(0, now - bucket.at_ms) * per_s)


def take(bucket: TokenBucket, now: int, per_s: int, burst: int) -> tuple[TokenBucket, int]:
    """Take one token: `(bucket, 0)`; or the bucket as it was and the milliseconds until there is
    one.
    """
    level = level_at(bucket, now, per_s, burst)
    if level >= 1000:
        return TokenBucket(level - 1000, max(now, bucket.at_ms)), 0
    missing = 1000 - level
    return bucket, max(1, -(-missing // per_s)) if per_s > 0 else NEVER_MS


NEVER_MS = 3_600_000
"""The wait that is told where a bucket does not fill at all; a call's deadline always comes
first.
"""


def backoff_ms(seed: int, attempt: int, base_ms: int, max_ms: int) -> tuple[int, int]:
    """`(next seed, pause before repetition `attempt`)`: 1 to min(max, base * 2**attempt) ms.

    Never 0: a zero pause spins.
    """
    bound = min(max_ms, base_ms << min(attempt, 32))
    seed, drawn = below(seed, max(1, bound))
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
    """Time after which an unanswered probe lets another request through."""


@define
class Breaker:
    """`open_until_ms` 0: closed.

    `opened` counts openings since the last answer. `probe_until_ms`: a probe is out.
    """

    failures: int = 0
    failed_at_ms: int = -1
    opened: int = 0
    open_until_ms: int = 0
    probe_until_ms: int = 0


CLOSED = Breaker()


def phase(breaker: Breaker, now: int) -> str:
    """`closed`, `open` or `half-open`."""
    if breaker.open_until_ms == 0:
        return "closed"
    return "open" if now < breaker.open_until_ms else "half-open"


def held_until(breaker: Breaker, now: int) -> int:
    """The instant before which nothing may be sent; 0 when something may be sent now."""
    until = max(breaker.open_until_ms, breaker.probe_until_ms)
    return until if until > now else 0


def sent(breaker: Breaker, now: int, limits: BreakerLimits) -> Breaker:
    """Something has been sent: in `half-open` that is the probe."""
    if breaker.open_until_ms == 0:
        return breaker
    return Breaker(
        breaker.failures,
        breaker.failed_at_ms,
        breaker.opened,
        breaker.open_until_ms,
        now + limits.probe_ms,
    )


def failed(breaker: Breaker, now: int, limits: BreakerLimits) -> Breaker:
    """A time-out or an unreachable peer. Late time-outs of an open breaker change nothing."""
    if now < breaker.open_until_ms:
        return breaker
    if breaker.failed_at_ms >= 0 and now - breaker.failed_at_ms < limits.spacing_ms:
        return breaker
    failures = breaker.failures + 1
    if failures < limits.failures and breaker.opened == 0:
        return Breaker(failures, now)
    pause = min(limits.pause_max_ms, limits.pause_ms << min(breaker.opened, 32))
    return Breaker(failures, now, breaker.opened + 1, now + pause)
