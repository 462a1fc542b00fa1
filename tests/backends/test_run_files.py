"""Tests of run files: copies written to the SSD tier together share one file and one sync.

Each copy can still be read, corrupted or released independently.
"""

import errno
import os
import shutil
import threading

import pytest

from pinfold import Key, Layout, Tier
from pinfold.backends.tier import TierCorrupt, TierIo
from pinfold.backends.tiers.executor import ThreadedExecutor, TierSet
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.client.calls import make_put_request
from pinfold.core.effects import CloneInstance, Instance, ListStore, LoadBlocks, ReleaseInstance
from pinfold.core.events import BlocksLoaded, InstanceCloned, InstanceReleased, WorkFailed
from pinfold.core.ids import CopyId, manifest_hash
from tests.support.zmq_harness import run

PUTS = [
    make_put_request(
        Key("t", "m", "r", Layout(), str(at), 2), [os.urandom(200_000 + at), os.urandom(7)]
    ).op
    for at in range(8)
]
CLONES = [
    CloneInstance(
        job=at,
        source=Instance(CopyId(0, 1, at), Tier.DRAM),
        target=Instance(CopyId(0, 1, at), Tier.SSD),
        spec=op.spec,
        manifest=manifest_hash(op.spec.checksum, op.spec.sizes, op.checksums),
    )
    for at, op in enumerate(PUTS)
]


@pytest.fixture
def ssd(tmp_path):
    tier = SsdTier(tmp_path / "ssd")
    yield tier
    tier.close()


@pytest.fixture
def tiers(ssd):
    memory = MemoryTier()
    for op, clone in zip(PUTS, CLONES, strict=True):
        memory.write(clone.source, op.spec, (0, 1), op.checksums, op.data)
        memory.verify(clone.source, op.spec, clone.manifest)
    return TierSet({Tier.DRAM: memory, Tier.SSD: ssd}, {})


def reopened(folder):
    """Reopen the tier, check that nothing is damaged, and return the ordinals of its copies."""
    tier = SsdTier(folder)
    report = tier.scan()
    tier.close()
    assert [*report.damaged, *report.foreign, *report.unread, *folder.glob("*.part")] == []
    return [found.copy.ordinal for found in report.found]


def fail(*_):
    raise OSError(errno.EIO, "injected")


def test_a_run_syncs_its_bytes_once_before_any_name_appears(tiers, tmp_path, monkeypatch):
    crashes = []
    monkeypatch.setattr(
        os,
        "fsync",
        lambda _: crashes.append(shutil.copytree(tmp_path / "ssd", tmp_path / str(len(crashes)))),
    )
    assert {type(done) for done in tiers.run_batch(CLONES)} == {InstanceCloned}
    assert list(map(reopened, crashes)) == [[], list(range(8))]


def test_a_released_copy_returns_its_space_and_leaves_its_neighbors(tiers, ssd, tmp_path):
    tiers.run_batch(CLONES)
    for clone in CLONES[::2]:
        ssd.release(clone.target)
    (blocks,) = {path.stat().st_blocks for path in tmp_path.glob("ssd/*.blocks")}
    assert blocks * 512 < 4.2 * 204_800
    ssd.close()
    assert reopened(tmp_path / "ssd") == [1, 3, 5, 7]


def test_corruption_costs_only_the_copy_that_it_hits(tiers, ssd, tmp_path):
    tiers.run_batch(CLONES)
    with next(tmp_path.glob("ssd/*.blocks")).open("r+b") as file:
        os.pwrite(file.fileno(), bytes(16), 5_000)
    with pytest.raises(TierCorrupt):
        ssd.load(CLONES[0].target, PUTS[0].spec, (0,))
    assert ssd.load(CLONES[1].target, PUTS[1].spec, (0, 1))[1] == PUTS[1].data


def test_a_failed_sync_fails_the_whole_run_and_leaves_nothing(tiers, ssd, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", fail)
    assert {type(done) for done in tiers.run_batch(CLONES)} == {WorkFailed}
    assert (ssd.copies(), ssd.used_bytes, os.listdir(tmp_path / "ssd")) == ((), 0, ["lock"])


def test_no_copy_is_published_from_a_file_whose_sync_has_failed(ssd, monkeypatch):
    with ssd.together():
        for op, clone in zip(PUTS, CLONES, strict=True):
            ssd.write(clone.target, op.spec, (0, 1), op.checksums, op.data)
    monkeypatch.setattr(os, "fsync", fail)
    for clone in CLONES[:2]:
        with pytest.raises(TierIo):
            ssd.verify(clone.target, clone.spec, clone.manifest)
        monkeypatch.undo()


def test_without_hard_links_each_copy_gets_its_own_file(tiers, ssd, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", fail)
    tiers.run_batch(CLONES)
    ssd.close()
    assert reopened(tmp_path / "ssd") == list(range(8))


def test_queued_releases_complete_together(tiers, ssd, monkeypatch):
    tiers.run_batch(CLONES)
    go, pending, release = threading.Event(), [], ssd.release
    work = ThreadedExecutor(tiers.tiers, workers=1)
    monkeypatch.setattr(
        ssd,
        "release",
        lambda instance: (pending.append(work.pending), go.wait(), release(instance)),
    )
    try:
        for clone in CLONES:
            work.submit(ReleaseInstance(clone.job, clone.target))
            run(until=lambda _: pending)
        go.set()
        run(until=lambda _: not work.pending)
        assert pending == [1] + [7] * 7
        assert list(map(type, work.poll())) == [InstanceReleased] * 8
        assert not ssd.copies()
    finally:
        go.set()
        work.close()


def test_writes_behind_a_slow_sync_form_a_run_and_delay_no_read(tiers, monkeypatch):
    tiers.run(CLONES[0])
    go, syncs, done, store = threading.Event(), [], [], MemoryTier()
    monkeypatch.setattr(os, "fsync", lambda fd: (syncs.append(fd), go.wait()))
    monkeypatch.setattr(store, "copies", lambda _: go.wait() and ())
    work = ThreadedExecutor(tiers.tiers, {"hung": store}, workers=1)
    try:
        work.submit(ListStore(98, "hung"))
        work.submit(CLONES[1])
        run(until=lambda _: syncs)
        for job in (*CLONES[2:], LoadBlocks(99, CLONES[0].target, PUTS[0].spec, (0,))):
            work.submit(job)
        run(until=lambda _: done.extend(work.poll()) or done)
        assert list(map(type, done)) == [BlocksLoaded]
        go.set()
        run(until=lambda _: not work.pending)
        assert len(syncs) == 4  # file and folder, for the first clone and for the other six
    finally:
        go.set()
        work.close()
