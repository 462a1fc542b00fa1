"""Setting a tenant's limits, pacing its puts, and counting its quota."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import effects
from pinfold.core.answers import LimitsSet
from pinfold.core.commands import Create, SetLimits
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy import tenants
from pinfold.core.directory.records import capacity, quotas
from pinfold.core.directory.state import NodeLink
from pinfold.core.ids import GroupId
from pinfold.core.limits import THROTTLED, TenantLimits
from pinfold.core.reports import ReadDemand
from tests.support.bare_directory import NO_ALARM, NOW, add_node, make_context
from tests.support.directory_harness import BLOCK, N1, N2, N3
from tests.support.staged_directory import N4, StagedDirectory, sized_spec, summarize

MS = 1_000_000
G = GroupId(b"g")
INVALID = ("BadRequest", "limits", 0)


def test_limits_are_merged_persisted_and_deleted_when_empty() -> None:
    ctx = make_context()
    ctx.state.pacer.throttled = {"t": 1, "u": 2}
    one = TenantLimits("t", 5)
    both = TenantLimits("t", 5, priority="low")
    bodies = SetLimits("t", 5), SetLimits("t", priority="low"), SetLimits("t", 5)
    assert [tenants.handle_set_limits(ctx, body) for body in bodies] == [
        LimitsSet(one, 51),
        LimitsSet(both, 52),
        LimitsSet(both, 52),
    ]
    assert ctx.state.pacer.throttled == {"t": 1, "u": 2}
    tenants.handle_set_limits(ctx, SetLimits("t", 0, priority=""))
    assert ctx.persist == [(effects.TENANTS, "t", value) for value in (one, both, None)]
    assert (ctx.state.tenants, ctx.state.pacer.throttled) == ({}, {"u": 2})
    assert (ctx.state.evictor.recounting, ctx.state.alarm_at) == (None, NO_ALARM)


@pytest.mark.parametrize(
    ("body", "kept"),
    [(SetLimits("t", 5), "tu"), (SetLimits("t", None, 5), "u"), (SetLimits("*", None, 5), "")],
)
def test_new_write_rate_forgets_reservations(body: SetLimits, kept: str) -> None:
    ctx = make_context()
    ctx.state.pacer.paced = {"t": 1, "u": 1}
    ctx.state.pacer.tickets = {("t", G): 1, ("u", G): 1}
    tenants.handle_set_limits(ctx, body)
    assert ctx.state.pacer.paced == dict.fromkeys(kept, 1)
    assert ctx.state.pacer.tickets == {(name, G): 1 for name in kept}


@pytest.mark.parametrize("change", [{"quota_bytes": BLOCK}, {"records": 1}])
def test_new_quota_starts_a_recount(change: dict[str, int]) -> None:
    ctx = make_context(quotas=(("t", 9),))
    tenants.handle_set_limits(ctx, SetLimits("t", **change))
    assert (ctx.state.evictor.recounting, ctx.state.alarm_at) == (b"", NOW)


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        (SetLimits("t"), SetLimits("")),
        (SetLimits("\ud800t"), SetLimits("\ud800tt")),
        (SetLimits("t", 0), SetLimits("t", -1)),
        (SetLimits("t", 2**60), SetLimits("t", 2**60 + 1)),
        (SetLimits("t", priority="high"), SetLimits("t", priority="top")),
        (SetLimits("t", quota_bytes=BLOCK), SetLimits("t", quota_bytes=BLOCK - 1)),
        (SetLimits("t", quota_bytes=0), SetLimits("t", quota_bytes=1)),
        (SetLimits("t", quota_bytes=BLOCK, records=1), SetLimits("t", records=1)),
    ],
)
def test_limits_are_validated_at_their_bounds(valid: SetLimits, invalid: SetLimits) -> None:
    assert summarize(tenants.handle_set_limits(make_context(name_chars_max=4), valid)) is None
    assert summarize(tenants.handle_set_limits(make_context(name_chars_max=4), invalid)) == INVALID


def test_at_most_256_tenants_have_limits() -> None:
    ctx = make_context()
    ctx.state.tenants = {str(index): TenantLimits(str(index), 1) for index in range(255)}
    answers = [tenants.handle_set_limits(ctx, SetLimits(name, 2)) for name in ("a", "b", "0")]
    assert list(map(summarize, answers)) == [None, INVALID, None]


def make_paced(busy_ms: int | None = None) -> StepContext:
    """Return a step in which a put of one block takes 100 ms of the tenant's bandwidth."""
    ctx = make_context(write_ms=1_000)
    ctx.state.tenants["t"] = TenantLimits("t", write_bytes_per_s=10 * BLOCK)
    if busy_ms is not None:
        ctx.state.pacer.paced["t"] = (NOW + busy_ms) * MS
    return ctx


def put(ctx: StepContext, name: str, tenant: str = "t", **more: Any) -> Any:
    body = Create(sized_spec(name, tenant=tenant), **more)
    return summarize(tenants.check_write_rate_limit(ctx, body))


def test_puts_start_in_order_after_a_burst() -> None:
    ctx = make_paced()
    assert [put(ctx, "a"), put(ctx, "b"), put(ctx, "x", "u")] == [None] * 3
    assert put(ctx, "c") == ("RateLimited", "tenant_limit", 100)
    assert put(ctx, "d", wait=True) == ("RateLimited", "tenant_limit", 200)
    ctx.now += 99
    assert put(ctx, "c") == ("RateLimited", "tenant_limit", 1)
    ctx.now += 1
    assert (put(ctx, "c"), ctx.state.pacer.paced) == (None, {"t": (NOW + 300) * MS})


@pytest.mark.parametrize(
    ("write_ms", "busy_ms", "reserved", "retry_ms"),
    [
        (0, 900, True, 900),
        (0, 901, False, 901),
        (500, 450, True, 450),
        (500, 451, False, 500),
        (500, 700, False, 700),
        (1_000, 901, False, 1_000),
        (1_001, 901, False, 901),
    ],
)
def test_put_that_would_time_out_reserves_nothing(
    write_ms: int, busy_ms: int, reserved: bool, retry_ms: int
) -> None:
    ctx = make_paced(busy_ms)
    assert put(ctx, "a", write_ms=write_ms) == ("RateLimited", "tenant_limit", retry_ms)
    assert list(ctx.state.pacer.tickets.values()) == [NOW + busy_ms] * reserved
    assert ctx.state.pacer.paced == {"t": (NOW + busy_ms + 100 * reserved) * MS}


def test_full_reservation_table_admits_only_puts_that_are_due() -> None:
    ctx = make_paced(0)
    ctx.state.pacer.tickets = dict.fromkeys(range(65_534))
    assert [(put(ctx, name) or (0,))[-1] for name in "abcd"] == [0, 100, 200, 200]
    ctx.now += 200
    assert (put(ctx, "e"), len(ctx.state.pacer.tickets)) == (None, 65_537)


def test_reservations_expire() -> None:
    ctx = make_context()
    ctx.state.pacer.tickets = {("t", G): NOW - 3_000, ("u", G): NOW - 2_999}
    ctx.state.pacer.paced = {"t": (NOW - 100) * MS, "u": (NOW - 100) * MS + 1}
    tenants.expire_write_reservations(ctx)
    assert (list(ctx.state.pacer.tickets), list(ctx.state.pacer.paced)) == ([("u", G)], ["u"])


def test_throttled_requests_count_under_the_limit_that_applies() -> None:
    state = make_paced().state
    tenants.count_throttled_requests(state, "u")
    tenants.count_throttled_requests(state, "t", 0)
    assert state.pacer.throttled == {}
    state.tenants["*"] = TenantLimits("*", 1)
    for tenant, requests in (("u", 2**32 - 1), ("u", 2**32), ("t", 2), ("t", -1)):
        tenants.count_throttled_requests(state, tenant, requests)
    tenants.count_throttled_requests(state, "t")
    assert state.pacer.throttled == {"t": 3, "*": 2**32 - 1}


@pytest.mark.parametrize(
    ("demands", "shares"),
    [
        ((900_000, 100_000, 800_000), (443_750, 100_000, 443_750, 12_500)),
        ((275_000, 1, 300_000), (375_000, 112_500, 400_000, 112_500)),
    ],
)
def test_read_limit_is_shared_max_min_fairly(
    demands: tuple[int, ...], shares: tuple[int, ...]
) -> None:
    """Each of four live nodes gets at least 12,500, and unused bandwidth is split evenly."""
    ctx = make_context()
    for name in (N1, N2, N3, N4, "dead"):
        add_node(ctx, name, alive=name != "dead")
    for name, demand in zip((N1, N2, N3), demands, strict=True):
        ctx.state.membership.links[name] = NodeLink(demands=(ReadDemand("t", demand, 0),))
    assert [
        tenants.compute_node_share_of_read_limits(ctx.state, name) for name in (N1, N2, N3, N4)
    ] == [(("*", 250_000), ("t", share)) for share in shares]


def test_own_quota_precedes_wildcard_and_runtime_precedes_configuration() -> None:
    config = make_context(quotas=(("*", 1), ("a", 2), ("b", 3), ("c", 4))).config
    limits = {
        "*": TenantLimits("*", quota_bytes=5 * BLOCK),
        "a": TenantLimits("a", quota_bytes=7 * BLOCK - 1),
        "b": TenantLimits("b", 1),
    }
    assert [quotas.quota_of(config, name, limits) for name in "abcd"] == [6, 3, 4, 5]
    assert [quotas.quota_of(config, name) for name in "abcd"] == [2, 3, 4, 1]


@pytest.mark.parametrize(
    ("copies_max", "quota", "limit"),
    [
        ((30, 50), 50, 20),
        ((30, 0), 50, 250),
        ((900, 900), 50, 250),
        ((1, 1), 1, 1),
        ((), 3, 3_000),
        ((), 2**60, 2**60),
    ],
)
def test_record_limit_is_the_tenants_share(
    copies_max: tuple[int, ...], quota: int, limit: int
) -> None:
    ctx = make_context(groups_max=1_000, quotas=(("t", quota),))
    for name, count in zip((N1, N2), copies_max, strict=False):
        add_node(ctx, name, copies_max=count)
    assert quotas.record_limit_of(ctx.state, ctx.config, "t") == limit


@pytest.mark.parametrize(
    ("watermark", "slots", "records"), [(1_000, 7, 3), (500, 2, 1), (300, 0, 0)]
)
def test_quota_is_exceeded_by_one_slot_or_record(watermark: int, slots: int, records: int) -> None:
    ctx = make_context()
    state = ctx.state
    state.tenants["t"] = TenantLimits("t", quota_bytes=10 * BLOCK, records=4)
    state.tenant_slots["t"] = 3
    state.tenant_records["t"] = 1
    assert [
        quotas.exceeds_quota(state, ctx.config, "t", *extra, watermark)
        for extra in ((slots, records), (slots + 1, records), (slots, records + 1))
    ] == [False, True, True]


def test_recount_takes_two_batches_per_tick_and_then_requests_eviction() -> None:
    d = StagedDirectory(housekeeping_items=1)
    d.fill("abc", slots=2)
    order = sorted(d.ids.values())
    ctx = d.context()
    state = d.state
    state.tenants["t"] = TenantLimits("t", quota_bytes=6 * BLOCK)
    state.evictor.recounting = GroupId(b"")
    for count, after, pressure in ((2, order[1], {}), (3, order[2], {}), (3, None, {"t": 0})):
        quotas.recount_quota_usage_of_next_groups(ctx, state.evictor.recounting)
        assert (state.evictor.recounting, state.evictor.quota_pressure) == (after, pressure)
        assert (state.tenant_slots, state.tenant_records) == ({"t": 2 * count}, {"t": count})
        assert list(state.ranking.unranked) == order[:count]
    assert state.alarm_at == NOW


@pytest.mark.parametrize(("quota", "pressure"), [(3, {"t": 0}), (4, {})])
def test_only_growth_above_the_watermark_requests_eviction(quota: int, pressure: Any) -> None:
    d = StagedDirectory(high=500)
    a = d.add("a", slots=2)
    ctx = d.context(quotas=(("t", quota),))
    quotas.update_quota_usage(ctx, d.get_group("a"))
    assert (d.state.evictor.quota_pressure, d.state.charged) == ({}, {a: (2, 1)})
    quotas.recount_all_quota_usage(d.state, d.config)
    assert d.state.evictor.quota_pressure == pressure


@pytest.mark.parametrize(
    ("slots", "refusal", "pressure"),
    [
        (3, None, 4),
        (4, ("NoSpace", "quota", 20), 4),
        (8, ("NoSpace", "quota", 20), 8),
        (9, ("TooLarge", "quota", 0), 4),
    ],
)
def test_copy_over_quota_is_refused(slots: int, refusal: Any, pressure: int) -> None:
    ctx = make_context(quotas=(("t", 10),), high=800)
    ctx.state.tenant_slots["t"] = 7
    ctx.state.evictor.quota_pressure["t"] = 4
    assert summarize(capacity.check_quota(ctx, sized_spec("a", slots))) == refusal
    assert ctx.state.evictor.quota_pressure == {"t": pressure}
    assert ctx.state.alarm_at == (NOW if slots in (4, 8) else NO_ALARM)


@pytest.mark.parametrize(("for_put", "reason"), [(False, "RateLimited"), (True, "NoSpace")])
def test_throttled_replica_of_a_put_is_refused_like_the_put(for_put: bool, reason: str) -> None:
    refusal = tenants.admit_transfer(make_paced(500), sized_spec("a"), for_put=for_put)
    assert summarize(refusal) == (reason, THROTTLED, 500)
