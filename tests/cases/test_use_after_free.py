"""Memory that is reused while a previous reader or writer still accesses it."""

import gc
import threading
import weakref
from itertools import permutations

from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import LoadBlocks, ReleaseInstance, StoreBlocks, VerifyInstance
from pinfold.core.errors import Refusal
from pinfold.core.events import BlocksStored, InstanceVerified
from pinfold.core.ids import Peer, Reason, Tier
from pinfold.core.reports import Register
from pinfold.testing import make_sample
from tests.cases.helpers import (
    count_freed_reports,
    make_fetch_response,
    make_small_node,
    occupied_slots,
)
from tests.support.directory_harness import N1, DirectoryHarness
from tests.support.executor_harness import wait_for_completions as wait_for_completions
from tests.support.node_harness import (
    C9,
    WRITER,
    block_content,
    make_copy_id,
    make_fetch,
    make_read,
    make_write,
    manifest_of,
)
from tests.support.node_harness import N2 as PEER

C1, C2, C3, C4 = (make_copy_id(number) for number in range(1, 5))


def test_c24_slots_are_not_reused_while_any_write_is_in_flight() -> None:
    """vLLM #45357.

    Two steps ran ahead. The first one's result ended the request and freed its blocks while the
    second was still writing them, so a finished request overwrote a block received over the
    network.

    In pinfold, each write in flight is a guard, whether the node's process writes or the engine
    writes through mapped memory.

    Source: vllm-project/vllm PR #45357. Checks: USE-1; Guards.
    """
    node = make_small_node(4)
    node.reserve(C1, "G")
    node.step(make_write(C1, "G", (0,), token="k"))
    node.step(make_write(C1, "G", (1,), token="k+1"))
    first, second = node.pending_operations(StoreBlocks)
    written_slots = occupied_slots(node, C1)
    node.complete_io(first)
    node.send_order(orders.Free(C1))  # the request ends while its second write is still pending
    assert not node.pending_operations(ReleaseInstance)
    node.send_order(make_fetch("H", C2))
    assert not occupied_slots(node, C2) & written_slots
    node.send_order(make_fetch("I", C3))
    assert node.items_reported_to_directory()[-1] == reports.CopyFailed(C3, Reason.NO_SPACE)
    node.complete_io(second)
    assert node.replies[-1][1].refusal.reason == "Freeing"
    node.complete_all_io()
    assert count_freed_reports(node, C1) == 1
    node.send_order(make_fetch("I", C4))
    assert occupied_slots(node, C4) == written_slots
    node.step(make_fetch_response(node, "I"))
    node.complete_all_io()
    assert node.read(C4).data == (block_content("I", 0), block_content("I", 1))

    mapped = make_small_node(4)
    mapped.reserve(C1, "G")
    for token in ("k", "k+1"):
        mapped.step(requests.Acquire(WRITER, token, f"process:{token}/1", C1, write=True))
    guards = [response.guard for response in mapped.sent_responses(requests.Guarded)]
    mapped.send_order(orders.Free(C1))
    mapped.step(requests.Let(WRITER, "let", guards[0]))
    assert not mapped.pending_operations(ReleaseInstance)
    mapped.tick(3_600_000)  # elapsed time does not prove that the writer has stopped
    assert not mapped.pending_operations(ReleaseInstance)
    mapped.step(events.ProcessExited("process:k+1/1"))
    mapped.complete_all_io()
    assert count_freed_reports(mapped, C1) == 1


def test_c25_slot_with_a_queued_write_is_not_reused() -> None:
    """Squid #444.

    A write for entry A waited in a disk queue. A was aborted and its slot released, and B was
    written to that slot. Then A's old write ran and overwrote B.

    In pinfold, a queued write is itself a guard. B gets other slots or none, and its data is
    correct in every execution order. Likewise, the source of a queued read is not reused, even if
    the reader has left.

    Source: squid-cache/squid PR #444. Checks: USE-1, COPY-1; Guards.
    """
    for order in permutations(("A writes", "B writes", "free")):
        node = make_small_node(4)
        node.reserve(C1, "A")
        node.step(make_write(C1, "A"))
        slow = node.oldest_operation(StoreBlocks)
        aborted_slots = occupied_slots(node, C1)
        node.step(requests.AbortWrite(WRITER, "abort", C1))
        assert node.items_reported_to_directory() == [reports.CopyFailed(C1, Reason.CANCELLED)]
        node.send_order(orders.Free(C1))
        node.reserve(C2, "B")
        assert not occupied_slots(node, C2) & aborted_slots
        node.reserve(C3, "more")
        assert node.items_reported_to_directory()[-1] == reports.CopyFailed(C3, Reason.NO_SPACE)
        node.step(make_write(C2, "B"))
        fast = node.pending_operations(StoreBlocks)[-1]
        for action in order:
            if action == "A writes":
                node.complete_io(slow)
            elif action == "B writes":
                node.complete_io(fast)
            elif node.pending_operations(ReleaseInstance):
                node.complete_io(node.oldest_operation(ReleaseInstance))
        node.complete_all_io()
        node.step_and_complete_io(requests.EndWrite(WRITER, "end", C2, manifest_of("B")))
        assert node.read(C2).data == (block_content("B", 0), block_content("B", 1)), order
        assert count_freed_reports(node, C1) == 1

    node = make_small_node(2)
    node.put(C1, "A")
    node.step(make_read(C1))
    load = node.oldest_operation(LoadBlocks)
    node.send_order(orders.Free(C1))
    node.reserve(C2, "B")
    assert node.items_reported_to_directory()[-1] == reports.CopyFailed(C2, Reason.NO_SPACE)
    node.complete_io(load)
    assert node.sent_responses(requests.Blocks)[-1].data == (
        block_content("A", 0),
        block_content("A", 1),
    )
    node.complete_all_io()
    node.reserve(C3, "B")
    assert len(occupied_slots(node, C3)) == 2


def test_c26_transfer_handle_is_invalid_after_peer_restarts() -> None:
    """NIXL #2027 and #2051.

    A prepared transfer identified its peer by name. The peer left and rejoined under that name, and
    posting the old handle used freed registration data.

    In pinfold, a peer's guard carries the incarnation of its registration. `PeerGone` ends only
    that incarnation's guards. A handle of the previous incarnation is unknown, and a fetch from
    that incarnation reports a failure.

    Source: ai-dynamo/nixl PR #2027 and PR #2051. Checks: FENCE-1, USE-1; Guards; Fencing.
    """
    node = make_small_node(8)
    node.put(C1, "G")
    peer = Peer("node/n2")
    for incarnation in (5, 9):
        node.step(requests.Acquire(peer, f"g{incarnation}", f"peer:n2/{incarnation}", C1))
    old, new = (response.guard for response in node.sent_responses(requests.Guarded))
    node.step(orders.PeerGone(0, 1, PEER, 5))
    node.expect_refusal(requests.Let(peer, "let", old), "UnknownGuard")
    # A duplicate or late `PeerGone` does not affect the newer registration.
    node.expect_no_change(orders.PeerGone(0, 1, PEER, 5))
    node.send_order(orders.Free(C1))
    assert not node.pending_operations(ReleaseInstance)
    node.expect_refusal(requests.Acquire(peer, "again", "peer:n2/5", C1), "Freeing")
    node.step(requests.Let(peer, "let", new))
    node.complete_all_io()
    assert count_freed_reports(node, C1) == 1

    # The source restarts during a fetch, and its new incarnation does not have the copy.
    node.send_order(make_fetch("H", C2))
    request = node.sent_messages(requests.Read)[-1]
    node.step(requests.NodeRefused(PEER, request.token, C9, Refusal("StaleCopy")))
    assert node.items_reported_to_directory()[-1] == reports.CopyFailed(C2, Reason.FAILED)
    node.expect_no_change(make_fetch_response(node, "H"))
    node.send_order(orders.Free(C2))
    node.complete_all_io()
    node.send_order(make_fetch("H", C3))
    node.step(make_fetch_response(node, "H"))
    node.complete_all_io()
    assert node.items_reported_to_directory()[-1] == reports.CopyDone(C3, manifest_of("H"))

    # In the directory, registering the same boot ID again keeps the registration, and sends no
    # `PeerGone`.
    world = DirectoryHarness()
    first = world.incarnation_of(N1)
    world.step(Register(N1, "b1", Peer("node/n1"), 100))
    assert world.incarnation_of(N1) == first
    assert not [message for _, message in world.sent if isinstance(message, orders.PeerGone)]
    world.register(N1, boot="b2")
    assert world.incarnation_of(N1) > first
    gone = [message for _, message in world.sent if isinstance(message, orders.PeerGone)]
    assert [(notice.node, notice.incarnation) for notice in gone] == [(N1, first)]


class StagingBuffer(bytearray):
    """A staging buffer, which its pool would reuse as soon as it is unreferenced."""


class BlockingTier(MemoryTier):
    """A tier whose writes block until the test sets `may_write`."""

    def __init__(self) -> None:
        super().__init__()
        self.may_write = threading.Event()

    def write(self, *args: object) -> None:
        assert self.may_write.wait(20)
        super().write(*args)  # type: ignore[arg-type]


def test_c42_queued_write_keeps_staging_buffer_alive() -> None:
    """TensorRT-LLM #15546 (and PyTorch #130785, #86264).

    An asynchronous copy reads its source when it runs, not when it is queued. A staging buffer that
    served successive steps was overwritten first, or the last reference to a pinned source was
    dropped.

    The device in this test is a thread that runs when the test allows it. The queued write keeps
    its buffers alive until then, and releases them afterward. Verification of the written data
    waits for the write.

    Source: NVIDIA/TensorRT-LLM PR #15546 (also pytorch/pytorch issue #130785, #86264). Checks:
    USE-1, BYTES-1; Guards.
    """
    device = BlockingTier()
    sample = make_sample(1)
    executor = ThreadedExecutor({Tier.SSD: device}, workers=2)
    try:
        pool = [StagingBuffer(block) for block in sample.data]
        buffer_refs = [weakref.ref(buffer) for buffer in pool]
        executor.submit(
            StoreBlocks(
                1, sample.instance, sample.spec, sample.blocks, sample.checksums, tuple(pool)
            )
        )
        executor.submit(VerifyInstance(2, sample.instance, sample.spec, sample.manifest))
        del pool
        gc.collect()
        assert all(ref() is not None for ref in buffer_refs)
        assert executor.poll() == []
        device.may_write.set()
        completions = wait_for_completions(executor, 2)
        assert completions == [
            BlocksStored(1, sample.copy),
            InstanceVerified(2, sample.copy, sample.manifest),
        ]
        gc.collect()
        assert all(ref() is None for ref in buffer_refs)
        executor.submit(LoadBlocks(3, sample.instance, sample.spec, sample.blocks))
        (loaded,) = wait_for_completions(executor, 1)
        assert isinstance(loaded, events.BlocksLoaded)
        executor.submit(ReleaseInstance(4, sample.instance))
        wait_for_completions(executor, 1)
        # The loaded data belongs to the reader, and stays valid after the slots are released.
        assert tuple(bytes(block) for block in loaded.data) == sample.data
    finally:
        device.may_write.set()
        assert executor.close()
