"""Per-tenant rate limiting with token buckets, and the cost of a request to the directory.

A request over the limit is queued, for less time than a client waits before it retries. It is then
refused with a retry delay, and its position in the queue is kept for the retry. A throttling server
therefore never looks unresponsive, and a request that its client has abandoned costs the tenant
nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from attrs import define, field

from pinfold.core import commands
from pinfold.core.directory.records import members
from pinfold.core.directory.state import DirectoryState
from pinfold.core.errors import Refusal
from pinfold.core.ids import Peer
from pinfold.core.limits import OTHERS, THROTTLED, WHOLE, TenantLimits, limits_of

SECOND: Final = 1_000 * WHOLE
"""The number of tokens that a tenant earns in one second at its full rate limit.

One token is one nanosecond's worth of the limit. A server may get only a share of the limit,
expressed in millionths, so its bucket gains that many tokens per millisecond.
"""
BURST: Final = SECOND // 4
QUEUE_MAX: Final = 16_384
SWEEP_MS: Final = 25
RETRY_AFTER_MS_MAX: Final = 1_000
POSITION_KEPT_MS: Final = 3_000


@define
class _TokenBucket:
    limits: TenantLimits
    refilled_ms: int
    credit: int = BURST
    queue: dict[tuple[Peer, Any], tuple[Any, int, int]] = field(factory=dict)
    """The delayed requests as `(message, arrival time, cost)`, in order of first arrival.

    After a request is refused, its entry stays with a message of None, to keep the position in the
    queue for the client's retry.
    """


class Throttle:
    """Per-tenant token buckets, each with a queue of delayed requests.

    `cost` prices a message under its tenant's limits, and `refuse` sends a refusal for it.
    """

    def __init__(
        self,
        wait_ms: int,
        cost: Callable[[TenantLimits, Any], int],
        refuse: Callable[[Peer, Any, Refusal], None],
    ):
        self.buckets: dict[str, _TokenBucket] = {}
        self.shares: dict[str, int] = {}
        self.spent: Counter[str] = Counter()
        self.delayed: Counter[str] = Counter()
        self.next_wakeup_ms: int | None = None
        self.wait_ms = wait_ms
        self._cost = cost
        self._refuse = refuse
        self._sweep_ms = 0

    def try_admit_request(
        self, tenant: str, limits: TenantLimits, source: Peer, message: Any, now: int
    ) -> bool:
        """Return True if the message may be served now.

        Otherwise it has been queued for `take_admitted_requests`, or refused.
        """
        bucket = self.buckets.setdefault(tenant, _TokenBucket(limits, now))
        if bucket.limits != limits:
            bucket.limits = limits
            bucket.credit = max(0, bucket.credit)
        self._refill_bucket(tenant, bucket, now)
        if bucket.credit > 0 and not bucket.queue:
            self._charge_request(tenant, bucket, message)
            return True
        key = (
            source,
            (message.session, message.sequence)
            if type(message) is commands.Command
            else message.token,
        )
        self.delayed[tenant] += key not in bucket.queue
        if key in bucket.queue or len(bucket.queue) < QUEUE_MAX:
            bucket.queue[key] = message, now, self._cost(limits, message)
        else:
            self._refuse_throttled(tenant, source, message, RETRY_AFTER_MS_MAX)
        return False

    def take_admitted_requests(self, now: int) -> Iterator[tuple[Peer, Any]]:
        """Yield the queued messages that may be served now, and update `next_wakeup_ms`."""
        if is_sweep_due := now >= self._sweep_ms:
            self._sweep_ms = now + SWEEP_MS
        self.next_wakeup_ms = None
        for tenant, bucket in [
            each for each in self.buckets.items() if is_sweep_due or each[1].queue
        ]:
            share = self._refill_bucket(tenant, bucket, now)
            if bucket.credit > 0:
                for key, (message, _, _) in list(bucket.queue.items()):
                    if message is not None:
                        del bucket.queue[key]
                        self._charge_request(tenant, bucket, message)
                        yield key[0], message
                        if bucket.credit <= 0:
                            break
            if is_sweep_due:
                self._expire_queued_requests(tenant, bucket, share, now)
            if bucket.queue:
                due = now + 1 + -bucket.credit // share if bucket.credit <= 0 else self._sweep_ms
                self.next_wakeup_ms = min(due, self.next_wakeup_ms or self._sweep_ms)
            elif bucket.credit == BURST:
                del self.buckets[tenant]

    def iter_queued_requests(self) -> Iterator[tuple[Peer, Any]]:
        for bucket in self.buckets.values():
            for (source, _), (message, _, _) in bucket.queue.items():
                if message is not None:
                    yield source, message

    def cancel_requests(self, requests: Collection[tuple[Peer, str]]) -> None:
        """Remove the queued requests with these sources and tokens."""
        for bucket in self.buckets.values():
            for key in bucket.queue.keys() & requests:
                del bucket.queue[key]

    def _refill_bucket(self, tenant: str, bucket: _TokenBucket, now: int) -> int:
        """Add the credit earned since the last refill, and return the tenant's share."""
        share = max(1, self.shares.get(tenant, self.shares.get(OTHERS, WHOLE)))
        bucket.credit = min(BURST, bucket.credit + (now - bucket.refilled_ms) * share)
        bucket.refilled_ms = now
        return share

    def _charge_request(self, tenant: str, bucket: _TokenBucket, message: Any) -> None:
        cost = self._cost(bucket.limits, message)
        bucket.credit -= cost
        self.spent[tenant] += cost

    def _expire_queued_requests(
        self, tenant: str, bucket: _TokenBucket, share: int, now: int
    ) -> None:
        """Refuse the requests that have waited too long, and remove expired queue positions."""
        cost_ahead = max(0, -bucket.credit)
        for key, (message, arrived_ms, cost) in list(bucket.queue.items()):
            if message is not None and now - arrived_ms >= self.wait_ms:
                bucket.queue[key] = None, now, cost
                self._refuse_throttled(
                    tenant, key[0], message, min(RETRY_AFTER_MS_MAX, cost_ahead // share // 2)
                )
            elif now - arrived_ms >= POSITION_KEPT_MS:
                del bucket.queue[key]
            cost_ahead += cost if now - arrived_ms <= RETRY_AFTER_MS_MAX else 0

    def _refuse_throttled(
        self, tenant: str, source: Peer, message: Any, retry_after_ms: int
    ) -> None:
        detail = f"tenant {tenant!r} is at its limit"
        self._refuse(
            source,
            message,
            Refusal("Overloaded", detail, check=THROTTLED, retry_after_ms=retry_after_ms),
        )


def list_request_items(message: Any) -> tuple[Any, ...]:
    body = message.body if type(message) is commands.Command else message
    return body.items if type(body) is commands.Batch else (body,)


def infer_tenant(state: DirectoryState, message: Any) -> str:
    """Infer the tenant of a request from a caller that has no tenant key.

    Return the first tenant with a request limit whose group the request stores, holds or looks up,
    or "" if there is none.
    """
    for item in list_request_items(message):
        ids = (
            item.groups[:1]
            if type(item) in (commands.Locate, commands.PinPrefix)
            else [item.group]
            if type(item) in (commands.Pin, commands.Ref)
            else ()
        )
        for spec in (
            [item.spec]
            if type(item) is commands.Create
            else [
                state.groups[group_id].spec
                for chunk in ids
                for group_id in members.list_groups_with_chunk(state, chunk)
            ]
        ):
            if limits_of(state.tenants, spec.key.tenant).requests_per_s:
                return spec.key.tenant
    return ""


def compute_request_cost(state: DirectoryState, limits: TenantLimits, message: Any) -> int:
    """Return a request's cost in rate limit tokens, counting each item of a batch.

    A duplicate command, or one that arrives ahead of its sequence order, costs nothing because it
    is not applied.
    """
    if type(message) is commands.Command:
        deferred = state.admission.deferred.get(message.session)
        last = (
            deferred.commands[-1].sequence
            if deferred
            else state.progress.get(message.session, (0, 0))[0]
        )
        if message.sequence <= last or (message.sequence > last + 1 and not deferred):
            return 0
    return len(list_request_items(message)) * SECOND // limits.requests_per_s
