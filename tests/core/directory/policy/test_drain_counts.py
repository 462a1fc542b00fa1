"""A finished drain of n1 reports the groups that were evicted for it, and no others."""

import pytest

from pinfold.core.answers import EvictionCount
from pinfold.core.commands import Await, Create, Drain, Evict, Replicate, Unpin
from pinfold.core.directory.state.moves import Drains
from pinfold.core.ids import FREEING, INCOMING
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE, DirectoryHarness, make_spec
from tests.support.staged_directory import StagedDirectory


def settle(d):
    """Let time pass while the nodes complete all transfers and deletions."""
    for _ in range(8):
        d.advance(500)
        d.tick()  # evicts for the transfers that have just started
        for copy in list(d.state.group_of):
            if d.role_of(copy) is INCOMING:
                d.report_copy_done(copy)
            elif d.role_of(copy) is FREEING:
                d.report_freed(copy)


def drain(d):
    """Drain n1, or repeat the command, and return the count."""
    d.execute(Drain(N1))
    settle(d)
    return ask_for_count(d)


def ask_for_count(d):
    result = d.send_request(Await(CLIENT, "w", "drained", node=N1))
    assert result.outcome == "drained"
    return result.eviction_count


def test_count_has_held_groups_but_none_that_was_already_leaving():
    d = StagedDirectory(N1)
    d.fill("abc")
    holds = [d.pin(name) for name in "bc"]
    d.execute(Evict(d.ids["c"], wait=True))
    d.execute(Drain(N1))
    d.advance(2_000)
    for hold in holds:
        d.execute(Unpin(hold))
    assert drain(d) == EvictionCount(2, is_complete=True)


def test_count_has_the_nodes_cold_groups_but_not_its_replicas():
    d = StagedDirectory(N1, N2, capacity=4, high=1_000)
    d.add("a")
    d.add("r", N2, N1)
    d.pin("r", near=N2)
    d.add("b")
    d.fill("xyz", N2)
    assert (drain(d).groups, d.evicted()) == (2, "ab")


@pytest.mark.parametrize("is_replica", [False, True])
def test_count_has_the_targets_victim_unless_that_is_a_replica(is_replica):
    d = StagedDirectory(N1, N2, N3, capacity=1, high=1_000, low=1_000)
    if is_replica:
        d.add("x", N3, N2)
        d.pin("x", near=N3)
    else:
        d.add("x", N2)
        d.execute(Drain(N3))
    d.add("a")
    assert (drain(d).groups, d.evicted()) == ((0, "") if is_replica else (1, "x"))


@pytest.mark.parametrize("copies", [1, 2])
def test_count_ends_when_the_target_is_at_its_low_watermark(copies):
    d = StagedDirectory(N1, N2, capacity=10, high=800, low=500, housekeeping_items=1)
    d.fill("stuvwxyz", N2)
    if copies > 1:
        d.register(N3)
    d.add("a", N1, *[N3] * (copies - 1), copies=copies)
    assert (drain(d).groups, d.evicted()) == (4, "stuv")
    d.fill("bcde", N2)
    assert (drain(d).groups, d.evicted()) == (4, "stuvwxyz")


def test_count_has_the_victims_in_a_store():
    d = StagedDirectory(N1, stores=4, high=800, low=500, spill=False)
    for name in "xyz":
        d.add(name)
        d.move_and_commit(name, STORE)
    settle(d)
    d.add("a")
    assert (drain(d).groups, d.evicted()) == (2, "xy")


@pytest.mark.parametrize(("quota", "high"), [(6, 1_000), (7, 900)], ids=["full", "at watermark"])
def test_count_has_the_victims_of_a_quota_but_not_those_of_later_puts(quota, high):
    d = StagedDirectory(N1, N2, N3, quotas=(("t", quota),), high=high, low=high)
    d.fill("wxyz", N2)
    d.add("a", N1, N2, copies=2)
    assert (drain(d).groups, d.evicted()) == (1, "w")
    d.execute(Create(make_spec("b", blocks=2), N2, pin=False))
    d.tick()
    assert (d.evicted(), ask_for_count(d).groups) == ("wx", 1)


def test_count_is_incomplete_after_a_restart_and_starts_again_with_the_next_drain():
    d = DirectoryHarness(N1)
    for name in "ab":
        d.put(name)
    d.execute(Drain(N1))
    d.restart()
    d.send_inventory(N1)
    assert drain(d) == EvictionCount(2, is_complete=False)
    d.execute(Drain(N1, on=False))
    assert drain(d) == EvictionCount(0, is_complete=True)


def test_forgotten_node_leaves_only_the_counts_of_other_drains():
    def start_drains(*nodes):
        drains = Drains()
        for node in nodes:
            drains.on_drain_started(node)
            drains.on_target_chosen(node, f"target of {node}")
            drains.on_quota_filled(node, f"tenant of {node}")
            drains.count_eviction(node)
        return drains

    drains = start_drains(N1, N2)
    drains.on_node_forgotten(N1)
    assert drains == start_drains(N2)


def test_count_omits_the_victims_of_a_load_from_a_store():
    d = StagedDirectory(N1, N2, stores=9, quotas=(("t", 4),), high=800, low=800, spill=False)
    d.add("a", N2)
    d.move_and_commit("a", STORE)
    settle(d)
    d.fill("xy", N2)
    d.execute(Drain(N1))
    d.pin("a")
    d.execute(Replicate(d.ids["a"], N2))
    assert (drain(d).groups, d.evicted()) == (0, "x")
