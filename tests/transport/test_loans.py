"""Slots that are reused while a stalled peer is still reading them (USE-1)."""

import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from pinfold import Key, Layout, Spec
from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tiers.dram import DramTier
from pinfold.core.effects import Instance
from pinfold.core.ids import Tier, manifest_hash
from pinfold.system.loans import Loan
from pinfold.transport.base import KIB, MIB
from pinfold.transport.channel import Channel, MappedFile
from tests.support.zmq_harness import COPY

SIZE = 32 * MIB


@pytest.fixture
def dram():
    with closing(DramTier(SIZE // 4_096)) as tier:
        yield tier


def describe_group(blocks):
    spec = Spec(bytes(16), Key("t", "m", "r", Layout(), "p", blocks), (SIZE // blocks,) * blocks)
    # Two ranges in reverse order, as in a fragmented slab.
    return Instance(COPY, Tier.DRAM, ((5, spec.slots - 5), (0, 5))), spec


def store_group(dram, instance, spec, byte):
    data = [byte * size for size in spec.sizes]
    checksums = compute_checksums(spec.checksum, data)
    dram.write(instance, spec, range(len(data)), checksums, data)
    dram.verify(instance, spec, manifest_hash(spec.checksum, spec.sizes, checksums))


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("blocks", [1, 32])
def test_stalled_reader_never_gets_the_next_owners_bytes(dram, blocks, is_encrypted):
    instance, spec = describe_group(blocks)
    store_group(dram, instance, spec, b"a")
    lent = dram.lend_blocks(instance, spec, range(blocks))[1]
    dram.lend_blocks(instance, spec, range(blocks))  # a second reader
    node, reader = [Channel(each, 1) for each in socket.socketpair()]
    if is_encrypted:
        for end in (node, reader):
            end.start_encrypting(bytes(32), bytes(32))
    with ThreadPoolExecutor() as pool, node.socket, reader.socket:
        pool.submit(node.send, [piece for each in lent for piece in each.pieces], lent[0].loan)
        data = reader.receive(16 * KIB)
        dram.release(instance)
        store_group(dram, instance, spec, b"b")
        data += reader.receive(SIZE - len(data))
    sent = len(data.rstrip(b"\0"))
    assert 0 < sent < SIZE
    assert data.count(b"a") == sent


@pytest.fixture
def tcp_channels():
    """A node's channel and a reader's. A blocking call of the node would outlast the test."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        reader = socket.create_connection(listener.getsockname())
        node = listener.accept()[0]
    with node, reader:
        yield Channel(node, 3_600), Channel(reader, 3_600)


def send_by_reference(dram, node, lent):
    views = [piece for each in lent for piece in each.pieces]
    node.send_by_reference(views, lent[0].loan, MappedFile(dram.shared_fd, dram.memory))


@pytest.mark.parametrize("size", [5_000, 300_000, MIB])
def test_blocks_sent_by_reference_arrive_in_order(dram, tcp_channels, size):
    node, reader = tcp_channels
    data = [os.urandom(size) for _ in range(8)]
    spec = Spec(bytes(16), Key("t", "m", "r", Layout(), "p", len(data)), (size,) * len(data))
    instance = Instance(COPY, Tier.DRAM, ((5, spec.slots - 5), (0, 5)))
    checksums = compute_checksums(spec.checksum, data)
    dram.write(instance, spec, range(len(data)), checksums, data)
    dram.verify(instance, spec, manifest_hash(spec.checksum, spec.sizes, checksums))
    blocks = 0, 1, 2, 7, 5
    with ThreadPoolExecutor() as pool:
        pool.submit(send_by_reference, dram, node, dram.lend_blocks(instance, spec, blocks)[1])
        assert reader.receive(len(blocks) * size) == b"".join(data[block] for block in blocks)
    assert os.get_blocking(node.socket.fileno())


def test_recall_ends_a_stalled_send_by_reference(dram, tcp_channels):
    node, reader = tcp_channels
    reader.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MIB)
    node.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MIB)
    instance, spec = describe_group(1)
    store_group(dram, instance, spec, b"a")
    with ThreadPoolExecutor() as pool:
        pool.submit(send_by_reference, dram, node, dram.lend_blocks(instance, spec, [0])[1])
        reader.receive(64 * KIB)
        dram.release(instance)
        store_group(dram, instance, spec, b"b")
        rest = reader.receive(SIZE - 64 * KIB)
    assert rest[SIZE // 2 :].count(0) == len(rest) - SIZE // 2


def test_send_by_reference_to_a_closed_reader_raises(dram, tcp_channels):
    node, reader = tcp_channels
    instance, spec = describe_group(1)
    store_group(dram, instance, spec, b"a")
    reader.socket.close()
    with pytest.raises(ConnectionError):
        send_by_reference(dram, node, dram.lend_blocks(instance, spec, [0])[1])


def test_recall_waits_for_an_access_that_has_begun():
    loan = Loan()
    recall = threading.Thread(target=loan.recall)
    with loan as is_valid:
        recall.start()
        recall.join(0.1)
        assert (is_valid, recall.is_alive()) == (True, True)
    recall.join()
    with loan as is_valid:
        assert not is_valid
