"""Tests of the HBM tier: the conformance suite, delayed copies and a device that hangs.

They run on the CPU, or on a GPU with `make gpu`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import Thread
from typing import Any

import pytest

pytest.importorskip("torch")

import torch

from pinfold.backends.tier import ByteTier, TierCorrupt, TierFull, TierIo, TierLost
from pinfold.backends.tiers import hbm
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.hbm import CpuCopyEngine, HbmTier
from pinfold.core.effects import ReleaseInstance, StoreBlocks
from pinfold.core.events import BlocksStored, InstanceReleased, WorkFailed
from pinfold.core.ids import Tier
from pinfold.testing.samples import Sample, make_sample
from pinfold.testing.tiers import TierConformance, expect_error
from tests.support.executor_harness import settle
from tests.support.processes import until

DEVICE = os.environ.get("PINFOLD_DEVICE", "cpu")


class TestHbmTier(TierConformance):
    slots = 64
    tier = Tier.HBM

    def open_tier(self) -> ByteTier:
        return HbmTier(self.slots, DEVICE)

    def turn_a_bit(self, tier: ByteTier, sample: Sample, block: int) -> None:
        assert isinstance(tier, HbmTier)
        tier._slab[tier._block_pieces[sample.copy, sample.instance.slots][block][0][0]] ^= 1


class Late(CpuCopyEngine):
    """A copy engine that defers its copies until `held` is cleared."""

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


def sample(number: int) -> Sample:
    return make_sample(number, (100, 60), slots=(2 * number, 2 * number + 1), tier=Tier.HBM)


def test_blocks_larger_than_pinned_memory_go_through_in_parts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hbm, "STAGING_BYTES", 5_000)
    tier, one = (
        HbmTier(16, DEVICE),
        make_sample(1, (20_000, 7, 9_000), slots=(9, 1, 2, 3, 4, 0, 12, 11, 10), tier=Tier.HBM),
    )
    TierConformance.put(tier, one)
    TierConformance.assert_readable(tier, one)


def test_a_copy_that_has_begun_holds_its_slots_whoever_gives_it_up() -> None:
    """The release is queued behind the copy, so that its slots are not reused while it runs."""
    engine = Late()
    tier, one = HbmTier(8, engine=lambda: engine, device="cpu"), sample(1)
    work = ThreadedExecutor({Tier.HBM: tier})
    work.submit(StoreBlocks(1, one.instance, one.spec, (0,), one.checksums[:1], one.data[:1]))
    work.submit(ReleaseInstance(2, one.instance))
    until(lambda: engine.waiting, "the copy has begun")
    assert work.poll() == []
    assert tier.copies() == (one.copy,)
    engine.held = False
    assert settle(work, 2) == [BlocksStored(1, one.copy), InstanceReleased(2, one.copy)]
    assert tier.copies() == ()
    work.close()


def test_a_device_that_never_signals_is_lost_with_all_that_it_had() -> None:
    engine = Late()
    engine.held = False
    told: list[str] = []
    tier = HbmTier(
        8, engine=lambda: engine, device="cpu", timeout_s=0.05, on_device_lost=told.append
    )
    one, two = sample(1), sample(2)
    TierConformance.put(tier, one)
    engine.held = True
    work = ThreadedExecutor({Tier.HBM: tier})
    work.submit(StoreBlocks(1, two.instance, two.spec, (0,), two.checksums[:1], two.data[:1]))
    (failed,) = settle(work, 1)
    assert isinstance(failed, WorkFailed)
    work.close()
    assert "copy timed out after 0.05 s" in str(
        expect_error(TierLost, tier.load, one.instance, one.spec, (0,))
    )
    assert told == ["a device copy timed out after 0.05 s"], "the loss is reported once"
    tier.close()
    engine.held = False
    assert engine.query(), "the delayed copy's buffers must still be allocated"


def test_a_tier_that_does_not_wait_for_its_device_is_found_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(HbmTier, "_wait_for_event", lambda *_: None)
    with pytest.raises(TierCorrupt):
        test_a_device_that_never_signals_is_lost_with_all_that_it_had()


def test_no_room_and_no_device_are_said(monkeypatch: pytest.MonkeyPatch) -> None:
    if not torch.cuda.is_available():
        assert "cuda can't be used" in str(expect_error(TierIo, HbmTier, 1))

    def full(*_: Any, **__: Any) -> Any:
        raise torch.OutOfMemoryError("CUDA out of memory.\nMore lines")

    monkeypatch.setattr(hbm.torch, "zeros", full)
    assert (
        str(expect_error(TierFull, HbmTier, 1, "cpu"))
        == "cannot allocate 4096 bytes on cpu: CUDA out of memory."
    )


def test_both_directions_and_many_threads_at_once() -> None:
    tier = HbmTier(64, DEVICE)
    samples = [
        make_sample(first, (3_000, 5_000), slots=(first, first + 2, first + 1), tier=Tier.HBM)
        for first in range(0, 48, 3)
    ]
    wrong: list[BaseException] = []

    def go(one: Sample) -> None:
        try:
            for _ in range(5):
                TierConformance.put(tier, one)
                TierConformance.assert_readable(tier, one)
                tier.release(one.instance)
        # The main thread asserts that there were no errors.
        except BaseException as error:  # noqa: BLE001
            wrong.append(error)

    threads = [Thread(target=go, args=(one,)) for one in samples]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert wrong == []
