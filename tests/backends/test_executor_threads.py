"""Tests of the threaded executor: per-copy order, queue limits, wakeups, bugs and shutdown."""

import select
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from pinfold.backends.tier import ByteTier, TierRefused
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core.commands import Spec
from pinfold.core.effects import CloneInstance, Instance, LoadBlocks, ReleaseInstance, StoreBlocks
from pinfold.core.events import BlocksLoaded, BlocksStored, InstanceReleased, WorkFailed
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.requests import Payload
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance, expect_error
from tests.support.executor_harness import (
    make_copy_to_ssd_operation,
    make_sample_copy_in_dram,
    make_ssd_write,
    make_tier_instance_of_copy,
    wait_for_completions,
)
from tests.support.waiting import assert_is_prompt

put = TierConformance.put
assert_readable = TierConformance.assert_readable


class BlockableTier(MemoryTier):
    """A memory tier whose writes block until `open` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.open = threading.Event()
        self.reached = threading.Event()
        self.order: list[str] = []

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        self.reached.set()
        assert self.open.wait(60)
        self.order.append(f"write {instance.copy.revision}")
        super().write(instance, spec, blocks, checksums, data)

    def release(self, instance: Instance) -> None:
        self.order.append(f"release {instance.copy.revision}")
        super().release(instance)


@pytest.fixture
def blockable_tier() -> Iterator[BlockableTier]:
    tier = BlockableTier()
    yield tier
    tier.open.set()


@pytest.fixture
def make_executor() -> Iterator[Callable[..., ThreadedExecutor]]:
    executors: list[ThreadedExecutor] = []

    def build_executor(tiers: dict[Tier, ByteTier], **options: Any) -> ThreadedExecutor:
        executors.append(ThreadedExecutor(tiers, **options))
        return executors[-1]

    yield build_executor
    for executor in executors:
        assert executor.close()


def test_slow_disk_does_not_delay_dram_writes(
    make_executor: Callable[..., ThreadedExecutor], blockable_tier: BlockableTier
) -> None:
    memory = MemoryTier()
    sample = make_sample_copy_in_dram(9)
    executor = make_executor({Tier.DRAM: memory, Tier.SSD: blockable_tier})
    executor.submit(make_ssd_write(1, 1))
    executor.submit(
        StoreBlocks(2, sample.instance, sample.spec, sample.blocks, sample.checksums, sample.data)
    )
    # The DRAM write completed inside `submit`.
    assert executor.poll() == [BlocksStored(2, sample.copy)]
    assert executor.pending == 1
    blockable_tier.open.set()
    assert wait_for_completions(executor, 1) == [BlocksStored(1, CopyId(0, 1, 0))]


def test_operations_on_one_copy_keep_order_across_tiers(
    make_executor: Callable[..., ThreadedExecutor], blockable_tier: BlockableTier
) -> None:
    memory = MemoryTier()
    sample = make_sample_copy_in_dram(1)
    put(memory, sample)
    executor = make_executor({Tier.DRAM: memory, Tier.SSD: blockable_tier}, workers=3)
    executor.submit(make_copy_to_ssd_operation(1, sample))
    # A DRAM release normally runs inline, but this one must wait for the clone that reads the
    # instance.
    executor.submit(ReleaseInstance(2, sample.instance))
    executor.submit(ReleaseInstance(3, make_tier_instance_of_copy(sample.copy, Tier.SSD)))
    # This release is for a different copy, so it does not wait for the clone.
    executor.submit(ReleaseInstance(4, make_tier_instance_of_copy(CopyId(0, 5, 0), Tier.SSD)))
    assert wait_for_completions(executor, 1) == [InstanceReleased(4, CopyId(0, 5, 0))]
    assert executor.poll() == []
    assert_readable(memory, sample)
    blockable_tier.open.set()
    assert [completion.job for completion in wait_for_completions(executor, 3)] == [1, 2, 3]
    assert blockable_tier.order == ["release 5", "write 1", "release 1"]
    assert memory.copies() == ()


def test_many_copies_complete_on_few_workers(
    make_executor: Callable[..., ThreadedExecutor],
) -> None:
    memory = MemoryTier()
    ssd = MemoryTier()
    executor = make_executor({Tier.DRAM: memory, Tier.SSD: ssd}, workers=3)
    samples = [make_sample_copy_in_dram(number, 2 * number) for number in range(40)]
    for sample in samples:
        put(memory, sample)
        executor.submit(make_copy_to_ssd_operation(sample.copy.revision, sample))
        executor.submit(
            LoadBlocks(
                100 + sample.copy.revision,
                make_tier_instance_of_copy(sample.copy, Tier.SSD),
                sample.spec,
                sample.blocks,
            )
        )
        executor.submit(ReleaseInstance(200 + sample.copy.revision, sample.instance))
    done = wait_for_completions(executor, 120)
    assert not [each for each in done if isinstance(each, WorkFailed)]
    position = {each.job: index for index, each in enumerate(done)}
    assert all(position[n] < position[100 + n] < position[200 + n] for n in range(40))
    assert (executor.pending, memory.copies()) == (0, ())


def test_full_io_queue_refuses_writes_but_not_releases(
    make_executor: Callable[..., ThreadedExecutor], blockable_tier: BlockableTier
) -> None:
    executor = make_executor({Tier.SSD: blockable_tier}, workers=1, limit=2)
    for number in (1, 2, 3):
        executor.submit(make_ssd_write(number, number))
    assert executor.poll() == [
        WorkFailed(3, CopyId(0, 3, 0), Reason.FAILED, "the I/O queue is full (2 jobs)")
    ]
    executor.submit(ReleaseInstance(4, make_tier_instance_of_copy(CopyId(0, 8, 0), Tier.SSD)))
    blockable_tier.open.set()
    assert sorted(
        done.job for done in wait_for_completions(executor, 3) if not isinstance(done, WorkFailed)
    ) == [1, 2, 4]
    executor.submit(make_ssd_write(5, 5))
    assert wait_for_completions(executor, 1) == [BlocksStored(5, CopyId(0, 5, 0))]


def test_executor_wakes_poll_loop_once_per_batch(
    make_executor: Callable[..., ThreadedExecutor], blockable_tier: BlockableTier
) -> None:
    woken: list[int] = []
    executor = make_executor({Tier.SSD: blockable_tier}, workers=1, wake=lambda: woken.append(1))
    assert select.select([executor], [], [], 0)[0] == []
    executor.submit(make_ssd_write(1, 1))
    executor.submit(make_ssd_write(2, 2))
    blockable_tier.open.set()
    while executor.pending:
        select.select([executor], [], [], 1)
    assert select.select([executor], [], [], 5)[0] == [executor]
    assert len(executor.poll()) == 2
    assert woken == [1]
    assert select.select([executor], [], [], 0)[0] == []


def test_buffers_are_released_before_completion(
    make_executor: Callable[..., ThreadedExecutor], blockable_tier: BlockableTier
) -> None:
    sample = make_sample(1)
    memory = [bytearray(block) for block in sample.data]

    def reuse_buffers() -> None:
        for block in memory:
            block.clear()  # raises BufferError while any view of the block exists

    executor = make_executor({Tier.SSD: blockable_tier}, workers=1, wake=reuse_buffers)
    executor.submit(
        StoreBlocks(
            1,
            sample.instance,
            sample.spec,
            sample.blocks,
            sample.checksums,
            tuple(map(memoryview, memory)),
        )
    )
    blockable_tier.open.set()
    assert wait_for_completions(executor, 1) == [BlocksStored(1, sample.copy)]
    assert memory == [b""] * len(memory)


def test_worker_exception_wakes_loop_and_is_raised(
    make_executor: Callable[..., ThreadedExecutor],
) -> None:
    class BrokenTier(MemoryTier):
        def release(self, instance: Instance) -> None:
            raise ZeroDivisionError("a bug")

    executor = make_executor({Tier.SSD: BrokenTier()})
    executor.submit(ReleaseInstance(1, make_tier_instance_of_copy(CopyId(0, 1, 0), Tier.SSD)))
    assert select.select([executor], [], [], 10)[0] == [executor]
    with pytest.raises(ZeroDivisionError, match="a bug"):
        executor.poll()


def test_close_skips_stuck_worker_and_drops_queue(blockable_tier: BlockableTier) -> None:
    executor = ThreadedExecutor({Tier.SSD: blockable_tier}, workers=1)
    executor.submit(make_ssd_write(1, 1))
    executor.submit(make_ssd_write(2, 2))
    assert blockable_tier.reached.wait(20)
    with assert_is_prompt(limit_s=5):
        assert not executor.close(timeout_s=0.1)
    expect_error(TierRefused, executor.submit, make_ssd_write(3, 3))
    blockable_tier.open.set()
    assert executor.close(timeout_s=10)
    assert [completion.job for completion in executor.poll()] == [1]
    assert blockable_tier.order == ["write 1"]


def test_executor_refuses_zero_workers_or_limit() -> None:
    expect_error(TierRefused, lambda: ThreadedExecutor({}, workers=0))
    expect_error(TierRefused, lambda: ThreadedExecutor({}, limit=0))


def test_hung_shared_store_does_not_block_local_io(blockable_tier, make_executor):
    """The hung store neither fills the local queue nor blocks reads of the clone's source."""
    memory = MemoryTier()
    sample = make_sample(1, tier=Tier.SSD)
    put(memory, sample)
    executor = make_executor({Tier.SSD: memory}, stores={"s": blockable_tier}, limit=1)
    executor.submit(
        CloneInstance(
            1,
            sample.instance,
            Instance(CopyId(0, 99, 0), Tier.REMOTE_SSD, place="s"),
            sample.spec,
            sample.manifest,
        )
    )
    assert blockable_tier.reached.wait(20)
    executor.submit(LoadBlocks(2, sample.instance, sample.spec, sample.blocks))
    assert [type(done) for done in wait_for_completions(executor, 1)] == [BlocksLoaded]
    blockable_tier.open.set()


def test_hung_demotion_does_not_block_reads_from_memory(blockable_tier, make_executor):
    memory = MemoryTier()
    sample = make_sample(1, tier=Tier.DRAM)
    put(memory, sample)
    executor = make_executor({Tier.DRAM: memory, Tier.SSD: blockable_tier})
    target = Instance(sample.copy, Tier.SSD)
    executor.submit(CloneInstance(1, sample.instance, target, sample.spec, sample.manifest))
    assert blockable_tier.reached.wait(20)
    executor.submit(LoadBlocks(2, sample.instance, sample.spec, sample.blocks))
    assert [type(done) for done in wait_for_completions(executor, 1)] == [BlocksLoaded]
    blockable_tier.open.set()


def test_hung_disk_does_not_keep_memory_from_being_used(blockable_tier, make_executor):
    memory = MemoryTier()
    old, new = make_sample(1, tier=Tier.DRAM), make_sample(2, tier=Tier.DRAM)
    put(memory, old)
    blockable_tier.release = lambda _instance: blockable_tier.open.wait(20)
    executor = make_executor({Tier.DRAM: memory, Tier.SSD: blockable_tier}, limit=1)
    executor.submit(ReleaseInstance(1, Instance(old.copy, Tier.SSD)))
    executor.submit(ReleaseInstance(2, old.instance))
    executor.submit(StoreBlocks(3, new.instance, new.spec, new.blocks, new.checksums, new.data))
    assert executor.poll() == [InstanceReleased(2, old.copy), BlocksStored(3, new.copy)]
    blockable_tier.open.set()


def test_abandoned_job_fails_and_the_next_one_on_its_copy_runs(blockable_tier, make_executor):
    executor = make_executor({Tier.SSD: blockable_tier}, workers=1)
    executor.abandoned_jobs = {2}
    executor.submit(make_ssd_write(1, 1))
    executor.submit(abandoned := make_ssd_write(2, 2))
    executor.submit(ReleaseInstance(3, abandoned.instance))
    blockable_tier.open.set()
    done = {each.job: each for each in wait_for_completions(executor, 3)}
    assert done[2].reason is Reason.CANCELLED
    assert (blockable_tier.order, executor.pending) == (["write 1", "release 2"], 0)


def test_job_fails_if_no_worker_can_start(make_executor, monkeypatch):
    class Refused(threading.Thread):
        def start(self):
            raise RuntimeError("can't start new thread")

    executor = make_executor({Tier.SSD: MemoryTier()})
    with monkeypatch.context() as patch:
        patch.setattr("pinfold.backends.tiers.executor.Thread", Refused)
        executor.submit(make_ssd_write(1, 1))
    assert ([type(each) for each in executor.poll()], executor.pending) == ([WorkFailed], 0)
    executor.submit(make_ssd_write(1, 2))
    assert wait_for_completions(executor, 1) == [BlocksStored(2, CopyId(0, 1, 0))]
