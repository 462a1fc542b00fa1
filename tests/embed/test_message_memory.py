"""An endpoint reuses the memory of dropped messages, and a load fills its buffers as they come."""

import random
import weakref
from array import array

import pytest

from pinfold import CallFailed
from pinfold.client.calls import make_get_into_request
from pinfold.client.chains import make_load_requests
from pinfold.core.client.calls import GetChunks
from pinfold.core.evolve import evolve
from pinfold.core.ids import group_id
from pinfold.core.requests import Blocks
from pinfold.embed import ClientEndpoint, decode, encode, message_memory
from pinfold.embed.message_memory import MessageMemory
from tests.support.embed_hosts import SteppedHost, make_key, start_threads
from tests.support.measuring import trace_memory

MIB = 1 << 20
KEY = make_key("a", 8)
BLOCKS = [bytes([number + 1]) * MIB for number in range(8)]


class LargeHost(SteppedHost):
    pool_bytes = 16 * MIB


@pytest.mark.parametrize("keep", [bytes, memoryview, lambda data: memoryview(data)[5:9]])
def test_kept_messages_never_change_and_have_their_own_hash(monkeypatch, keep):
    monkeypatch.setattr(message_memory, "REUSED_BYTES_MIN", 100)
    monkeypatch.setattr(message_memory, "KEPT_BYTES_MAX", 5_000)
    rng = random.Random(1)
    memory = MessageMemory()
    kept = []
    for _ in range(1_000):
        pieces = [rng.randbytes(20), memoryview(rng.randbytes(rng.choice([9, 900, 950, 6_000])))]
        expected = b"".join(pieces)
        data = memory.join(pieces)
        assert (type(data), data, hash(data)) == (bytes, expected, hash(expected))
        if rng.random() < 0.2:
            kept.append((keep(data), keep(expected)))
        del data
    assert all(actual == expected for actual, expected in kept)


@pytest.mark.own_process
def test_memory_is_reused_and_bounded(monkeypatch):
    monkeypatch.setattr(message_memory, "KEPT_BYTES_MAX", 4 * MIB)
    memory = MessageMemory()
    with trace_memory() as traced:
        for _ in range(9):
            memory.join([b"head", BLOCKS[0]])
    assert traced.peak_bytes < 1.5 * MIB
    with trace_memory() as traced:
        held = [memory.join([b"head", BLOCKS[0]]) for _ in range(9)]
        held.append(memory.join(BLOCKS))
        held.clear()
    assert 2.5 * MIB < traced.kept_bytes < 4.5 * MIB
    memory.free()
    with trace_memory() as traced:
        for size in MIB, MIB // 4:
            memory.join([b"head", memoryview(BLOCKS[0])[:size]])
    assert traced.kept_bytes > MIB, "a short message leaves a long one's memory alone"


@pytest.mark.own_process
def test_closed_endpoints_keep_no_messages():
    pool = bytearray(16 * MIB)
    buffers = [bytearray(MIB) for _ in BLOCKS]
    with start_threads(bytearray(MIB)) as (cache, _):  # imports what is loaded lazily
        cache.put_cache(make_key("warm"), [b"k"])
    with trace_memory() as traced, start_threads(pool) as (cache, _node):
        cache.put_cache(KEY, BLOCKS)
        cache.get_into(KEY, buffers)
    assert buffers == BLOCKS
    assert traced.kept_bytes < MIB, "the endpoints still exist, but not their messages"


@pytest.mark.own_process
def test_load_holds_only_the_messages_in_flight():
    host = LargeHost()
    chain = [make_key(number) for number in range(12)]
    for key in chain:
        host.put(key, BLOCKS[:1])
    client = host.add(ClientEndpoint("c2", clock_ms=host.clock_ms, flight_bytes_max=2 * MIB))
    buffers = [[bytearray(MIB)] for _ in chain]
    with trace_memory() as traced:
        loads = [client.submit(each.op) for each in make_load_requests(chain, buffers)]
        host.advance(1_000)
        assert all(load.result(0) for load in loads)
    assert buffers == [BLOCKS[:1]] * 12
    assert traced.peak_bytes < 5 * MIB


def test_cancelled_read_leaves_its_buffer_alone():
    host = SteppedHost()
    host.put(key := make_key("a"), [b"kv"])
    read = host.client.submit(make_get_into_request(key, buffer := bytearray(2), "").op)
    for endpoint in (host.client, host.endpoints["w1"]):
        for address, data in endpoint.step():
            host.deliver(address, data)
    assert host.client._mailbox.inbox, "the blocks have arrived"
    poll = host.client._mailbox.poll
    host.client._mailbox.poll = lambda *_: read.cancel() and poll()  # as another thread may
    host.client.step()
    assert buffer == bytes(2)


def test_block_that_is_damaged_behind_the_nodes_check_fails_its_read():
    class DamagingHost(SteppedHost):
        def deliver(self, address, data):
            source, message = decode(data, address)
            if isinstance(message, Blocks):
                data = encode(evolve(message, data=(b"KV",)), source, address)
            super().deliver(address, data)

    host = DamagingHost()
    host.put(key := make_key("a"), [b"kv"])
    with pytest.raises(CallFailed, match="Corrupt"):
        host.call(make_get_into_request(key, bytearray(2), "").op)


def test_message_is_built_while_the_lock_is_lost():
    """A fork can copy the lock while another thread has it."""
    memory = MessageMemory()
    with memory._lock:
        assert memory.join(BLOCKS[:2]) == BLOCKS[0] + BLOCKS[1]


def test_buffer_is_filled_on_arrival_beside_a_chunk_without_one():
    chain = [make_key("a"), make_key("b")]
    buffer = bytearray(1)
    load = GetChunks(tuple(map(group_id, chain)), buffers=((memoryview(buffer),), ()))
    with start_threads(bytearray(MIB)) as (cache, _):
        cache.store_chain(chain, [[b"k"], [b"v"]], run=2)
        first, second = cache.run(load).value
    assert (first.data[0].obj is buffer, buffer, second.data[0]) == (True, b"k", b"v")
    assert type(second.data[0]) is bytes, "a view would keep the whole message"


def test_repeated_response_leaves_the_buffer_of_an_ended_read_alone():
    responses = []

    class RecordingHost(SteppedHost):
        def deliver(self, address, data):
            if isinstance(decode(data, address)[1], Blocks):
                responses.append(data)
            super().deliver(address, data)

    host = RecordingHost()
    host.put(key := make_key("a"), [b"kv"])
    host.call(make_get_into_request(key, buffer := bytearray(2), "").op)
    buffer[:] = b"no"
    host.client.receive(responses[0])
    host.advance(10)
    assert buffer == b"no"


def test_ended_read_keeps_no_buffer():
    host = SteppedHost()
    host.put(key := make_key("a"), [b"kv"])
    host.call(make_get_into_request(key, buffer := array("B", b"no"), "").op)
    assert bytes(buffer) == b"kv"
    reference = weakref.ref(buffer)
    del buffer
    host.advance(10)
    assert reference() is None
