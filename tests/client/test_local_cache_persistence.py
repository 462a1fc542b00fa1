"""What a `LocalCache` keeps if its process stops without closing it."""

import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager
from threading import Event

import pytest

import pinfold
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.directory.policy.reuse_model import ReuseModel
from pinfold.core.node import registration
from tests.client.test_local_cache import MIB, has_content, make_content, make_key
from tests.support.measuring import list_running_threads, read_resident_bytes
from tests.support.waiting import WAIT_S, wait_until

SERVICE = """
import sys
import pinfold

folder, first, end = sys.argv[1:]
cache = pinfold.LocalCache("72MiB", "80MiB", folder)
for number in range(int(first), int(end)):
    key = pinfold.Key("t", "m", "1", pinfold.Layout(), str(number), 1)
    cache.put_cache(key, [number.to_bytes(4) * 2**18])
    print(cache.locate([key]).routes[0].copy, flush=True)
sys.stdin.read()
"""


@contextmanager
def run_service(folder, numbers):
    """Run a process that puts 1 MiB for each number, and prints the ID of its copy."""
    command = [sys.executable, "-c", SERVICE, folder, str(numbers.start), str(numbers.stop)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as service:
        try:
            yield service
        finally:
            service.kill()


def find_survivors(folder, numbers):
    with pinfold.LocalCache("72MiB", "80MiB", folder) as cache:
        found = [number for number in numbers if cache.find_prefix([make_key(str(number))])]
        for number in found:
            data = cache.get_cache(make_key(str(number))).data
            assert bytes(data[0]) == number.to_bytes(4) * 2**18
    return found


def wait_for_files(folder, copies):
    def list_copies_with_files():
        return {path.stem.partition("@")[0] for path in folder.rglob("*.blocks")}

    wait_until(lambda: set(map(str, copies)) <= list_copies_with_files(), "each copy has a file")


@pytest.mark.parametrize(
    ("stop", "count"), [(signal.SIGTERM, 64), (signal.SIGKILL, 200), ("exit", 200)]
)
def test_last_64_mib_survive_a_stop(tmp_path, stop, count):
    numbers = range(count)
    with run_service(tmp_path, numbers) as service:
        copies = [service.stdout.readline().strip() for _ in numbers]
        if stop == "exit":
            service.stdin.close()
        else:
            wait_for_files(tmp_path, copies[-64:])
            service.send_signal(stop)
        service.wait(WAIT_S)
    assert find_survivors(tmp_path, numbers[-64:]) == list(numbers[-64:])


@pytest.mark.parametrize(
    "moments", [(5, 170), pytest.param(range(1, 200, 13), marks=pytest.mark.slow)]
)
def test_kill_during_puts_leaves_only_right_bytes(tmp_path, moments):
    for puts in moments:
        numbers = range(1_000 * puts, 1_000 * puts + 300)
        with run_service(tmp_path, numbers) as service:
            for _ in range(puts):
                assert service.stdout.readline()
        survivors = find_survivors(tmp_path, numbers)
    assert survivors, "the last process has put more than its DRAM holds"


def put_group(cache, name, size=MIB // 16):
    cache.put_cache(make_key(name), [make_content(name, size)])
    return cache.locate([make_key(name)]).routes[0].copy


@pytest.mark.parametrize("ssd", ["512KiB", "2MiB", "16MiB"])
def test_each_group_is_written_once_and_stays_in_dram(tmp_path, ssd):
    writes = Counter()

    class CountingTier(SsdTier):
        def _on_published(self, header):
            writes[header.copy] += 1
            super()._on_published(header)

    with pinfold.LocalCache("1MiB", ssd, tmp_path, open_disk=CountingTier) as cache:
        for name in map(str, range(48)):
            wait_for_files(tmp_path, [put_group(cache, name)])
            assert cache.get_cache(make_key(name)).tier is pinfold.Tier.DRAM
    assert list(writes.values()) == [1] * 48


def test_puts_stay_in_memory_while_pins_fill_the_folder(tmp_path, monkeypatch):
    is_answered = Event()
    end_request = registration.end_eviction_request

    def note_answer(state, *, has_evicted):
        end_request(state, has_evicted=has_evicted)
        is_answered.set()

    monkeypatch.setattr(registration, "end_eviction_request", note_answer)
    with pinfold.LocalCache("16MiB", "1MiB", tmp_path) as cache:
        for name in "abc":
            wait_for_files(tmp_path, [put_group(cache, name, 300 * 1024)])
            cache.pin_cache(make_key(name))
        for name in "xyz":
            put_group(cache, name, 300 * 1024)

        def list_cached():
            return [name for name in "abcxyz" if cache.find_prefix([make_key(name)])]

        # An earlier request may have met a put that was not readable yet.
        is_answered.clear()
        wait_until(lambda: is_answered.is_set() or len(list_cached()) < 6, "space is requested")
        assert list_cached() == list("abcxyz")


def test_calls_do_not_wait_for_a_hung_disk(tmp_path, monkeypatch):
    is_hung = Event()
    may_continue = Event()

    def hang(_descriptor):
        is_hung.set()
        may_continue.wait()

    with pinfold.LocalCache("16MiB", "64MiB", tmp_path) as cache:
        monkeypatch.setattr(os, "fsync", hang)
        try:
            copies = [put_group(cache, "0")]
            wait_until(is_hung.is_set, "the first write hangs")
            copies += [put_group(cache, str(number)) for number in range(1, 100)]
            assert all(has_content(cache, str(number), MIB // 16) for number in range(100))
        finally:
            may_continue.set()
        wait_for_files(tmp_path, copies)


def test_group_larger_than_the_folder_evicts_nothing(tmp_path):
    with pinfold.LocalCache("64MiB", "1MiB", tmp_path) as cache:
        first = put_group(cache, "first")
        put_group(cache, "large", 2 * MIB)
        wait_for_files(tmp_path, [first, put_group(cache, "last")])
        assert has_content(cache, "large", 2 * MIB)


@pytest.mark.own_process
def test_dram_is_allocated_as_it_fills():
    before = read_resident_bytes()
    with pinfold.LocalCache("1GiB") as cache:
        put_group(cache, "only")
        wait_until(lambda: "pinfold-touch" not in [each.name for each in list_running_threads()])
        assert read_resident_bytes() - before < 128 * MIB


def test_learned_lifetimes_do_not_displace_the_newest_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(ReuseModel, "observe_request", lambda *_: [(1_000, 2)])
    with pinfold.LocalCache("1MiB", "512KiB", tmp_path) as cache:
        for number in range(7):
            wait_for_files(tmp_path, [put_group(cache, f"reused {number}")])
            assert cache.find_prefix([make_key(f"reused {number}")])
        for name in "abcd":
            wait_for_files(tmp_path, [put_group(cache, name)])
        assert all(has_content(cache, name, MIB // 16) for name in "abcd")
