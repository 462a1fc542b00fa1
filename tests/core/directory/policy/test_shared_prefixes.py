"""Which shared prefixes get a second copy, where, and how many groups per step."""

import pytest
from attrs import evolve

from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy.shared_prefixes import replicate_shared_prefix
from pinfold.core.ids import State
from pinfold.core.reports import Part, Symptom
from tests.support.bare_directory import change_copy
from tests.support.directory_harness import N1, N2, N3, DirectoryHarness, group_id_of

HEAD = group_id_of("0")


class UncheckedHarness(DirectoryHarness):
    """Skips the checks after each step, which dominate the time to store a long chain."""

    def step(self, event):
        return self.directory.step(event, self.now)


def queue_prefix(length, children=1, nodes=(N1, N2), **config):
    """Store a prefix and its continuations on n1, and return a step in which it is queued."""
    world = UncheckedHarness(*nodes, capacity=1_000)
    parent = None
    for number in range(length):
        world.put(str(number), parent=parent)
        parent = group_id_of(str(number))
    for number in range(children):
        world.put(f"child {number}", parent=parent)
    state = world.state
    state.repairs.shared_prefixes = {parent: None}
    return world, StepContext(
        state, evolve(world.config, **config), 0, revision=state.meta.revision
    )


def replicate(ctx):
    """Run one step, and return the nodes of all replicas and whether the prefix is still queued."""
    replicate_shared_prefix(ctx)
    nodes = [copy.node for copies in ctx.state.copies.values() for copy in copies[1:]]
    assert ctx.state.counters.get("head_replicas", 0) == len(nodes)
    return nodes, bool(ctx.state.repairs.shared_prefixes)


@pytest.mark.parametrize(
    ("length", "children", "config", "replicas"),
    [
        (1, 0, {}, 0),
        (8, 1, {}, 8),
        (9, 1, {}, 0),
        (16, 2, {}, 16),
        (3, 1, {"locate_groups_max": 3}, 3),
        (3, 1, {"locate_groups_max": 2}, 0),
        (3, 1, {"groups_max": 3 * 16}, 3),
        (3, 1, {"groups_max": 3 * 16 - 1}, 0),
        (17, 3, {"groups_max": 17 * 16 - 1}, 0),
    ],
)
def test_prefix_needs_a_child_per_8_chunks_and_a_sixteenth_of_the_cache(
    length, children, config, replicas
):
    _, ctx = queue_prefix(length, children, **config)
    assert replicate(ctx) == ([N2] * replicas, False)


@pytest.mark.parametrize(("budget", "replicas"), [(17, 17), (16, 16)])
def test_prefix_is_replicated_from_its_start_16_groups_at_a_time(budget, replicas):
    _, ctx = queue_prefix(17, 3, groups_max=17 * 16)
    state = ctx.state
    uses = state.usage.access[HEAD].uses
    touches = state.usage.touches
    assert replicate(ctx) == ([N2] * 16, True)
    assert (state.usage.access[HEAD].touch, state.usage.access[HEAD].uses) == (touches + 1, uses)
    assert len(state.copies[group_id_of("16")]) == 1
    ctx.config = evolve(ctx.config, groups_max=budget * 16)
    assert replicate(ctx) == replicate(ctx) == ([N2] * replicas, False)


def test_replicas_of_a_prefix_stay_on_one_node():
    _, ctx = queue_prefix(4, nodes=(N1, N2, N3))
    assert replicate(ctx)[0] in ([N2] * 4, [N3] * 4)


def test_node_that_cannot_reach_the_owner_gets_no_replica():
    _, ctx = queue_prefix(2)
    symptom = Symptom(Part.PEER, ctx.state.nodes[N1].address, "no response")
    ctx.state.membership.links[N2] = evolve(ctx.state.membership.links[N2], symptoms=(symptom,))
    assert replicate(ctx) == ([], False)


@pytest.mark.parametrize(
    ("group", "copy", "replicas"),
    [({"state": State.REMOTE}, {}, 1), ({"leaving": True}, {}, 0), ({}, {"absent": True}, 0)],
)
def test_spilled_group_is_skipped_and_an_uncopyable_one_ends_the_step(group, copy, replicas):
    _, ctx = queue_prefix(2)
    ctx.state.groups[HEAD] = evolve(ctx.state.groups[HEAD], **group)
    change_copy(ctx, HEAD, 0, **copy)
    assert replicate(ctx) == ([N2] * replicas, False)


def test_prefix_without_its_first_group_is_replicated_from_the_gap():
    _, ctx = queue_prefix(2)
    ctx.state.groups[HEAD] = evolve(
        ctx.state.groups[HEAD], spec=evolve(ctx.state.groups[HEAD].spec, parent=group_id_of("gone"))
    )
    assert replicate(ctx) == ([N2] * 2, False)


def test_prefix_waits_while_a_full_target_evicts():
    world, ctx = queue_prefix(2)
    world.put("cold", N2)
    ctx.state.nodes[N2] = evolve(ctx.state.nodes[N2], capacity=1)
    ctx.revision = ctx.state.meta.revision
    assert replicate(ctx) == ([], True)
    assert world.is_in_state("cold", State.EVICTING)
