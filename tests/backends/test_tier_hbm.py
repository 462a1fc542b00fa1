"""Tests of the HBM tier: the conformance suite, delayed copies and a device that hangs.

They run on the CPU, or on a GPU with `make gpu`.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from threading import Thread
from typing import Any

import pytest

pytest.importorskip("torch")

import torch

from pinfold.backends.checksums import DEVICE_CHECKSUM, compute_checksums
from pinfold.backends.tier import ByteTier, TierCorrupt, TierFull, TierIo, TierLost
from pinfold.backends.tiers import hbm
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.hbm import CpuCopyEngine, HbmTier
from pinfold.core.effects import ReleaseInstance, StoreBlocks
from pinfold.core.events import BlocksStored, InstanceReleased, WorkFailed
from pinfold.core.ids import SLOT_BYTES, Tier
from pinfold.testing.samples import Sample, make_sample
from pinfold.testing.tiers import TierConformance, expect_error
from pinfold.testing.tiers.suite import seal_sample
from tests.support.executor_harness import wait_for_completions
from tests.support.waiting import wait_until

DEVICE = os.environ.get("PINFOLD_DEVICE", "cpu")


class TestHbmTier(TierConformance):
    slots = 64
    tier = Tier.HBM

    def open_tier(self) -> ByteTier:
        return HbmTier(self.slots, DEVICE)

    def turn_a_bit(self, tier: ByteTier, sample: Sample, block: int) -> None:
        assert isinstance(tier, HbmTier)
        tier._slab[tier._block_pieces[sample.copy, sample.instance.slots][block][0][0]] ^= 1


class DelayedCopyEngine(CpuCopyEngine):
    """A copy engine that defers its memory transfers until `held` is cleared."""

    def __init__(self) -> None:
        self.waiting: list[Callable[[], Any]] = []
        self.held = True

    def copy(self, target: Any, source: Any) -> None:
        self.waiting.append(lambda: target.copy_(source))

    def query(self) -> bool:
        if not self.held:
            while self.waiting:
                self.waiting.pop(0)()
        return not self.waiting


def make_sample_copy_in_hbm(number: int) -> Sample:
    return make_sample(number, (100, 60), slots=(2 * number, 2 * number + 1), tier=Tier.HBM)


def test_blocks_larger_than_the_staging_buffer_are_copied_in_pieces(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hbm, "STAGING_BYTES", 5_000)
    tier = HbmTier(16, DEVICE)
    sample = make_sample(1, (20_000, 7, 9_000), slots=(9, 1, 2, 3, 4, 0, 12, 11, 10), tier=Tier.HBM)
    TierConformance.put(tier, sample)
    TierConformance.assert_readable(tier, sample)


def test_release_waits_for_in_flight_device_copy() -> None:
    """The release waits for the GPU transfer, so that the slots are not reused during the
    transfer.
    """
    engine = DelayedCopyEngine()
    tier = HbmTier(8, engine=lambda: engine, device="cpu")
    sample = make_sample_copy_in_hbm(1)
    executor = ThreadedExecutor({Tier.HBM: tier})
    executor.submit(
        StoreBlocks(1, sample.instance, sample.spec, (0,), sample.checksums[:1], sample.data[:1])
    )
    executor.submit(ReleaseInstance(2, sample.instance))
    wait_until(lambda: engine.waiting, "the copy has begun")
    assert executor.poll() == []
    assert tier.copies() == (sample.copy,)
    engine.held = False
    assert wait_for_completions(executor, 2) == [
        BlocksStored(1, sample.copy),
        InstanceReleased(2, sample.copy),
    ]
    assert tier.copies() == ()
    executor.close()


def test_hung_device_is_lost_with_all_its_copies() -> None:
    engine = DelayedCopyEngine()
    engine.held = False
    loss_reasons: list[str] = []
    tier = HbmTier(
        8, engine=lambda: engine, device="cpu", timeout_s=0.05, on_device_lost=loss_reasons.append
    )
    first, second = make_sample_copy_in_hbm(1), make_sample_copy_in_hbm(2)
    TierConformance.put(tier, first)
    engine.held = True
    executor = ThreadedExecutor({Tier.HBM: tier})
    executor.submit(
        StoreBlocks(1, second.instance, second.spec, (0,), second.checksums[:1], second.data[:1])
    )
    (failed,) = wait_for_completions(executor, 1)
    assert isinstance(failed, WorkFailed)
    executor.close()
    assert "copy timed out after 0.05 s" in str(
        expect_error(TierLost, tier.load, first.instance, first.spec, (0,))
    )
    assert loss_reasons == ["a device copy timed out after 0.05 s"], "the loss is reported once"
    tier.close()
    engine.held = False
    assert engine.query(), "the delayed copy's buffers must still be allocated"


def test_not_waiting_for_the_gpu_transfer_is_detected_as_corruption(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(HbmTier, "_wait_for_event", lambda *_: None)
    with pytest.raises(TierCorrupt):
        test_hung_device_is_lost_with_all_its_copies()


def test_missing_or_full_gpu_gives_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    if not torch.cuda.is_available():
        assert "cuda can't be used" in str(expect_error(TierIo, HbmTier, 1))

    def raise_out_of_memory(*_: Any, **__: Any) -> Any:
        raise torch.OutOfMemoryError("CUDA out of memory.\nMore lines")

    monkeypatch.setattr(hbm.torch, "zeros", raise_out_of_memory)
    assert (
        str(expect_error(TierFull, HbmTier, 1, "cpu"))
        == "cannot allocate 4096 bytes on cpu: CUDA out of memory."
    )


def test_hbm_tier_supports_concurrent_reads_and_writes() -> None:
    tier = HbmTier(64, DEVICE)
    samples = [
        make_sample(first, (3_000, 5_000), slots=(first, first + 2, first + 1), tier=Tier.HBM)
        for first in range(0, 48, 3)
    ]
    errors: list[BaseException] = []

    def write_read_and_release(sample: Sample) -> None:
        try:
            for _ in range(5):
                TierConformance.put(tier, sample)
                TierConformance.assert_readable(tier, sample)
                tier.release(sample.instance)
        # The main thread asserts that there were no errors.
        except BaseException as error:  # noqa: BLE001
            errors.append(error)

    threads = [Thread(target=write_read_and_release, args=(sample,)) for sample in samples]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []


def test_erasure_spares_freed_slots_that_a_device_write_has_reused() -> None:
    tier = HbmTier(4, DEVICE)
    old, new = (make_sample(n, (9_000, 100), slots=(2, 0, 3, 1), tier=Tier.HBM) for n in (1, 2))
    TierConformance.put(tier, old)
    tier.release(old.instance)
    blocks = [torch.tensor(list(each), dtype=torch.uint8, device=DEVICE) for each in new.data]
    snapshot = tier.snapshot_blocks([[block] for block in blocks])
    assert snapshot is not None
    tier.write(new.instance, new.spec, (0, 1), new.checksums, snapshot[0])
    assert seal_sample(tier, new) == new.manifest
    tier.erase_freed()
    TierConformance.assert_readable(tier, new)


def test_checksum_of_a_large_block_needs_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hbm, "STAGING_BYTES", 2 * SLOT_BYTES)
    tier = HbmTier(1, DEVICE)
    block = torch.ones(5 * SLOT_BYTES, dtype=torch.uint8, device=DEVICE)
    batch_slots = []
    add_up = torch.Tensor.sum

    def record_and_add_up(products: Any, axis: int) -> Any:
        batch_slots.append(len(products))
        return add_up(products, axis)

    monkeypatch.setattr(torch.Tensor, "sum", record_and_add_up)
    snapshot = tier.snapshot_blocks([[block]])
    assert snapshot is not None
    assert snapshot[1] == compute_checksums(DEVICE_CHECKSUM, [b"\1" * len(block)])
    assert batch_slots == [2, 2, 1]


def test_closed_tier_frees_its_device_memory() -> None:
    tier = HbmTier(1, DEVICE)
    memory = weakref.ref(tier._slab.untyped_storage())
    assert memory() is not None
    tier.close()
    assert memory() is None
