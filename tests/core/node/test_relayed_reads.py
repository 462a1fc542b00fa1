"""A node serves parts of a run from a shared store, and only if they match its manifest."""

import zlib

import pytest

from pinfold.core import events, orders, requests
from pinfold.core.effects import LoadBlocks
from pinfold.core.ids import Reason
from pinfold.core.node.relaying import RELAYS_MAX
from tests.support.node_harness import (
    STORE,
    NodeHarness,
    block_content,
    checksums_of,
    make_copy_id,
    make_read,
    make_spec,
    manifest_of,
)

BLOCKS = 4
COPY = make_copy_id(1)


def make_notice(copy=COPY):
    return orders.Relay(0, copy, STORE, make_spec("a", BLOCKS), manifest_of("a", BLOCKS))


@pytest.fixture
def world():
    """A node that is loading block 2 of a run for a reader."""
    world = NodeHarness()
    world.register()
    world.step(make_notice())
    world.step(make_read(COPY, 2))
    return world


def finish_load(world, data, header_checksums):
    load = world.operations.popitem()[1]
    checksums = (zlib.crc32(data),)
    world.step(
        events.BlocksLoaded(load.job, COPY, checksums, (data,), sealed_checksums=header_checksums)
    )
    return world.replies[-1][1]


def test_relay_loads_only_the_requested_block_and_keeps_nothing(world):
    assert [load.blocks for load in world.pending_operations(LoadBlocks)] == [(2,)]
    response = finish_load(world, block_content("a", 2), checksums_of("a", BLOCKS))
    assert response.data == (block_content("a", 2),)
    assert not world.node.state.copies
    assert world.used_slots() == 0


@pytest.mark.parametrize(
    ("content", "header_checksums", "reason"),
    [
        ("b", checksums_of("a", BLOCKS), "Corrupt"),
        ("b", checksums_of("b", BLOCKS), "Corrupt"),
        ("a", checksums_of("a", 2), "Corrupt"),
        ("a", (), "StaleCopy"),
    ],
    ids=["damaged block", "another object", "short header", "no header"],
)
def test_block_that_cannot_be_verified_is_refused(world, content, header_checksums, reason):
    response = finish_load(world, block_content(content, 2), header_checksums)
    assert response.refusal.reason == reason


@pytest.mark.parametrize(
    ("failure", "reason"),
    [(Reason.LOST, "StaleCopy"), (Reason.CORRUPT, "Corrupt"), (Reason.FAILED, "TierFailed")],
)
def test_failure_of_the_store_reaches_only_the_reader(world, failure, reason):
    world.fail_io(world.oldest_operation(LoadBlocks), failure)
    assert world.sent_responses(requests.NodeRefused)[-1].refusal.reason == reason
    assert not world.items_reported_to_directory()


def test_node_forgets_its_oldest_notice(world):
    for number in range(RELAYS_MAX):
        world.node.step(make_notice(make_copy_id(2 + number)), world.now)
    response = finish_load(world, block_content("a", 2), checksums_of("a", BLOCKS))
    assert response.refusal.reason == "StaleCopy"
    world.expect_refusal(make_read(COPY, 2), "StaleCopy")
