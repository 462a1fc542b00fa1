"""A `LocalCache` that is reopened for each call, in a folder that is full or was cleaned."""

import errno
import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from itertools import combinations
from threading import Event

import pytest

import pinfold
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.ids import group_id
from pinfold.embed.order_file import FILE_NAME, OrderFile
from tests.client.test_local_cache import MIB, has_content, make_content, make_key
from tests.client.test_local_cache_persistence import put_group, wait_for_files
from tests.support.waiting import wait_until

SIZE = MIB // 16


def open_cache(folder, **options):
    """Open a cache that holds seven groups."""
    return pinfold.LocalCache("1MiB", "512KiB", folder, **options)


def put_groups(folder, names, **options):
    with open_cache(folder, **options) as cache:
        for name in names:
            wait_for_files(folder, [put_group(cache, name)])


def list_cached(folder, names="abcdefg"):
    with open_cache(folder) as cache:
        return "".join(name for name in names if cache.locate([make_key(name)], touch=False).routes)


@pytest.mark.parametrize(
    ("policy", "kept"),
    [("adaptive", "abcg"), ("cost", "abcg"), ("lfu", "abcg"), ("fifo", "defg")],
)
def test_use_just_before_closing_survives(tmp_path, policy, kept):
    settings = {"directory.eviction": policy}
    put_groups(tmp_path, "abcdefg")
    with open_cache(tmp_path) as cache:
        assert has_content(cache, "a", SIZE)
    with open_cache(tmp_path) as cache, cache.view(make_key("b")):
        assert cache.find_prefix([make_key("c")])
    for name in "xyz":
        put_groups(tmp_path, name, settings=settings)
    assert list_cached(tmp_path) == kept


def test_order_is_saved_without_closing(tmp_path):
    folder = tmp_path / "open"
    put_groups(folder, "abcdefg")
    with open_cache(folder) as cache:
        for name in "ab":
            assert cache.find_prefix([make_key(name)])

        def is_saved():
            saved = OrderFile(folder).load()
            return saved and [*dict(saved.uses)][-1] == group_id(make_key("b"))

        wait_until(is_saved)
        killed = shutil.copytree(folder, tmp_path / "killed")
    put_groups(killed, "xyz")
    assert list_cached(killed) == "abfg"


@pytest.mark.parametrize("fault", ["missing", "empty", "cut", "flipped", "stale", "folder"])
def test_order_of_writing_replaces_a_bad_file(tmp_path, fault):
    file = tmp_path / FILE_NAME
    put_groups(tmp_path, "ab")
    stale = file.read_bytes()
    put_groups(tmp_path, "cdefg")
    with open_cache(tmp_path) as cache:
        assert has_content(cache, "a", SIZE)
    data = file.read_bytes()
    flipped = data[:40] + bytes([data[40] ^ 1]) + data[41:]
    contents = {"empty": b"", "cut": data[:50], "flipped": flipped, "stale": stale}
    file.unlink()
    if fault in contents:
        file.write_bytes(contents[fault])
    elif fault == "folder":
        file.mkdir()
    put_groups(tmp_path, "xyz")
    assert list_cached(tmp_path) == "defg"


@pytest.mark.parametrize("removal", ["purge", "eviction"])
@pytest.mark.parametrize("ending", ["close", "failed save", "kill"])
def test_no_file_names_a_removed_group(tmp_path, monkeypatch, removal, ending):
    def list_traces():
        traces = []
        for file in tmp_path.rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                data = file.read_bytes()
                traces += [name for name in "bcdefg" if group_id(make_key(name)) in data]
        return traces

    put_groups(tmp_path, "abcdefg")
    assert set(list_traces()) == set("bcdefg")
    with open_cache(tmp_path) as cache, monkeypatch.context() as patches:
        if ending == "failed save":
            has_failed = Event()
            patches.setattr(OrderFile, "_write", lambda *_: has_failed.set())
        if removal == "purge":
            cache.await_purged(cache.purge(make_key("a").tenant).purge)
        else:
            for name in "bcdefg":
                cache.evict_cache(make_key(name))
        if ending == "kill":
            wait_until(lambda: not list_traces(), "the files are clean without a close")
        else:
            wait_until(lambda: cache.status().groups <= 1, "the records are deleted")
        if ending == "failed save":
            wait_until(has_failed.is_set)
    assert not list_traces()


def test_order_applies_to_the_evictions_of_a_smaller_cache(tmp_path):
    put_groups(tmp_path, "abcdefg")
    with open_cache(tmp_path) as cache:
        assert has_content(cache, "a", SIZE)
    with pinfold.LocalCache("128KiB", "256KiB", tmp_path) as cache:
        wait_until(lambda: not cache.locate([make_key("b")], touch=False).routes)
        assert has_content(cache, "a", SIZE)


def test_reopened_cache_separates_a_shared_head_from_its_run(tmp_path):
    first, second = (
        pinfold.chain_keys([0] * 64 + [token] * 192, ("m", "r"), pinfold.Layout(), 1)
        for token in (1, 2)
    )
    with open_cache(tmp_path) as cache:
        cache.store_chain(first, [[b"KV"]] * 4, run=32)
    with open_cache(tmp_path) as cache:
        assert cache.find_prefix(second)
        wait_until(lambda: len(list(tmp_path.rglob("*.blocks"))) == 2, "the head is copied")


def delete(folder, patterns):
    for pattern in patterns:
        for path in list(folder.glob(pattern)):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()


BOOKKEEPING = ("ssd/mark", "*/*lock", "directory/data.mdb", "directory")


@pytest.mark.parametrize(
    "patterns", [*combinations(BOOKKEEPING, 1), *combinations(BOOKKEEPING, 2)], ids=" ".join
)
def test_only_groups_whose_files_were_deleted_miss(tmp_path, patterns):
    put_groups(tmp_path, "a")
    delete(tmp_path, ["ssd/*.blocks"])
    put_groups(tmp_path, "b")
    delete(tmp_path, patterns)
    put_groups(tmp_path, "c")
    assert list_cached(tmp_path) == "bc"


@pytest.mark.parametrize(
    ("pattern", "is_open"), [("ssd", False), ("*/*", False), ("ssd/*", True), ("*/*", True)]
)
def test_emptied_folder_stores_again(tmp_path, pattern, is_open):
    put_groups(tmp_path, "a")
    if not is_open:
        delete(tmp_path, [pattern])
    with open_cache(tmp_path) as cache:
        if is_open:
            delete(tmp_path, [pattern])
        assert not cache.load_prefix([make_key("a")])
        put_group(cache, "b")
    assert list_cached(tmp_path) == "b"


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda data: b"text", id="replaced"),
        pytest.param(lambda data: bytes(len(data)), id="zeroed"),
        pytest.param(lambda data: data[:8192], id="truncated"),
        pytest.param(lambda data: data[:8192].ljust(len(data), b"\xff"), id="overwritten"),
    ],
)
def test_error_for_a_damaged_database_says_what_to_delete(tmp_path, damage):
    put_groups(tmp_path, "a")
    database = tmp_path / "directory" / "data.mdb"
    database.write_bytes(damage(database.read_bytes()))
    with pytest.raises(pinfold.StoreError, match=f"delete {re.escape(str(database))}"):
        open_cache(tmp_path)
    database.unlink()
    assert list_cached(tmp_path) == "a"


@pytest.mark.parametrize("has_mark", [False, True])
@pytest.mark.parametrize("has_metadata", [False, True])
def test_files_of_another_node_are_refused_and_kept(tmp_path, has_mark, has_metadata):
    folder = tmp_path / "own"
    put_groups(folder, "a")
    put_groups(tmp_path / "other", "b", settings={"node.name": "n1"})
    delete(folder, ["ssd" if has_metadata else "*"])
    disk = (tmp_path / "other/ssd").rename(folder / "ssd")
    if not has_mark:
        delete(disk, ["mark"])
    files = sorted(disk.iterdir())
    for _ in range(2):
        with pytest.raises(pinfold.TierError, match="mark"):
            open_cache(folder)
    assert sorted(disk.iterdir()) == files


@pytest.mark.parametrize("groups", [1, 6, pytest.param(20, marks=pytest.mark.slow)])
def test_short_run_replaces_old_groups_on_a_full_disk(tmp_path, groups):
    def open_on_small_disk():
        def open_disk(folder):
            return SsdTier(folder, capacity_bytes=groups * SIZE * 7 // 2)

        return pinfold.LocalCache("4MiB", "10GiB", tmp_path, open_disk=open_disk)

    runs = [[f"{run}.{number}" for number in range(groups)] for run in range(6)]
    for run, names in enumerate(runs):
        with open_on_small_disk() as cache:
            for name in names:
                cache.put_cache(make_key(name), [make_content(name, SIZE)])
        with open_on_small_disk() as cache:
            keys = list(map(make_key, runs[max(0, run - 1)] + names))
            assert not cache.locate(keys, prefix=False, touch=False).missing


def test_flush_ends_if_evicting_frees_no_space(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    put_groups(tmp_path, "abcdefg")
    monkeypatch.setattr(Files, "_preallocate", refuse)
    # The flush retries its write up to 20 times, without the default waits.
    monkeypatch.setattr("pinfold.loops.node.stopping.STALL_MS", 500)
    monkeypatch.setattr("pinfold.loops.node.stopping.RETRY_MS", 25)
    with pinfold.LocalCache("4MiB", "10GiB", tmp_path) as cache:
        put_group(cache, "x")
    assert list_cached(tmp_path).endswith("fg")


RUNS_LARGER_THAN_DRAM = """
import subprocess, sys
import pinfold

folder = sys.argv[1]
subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs", folder], check=True)
for run in range(4):
    chain = pinfold.chain_keys([run] * 64 * 16, ("m", "r"), pinfold.Layout(), 1)
    with pinfold.LocalCache("2MiB", "10GiB", folder) as cache:
        cache.store_chain(chain, [[bytes(2**19)]] * 16)
    with pinfold.LocalCache("2MiB", "10GiB", folder) as cache:
        assert len(cache.load_prefix(chain)) == 16
"""


def test_run_larger_than_dram_is_kept_on_a_full_disk(tmp_path):
    unshare = ["unshare", "--map-root-user", "--mount"]
    probe = [*unshare, "mount", "-t", "tmpfs", "tmpfs", tmp_path]
    if not shutil.which("unshare") or subprocess.call(probe, stderr=subprocess.DEVNULL):
        pytest.skip("needs a mount namespace")
    subprocess.run([*unshare, sys.executable, "-c", RUNS_LARGER_THAN_DRAM, tmp_path], check=True)
