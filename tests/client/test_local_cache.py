"""`LocalCache`: the connection API in one process, persistence on disk, and optional
dependencies.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from contextlib import ExitStack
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
from tests.client.test_client_api import until

MIB = 2**20


def key(name: str, blocks: int = 1) -> Key:
    return Key("t", "m", "1", Layout(), name, blocks)


def content(name: str, size: int) -> bytes:
    return (name.encode() + b"/") * (size // (len(name) + 1)) + b"." * (size % (len(name) + 1))


def holds(cache: Connection, name: str, size: int) -> bool:
    try:
        return bytes(cache.get_cache(key(name), timeout_ms=5_000).data[0]) == content(name, size)
    except pinfold.CallFailed:
        return False


def test_all_calls_of_a_connection() -> None:
    with pinfold.LocalCache(dram="8MiB") as cache:
        assert cache.put_cache(key("a", 2), [content("a0", 5_000), content("a1", 10)]).created
        assert [bytes(block) for block in cache.get_cache(key("a", 2)).data] == [
            content("a0", 5_000),
            content("a1", 10),
        ]
        pinned = cache.pin_cache(key("a", 2))
        with pytest.raises(pinfold.CallFailed, match="Pinned"):
            cache.evict_cache(key("a", 2))
        cache.unpin_cache(pinned.hold)
        cache.evict_cache(key("a", 2))
        with pytest.raises(pinfold.CallFailed):
            cache.get_cache(key("a", 2), timeout_ms=1_000)
        names = [str(number) for number in range(40)]
        assert all(
            isinstance(one, PutDone)
            for one in cache.put_many([(key(name), [content(name, 4_096)]) for name in names])
        )
        assert all(
            isinstance(one, GotGroup) for one in cache.get_many([key(name) for name in names])
        )
        with cache.begin(key("layers", 3), 100) as writer:
            for layer in range(3):
                writer.write(layer, content(str(layer), 100))
            writer.seal()
        buffer = bytearray(300)
        cache.get_into(key("layers", 3), buffer)
        assert buffer == b"".join(content(str(layer), 100) for layer in range(3))
        assert cache.submit_get(key("7")).result(10).data[0] == content("7", 4_096)
    with pytest.raises(pinfold.ConnectionEnded):
        cache.get_cache(key("7"))


def test_a_value_of_another_type_is_told_to_its_caller_alone() -> None:
    """Above all, a bytes or integer prefix hash would name different groups in each process."""
    with pinfold.LocalCache(dram="1MiB") as cache:
        for prefix in (b"a hash", 7):
            with pytest.raises(MisuseError, match=r"Key\.prefix: expected str"):
                cache.put_cache(Key("t", "m", "1", Layout(), prefix, 1), [b"x"])  # type: ignore[arg-type]
        cache.batch([Unpin(b"abc")])  # type: ignore[arg-type]
        assert cache.put_cache(Key("t", "m", "1", Layout(), "a hash", 1), [b"x"]).created


def test_a_thread_that_comes_late_writes_into_nobodys_file(tmp_path: Path) -> None:
    """A thread may submit just before another closes the cache, and wake it just after.

    By then the wake-up descriptor's number may belong to another file.
    """
    cache = pinfold.LocalCache(dram="1MiB")
    cache.close()
    with ExitStack() as stack:
        files = [stack.enter_context((tmp_path / str(number)).open("wb")) for number in range(32)]
        cache._loop._wire.wake()
        assert [os.fstat(file.fileno()).st_size for file in files] == [0] * 32


def test_a_device_that_is_slow_sees_nothing_that_its_caller_writes_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    go, seen = Event(), list[bytes]()

    class Slow(MemoryTier):
        is_lost = False

        def __init__(self, slots: int, device: str) -> None:
            super().__init__(capacity_bytes=slots * SLOT_BYTES)

        def write(self, instance: Any, spec: Any, blocks: Any, checksums: Any, data: Any) -> None:
            go.wait(5)
            seen.append(bytes(data[0]))

    monkeypatch.setitem(sys.modules, "pinfold.backends.tiers.hbm", SimpleNamespace(HbmTier=Slow))
    with pinfold.LocalCache(dram="1MiB", hbm="1MiB") as cache:
        block = bytearray(b"mine")
        with pytest.raises(pinfold.CallFailed, match="DeadlineReached"):
            cache.put_cache(key("slow"), [block], tier=Tier.HBM, timeout_ms=100)
        block[:] = b"next"
        go.set()
        until(lambda: seen)
    assert seen == [b"mine"]


def test_a_view_is_in_place_and_says_when_it_was_not_all_the_time() -> None:
    with pinfold.LocalCache(dram="8MiB") as cache:
        cache.put_cache(key("seen", 2), [content("a", 5_000), content("b", 100)])
        with cache.view(key("seen", 2)) as got:
            assert [bytes(block) for block in got.data] == [content("a", 5_000), content("b", 100)]
            assert all(isinstance(block, memoryview) and block.readonly for block in got.data)

        def evict() -> None:
            cache.evict_cache(key("seen", 2))
            cache.await_gone(key("seen", 2))

        with pytest.raises(pinfold.CallFailed, match="left the memory"), cache.view(key("seen", 2)):
            evict()
        with pytest.raises(pinfold.CallFailed, match="UnknownGroup"), cache.view(key("seen", 2)):
            pytest.fail("the view of an evicted group must not open")


def test_what_was_not_used_for_longest_makes_room() -> None:
    with pinfold.LocalCache(dram="8MiB") as cache:
        for number in range(40):
            cache.put_cache(key(str(number)), [content(str(number), MIB)])
        assert holds(cache, "39", MIB)
        assert not holds(cache, "0", MIB)


def test_a_disk_takes_what_memory_has_no_room_for_and_keeps_all(tmp_path: Path) -> None:
    names = [str(number) for number in range(24)]
    with pinfold.LocalCache("8MiB", "64MiB", tmp_path) as cache:
        for name in names:
            cache.put_cache(key(name), [content(name, MIB)])
        assert all(holds(cache, name, MIB) for name in names)
        with pytest.raises(StoreError):
            pinfold.LocalCache("8MiB", "64MiB", tmp_path)
    for _ in range(2):
        with pinfold.LocalCache("8MiB", "64MiB", tmp_path) as cache:
            assert all(holds(cache, name, MIB) for name in names)
            assert {route.tier for route in cache.locate([key("0")]).routes} <= {
                Tier.DRAM,
                Tier.SSD,
            }


def test_a_disk_tier_of_ones_own_takes_the_place_of_ours(tmp_path: Path) -> None:
    def mine(folder: Path) -> SsdTier:
        return SsdTier(folder.with_name("mine"), claimed=False)

    for _ in range(2):
        with pinfold.LocalCache("1MiB", "8MiB", tmp_path, open_disk=mine) as cache:
            cache.put_cache(key("a"), [content("a", 100)])
            assert holds(cache, "a", 100)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["directory", "mine"]
    assert (tmp_path / "mine" / "mark").is_file()


def test_it_serves_a_process_that_has_many_descriptors() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2_048), limits[1]))
    others = [os.open(os.devnull, os.O_RDONLY)]
    try:
        while others[-1] < 1_024:
            others.append(os.dup(others[0]))
        with pinfold.LocalCache(dram="1MiB") as cache:
            cache.put_cache(key("a"), [content("a", 100)])
            assert holds(cache, "a", 100)
    finally:
        for other in others:
            os.close(other)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_what_makes_no_sense_is_said_at_once(tmp_path: Path) -> None:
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
        cache.put_cache(key("large"), [bytes(2 * MIB)])


ALONE = """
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


def test_attrs_is_enough_where_no_tier_needs_more(tmp_path: Path) -> None:
    run = subprocess.run(
        [sys.executable, "-c", ALONE, tmp_path],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ,
    )
    assert (run.stderr, run.stdout) == (
        "",
        "the LMDB store needs py-lmdb 3.0 or newer: pip install 'pinfold[server]'\n",
    )
