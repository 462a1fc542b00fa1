"""The queues and timers of copy jobs, and spills to shared stores."""

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import events, orders, requests
from pinfold.core.effects import CloneInstance, Instance, ReleaseInstance
from pinfold.core.errors import Refusal
from pinfold.core.ids import Peer, Reason, Tier
from pinfold.core.node import copy_jobs
from pinfold.core.reports import CopyDone, CopyFailed, CopyLost, Freed
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    MANIFEST,
    NOW,
    SPEC,
    add_copy,
    add_reservation,
    fail_op,
    handle,
    make_context,
    take_outputs,
)
from tests.support.node_harness import (
    C9,
    N2,
    NODE2,
    STORE,
    WRITER,
    NodeHarness,
    iter_tier_instances_of_copy,
    make_config,
    make_copy_id,
    make_fetch,
    make_read,
    make_spec,
    manifest_of,
)
from tests.support.node_jobs import FETCH, MEMORY, SPILL, add_job, make_request

OBJECT = Instance(C2, Tier.REMOTE_SSD, (), STORE)


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


def test_queued_fetch_starts_when_running_fetch_fails() -> None:
    world = NodeHarness(make_config(fetches_bytes_max=1))
    world.register()
    world.send_order(make_fetch("a", C1, 2))
    world.send_order(make_fetch("b", C2, 2))
    [request] = world.sent_messages(requests.Read)
    world.step(requests.NodeRefused(N2, request.token, C9, Refusal("StaleCopy")))
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.FAILED)]
    assert len(world.sent_messages(requests.Read)) == 2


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


def test_job_queues_share_one_limit():
    ctx = make_context(dram=32, jobs_max=2)
    for copy, source in [(C3, NODE2), (C4, NODE2), (C5, ""), (C9, "")]:
        add_job(ctx, copy, token=source)
    assert handle(ctx, FETCH) == handle(ctx, SPILL) == []
    assert ctx.state.queued_jobs == ({C2: (SPILL, NOW + 5_000)}, {C1: (FETCH, NOW + 5_000)})
    ctx.state.queued_jobs[1].update(dict.fromkeys(range(2 * 1_024 - 3)))
    last, excess = (evolve(SPILL, copy=C9._replace(revision=number)) for number in (10, 11))
    assert handle(ctx, last) == []
    assert handle(ctx, excess) == [CopyFailed(excess.copy, Reason.FAILED)]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"store": "other"}, Reason.FAILED),
        ({"source_copy": C4}, Reason.LOST),
        ({"source_copy": C3}, Reason.LOST),
        ({"manifest": b"x"}, Reason.CORRUPT),
    ],
)
def test_spill_that_cannot_start_is_never_retried(change, reason):
    ctx = make_context(failed_spills_max=2)
    add_copy(ctx, C1)
    add_reservation(ctx, C3)
    ctx.state.failed_spills = dict.fromkeys((C4, C5), Reason.DEADLINE)
    assert handle(ctx, evolve(SPILL, **change)) == handle(ctx, SPILL) == [CopyFailed(C2, reason)]
    assert ctx.state.failed_spills == {C5: Reason.DEADLINE, C2: reason}


@pytest.mark.parametrize("left_ms", [0, 1])
def test_queued_spill_starts_only_before_its_deadline(left_ms):
    ctx = make_context()
    add_copy(ctx, C1)
    ctx.state.queued_jobs[0][C2] = (SPILL, NOW + left_ms)
    copy_jobs.start_queued_jobs(ctx)
    clone = CloneInstance(1, MEMORY, OBJECT, SPEC, MANIFEST)
    assert take_outputs(ctx) == [clone if left_ms else CopyFailed(C2, Reason.DEADLINE)]


@pytest.mark.parametrize(
    ("reason", "is_lost"),
    [(Reason.FAILED, False), (Reason.NO_SPACE, False), (Reason.LOST, True), (Reason.CORRUPT, True)],
)
def test_failed_spill_deletes_its_object_and_a_bad_source(reason, is_lost):
    ctx = make_context()
    add_copy(ctx, C1)
    handle(ctx, SPILL)
    assert fail_op(ctx, 1, reason) == [
        CopyFailed(C2, reason),
        *[CopyLost(C1, reason)] * is_lost,
        ReleaseInstance(2, OBJECT),
        *[ReleaseInstance(3, MEMORY)] * is_lost,
    ]
    assert handle(ctx, events.InstanceReleased(2, C2)) == []
    assert (ctx.state.failed_spills, ctx.state.shortfall) == ({C2: reason}, {})


@pytest.mark.parametrize(
    ("fields", "outputs"),
    [
        ({"deadline": NOW + 1, "retry_at": NOW + 1}, []),
        ({"retry_at": 0}, []),
        ({"deadline": NOW, "retry_at": NOW}, [CopyFailed(C1, Reason.DEADLINE)]),
        ({"retry_at": NOW, "tries": 2}, [make_request(0, 1)]),
        ({"retry_at": NOW, "tries": 3}, [CopyFailed(C1, Reason.FAILED)]),
    ],
)
def test_job_timers_fire_at_their_time(fields, outputs):
    ctx = make_context(fetch_tries_max=3)
    add_job(ctx, C1, requested_mask=3, requested_bytes=32, **fields)
    copy_jobs.run_copy_job_timers(ctx)
    assert take_outputs(ctx) == outputs
    assert all(job.requested_bytes == 32 for job in ctx.state.jobs.values())
