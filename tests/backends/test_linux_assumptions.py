"""Tests of what the tiers need from Linux: preallocation, core dumps and memory ordering."""

import errno
import os
from contextlib import closing

import pytest

from pinfold.backends.tiers import files, slab
from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance as Suite
from tests.backends.test_slab import make_sample_copy_in_dram, map_slab, read_from_slab
from tests.support.measuring import list_mappings


def test_unsupported_fallocate_is_not_emulated(tmp_path, monkeypatch):
    emulated = []
    samples = [make_sample(number) for number in range(3)]
    monkeypatch.setattr(files, "call_fallocate", lambda *_: errno.EOPNOTSUPP)
    monkeypatch.setattr(os, "posix_fallocate", lambda *arguments: emulated.append(arguments))
    with closing(SsdTier(tmp_path)) as tier:
        Suite.put(tier, samples[0])
        with tier.batch_writes():
            for sample in samples[1:]:
                Suite.put(tier, sample)
        for sample in samples:
            Suite.assert_readable(tier, sample)
    assert not emulated


@pytest.mark.own_process
def test_slab_is_left_out_of_core_dumps():
    with closing(DramTier(4)) as tier:
        tier._prefault_thread.join()  # while it runs, it has a mapping of its own
        reader = map_slab(tier)
        mappings = list_mappings(os.fstat(tier.shared_fd).st_ino)
        assert (len(mappings), reader.slots) == (2, 4)
        assert all("dd" in mapping.flags for mapping in mappings)


def read_with_stale_bytes(*ranges):
    """Read a group whose reused row still shows these byte ranges of its previous instance."""
    old, new = make_sample_copy_in_dram(1, 0), make_sample_copy_in_dram(2, 1)
    with closing(DramTier(4)) as tier:
        rows = tier._shared_slab._rows
        Suite.put(tier, old)
        stale = bytes(rows[:128])
        tier.release(old.instance)
        Suite.put(tier, new)
        assert read_from_slab(map_slab(tier), new).data == new.data
        for start, end in ranges:
            rows[start:end] = stale[start:end]
        return read_from_slab(map_slab(tier), new)


def test_stale_rows_under_a_new_stamp_are_not_read():
    assert read_with_stale_bytes((slab._PIECE_OFFSET, 128)) is None


def test_stale_rows_and_manifest_under_a_new_group_are_not_read():
    assert read_with_stale_bytes((slab._INSTANCE_FIELDS.size - 16, 128)) is None
