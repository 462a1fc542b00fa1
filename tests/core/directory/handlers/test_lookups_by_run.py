"""Lookups that work per run, or omit chunks, have the effects of those that visit each chunk."""

from random import Random
from unittest.mock import patch

import pytest

from pinfold.core import commands
from pinfold.core.directory import invariants
from pinfold.core.directory.policy.reuse_model import ReuseModel
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import ForTenant
from tests.core.directory.handlers.test_runs import ask_for_head, locate, put_run
from tests.support.directory_harness import CLIENT, N1, N2, DirectoryHarness, group_id_of

CHAIN = "ABCDEFGHIJ"


def make_world():
    world = DirectoryHarness(N1, N2)
    world.knows_runs = True
    world.run_slots = {N1: 6, N2: 6}
    world.send_inventory(N1)
    world.send_inventory(N2)
    put_run(world, CHAIN[:5])
    put_run(world, CHAIN[5:], node=N2)
    return world


def locate_abridged(world, names, omitted, **more):
    return locate(world, names, chain=True, correction=(omitted, omitted, 0), **more)


@pytest.mark.parametrize("by_run", [False, True])
@pytest.mark.parametrize("has_head", [False, True])
@pytest.mark.parametrize(
    ("whole", "named"), [(CHAIN + "X", "ABEJX"), (CHAIN, "ABEHIJ"), ("ABCDEFGX", "ABEGX")]
)
def test_abridged_lookup_is_the_same_use_as_the_whole(whole, named, has_head, by_run):
    control, world = make_world(), make_world()
    for each in (control, world) if has_head else ():
        each.report_write_verified(each.execute(ask_for_head(each)).copy)
    for _ in range(3):
        head = locate(control, whole, chain=True).head
        assert locate_abridged(world, named, len(whole) - len(named), by_run=by_run).head == head
        assert world.state.usage == control.state.usage


@pytest.mark.parametrize(
    ("named", "omitted"), [("AEJX", 6), ("AEJX", 8), ("AEJX", 2**40), ("AYEJX", 8)]
)
def test_lookup_that_cannot_be_restored_only_renews_its_runs(named, omitted):
    world = make_world()
    assert len(locate_abridged(world, named, omitted).routes) == 3
    usage = world.state.usage
    assert [(stats.uses, stats.lookups) for stats in usage.access.values()] == [(2, 0)] * 2
    assert not usage.announced
    assert not usage.reuse.history


def test_abridged_lookup_restores_no_run_of_another_tenant():
    control, world = make_world(), make_world()
    named = tuple(map(group_id_of, "AE"))
    query = commands.Locate(CLIENT, "t", named, chain=True, knows_runs=True, correction=(3, 3, 0))
    world.step(ForTenant("other", query))
    assert world.state.usage == control.state.usage


def test_counters_have_the_named_chunks_and_the_usable_ones():
    world = make_world()
    locate(world, "ABXC", chain=True)
    assert [world.state.counters[name] for name in ("prefix_chunks", "prefix_hits")] == [4, 2]


def test_skipping_untracked_chunks_changes_no_statistic():
    control, world = make_world(), make_world()
    rng = Random(1)
    for number in range(60):
        names = CHAIN[: rng.randint(1, len(CHAIN))] + rng.choice(("", "X", "YZ"))
        for each in control, world:
            each.state.usage.reuse.sampling = (1, 2, 4, 2)[number // 15]
        with patch.object(ReuseModel, "select_tracked", lambda _self, _chain, inner: inner):
            locate(control, names, chain=True)
        locate(world, names, chain=True)
        assert world.state.usage == control.state.usage


def test_lookup_consults_the_index_once_per_run():
    class CountingTable(dict):
        reads = 0

        def get(self, *args):
            self.reads += 1
            return super().get(*args)

    world = make_world()
    world.state.runs_of = table = CountingTable(world.state.runs_of)
    chunks = tuple(map(group_id_of, CHAIN))
    query = commands.Locate(CLIENT, "t", chunks, chain=True, knows_runs=True, by_run=True)
    [reply] = world.directory.step(query, world.now).reply  # without the harness's own checks
    assert [route.chunks for route in reply.message.answer.routes] == [5, 5]
    assert table.reads == 2


def test_shorter_group_inside_a_run_is_still_preferred():
    world = make_world()
    world.knows_runs = False
    world.put("C")
    routes = locate(world, "ABCDE", by_run=True).routes
    assert [(each.chunks, bool(each.run)) for each in routes] == [(2, True), (1, False), (2, True)]
    world.state.overlapped_runs.clear()
    with pytest.raises(InvariantViolation, match="overlapped runs"):
        invariants.check_all(world.state, world.config)
