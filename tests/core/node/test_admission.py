"""Orders that wait at a node while the node frees space by moving copies between its tiers."""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core import orders, reports, requests
from pinfold.core.effects import CloneInstance
from pinfold.core.ids import Tier
from tests.support.node_harness import (
    WRITER,
    NodeHarness,
    iter_tier_instances_of_copy,
    make_config,
    make_copy_id,
    make_fetch,
    make_write,
    manifest_of,
)

NEW = make_copy_id(5)


def make_node_with_full_dram(**config):
    world = NodeHarness(make_config(ssd=32, **config))
    world.register()
    for number in range(1, 5):
        world.put(make_copy_id(number), "g")
    return world


def start_put(world, copy, blocks=2, tier=Tier.DRAM):
    world.reserve(copy, "g", blocks, tier)
    request = evolve(make_write(copy, "g", range(blocks)), manifest=manifest_of("g", blocks))
    world.step(request)
    return request


def test_burst_of_writes_waits_for_dram():
    world = make_node_with_full_dram()
    burst = [make_copy_id(number) for number in (5, 6, 7)]
    for copy in burst:
        world.reserve(copy, "g")
    world.complete_all_io()
    assert [
        instance.tier for copy in burst for instance in iter_tier_instances_of_copy(world, copy)
    ] == [Tier.DRAM] * 3


def test_write_waiting_for_space_gets_one_response():
    world = make_node_with_full_dram()
    world.replies.clear()
    world.expect_no_change(start_put(world, NEW))
    assert not world.replies
    world.complete_all_io()
    assert [type(response) for _, response in world.replies] == [requests.WriteEnded]


def test_number_of_writes_waiting_for_space_is_bounded():
    world = make_node_with_full_dram(writes_max=1)
    start_put(world, NEW)
    world.expect_refusal(make_write(NEW, "g", token="other"), "Overloaded", "writes_max")


@pytest.mark.parametrize("reason", ["Freeing", "Cancelled"])
def test_write_waiting_for_space_is_refused_if_freed_or_aborted(reason):
    world = make_node_with_full_dram()
    request = start_put(world, NEW)
    if reason == "Freeing":
        world.send_order(orders.Free(NEW))
    else:
        world.step(requests.AbortWrite(WRITER, "abort", NEW))
    world.complete_all_io()
    assert [
        (response.token, response.refusal.reason)
        for response in world.sent_responses(requests.NodeRefused)
    ] == [(request.token, reason)]


def test_write_waiting_for_dram_goes_to_ssd_if_demotions_fail():
    world = make_node_with_full_dram()
    start_put(world, NEW)
    for clone in world.pending_operations(CloneInstance):
        world.fail_io(clone)
    world.complete_all_io()
    assert world.read(NEW).tier is Tier.SSD
    assert reports.TierChanged(NEW, Tier.SSD) in world.items_reported_to_directory()


def test_fetch_starts_once_it_has_space():
    world = make_node_with_full_dram()
    world.send_order(make_fetch("g", NEW))
    assert not world.sent_messages(requests.Read)
    world.complete_all_io()
    assert len(world.sent_messages(requests.Read)) == 1


def test_new_write_waits_for_slots_used_by_tier_moves():
    world = NodeHarness(make_config(ssd=4))
    world.register()
    for number in range(1, 5):
        world.put(make_copy_id(number), "g")
    start_put(world, NEW, tier=Tier.SSD)
    world.complete_all_io()
    assert reports.Sealed(NEW, manifest_of("g")) in world.items_reported_to_directory()


ACTIONS = st.tuples(
    st.sampled_from(["put", "put", "put", "complete", "complete", "free"]), st.integers(0, 7)
)


@given(st.integers(1, 10), st.integers(4, 10), st.lists(ACTIONS, min_size=30))
def test_every_write_that_fits_advertised_capacity_succeeds(dram, ssd, actions):
    world = NodeHarness(make_config(dram, ssd))
    world.register()
    copies = world.node.state.copies
    for number, (action, pick) in enumerate(actions, 1):
        free = world.node.config.capacity - sum(copy.spec.slots for copy in copies.values())
        if action == "put" and free:
            start_put(
                world,
                make_copy_id(number),
                min(free, pick % 4 + 1),
                Tier.DRAM if pick < 6 else Tier.SSD,
            )
        elif action == "complete" and world.operations:
            world.complete_io(list(world.operations.values())[pick % len(world.operations)])
        elif action == "free" and copies:
            world.send_order(orders.Free(list(copies)[pick % len(copies)]))
    world.complete_all_io()
    assert not [
        fact for fact in world.items_reported_to_directory() if isinstance(fact, reports.CopyFailed)
    ]
    assert all(copy.condition is reports.Condition.VERIFIED for copy in copies.values())
