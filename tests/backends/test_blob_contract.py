"""The tier suite fails each store that breaks `BlobStore`'s contract, and passes right ones."""

import threading
from contextlib import suppress
from itertools import count
from queue import Empty, SimpleQueue

import pytest

from pinfold.backends.tier import TierError
from pinfold.backends.tiers.blobs import BlobTier
from pinfold.testing import FolderTierConformance as Suite
from pinfold.testing import make_sample, run_kit
from pinfold.testing.tiers import blobs
from tests.support.blob_stores import DictBlobs, RangedDictBlobs
from tests.support.guides import read_program
from tests.support.waiting import spend_time

VALUES = "test_a_blob_store_returns_each_value_exactly"
KEYS = "test_a_blob_store_keeps_related_keys_apart"
SHARING = "test_a_blob_store_shows_the_changes_of_other_nodes"
REOPENING = "test_a_blob_store_keeps_its_changes_when_reopened"
ATOMICITY = "test_a_blob_store_replaces_values_atomically"
LISTING = "test_a_blob_store_lists_thousands_of_keys"
FENCE = "test_a_fence_stops_the_deletions_of_earlier_terms"


class ListsOnePage(DictBlobs):
    def keys(self):
        return sorted(self.values)[:5_000]


class ListsLiveView(DictBlobs):
    def keys(self):
        return self.values.keys()


class ListsByOffset(DictBlobs):
    def keys(self):
        for offset in count(0, 1_000):
            if not (page := sorted(self.values)[offset : offset + 1_000]):
                return
            yield from page


class ListsTopLevel(DictBlobs):
    def keys(self):
        return [key for key in list(self.values) if "/" not in key]


class ListsFolders(DictBlobs):
    def keys(self):
        return [*self.values, *(key.rpartition("/")[0] or key for key in self.values)]


class KeepsNestedKeys(DictBlobs):
    def delete(self, key):
        if "/" not in key:
            super().delete(key)


class DeletesByPrefix(DictBlobs):
    def delete(self, key):
        for each in filter(lambda each: each.startswith(key), self.keys()):
            super().delete(each)


class RefusesMissingKeys(DictBlobs):
    def delete(self, key):
        del self.values[key]


class ShortensKeys(DictBlobs):
    def put(self, key, value):
        super().put(key[:48], value)

    def get(self, key):
        return super().get(key[:48])


class LosesEmptyValues(DictBlobs):
    def get(self, key):
        return super().get(key) or None


class OverwritesInPlace(DictBlobs):
    def put(self, key, value):
        super().put(key, value + self.values.get(key, b"")[len(value) :])


class ReadsInclusiveRanges(DictBlobs):
    def get_range(self, key, start, length):
        return self.values.get(key, b"")[start : start + length + 1]


class IgnoresRangeStart(DictBlobs):
    def get_range(self, key, start, length):
        return self.values.get(key, b"")[:length]


class RemembersCalls(DictBlobs):
    def __init__(self, values):
        super().__init__(values)
        self.known = {}

    def put(self, key, value):
        self.known[key] = value
        super().put(key, value)

    def delete(self, key):
        self.known[key] = None
        super().delete(key)


class CachesReads(RemembersCalls):
    def get(self, key):
        if self.known.get(key) is None:
            self.known[key] = super().get(key)
        return self.known[key]


class CachesMisses(RemembersCalls):
    def get(self, key):
        return None if self.known.setdefault(key, super().get(key)) is None else super().get(key)


class SkipsRepeatedPuts(RemembersCalls):
    def put(self, key, value):
        if self.known.get(key) != value:
            super().put(key, value)


class ForgetsDeletions(DictBlobs):
    def __init__(self, values):
        super().__init__(dict(values))
        self.log = values

    def put(self, key, value):
        self.log[key] = value
        super().put(key, value)


class DeletesBeforePut(DictBlobs):
    """A put in another thread leaves the key missing until a read has seen that."""

    def __init__(self, values):
        super().__init__(values)
        self.seen = threading.Event()

    def put(self, key, value):
        self.delete(key)
        if threading.current_thread() is not threading.main_thread():
            assert self.seen.wait(60)
        super().put(key, value)

    def get(self, key):
        if (value := super().get(key)) is None:
            self.seen.set()
        return value


class EmptiesBeforePut(DeletesBeforePut):
    """A put in another thread leaves an empty value until a read has seen that."""

    def delete(self, key):
        self.values[key] = b""

    def get(self, key):
        if (value := super().get(key)) == b"":
            self.seen.set()
        return value


class CollectsPagesByOffset(DictBlobs):
    """Its second round of deletions falls between two pages of a listing."""

    def __init__(self, values):
        super().__init__(values)
        self.deletions = SimpleQueue()
        self.listings = 0
        self.has_first_page = threading.Event()

    def delete(self, key):
        if self.listings > 2:
            assert self.has_first_page.wait(60)
            super().delete(key)
            self.deletions.put(key)

    def keys(self):
        self.listings += 1
        page = sorted(self.values)[:1_000]
        if self.listings == 4:
            self.has_first_page.set()
            with suppress(Empty):
                self.deletions.get(timeout=60)
        return page + sorted(self.values)[1_000:]


class CachesDeletedValues(RemembersCalls):
    """Returns the last value that it has read, if another node has deleted the key."""

    def put(self, key, value):
        self.values[key] = value

    def get(self, key):
        self.known[key] = self.values.get(key, self.known.get(key))
        return self.known[key]


class CachesOwnPuts(RemembersCalls):
    """Returns the last value that it has put, if another node has deleted the key."""

    def get(self, key):
        return self.values.get(key, self.known.get(key))


class ListsByOffsetAndDeletesSlowly(ListsByOffset):
    def delete(self, key):
        spend_time(0.000_2)
        super().delete(key)


class FailsFirstDeletion(DictBlobs):
    has_failed = False

    def delete(self, key):
        if not self.has_failed:
            self.has_failed = True
            raise OSError("the deletion has failed")
        super().delete(key)


class PutsOnlyInMainThread(DictBlobs):
    def put(self, key, value):
        if threading.current_thread() is not threading.main_thread():
            raise OSError("another thread")
        super().put(key, value)


class TruncatesViews(DictBlobs):
    def get(self, key):
        return (value := super().get(key)) and memoryview(value)[:5]


class RefusesRangesAtTheEnd(DictBlobs):
    def get_range(self, key, start, length):
        if (value := self.get(key)) is None:
            return None
        if start >= len(value):
            raise OSError("range not satisfiable")
        return value[start : start + length]


class ListsBytes(DictBlobs):
    def keys(self):
        return list(map(str.encode, super().keys()))


class PutsAfterFirstRead(DeletesBeforePut):
    """A put in another thread keeps the old value until a read has seen that."""

    def delete(self, key):
        pass

    def get(self, key):
        value = self.values.get(key)
        self.seen.set()
        return value


def make_suite(kind, tier=BlobTier):
    databases = {}

    class StoreSuite(Suite):
        def open_in(self, directory):
            return tier(kind(databases.setdefault(directory, {})))

    return StoreSuite


def run_one_test(suite, name):
    case = suite()
    case.setup_method()
    try:
        getattr(case, name)()
    finally:
        case.teardown_method()


@pytest.mark.parametrize(
    ("kind", "test", "message"),
    [
        (ListsOnePage, LISTING, "of 5,100 keys lacks 100"),
        (ListsLiveView, LISTING, "changed size"),
        (ListsByOffset, LISTING, "paused while others were deleted lacks"),
        (CollectsPagesByOffset, LISTING, "during the deletion of others lacks"),
        (EmptiesBeforePut, ATOMICITY, "returned 0 bytes"),
        (ListsTopLevel, KEYS, "lacks 1"),
        (ListsTopLevel, FENCE, "has no key"),
        (ListsFolders, KEYS, "does not exist"),
        (KeepsNestedKeys, KEYS, "after the deletion.*not None"),
        (DeletesByPrefix, KEYS, "returned None"),
        (RefusesMissingKeys, KEYS, "blocks"),
        (ShortensKeys, KEYS, "permits"),
        (LosesEmptyValues, VALUES, "returned None, not 0 bytes"),
        (OverwritesInPlace, VALUES, "returned 1,048,576 bytes"),
        (ReadsInclusiveRanges, VALUES, "get_range"),
        (IgnoresRangeStart, VALUES, "get_range"),
        (CachesReads, SHARING, "another node's put"),
        (CachesMisses, SHARING, "another node's put"),
        (SkipsRepeatedPuts, SHARING, "repeated put"),
        (ForgetsDeletions, REOPENING, "opened again"),
        (DeletesBeforePut, ATOMICITY, "not atomic"),
        (CachesDeletedValues, SHARING, "another node's deletion"),
        (CachesOwnPuts, SHARING, "another node's deletion"),
        (FailsFirstDeletion, LISTING, "the deletion has failed"),
        (PutsOnlyInMainThread, ATOMICITY, "another thread"),
        (TruncatesViews, VALUES, "returned 5 bytes"),
    ],
)
def test_suite_fails_a_broken_store(kind, test, message):
    with pytest.raises(Exception, match=message):
        run_one_test(make_suite(kind), test)


@pytest.mark.parametrize(
    ("kind", "test"),
    [(RefusesRangesAtTheEnd, VALUES), (ListsBytes, KEYS), (PutsAfterFirstRead, ATOMICITY)],
)
def test_suite_passes_an_unusual_store_that_keeps_the_contract(kind, test):
    run_one_test(make_suite(kind), test)


def test_paused_listing_waits_for_slow_deletions(monkeypatch):
    monkeypatch.setattr(blobs, "BLOCKED_S", 60)
    with pytest.raises(AssertionError, match="paused while others were deleted lacks 50"):
        run_one_test(make_suite(ListsByOffsetAndDeletesSlowly), LISTING)


def test_listed_key_without_a_value_is_read_as_empty():
    assert blobs.read_blobs(ListsFolders({"a/b": b"value"})) == {"a/b": b"value", "a": b""}


@pytest.mark.parametrize("method", ["fence", "release_in"])
def test_suite_fails_a_tier_that_ignores_a_call_of_the_fence(method):
    tier = type("Unfenced", (BlobTier,), {method: lambda *_: None})
    with pytest.raises((AssertionError, TierError)):
        run_one_test(make_suite(DictBlobs, tier), FENCE)


def test_suite_passes_a_store_that_blocks_writers_during_a_listing(monkeypatch):
    class Locking(DictBlobs):
        lock = threading.Lock()

        def delete(self, key):
            with self.lock:
                super().delete(key)

        def keys(self):
            with self.lock:
                yield from self.values
                yield from self.values  # Redis may repeat keys too

    monkeypatch.setattr(blobs, "BLOCKED_S", 0.01)
    assert run_kit(make_suite(Locking)) == {}


def test_lmdb_store_of_the_guide_passes_the_suite():
    pytest.importorskip("lmdb", reason="needs the extra `server`")
    names = {}
    exec(read_program("docs/backends.md", "test_lmdb_tier.py"), names)  # noqa: S102  # trusted code
    assert run_kit(names["TestLmdbTier"]) == {}


def test_closed_tier_never_calls_its_store():
    sample = make_sample(1)
    calls = []
    tier = BlobTier(store := RangedDictBlobs())
    tier.close()
    store.before = lambda *call: calls.append(call)
    for call in (
        lambda: tier.release(sample.instance),
        lambda: tier.check(write=True),
        lambda: tier.fence(0, 1),
        lambda: list(tier.iter_adoptable_object_metadata([sample.copy])),
    ):
        with pytest.raises(TierError, match="is closed"):
            call()
    assert calls == []
