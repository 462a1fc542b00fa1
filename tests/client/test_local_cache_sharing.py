"""`LocalCache(busy_ok=True)`, on a folder that this or another process has open."""

import gc
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import pinfold
from pinfold.backends.base import StoreBusy
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.embed.sharing import SharedLoop
from tests.client.test_local_cache import make_key
from tests.support.measuring import list_mappings
from tests.support.waiting import assert_is_prompt, wait_until

CHILD = """
import os, sys, pinfold
from pinfold.backends.base import StoreBusy

def use_busy_folder():
    key = pinfold.Key("t", "m", "1", pinfold.Layout(), "only in memory", 1)
    for _ in range(2):
        with pinfold.LocalCache("1MiB", "4MiB", sys.argv[1], busy_ok=True) as cache:
            cache.put_cache(key, [b"child"])
            print(bytes(cache.get_cache(key).data[0]).decode(), flush=True)
            try:
                cache.purge("t")
            except StoreBusy:
                print("refused", flush=True)

if sys.argv[2] == "fork":
    with pinfold.LocalCache("1MiB", "4MiB", sys.argv[1], busy_ok=True) as parent:
        if not os.fork():
            use_busy_folder()
            os._exit(0)
        os.wait()
        parent.purge("t")
else:
    use_busy_folder()
"""


def open_cache(folder, dram="1MiB", **options):
    return pinfold.LocalCache(dram, "4MiB", folder, **{"busy_ok": True} | options)


def put(cache, name):
    cache.put_cache(make_key(name), [name.encode()] * make_key(name).blocks)


def list_hits(cache, names):
    return [name for name in names if cache.locate([make_key(name)]).routes]


@pytest.mark.parametrize("leaves", ["first", "second"])
@pytest.mark.parametrize("how", ["closed", "dropped"])
def test_shared_cache_lasts_until_its_last_user_closes(tmp_path, leaves, how):
    (tmp_path / "link").symlink_to(tmp_path / "folder")
    caches = {"first": open_cache(tmp_path / "folder"), "second": open_cache(tmp_path / "link")}
    put(caches["first"], "a")
    put(caches["second"], "b")
    if how == "closed":
        caches[leaves].close()
        caches[leaves].close()
        with pytest.raises(pinfold.ConnectionEnded):
            put(caches[leaves], "late")
    del caches[leaves]
    gc.collect()
    (last,) = caches.values()
    put(last, "c")
    assert list_hits(last, "abc") == list("abc")
    last.close()
    with open_cache(tmp_path / "folder", "2MiB", busy_ok=False) as reopened:
        assert list_hits(reopened, "abc") == list("abc")


def test_default_and_other_sizes_raise_and_leave_the_cache_open(tmp_path):
    with open_cache(tmp_path, busy_ok=False) as cache:
        with pytest.raises(StoreBusy, match="busy_ok=True"):
            open_cache(tmp_path, busy_ok=False)
        with pytest.raises(ValueError, match="other sizes"):
            open_cache(tmp_path, "2MiB")
        with open_cache(tmp_path, "1024KiB") as same:
            put(same, "a")
        assert list_hits(cache, "a") == ["a"]


def test_threads_that_open_and_close_all_reach_the_folder(tmp_path, caplog):
    names = [str(number) for number in range(12)]

    def open_and_put(name):
        with open_cache(tmp_path) as cache:
            put(cache, name)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(open_and_put, names))
    with open_cache(tmp_path, busy_ok=False) as cache:
        assert list_hits(cache, names) == names
    assert "in memory" not in caplog.text


def test_new_user_waits_for_a_cache_that_still_flushes(tmp_path, monkeypatch):
    resumed = threading.Event()

    class LateDisk(SsdTier):
        def write(self, *arguments):
            resumed.wait(60)
            super().write(*arguments)

    monkeypatch.setattr("pinfold.embed.closing.GRACE_MS", 0)
    first = open_cache(tmp_path, open_disk=lambda path: LateDisk(path, claimed=False))
    put(first, "a")
    first.close(timeout_ms=0)
    monkeypatch.setattr(first._loop, "join_io_thread", lambda _: resumed.set())
    with open_cache(tmp_path) as second:
        assert list_hits(second, "a") == ["a"]


def test_cache_that_has_stopped_by_itself_is_replaced(tmp_path):
    with open_cache(tmp_path) as first:
        put(first, "a")
        first._loop.close(end_session=True, timeout_ms=60_000)
        with open_cache(tmp_path) as second:
            assert list_hits(second, "a") == ["a"]


def test_other_sizes_get_the_folder_if_its_last_user_leaves_meanwhile(tmp_path, monkeypatch):
    first = open_cache(tmp_path)
    put(first, "a")
    shared = first._shared  # as long as the first user's thread runs `close`, it refers to this

    def add_user_and_close_first(user):
        is_added = SharedLoop.try_add_user(shared, user)
        first.close()
        return is_added

    monkeypatch.setattr(shared, "try_add_user", add_user_and_close_first)
    with assert_is_prompt(), open_cache(tmp_path, "2MiB") as second:
        assert list_hits(second, "a") == ["a"]


def test_second_user_allocates_no_device_memory(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    with open_cache(tmp_path, hbm="1MiB", device="cpu"):
        monkeypatch.setattr("pinfold.backends.tiers.hbm.HbmTier", None)
        with open_cache(tmp_path, hbm="1MiB", device="cpu") as second:
            put(second, "a")
            assert list_hits(second, "a") == ["a"]


@pytest.mark.parametrize("kind", ["fork", "spawn"])
def test_other_process_warns_once_and_caches_in_memory(tmp_path, kind):
    with open_cache(tmp_path / "spawn"):
        command = [sys.executable, "-W", "ignore", "-c", CHILD, tmp_path / kind, kind]
        child = subprocess.run(command, capture_output=True, text=True, check=True)
    assert child.stdout.split() == ["child", "refused"] * 2
    assert child.stderr.count("caches in memory") == 1
    assert not list(tmp_path.rglob("*.blocks"))


@contextmanager
def open_in_other_process(folder):
    program = "import sys, pinfold; c = pinfold.LocalCache('1MiB', '4MiB', sys.argv[1]); input('.')"
    command = [sys.executable, "-c", program, folder]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout.read(1) == b"."
        try:
            yield
        finally:
            owner.communicate(b"\n")


def test_cell_that_runs_again_gets_the_folder_once_it_is_free(tmp_path):
    with open_in_other_process(tmp_path):
        with pytest.raises(StoreBusy, match="pass `dram`"):
            open_cache(tmp_path, dram=0)
        in_memory = open_cache(tmp_path)
        put(in_memory, "a")
        with open_cache(tmp_path) as second:
            assert list_hits(second, "a") == ["a"]
    with in_memory, open_cache(tmp_path) as third:
        put(third, "b")
    with open_cache(tmp_path, busy_ok=False) as reopened:
        assert list_hits(reopened, "ab") == ["b"]


def test_cell_that_runs_again_replaces_a_deleted_folder(tmp_path):
    folder = tmp_path / "folder"
    with open_cache(folder):
        shutil.rmtree(folder)
        with open_cache(folder) as second:
            put(second, "a")
    with open_cache(folder, busy_ok=False) as reopened:
        assert list_hits(reopened, "a") == ["a"]


def delete_contents(folder):
    """Do what `rm -rf folder/*` does."""
    subprocess.run(["rm", "-rf", *folder.glob("[!.]*")], check=True)


@pytest.mark.parametrize("closes", ["before", "after"])
def test_cell_that_runs_again_replaces_an_emptied_folder(tmp_path, closes):
    (tmp_path / ".ipynb_checkpoints").mkdir()
    with open_cache(tmp_path) as first:
        put(first, "a")
        wait_until(lambda: not first._loop.transport._node.machine.state.unwritten)
        delete_contents(tmp_path)
        with open_cache(tmp_path) as second:
            if closes == "before":
                first.close()
            put(second, "b")
            assert list_hits(second, "ab") == ["b"]
    with open_cache(tmp_path, busy_ok=False) as reopened:
        assert list_hits(reopened, "ab") == ["b"]


def test_emptied_folder_that_another_process_took_is_busy(tmp_path):
    with open_cache(tmp_path):
        delete_contents(tmp_path)
        refusal = pytest.raises(StoreBusy, match="would leave its files")
        with open_in_other_process(tmp_path), open_cache(tmp_path) as second, refusal:
            second.purge("default")


@pytest.mark.parametrize("name", ["directory", "ssd"])
def test_partly_deleted_folder_is_still_shared(tmp_path, name, monkeypatch):
    """The open cache holds a lock in the other subfolder, so a new one could not start."""
    # Without its folder, the flush retries until this time is over.
    monkeypatch.setattr("pinfold.loops.node.stopping.STALL_MS", 100)
    with open_cache(tmp_path) as first:
        shutil.rmtree(tmp_path / name)
        with open_cache(tmp_path) as second:
            put(second, "a")
            assert list_hits(first, "a") == ["a"]


def test_finders_file_neither_warns_nor_blocks(tmp_path, capfd, caplog):
    with open_cache(tmp_path) as cache:
        put(cache, "a")
    for folder, _, _ in os.walk(tmp_path):
        (tmp_path / folder / ".DS_Store").write_bytes(b"\0\0\0\1Bud1")
    (tmp_path / "directory/data.mdb").unlink()
    with open_cache(tmp_path) as cache:
        assert list_hits(cache, "a") == ["a"]
    logged = capfd.readouterr().err + caplog.text
    assert "DS_Store" not in logged
    assert "foreign" not in logged


@pytest.mark.own_process
@pytest.mark.parametrize("has_folder", [False, True])
def test_closed_cache_returns_its_memory_without_a_garbage_collection(tmp_path, has_folder):
    def count_slabs():
        return sum("memfd:pinfold" in mapping.path for mapping in list_mappings())

    disk = {"ssd": "4MiB", "path": tmp_path, "busy_ok": True} if has_folder else {}
    gc.disable()
    with pinfold.LocalCache("1MiB", **disk) as cache:
        cache.put_cache(make_key("a"), [b"kv"])
        assert count_slabs()
    assert not count_slabs()
