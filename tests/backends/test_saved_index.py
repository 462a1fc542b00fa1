"""The saved index of an SSD tier. Each scan is compared with one that reads every header."""

import os
import random
import shutil
import zlib

import pytest

import pinfold
from pinfold.backends.tier import TierIo
from pinfold.backends.tiers import saved_index
from pinfold.backends.tiers.filetier import FileTier, published_file_name
from pinfold.backends.tiers.saved_index import INDEX_NAME
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Key, Layout, Tier, group_id, manifest_hash

MARK = "c1 n1"


@pytest.fixture(autouse=True)
def short_pages(monkeypatch):
    monkeypatch.setattr(saved_index, "PAGE_FILES", 3)


@pytest.fixture
def header_reads(monkeypatch):
    """The copies whose header a scan has read from their file."""
    reads = []
    find = FileTier.find

    def find_and_count(tier, copy, **options):
        reads.append(copy)
        return find(tier, copy, **options)

    monkeypatch.setattr(FileTier, "find", find_and_count)
    return reads


def make_instance(number):
    return Instance(CopyId(0, number, 0), Tier.SSD)


def store(tier, number, tenant="t", publishes=True):
    key = Key(tenant, "m", "1", Layout(), f"prefix-{number}-end", 1)
    block = bytes([number]) * 100
    spec = Spec(group_id(key), key, (len(block),), checksum="crc32")
    checksums = (zlib.crc32(block),)
    tier.write(make_instance(number), spec, (0,), checksums, (block,))
    if publishes:
        tier.verify(make_instance(number), spec, manifest_hash("crc32", spec.sizes, checksums))


def open_tier(folder, mark=MARK):
    tier = SsdTier(folder)
    tier.claim(mark, marked=False, used=True)
    return tier


def stop(tier):
    tier.save_index()
    tier.close()


def fill(folder, mark=MARK, tenant="t"):
    """Store copies 1 to 5 in files of their own, and 6 to 9 in one batch."""
    tier = open_tier(folder, mark)
    for number in range(1, 6):
        store(tier, number, tenant)
    with tier.batch_writes():
        for number in range(6, 10):
            store(tier, number, tenant)
    return tier


def scan(folder):
    tier = SsdTier(folder)
    tier.claim(MARK, marked=True, used=True)
    assert not (folder / INDEX_NAME).exists()
    report = tier.scan(verify_bytes=False)
    tier.close()
    return report


def test_start_after_each_clean_stop_reads_no_header(tmp_path, header_reads):
    stop(fill(tmp_path))
    for number in 10, 11:
        tier = open_tier(tmp_path)
        header_reads.clear()
        assert len(tier.scan(verify_bytes=False).found) == number - 1
        assert not header_reads
        store(tier, number)
        stop(tier)


def test_index_has_only_the_keys_of_published_files(tmp_path):
    tier = fill(tmp_path)
    tier.release(make_instance(2))
    tier.release(make_instance(7))
    store(tier, 10, publishes=False)
    stop(tier)
    saved = (tmp_path / INDEX_NAME).read_bytes()
    listed = [number for number in range(1, 11) if f"prefix-{number}-end".encode() in saved]
    assert listed == [1, 3, 4, 5, 6, 8, 9]
    assert (tmp_path / INDEX_NAME).stat().st_mode & 0o077 == 0


def flip_a_bit(path, rng):
    data = bytearray(path.read_bytes())
    data[rng.randrange(min(len(data), 1_000))] ^= 1 << rng.randrange(8)
    path.write_bytes(data)


def change_later(path, index):
    later_ns = index.stat().st_mtime_ns + 1
    os.utime(path, ns=(later_ns, later_ns))


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    "change", ["flip index", "cut index", "delete", "add", "flip file", "cut file", "other folder"]
)
def test_wrong_index_changes_no_scan(tmp_path, change, seed):
    rng = random.Random(seed)
    folder = tmp_path / "ssd"
    index = folder / INDEX_NAME
    stop(fill(folder))
    file = folder / published_file_name(make_instance(rng.randint(1, 5)).copy)
    if change == "flip index":
        flip_a_bit(index, rng)
    elif change == "cut index":
        os.truncate(index, rng.randrange(index.stat().st_size))
    elif change == "delete":
        file.unlink()
    elif change == "add":
        stale = index.read_bytes()
        tier = open_tier(folder)
        store(tier, 10)
        tier.close()
        index.write_bytes(stale)
    elif change == "flip file":
        flip_a_bit(file, rng)
        change_later(file, index)
    elif change == "cut file":
        os.truncate(file, rng.randrange(file.stat().st_size))
        change_later(file, index)
    else:
        stop(fill(tmp_path / "other", "c2 n1", "other tenant"))
        shutil.copy(tmp_path / "other" / INDEX_NAME, index)
    assert scan(folder) == scan(folder)


def test_purge_deletes_an_index_that_the_start_could_not(tmp_path, monkeypatch):
    stop(fill(tmp_path))

    def refuse(path):
        raise OSError(30, "Read-only file system")

    with monkeypatch.context() as read_only:
        read_only.setattr(os, "unlink", refuse)
        tier = open_tier(tmp_path)
        with pytest.raises(TierIo):
            tier.erase_freed()
    tier.erase_freed()
    assert not (tmp_path / INDEX_NAME).exists()
    tier.close()


def test_reopened_local_cache_reads_no_header_before_its_hits(tmp_path, header_reads):
    keys = [Key("t", "m", "1", Layout(), str(number), 1) for number in range(8)]
    with pinfold.LocalCache("1MiB", "1MiB", tmp_path) as cache:
        for key in keys:
            cache.put_cache(key, [key.prefix.encode()])
    header_reads.clear()
    with pinfold.LocalCache("1MiB", "1MiB", tmp_path) as cache:
        assert not header_reads
        assert [bytes(cache.get_cache(key).data[0]) for key in keys] == [
            b"%d" % n for n in range(8)
        ]
