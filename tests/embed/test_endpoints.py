"""The endpoints without an event loop: bytes in, bytes out, on virtual time."""

from __future__ import annotations

import random
import subprocess
import sys
from typing import Any

import pytest

from pinfold.backends.metadata.records import add_checksum
from pinfold.core import commands, reports, requests
from pinfold.core.client.calls import Ask, Do, GetGroup
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, Peer, group_id
from pinfold.embed import (
    CallFailed,
    ClientEndpoint,
    DictStore,
    DirectoryEndpoint,
    EndpointStopped,
    NodeEndpoint,
    decode,
    encode,
    messages,
)
from pinfold.transport.base import Limits
from pinfold.transport.envelope import Hello
from tests.support.embed_hosts import HookedStore, SteppedHost, make_key

KEY = make_key("a", 2)
GROUP = group_id(KEY)
BLOCKS = [b"k" * 70_000, b"v" * 5]


def read_blocks(host: SteppedHost) -> list[bytes]:
    return list(host.call(GetGroup(GROUP)).data)


def test_blocks_are_stored_in_the_hosts_pool() -> None:
    host = SteppedHost()
    host.put(KEY, BLOCKS)
    assert BLOCKS[0] in host.pool
    assert read_blocks(host) == BLOCKS


def test_groups_of_mixed_sizes_survive_a_fragmented_pool() -> None:
    host = SteppedHost()
    rng = random.Random(1)
    for number in range(60):
        blocks = [rng.randbytes(rng.choice([1, 4_096, 50_000, 200_001])) for _ in range(2)]
        host.put(key := make_key(number, 2), blocks)
        assert list(host.call(GetGroup(group_id(key))).data) == blocks


def test_damaged_pool_fails_the_read() -> None:
    host = SteppedHost()
    host.put(KEY, BLOCKS)
    host.pool[host.pool.index(b"k")] ^= 1
    with pytest.raises(CallFailed, match="Corrupt"):
        read_blocks(host)


def test_client_verifies_data_that_was_damaged_before_encoding() -> None:
    class DamagingHost(SteppedHost):
        def deliver(self, address: str, data: bytes) -> None:
            source, message = decode(data, address)
            if isinstance(message, requests.Blocks):
                message.data = tuple(block.upper() for block in message.data)
            super().deliver(address, encode(message, source, address))

    host = DamagingHost()
    host.put(KEY, BLOCKS)
    with pytest.raises(CallFailed, match="Corrupt"):
        read_blocks(host)


def test_malformed_and_misdirected_bytes_are_dropped(caplog: pytest.LogCaptureFixture) -> None:
    rng = random.Random(2)

    class NoisyHost(SteppedHost):
        def deliver(self, address: str, data: bytes) -> None:
            source, message = decode(data, address)
            flipped = bytearray(data)
            flipped[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
            for name, endpoint in self.endpoints.items():
                truncated = add_checksum(name.encode(), data[4 : rng.randrange(4, len(data))])
                for noise in (b"", rng.randbytes(20), data[:-1], bytes(flipped), truncated, data):
                    endpoint.receive(noise)
                endpoint.receive(encode(message, source, name))
                endpoint.receive(encode(Hello("a", "b"), source, name))

    host = NoisyHost()
    host.put(KEY, BLOCKS)
    host.advance(2_000)
    assert read_blocks(host) == BLOCKS
    assert "damaged, or not for w1" in caplog.text
    assert "not a directory message" in caplog.text


def test_encoding_keeps_the_payload() -> None:
    write = requests.Write("c", "t", NO_COPY, (0,), (1,), (b"x" * (3 << 20),))
    source, decoded = decode(encode(write, "c", "w1"), "w1")
    assert (source, decoded.data) == ("c", write.data)


def test_oversized_block_fails_only_its_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "LIMITS", Limits())  # 64 KiB inside an envelope
    host = SteppedHost()
    with pytest.raises(CallFailed, match=r"TooLarge.*smaller blocks"):
        host.put(KEY, BLOCKS)
    assert host.put(make_key("b"), [b"small"]).created


@pytest.mark.parametrize("is_applied", [False, True])
def test_directory_refuses_use_after_a_failed_commit(is_applied: bool) -> None:
    class FailingStore(DictStore):
        fails = False

        def write(self, rows: Any) -> None:
            if is_applied or not self.fails:
                super().write(rows)
            if self.fails:
                raise OSError("disk full")

    host = SteppedHost(store := FailingStore())
    host.put(KEY, BLOCKS)
    store.fails = True
    pin = host.client.submit(Do(commands.Pin(GROUP)))
    with pytest.raises(EndpointStopped, match=r"disk full.*create a new endpoint"):
        host.advance(10)
    store.fails = False
    for use in (host.directory.step, lambda: host.directory.receive(b"")):
        with pytest.raises(EndpointStopped, match="create a new endpoint"):
            use()
    assert not pin.done()
    host.start_directory(store)
    host.advance(2_000)
    assert pin.result(timeout=0).hold
    assert host.call(Ask(commands.Status("", ""))).holds == 1


@pytest.mark.parametrize("make_store", [lambda: None, DictStore], ids=["none", "empty"])
def test_directory_without_records_rebuilds_from_running_nodes(make_store: Any) -> None:
    host = SteppedHost(make_store())
    host.put(KEY, BLOCKS)
    host.start_directory(make_store())
    host.advance(3_000)
    with pytest.raises(CallFailed, match="SessionEnded"):
        host.call(Do(commands.Pin(GROUP)))
    assert host.call(Do(commands.Pin(GROUP))).route.node == "w1"
    assert read_blocks(host) == BLOCKS


def test_directory_on_an_outdated_store_stops_with_the_remedy() -> None:
    host = SteppedHost(store := HookedStore())
    outdated = DictStore(store)
    host.start_directory(store)
    host.advance(2_000)
    host.put(KEY, BLOCKS)
    host.start_directory(outdated)
    with pytest.raises(EndpointStopped, match="lost writes: empty it"):
        host.advance(5_000)


def test_node_stops_if_a_live_node_has_its_name() -> None:
    class TwoNodeHost(SteppedHost):
        def deliver(self, address: str, data: bytes) -> None:
            super().deliver(address, data)
            if address == "w1" and "twin" in self.endpoints:
                self.endpoints["twin"].receive(data)

    host = TwoNodeHost()
    host.endpoints["twin"] = NodeEndpoint("w1", bytearray(8_192), clock_ms=host.clock_ms)
    with pytest.raises(EndpointStopped, match="another node has this name"):
        host.advance(20_000)


def test_directory_drops_a_message_sent_for_another_peer() -> None:
    host = SteppedHost()
    node = host.directory.driver.machine.state.nodes["w1"]
    last = reports.Heartbeat("w1", node.incarnation, 0, 0, (), address="w1", last=True)
    host.directory.receive(encode(last, "client", "directory"))
    host.advance(10)
    assert host.directory.driver.machine.state.nodes["w1"].alive


@pytest.mark.parametrize(
    ("name", "pool", "error"),
    [
        ("w1", bytes(8_192), "writable"),
        ("w1", bytearray(100), "at least 4096 bytes"),
        ("w1", memoryview(bytearray(16_384))[::2], "contiguous"),
        ("w1", 8_192, "contiguous"),
        ("directory", bytearray(8_192), "name"),
        ("", bytearray(8_192), "name"),
    ],
    ids=["read-only", "small", "strided", "number", "reserved", "unnamed"],
)
def test_node_rejects_an_unusable_name_or_pool(name: str, pool: Any, error: str) -> None:
    with pytest.raises(Exception, match=error):
        NodeEndpoint(name, pool)


def test_directory_rejects_a_store_whose_writes_it_cannot_wait_for() -> None:
    class AsyncStore(DictStore):
        async def write(self, rows: Any) -> None:
            super().write(rows)

    with pytest.raises(TypeError, match="must block"):
        DirectoryEndpoint(AsyncStore())


def test_client_rejects_an_unknown_setting() -> None:
    with pytest.raises(TypeError, match="did you mean 'timeout_ms'"):
        ClientEndpoint(timeout=1)


WITHOUT_LINUX = """
import asyncio, concurrent.futures.thread, ctypes, os, random, select, selectors, sys, uuid
sys.platform = "darwin"
selectors.DefaultSelector = selectors.SelectSelector
sys.modules.update(dict.fromkeys(["fcntl", "resource", "pwd", "grp", "termios"]))
sys.modules.update(dict.fromkeys(["zmq", "lmdb", "numpy", "xxhash", "torch", "click", "pytest"]))
for module, prefixes in {
    os: ("fork", "register_at", "eventfd", "memfd", "sched_", "pread", "pwrite", "posix_", "POSIX_",
         "sysconf", "uname", "getuid", "geteuid", "O_DIRECT", "O_CLOEXEC", "O_NONBLOCK"),
    select: ("epoll", "EPOLL"),
}.items():
    for name in [name for name in vars(module) if name.startswith(prefixes)]:
        delattr(module, name)
os.process_cpu_count = os.cpu_count  # as `os` defines it without `sched_getaffinity`

def fail_on_linux_feature(event, arguments):
    if event == "ctypes.dlopen" or (event == "open" and str(arguments[0]).startswith("/proc")):
        os.write(2, f"{event} {arguments}".encode())
        os._exit(70)

sys.addaudithook(fail_on_linux_feature)
from pinfold.testing import EmbeddingSuite
from tests.support.embed_hosts import AsyncHost, make_key

async def main():
    async with AsyncHost() as cache:
        await cache.put_cache(make_key("a"), [b"x" * 2_000_000])
        await cache.get_into(make_key("a"), buffer := bytearray(2_000_000))
        print(buffer.count(b"x"))

asyncio.run(main())
"""


def test_endpoints_need_neither_linux_nor_an_extra() -> None:
    command = [sys.executable, "-c", WITHOUT_LINUX]
    run = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (run.stderr, run.stdout) == ("", "2000000\n")


@pytest.mark.parametrize("boot_id", ["", "b1"])
def test_only_a_boot_id_makes_the_messages_of_a_lifetime_repeat(boot_id: str) -> None:
    def start_node() -> Any:
        return NodeEndpoint("w1", bytearray(4_096), clock_ms=int, boot_id=boot_id).step()

    def start_client() -> Any:
        return ClientEndpoint(boot_id=boot_id).address

    assert (start_node() == start_node()) == bool(boot_id)
    assert (start_client() == start_client()) == bool(boot_id)


def test_directorys_first_records_depend_only_on_its_wall_clock() -> None:
    def start_at(time_s: int) -> DictStore:
        store = DictStore()
        DirectoryEndpoint(store, clock_ms=int, wall_clock_ns=lambda: time_s * 10**9).step()
        return store

    assert start_at(1_800_000_000) == start_at(1_800_000_000) != start_at(1_900_000_000)


def test_directory_does_not_require_the_flag_by_run() -> None:
    class LaterClientsHost(SteppedHost):
        def deliver(self, address: str, data: bytes) -> None:
            source, message = decode(data, address)
            if isinstance(message, commands.Locate):
                data = encode(evolve(message, by_run=False), source, address)
            super().deliver(address, data)

    lookup = Ask(commands.Locate(Peer(""), "", (GROUP,)))
    assert [each.group for each in LaterClientsHost().call(lookup).missing] == [GROUP]
