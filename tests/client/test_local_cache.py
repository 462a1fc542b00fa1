"""`LocalCache`: the connection API in one process, persistence on disk, and optional
dependencies.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

import pinfold
from pinfold.backends.base import StoreError
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.client import Connection
from pinfold.core.client.calls import GotGroup, PutDone
from pinfold.core.commands import Unpin
from pinfold.core.ids import SLOT_BYTES, Key, Layout, Tier
from pinfold.transport.base import MisuseError
from tests.support.measuring import trace_memory
from tests.support.waiting import WAIT_S, wait_until

MIB = 2**20


def make_key(name: str, blocks: int = 1) -> Key:
    return Key("t", "m", "1", Layout(), name, blocks)


def make_content(name: str, size: int) -> bytes:
    return (name.encode() + b"/") * (size // (len(name) + 1)) + b"." * (size % (len(name) + 1))


def has_content(cache: Connection, name: str, size: int) -> bool:
    try:
        return bytes(cache.get_cache(make_key(name)).data[0]) == make_content(name, size)
    except pinfold.CallFailed:
        return False


def test_local_cache_supports_the_connection_api() -> None:
    with pinfold.LocalCache(dram="8MiB") as cache:
        assert cache.put_cache(
            make_key("a", 2), [make_content("a0", 5_000), make_content("a1", 10)]
        ).created
        assert [bytes(block) for block in cache.get_cache(make_key("a", 2)).data] == [
            make_content("a0", 5_000),
            make_content("a1", 10),
        ]
        pinned = cache.pin_cache(make_key("a", 2))
        with pytest.raises(pinfold.CallFailed, match="Pinned"):
            cache.evict_cache(make_key("a", 2))
        cache.unpin_cache(pinned.hold)
        cache.evict_cache(make_key("a", 2))
        with pytest.raises(pinfold.CallFailed):
            cache.get_cache(make_key("a", 2), timeout_ms=1_000)
        names = [str(number) for number in range(40)]
        assert all(
            isinstance(result, PutDone)
            for result in cache.put_many(
                [(make_key(name), [make_content(name, 4_096)]) for name in names]
            )
        )
        assert all(
            isinstance(result, GotGroup)
            for result in cache.get_many([make_key(name) for name in names])
        )
        with cache.begin(make_key("layers", 3), 100) as writer:
            for layer in range(3):
                writer.write(layer, make_content(str(layer), 100))
            writer.seal()
        buffer = bytearray(300)
        cache.get_into(make_key("layers", 3), buffer)
        assert buffer == b"".join(make_content(str(layer), 100) for layer in range(3))
        assert cache.submit_get(make_key("7")).result(10).data[0] == make_content("7", 4_096)
    with pytest.raises(pinfold.ConnectionEnded):
        cache.get_cache(make_key("7"))


def test_wrong_field_type_fails_only_its_own_call() -> None:
    """A prefix hash of type bytes or int must be rejected, because it would give a different group
    ID in each process.
    """
    with pinfold.LocalCache(dram="1MiB") as cache:
        for prefix in (b"a hash", 7):
            with pytest.raises(MisuseError, match=r"Key\.prefix: expected str"):
                cache.put_cache(Key("t", "m", "1", Layout(), prefix, 1), [b"x"])  # type: ignore[arg-type]
        cache.batch([Unpin(b"abc")])  # type: ignore[arg-type]
        assert cache.put_cache(Key("t", "m", "1", Layout(), "a hash", 1), [b"x"]).created


def test_wake_after_close_writes_to_no_reused_descriptor(tmp_path: Path) -> None:
    """One thread may submit a call just before another closes the cache, and wake the loop just
    after.

    By then the number of the wake-up descriptor may belong to another file.
    """
    cache = pinfold.LocalCache(dram="1MiB")
    cache.close()
    with ExitStack() as stack:
        files = [stack.enter_context((tmp_path / str(number)).open("wb")) for number in range(32)]
        cache._loop._wire.wake()
        assert [os.fstat(file.fileno()).st_size for file in files] == [0] * 32


def test_timed_out_hbm_put_ignores_later_buffer_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    writing = Event()
    proceed = Event()
    seen = list[bytes]()

    class SlowTier(MemoryTier):
        is_lost = False

        def __init__(self, slots: int, device: str) -> None:
            super().__init__(capacity_bytes=slots * SLOT_BYTES)

        def write(self, instance: Any, spec: Any, blocks: Any, checksums: Any, data: Any) -> None:
            writing.set()
            proceed.wait(WAIT_S)
            seen.append(bytes(data[0]))

    monkeypatch.setitem(
        sys.modules, "pinfold.backends.tiers.hbm", SimpleNamespace(HbmTier=SlowTier)
    )
    with pinfold.LocalCache(dram="1MiB", hbm="1MiB") as cache:
        block = bytearray(b"mine")
        names = map(str, count())

        def time_out_during_write() -> bool:
            """On a loaded host, a put can time out before its write starts."""
            with pytest.raises(pinfold.CallFailed, match="DeadlineReached"):
                cache.put_cache(make_key(next(names)), [block], tier=Tier.HBM, timeout_ms=100)
            return writing.is_set()

        wait_until(time_out_during_write)
        block[:] = b"next"
        proceed.set()
        wait_until(lambda: seen)
    assert set(seen) == {b"mine"}


def test_view_is_zero_copy_and_detects_eviction() -> None:
    with pinfold.LocalCache(dram="8MiB") as cache:
        cache.put_cache(make_key("seen", 2), [make_content("a", 5_000), make_content("b", 100)])
        with cache.view(make_key("seen", 2)) as got:
            assert [bytes(block) for block in got.data] == [
                make_content("a", 5_000),
                make_content("b", 100),
            ]
            assert all(isinstance(block, memoryview) and block.readonly for block in got.data)

        def evict_group() -> None:
            cache.evict_cache(make_key("seen", 2))
            cache.await_gone(make_key("seen", 2))

        with (
            pytest.raises(pinfold.CallFailed, match="left the memory"),
            cache.view(make_key("seen", 2)),
        ):
            evict_group()
        with (
            pytest.raises(pinfold.CallFailed, match="UnknownGroup"),
            cache.view(make_key("seen", 2)),
        ):
            pytest.fail("the view of an evicted group must not open")


def test_local_cache_evicts_the_least_recently_used_group() -> None:
    with pinfold.LocalCache(dram="8MiB") as cache:
        for number in range(40):
            cache.put_cache(make_key(str(number)), [make_content(str(number), MIB)])
        assert has_content(cache, "39", MIB)
        assert not has_content(cache, "0", MIB)


def test_local_cache_spills_to_disk_and_survives_reopening(tmp_path: Path) -> None:
    names = [str(number) for number in range(24)]
    with pinfold.LocalCache("8MiB", "64MiB", tmp_path) as cache:
        for name in names:
            cache.put_cache(make_key(name), [make_content(name, MIB)])
        assert all(has_content(cache, name, MIB) for name in names)
        with pytest.raises(StoreError):
            pinfold.LocalCache("8MiB", "64MiB", tmp_path)
    for _ in range(2):
        with pinfold.LocalCache("8MiB", "64MiB", tmp_path) as cache:
            assert all(has_content(cache, name, MIB) for name in names)
            assert {route.tier for route in cache.locate([make_key("0")]).routes} <= {
                Tier.DRAM,
                Tier.SSD,
            }


def test_local_cache_accepts_a_custom_disk_tier(tmp_path: Path) -> None:
    def open_custom_tier(folder: Path) -> SsdTier:
        return SsdTier(folder.with_name("mine"), claimed=False)

    for _ in range(2):
        with pinfold.LocalCache("1MiB", "8MiB", tmp_path, open_disk=open_custom_tier) as cache:
            cache.put_cache(make_key("a"), [make_content("a", 100)])
            assert has_content(cache, "a", 100)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "directory",
        "mine",
        "pinfold.order",
    ]
    assert (tmp_path / "mine" / "mark").is_file()


def test_local_cache_works_with_descriptors_above_1023() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2_048), limits[1]))
    others = [os.open(os.devnull, os.O_RDONLY)]
    try:
        while others[-1] < 1_024:
            others.append(os.dup(others[0]))
        with pinfold.LocalCache(dram="1MiB") as cache:
            cache.put_cache(make_key("a"), [make_content("a", 100)])
            assert has_content(cache, "a", 100)
    finally:
        for other in others:
            os.close(other)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_local_cache_explains_invalid_usage(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="a disk tier needs both"):
        pinfold.LocalCache(ssd="1GiB")
    with pytest.raises(ValueError, match="a disk tier needs both"):
        pinfold.LocalCache(path=tmp_path)
    with (
        pinfold.LocalCache(MIB, MIB, tmp_path),
        pytest.raises(StoreError, match="use `pinfold up`"),
    ):
        pinfold.LocalCache(MIB, MIB, tmp_path)
    with (
        pytest.raises(pinfold.CallFailed, match="at most 1048576 bytes"),
        pinfold.LocalCache(dram=MIB) as cache,
    ):
        cache.put_cache(make_key("large"), [bytes(2 * MIB)])


ATTRS_ONLY_SCRIPT = """
import sys
BLOCKED = {"numpy", "zmq", "msgspec", "xxhash", "lmdb", "click", "torch"}
class ImportBlocker:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in BLOCKED:
            raise ImportError(f"no {name}", name=name)
sys.meta_path.insert(0, ImportBlocker())
import pinfold
from pinfold.core.ids import Key, Layout
with pinfold.LocalCache(dram="1MiB") as cache:
    key = Key("t", "m", "1", Layout(), "p", 1)
    cache.put_cache(key, [b"bytes"])
    assert cache.get_cache(key).data[0] == b"bytes"
try:
    pinfold.LocalCache("1MiB", "1MiB", sys.argv[1])
except pinfold.core.errors.WorldError as error:
    print(error)
"""


def test_memory_only_local_cache_needs_only_attrs(tmp_path: Path) -> None:
    run = subprocess.run(
        [sys.executable, "-c", ATTRS_ONLY_SCRIPT, tmp_path],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ,
    )
    assert (run.stderr, run.stdout) == (
        "",
        "the LMDB store needs py-lmdb 3.0 or newer: pip install '.[server]' in a clone\n",
    )


@pytest.mark.own_process
def test_put_to_dram_is_not_copied_because_of_a_disk(tmp_path: Path) -> None:
    block = bytearray(8 << 20)
    with (
        pinfold.LocalCache(dram="256MiB", ssd="256MiB", path=tmp_path) as cache,
        trace_memory() as traced,
    ):
        cache.put_cache(make_key("a"), [block])
    assert traced.peak_bytes < len(block) / 2
