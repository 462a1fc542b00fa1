"""The batches of writes (`WriteRun`) that clients of releases 0.3 and 0.4 send."""

import fcntl
import os
import socket
from functools import partial

import pytest

from pinfold.core.requests import Write
from pinfold.transport.base import MIB
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import RunItem, WriteRun
from pinfold.transport.released.runs import allocate_new_buffer_per_block
from pinfold.transport.zmq import ServerWire
from tests.support.measuring import list_mappings
from tests.support.zmq_harness import (
    COPY,
    client_fixture,  # noqa: F401
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
    server_fixture,  # noqa: F401
    transport_factory_fixture,  # noqa: F401
)

direct = pytest.mark.parametrize("wires", ["near", "far"], indirect=True)
same_host = pytest.mark.parametrize("wires", ["near"], indirect=True)


def make_write(token, *data):
    return Write("client/a", str(token), COPY, tuple(range(len(data))), (0,) * len(data), data)


def connect_and_get_direct_socket(client, server):
    """Connect the client to the server, and return its direct socket."""
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    return client._links[server.address][0].direct


def send_batch(client, server, writes, shared=(), regions=(), descriptors=(), sizes=()):
    """Start sending a batch. The blocks of writes without an entry in `shared` follow it."""
    pipe = client._links[server.address][0].direct
    shared = dict(shared)
    items = [RunItem(w, sizes or tuple(map(len, w.data)), shared.get(w.token, ())) for w in writes]
    header = bytes(encode_message(WriteRun(tuple(items), regions), client.name)[0])
    send = partial(socket.send_fds, fds=descriptors) if descriptors else socket.socket.sendmsg
    send(pipe.socket, [len(header).to_bytes(4)])
    blocks = [block for each in writes if each.token not in shared for block in each.data]
    pipe._unsent_parts = [header, *blocks]
    pipe.unsent = sum(map(len, blocks), len(header))
    client._flush_link(*client._links[server.address])


@pytest.fixture
def region():
    with open(os.memfd_create("region", os.MFD_ALLOW_SEALING), "r+b", 0) as file:
        file.write(os.urandom(4 * MIB))
        fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)
        yield file.fileno()


@pytest.fixture
def shared_memory_server(wires, client):
    with open(os.memfd_create("slab"), "wb") as slab:
        slab.truncate(4_096)
        server = wires(ServerWire, memory=slab.fileno())
        connect_and_get_direct_socket(client, server)
        poll_until(client, server, until=lambda _: client.shared)
        yield server


@direct
def test_writes_of_a_batch_arrive(server, client):
    sent = [make_write(number, os.urandom(70_000 + number), b"", b"tail") for number in range(100)]
    sent += [
        make_write("many", *[os.urandom(100) for _ in range(2_000)]),
        make_write("large", os.urandom(20 * MIB)),
    ]
    connect_and_get_direct_socket(client, server)
    send_batch(client, server, sent)
    received = poll_until(client, server, until=make_message_count_condition(len(sent)))
    assert [message for _, message in received] == sent


@direct
def test_receiver_without_buffers_applies_backpressure_without_loss(server, client):
    pipe = connect_and_get_direct_socket(client, server)
    sink_calls = []
    server.sink = lambda *args: sink_calls.append(args)
    sent = make_write(1, os.urandom(MIB) * 32)
    send_batch(client, server, [sent])
    assert poll_until(client, server, until=lambda _: len(sink_calls) > 20) == []
    assert pipe.unsent > 0
    server.sink = allocate_new_buffer_per_block
    assert poll_until(client, server, until=make_message_count_condition(1)) == [("client/a", sent)]


@same_host
@pytest.mark.own_process
def test_blocks_in_shared_memory_bypass_the_socket_and_are_unmapped(
    shared_memory_server, client, region
):
    def list_mapping_permissions():
        return [mapping.permissions for mapping in list_mappings(os.fstat(region).st_ino)]

    server = shared_memory_server
    data = os.pread(region, 4 * MIB, 0)
    sent = [
        make_write(1, data[5:MIB], data[3 * MIB :]),
        make_write(2, bytes(100_000)),
        make_write(3, data[MIB : 2 * MIB]),
    ]
    shared = {"1": ((7, 5), (7, 3 * MIB)), "3": ((7, MIB),)}
    send_batch(client, server, sent, shared, (7,), [region])
    received = poll_until(client, server, until=make_message_count_condition(3))
    assert [message for _, message in received] == sent
    assert server.counters.bytes_received < 110_000
    assert list_mapping_permissions() == ["r--s"]
    del received
    send_batch(client, server, [])
    poll_until(client, server, until=lambda _: not list_mapping_permissions())


@same_host
@pytest.mark.parametrize("fault", ["sealed", "outside", "descriptor", "sizes"])
def test_invalid_write_batch_closes_only_its_connection(
    shared_memory_server, client, region, fault
):
    server = shared_memory_server
    pipe = connect_and_get_direct_socket(client, server)
    with open(os.memfd_create("unsealed"), "wb") as unsealed:
        unsealed.truncate(4 * MIB)
        descriptors = {"sealed": [unsealed.fileno()], "descriptor": []}.get(fault, [region])
        shared = {"1": ((1, int(fault == "outside")),)}
        size = -1 if fault == "sizes" else 4 * MIB
        send_batch(client, server, [make_write(1)], shared, (1,), descriptors, (size,))
    assert poll_until(client, server, until=lambda got: got or pipe.is_closed) == []
    assert fault in server.take_problems()[0].detail
    assert connect_and_get_direct_socket(client, server) is not pipe


@same_host
def test_stalled_sender_is_dropped_when_others_wait(wires, client, monkeypatch):
    monkeypatch.setattr("pinfold.transport.released.runs.STALL_MS", 1_000)  # outlasts a stall
    server = wires(ServerWire)
    other = wires(type(client), "client/b")
    server.sink = lambda source, *args: (
        allocate_new_buffer_per_block(source, *args)
        if source == next(iter(server.get_in_progress_write_token_by_client()))
        else None
    )
    connect_and_get_direct_socket(client, server)
    connect_and_get_direct_socket(other, server)
    send_batch(client, server, [make_write(1, bytes(32 * MIB))])
    poll_until(server, until=lambda _: server.get_in_progress_write_token_by_client())
    send_batch(other, server, [make_write(2, bytes(MIB))])
    assert [
        source for source, _ in poll_until(other, server, until=make_message_count_condition(1))
    ] == ["client/b"]
