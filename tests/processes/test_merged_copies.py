"""Beside a busy thread, a batch of shared-memory reads is copied at once and still verified."""

import ctypes
import os

import pytest

import pinfold
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.processes import FAST
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes

SIZE = 2**20
KEYS = [pinfold.Key("t", "m", "r", pinfold.Layout(), str(n), 1) for n in range(3)]


def test_adjacent_chunks_take_one_copy_and_a_damaged_one_is_read_again(monkeypatch):
    chunks = [os.urandom(SIZE) for _ in KEYS]
    window = memoryview(bytearray(3 * SIZE))
    memmove = ctypes.memmove
    sizes = []

    def copy_and_damage_first(target, source, size):
        memmove(target, source, size)
        window[SIZE] ^= not sizes
        sizes.append(size)

    options = ClusterOptions(("n1",), values=FAST | {"node.dram": "64MiB"})
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        cache.store_chain(KEYS, [[chunk] for chunk in chunks], run=3)
        wait_until(lambda: cache.get_cache(KEYS[0]) and cache._loop.shared_memory, "it is mapped")
        monkeypatch.setattr("pinfold.system.gil._Contention.until_s", float("inf"))
        monkeypatch.setattr("pinfold.system.gil._KEPT_BYTES_PER_S", 0)
        monkeypatch.setattr(ctypes, "memmove", copy_and_damage_first)
        cache.get_into_many([(key, window[n * SIZE :][:SIZE]) for n, key in enumerate(KEYS)])
        assert sizes == [3 * SIZE, SIZE]
        assert (window == b"".join(chunks)) is True
