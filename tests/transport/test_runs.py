"""Tests of batched zero-copy writes (`WriteRun`).

They cover buffers borrowed from the caller, destinations that the receiver chooses, and shared
memory regions.
"""

import os
from pathlib import Path

import pytest

from pinfold import shared_buffer
from pinfold.core.requests import Read, Write
from pinfold.transport.base import MIB, MisuseError
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import RUN_READS_MAX, ReadRun, RunItem, WriteRun
from pinfold.transport.runs import allocate_new_buffer_per_block
from pinfold.transport.zmq import ServerWire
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


@pytest.fixture
def shared_memory_server(wires, client):
    memory = shared_buffer(4096)
    server = wires(ServerWire, memory=memory.obj.descriptor)
    connect_and_get_direct_socket(client, server)
    poll_until(client, server, until=lambda _: client.shared)
    yield server
    memory.release()


def test_zero_copy_writes_arrive_on_any_connection(server, client):
    sent = [make_write(number, os.urandom(70_000 + number), b"", b"tail") for number in range(200)]
    sent += [
        make_write("many", *[os.urandom(100) for _ in range(2_000)]),
        make_write("large", os.urandom(20 * MIB)),
    ]
    for each in sent:
        client.send_zero_copy_write(server.address, each)
    assert [
        message
        for _, message in poll_until(client, server, until=make_message_count_condition(len(sent)))
    ] == sent


@direct
@pytest.mark.parametrize("reclaimed", [False, True])
def test_send_buffer_is_copied_only_if_caller_needs_to_reuse_it(server, client, reclaimed):
    connect_and_get_direct_socket(client, server)
    block = bytearray(32 * MIB)
    client.send_zero_copy_write(server.address, make_write(1, block))
    client.poll(0)
    if reclaimed:
        client.reclaim_write_buffers(server.address, "1")
    block[-1] = 1
    ((_, message),) = poll_until(client, server, until=make_message_count_condition(1))
    assert message.data[0][-1] == (not reclaimed)


@direct
def test_receiver_without_buffers_applies_backpressure_without_loss(server, client):
    sink_calls = []
    server.sink = lambda *args: sink_calls.append(args)
    sent = make_write(1, os.urandom(MIB) * 32)
    client.send_zero_copy_write(server.address, sent)
    assert poll_until(client, server, until=lambda _: len(sink_calls) > 20) == []
    assert client._links[server.address][0].direct.unsent > 0
    server.sink = allocate_new_buffer_per_block
    assert poll_until(client, server, until=make_message_count_condition(1)) == [("client/a", sent)]


@same_host
def test_blocks_in_shared_memory_bypass_the_socket_and_are_unmapped(shared_memory_server, client):
    def list_mapping_permissions():
        return [
            line.split()[1]
            for line in Path("/proc/self/maps").read_text().splitlines()
            if line.split()[4] == inode
        ]

    buffer = shared_buffer(4 * MIB)
    buffer[:], inode = os.urandom(len(buffer)), str(os.fstat(buffer.obj.descriptor).st_ino)
    sent = [
        make_write(1, buffer[5:MIB], buffer[3 * MIB :]),
        make_write(2, bytes(100_000)),
        make_write(3, buffer[MIB : 2 * MIB]),
    ]
    for each in sent:
        client.send_zero_copy_write(shared_memory_server.address, each)
    assert [
        message
        for _, message in poll_until(
            client, shared_memory_server, until=make_message_count_condition(3)
        )
    ] == sent
    assert shared_memory_server.counters.bytes_received < 110_000
    assert sorted(list_mapping_permissions()) == ["r--s", "rw-s"]
    del buffer, sent, each
    poll_until(client, shared_memory_server, until=lambda _: not list_mapping_permissions())


@same_host
@pytest.mark.parametrize("fault", ["sealed", "outside", "descriptor", "sizes"])
def test_invalid_write_batch_closes_only_its_connection(shared_memory_server, client, fault):
    region, pipe = (
        shared_buffer(MIB).obj,
        connect_and_get_direct_socket(client, shared_memory_server),
    )
    with open(os.memfd_create("unsealed"), "wb") as unsealed:
        unsealed.truncate(MIB)
        item = RunItem(
            make_write(1), (-1 if fault == "sizes" else MIB,), ((1, int(fault == "outside")),)
        )
        descriptors = {"sealed": [unsealed.fileno()], "descriptor": []}.get(
            fault, [region.descriptor]
        )
        pipe.send_with_payload(
            bytes(encode_message(WriteRun((item,), (1,)), client.name)[0]), [], descriptors
        )
    assert poll_until(client, shared_memory_server, until=lambda got: got or pipe.is_closed) == []
    assert fault in shared_memory_server.take_problems()[0].detail
    assert connect_and_get_direct_socket(client, shared_memory_server) is not pipe


@same_host
def test_stalled_sender_is_dropped_when_others_wait(wires, client, monkeypatch):
    monkeypatch.setattr("pinfold.transport.server.STALL_MS", 100)
    server, other = wires(ServerWire), wires(type(client), "client/b")
    server.sink = lambda source, *args: (
        allocate_new_buffer_per_block(source, *args)
        if source == next(iter(server.get_in_progress_write_token_by_client()))
        else None
    )
    connect_and_get_direct_socket(client, server)
    client.send_zero_copy_write(server.address, make_write(1, bytes(32 * MIB)))
    client.poll(0)
    poll_until(server, until=lambda _: server.get_in_progress_write_token_by_client())
    other.send_zero_copy_write(server.address, make_write(2, bytes(MIB)))
    assert [
        source for source, _ in poll_until(other, server, until=make_message_count_condition(1))
    ] == ["client/b"]


@pytest.mark.parametrize("is_offered", [True, False])
def test_reads_for_one_node_travel_as_one_request(server, client, is_offered):
    """A node of release 0.3 does not offer runs, and gets each read by itself."""
    connect_and_get_direct_socket(client, server)
    link = client._links[server.address][0]
    assert link.accepts_read_runs
    link.accepts_read_runs = is_offered
    reads = [Read(client.name, str(n), COPY, (n, n + 1), unverified=True) for n in range(600)]
    accepted = client.counters.accepted
    for read in reads:
        client.send(server.address, read)
    received = poll_until(client, server, until=make_message_count_condition(600))
    assert received == [(client.name, read) for read in reads]
    assert client.counters.accepted - accepted == (2 if is_offered else 600)


def test_overlong_run_of_reads_is_refused(server, client):
    client.send(server.address, ReadRun((("t", COPY, (0,)),) * (RUN_READS_MAX + 1)))
    client.send(server.address, make_node_stat_request())
    assert len(poll_until(client, server, until=make_message_count_condition(1))) == 1
    assert [problem.kind for problem in server.take_problems()] == ["Oversize"]


def test_unserializable_read_raises_in_send(server, client):
    with pytest.raises(MisuseError):
        client.send(server.address, Read(client.name, "t", object(), (0,), unverified=True))
