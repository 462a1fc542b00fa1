"""A change of the working folder, an exit without `close`, and oversized arguments."""

import subprocess
import sys

import pytest
from attrs import evolve

import pinfold
from tests.support.waiting import wait_until

KEY = pinfold.Key("t", "m", "1", pinfold.Layout(), "p", 1)
PROGRAM = """
import multiprocessing, signal, sys, threading, time
import pinfold, pinfold.client.base, pinfold.client.loop, pinfold.client.runner
import pinfold.embed.closing
from pinfold.backends.tiers.ssd import SsdTier

# Any wait but that for the flush ends at once.
pinfold.client.base.CLOSE_MS = pinfold.client.loop.GRACE_MS = 0
pinfold.client.runner.GRACE_MS = pinfold.embed.closing.GRACE_MS = 0

class LateDisk(SsdTier):
    # It writes nothing in the background, so the group depends on the flush.
    def _reserve_space(self, *arguments):
        while not cache._loop.transport._host.stop_reason:
            time.sleep(0.01)
        super()._reserve_space(*arguments)

class HungDisk(LateDisk):
    def _reserve_space(self, *arguments):
        super()._reserve_space(*arguments)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        time.sleep(60)

def store(disk=LateDisk):
    global cache
    signal.signal(signal.SIGINT, signal.default_int_handler)
    open_disk = lambda path: disk(path, claimed=False)
    cache = pinfold.LocalCache("64MiB", "64MiB", sys.argv[1], open_disk=open_disk)
    cache.put_cache(pinfold.Key("t", "m", "1", pinfold.Layout(), "p", 1), [b"kv"])
"""


def run_program(folder, last_line):
    command = [sys.executable, "-c", PROGRAM + last_line, folder]
    return subprocess.run(command, capture_output=True, text=True, check=True).stderr


@pytest.mark.parametrize(
    "last_line",
    [
        "store()",
        "store(); cache.close(timeout_ms=0)",
        "multiprocessing.get_context('fork').Process(target=store).start()",
    ],
)
def test_exit_flushes(tmp_path, last_line):
    assert run_program(tmp_path, last_line) == ""
    with pinfold.LocalCache("64MiB", "64MiB", tmp_path) as cache:
        assert cache.get_cache(KEY).data[0] == b"kv"


def test_interrupted_exit_warns(tmp_path):
    assert "the flush is unfinished" in run_program(tmp_path, "store(HungDisk)")


@pytest.mark.parametrize("path", ["kv", "~/kv"])
def test_folder_is_fixed_when_the_cache_opens(tmp_path, monkeypatch, path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with pinfold.LocalCache("4MiB", "64MiB", path) as cache:
        monkeypatch.chdir("kv")
        cache.put_cache(KEY, [b"kv"])
    with pinfold.LocalCache("4MiB", "64MiB", tmp_path / "kv") as cache:
        assert cache.get_cache(KEY).data[0] == b"kv"


def test_cell_list_is_reread_from_the_same_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cells").write_text("a=tcp://127.0.0.1:1")
    with pinfold.connect("@cells") as cache:
        monkeypatch.chdir("/")
        (tmp_path / "cells").write_text("b=tcp://127.0.0.1:1")
        wait_until(lambda: "b" in cache.cells, "the list is reread", 10)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda cache: cache.put_cache(KEY, [b"no"], timeout_ms=2**63), "timeout_ms must be"),
        (lambda cache: cache.submit_get(KEY, timeout_ms=10**400).result(), "timeout_ms must be"),
        (lambda cache: cache.close(timeout_ms=2**63), "timeout_ms must be"),
        (lambda _: pinfold.LocalCache(timeout_ms=2**63), "timeout_ms must be"),
        (lambda cache: cache.begin(evolve(KEY, blocks=10**9), 1), "group_blocks_max"),
        (lambda cache: cache.begin(KEY, range(2**70)), "group_blocks_max"),
        (lambda cache: cache.get_cache(KEY, blocks=range(10**9)), "group_blocks_max"),
    ],
)
def test_oversized_argument_is_refused(connection_type, call, message):
    with connection_type.open_local_cache("4MiB") as cache:
        with pytest.raises((ValueError, pinfold.CallFailed), match=message):
            call(cache)
        assert cache.put_cache(KEY, [b"kv"]).created
