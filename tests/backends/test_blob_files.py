"""The keys that `BlobFiles` and `BlobTier` put, list and delete in an application's store."""

import random
from concurrent.futures import wait
from contextlib import closing
from threading import Semaphore

import pytest

from pinfold.backends.tier import TierCorrupt, TierIo, TierLost, TierRefused
from pinfold.backends.tiers import staged, timed_calls
from pinfold.backends.tiers.blob_files import HEAD_BYTES, PART_BYTES, BlobFiles
from pinfold.backends.tiers.blobs import PERMIT_PREFIX, BlobTier
from pinfold.backends.tiers.filetier import partial_file_name, published_file_name
from pinfold.testing import TierConformance as Suite
from pinfold.testing import make_sample
from tests.support.blob_stores import RangedDictBlobs
from tests.support.waiting import WAIT_S

SAMPLE = make_sample(1)
NAME = published_file_name(SAMPLE.copy)
PARTIAL = partial_file_name(SAMPLE.copy)
CONTENT = random.Random(0).randbytes(HEAD_BYTES + PART_BYTES + 100)
KEYS = [NAME, f"{NAME}/0", f"{NAME}/1"]
MARK = "c1 cold"


@pytest.fixture
def store():
    return RangedDictBlobs()


@pytest.fixture
def files(store):
    with closing(BlobFiles(store)) as files:
        yield files


@pytest.fixture
def tier(store):
    with closing(BlobTier(store)) as tier:
        yield tier


def publish(files):
    files.create(PARTIAL, len(CONTENT))
    files.write(PARTIAL, 0, [memoryview(CONTENT)])
    files.rename(PARTIAL, NAME)


def record_keys(store, method):
    keys = []
    store.before = lambda called, key: called == method and keys.append(key)
    return keys


def test_range_of_a_file_may_span_its_values(files):
    publish(files)
    for offset in 1, HEAD_BYTES - 9, HEAD_BYTES, HEAD_BYTES + PART_BYTES - 9:
        assert files.read(NAME, offset, 20) == CONTENT[offset : offset + 20]
    assert files.start(NAME, 20) == (CONTENT[:20], len(CONTENT))


@pytest.mark.parametrize(
    "damage", [lambda head: head[:20], lambda head: head[:8] + bytes(4) + head[12:]]
)
def test_short_head_or_wrong_size_is_corrupt(files, store, damage):
    publish(files)
    store.values[NAME] = damage(store.values[NAME])
    with pytest.raises(TierCorrupt):
        files.start(NAME, 20)


def test_short_part_is_corrupt(files, store):
    publish(files)
    store.values[KEYS[2]] = b"short"
    with pytest.raises(TierCorrupt):
        files.read(NAME, len(CONTENT) - 20, 20)


def test_published_file_is_listed_once_and_no_longer_staged(files):
    publish(files)
    assert list(files.walk()) == [NAME]


@pytest.mark.parametrize("encode", [str, str.encode])
def test_parts_without_a_head_are_found_in_any_order_and_as_bytes(files, store, encode):
    store.values = dict.fromkeys(reversed(KEYS[1:]), b"part")
    store.keys = lambda: list(map(encode, store.values))
    assert list(files.walk()) == [PARTIAL]
    files.remove(NAME)
    assert store.values == {}


@pytest.mark.parametrize("is_own_deletion", [False, True])
def test_deletion_of_a_gone_file_takes_one_request(files, store, is_own_deletion):
    publish(files)
    if is_own_deletion:
        files.remove(NAME)
    else:
        store.values.clear()
    deleted = record_keys(store, "delete")
    files.remove(NAME)
    assert deleted == [NAME]


def test_listing_may_take_longer_than_the_timeout_while_keys_arrive(files, store, monkeypatch):
    asked = Semaphore(0)
    arrived = Semaphore(0)
    timeouts = iter(range(2))

    def list_slowly():
        for key in "abc":
            asked.acquire(timeout=WAIT_S)
            yield key
            arrived.release()

    def let_one_key_arrive(futures, _timeout_s):
        asked.release()
        assert arrived.acquire(timeout=WAIT_S)
        return wait(futures, WAIT_S if next(timeouts, None) is None else 0)

    store.keys = list_slowly
    monkeypatch.setattr(timed_calls, "wait", let_one_key_arrive)
    assert list(files.walk()) == list("abc")


def test_renewal_puts_only_an_existing_value_again(files, store):
    store.values["mark"] = b"c1"
    puts = record_keys(store, "put")
    for name in "mark", "missing":
        files.renew(name)
    assert (puts, store.values) == (["mark"], {"mark": b"c1"})


def test_only_a_large_file_is_staged_outside_memory(files, monkeypatch):
    monkeypatch.setattr(staged, "STAGED_BYTES_MAX", 100)
    for name, size in ("small", 100), ("large", 101):
        files.create(name, size)
        files.write(name, 0, [memoryview(bytes(50))])
    assert [file.name is None for file in files.staged.values()] == [True, False]


def test_close_frees_the_staged_files_and_closes_the_store(files, store):
    store.values["open"] = b""
    store.close = store.values.clear
    files.create(PARTIAL, 1)
    file = files.staged[PARTIAL]
    files.close()
    assert (file.closed, files.staged, store.values) == (True, {}, {})


@pytest.mark.parametrize(
    ("values", "marked", "used", "error"),
    [
        ({}, False, False, None),
        ({"notes": b""}, False, False, None),
        ({NAME: b""}, False, True, None),
        ({NAME: b"", "notes": b""}, False, False, TierIo),
        ({}, True, True, TierIo),
        ({"mark": b"c2 cold"}, False, True, TierRefused),
    ],
)
def test_claim_marks_only_a_store_that_is_free_or_its_own(tier, store, values, marked, used, error):
    store.values = dict(values)
    if error:
        with pytest.raises(error):
            tier.claim(MARK, marked=marked, used=used)
    else:
        tier.claim(MARK, marked=marked, used=used)
    assert store.values == values | ({} if error else {"mark": b"c1 cold\n"})


@pytest.mark.parametrize(("mark", "error"), [(None, TierIo), (b"c2 cold", TierRefused)])
@pytest.mark.parametrize(
    "change",
    [
        BlobTier.probe_write,
        lambda tier: tier.fence(0, 5),
        lambda tier: tier.release_in(5, SAMPLE.instance),
        lambda tier: Suite.write(tier, SAMPLE, SAMPLE.blocks),
    ],
    ids=["probe", "fence", "release", "write"],
)
def test_store_that_has_lost_its_mark_is_not_changed(tier, store, change, mark, error):
    tier.claim(MARK, marked=False, used=False)
    store.values = {"mark": mark} if mark else {}
    before = dict(store.values)
    with pytest.raises(error):
        change(tier)
    assert store.values == before


def test_closed_tier_puts_no_fence(tier, store):
    tier.close()
    with pytest.raises(TierRefused, match="closed"):
        tier.fence(0, 5)
    assert store.values == {}


def test_probe_puts_reads_and_deletes_one_key(tier, store):
    methods = []
    store.before = lambda method, _key: methods.append(method)
    tier.probe_write()
    assert (methods, store.values) == (["put", "get", "delete"], {})


def test_fence_below_the_newest_is_refused(tier, store):
    for term in 3, 5, 5:
        tier.fence(0, term)
    with pytest.raises(TierIo):
        tier.fence(0, 4)
    assert sorted(store.values) == ["fence.0/3", "fence.0/5"]


def test_fence_deletes_only_the_permits_of_earlier_terms(tier, store):
    old, *others = (f"{PERMIT_PREFIX}0/{term}/x" for term in (4, 5, "notes"))
    store.values = dict.fromkeys([old, *others], b"")
    tier.fence(0, 5)
    assert list(store.values) == [*others, "fence.0/5"]


def test_expired_permit_costs_one_more_listing(tier, store):
    tier.release_in(4, SAMPLE.instance)
    store.values.clear()
    listings = record_keys(store, "keys")
    for _ in range(3):
        tier.release_in(4, SAMPLE.instance)
    assert len(listings) == 1


def test_concurrent_deletions_leave_one_permit(tier, store):
    def delete_meanwhile(method, _key):
        if method == "keys":
            store.before = lambda *_: None
            tier.release_in(4, make_sample(2).instance)

    store.before = delete_meanwhile
    tier.release_in(4, SAMPLE.instance)
    assert [key.startswith(PERMIT_PREFIX) for key in store.values] == [True]


def test_release_frees_an_unfinished_write_even_in_an_outage(tier, store):
    tier.claim(MARK, marked=False, used=False)
    Suite.write(tier, SAMPLE, SAMPLE.blocks[:1])
    store.before = lambda *_: 1 / 0
    with pytest.raises(TierIo):
        tier.release(SAMPLE.instance)
    store.before = lambda *_: None
    assert tier.copies() == ()
    Suite.put(tier, SAMPLE)
    Suite.assert_readable(tier, SAMPLE)


def test_released_copy_is_not_read_with_its_old_header(tier):
    Suite.put(tier, SAMPLE)
    Suite.assert_readable(tier, SAMPLE)
    tier.release(SAMPLE.instance)
    with pytest.raises(TierLost):
        tier.load(SAMPLE.instance, SAMPLE.spec, ())
    Suite.put(tier, other := make_sample(1, (7, 9)))
    Suite.assert_readable(tier, other)
