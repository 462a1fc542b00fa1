"""The pieces of a copy or hash, with and without a busy thread."""

import os
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
import xxhash

from pinfold.backends.checksums import MASK_63, compute_checksums
from pinfold.system import gil
from pinfold.transport.base import MIB


@pytest.mark.parametrize(("step_s", "pieces"), [(1e-5, [33, 33]), (1e-3, [4, 1])])
def test_pieces_grow_beside_a_busy_thread_and_shards_release_the_gil(monkeypatch, step_s, pieces):
    monkeypatch.setattr(gil, "_Contention", type("Fresh", (), {"slow_pieces": 0, "until_s": 0}))
    monkeypatch.setattr(gil, "perf_counter", count(1, step_s).__next__)
    monkeypatch.setattr(gil.sys, "getswitchinterval", lambda: 0.0005)
    data = os.urandom(MIB) * 32 + b"tail"
    splits = [list(gil.split_work(len(data))) for _ in pieces]
    assert list(map(len, splits)) == pieces
    assert all(b"".join(map(data.__getitem__, each)) == data for each in splits)
    assert compute_checksums("xxh3", [data]) == (xxhash.xxh3_64_intdigest(data) & MASK_63,)
    assert [gil.should_keep_gil(size) for size in (MIB // 4, 4 * MIB)] == [True, False]


def test_only_parallel_threads_release_the_gil_for_medium_blocks():
    sizes = MIB // 4, MIB // 2
    with ThreadPoolExecutor(1, initializer=gil.mark_thread_as_parallel) as pool:
        assert list(pool.map(gil.should_keep_gil, sizes)) == [True, False]
    assert list(map(gil.should_keep_gil, sizes)) == [True, True]
