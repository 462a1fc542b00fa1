"""A payload is copied once into its message and once out of it, in the codec's usual format."""

import random
import sys
import zlib

import pytest

from pinfold.backends.checksums import find_fastest_crc32
from pinfold.backends.metadata.records import add_checksum
from pinfold.client.calls import make_get_into_request
from pinfold.core import commands, requests
from pinfold.core.client.calls import Do, GetGroup
from pinfold.core.errors import PeerError
from pinfold.core.ids import NO_COPY, group_id
from pinfold.embed.messages import LIMITS, decode, decode_in_place, encode
from pinfold.packing import Packer
from pinfold.transport.codec import encode_message, pack_batch
from pinfold.transport.envelope import Envelope, Probe
from tests.support.embed_hosts import SteppedHost, make_key, start_threads
from tests.support.measuring import trace_memory

KEY = make_key("a")


def make_write(blocks):
    return requests.Write("c", "t", NO_COPY, (0,), (1,), tuple(blocks))


@pytest.mark.parametrize(
    "sizes", [[], [0, 255, 256, 65_535, 65_536], *([1] * n for n in (15, 16, 65_535, 65_536))]
)
def test_message_has_the_bytes_of_the_plain_codec(sizes):
    write = make_write(map(random.Random(1).randbytes, sizes))
    (frame,) = encode_message(write, "c", limits=LIMITS)
    data = encode(write, "c", "w1")
    assert type(data) is bytes
    assert data == add_checksum(b"w1", frame)
    assert decode_in_place(data, "w1")[1].data == write.data


@pytest.mark.parametrize(
    "envelope",
    [
        b"\x90",
        b"\x93\x01\x02\x03",
        Packer(Envelope).encode(Envelope("c", "", (b"x",), (), 0, Probe())),
        Packer(Envelope).encode(Envelope("c", "", (), ((1,),), 1, make_write([]))),
    ],
)
def test_malformed_envelope_is_refused(envelope):
    with pytest.raises(PeerError):
        decode_in_place(add_checksum(b"w1", pack_batch([envelope])), "w1")


def test_damaged_payload_is_refused():
    data = encode(make_write([b"block"]), "c", "w1")
    with pytest.raises(PeerError, match="damaged"):
        decode_in_place(data.replace(b"block", b"black"), "w1")


def test_views_keep_their_message_and_then_release_it():
    data = encode(make_write([b"k" * 999]), "c", "w1")
    references = sys.getrefcount(data)
    (view,) = decode_in_place(data, "w1")[1].data
    assert sys.getrefcount(data) > references
    del view
    assert sys.getrefcount(data) == references


def test_zlib_ng_is_used_only_if_installed(monkeypatch):
    assert find_fastest_crc32() is pytest.importorskip("zlib_ng.zlib_ng").crc32
    monkeypatch.setitem(sys.modules, "zlib_ng.zlib_ng", None)
    assert find_fastest_crc32.__wrapped__() is zlib.crc32


@pytest.mark.own_process
def test_store_and_load_allocate_only_their_message():
    class LargeHost(SteppedHost):
        pool_bytes = 16 << 20

    host = LargeHost()
    block = bytearray(b"k") * (8 << 20)
    load = make_get_into_request(KEY, buffer := bytearray(len(block)), "")
    with trace_memory() as traced:
        host.put(KEY, [block])
        load.finish(host.call(load.op))
    assert buffer == block
    assert traced.peak_bytes < 1.5 * len(block)


def test_read_without_buffers_returns_bytes():
    chain = [KEY, make_key("b")]
    with start_threads(bytearray(1 << 20)) as (cache, _):
        cache.store_chain(chain, [[b"k"], [b"v"]], run=2)
        reads = [cache.get_cache(KEY), *cache.load_prefix(chain)]
    assert [got.data[0].decode() for got in reads] == ["k", "k", "v"]


def test_application_may_reuse_its_receive_buffer():
    class ReusingHost(SteppedHost):
        def deliver(self, address, data):
            buffer = bytearray(data)
            super().deliver(address, memoryview(buffer).toreadonly())
            buffer[:] = bytes(len(buffer))

    host = ReusingHost()
    host.put(KEY, [b"block"])
    assert host.call(GetGroup(group_id(KEY))).data == (b"block",)


def test_read_keeps_its_bytes_when_the_same_step_frees_them():
    """The pool is overwritten at the earliest legal moment: when the node counts it as free."""
    host = SteppedHost()
    block = b"k" * 600_000
    host.put(KEY, [block])
    node = host.endpoints["w1"]
    (copy,) = node.driver.machine.state.copies
    node.receive(encode(requests.Read("reader", "t", copy, (0,)), "reader", "w1"))
    host.client.submit(Do(commands.Evict(group_id(KEY))))
    for endpoint in [host.client, host.directory] * 3:
        for address, data in endpoint.step():
            host.deliver(address, data)
    handle = node.driver.handle

    def overwrite_free_pool(event, now):
        ready = handle(event, now)
        if not node.driver.machine.state.copies:
            host.pool[:] = bytes(len(host.pool))
        return ready

    node.driver.handle = overwrite_free_pool
    sent = dict(node.step())
    assert not any(host.pool)
    assert decode(sent["reader"], "reader")[1].data == (block,)
