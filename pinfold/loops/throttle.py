"""A token bucket with a queue for each tenant, and the directory's request limit on top of it.

A request waits for less than a client's retry interval. It is then refused with a retry delay, but
keeps its position in the queue. A throttling server therefore never looks unresponsive, and a
request that its client has abandoned costs the tenant nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final

from attrs import define, field

from pinfold.core import commands as c
from pinfold.core.directory.state import DirectoryState
from pinfold.core.errors import Refusal
from pinfold.core.ids import Peer
from pinfold.core.limits import OTHERS, THROTTLED, WHOLE, TenantLimits, limits_of

SECOND: Final = 1_000 * WHOLE
"""The cost of using a tenant's whole limit for one second.

Costs are in nanoseconds at the whole limit, so a bucket gains its share (a part of `WHOLE`) each
millisecond.
"""
BURST: Final = SECOND // 4
QUEUE_MAX: Final = 16_384
SWEEP_MS: Final = 25
RETURN_MS: Final = 1_000
PLACE_MS: Final = 3_000


@define
class _Bucket:
    limits: TenantLimits
    at_ms: int
    credit: int = BURST
    queue: dict[tuple[Peer, Any], tuple[Any, int, int]] = field(factory=dict)
    """Queued `(message, arrival time, cost)`, in order of first arrival.

    The message is None after a refusal, while the entry reserves its position for the retry.
    """


class Throttle:
    """Per-tenant token buckets, each with a queue of delayed requests.

    `cost` prices a message under its tenant's limits, and `refuse` sends a refusal for it.
    """

    def __init__(
        self,
        hold_ms: int,
        cost: Callable[[TenantLimits, Any], int],
        refuse: Callable[[Peer, Any, Refusal], None],
    ):
        self.buckets: dict[str, _Bucket] = {}
        self.shares: dict[str, int] = {}
        self.spent: Counter[str] = Counter()
        self.delayed: Counter[str] = Counter()
        self.due_ms: int | None = None
        self._hold_ms = hold_ms
        self._cost = cost
        self._refuse = refuse
        self._sweep_ms = 0

    def admits(
        self, tenant: str, limits: TenantLimits, source: Peer, message: Any, now: int
    ) -> bool:
        """Return True if the message may be served now.

        Otherwise it has been queued for `release_ready`, or refused.
        """
        bucket = self.buckets.setdefault(tenant, _Bucket(limits, now))
        if bucket.limits != limits:
            bucket.limits, bucket.credit = limits, max(0, bucket.credit)
        self._refill(tenant, bucket, now)
        if bucket.credit > 0 and not bucket.queue:
            self._spend(tenant, bucket, message)
            return True
        key = (
            source,
            (message.session, message.sequence) if type(message) is c.Command else message.token,
        )
        self.delayed[tenant] += key not in bucket.queue
        if key in bucket.queue or len(bucket.queue) < QUEUE_MAX:
            bucket.queue[key] = message, now, self._cost(limits, message)
        else:
            self._send_away(tenant, source, message, RETURN_MS)
        return False

    def released(self, now: int) -> Iterator[tuple[Peer, Any]]:
        """Yield the queued messages that may be served now, and update `next_wakeup_ms`."""
        if sweeps := now >= self._sweep_ms:
            self._sweep_ms = now + SWEEP_MS
        self.due_ms = None
        for tenant, bucket in [each for each in self.buckets.items() if sweeps or each[1].queue]:
            share = self._refill(tenant, bucket, now)
            for key, (message, _, _) in list(bucket.queue.items()) if bucket.credit > 0 else ():
                if message is not None:
                    del bucket.queue[key]
                    self._spend(tenant, bucket, message)
                    yield key[0], message
                    if bucket.credit <= 0:
                        break
            if sweeps:
                self._sweep(tenant, bucket, share, now)
            if bucket.queue:
                due = now + 1 + -bucket.credit // share if bucket.credit <= 0 else self._sweep_ms
                self.due_ms = min(due, self.due_ms or self._sweep_ms)
            elif bucket.credit == BURST:
                del self.buckets[tenant]

    def _refill(self, tenant: str, bucket: _Bucket, now: int) -> int:
        """Add the credit earned since the last refill, and return the tenant's share."""
        share = max(1, self.shares.get(tenant, self.shares.get(OTHERS, WHOLE)))
        bucket.credit, bucket.at_ms = min(BURST, bucket.credit + (now - bucket.at_ms) * share), now
        return share

    def _spend(self, tenant: str, bucket: _Bucket, message: Any) -> None:
        cost = self._cost(bucket.limits, message)
        bucket.credit -= cost
        self.spent[tenant] += cost

    def _sweep(self, tenant: str, bucket: _Bucket, share: int, now: int) -> None:
        """Refuse the requests that have waited too long, and remove expired queue positions."""
        ahead = max(0, -bucket.credit)
        for key, (message, since, cost) in list(bucket.queue.items()):
            if message is not None and now - since >= self._hold_ms:
                bucket.queue[key] = None, now, cost
                self._send_away(tenant, key[0], message, min(RETURN_MS, ahead // share // 2))
            elif now - since >= PLACE_MS:
                del bucket.queue[key]
            ahead += cost if now - since <= RETURN_MS else 0

    def _send_away(self, tenant: str, source: Peer, message: Any, after_ms: int) -> None:
        detail = f"tenant {tenant!r} is at its limit (`pinfold limits`)"
        self._refuse(
            source, message, Refusal("Overloaded", detail, check=THROTTLED, retry_after_ms=after_ms)
        )


def _items(message: Any) -> tuple[Any, ...]:
    body = message.body if type(message) is c.Command else message
    return body.items if type(body) is c.Batch else (body,)


def tenant_named(state: DirectoryState, message: Any) -> str:
    """Infer the tenant of a request from a caller that has no tenant key.

    Return the first tenant with a request limit whose group the request stores, holds or looks up,
    or "" if there is none.
    """
    for item in _items(message):
        ids = (
            item.groups[:1]
            if type(item) in (c.Locate, c.PinPrefix)
            else [item.group]
            if type(item) in (c.Pin, c.Ref)
            else ()
        )
        for spec in (
            [item.spec]
            if type(item) is c.Create
            else [state.groups[one].spec for one in ids if one in state.groups]
        ):
            if limits_of(state.tenants, spec.key.tenant).requests_per_s:
                return spec.key.tenant
    return ""


def request_cost(state: DirectoryState, limits: TenantLimits, message: Any) -> int:
    """Return a request's cost, which counts each item of a batch.

    A duplicate or early command is not applied, so it is free.
    """
    if type(message) is c.Command:
        deferred = state.deferred.get(message.session)
        last = (
            deferred.commands[-1].sequence
            if deferred
            else state.progress.get(message.session, (0, 0))[0]
        )
        if message.sequence <= last or (message.sequence > last + 1 and not deferred):
            return 0
    return len(_items(message)) * SECOND // limits.requests_per_s
