"""Orders that wait at a node while local moves free space."""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core import orders, reports, requests
from pinfold.core.effects import CloneInstance
from pinfold.core.ids import Tier
from tests.support.node_harness import (
    WRITER,
    NodeWorld,
    config_of,
    copy_id,
    fetch_of,
    instances,
    manifest_of,
    write_of,
)

NEW = copy_id(5)


def full_dram(**config):
    world = NodeWorld(config_of(ssd=32, **config))
    world.register()
    for number in range(1, 5):
        world.put(copy_id(number), "g")
    return world


def start_put(world, copy, blocks=2, tier=Tier.DRAM):
    world.reserve(copy, "g", blocks, tier)
    request = evolve(write_of(copy, "g", range(blocks)), manifest=manifest_of("g", blocks))
    world.step(request)
    return request


def test_a_burst_goes_to_dram():
    world = full_dram()
    burst = [copy_id(number) for number in (5, 6, 7)]
    for copy in burst:
        world.reserve(copy, "g")
    world.complete_all()
    assert [instance.tier for copy in burst for instance in instances(world, copy)] == [
        Tier.DRAM
    ] * 3


def test_a_parked_write_is_answered_once():
    world = full_dram()
    world.replies.clear()
    world.changes_nothing(start_put(world, NEW))
    assert not world.replies
    world.complete_all()
    assert [type(answer) for _, answer in world.replies] == [requests.WriteEnded]


def test_parked_writes_are_bounded():
    world = full_dram(writes_max=1)
    start_put(world, NEW)
    world.refused(write_of(NEW, "g", token="other"), "Overloaded", "writes_max")


@pytest.mark.parametrize("reason", ["Freeing", "Cancelled"])
def test_a_parked_write_is_refused_when_its_copy_ends(reason):
    world = full_dram()
    request = start_put(world, NEW)
    if reason == "Freeing":
        world.order(orders.Free(NEW))
    else:
        world.step(requests.AbortWrite(WRITER, "abort", NEW))
    world.complete_all()
    assert [(one.token, one.refusal.reason) for one in world.answers(requests.NodeRefused)] == [
        (request.token, reason)
    ]


def test_failed_demotions_end_the_wait():
    world = full_dram()
    start_put(world, NEW)
    for clone in world.running(CloneInstance):
        world.fail(clone)
    world.complete_all()
    assert world.read(NEW).tier is Tier.SSD
    assert reports.TierChanged(NEW, Tier.SSD) in world.facts()


def test_a_fetch_starts_when_it_has_space():
    world = full_dram()
    world.order(fetch_of("g", NEW))
    assert not world.messages(requests.Read)
    world.complete_all()
    assert len(world.messages(requests.Read)) == 1


def test_an_order_waits_for_slots_that_moves_have_borrowed():
    world = NodeWorld(config_of(ssd=4))
    world.register()
    for number in range(1, 5):
        world.put(copy_id(number), "g")
    start_put(world, NEW, tier=Tier.SSD)
    world.complete_all()
    assert reports.Sealed(NEW, manifest_of("g")) in world.facts()


ACTIONS = st.tuples(
    st.sampled_from(["put", "put", "put", "complete", "complete", "free"]), st.integers(0, 7)
)


@given(st.integers(1, 10), st.integers(4, 10), st.lists(ACTIONS, min_size=30))
def test_every_order_within_capacity_succeeds(dram, ssd, actions):
    world = NodeWorld(config_of(dram, ssd))
    world.register()
    copies = world.node.state.copies
    for number, (action, pick) in enumerate(actions, 1):
        free = world.node.config.capacity - sum(copy.spec.slots for copy in copies.values())
        if action == "put" and free:
            start_put(
                world, copy_id(number), min(free, pick % 4 + 1), Tier.DRAM if pick < 6 else Tier.SSD
            )
        elif action == "complete" and world.works:
            world.complete(list(world.works.values())[pick % len(world.works)])
        elif action == "free" and copies:
            world.order(orders.Free(list(copies)[pick % len(copies)]))
    world.complete_all()
    assert not [fact for fact in world.facts() if isinstance(fact, reports.CopyFailed)]
    assert all(copy.condition is reports.Condition.VERIFIED for copy in copies.values())
