"""Copy jobs: fetches from nodes and shared stores, and spills to shared stores.

Each job ends exactly once, and the results of late I/O are cleaned up.
"""

from typing import Any
from unittest.mock import patch

import pytest
from attrs import evolve

from pinfold.core import events, orders, requests
from pinfold.core.effects import CloneInstance, LoadBlocks, ReleaseInstance, StoreBlocks
from pinfold.core.errors import Refusal
from pinfold.core.ids import NodeName, Peer, Reason, Tier
from pinfold.core.reports import CopyDone, CopyFailed, CopyLost, Freed
from tests.support.node_harness import (
    N2,
    NODE2,
    STORE,
    WRITER,
    NodeHarness,
    block_content,
    checksums_of,
    iter_tier_instances_of_copy,
    make_config,
    make_copy_id,
    make_fetch,
    make_read,
    make_spec,
    manifest_of,
)

C1 = make_copy_id(1)
C2 = make_copy_id(2)
C3 = make_copy_id(3)
C9 = make_copy_id(9)


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


def make_fetch_response(world: NodeHarness, name: str, *blocks: int) -> requests.Blocks:
    """Build the source's response to the node's last `Read`."""
    request = world.sent_messages(requests.Read)[-1]
    numbers = blocks or request.blocks
    checksums = checksums_of(name, 8)
    data = tuple(block_content(name, block) for block in numbers)
    return requests.Blocks(
        N2,
        request.token,
        C9,
        numbers,
        tuple(map(len, data)),
        "crc32",
        tuple(checksums[block] for block in numbers),
        Tier.DRAM,
        data,
    )


def test_fetch_reads_in_chunks_verifies_and_reports_done() -> None:
    world = NodeHarness(make_config(fetch_chunk=2, fetches_bytes_max=1))
    world.register()
    world.send_order(make_fetch("a", C1, 3))
    assert world.sent_messages(requests.Read)[-1].blocks == (0, 1)
    world.step(make_fetch_response(world, "a"))
    assert world.sent_messages(requests.Read)[-1].blocks == (2,)
    world.step(make_fetch_response(world, "a"))
    world.expect_refusal(make_read(C1), "NotVerified")
    world.complete_all_io()
    assert world.items_reported_to_directory() == [CopyDone(C1, manifest_of("a", 3))]
    assert world.read(C1, 0, 1, 2).data == tuple(block_content("a", block) for block in range(3))
    assert world.node.state.jobs == {}


def test_fetch_requests_are_pipelined_within_byte_limit() -> None:
    size = len(block_content("a", 0))
    world = NodeHarness(make_config(fetch_bytes=size, fetches_bytes_max=2 * size))
    world.register()
    world.send_order(make_fetch("a", C1, 3))
    world.send_order(make_fetch("b", C2, 1))
    reads = world.sent_messages(requests.Read)
    assert [request.blocks for request in reads] == [(0,), (1,)]
    world.step(make_fetch_response(world, "a", 0))
    reads = world.sent_messages(requests.Read)
    assert [request.blocks for request in reads] == [(0,), (1,), (2,)]
    # The first fetch is complete, so the second may start.
    world.step(make_fetch_response(world, "a", 1, 2))
    reads = world.sent_messages(requests.Read)
    assert (reads[3].blocks, reads[3].token) == ((0,), world.node.state.jobs[C2].token)
    world.complete_all_io()
    assert world.items_reported_to_directory() == [CopyDone(C1, manifest_of("a", 3))]


def test_queued_fetch_starts_when_running_fetch_fails() -> None:
    world = NodeHarness(make_config(fetches_bytes_max=1))
    world.register()
    world.send_order(make_fetch("a", C1, 2))
    world.send_order(make_fetch("b", C2, 2))
    [request] = world.sent_messages(requests.Read)
    world.step(requests.NodeRefused(N2, request.token, C9, Refusal("StaleCopy")))
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.FAILED)]
    assert len(world.sent_messages(requests.Read)) == 2


def test_fetch_drops_late_duplicate_and_foreign_blocks(world: NodeHarness) -> None:
    world.send_order(make_fetch("a", C1))
    first = make_fetch_response(world, "a", 0)
    world.step(first)
    world.expect_no_change(first)
    world.expect_no_change(
        requests.Blocks(N2, "other", C9, (1,), (0,), "crc32", (0,), Tier.DRAM, (b"",))
    )
    world.expect_no_change(
        requests.Blocks(N2, first.token, C2, (1,), (0,), "crc32", (0,), Tier.DRAM, (b"",))
    )
    world.expect_no_change(
        requests.Blocks(N2, first.token, C9, (7,), (0,), "crc32", (0,), Tier.DRAM, (b"",))
    )
    world.expect_no_change(
        requests.Blocks(N2, first.token, C9, (1,), (0,), "crc32", (), Tier.DRAM, (b"",))
    )
    all_blocks = make_fetch_response(world, "a", 0, 1)
    world.step(all_blocks)
    assert world.pending_operations(StoreBlocks)[-1].blocks == (1,)
    world.complete_all_io()
    assert world.items_reported_to_directory() == [CopyDone(C1, manifest_of("a"))]
    world.expect_no_change(all_blocks)


def test_fetch_retries_only_missing_blocks(world: NodeHarness) -> None:
    world.send_order(make_fetch("a", C1))
    world.step(make_fetch_response(world, "a", 1))
    world.tick(1_000)
    assert world.sent_messages(requests.Read)[-1].blocks == (0,)
    world.expect_no_change(events.PeerUnreachable(Peer("node/n7")))
    world.step(events.PeerUnreachable(NODE2))
    assert world.ready.alarm == world.now + 50


@pytest.mark.parametrize(
    ("refusal", "reason"),
    [("StaleCopy", Reason.FAILED), ("Freeing", Reason.FAILED), ("Corrupt", Reason.CORRUPT)],
)
def test_permanent_refusal_by_source_fails_fetch(
    world: NodeHarness, refusal: str, reason: Reason
) -> None:
    world.send_order(make_fetch("a", C1))
    token = world.sent_messages(requests.Read)[-1].token
    world.step(requests.NodeRefused(N2, token, C9, Refusal(refusal)))
    assert world.items_reported_to_directory() == [CopyFailed(C1, reason)]
    assert world.used_slots() == 2
    world.send_order(make_fetch("a", C1))  # a repeated order does not restart the failed job
    assert world.items_reported_to_directory() == [CopyFailed(C1, reason)] * 2
    assert len(world.sent_messages(requests.Read)) == 1


def test_transient_refusal_by_source_retries_fetch(world: NodeHarness) -> None:
    world.send_order(make_fetch("a", C1))
    token = world.sent_messages(requests.Read)[-1].token
    world.step(requests.NodeRefused(N2, token, C9, Refusal("Overloaded")))
    assert world.items_reported_to_directory() == []
    world.tick(50)
    assert len(world.sent_messages(requests.Read)) == 2


def test_fetch_from_silent_source_fails(world: NodeHarness) -> None:
    world.send_order(make_fetch("a", C1, deadline_ms=60_000))
    for _ in range(10):
        world.tick(1_000)
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.FAILED)]
    assert len(world.sent_messages(requests.Read)) == 10


def test_expired_fetch_keeps_slots_until_write_ends(world: NodeHarness) -> None:
    world.send_order(make_fetch("a", C1))
    world.step(make_fetch_response(world, "a"))
    world.tick(5_000)
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.DEADLINE)]
    world.send_order(orders.Free(C1))
    assert not world.pending_operations(ReleaseInstance)
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == Freed(C1)


def test_fetch_of_wrong_data_fails_as_corrupt(world: NodeHarness) -> None:
    world.send_order(make_fetch("a", C1))
    world.step(make_fetch_response(world, "b"))
    world.complete_all_io()
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.CORRUPT)]


def test_fetch_from_shared_store_restores_copy(world: NodeHarness) -> None:
    world.put(C9, "a")
    world.send_order(orders.Spill(C2, make_spec("a"), manifest_of("a"), C9, STORE, 5_000))
    world.complete_all_io()
    fetch = orders.Fetch(
        C1, make_spec("a"), manifest_of("a"), C2, STORE, Peer(""), Tier.DRAM, 5_000
    )
    world.send_order(fetch)
    world.complete_io(world.oldest_operation(CloneInstance))
    assert world.items_reported_to_directory()[-1] == CopyDone(C1, manifest_of("a"))
    world.step(make_read(C1, 1))
    # The block checksums are unknown, so all blocks are loaded to verify the manifest.
    assert world.oldest_operation(LoadBlocks).blocks == (0, 1)
    world.complete_all_io()
    assert world.replies[-1][1].data == (block_content("a", 1),)
    world.step(make_read(C1, 1))
    assert world.oldest_operation(LoadBlocks).blocks == (1,)
    world.send_order(evolve(fetch, copy=C3, source=NodeName("no")))
    assert world.items_reported_to_directory()[-1] == CopyFailed(C3, Reason.FAILED)


def test_fetched_copy_with_known_checksums_loads_only_requested_blocks(world: NodeHarness) -> None:
    world.put(C9, "a")
    world.send_order(orders.Spill(C2, make_spec("a"), manifest_of("a"), C9, STORE, 5_000))
    world.complete_all_io()
    world.send_order(
        orders.Fetch(C1, make_spec("a"), manifest_of("a"), C2, STORE, Peer(""), Tier.DRAM, 5_000)
    )
    step = world.step
    checksums = world.node.state.copies[C9].checksums
    with patch.object(world, "step", lambda cloned: step(evolve(cloned, checksums=checksums))):
        world.complete_io(world.oldest_operation(CloneInstance))
    world.step(make_read(C1, 1))
    assert world.oldest_operation(LoadBlocks).blocks == (1,)


def make_spill_to_shared_store_order(name: str = "a", source: Any = C1) -> orders.Spill:
    return orders.Spill(C2, make_spec(name), manifest_of(name), source, STORE, 5_000)


def test_spill_keeps_source_until_done_and_leaves_no_state_on_node(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.send_order(make_spill_to_shared_store_order())
    world.send_order(orders.Free(C1))
    assert not world.pending_operations(ReleaseInstance)
    world.complete_io(world.oldest_operation(CloneInstance))
    assert world.items_reported_to_directory()[-1] == CopyDone(C2, manifest_of("a"))
    assert C2 not in world.node.state.copies
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == Freed(C1)


@pytest.mark.parametrize(
    ("source", "name", "reason"), [(C9, "a", Reason.LOST), (C1, "b", Reason.CORRUPT)]
)
def test_spill_without_valid_source_fails(
    world: NodeHarness, source: Any, name: str, reason: Reason
) -> None:
    world.put(C1, "a")
    world.send_order(make_spill_to_shared_store_order(name, source))
    assert world.items_reported_to_directory()[-1] == CopyFailed(C2, reason)
    world.send_order(orders.Free(C2))
    assert world.items_reported_to_directory()[-1] == Freed(C2)


def test_timed_out_spill_deletes_object_that_is_written_late(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.send_order(make_spill_to_shared_store_order())
    clone = world.oldest_operation(CloneInstance)
    world.tick(5_000)
    assert world.items_reported_to_directory()[-1] == CopyFailed(C2, Reason.DEADLINE)
    world.send_order(make_spill_to_shared_store_order())
    assert world.items_reported_to_directory()[-1] == CopyFailed(C2, Reason.DEADLINE)
    world.complete_io(clone)
    assert world.oldest_operation(ReleaseInstance).instance == clone.target
    world.complete_all_io()
    assert C2 not in world.node.state.copies
    assert [key for key in world.bytes if key[0] is Tier.REMOTE_SSD] == []
    world.send_order(make_spill_to_shared_store_order())
    # Each repeated order reports the failure again, without retrying the spill.
    assert world.items_reported_to_directory().count(CopyFailed(C2, Reason.DEADLINE)) == 3
    assert not world.operations


def test_spill_of_corrupt_source_reports_source_lost(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.corrupt_blocks(next(iter_tier_instances_of_copy(world, C1)))
    world.send_order(make_spill_to_shared_store_order())
    world.complete_io(world.oldest_operation(CloneInstance))
    assert world.items_reported_to_directory()[-2:] == [
        CopyFailed(C2, Reason.CORRUPT),
        CopyLost(C1, Reason.CORRUPT),
    ]


def test_spill_freed_midway_is_reported_only_after_object_is_deleted(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.send_order(make_spill_to_shared_store_order())
    world.send_order(orders.FreeObject(C2, STORE))
    assert Freed(C2) not in world.items_reported_to_directory()
    world.expect_refusal(make_read(C2), "StaleCopy")
    world.expect_refusal(requests.AbortWrite(WRITER, "t", C2), "StaleCopy")
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == Freed(C2)


def make_store_fetch(copy):
    return evolve(make_fetch("a", copy), source=STORE, source_address=Peer(""))


def test_jobs_beyond_the_limit_start_in_order_unless_freed() -> None:
    world = NodeHarness(make_config(dram=32, jobs_max=1))
    world.register()
    world.put(C9, "b")
    spill = orders.Spill(make_copy_id(4), make_spec("b"), manifest_of("b"), C9, STORE, 5_000)
    for body in (make_store_fetch(C1), make_store_fetch(C2), spill, spill, make_store_fetch(C3)):
        world.send_order(body)
    world.send_order(orders.Free(C2))
    started = []
    while clones := world.pending_operations(CloneInstance):
        started += [clone.target.copy for clone in clones]
        assert len(clones) == 1
        world.fail_io(clones[0])
    assert started == [C1, spill.copy, C3]


def test_hung_store_does_not_block_fetches_from_peers() -> None:
    world = NodeHarness(make_config(dram=32, jobs_max=1))
    world.register()
    for body in (make_store_fetch(C1), make_store_fetch(C2), make_fetch("a", C3)):
        world.send_order(body)
    assert len(world.sent_messages(requests.Read)) == 1


def test_spill_does_not_count_toward_the_copy_limit() -> None:
    """The directory counts only local copies, so it expects the node to accept another."""
    world = NodeHarness(make_config(copies_max=2))
    world.register()
    world.put(C1, "a")
    world.send_order(make_spill_to_shared_store_order())
    world.put(C3, "c")
    world.reserve(C9, "d")
    assert world.items_reported_to_directory()[-1] == CopyFailed(C9, Reason.NO_SPACE)
