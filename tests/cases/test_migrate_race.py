"""Moves that race with a write, with another move, or with the release of another group."""

import random
from pathlib import Path

from attrs import evolve

from pinfold.backends.tier import TierFull
from pinfold.backends.tiers.blockfile import compute_file_layout
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core import commands as commands
from pinfold.core import orders, reports, requests
from pinfold.core.effects import (
    CloneInstance,
    LoadBlocks,
    ReleaseInstance,
    StoreBlocks,
    Transfer,
    VerifyInstance,
)
from pinfold.core.ids import Reason, Tier
from pinfold.core.node.state import TierRoom
from pinfold.testing import Sample, make_sample
from tests.cases.helpers import count_freed_reports, make_small_node
from tests.support.directory_harness import N2, DirectoryHarness, group_id_of
from tests.support.node_harness import (
    STORE,
    WRITER,
    NodeHarness,
    block_content,
    make_config,
    make_copy_id,
    make_read,
    make_spec,
    make_write,
    manifest_of,
)

C1, C5 = make_copy_id(1), make_copy_id(5)


def test_c29_group_is_not_moved_before_its_write_ends() -> None:
    """vLLM #46278 (#45704).

    A block counted as complete once its tokens were confirmed, so its offload began while the
    device was still writing it. Garbage was saved, and nothing failed until the block was read.

    In pinfold, a group is sealed only after storage I/O reports the write complete and the data is
    verified. An unsealed group cannot be moved, and a copy job that arrives before the write
    finishes copies nothing.

    Source: vllm-project/vllm PR #46278 (issue #45704). Checks: COPY-1; Writes.
    """
    world = DirectoryHarness()
    created = world.create("G")
    world.expect_refusal(commands.Move(group_id_of("G"), N2), "NotSealed")
    world.report_write_verified(created.copy)
    world.execute(commands.Unpin(created.hold))
    world.start_move("G")

    node = make_small_node(8, stores=(STORE,))
    node.reserve(C1, "G")
    node.step(make_write(C1, "G"))
    write = node.oldest_operation(StoreBlocks)
    # The writer declares the write complete while its I/O is still pending.
    node.step(requests.EndWrite(WRITER, "end", C1, manifest_of("G")))
    assert node.pending_operations(VerifyInstance) == node.items_reported_to_directory() == []
    node.expect_refusal(make_read(C1), "NotVerified")
    node.send_order(orders.Spill(C5, make_spec("G"), manifest_of("G"), C1, STORE, 5_000))
    assert node.items_reported_to_directory() == [reports.CopyFailed(C5, Reason.LOST)]
    assert not node.pending_operations(CloneInstance)
    node.complete_io(write)
    node.complete_io(node.oldest_operation(VerifyInstance))
    assert node.items_reported_to_directory()[-1] == reports.Sealed(C1, manifest_of("G"))
    node.send_order(
        orders.Spill(make_copy_id(6), make_spec("G"), manifest_of("G"), C1, STORE, 5_000)
    )
    node.complete_all_io()
    assert node.items_reported_to_directory()[-1] == reports.CopyDone(
        make_copy_id(6), manifest_of("G")
    )
    assert node.read(C1).data == (block_content("G", 0), block_content("G", 1))

    # `EndWrite` is refused while a writer in another process still has write access.
    mapped = make_small_node(8)
    mapped.reserve(C1, "G")
    mapped.step(requests.Acquire(WRITER, "w", "process:7/1", C1, write=True))
    mapped.expect_refusal(requests.EndWrite(WRITER, "end", C1, manifest_of("G")), "Incomplete")


def accessed_slots(operation: Transfer) -> tuple[set[tuple[Tier, int]], set[tuple[Tier, int]]]:
    """Return `(slots read, slots written or released)` for a storage operation."""
    if isinstance(operation, CloneInstance):
        source, target = operation.source, operation.target
        return {(source.tier, slot) for slot in source.slots}, {
            (target.tier, slot) for slot in target.slots
        }
    assert isinstance(operation, StoreBlocks | LoadBlocks | VerifyInstance | ReleaseInstance)
    slots = {(operation.instance.tier, slot) for slot in operation.instance.slots}
    return (
        (set(), slots) if isinstance(operation, StoreBlocks | ReleaseInstance) else (slots, set())
    )


def check_no_slot_conflicts(node: NodeHarness) -> None:
    """Assert that no pending storage operation writes a slot that another one reads or writes."""
    accesses = [accessed_slots(operation) for operation in node.operations.values()]
    for number, (_, writes) in enumerate(accesses):
        for other, (reads, other_writes) in enumerate(accesses):
            assert number == other or not writes & (reads | other_writes)


def test_c31_tier_moves_never_conflict_on_a_slot() -> None:
    """TensorRT-LLM #9056.

    Demotions, promotions and partial copies shared host slots. Waits between them were missing, or
    were tracked by logical IDs that move between slots.

    In this test, reads promote and demote groups between small HBM and DRAM tiers, and the device
    runs queued operations in random order. No two pending operations conflict on a slot, and every
    read returns the right data.

    Source: NVIDIA/TensorRT-LLM PR #9056. Checks: USE-1, BYTES-1; Guards; Tiering within a node.
    """
    moved = 0
    for seed in range(12):
        rng = random.Random(seed)
        tiers = (
            TierRoom(Tier.HBM, 4, high_percent=70, low_percent=50),
            TierRoom(Tier.DRAM, 6, high_percent=100),
        )
        node = NodeHarness(make_config(tiers=tiers, group_slots=1, local_moves_max=2, stores=()))
        node.register()
        names: dict[int, str] = {}
        for step in range(120):
            roll = rng.random()
            if roll < 0.5 and node.operations:
                operation = rng.choice(list(node.operations.values()))
                moved += isinstance(operation, CloneInstance)
                node.complete_io(operation)
            elif roll < 0.8 and names:
                number = rng.choice(sorted(names))
                node.step(make_read(make_copy_id(number), 0, token=f"{number} {step}"))
            elif roll < 0.9 and len(names) < 6:
                names[step + 1] = f"g{step}"
                node.reserve(make_copy_id(step + 1), f"g{step}", 1, Tier.HBM)
                node.step_and_complete_io(
                    evolve(
                        make_write(make_copy_id(step + 1), f"g{step}", (0,)),
                        manifest=manifest_of(f"g{step}", 1),
                    )
                )
            elif len(names) > 4:
                victim = rng.choice(sorted(names))
                del names[victim]
                node.send_order(orders.Free(make_copy_id(victim)))
            check_no_slot_conflicts(node)
            node.now += 100
        node.complete_all_io()
        for response in node.sent_responses(requests.Blocks):
            number = response.copy.revision - 1
            assert response.data == (block_content(f"g{number}", 0),)
        assert not [
            response
            for response in node.sent_responses(requests.NodeRefused)
            if response.refusal.reason == "Corrupt"
        ]
        for number, name in names.items():
            assert node.read(make_copy_id(number), 0).data == (block_content(name, 0),)
    assert moved > 40

    two_readers = make_small_node(4)
    two_readers.put(C1, "G")
    for token in ("one", "two"):
        two_readers.step(make_read(C1, token=token))
    # Two reads of one slot run concurrently.
    assert len(two_readers.pending_operations(LoadBlocks)) == 2
    two_readers.send_order(orders.Free(C1))
    two_readers.complete_all_io()
    assert count_freed_reports(two_readers, C1) == 1


def write_sample(tier: SsdTier, sample: Sample) -> None:
    tier.write(sample.instance, sample.spec, sample.blocks, sample.checksums, sample.data)


def test_c36_releasing_one_ssd_copy_keeps_the_others(tmp_path: Path) -> None:
    """Ray #16153.

    Several objects were spilled into one file, whose reference count rose after each location was
    announced. The first object was announced, counted and evicted before the others were counted,
    so the file was deleted with all of them.

    In pinfold, each copy has its own file, which is published atomically. Its space is reserved at
    the first block, before the copy is announced. After a crash, a file is either published or
    removed, and usage is recounted from the remaining files.

    Source: ray-project/ray PR #16153. Checks: CAP-1, COPY-1, DUR-1; Reconciliation.
    """
    folder = tmp_path / "ssd"
    first, second, third = (make_sample(number) for number in (1, 2, 3))
    capacity = sum(
        compute_file_layout(sample.copy, sample.spec).file_bytes
        for sample in (first, second, third)
    )
    tier = SsdTier(folder, capacity_bytes=capacity)
    for sample in (first, second, third):
        write_sample(tier, sample)
    assert tier.used_bytes == capacity
    full = False
    try:
        write_sample(tier, make_sample(4))
    except TierFull:
        full = True
    assert full
    tier.verify(first.instance, first.spec, first.manifest)
    tier.release(first.instance)  # evicted before the other two files are published
    assert tier.used_bytes == capacity - compute_file_layout(first.copy, first.spec).file_bytes
    tier.verify(second.instance, second.spec, second.manifest)
    assert (
        tuple(bytes(block) for block in tier.load(second.instance, second.spec, second.blocks)[1])
        == second.data
    )
    tier.close()  # simulates a crash: the third file is written but not published

    reopened = SsdTier(folder, capacity_bytes=capacity)
    report = reopened.scan()
    assert [found.copy for found in report.found] == [second.copy]
    assert len(report.removed) == 1
    assert reopened.used_bytes == compute_file_layout(second.copy, second.spec).file_bytes
    reopened.release(second.instance)
    reopened.release(second.instance)
    assert (reopened.used_bytes, reopened.copies()) == (0, ())
    reopened.close()
