"""Eviction policies, and `pick_victims` compared with a brute-force reference."""

import random
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core.commands import Create
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy.policies import (
    POLICIES,
    Candidate,
    Policy,
    Watermarks,
    Weights,
    eviction_score,
    pick_victims,
    slots_to_free,
)
from pinfold.core.directory.records.capacity import can_accept_copies
from pinfold.core.ids import GroupId
from pinfold.core.reports import Heartbeat, Sealed, SpaceRequest
from tests.support.directory_harness import MANIFEST, N1, DirectoryHarness, make_spec


def make_group_id(number: int) -> GroupId:
    return GroupId(number.to_bytes(16, "big"))


def make_eviction_candidate(number: int, **fields: int) -> Candidate:
    return Candidate(**{"group": make_group_id(number), "size": 1, "last_touch": number, **fields})  # type: ignore[arg-type]


def compute_eviction_order(
    policy: str, candidates: list[Candidate], now_ms: int = 0, weights: Weights | None = None
) -> list[int]:
    picked = pick_victims(candidates, 1_000_000, POLICIES[policy], weights or Weights(), now_ms)
    return [int.from_bytes(victim, "big") for victim in picked]


def pick_victims_by_brute_force(
    candidates: list[Candidate], need: int, policy: Policy, weights: Weights, now_ms: int
) -> list[GroupId]:
    """Pick victims as `pick_victims` should, by rescoring all candidates before each choice."""
    remaining = {each.group: each for each in candidates}
    children = {each.group: each.children for each in candidates}
    victims: list[GroupId] = []
    while need > 0 and remaining:
        pool = [each for each in remaining.values() if children[each.group] == 0] or list(
            remaining.values()
        )
        victim = min(pool, key=lambda each: (policy(each, now_ms, weights), each.group))
        del remaining[victim.group]
        victims.append(victim.group)
        need -= victim.size
        if victim.parent in remaining:
            assert victim.parent is not None
            children[victim.parent] -= 1
    return victims


small_ints = st.integers(0, 4)


@st.composite
def generate_eviction_candidate_trees(draw: st.DrawFn) -> list[Candidate]:
    """Generate trees of candidates whose scores often tie.

    Some candidates have held children, which are not candidates themselves.
    """
    count = draw(st.integers(0, 14))
    forest: list[Candidate] = []
    for number in range(count):
        parent = draw(st.none() | st.integers(0, number)) if number else None
        forest.append(
            Candidate(
                group=make_group_id(draw(st.integers(0, 3)) * 100 + number),
                size=draw(st.integers(1, 4)),
                last_touch=draw(small_ints),
                last_access_ms=draw(small_ints),
                accesses=draw(small_ints),
                created=draw(small_ints),
                ttl_ms=draw(small_ints),
                recompute_cost=draw(small_ints),
                priority=draw(small_ints),
                migration_cost=draw(small_ints),
                locality=draw(small_ints),
                children=draw(st.sampled_from([0, 0, 0, 1])),
                parent=forest[parent - 1].group if parent else None,
            )
        )
    by_group = {each.group: each for each in forest}
    for each in forest:
        if each.parent is not None:
            by_group[each.parent].children += 1
    return draw(st.permutations(forest))


weights = st.builds(Weights, small_ints, small_ints, small_ints, small_ints, small_ints, small_ints)


@given(
    generate_eviction_candidate_trees(),
    st.integers(-1, 30),
    st.sampled_from(sorted(POLICIES)),
    weights,
    small_ints,
)
def test_pick_victims_matches_brute_force(
    forest: list[Candidate], need: int, name: str, weight: Weights, now_ms: int
) -> None:
    policy = POLICIES[name]
    before = [repr(each) for each in forest]
    assert pick_victims(forest, need, policy, weight, now_ms) == pick_victims_by_brute_force(
        forest, need, policy, weight, now_ms
    )
    assert [repr(each) for each in forest] == before, "candidates must not be modified"


@given(
    generate_eviction_candidate_trees(),
    st.sampled_from(sorted(POLICIES)),
    weights,
    st.randoms(use_true_random=False),
)
def test_victims_do_not_depend_on_candidate_order(
    forest: list[Candidate], name: str, weight: Weights, shuffler: random.Random
) -> None:
    first = pick_victims(forest, 9, POLICIES[name], weight, 2)
    shuffler.shuffle(forest)
    assert pick_victims(forest, 9, POLICIES[name], weight, 2) == first


def test_lru_evicts_least_recently_used_first() -> None:
    assert compute_eviction_order(
        "lru",
        [
            make_eviction_candidate(1, last_touch=30),
            make_eviction_candidate(2, last_touch=10),
            make_eviction_candidate(3, last_touch=20),
        ],
    ) == [2, 3, 1]


def test_lfu_evicts_least_used_and_breaks_ties_by_recency() -> None:
    candidates = [
        make_eviction_candidate(1, accesses=2),
        make_eviction_candidate(2, accesses=1, last_touch=9),
        make_eviction_candidate(3, accesses=1, last_touch=8),
    ]
    assert compute_eviction_order("lfu", candidates) == [3, 2, 1]


def test_fifo_evicts_oldest_regardless_of_use() -> None:
    assert compute_eviction_order(
        "fifo",
        [
            make_eviction_candidate(1, created=7, last_touch=1),
            make_eviction_candidate(2, created=3, last_touch=99),
        ],
    ) == [2, 1]


def test_ttl_evicts_expired_then_least_recently_used() -> None:
    candidates = [
        make_eviction_candidate(1, ttl_ms=0, last_access_ms=0),  # never expires
        make_eviction_candidate(2, ttl_ms=100, last_access_ms=901),  # expires in 1 ms
        make_eviction_candidate(3, ttl_ms=100, last_access_ms=900),  # expired just now
        make_eviction_candidate(4, ttl_ms=5, last_access_ms=100),  # expired long ago, touched later
    ]
    assert compute_eviction_order("ttl", candidates, now_ms=1_000) == [3, 4, 1, 2]


@pytest.mark.parametrize(
    ("factor", "higher_evicted_first"),
    [
        ("size", True),
        ("migration_cost", True),
        ("recompute_cost", False),
        ("priority", False),
        ("locality", False),
        ("last_access_ms", False),  # a more recent access makes eviction less likely
    ],
)
def test_each_cost_factor_affects_eviction_unless_weight_is_zero(
    factor: str, higher_evicted_first: bool
) -> None:
    less = make_eviction_candidate(1, **{factor: 1})
    more = make_eviction_candidate(2, **{factor: 2})
    less.last_touch = more.last_touch = 0
    assert compute_eviction_order("cost", [less, more], now_ms=10) == (
        [2, 1] if higher_evicted_first else [1, 2]
    )
    zero_weight = Weights(**{"coldness" if factor == "last_access_ms" else factor: 0})
    assert compute_eviction_order("cost", [less, more], now_ms=10, weights=zero_weight) == [1, 2], (
        "ties are broken by group ID"
    )


def test_eviction_score_is_weighted_sum_with_clamped_age() -> None:
    """A clock that was set back must not make a group look hot."""
    scored = Candidate(
        make_group_id(1), 2, 0, 40, recompute_cost=3, priority=5, migration_cost=7, locality=11
    )
    weight = Weights(
        size=1,
        coldness=10,
        migration_cost=100,
        recompute_cost=1_000,
        priority=10_000,
        locality=100_000,
    )
    assert eviction_score(scored, 50, weight) == 2 + 100 + 700 - 3_000 - 50_000 - 1_100_000
    assert eviction_score(scored, 39, weight) == eviction_score(scored, 40, weight)


def test_parent_becomes_evictable_after_its_last_child() -> None:
    root = make_eviction_candidate(1, last_touch=1, children=2)
    left = make_eviction_candidate(2, last_touch=5)
    left.parent = root.group
    right = make_eviction_candidate(3, last_touch=3)
    right.parent = root.group
    other = make_eviction_candidate(4, last_touch=9)
    assert compute_eviction_order("lru", [root, left, right, other]) == [3, 2, 1, 4]


def test_parent_of_held_child_is_evicted_after_all_leaves() -> None:
    root = make_eviction_candidate(1, children=1)
    middle = make_eviction_candidate(2, children=1)  # its child is held, so not a candidate
    middle.parent = root.group
    leaf = make_eviction_candidate(3, last_touch=77)
    assert compute_eviction_order("lru", [root, middle, leaf]) == [3, 1, 2]


def test_pick_victims_terminates_on_parent_cycle() -> None:
    ring = [make_eviction_candidate(1, children=1), make_eviction_candidate(2, children=1)]
    # Make the two groups each other's parent, which must not cause an endless loop.
    ring[0].parent, ring[1].parent = make_group_id(2), make_group_id(1)
    assert compute_eviction_order("lru", ring) == [1, 2]


def test_pick_victims_stops_once_enough_space_is_freed() -> None:
    candidates = [make_eviction_candidate(n, size=4) for n in range(5)]
    assert pick_victims(candidates, 5, POLICIES["lru"], Weights(), 0) == [
        make_group_id(0),
        make_group_id(1),
    ]
    assert pick_victims(candidates, 4, POLICIES["lru"], Weights(), 0) == [make_group_id(0)]
    assert pick_victims(candidates, 0, POLICIES["lru"], Weights(), 0) == []
    assert pick_victims([], 5, POLICIES["lru"], Weights(), 0) == []


def test_long_chain_is_evicted_from_its_tail() -> None:
    chain = [make_eviction_candidate(n, children=1) for n in range(20_000)]
    chain[-1].children = 0
    for parent, child in pairwise(chain):
        child.parent = parent.group
    assert compute_eviction_order("lru", chain) == list(reversed(range(20_000)))


@pytest.mark.parametrize(
    ("used", "needed", "expected"),
    [
        (0, 0, 0),
        (90, 0, 0),  # exactly at the high watermark
        (91, 0, 21),  # above the high watermark: evict down to the low one
        (90, 10, 0),  # the request fits exactly
        (90, 11, 20),  # the request does not fit: evicting to the low watermark is enough
        (60, 50, 10),  # below the low watermark, but the request does not fit
        (75, 60, 35),  # the request needs eviction beyond the low watermark
        (100, 101, 30),  # the request can never fit, so only the watermarks apply
        (50, 101, 0),
    ],
)
def test_slots_to_free_follows_watermarks_and_request(
    used: int, needed: int, expected: int
) -> None:
    assert slots_to_free(used, 100, needed, Watermarks(high=900, low=700)) == expected


@given(
    st.integers(0, 500),
    st.integers(0, 500),
    st.integers(0, 600),
    st.integers(0, 1000),
    st.integers(0, 1000),
)
def test_slots_to_free_is_sufficient_and_minimal(
    used: int, capacity: int, needed: int, first_mark: int, second_mark: int
) -> None:
    used = min(used, capacity)
    watermarks = Watermarks(high=max(first_mark, second_mark), low=min(first_mark, second_mark))
    free = slots_to_free(used, capacity, needed, watermarks)
    assert 0 <= free <= used
    remaining = used - free
    if free:
        assert remaining * 1000 <= watermarks.low * capacity
        assert (remaining + 1) * 1000 > watermarks.low * capacity or remaining + needed == capacity
    else:
        assert remaining * 1000 <= watermarks.high * capacity
    assert remaining + needed <= capacity or needed > capacity


@pytest.mark.parametrize(("high", "low"), [(900, 901), (1001, 0), (500, -1)])
def test_invalid_watermarks_are_rejected(high: int, low: int) -> None:
    with pytest.raises(ValueError, match="0 <= low <= high <= 1000"):
        Watermarks(high=high, low=low)


def test_stopping_node_gets_one_eviction_per_request_and_no_new_groups() -> None:
    world = DirectoryHarness(N1, capacity=100)
    copies = [world.put(name) for name in "abc"]
    state = world.state
    beat = Heartbeat(N1, state.nodes[N1].incarnation, state.meta.term, 0, evict=SpaceRequest(1, 1))
    for _ in range(2):
        world.step(beat)
        assert [world.role_of(copy).name for copy in copies] == ["FREEING", *["AUTHORITATIVE"] * 2]
    assert not can_accept_copies(StepContext(world.state, world.config, 0), N1)


@pytest.mark.parametrize("is_writing", [False, True])
@pytest.mark.parametrize("waiting", [1, 3])
def test_write_behind_evicts_nothing_if_pins_fill_the_disk(waiting, is_writing) -> None:
    world = DirectoryHarness(N1, capacity=100)
    world.put("old")
    world.pin("old")
    copies = [world.put(f"new {number}") for number in range(waiting)]
    if is_writing:
        world.create("next")
    sender = N1, world.incarnation_of(N1), world.state.meta.term, 0
    world.step(Heartbeat(*sender, evict=SpaceRequest(1, waiting), keeps_running=True))
    assert {world.role_of(copy).name for copy in copies} == {"AUTHORITATIVE"}


@pytest.mark.parametrize("keeps_running", [True, False])
def test_heartbeat_that_seals_a_put_does_not_evict_it(keeps_running) -> None:
    world = DirectoryHarness(N1, capacity=100)
    old = world.put("old")
    new = world.execute(Create(make_spec("new"), N1, pin=False)).copy
    sender = N1, world.incarnation_of(N1), world.state.meta.term, 0
    facts = (Sealed(new, MANIFEST),)
    world.step(
        Heartbeat(*sender, facts=facts, evict=SpaceRequest(1, 2), keeps_running=keeps_running)
    )
    assert world.role_of(new).name == "AUTHORITATIVE"
    assert world.role_of(old).name == ("AUTHORITATIVE" if keeps_running else "FREEING")


def test_write_behind_spares_the_newest_group_despite_late_reads() -> None:
    world = DirectoryHarness(N1, capacity=100)
    copies = [world.put(name) for name in "abc"]
    state = world.state
    reads = tuple((copy, 1) for copy in copies[:2])
    sender = N1, state.nodes[N1].incarnation, state.meta.term, 0
    world.step(Heartbeat(*sender, reads=reads, evict=SpaceRequest(1, 1), keeps_running=True))
    assert [world.role_of(copy).name for copy in copies] == ["FREEING", *["AUTHORITATIVE"] * 2]
    assert can_accept_copies(StepContext(world.state, world.config, 0), N1)


@pytest.mark.parametrize(
    ("policy", "score"),
    [
        ("adaptive", (40, 7)),
        ("lru", (7,)),
        ("lfu", (3, 7)),
        ("fifo", (5, 7)),
        ("ttl", (1, 7)),
        ("cost", (-(2 * 2 + 3 * 10 + 5 * 14 - 7 * 12 - 11 * 13 - 13 * 15), 7)),
    ],
)
def test_each_policy_scores_by_its_own_statistics(policy, score):
    candidate = Candidate(b"a", 2, 7, 100, 3, 5, 11, 12, 13, 14, 15, value=40)
    assert POLICIES[policy](candidate, 110, Weights(2, 3, 5, 7, 11, 13)) == score


@pytest.mark.parametrize(("ttl_ms", "now", "rank"), [(1, 100, 1), (1, 101, 0), (0, 101, 1)])
def test_group_expires_exactly_at_its_ttl(ttl_ms, now, rank):
    assert POLICIES["ttl"](Candidate(b"a", 1, 7, 100, ttl_ms=ttl_ms), now, Weights()) == (rank, 7)


@pytest.mark.parametrize(("need", "victims"), [(0, ""), (1, "c"), (2, "c"), (3, "cb"), (9, "cbda")])
def test_freed_parent_competes_with_the_remaining_leaves(need, victims):
    candidates = [
        Candidate(b"a", 2, 1, children=2),
        Candidate(b"d", 2, 4, parent=b"a"),
        Candidate(b"b", 2, 2, children=1, parent=b"a"),
        Candidate(b"c", 2, 3, parent=b"b"),
    ]
    picked = pick_victims(candidates, need, POLICIES["cost"], Weights(), 0)
    assert b"".join(picked).decode() == victims


def test_groups_with_children_go_by_score_once_no_leaf_is_left():
    candidates = [
        Candidate(b"d", 1, 4, children=1),
        Candidate(b"c", 1, 3, children=1),
        Candidate(b"b", 1, 2, children=1),
        Candidate(b"a", 1, 1, children=1, parent=b"c"),
    ]
    assert b"".join(pick_victims(candidates, 9, POLICIES["cost"], Weights(), 0)) == b"acbd"


@pytest.mark.parametrize(
    ("used", "needed", "expected"),
    [
        (900, 1_100, 0),
        (901, 0, 101),
        (901, 3_000, 101),
        (700, 1_301, 1),
        (700, 2_000, 700),
        (700, 2_001, 0),
    ],
)
def test_eviction_starts_above_the_high_watermark_or_when_a_request_needs_it(
    used, needed, expected
):
    assert slots_to_free(used, 2_000, needed, Watermarks(450, 400)) == expected


def test_watermarks_may_be_equal_and_at_either_end():
    assert [slots_to_free(1, 1, 0, Watermarks(mark, mark)) for mark in (0, 1_000)] == [1, 0]
    for high, low in ((1_001, 0), (0, -1), (5, 6)):
        with pytest.raises(ValueError, match="watermarks"):
            Watermarks(high, low)
