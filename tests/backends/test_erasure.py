"""Erasure removes all freed bytes from a slab, and nothing else."""

from contextlib import closing

import pytest

from pinfold.backends.tier import TierIo
from pinfold.backends.tiers import files
from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.erasure import Eraser
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.ids import SLOT_BYTES, Tier
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance as Suite


def make_block(number, slot, size=SLOT_BYTES):
    return make_sample(number, (size,), slots=(slot,), tier=Tier.DRAM)


def check_erasure(tier, read_slab):
    """One freed slot stays free, one is reused in part, and one is released late."""
    freed = [make_block(number, number) for number in range(3)]
    live = [make_block(4, 1, 100), make_block(5, 2)]
    for sample in freed:
        Suite.put(tier, sample)
        tier.release(sample.instance)
    for sample in live:
        Suite.put(tier, sample)
    tier.release(freed[2].instance)
    assert freed[0].data[0] in read_slab(), "an ordinary free erases nothing"
    tier.erase_freed()
    blocks = (b"", *(sample.data[0] for sample in live), b"")
    assert read_slab() == b"".join(block.ljust(SLOT_BYTES, b"\0") for block in blocks)


def test_dram_keeps_only_live_bytes():
    with closing(DramTier(4)) as tier:
        check_erasure(tier, lambda: bytes(tier._slab))


def test_hbm_keeps_only_live_bytes():
    pytest.importorskip("torch", reason="needs torch: make torch")
    from pinfold.backends.tiers.hbm import HbmTier

    with closing(HbmTier(4, "cpu")) as tier:
        check_erasure(tier, lambda: tier._slab.numpy().tobytes())


def test_bytes_received_in_place_are_erased_only_after_their_release(monkeypatch):
    monkeypatch.setattr("pinfold.backends.tiers.dram.ERASE_WAIT_S", 0)
    with closing(DramTier(1)) as tier:
        Suite.put(tier, old := make_block(1, 0))
        tier.release(old.instance)
        new = make_block(2, 0)
        tier.expose(new.instance, new.spec, (0,))[0][0][:] = new.data[0]
        with pytest.raises(TierIo, match="unfinished write"):  # old bytes may still be there
            tier.erase_freed()
        assert bytes(tier._slab) == new.data[0]
        tier.release(new.instance)
        tier.erase_freed()
        assert not tier._slab.any()


def test_erasure_counts_only_after_the_disk_has_synced(tmp_path, monkeypatch):
    errors = []
    outcomes = [None, TierIo("no")]

    def sync(_fd):
        if error := outcomes.pop():
            raise error

    monkeypatch.setattr(files, "sync_deletions", sync)
    with closing(SsdTier(tmp_path)) as tier:
        eraser = Eraser([tier], errors.append)
        erased = []
        for _ in range(3):
            eraser.request(7)
            eraser._thread.join()
            erased.append(eraser.erased)
    assert (erased, errors) == ([0, 7, 7], ["no"])
