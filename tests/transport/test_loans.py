"""Slots that are reused while a stalled peer is still reading or writing them (USE-1)."""

import fcntl
import sys
import termios
import threading
from contextlib import closing

import pytest

from pinfold import Key, Layout, Spec
from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tiers.dram import DramTier
from pinfold.core.effects import Instance
from pinfold.core.ids import Tier, manifest_hash
from pinfold.core.requests import Write
from pinfold.loans import Loan
from pinfold.transport.base import KIB, MIB
from pinfold.transport.runs import Destination
from tests.support.zmq_harness import (
    COPY,
    client_fixture,  # noqa: F401
    make_blocks,
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
    server_fixture,  # noqa: F401
    transport_factory_fixture,  # noqa: F401
)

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


def count_unread_bytes(connection):
    return int.from_bytes(fcntl.ioctl(connection, termios.FIONREAD, bytes(4)), sys.byteorder)


@pytest.mark.parametrize("blocks", [1, 32], ids=["sent by a mover", "sent by the loop"])
def test_stalled_reader_never_gets_the_next_owners_bytes(server, client, dram, blocks):
    instance, spec = describe_group(blocks)
    store_group(dram, instance, spec, b"a")
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    response = make_blocks(1, *dram.lend_blocks(instance, spec, range(blocks))[1])
    server.send(client.name, response)
    direct = client._links[server.address][0].direct
    if direct is None:
        server.poll(0)  # hands the first frames to ZeroMQ
    else:
        poll_until(server, until=lambda _: count_unread_bytes(direct.socket) > 16 * KIB)
    dram.release(instance)
    for view in dram.expose(instance, spec, range(blocks))[0]:
        view[:] = b"b" * len(view)
    ((_, received),) = poll_until(server, client, until=make_message_count_condition(1))
    data = b"".join(received.data)
    sent = len(data.rstrip(b"\0"))
    assert 0 < sent <= len(data) == SIZE
    assert data[:sent] == b"a" * sent


@pytest.mark.parametrize("wires", ["near"], indirect=True)
@pytest.mark.parametrize("end", ["release", "verify"])
def test_stalled_writer_never_reaches_reused_or_verified_slots(server, client, dram, end):
    instance, spec = describe_group(1)
    views, payload = dram.expose(instance, spec, (0,))
    first_range = views[0]
    server.sink = lambda *_: Destination(views, payload, loan=dram.lend_slots(instance))
    write = Write(client.name, "t", COPY, (0,), (0,), (b"x" * SIZE,))
    client.send_zero_copy_write(server.address, write)
    poll_until(client, until=lambda _: server.poll(0) or client.counters.accepted)
    poll_until(server, until=lambda _: first_range[0])
    server.poll(50)  # the socket is empty now, because the client does not poll
    if end == "release":
        dram.release(instance)
        first_range[:] = bytes(len(first_range))
    else:
        store_group(dram, instance, spec, b"b")
    ((_, received),) = poll_until(client, server, until=make_message_count_condition(1))
    assert (len(received.data), bytes(first_range).count(b"x")) == (0, 0)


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
