"""The list of groups that are absent although their records do not show it, and its invariant."""

import pytest

from pinfold.core import split_tables
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_absent_groups
from pinfold.core.errors import InvariantViolation
from tests.support.directory_harness import N1, N2, DirectoryHarness
from tests.support.staged_directory import StagedDirectory


def stop_node_of_child():
    d = StagedDirectory()
    d.add("c", parent=d.add("p", N2))
    d.send_heartbeat(N1, last=True)
    return d


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda d: d.change_copy("c", 0, absent=True), "wrongly listed"),
        (lambda d: d.change_link(N1, ready=True), "wrongly listed"),
        (lambda d: d.state.chains.absent_groups.clear(), "not listed"),
        (lambda d: d.state.chains.absent_children.clear(), "miscounted"),
    ],
)
def test_invariant_finds_a_wrong_list(damage, message):
    d = stop_node_of_child()
    check_absent_groups(d.state, d.config)
    damage(d)
    with pytest.raises(InvariantViolation, match=message):
        check_absent_groups(d.state, d.config)


def test_invariant_accepts_a_loaded_state_whose_list_is_not_built_yet():
    world = DirectoryHarness()
    world.put("a")
    world.send_heartbeat(N1, last=True)
    loaded = Directory.load(world.store.load())
    assert (len(world.state.chains.absent_groups), loaded.chains.absent_groups) == (1, {})
    check_absent_groups(loaded, world.config)


def test_large_lists_are_split_during_the_pass(monkeypatch):
    """The pass writes no record, and only writes make the directory split its other tables."""
    d = StagedDirectory(housekeeping_items=1)
    d.fill("abcdef", chain=True)
    monkeypatch.setattr(split_tables, "SPLIT_SIZE", 3)
    d.send_heartbeat(N1, last=True)
    while d.state.membership.expiring_nodes:
        d.tick()
    tables = d.state.chains.absent_groups, d.state.chains.absent_children[N1]
    assert [(type(table), len(table)) for table in tables] == [
        (split_tables.SplitTable, 6),
        (split_tables.SplitTable, 5),
    ]
