"""Property tests of the core's pure functions, with random and symbolic examples.

Random examples always run; symbolic ones run on demand (`make find`). The symbolic backend runs a
property on symbolic values and asks a solver for inputs that take other paths, so it finds failures
that only one input in a million triggers. It stops after a fixed number of paths, so it is not a
proof (see proofs/). The last test shows that it finds a bug that as many random examples miss.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
from attrs import evolve
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from pinfold.core.client import pacing
from pinfold.core.commands import Move
from pinfold.core.directory.policy import policies
from pinfold.core.directory.records import transitions
from pinfold.core.directory.records.table import TABLE
from pinfold.core.directory.state import Copy, Group
from pinfold.core.ids import (
    CopyId,
    GroupId,
    NodeName,
    Role,
    State,
    Tier,
    session_id,
)
from pinfold.core.node import allocator
from pinfold.core.plain import PlainError, pack, unpack
from pinfold.core.reports import Condition, InventoryEntry
from tests.support.node_harness import make_spec, slot_numbers
from tests.support.placement import place_copy

PATHS = 60
"""The number of symbolic examples per property."""

MS = st.integers(0, 2**40)
SMALL = st.integers(0, 1_000)
BURST = st.integers(1, 100_000)
SPEC = make_spec("A", 1)

Property = Callable[..., None]
STRATEGIES: dict[Property, dict[str, st.SearchStrategy[Any]]] = {}
"""The Hypothesis strategies for each property's arguments."""


def register_property_with_strategies(
    **strategies: st.SearchStrategy[Any],
) -> Callable[[Property], Property]:
    """Return a decorator that registers a property with the strategies for its arguments."""

    def register_property(prop: Property) -> Property:
        STRATEGIES[prop] = strategies
        return prop

    return register_property


@register_property_with_strategies(
    level=st.integers(0, 10**8), at=MS, now=MS, later=MS, per_s=st.integers(0, 10**6), burst=BURST
)
def check_token_bucket_is_monotonic_and_bounded(
    level: int, at: int, now: int, later: int, per_s: int, burst: int
) -> None:
    assume(level <= burst * 1000 and now <= later)
    bucket = pacing.TokenBucket(level, at)
    full_now = pacing.compute_bucket_level(bucket, now, per_s, burst)
    full_later = pacing.compute_bucket_level(bucket, later, per_s, burst)
    assert level <= full_now <= full_later <= burst * 1000


@register_property_with_strategies(
    level=st.integers(0, 10**8), at=MS, now=MS, per_s=st.integers(1, 10**6), burst=BURST
)
def check_token_bucket_wait_time_is_exact(
    level: int, at: int, now: int, per_s: int, burst: int
) -> None:
    assume(level <= burst * 1000 and at <= now)
    bucket, wait = pacing.take_token(pacing.TokenBucket(level, at), now, per_s, burst)
    if wait == 0:
        assert 0 <= bucket.level <= burst * 1000 - 1000
    else:
        assert bucket == pacing.TokenBucket(level, at)
        assert (
            pacing.compute_bucket_level(bucket, now + wait, per_s, burst)
            >= 1000
            > pacing.compute_bucket_level(bucket, now + wait - 1, per_s, burst)
        )


@register_property_with_strategies(
    seed=st.integers(0, 2**64 - 1),
    attempt=SMALL,
    base=st.integers(0, 10_000),
    most=st.integers(0, 100_000),
)
def check_backoff_is_within_bounds(seed: int, attempt: int, base: int, most: int) -> None:
    _, pause = pacing.compute_backoff_ms(seed, attempt, base, most)
    assert 1 <= pause <= max(1, most)
    assert pause <= max(1, base * 2 ** min(attempt, 32))


@register_property_with_strategies(
    used=SMALL, capacity=SMALL, needed=SMALL, low=st.integers(0, 1000), high=st.integers(0, 1000)
)
def check_eviction_frees_enough_but_no_more(
    used: int, capacity: int, needed: int, low: int, high: int
) -> None:
    assume(low <= high and used <= capacity)
    freed = policies.slots_to_free(used, capacity, needed, policies.Watermarks(high, low))
    left = used - freed
    assert 0 <= left <= used
    if freed:
        assert left + needed <= capacity or needed > capacity
        assert left * 1000 <= low * capacity or left + needed == capacity
    else:
        assert used * 1000 <= high * capacity or left <= low * capacity // 1000
        assert used + needed <= capacity or needed > capacity


@register_property_with_strategies(size=SMALL, accessed=MS, now=MS, later=MS, priority=SMALL)
def check_eviction_score_follows_age_and_priority(
    size: int, accessed: int, now: int, later: int, priority: int
) -> None:
    assume(now <= later)
    candidate = policies.Candidate(GroupId(b"g"), size, 0, accessed, priority=priority)
    weights = policies.Weights()
    score = policies.eviction_score(candidate, now, weights)
    assert score <= policies.eviction_score(candidate, later, weights)
    assert score > policies.eviction_score(evolve(candidate, priority=priority + 1), now, weights)


@register_property_with_strategies(
    sizes=st.lists(st.integers(1, 9), min_size=1, max_size=3),
    touched=st.permutations([0, 1, 2]),
    need=st.integers(-1, 40),
)
def check_lru_evicts_fewest_oldest_groups(
    sizes: list[int], touched: Sequence[int], need: int
) -> None:
    candidates = [
        policies.Candidate(GroupId(bytes([i])), size, touched[i]) for i, size in enumerate(sizes)
    ]
    victims = policies.pick_victims(
        candidates, need, policies.score_by_recency, policies.Weights(), 0
    )
    order = [
        candidate.group
        for candidate in sorted(candidates, key=lambda candidate: candidate.last_touch)
    ]
    assert victims == order[: len(victims)]
    freed = [sizes[group[0]] for group in victims]
    assert sum(freed) >= need or len(victims) == len(sizes)
    assert not freed or sum(freed[:-1]) < need


@register_property_with_strategies(
    used=st.tuples(SMALL, SMALL, SMALL),
    capacity=st.tuples(SMALL, SMALL, SMALL),
    need=SMALL,
    number=MS,
)
def check_placement_finds_a_node_with_space(
    used: tuple[int, ...], capacity: tuple[int, ...], need: int, number: int
) -> None:
    views = [policies.CandidateNode(NodeName(f"n{i}"), capacity[i], used[i]) for i in range(3)]
    with_space = {f"n{i}" for i in range(3) if used[i] + need <= capacity[i]}
    for policy in policies.PLACEMENTS.values():
        chosen = place_copy(views, need, policy, NodeName("n1"), number)
        assert (chosen in with_space) if with_space else chosen is None
        assert chosen == "n1" or "n1" not in with_space


@register_property_with_strategies(
    capacity=st.integers(0, 70), first=st.integers(0, 70), second=st.integers(0, 70)
)
def check_slots_are_allocated_once_and_released(capacity: int, first: int, second: int) -> None:
    slots = allocator.make_slot_pool(capacity)
    first_allocation = allocator.allocate_slots(slots, first)
    assert (first_allocation is None) == (first > capacity)
    if first_allocation is None:
        return
    second_allocation = allocator.allocate_slots(first_allocation[0], second)
    assert (second_allocation is None) == (first + second > capacity)
    if second_allocation is not None:
        assert not set(slot_numbers(first_allocation[1])) & set(slot_numbers(second_allocation[1]))
        assert (
            second_allocation[0].free_slots
            == capacity - first - second
            == sum([page.bit_count() for page in second_allocation[0].free_bitmap])
        )
        quarantined = allocator.quarantine_slots(second_allocation[0], second_allocation[1])
        assert (quarantined.free_slots, quarantined.quarantined) == (
            second_allocation[0].free_slots,
            second,
        )
        assert (
            allocator.release_slots(
                allocator.lift_quarantine(quarantined, second_allocation[1]), first_allocation[1]
            )
            == slots
        )


@register_property_with_strategies(failures=SMALL, opened=SMALL, at=MS, until=MS, now=MS)
def check_breaker_pause_is_bounded(
    failures: int, opened: int, at: int, until: int, now: int
) -> None:
    limits = pacing.BreakerLimits()
    assume(until <= now)
    after = pacing.update_breaker_after_failure(
        pacing.Breaker(failures, at, opened, until), now, limits
    )
    assert pacing.breaker_blocked_until(after, now) <= now + limits.pause_max_ms
    assert pacing.get_breaker_phase(after, now + limits.pause_max_ms) != "open"


@register_property_with_strategies(
    state=st.sampled_from(State),
    role=st.sampled_from(Role),
    revision=SMALL,
    created=SMALL,
    copy_revision=SMALL,
    readable=SMALL,
    others=SMALL,
    pins=SMALL,
    refs=SMALL,
    failures=st.integers(0, 40),
    store=st.booleans(),
    absent=st.booleans(),
    gone=st.booleans(),
    leaving=st.booleans(),
)
def check_transition_matches_table_and_is_monotonic(
    state: State,
    role: Role,
    revision: int,
    created: int,
    copy_revision: int,
    readable: int,
    others: int,
    pins: int,
    refs: int,
    failures: int,
    store: bool,
    absent: bool,
    gone: bool,
    leaving: bool,
) -> None:
    group = Group(
        SPEC.group,
        SPEC,
        state,
        epoch=revision,
        version=7,
        leaving=leaving,
        created=created,
        failures=failures,
    )
    copy = Copy(
        CopyId(0, copy_revision, 0), NodeName("n"), store, Tier.DRAM, role, 1, absent=absent
    )
    facts = transitions.Facts(
        revision + 1, readable=readable, others=others, pins=pins, refs=refs, gone=gone
    )
    for (_, _, table_role), transition in TABLE.items():
        if (
            transition.state is state
            and table_role == role
            and all(check.predicate(group, copy, facts) for check in transition.checks)
        ):
            after, kept = transition.body(group, copy, facts)
            assert after.state in transition.next_states
            assert after.epoch in (revision, revision + 1)
            assert after.version >= 7
            assert after.state is state or after.epoch == revision + 1
            assert kept is None or kept.id == copy.id


@register_property_with_strategies(shard=st.integers(0, 4_095), revision=st.integers(0, 2**51 - 1))
def check_session_id_encodes_its_shard(shard: int, revision: int) -> None:
    session = session_id(shard, revision)
    assert divmod(session, 2**51) == (shard, revision)
    assert session < 2**63


@register_property_with_strategies(
    shard=SMALL,
    revision=st.integers(0, 2**63 - 1),
    ordinal=SMALL,
    condition=st.sampled_from(Condition),
    epoch=st.integers(0, 2**63 - 1),
    allow=st.booleans(),
)
def check_message_packing_round_trips(
    shard: int, revision: int, ordinal: int, condition: Condition, epoch: int, allow: bool
) -> None:
    entry = InventoryEntry(CopyId(shard, revision, ordinal), condition, b"m", Tier.DRAM, ordinal)
    move = Move(SPEC.group, NodeName("n"), expected_epoch=epoch, allow_pinned=allow)
    for message in (entry, move):
        assert unpack(type(message), pack(message)) == message


@register_property_with_strategies(
    plain=st.recursive(
        st.one_of(st.integers(), st.booleans(), st.text(max_size=2)),
        lambda inner: st.lists(inner, max_size=4),
        max_leaves=5,
    )
)
def check_unpack_validates_arbitrary_input(plain: Any) -> None:
    try:
        found = unpack(CopyId, plain)
    except PlainError:
        return
    assert isinstance(found, CopyId)
    assert all(type(number) is int for number in found)


@register_property_with_strategies(
    left=st.tuples(SMALL, SMALL, SMALL), right=st.tuples(SMALL, SMALL, SMALL)
)
def check_copy_id_strings_are_unique(
    left: tuple[int, int, int], right: tuple[int, int, int]
) -> None:
    assert (str(CopyId(*left)) == str(CopyId(*right))) == (left == right)


def make_hypothesis_test(prop: Property, **changes: Any) -> Callable[[], None]:
    """Wrap a property as a Hypothesis test, by default with the profile's random examples."""
    return settings(**changes)(given(**STRATEGIES[prop])(prop))


def make_symbolic_test(prop: Property) -> Callable[[], None]:
    checks = [HealthCheck.too_slow, HealthCheck.filter_too_much, HealthCheck.data_too_large]
    return make_hypothesis_test(
        prop,
        backend="crosshair",
        max_examples=PATHS,
        database=None,
        derandomize=False,
        suppress_health_check=checks,
    )


@pytest.mark.parametrize("wanted", STRATEGIES, ids=lambda wanted: wanted.__name__)
def test_each_registered_property_holds_on_random_inputs(wanted: Property) -> None:
    make_hypothesis_test(wanted)()


@pytest.mark.nightly
@pytest.mark.parametrize("wanted", STRATEGIES, ids=lambda wanted: wanted.__name__)
def test_each_registered_property_holds_on_symbolic_inputs(wanted: Property) -> None:
    make_symbolic_test(wanted)()


@pytest.mark.nightly
def test_symbolic_backend_finds_rare_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    """Symbolic examples find a bug that the same number of random examples misses.

    The injected bug overfills a token bucket at only one refill rate in a million.
    """
    real_bucket_level = pacing.compute_bucket_level

    def buggy_bucket_level(bucket: pacing.TokenBucket, now: int, per_s: int, burst: int) -> int:
        return real_bucket_level(bucket, now, per_s, burst) + (per_s * 7 == 3_456_789)

    monkeypatch.setattr(pacing, "compute_bucket_level", buggy_bucket_level)
    prop = check_token_bucket_is_monotonic_and_bounded
    make_hypothesis_test(prop, max_examples=PATHS)()
    with pytest.raises(AssertionError):
        make_symbolic_test(prop)()
