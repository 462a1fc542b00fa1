"""The rule by which a leader yields, under every partition of two directories and three nodes."""

from itertools import combinations, product

from pinfold.processes.yielding import PATIENCE_MS, Claims, ReachComparison

SUBSETS = [frozenset(nodes) for size in range(4) for nodes in combinations("abc", size)]


def list_leaders(served, greeted, seconds=60):
    """Return the successive leaders, given whom each directory can serve, and whom it can greet."""
    leaders = [0]
    claims = (Claims(), Claims())
    comparison = ReachComparison()
    for now in range(0, 1_000 * seconds, 1_000):
        leader = leaders[-1]
        standby = 1 - leaders[-1]
        claims[standby].update(greeted[standby], now)
        claims[leader].confirm(served[leader])
        comparison.update(served[leader], {"standby": claims[standby].nodes}, 1_000)
        if comparison.find_better_standby():
            claims[leader].on_yield(now)
            leaders.append(standby)
            comparison = ReachComparison()
    return leaders


def test_leader_yields_once_and_only_to_a_standby_with_more_nodes():
    for served in product(SUBSETS, repeat=2):
        assert list_leaders(served, served) == ([0, 1] if len(served[1]) > len(served[0]) else [0])


def test_handovers_end_although_handshakes_promise_too_much():
    for served in product(SUBSETS, repeat=2):
        leaders = list_leaders(served, [SUBSETS[-1]] * 2)
        assert len(leaders) <= 4
        assert len(served[leaders[-1]]) == max(map(len, served))


def test_node_that_has_just_stopped_causes_no_handover():
    comparison = ReachComparison()
    for _ in range(3):
        comparison.update({"a"}, {"standby": {"a", "b"}}, PATIENCE_MS - 1)
        assert (comparison.find_better_standby(), comparison.list_broken_links()) == ("", [])
        comparison.update({"a"}, {"standby": {"a"}}, 1)
