"""Slots that are reused while a stalled peer is still reading them (USE-1)."""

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
from pinfold.transport.channel import Channel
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
