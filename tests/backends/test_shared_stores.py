"""Tests of paging, scrubbing, compression and fencing in shared stores.

`test_tier_bucket.py` repeats the checks on a real S3 server.
"""

import os
from itertools import count
from threading import Event

import pytest
from attrs import evolve

pytest.importorskip("obstore")

from obstore.store import MemoryStore

from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tier import TierCorrupt, TierIo, TierLost
from pinfold.backends.tiers import objects, shared
from pinfold.backends.tiers.bucket import BucketStore
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.filetier import published_file_name
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tiers.tierset import TierSet
from pinfold.backends.tiers.uploads import BucketUploads
from pinfold.core.effects import ListStore, ReleaseInstance
from pinfold.core.events import StoreListed
from pinfold.core.ids import manifest_hash
from pinfold.settings.sources import ConfigError, load
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import FileTierConformance, TierConformance, expect_error
from tests.support.waiting import wait_until


def list_store_page(store, page=1, **fields):
    return TierSet({}, {"cold": store}).run(ListStore(1, "cold", page=page, **fields))


class SharedStoreChecks:
    compress = False

    def test_listing_pages_cover_each_object_once(self, monkeypatch):
        monkeypatch.setattr(shared, "NAMES_PER_PAGE", 2)
        store = self.fresh()
        samples = [self.sample(number) for number in range(8, 13)]
        for sample in samples:
            self.put(store, sample)
        first, second, again, last = [list_store_page(store, page) for page in (1, 2, 2, 3)]
        assert [
            (listing.page, listing.more, len(listing.objects)) for listing in (first, second, last)
        ] == [(1, 1, 2), (2, 1, 2), (3, 0, 1)]
        assert again == second
        assert sorted(first.objects + second.objects + last.objects) == [
            sample.copy for sample in samples
        ]
        assert set(list_store_page(store, 3, sought=first.objects).objects) == {
            *first.objects,
            *last.objects,
        }
        assert list_store_page(self.fresh(), 3).page == list_store_page(store, 9).page == 1
        assert len(list_store_page(store, 0).objects) == 5, "page 0 is the whole listing"

    def test_scrubbing_deletes_only_corrupt_objects(self, monkeypatch):
        """Each object is read once per scrub interval."""
        monkeypatch.setattr(shared, "wall_time", count().__next__)
        monkeypatch.setattr(shared, "SCRUB_S", 300)
        store = self.fresh()
        good = self.sample(1)
        bad = self.sample(2)
        reads = []
        warnings = []
        for sample in (good, bad):
            self.put(store, sample)
        self.turn_a_bit(store, bad, 2)
        store.scrub_ms = 5_000
        store.on_corrupt = warnings.append
        find = store.find
        store.find = lambda copy: reads.append(copy) or find(copy)
        assert [list_store_page(store) for _ in range(6)][-1].objects == (good.copy,)
        assert (reads.count(good.copy), len(warnings)) == (1, 1)

    def test_only_current_term_can_delete_objects(self):
        steward = self.fresh()
        late = self.fresh()
        sample = self.sample(1)
        self.put(steward, sample)
        steward.fence(0, 9)
        assert list_store_page(steward, fence=(0, 10), sought=(sample.copy,)).found
        expect_error(TierIo, late.fence, 0, 9)
        late.release_in(9, sample.instance)
        self.assert_readable(steward, sample)
        late.release_in(10, sample.instance)
        self.assert_gone(steward, sample)

    def test_compressed_and_raw_objects_are_read_and_verified(self):
        data = (bytes(100_000), os.urandom(3_000), b"", b"kv" * 50_000)
        sample = self.sample(1, tuple(map(len, data)))
        sums = compute_checksums(sample.spec.checksum, data)
        sample = evolve(
            sample,
            data=data,
            checksums=sums,
            manifest=manifest_hash(sample.spec.checksum, sample.spec.sizes, sums),
        )
        self.write(store := self.fresh(), sample, (1, 3, 2, 0))
        store.verify(sample.instance, sample.spec, sample.manifest)
        raw = self.read_raw(name := published_file_name(sample.copy))
        assert (len(raw) < 8_000) == self.compress
        self.compress = not self.compress
        self.assert_readable(other := self.fresh(), sample)
        flipped = [raw[:at] + bytes([raw[at] ^ 0xFF]) + raw[at + 1 :] for at in range(-20, -1, 3)]
        for damaged in (*flipped, raw[:-1], b""):
            self.write_raw(name, damaged)
            expect_error(TierCorrupt, other.find, sample.copy)


class TestCompressedFolder(SharedStoreChecks, FileTierConformance):
    compress = True

    def open_in(self, directory, files=None):
        return RemoteDirectoryStore(directory, files=files, compress=self.compress)

    def read_raw(self, name):
        return (self.folder / "tier" / name).read_bytes()

    def write_raw(self, name, content):
        (self.folder / "tier" / name).write_bytes(content)


@pytest.mark.parametrize("stalls_before", range(5))
def test_deletion_from_old_term_spares_object_reused_by_new_term(stalls_before, monkeypatch):
    """The deletion, which comes from an earlier term, is stalled before each of its S3 requests in
    turn.
    """
    memory = MemoryStore()
    requests = count()
    adopted = []
    monkeypatch.setattr(objects, "S3Store", lambda *_, **__: memory)
    monkeypatch.setattr(BucketUploads, "list_incomplete", lambda _: [])
    steward, late, other = (BucketStore("s3://bucket") for _ in range(3))
    TierConformance.put(steward, sample := make_sample(1))

    class StallingBucket:
        def __getattr__(self, name):
            if next(requests) == stalls_before:
                steward.fence(0, 5)
                if stalls_before == 2:
                    adopted.extend(list_store_page(steward, sought=(sample.copy,)).found)
                    other.release_in(4, sample.instance)
                adopted.extend(list_store_page(steward, sought=(sample.copy,)).found)
            return getattr(memory, name)

    late._objects._s3 = StallingBucket()
    late.release_in(4, sample.instance)
    assert bool(adopted) == (stalls_before == 0)
    if stalls_before < 2:
        TierConformance.assert_readable(steward, sample)
    else:
        expect_error(TierLost, steward.find, sample.copy)
    steward.release_in(5, sample.instance)
    assert steward.copies() == ()


def test_deletion_backlog_does_not_block_listing(tmp_path):
    store = RemoteDirectoryStore(tmp_path)
    resume = Event()
    store.release = lambda _: resume.wait()
    executor = ThreadedExecutor({}, {"cold": store}, limit=4)
    try:
        for job in range(8):
            executor.submit(ReleaseInstance(job, evolve(make_sample(job).instance, place="cold")))
        executor.submit(ListStore(9, "cold"))
        assert wait_until(executor.poll, "the listing ends") == [StoreListed(9, "cold", ())]
    finally:
        resume.set()
        executor.close()


def test_bucket_url_round_trips_through_config_file(tmp_path):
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
def test_malformed_bucket_url_is_not_taken_as_folder(url):
    with pytest.raises(ConfigError, match="s3://BUCKET/PREFIX"):
        load({"stores": f"cold={url}"})
