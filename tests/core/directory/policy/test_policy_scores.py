"""The exact scores of the eviction policies, and the tie-breaking of the placement policies."""

import pytest

from pinfold.core.directory.policy.policies import (
    PLACEMENTS,
    POLICIES,
    Candidate,
    CandidateNode,
    Watermarks,
    Weights,
    pick_victims,
    slots_to_free,
)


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


@pytest.mark.parametrize(("capacity", "used", "ppm"), [(3, 2, 666_666), (1, 0, 0), (0, 0, 10**6)])
def test_utilization_is_in_parts_per_million(capacity, used, ppm):
    node = CandidateNode("a", capacity, used)
    assert node.utilization_ppm == ppm
    assert [node.can_accept_copy(capacity - used + more) for more in (0, 1)] == [True, False]


def choose_in_turn(policy, *nodes, prefer=()):
    """Return the names of the nodes that three consecutive placements choose."""
    views = [CandidateNode(name, 100, **fields) for name, fields in zip("abc", nodes, strict=False)]
    return "".join(PLACEMENTS[policy](views, number, prefer).node for number in (3, 4, 5))


FULL = {"full": True}


@pytest.mark.parametrize("policy", ["affinity", "least_loaded", "locality", "cost"])
@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        (({}, {}, {}), "aaa"),
        (({"used": 2}, {"used": 1, "victim": 9}), "bbb"),
        (({"coming": 15}, {"used": 1}), "aaa"),
        (({"coming": 16}, {"used": 1}), "bbb"),
        ((FULL, {"used": 99}), "bbb"),
        ((FULL | {"used": 1}, FULL | {"used": 3}, FULL | {"used": 2}), "abc"),
    ],
)
def test_least_loaded_node_wins_and_full_nodes_take_turns(policy, nodes, expected):
    assert choose_in_turn(policy, *nodes) == expected


def test_affinity_prefers_free_space_and_then_the_coldest_victim():
    assert choose_in_turn("affinity", FULL, {"coming": 16}) == "bbb"
    assert choose_in_turn("least_loaded", FULL, {"coming": 16}) == "aaa"
    assert choose_in_turn("affinity", FULL | {"victim": 2}, FULL | {"victim": 1}) == "bbb"


def test_locality_prefers_the_first_listed_node_and_then_the_nearest():
    assert choose_in_turn("locality", {}, {}, {}, prefer=("x", "c", "b")) == "ccc"
    assert choose_in_turn("locality", {}, {"locality": 1, "used": 9}) == "bbb"
    assert choose_in_turn("round_robin", {}, {}, {}) == "abc"


@pytest.mark.parametrize("count", range(2, 12))
def test_power_of_two_draws_two_distinct_nodes_from_the_halves_of_the_hash(count):
    """SplitMix64's first output for seed 0 is 0xE220A839_7B1DCDAF."""
    views = [CandidateNode(str(number), 1, full=True) for number in range(count)]
    first = views[0xE220A839 % count]
    second = [view for view in views if view is not first][0x7B1DCDAF % (count - 1)]
    assert PLACEMENTS["power_of_two"](views, 0, ()) is first
    second.full = False
    assert PLACEMENTS["power_of_two"](views, 0, ()) is second
