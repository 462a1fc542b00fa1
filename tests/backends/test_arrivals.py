"""Loads of a run while it is on its way into DRAM, on real tiers and threads."""

import os
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest
from attrs import evolve

from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.effects import CloneInstance, Instance, LoadBlocks, ReleaseInstance
from pinfold.core.events import InstanceCloned
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance
from tests.support.waiting import WAIT_S, wait_until

BLOCK = 1 << 16


class GatedFiles(Files):
    """Records the reads of blocks. One that includes block 16 waits for `gate`."""

    def __init__(self, directory):
        super().__init__(directory)
        self.gate = Event()
        self.gate.set()
        self.has_waiter = False
        self.lengths = []

    @contextmanager
    def opened(self, name):
        def read_at_gate(offset, length):
            if offset // BLOCK <= 16 < (offset + length) // BLOCK and not self.gate.is_set():
                self.has_waiter = True
                self.gate.wait(2 * WAIT_S)
            if length >= BLOCK:
                self.lengths.append(length)
            return read(offset, length)

        with super().opened(name) as read:
            yield read_at_gate


class Bench:
    """A run of 32 blocks in one tier or store, and an executor with one worker per queue."""

    def __init__(self, kind, folder):
        self.files = GatedFiles(folder)
        sample = make_sample(1, (BLOCK,) * 32)
        spec = evolve(sample.spec, members=tuple([bytes([n]) * 16 for n in range(32)]))
        self.dram = DramTier(spec.slots)
        self.target = Instance(sample.copy, Tier.DRAM, ((0, spec.slots),))
        if kind == "ssd":
            self.tier = SsdTier(folder, files=self.files)
            self.executor = ThreadedExecutor({Tier.DRAM: self.dram, Tier.SSD: self.tier}, workers=1)
            source = sample.instance
        else:
            self.tier = (
                MemoryTier() if kind == "custom" else RemoteDirectoryStore(folder, files=self.files)
            )
            self.executor = ThreadedExecutor({Tier.DRAM: self.dram}, {"s": self.tier}, workers=1)
            source = Instance(CopyId(0, 9, 0), Tier.REMOTE_SSD, (), "s")
        self.run = evolve(sample, spec=spec, instance=source)
        TierConformance.put(self.tier, self.run)
        self.files.lengths.clear()
        self.results = {}

    def start_clone(self):
        run = self.run
        self.executor.submit(CloneInstance(1, run.instance, self.target, run.spec, run.manifest))

    def wait_for(self, job):
        def find_result():
            self.results |= {each.job: each for each in self.executor.poll()}
            return self.results.pop(job, None)

        return wait_until(find_result, "the transfer ends")

    def load(self, *blocks):
        self.executor.submit(LoadBlocks(2, self.run.instance, self.run.spec, blocks))
        return self.wait_for(2)

    def check_load(self, *blocks):
        assert list(map(bytes, self.load(*blocks).data)) == [self.run.data[at] for at in blocks]


@pytest.fixture(params=["ssd", "store"])
def bench(request, tmp_path):
    bench = Bench(request.param, tmp_path)
    yield bench
    bench.files.gate.set()
    assert bench.executor.close()
    bench.tier.close()
    bench.dram.close()


def test_parts_are_served_early_and_read_once(bench):
    bench.files.gate.clear()
    bench.start_clone()
    wait_until(lambda: bench.files.has_waiter, "half of the run has arrived")
    bench.check_load(0, 1)
    bench.check_load(27, 26, 3)
    assert not bench.results
    bench.files.gate.set()
    assert type(bench.wait_for(1)) is InstanceCloned
    bench.check_load(*range(32))
    assert sum(bench.files.lengths) == 32 * BLOCK


def test_load_returns_to_the_file_after_a_release(bench):
    bench.start_clone()
    bench.wait_for(1)
    bench.executor.submit(ReleaseInstance(3, bench.target))
    bench.wait_for(3)
    bench.check_load(4, 5)
    assert (sum(bench.files.lengths), bench.dram.copies()) == (34 * BLOCK, ())


def test_corrupt_block_fails_the_clone_and_its_own_loads(bench, tmp_path):
    (file,) = tmp_path.glob("*.blocks")
    file.write_bytes(file.read_bytes().replace(bench.run.data[30], bytes(BLOCK)))
    bench.files.gate.clear()
    bench.start_clone()
    assert bench.load(30).reason is Reason.CORRUPT
    bench.files.gate.set()
    assert bench.wait_for(1).reason is Reason.CORRUPT
    bench.check_load(31)
    assert bench.dram.copies() == ()


@pytest.mark.parametrize("bench", ["custom"], indirect=True)
def test_store_with_only_the_tier_interface_is_relayed(bench):
    assert bench.load(7).sealed_checksums == bench.run.checksums
    bench.start_clone()
    bench.check_load(7, 8)
    assert type(bench.results[1]) is InstanceCloned  # its calls stay serialized


def test_purge_neither_waits_for_nor_erases_an_arrived_run(bench):
    previous = evolve(bench.run, instance=evolve(bench.target, copy=CopyId(0, 7, 0)))
    TierConformance.put(bench.dram, previous)
    bench.dram.release(previous.instance)
    bench.start_clone()
    bench.wait_for(1)
    bench.dram.erase_freed()
    assert bench.dram.verify(bench.target, bench.run.spec, bench.run.manifest) == bench.run.manifest


@pytest.mark.parametrize("bench", ["store"], indirect=True)
def test_short_hit_causes_no_readahead(bench, tmp_path):
    def count_device_bytes():
        return int(Path("/proc/thread-self/io").read_text().partition("read_bytes:")[2].split()[0])

    with next(tmp_path.glob("*.blocks")).open() as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before = count_device_bytes()
    bench.tier.load(bench.run.instance, bench.run.spec, (0, 1))
    assert count_device_bytes() - before < 3 * BLOCK
