"""Fetches from nodes and shared stores. Each ends once, and late I/O is cleaned up."""

from unittest.mock import patch

import pytest
from attrs import evolve

from pinfold.core import events, orders, requests
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    LoadBlocks,
    ReleaseInstance,
    StoreBlocks,
    VerifyInstance,
)
from pinfold.core.errors import Refusal
from pinfold.core.ids import NodeName, Peer, Reason, Tier
from pinfold.core.node import copy_jobs
from pinfold.core.node.state import CopyJob, OpKind, StorageOp
from pinfold.core.reports import CopyDone, CopyFailed, Freed
from pinfold.core.requests import Blocks, NodeRefused
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    MANIFEST,
    NOW,
    SPEC,
    SUMS,
    assert_ignored,
    handle,
    make_context,
    make_instance,
    take_outputs,
)
from tests.support.node_harness import (
    C9,
    N2,
    NODE2,
    STORE,
    NodeHarness,
    block_content,
    checksums_of,
    make_config,
    make_fetch,
    make_read,
    make_spec,
    manifest_of,
)
from tests.support.node_jobs import FETCH, MEMORY, add_job, make_request

RESTORE = evolve(FETCH, source=STORE, source_address=Peer(""))
TOKEN = "b1/fetch/1"
NODE3 = Peer("node/n3")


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


def make_blocks(*blocks):
    sums = tuple(100 + i for i in blocks)
    data = tuple(b"%d" % i for i in blocks)
    return Blocks(N2, TOKEN, C9, blocks, (16,) * len(blocks), "crc32", sums, DRAM, data)


def start_fetch(**config):
    ctx = make_context(**config)
    handle(ctx, FETCH)
    return ctx


@pytest.mark.parametrize(("ordered_ms", "allowed_ms"), [(5, 5), (0, 70)])
def test_fetch_starts_with_its_deadline_and_request_timeout(ordered_ms, allowed_ms):
    ctx = make_context(job_ms=70, fetch_timeout_ms=30)
    assert handle(ctx, evolve(FETCH, deadline_ms=ordered_ms)) == [make_request(0, 1)]
    job = CopyJob(C1, MANIFEST, NOW + allowed_ms, C9, NODE2, TOKEN, 0, 3, 32, NOW + 30, 1)
    assert (ctx.state.jobs, ctx.state.fetch_tokens) == ({C1: job}, {TOKEN: C1})


@pytest.mark.parametrize(
    ("event", "fact"),
    [
        (events.InstanceCloned(1, C1, MANIFEST, SUMS), CopyDone(C1, MANIFEST)),
        (events.InstanceCloned(1, C1, b"x", SUMS), CopyFailed(C1, Reason.CORRUPT)),
        (events.WorkFailed(1, C1, Reason.LOST), CopyFailed(C1, Reason.LOST)),
    ],
)
def test_fetch_from_a_store_ends_with_its_clone(event, fact):
    ctx = make_context()
    source = Instance(C9, Tier.REMOTE_SSD, (), STORE)
    assert handle(ctx, RESTORE) == [CloneInstance(1, source, MEMORY, SPEC, MANIFEST)]
    assert ctx.state.ops == {1: StorageOp(1, OpKind.CLONE, C1, DRAM, NOW, ((C1, DRAM),))}
    assert ctx.state.jobs == {C1: CopyJob(C1, MANIFEST, NOW + 5_000, C9, "", "", 0, 0, 0, 0, 0)}
    assert (handle(ctx, event), ctx.state.jobs) == ([fact], {})
    assert ctx.state.copies[C1].checksums == (SUMS if isinstance(fact, CopyDone) else ())


@pytest.mark.parametrize(
    ("config", "other_bytes", "requests"),
    [
        ({"fetch_chunk": 3}, 0, [(0, 1, 2), (3,)]),
        ({"fetch_bytes": 50}, 0, [(0, 1), (2,), (3,)]),
        ({"fetch_bytes": 60}, 0, [(0, 1, 2), (3,)]),
        ({"fetch_bytes": 59}, 0, [(0, 1), (2,), (3,)]),
        ({"fetch_chunk": 1, "fetches_bytes_max": 5}, 0, [(0,)]),
        ({"fetch_chunk": 1, "fetches_bytes_max": 70}, 10, [(0,), (1,), (2,)]),
        ({"fetch_chunk": 1, "fetches_bytes_max": 69}, 10, [(0,), (1,)]),
        ({"fetch_chunk": 1, "fetches_bytes_max": 19}, 10, []),
    ],
)
def test_requests_are_cut_at_the_block_and_byte_limits(config, other_bytes, requests):
    ctx = make_context(dram=32, **config)
    sizes = (10, 20, 30, 40)
    add_job(ctx, C2, requested_bytes=other_bytes)
    add_job(ctx, C3, NODE3, requested_bytes=1_000)
    outputs = handle(ctx, evolve(FETCH, spec=evolve(make_spec("g", 4), sizes=sizes)))
    assert outputs == [make_request(*blocks) for blocks in requests]
    job = ctx.state.jobs[C1]
    count = sum(map(len, requests))
    assert (job.requested_mask, job.requested_bytes) == (2**count - 1, sum(sizes[:count]))
    assert (job.tries, job.retry_at) == (int(count > 0), NOW + 1_000)


def test_received_blocks_are_stored_once_and_make_way_for_the_next_request():
    ctx = make_context(fetch_chunk=1, fetches_bytes_max=32)
    spec = make_spec("g", 4)
    memory = make_instance(C1, 0, 4)
    assert handle(ctx, make_fetch("g", C1, 4)) == [make_request(0), make_request(1)]
    assert handle(ctx, make_blocks(1)) == [
        make_request(2),
        StoreBlocks(2, memory, spec, (1,), (101,), (b"1",)),
    ]
    assert_ignored(ctx, make_blocks(1))
    # Block 3 arrives although it is not requested.
    assert handle(ctx, make_blocks(1, 3, 2)) == [
        StoreBlocks(3, memory, spec, (3, 2), (103, 102), (b"3", b"2"))
    ]
    job = ctx.state.jobs[C1]
    assert (job.storing_mask, job.requested_mask, job.requested_bytes, job.tries) == (14, 1, 16, 0)
    assert handle(ctx, events.BlocksStored(2, C1)) == []
    assert_ignored(ctx, make_blocks(1))
    assert handle(ctx, evolve(make_blocks(0), data=())) == [
        StoreBlocks(4, memory, spec, (0,), (100,))
    ]
    assert ctx.state.jobs[C1].retry_at == 0
    assert_ignored(ctx, NodeRefused(N2, TOKEN, C9, Refusal("Freeing")))
    assert handle(ctx, events.BlocksStored(4, C1)) == []
    manifest = job.manifest
    assert handle(ctx, events.BlocksStored(3, C1)) == [VerifyInstance(5, memory, spec, manifest)]
    assert ctx.state.copies[C1].checksums == (100, 101, 102, 103)
    assert handle(ctx, events.InstanceVerified(5, C1, manifest)) == [CopyDone(C1, manifest)]
    assert (ctx.state.jobs, ctx.state.fetch_tokens) == ({}, {})


def test_stored_block_does_not_postpone_the_request_timeout():
    ctx = start_fetch()
    handle(ctx, make_blocks(0))
    ctx.now += 10
    assert (handle(ctx, events.BlocksStored(2, C1)), ctx.state.jobs[C1].retry_at) == (
        [],
        NOW + 1_000,
    )


@pytest.mark.parametrize(
    "change",
    [{"token": "other"}, {"copy": C1}, {"blocks": (0, 2)}, {"checksums": (1,)}, {"data": (b"a",)}],
)
def test_malformed_blocks_are_ignored(change):
    assert_ignored(start_fetch(), evolve(make_blocks(0, 1), **change))


@pytest.mark.parametrize("is_freed", [False, True])
@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (events.WorkFailed(2, C1, Reason.NO_SPACE), Reason.NO_SPACE),
        (events.WorkFailed(3, C1, Reason.LOST), Reason.LOST),
        (events.InstanceVerified(3, C1, b"x"), Reason.CORRUPT),
    ],
)
def test_fetch_fails_with_its_storage_operation_unless_freed(event, reason, is_freed):
    ctx = start_fetch()
    handle(ctx, make_blocks(0, 1))
    if event.job == 3:
        handle(ctx, events.BlocksStored(2, C1))
    if is_freed:
        handle(ctx, orders.Free(C1))
    release = ReleaseInstance(event.job + 1, MEMORY)
    assert handle(ctx, event) == [release if is_freed else CopyFailed(C1, reason)]
    assert (ctx.state.jobs, ctx.state.fetch_tokens) == ({}, {})


@pytest.mark.parametrize(
    ("refusal", "reason"),
    [
        ("Overloaded", None),
        ("NotVerified", None),
        ("TierFailed", None),
        ("Corrupt", Reason.CORRUPT),
        ("Freeing", Reason.FAILED),
    ],
)
def test_refusal_by_the_source_shortens_the_timeout_or_fails_the_fetch(refusal, reason):
    ctx = start_fetch(fetch_retry_ms=7)
    assert_ignored(ctx, NodeRefused(N2, "other", C9, Refusal(refusal)))
    outputs = handle(ctx, NodeRefused(N2, TOKEN, C9, Refusal(refusal)))
    retries = [job.retry_at for job in ctx.state.jobs.values()]
    assert (outputs, retries) == (([CopyFailed(C1, reason)], []) if reason else ([], [NOW + 7]))


def test_unreachable_peer_only_advances_the_retries_of_its_fetches():
    ctx = make_context(fetch_retry_ms=7)
    for copy, source, retry_at in [
        (C1, NODE2, NOW + 8),
        (C2, NODE2, NOW + 6),
        (C3, NODE3, NOW + 8),
        (C4, "node/n4", 0),
    ]:
        add_job(ctx, copy, source, retry_at=retry_at)
    assert (handle(ctx, events.PeerUnreachable(NODE2)), ctx.no_op) == ([], False)
    assert [job.retry_at for job in ctx.state.jobs.values()] == [NOW + 7, NOW + 6, NOW + 8, 0]
    assert_ignored(ctx, events.PeerUnreachable(Peer("node/n4")))


@pytest.mark.parametrize(("limit", "retry_at"), [(48, NOW + 1), (49, NOW + 1_000)])
def test_only_waiting_fetches_of_the_same_source_resume(limit, retry_at):
    ctx = make_context(dram=32, fetches_bytes_max=limit)
    add_job(ctx, C1, NODE3, retry_at=NOW + 1)
    add_job(ctx, C2)
    add_job(ctx, C3, retry_at=NOW + 1, requested_mask=1, requested_bytes=16)
    add_job(ctx, C4, retry_at=NOW + 1)
    add_job(ctx, C5, retry_at=NOW + 1)
    copy_jobs._resume_fetches(ctx, NODE2)
    assert take_outputs(ctx) == [make_request(0, 1, number=4)]
    assert ctx.state.jobs[C5].retry_at == retry_at


def test_received_blocks_resume_a_waiting_fetch():
    ctx = start_fetch(fetches_bytes_max=32)
    assert handle(ctx, make_fetch("g", C2)) == []
    assert handle(ctx, make_blocks(0, 1))[0] == make_request(0, 1, number=2)
