"""The frames of compressed blocks, which all releases must read from each other."""

import sys

import pytest
from compression import zstd

from pinfold.backends.tier import TierCorrupt
from pinfold.backends.tiers.compression import compress_blocks, decompress_block
from pinfold.cli.doctor.findings import ProbeFailure
from pinfold.cli.doctor.tiers import probe_shared_store
from pinfold.settings import StoreSettings

BLOCK = memoryview(b"kv" * 500)
STORED = memoryview(bytes.fromhex("28b52ffd60e8024d0000106b760100e3ab1c16"))
"""`BLOCK`, as releases up to 0.12 have stored it with the library zstandard."""


def test_frame_of_an_earlier_release_is_read():
    assert decompress_block("object", STORED, len(BLOCK)) == BLOCK


def test_each_frame_has_the_size_of_its_block():
    frames = compress_blocks([BLOCK, BLOCK[:100]])
    assert [zstd.get_frame_info(frame).decompressed_size for frame in frames] == [1_000, 100]


@pytest.mark.parametrize(
    ("stored", "size"),
    [(STORED, 999), (STORED, 1_001), (STORED[:-1], 1_000), (STORED[:5], 1_000), (BLOCK, 1_001)],
)
def test_damaged_frame_is_corrupt(stored, size):
    with pytest.raises(TierCorrupt):
        decompress_block("object", stored, size)


def test_doctor_names_the_extra_if_zstd_is_missing(tmp_path, monkeypatch):
    store = StoreSettings(path=tmp_path, compression="zstd")
    assert not isinstance(probe_shared_store(store), ProbeFailure)
    monkeypatch.setitem(sys.modules, "compression", None)
    assert "pip install '.[zstd]'" in str(probe_shared_store(store))
