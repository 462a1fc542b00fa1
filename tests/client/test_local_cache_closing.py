"""Closing a `LocalCache` waits while its flush and its purges advance, and no longer."""

import signal
import subprocess
import sys
import threading
from functools import partial
from queue import SimpleQueue

import pytest

import pinfold
from pinfold.backends.tier import TierIo
from pinfold.backends.tiers import tierset
from pinfold.backends.tiers.ssd import SsdTier
from tests.support.launcher import slow_clock
from tests.support.waiting import Stopwatch, spend_time, wait_until

SECRET = b"a tenant's secret "
SETTINGS = {"node.heartbeat": "20ms", "directory.repair": "20ms", "directory.node_lease": "1h"}
KEYS = [pinfold.Key("t", "m", "1", pinfold.Layout(), f"p{number}", 1) for number in range(12)]


class SlowDisk(SsdTier):
    """Once `resumed` is set, each write takes `write_s` on pinfold's clock."""

    def __init__(self, path, resumed, write_s):
        super().__init__(path, claimed=False)
        self.resumed = resumed
        self.write_s = write_s
        self.device = threading.Lock()

    def write(self, *arguments):
        self.resumed.wait(60)
        with self.device:
            for _ in range(self.write_s):
                slow_clock.skip(1)
                spend_time(0.003)  # the node sees the time pass
        super().write(*arguments)


class UndeletableDisk(SsdTier):
    def release(self, _instance):
        raise TierIo("the disk is read-only")


def open_cache(folder, **options):
    return pinfold.LocalCache("4MiB", "16MiB", folder, settings=SETTINGS, **options)


def fill_folder(folder):
    with open_cache(folder) as cache:
        cache.put_many([(key, [SECRET * 10]) for key in KEYS])
    assert list_secret_files(folder)


def list_secret_files(folder):
    return [path for path in folder.rglob("*") if path.is_file() and SECRET in path.read_bytes()]


def count_hits(folder, keys=KEYS):
    with open_cache(folder) as cache:
        return sum(not isinstance(each, pinfold.CallFailed) for each in cache.get_many(keys))


def open_slow_cache(folder, write_s):
    """Return a cache whose disk starts to write when the cache stops."""
    resumed = threading.Event()
    cache = open_cache(folder, open_disk=partial(SlowDisk, resumed=resumed, write_s=write_s))
    host = cache._loop.transport._host

    def resume_at_stop():
        wait_until(lambda: host.stop_reason, wait_s=600, pause_s=0.001)
        resumed.set()

    threading.Thread(target=resume_at_stop, daemon=True).start()
    return cache


@pytest.mark.parametrize("ending", ["close", "drop"])
def test_slow_disk_gets_every_group(tmp_path, capfd, ending):
    cache = open_slow_cache(tmp_path, write_s=7)
    cache.put_many([(key, [SECRET]) for key in KEYS])
    stopwatch = Stopwatch()
    if ending == "close":
        cache.close()
    del cache
    assert stopwatch.elapsed_s > 80
    assert "flushing to SSD" in capfd.readouterr().err
    assert count_hits(tmp_path) == len(KEYS)


def test_slow_disk_gets_a_group_that_takes_a_minute(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr(tierset, "CLONE_BYTES_MAX", 4_096)
    key = pinfold.Key("t", "m", "1", pinfold.Layout(), "large", 12)
    with open_slow_cache(tmp_path, write_s=5) as cache:
        cache.put_cache(key, [bytes(4_096)] * 12)
    assert "lost" not in capfd.readouterr().err
    assert count_hits(tmp_path, [key]) == 1


def test_timeout_of_close_is_a_hard_limit(tmp_path):
    cache = open_slow_cache(tmp_path, write_s=9)
    cache.put_many([(key, [SECRET]) for key in KEYS])
    stopwatch = Stopwatch()
    cache.close(timeout_ms=30_000)
    assert 30 <= stopwatch.elapsed_s < 70  # the whole flush would take 108 s
    wait_until(lambda: cache._loop.transport.is_closed, wait_s=600)


def test_timeout_of_close_also_limits_the_flush_behind_it(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr("pinfold.embed.closing.STALL_MS", 10)
    monkeypatch.setattr("pinfold.embed.closing.GRACE_MS", 0)
    resumed = threading.Event()
    cache = open_cache(tmp_path, open_disk=partial(SlowDisk, resumed=resumed, write_s=0))
    cache.put_cache(KEYS[0], [SECRET])
    cache.close(timeout_ms=0)
    wait_until(lambda: "not flushed" in capfd.readouterr().err, wait_s=10)
    resumed.set()


def test_close_that_is_refused_or_in_a_forked_child_leaves_the_cache_open(tmp_path, monkeypatch):
    with open_cache(tmp_path) as cache:
        with pytest.raises(ValueError, match="timeout_ms must be"):
            cache.close(timeout_ms=2**63)
        with monkeypatch.context() as patch:
            patch.setattr(cache._loop, "is_in_forked_child", lambda: True)
            cache.close()
        assert cache.put_cache(KEYS[0], [SECRET]).created


def test_close_ends_the_threads_that_fill_buffers(tmp_path):
    workers = SimpleQueue()
    with open_cache(tmp_path) as cache:
        cache._copy_workers.submit(lambda: workers.put(threading.current_thread()))
        worker = workers.get()
    wait_until(lambda: not worker.is_alive(), "the worker has ended")


def test_close_finishes_a_purge_that_a_pin_had_blocked(tmp_path):
    fill_folder(tmp_path)
    with open_cache(tmp_path, session_name="engine") as cache:
        cache.pin_cache(KEYS[0])
        cache.purge("t")
    assert not list_secret_files(tmp_path)


def test_dropped_cache_finishes_its_purge(tmp_path):
    fill_folder(tmp_path)
    cache = open_cache(tmp_path)
    cache.pin_cache(KEYS[0])
    cache.purge("t")
    del cache
    assert not list_secret_files(tmp_path)


def test_close_finishes_its_purge_in_a_shared_cache(tmp_path):
    fill_folder(tmp_path)
    with open_cache(tmp_path, busy_ok=True):
        with open_cache(tmp_path, busy_ok=True) as cache:
            cache.purge("t")
        assert not list_secret_files(tmp_path)


def test_blocked_purge_fails_only_the_close_of_its_caller(tmp_path, monkeypatch):
    monkeypatch.setattr("pinfold.embed.closing.STALL_MS", 50)
    fill_folder(tmp_path)
    with open_cache(tmp_path, busy_ok=True) as holder:
        holder.pin_cache(KEYS[0])
        cache = open_cache(tmp_path, busy_ok=True)
        cache.purge("t")
        open_cache(tmp_path, busy_ok=True).close()
        with pytest.raises(pinfold.WorldError, match="a purge is unfinished"):
            cache.close()
    assert not list_secret_files(tmp_path)


def test_close_raises_once_if_the_disk_keeps_purged_files(tmp_path, monkeypatch):
    fill_folder(tmp_path)
    with open_cache(tmp_path, open_disk=partial(UndeletableDisk, claimed=False)) as cache:
        cache.purge("t")
        with monkeypatch.context() as patch:
            patch.setattr("pinfold.loops.node.stopping.STALL_MS", 100)
            with pytest.raises(pinfold.WorldError, match="a purge is unfinished"):
                cache.close()
    assert list_secret_files(tmp_path)
    open_cache(tmp_path).close()
    assert not list_secret_files(tmp_path)


def test_dropped_cache_warns_of_an_unfinished_purge(tmp_path, capfd, monkeypatch):
    fill_folder(tmp_path)
    monkeypatch.setattr("pinfold.loops.node.stopping.STALL_MS", 100)
    cache = open_cache(tmp_path, open_disk=partial(UndeletableDisk, claimed=False))
    cache.purge("t")
    del cache
    assert "a purge is unfinished" in capfd.readouterr().err


INTERRUPTED = """
import signal, sys, threading, time
import pinfold
from pinfold.backends.tiers.ssd import SsdTier

class EndlessDisk(SsdTier):
    def write(self, *arguments):
        while not cache._loop.transport._host.stop_reason:
            time.sleep(0.01)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        time.sleep(600)

signal.signal(signal.SIGINT, signal.default_int_handler)
import pinfold.embed.closing, pinfold.loops.node.stopping
pinfold.loops.node.stopping.STALL_MS = 600_000
pinfold.embed.closing.INTERRUPTED_FLUSH_MS = 0
pinfold.embed.closing.INTERRUPTED_WAIT_MS = 100
open_disk = lambda path: EndlessDisk(path, claimed=False)
cache = pinfold.LocalCache("4MiB", "16MiB", sys.argv[1], open_disk=open_disk)
cache.put_cache(pinfold.Key("t", "m", "1", pinfold.Layout(), "p", 1), [b"kv"])
cache.close()
"""


@pytest.mark.processes
def test_one_interrupt_ends_close_and_the_exit(tmp_path):
    command = [sys.executable, "-c", INTERRUPTED, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == -signal.SIGINT
    assert "the flush is unfinished" in done.stderr


PURGE_AND_EXIT = """
import sys, pinfold

cache = pinfold.LocalCache(dram="1MiB", ssd="8MiB", path=sys.argv[1])
key = pinfold.Key("chat", "m", "r", pinfold.Layout(), "p", 1)
cache.put_cache(key, [b"a tenant's secret"], tier=pinfold.Tier.SSD)
cache.purge("chat")
"""


@pytest.mark.processes
def test_exit_finishes_a_purge(tmp_path):
    """By then, the interpreter's thread pools take no more work."""
    command = [sys.executable, "-c", PURGE_AND_EXIT, tmp_path]

    done = subprocess.run(command, capture_output=True, text=True, check=True)

    assert done.stderr == ""
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not any(b"a tenant's secret" in path.read_bytes() for path in files)
