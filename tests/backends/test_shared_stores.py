"""Tests of paging, scrubbing, compression and fencing in shared stores.

`test_tier_bucket.py` repeats the checks on a real S3 server.
"""

import os
from itertools import count
from threading import Event

import pytest
from attrs import evolve

pytest.importorskip("obstore")
pytest.importorskip("zstandard")

from obstore.store import MemoryStore

from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tier import TierCorrupt, TierIo, TierLost
from pinfold.backends.tiers import objects, shared
from pinfold.backends.tiers.bucket import BucketStore
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.filetier import published_file_name
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tiers.tierset import TierSet
from pinfold.core.effects import ListStore, ReleaseInstance
from pinfold.core.events import StoreListed
from pinfold.core.ids import manifest_hash
from pinfold.settings.sources import ConfigError, load
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import FileTierConformance, TierConformance, expect_error
from tests.support.processes import until


def listed(store, page=1, **fields):
    return TierSet({}, {"cold": store}).run(ListStore(1, "cold", page=page, **fields))


class SharedStoreChecks:
    compress = False

    def test_pages_cover_the_store_once(self, monkeypatch):
        monkeypatch.setattr(shared, "NAMES_PER_PAGE", 2)
        store, samples = self.fresh(), [self.sample(number) for number in range(8, 13)]
        for sample in samples:
            self.put(store, sample)
        first, second, again, last = [listed(store, page) for page in (1, 2, 2, 3)]
        assert [(one.page, one.more, len(one.objects)) for one in (first, second, last)] == [
            (1, 1, 2),
            (2, 1, 2),
            (3, 0, 1),
        ]
        assert again == second
        assert sorted(first.objects + second.objects + last.objects) == [
            sample.copy for sample in samples
        ]
        assert set(listed(store, 3, sought=first.objects).objects) == {
            *first.objects,
            *last.objects,
        }
        assert listed(self.fresh(), 3).page == listed(store, 9).page == 1
        assert len(listed(store, 0).objects) == 5, "an older directory expects all objects"

    def test_scrubbing_reads_each_object_once_per_interval_and_deletes_corrupt_ones(
        self, monkeypatch
    ):
        """Each object is read once per scrub interval."""
        monkeypatch.setattr(shared, "time", count().__next__)
        monkeypatch.setattr(shared, "SCRUB_S", 300)
        store, good, bad, reads, warnings = self.fresh(), self.sample(1), self.sample(2), [], []
        for sample in (good, bad):
            self.put(store, sample)
        self.turn_a_bit(store, bad, 2)
        store.scrub_ms, store.on_corrupt, find = 5_000, warnings.append, store.find
        store.find = lambda copy: reads.append(copy) or find(copy)
        assert [listed(store) for _ in range(6)][-1].objects == (good.copy,)
        assert (reads.count(good.copy), len(warnings)) == (1, 1)

    def test_only_the_current_term_deletes(self):
        steward, late, one = self.fresh(), self.fresh(), self.sample(1)
        self.put(steward, one)
        steward.fence(0, 9)
        assert listed(steward, fence=(0, 10), sought=(one.copy,)).found
        expect_error(TierIo, late.fence, 0, 9)
        late.release_in(9, one.instance)
        self.assert_readable(steward, one)
        late.release_in(10, one.instance)
        self.assert_gone(steward, one)

    def test_both_formats_are_readable_and_verified(self):
        data = (bytes(100_000), os.urandom(3_000), b"", b"kv" * 50_000)
        one = self.sample(1, tuple(map(len, data)))
        sums = compute_checksums(one.spec.checksum, data)
        one = evolve(
            one,
            data=data,
            checksums=sums,
            manifest=manifest_hash(one.spec.checksum, one.spec.sizes, sums),
        )
        self.write(store := self.fresh(), one, (1, 3, 2, 0))
        store.verify(one.instance, one.spec, one.manifest)
        raw = self.read_raw(name := published_file_name(one.copy))
        assert (len(raw) < 8_000) == self.compress
        self.compress = not self.compress
        self.assert_readable(other := self.fresh(), one)
        flipped = [raw[:at] + bytes([raw[at] ^ 0xFF]) + raw[at + 1 :] for at in range(-20, -1, 3)]
        for damaged in (*flipped, raw[:-1], b""):
            self.write_raw(name, damaged)
            expect_error(TierCorrupt, other.find, one.copy)


class TestCompressedFolder(SharedStoreChecks, FileTierConformance):
    compress = True

    def open_in(self, directory, files=None):
        return RemoteDirectoryStore(directory, files=files, compress=self.compress)

    def read_raw(self, name):
        return (self.folder / "tier" / name).read_bytes()

    def write_raw(self, name, content):
        (self.folder / "tier" / name).write_bytes(content)


@pytest.mark.parametrize("stalls_before", range(5))
def test_a_bucket_never_deletes_an_adopted_object_wherever_the_deletion_stalls(
    stalls_before, monkeypatch
):
    """This holds whichever request of a late deletion stalls."""
    memory, requests, adopted = MemoryStore(), count(), []
    monkeypatch.setattr(objects, "S3Store", lambda *_, **__: memory)
    steward, late, other = (BucketStore("s3://bucket") for _ in range(3))
    TierConformance.put(steward, one := make_sample(1))

    class Stalling:
        def __getattr__(self, name):
            if next(requests) == stalls_before:
                steward.fence(0, 5)
                if stalls_before == 2:
                    adopted.extend(listed(steward, sought=(one.copy,)).found)
                    other.release_in(4, one.instance)
                adopted.extend(listed(steward, sought=(one.copy,)).found)
            return getattr(memory, name)

    late._objects._s3 = Stalling()
    late.release_in(4, one.instance)
    assert bool(adopted) == (stalls_before == 0)
    if stalls_before < 2:
        TierConformance.assert_readable(steward, one)
    else:
        expect_error(TierLost, steward.find, one.copy)
    steward.release_in(5, one.instance)
    assert steward.copies() == ()


def test_a_backlog_of_deletions_does_not_block_the_store(tmp_path):
    store, resume = RemoteDirectoryStore(tmp_path), Event()
    store.release = lambda _: resume.wait()
    work = ThreadedExecutor({}, {"cold": store}, limit=4)
    try:
        for job in range(8):
            work.submit(ReleaseInstance(job, evolve(make_sample(job).instance, place="cold")))
        work.submit(ListStore(9, "cold"))
        assert until(work.poll, "the listing ends") == [StoreListed(9, "cold", ())]
    finally:
        resume.set()
        work.close()


def test_a_bucket_url_survives_a_configuration_file(tmp_path):
    (file := tmp_path / "pinfold.toml").write_text(
        load({"stores": "cold= S3://bucket/a/B/ , 2TB, ZSTD"}).to_toml()
    )
    store = load(file=file).settings.stores["cold"]
    assert (store.path, store.capacity_bytes, store.compression) == (
        "s3://bucket/a/B",
        2 * 10**12,
        "zstd",
    )


@pytest.mark.parametrize(
    "url",
    ["s3://", "s3:/bucket", "gs://bucket", "s3://bucket/../a", "s3://bucket/a?b", "s3://host:9/a"],
)
def test_a_malformed_url_is_not_taken_for_a_folder(url):
    with pytest.raises(ConfigError, match="s3://BUCKET/PREFIX"):
        load({"stores": f"cold={url}"})
