"""Tests of transfers between the DRAM and SSD tiers: direct I/O, its fallback, and single reads."""

import ctypes
import errno
import mmap
import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from pinfold import Key, Layout, Tier
from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.backends.tiers.tierset import TierSet
from pinfold.client.calls import make_put_request
from pinfold.core.effects import CloneInstance, Instance, LoadBlocks, ReleaseInstance
from pinfold.core.events import InstanceCloned
from pinfold.core.ids import CopyId, Reason, manifest_hash
from pinfold.system.loans import LentBlock

KIB = 2**10
COPY = CopyId(0, 1, 0)
ON_SSD = Instance(COPY, Tier.SSD)
SIZES = {
    "one block": [512 * KIB],
    "many blocks": [16 * KIB] * 32,
    "unaligned end": [512 * KIB + 7],
    "unaligned blocks": [200_001] * 3,
    "small": [5, 0, 4_096],
}


class Group:
    """A group in fragmented DRAM slots, and a record of the file I/O that moves it."""

    def __init__(self, folder, sizes, monkeypatch):
        self.data = [os.urandom(size) for size in sizes]
        op = make_put_request(Key("t", "m", "r", Layout(), "g", len(sizes)), self.data).op
        self.spec = op.spec
        self.blocks = tuple(range(len(sizes)))
        self.manifest = manifest_hash(op.spec.checksum, op.spec.sizes, op.checksums)
        self.in_dram = Instance(COPY, Tier.DRAM, ((0, 1), (2, op.spec.slots - 1)))
        self.dram = DramTier(256)
        self.ssd = SsdTier(folder)
        self.folder = folder
        self.dram.write(self.in_dram, op.spec, self.blocks, op.checksums, op.data)
        self.dram.verify(self.in_dram, op.spec, self.manifest)
        self.tiers = TierSet({Tier.DRAM: self.dram, Tier.SSD: self.ssd}, {})
        self.calls = []
        """`(function, is direct, bytes)` of each read and write."""
        for name in ("pread", "preadv", "pwritev"):
            monkeypatch.setattr(os, name, self._wrap_call(name, getattr(os, name)))

    def _wrap_call(self, name, function):
        def record_call(fd, *arguments):
            result = function(fd, *arguments)
            flags = int(Path(f"/proc/self/fdinfo/{fd}").read_text().split()[3], 8)
            count = len(result) if name == "pread" else result
            self.calls.append((name, bool(flags & os.O_DIRECT), count))
            return result

        return record_call

    def count_bytes(self, prefix, *, direct=(False, True)):
        return sum(n for name, how, n in self.calls if name.startswith(prefix) and how in direct)

    def demote(self):
        done = self.tiers.run(CloneInstance(1, self.in_dram, ON_SSD, self.spec, self.manifest))
        self.tiers.run(ReleaseInstance(2, self.in_dram))
        return done

    def promote(self):
        return self.tiers.run(CloneInstance(3, ON_SSD, self.in_dram, self.spec, self.manifest))

    def load(self, *, unverified=False):
        return self.tiers.run(LoadBlocks(4, ON_SSD, self.spec, self.blocks, unverified))

    def corrupt_dram(self):
        self.dram.expose(self.in_dram, self.spec, (0,))[0][0][0] ^= 1


@pytest.fixture
def make_group(tmp_path, monkeypatch):
    groups = []

    def make(sizes=SIZES["one block"], folder=tmp_path):
        groups.append(Group(folder / "ssd", sizes, monkeypatch))
        return groups[-1]

    yield make
    for group in groups:
        group.dram.close()
        group.ssd.close()


@pytest.fixture
def disk(tmp_path):
    kind = subprocess.check_output(["stat", "-fc", "%T", tmp_path], text=True).strip()
    if kind not in ("ext2/ext3", "xfs"):
        pytest.skip(f"{kind} may lack direct I/O or keep pages in memory")


def refuse_direct_io(monkeypatch):
    real_open = os.open

    def open_file(path, flags, *arguments, **options):
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "injected")
        return real_open(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", open_file)


def count_cached_pages(folder):
    (path,) = folder.glob("*.blocks")
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as memory:
        pages = ctypes.create_string_buffer(-(-len(memory) // mmap.PAGESIZE))
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(memory)))
        assert not ctypes.CDLL(None).mincore(address, ctypes.c_size_t(len(memory)), pages)
    return sum(page & 1 for page in pages.raw)


@pytest.mark.parametrize("sizes", SIZES.values(), ids=SIZES)
@pytest.mark.parametrize("system", ["default", "no direct I/O", "tmpfs"])
def test_demotion_promotion_and_load_read_each_byte_once(make_group, monkeypatch, sizes, system):
    if system == "no direct I/O":
        refuse_direct_io(monkeypatch)
    with tempfile.TemporaryDirectory(dir="/dev/shm" if system == "tmpfs" else None) as folder:
        group = make_group(sizes, Path(folder))
        assert isinstance(group.demote(), InstanceCloned)
        assert isinstance(group.promote(), InstanceCloned)
        assert list(map(bytes, group.load().data)) == group.data
        assert group.count_bytes("pread") == sum(sizes)
        group.tiers.run(ReleaseInstance(5, group.in_dram))
        assert list(map(bytes, group.load().data)) == group.data
        assert group.ssd.load(ON_SSD, group.spec, group.blocks[-1:])[1][0] == group.data[-1]
        assert [found.manifest for found in group.ssd.scan().found] == [group.manifest]


@pytest.mark.parametrize("shape", ["one block", "many blocks", "unaligned end"])
def test_whole_pages_bypass_the_page_cache(disk, make_group, shape):
    group = make_group(SIZES[shape])
    group.demote()
    group.load()
    group.promote()
    assert group.count_bytes("pwrite", direct=[True]) == 512 * KIB
    assert group.count_bytes("pread", direct=[True]) == 2 * 512 * KIB


@pytest.mark.parametrize("sizes", SIZES.values(), ids=SIZES)
@pytest.mark.parametrize("has_direct_io", [True, False])
def test_no_page_stays_cached(disk, make_group, monkeypatch, sizes, has_direct_io):
    if not has_direct_io:
        refuse_direct_io(monkeypatch)
    group = make_group(sizes)
    for step in (group.demote, group.load, group.ssd.scan, group.promote):
        step()
        assert count_cached_pages(group.folder) == 0, step


def test_header_that_is_large_enough_for_direct_io_is_readable(tmp_path):
    op = make_put_request(Key("t", "m", "r", Layout(), "g", 12_000), [b"x"] * 12_000).op
    tier = SsdTier(tmp_path / "ssd")
    tier.write(ON_SSD, op.spec, range(12_000), op.checksums, op.data)
    tier.verify(ON_SSD, op.spec, manifest_hash(op.spec.checksum, op.spec.sizes, op.checksums))
    assert tier.used_bytes > 140 * KIB
    assert tier.find(COPY).checksums == op.checksums
    tier.close()


def test_load_after_promotion_lends_the_slots(make_group):
    group = make_group()
    group.demote()
    group.promote()
    (block,) = group.load(unverified=True).data
    assert (type(block), bytes(block)) == (LentBlock, group.data[0])


def test_load_reads_the_file_if_promoted_bytes_are_corrupt(make_group):
    group = make_group()
    group.demote()
    group.promote()
    group.corrupt_dram()
    assert list(map(bytes, group.load().data)) == group.data


def test_corrupt_memory_is_not_published(make_group):
    group = make_group()
    group.corrupt_dram()
    assert (group.demote().reason, group.ssd.copies()) == (Reason.CORRUPT, ())


@pytest.mark.parametrize("damage", ["changed", "truncated"])
def test_damaged_file_is_not_promoted(make_group, damage):
    group = make_group()
    group.demote()
    with next(group.folder.glob("*.blocks")).open("r+b") as file:
        if damage == "changed":
            os.pwrite(file.fileno(), bytes(16), 300 * KIB)
        else:
            file.truncate(300 * KIB + 1)
    assert (group.promote().reason, group.dram.copies()) == (Reason.CORRUPT, ())
    assert group.load().reason is Reason.CORRUPT
