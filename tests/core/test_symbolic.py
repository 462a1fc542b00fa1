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
    shard_of,
    shard_of_session,
)
from pinfold.core.node import allocator
from pinfold.core.plain import PlainError, pack, unpack
from pinfold.core.reports import Condition, InventoryEntry
from tests.support.node_harness import slots_in, spec_of

PATHS = 60
"""The number of symbolic examples per property."""

MS = st.integers(0, 2**40)
SMALL = st.integers(0, 1_000)
BURST = st.integers(1, 100_000)
SPEC = spec_of("A", 1)

Property = Callable[..., None]
STRATEGIES: dict[Property, dict[str, st.SearchStrategy[Any]]] = {}
"""The Hypothesis strategies for each property's arguments."""


def over(**strategies: st.SearchStrategy[Any]) -> Callable[[Property], Property]:
    """Return a decorator that registers a property with the strategies for its arguments."""

    def note(wanted: Property) -> Property:
        STRATEGIES[wanted] = strategies
        return wanted

    return note


@over(
    level=st.integers(0, 10**8), at=MS, now=MS, later=MS, per_s=st.integers(0, 10**6), burst=BURST
)
def a_bucket_fills_up_to_its_burst_and_never_runs_out(
    level: int, at: int, now: int, later: int, per_s: int, burst: int
) -> None:
    assume(level <= burst * 1000 and now <= later)
    bucket = pacing.TokenBucket(level, at)
    full_now, full_later = (
        pacing.bucket_level(bucket, now, per_s, burst),
        pacing.bucket_level(bucket, later, per_s, burst),
    )
    assert level <= full_now <= full_later <= burst * 1000


@over(level=st.integers(0, 10**8), at=MS, now=MS, per_s=st.integers(1, 10**6), burst=BURST)
def the_wait_that_a_bucket_tells_is_exact(
    level: int, at: int, now: int, per_s: int, burst: int
) -> None:
    assume(level <= burst * 1000 and at <= now)
    bucket, wait = pacing.take_token(pacing.TokenBucket(level, at), now, per_s, burst)
    if wait == 0:
        assert 0 <= bucket.level <= burst * 1000 - 1000
    else:
        assert bucket == pacing.TokenBucket(level, at)
        assert (
            pacing.bucket_level(bucket, now + wait, per_s, burst)
            >= 1000
            > pacing.bucket_level(bucket, now + wait - 1, per_s, burst)
        )


@over(
    seed=st.integers(0, 2**64 - 1),
    attempt=SMALL,
    base=st.integers(0, 10_000),
    most=st.integers(0, 100_000),
)
def a_pause_is_at_least_a_millisecond_and_within_its_bound(
    seed: int, attempt: int, base: int, most: int
) -> None:
    _, pause = pacing.compute_backoff_ms(seed, attempt, base, most)
    assert 1 <= pause <= max(1, most)
    assert pause <= max(1, base * 2 ** min(attempt, 32))


@over(used=SMALL, capacity=SMALL, needed=SMALL, low=st.integers(0, 1000), high=st.integers(0, 1000))
def freeing_stops_at_the_low_mark_or_where_the_need_fits(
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


@over(size=SMALL, accessed=MS, now=MS, later=MS, priority=SMALL)
def what_is_colder_goes_first_and_priority_keeps(
    size: int, accessed: int, now: int, later: int, priority: int
) -> None:
    assume(now <= later)
    one = policies.Candidate(GroupId(b"g"), size, 0, accessed, priority=priority)
    weights = policies.Weights()
    score = policies.eviction_score(one, now, weights)
    assert score <= policies.eviction_score(one, later, weights)
    assert score > policies.eviction_score(evolve(one, priority=priority + 1), now, weights)


@over(
    sizes=st.lists(st.integers(1, 9), min_size=1, max_size=3),
    touched=st.permutations([0, 1, 2]),
    need=st.integers(-1, 40),
)
def victims_are_as_few_as_the_order_allows(
    sizes: list[int], touched: Sequence[int], need: int
) -> None:
    candidates = [
        policies.Candidate(GroupId(bytes([i])), size, touched[i]) for i, size in enumerate(sizes)
    ]
    victims = policies.pick_victims(candidates, need, policies.lru, policies.Weights(), 0)
    order = [one.group for one in sorted(candidates, key=lambda one: one.last_touch)]
    assert victims == order[: len(victims)]
    freed = [sizes[group[0]] for group in victims]
    assert sum(freed) >= need or len(victims) == len(sizes)
    assert not freed or sum(freed[:-1]) < need


@over(
    used=st.tuples(SMALL, SMALL, SMALL),
    capacity=st.tuples(SMALL, SMALL, SMALL),
    need=SMALL,
    number=MS,
)
def a_place_has_room_and_there_is_one_if_any_has(
    used: tuple[int, ...], capacity: tuple[int, ...], need: int, number: int
) -> None:
    views = [policies.PlaceView(NodeName(f"n{i}"), capacity[i], used[i]) for i in range(3)]
    with_room = {f"n{i}" for i in range(3) if used[i] + need <= capacity[i]}
    for policy in policies.PLACEMENTS.values():
        chosen = policies.place_copy(views, need, policy, NodeName("n1"), number)
        assert (chosen in with_room) if with_room else chosen is None
        assert chosen == "n1" or "n1" not in with_room


@over(capacity=st.integers(0, 70), first=st.integers(0, 70), second=st.integers(0, 70))
def slots_are_given_once_and_come_back(capacity: int, first: int, second: int) -> None:
    slots = allocator.make_slot_pool(capacity)
    one = allocator.allocate_slots(slots, first)
    assert (one is None) == (first > capacity)
    if one is None:
        return
    two = allocator.allocate_slots(one[0], second)
    assert (two is None) == (first + second > capacity)
    if two is not None:
        assert not set(slots_in(one[1])) & set(slots_in(two[1]))
        assert (
            two[0].free_slots
            == capacity - first - second
            == sum([page.bit_count() for page in two[0].free_bitmap])
        )
        bad = allocator.quarantine_slots(two[0], two[1])
        assert (bad.free_slots, bad.quarantined) == (two[0].free_slots, second)
        assert allocator.release_slots(allocator.lift_quarantine(bad, two[1]), one[1]) == slots


@over(failures=SMALL, opened=SMALL, at=MS, until=MS, now=MS)
def a_breaker_holds_back_no_longer_than_its_longest_pause(
    failures: int, opened: int, at: int, until: int, now: int
) -> None:
    limits = pacing.BreakerLimits()
    assume(until <= now)
    after = pacing.breaker_after_failure(pacing.Breaker(failures, at, opened, until), now, limits)
    assert pacing.breaker_blocked_until(after, now) <= now + limits.pause_max_ms
    assert pacing.breaker_phase(after, now + limits.pause_max_ms) != "open"


@over(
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
def a_row_ends_where_its_table_says_and_nothing_goes_back(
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
    known = transitions.Facts(
        revision + 1, readable=readable, others=others, pins=pins, refs=refs, gone=gone
    )
    for (_, _, its_role), row in TABLE.items():
        if (
            row.state is state
            and its_role == role
            and all(check.predicate(group, copy, known) for check in row.checks)
        ):
            after, kept = row.body(group, copy, known)
            assert after.state in row.next_states
            assert after.epoch in (revision, revision + 1)
            assert after.version >= 7
            assert after.state is state or after.epoch == revision + 1
            assert kept is None or kept.id == copy.id


@over(first=st.integers(0, 255), second=st.integers(0, 255), shards=st.integers(1, 4_096))
def a_group_has_one_shard_within_range(first: int, second: int, shards: int) -> None:
    assert 0 <= shard_of(GroupId(bytes((first, second))), shards) < shards


@over(shard=st.integers(0, 4_095), revision=st.integers(0, 2**51 - 1))
def a_session_names_its_shard(shard: int, revision: int) -> None:
    session = session_id(shard, revision)
    assert (shard_of_session(session), session & 2**51 - 1) == (shard, revision)
    assert session < 2**63


@over(
    shard=SMALL,
    revision=st.integers(0, 2**63 - 1),
    ordinal=SMALL,
    condition=st.sampled_from(Condition),
    epoch=st.integers(0, 2**63 - 1),
    allow=st.booleans(),
)
def what_is_packed_comes_out_the_same(
    shard: int, revision: int, ordinal: int, condition: Condition, epoch: int, allow: bool
) -> None:
    entry = InventoryEntry(CopyId(shard, revision, ordinal), condition, b"m", Tier.DRAM, ordinal)
    move = Move(SPEC.group, NodeName("n"), expected_epoch=epoch, allow_pinned=allow)
    for message in (entry, move):
        assert unpack(type(message), pack(message)) == message


@over(
    plain=st.recursive(
        st.one_of(st.integers(), st.booleans(), st.text(max_size=2)),
        lambda inner: st.lists(inner, max_size=4),
        max_leaves=5,
    )
)
def what_is_no_message_is_refused_as_such(plain: Any) -> None:
    try:
        found = unpack(CopyId, plain)
    except PlainError:
        return
    assert isinstance(found, CopyId)
    assert all(type(number) is int for number in found)


@over(left=st.tuples(SMALL, SMALL, SMALL), right=st.tuples(SMALL, SMALL, SMALL))
def different_copies_read_differently(
    left: tuple[int, int, int], right: tuple[int, int, int]
) -> None:
    assert (str(CopyId(*left)) == str(CopyId(*right))) == (left == right)


def random_form(wanted: Property, **changes: Any) -> Callable[[], None]:
    """Wrap a property as a Hypothesis test, by default with the profile's random examples."""
    return settings(**changes)(given(**STRATEGIES[wanted])(wanted))


def symbolic_form(wanted: Property) -> Callable[[], None]:
    checks = [HealthCheck.too_slow, HealthCheck.filter_too_much, HealthCheck.data_too_large]
    return random_form(
        wanted,
        backend="crosshair",
        max_examples=PATHS,
        database=None,
        derandomize=False,
        suppress_health_check=checks,
    )


@pytest.mark.parametrize("wanted", STRATEGIES, ids=lambda wanted: wanted.__name__)
def test_random_examples(wanted: Property) -> None:
    random_form(wanted)()


@pytest.mark.nightly
@pytest.mark.parametrize("wanted", STRATEGIES, ids=lambda wanted: wanted.__name__)
def test_symbolic_examples(wanted: Property) -> None:
    symbolic_form(wanted)()


@pytest.mark.nightly
def test_the_symbolic_backend_finds_what_random_examples_miss(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A bug that overfills a bucket at one rate in a million passes `PATHS` random examples, and
    fails as many symbolic ones.
    """
    right = pacing.bucket_level

    def wrong(bucket: pacing.TokenBucket, now: int, per_s: int, burst: int) -> int:
        return right(bucket, now, per_s, burst) + (per_s * 7 == 3_456_789)

    monkeypatch.setattr(pacing, "bucket_level", wrong)
    wanted = a_bucket_fills_up_to_its_burst_and_never_runs_out
    random_form(wanted, max_examples=PATHS)()
    with pytest.raises(AssertionError):
        symbolic_form(wanted)()
