"""Tests of `BlobTier`: its conformance, its fencing, and stores that fail, hang or lose data."""

import os
import sys
import threading
from concurrent.futures import wait
from contextlib import suppress
from itertools import count
from threading import Event, Semaphore
from types import SimpleNamespace

import pytest

import pinfold
from pinfold.backends.tier import TierCorrupt, TierError, TierFull, TierIo, TierLost
from pinfold.backends.tiers import timed_calls
from pinfold.backends.tiers.blobs import BlobTier
from pinfold.backends.tiers.tierset import TierSet
from pinfold.core.effects import ListStore
from pinfold.testing import FolderTierConformance as Suite
from pinfold.testing import make_sample, run_kit
from pinfold.testing.tiers import expect_error
from tests.support.blob_stores import DictBlobs, RangedDictBlobs, load_guide_tier
from tests.support.guides import read_program
from tests.support.launcher import slow_clock
from tests.support.waiting import wait_until

SMALL = make_sample(1)
LARGE = make_sample(2, (400_000,) * 4)
"""Its file takes a head and two parts."""
MARK = "c1 cold"


class TestRangedStore(Suite):
    kind = RangedDictBlobs

    def setup_method(self):
        super().setup_method()
        self.values = {}

    def open_in(self, directory):
        return BlobTier(self.kind(self.values))


class InclusiveRanges(DictBlobs):
    def get_range(self, key, start, length):
        return self.values.get(key, b"")[start + 1 : start + length + 1]


class TruncatedValues(DictBlobs):
    def put(self, key, value):
        super().put(key, value[:65_535])


@pytest.mark.parametrize("kind", [InclusiveRanges, TruncatedValues])
def test_suite_fails_a_faulty_store(kind):
    failed = run_kit(type("Faulty", (TestRangedStore,), {"kind": kind}))
    assert "test_a_run_of_megabytes_is_loaded_whole_and_in_chunks" in failed


def test_suite_accepts_a_store_that_lists_its_keys_as_bytes():
    class ByteKeys(DictBlobs):
        def keys(self):
            return [key.encode() for key in self.values]

    assert run_kit(type("Suite", (TestRangedStore,), {"kind": ByteKeys})) == {}


def test_suite_checks_the_permissions_of_a_store_with_a_folder():
    class OpenToOthers(TestRangedStore):
        def open_in(self, directory):
            directory.mkdir(exist_ok=True)
            directory.chmod(0o755)
            return super().open_in(directory)

    assert list(run_kit(OpenToOthers)) == ["test_no_other_user_may_read_the_bytes"]


@pytest.fixture
def open_tier():
    tiers = []

    def open_claimed_tier(store):
        tiers.append(tier := BlobTier(store))
        tier.claim(MARK, marked=False, used=False)
        return tier

    yield open_claimed_tier
    for tier in tiers:
        tier.close()


def list_data_keys(store):
    return sorted(key for key in store.values if key.startswith("c0."))


def test_stored_format_is_stable(open_tier):
    Suite.put(open_tier(store := DictBlobs()), LARGE)
    lengths = {key: len(value) for key, value in store.values.items()}
    name = "c0.2.0.blocks"
    assert lengths == {"mark": 8, name: 131_084, f"{name}/0": 1 << 20, f"{name}/1": 424_448}
    assert store.values[name][:20] == bytes.fromhex("007a180000000000fad0bfc2") + b"pinfold\n"


@pytest.mark.parametrize(("kind", "bytes_max"), [(RangedDictBlobs, 9_000), (DictBlobs, 1_200_000)])
def test_short_hit_reads_little_of_a_long_run(open_tier, kind, bytes_max):
    run = make_sample(1, (4_096,) * 30 + (2 << 20, 4_096, 2 << 20))
    Suite.put(tier := open_tier(store := kind()), run)
    store.read_bytes = 0
    assert tier.load(run.instance, run.spec, (31,))[1] == (run.data[31],)
    assert store.read_bytes < bytes_max


def fail_call(store, hook, number):
    """Make one call fail, before or after it has taken effect. Return whether that has happened."""
    calls = count()
    failed = Event()

    def fail(*_):
        if next(calls) == number:
            failed.set()
            raise ConnectionResetError("injected")

    setattr(store, hook, fail)
    return failed.is_set


@pytest.mark.parametrize("hook", ["before", "after"])
@pytest.mark.parametrize("restarts", [False, True])
def test_failure_of_any_call_leaves_nothing_behind(open_tier, hook, restarts):
    """After a restart, only a listing can tell which parts are left."""
    for number in count():
        tier = open_tier(store := DictBlobs())
        has_failed = fail_call(store, hook, number)
        with suppress(TierIo):
            Suite.put(tier, LARGE)
            Suite.assert_readable(tier, LARGE)
            tier.release_in(3, LARGE.instance)
        if not has_failed():
            break
        if restarts:
            tier = open_tier(store)
            assert bool(tier.copies()) == bool(list_data_keys(store))
            with suppress(TierLost):
                Suite.assert_readable(tier, LARGE)
        tier.release_in(3, LARGE.instance)
        assert list_data_keys(store) == []
    assert number > 5


@pytest.mark.parametrize("kind", [DictBlobs, RangedDictBlobs])
@pytest.mark.parametrize("key", ["c0.2.0.blocks", "c0.2.0.blocks/1"])
@pytest.mark.parametrize(
    "damage",
    [
        lambda value: b"",
        lambda value: value[:100],
        lambda value: value[:-1],
        lambda value: b"\xff" * len(value),
        lambda value: value[:7] + bytes([value[7] ^ 1]) + value[8:],
        lambda value: None,
    ],
)
def test_damaged_value_is_never_returned_and_can_be_freed(open_tier, kind, key, damage):
    Suite.put(open_tier(store := kind()), LARGE)
    store.values[key] = damage(store.values[key])
    if store.values[key] is None:
        del store.values[key]
    tier = open_tier(store)
    expected = TierCorrupt if "c0.2.0.blocks" in store.values else TierLost
    expect_error(expected, tier.load, LARGE.instance, LARGE.spec, LARGE.blocks)
    if expected is TierLost:
        assert [each.copy for each in tier.scan().damaged] == [LARGE.copy]
    tier.release(LARGE.instance)
    assert list_data_keys(store) == []


def test_copy_that_another_node_has_deleted_is_lost_and_not_corrupt(open_tier):
    Suite.put(reader := open_tier(store := DictBlobs()), LARGE)
    Suite.assert_readable(reader, LARGE)
    open_tier(store).release(LARGE.instance)
    expect_error(TierLost, reader.load, LARGE.instance, LARGE.spec, (3,))


def test_mistakes_of_a_store_are_explained(open_tier):
    with pytest.raises(TypeError, match="dict needs the methods put, delete"):
        BlobTier({})
    with pytest.raises(TierIo, match=r"DictBlobs.get\('mark'\) returned str"):
        open_tier(DictBlobs({"mark": MARK}))


def test_full_store_is_reported_as_full(open_tier):
    def refuse_puts(method, _key):
        if method == "put":
            raise TierFull("no space")

    tier = open_tier(store := DictBlobs())
    store.before = refuse_puts
    expect_error(TierFull, Suite.put, tier, SMALL)


def test_nothing_is_released_before_the_owner_is_verified(open_tier):
    Suite.put(open_tier(store := DictBlobs()), SMALL)
    unclaimed = BlobTier(store)
    expect_error(TierIo, unclaimed.release, SMALL.instance)
    Suite.assert_readable(unclaimed, SMALL)
    unclaimed.close()


def adopt(tier, term):
    order = ListStore(1, "cold", page=1, fence=(0, term), sought=(SMALL.copy,))
    return TierSet({}, {"cold": tier}).run(order).found


@pytest.mark.parametrize("has_permit", [False, True])
def test_deletion_of_an_old_term_spares_an_adopted_object(open_tier, has_permit):
    """A new term fences the store and adopts before each call of the deletion in turn."""
    outcomes = []
    for number in range(12):
        steward = open_tier(DictBlobs())
        late = open_tier(DictBlobs(steward.store.values))
        Suite.put(steward, SMALL)
        if has_permit:
            late.release_in(4, LARGE.instance)
        adopted = []

        def start_term(*_, calls=count(-number), adopted=adopted, steward=steward):  # noqa: B008
            if next(calls) == 0:
                adopted.extend(adopt(steward, 5))

        late.store.before = start_term
        late.release_in(4, SMALL.instance)
        outcomes.append(bool(adopted))
        if adopted:
            late.release_in(4, SMALL.instance)
            Suite.assert_readable(steward, SMALL)
        steward.release_in(5, SMALL.instance)
        assert list_data_keys(steward.store) == []
    assert set(outcomes) == {False, True}


def test_deletions_list_the_store_once_per_term(open_tier):
    tier = open_tier(store := DictBlobs())
    methods = []
    tier.release_in(4, SMALL.instance)
    tier.fence(0, 4)
    store.before = lambda method, _key: methods.append(method)
    for term in (4, 4, 5, 5):
        tier.release_in(term, SMALL.instance)
    assert methods.count("keys") == 1
    tier.fence(0, 6)
    tier.release_in(5, SMALL.instance)
    assert sorted(key for key in store.values if "fence" in key) == ["fence.0/4", "fence.0/6"]


class Hang:
    """Makes calls of a store hang until `end`. Only those time out, and they do so at once."""

    def __init__(self):
        self._resume = Event()
        self._unnoticed = Semaphore(0)
        self.count = 0

    def start(self, store, *methods):
        def hang_in(method, _key):
            if method in methods and not self._resume.is_set():
                self.count += 1
                self._unnoticed.release()
                self._resume.wait()

        store.before = hang_in

    def end(self):
        self._resume.set()

    def wait(self, futures, _timeout_s):
        while not (waited := wait(futures, 0.001)).done and not self._unnoticed.acquire(False):
            pass
        return waited


@pytest.fixture
def hang(monkeypatch):
    hang = Hang()
    monkeypatch.setattr(timed_calls, "wait", hang.wait)
    yield hang
    hang.end()


def test_hung_store_costs_a_scan_one_timeout(open_tier, hang):
    tier = open_tier(store := RangedDictBlobs())
    for number in range(5):
        Suite.put(tier, make_sample(number))
    hang.start(store, "get_range")
    assert (len(tier.scan().unread), hang.count) == (5, 1)
    hang.end()
    wait_until(lambda: succeeds(tier.copies), "the hung call has returned")
    assert len(tier.scan().found) == 5


def succeeds(call):
    with suppress(TierError):
        call()
        return True
    return False


def test_release_waits_for_an_abandoned_put(open_tier, hang):
    """Otherwise the put could bring the data back after a purge."""
    tier = open_tier(store := DictBlobs())
    hang.start(store, "put")
    assert not expect_error(TierIo, Suite.put, tier, SMALL).definite
    slow_clock.skip(timed_calls.TIMEOUT_S)
    assert tier.copies() == (SMALL.copy,), "other calls work again"
    expect_error(TierIo, tier.release, SMALL.instance)
    hang.end()
    wait_until(lambda: succeeds(lambda: tier.release(SMALL.instance)), "the put has returned")
    assert list_data_keys(store) == []


def test_hung_store_takes_a_bounded_number_of_threads(open_tier, hang, monkeypatch):
    monkeypatch.setattr(timed_calls, "ABANDONED_MAX", 3)
    tier = open_tier(store := DictBlobs())
    hang.start(store, "keys")
    for _ in range(5):
        expect_error(TierIo, tier.copies)
        slow_clock.skip(timed_calls.TIMEOUT_S)
    assert hang.count == 3


def test_listing_that_advances_has_no_timeout(monkeypatch):
    monkeypatch.setattr(timed_calls, "TIMEOUT_S", 0)
    checks = count()
    is_late = Event()

    def report_progress():
        if (number := next(checks)) > 10:
            is_late.set()
        return number

    calls = timed_calls.TimedCalls()
    assert calls.run(is_late.wait, progress=report_progress)
    calls.close()


def test_close_closes_the_store_and_ends_its_threads():
    threads = set()
    store = DictBlobs()
    store.close = lambda: threads.add(threading.current_thread())
    BlobTier(store).close()
    (thread,) = threads
    wait_until(lambda: not thread.is_alive(), "the thread has ended")


def test_local_cache_on_sqlite_survives_a_restart_and_purges_its_file(tmp_path):
    chain = pinfold.chain_keys(range(8), ("m", "r"), pinfold.Layout(), 1, chunk_tokens=1)
    chunks = [[os.urandom(200_000)] for _ in chain]
    options = {"ssd": "64MiB", "path": tmp_path, "open_disk": load_guide_tier()}
    with pinfold.LocalCache("32MiB", **options) as cache:
        cache.store_chain(chain, chunks, run=32)
    assert chunks[7][0][:32] in (tmp_path / "ssd/blobs.db").read_bytes()
    with pinfold.LocalCache("32MiB", **options) as cache:
        assert [list(map(bytes, got.data)) for got in cache.load_prefix(chain)] == chunks
        cache.purge(chain[0].tenant)
    assert chunks[7][0][:32] not in (tmp_path / "ssd/blobs.db").read_bytes()


def test_sqlite_tier_of_the_guide_passes_the_test_of_the_guide(monkeypatch):
    module = SimpleNamespace(open_tier=load_guide_tier())
    monkeypatch.setitem(sys.modules, "sqlite_tier", module)
    names = {}
    exec(read_program("docs/backends.md", "test_tier.py"), names)  # noqa: S102  # trusted code
    assert run_kit(names["TestSqliteTier"]) == {}


def test_bare_store_is_refused_with_the_remedy(tmp_path):
    with pytest.raises(pinfold.ConfigError, match=r"returned DictBlobs, .*wrap it in BlobTier"):
        pinfold.LocalCache("8MiB", "64MiB", tmp_path, open_disk=lambda _: DictBlobs())
