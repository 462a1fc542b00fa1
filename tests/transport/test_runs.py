"""Tests of write runs: borrowed buffers, receiver-chosen destinations and shared memory regions."""

import os
from pathlib import Path

import pytest

from pinfold import shared_buffer
from pinfold.core.requests import Write
from pinfold.transport.base import MIB
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import RunItem, WriteRun
from pinfold.transport.runs import allocate_private_buffers
from pinfold.transport.zmq import ServerWire
from tests.support.zmq_harness import (
    COPY,
    arrived,
    client_fixture,  # noqa: F401
    run,
    server_fixture,  # noqa: F401
    stat,
    wires_fixture,  # noqa: F401
)

direct = pytest.mark.parametrize("wires", ["near", "far"], indirect=True)
same_host = pytest.mark.parametrize("wires", ["near"], indirect=True)


def write(token, *data):
    return Write("client/a", str(token), COPY, tuple(range(len(data))), (0,) * len(data), data)


def pipe_of(client, server):
    """Connect the client to the server, and return its direct socket."""
    client.send(server.address, stat())
    run(client, server, until=arrived(1))
    return client._links[server.address][0].direct


@pytest.fixture
def sharing(wires, client):
    memory = shared_buffer(4096)
    server = wires(ServerWire, memory=memory.obj.descriptor)
    pipe_of(client, server)
    run(client, server, until=lambda _: client.shared)
    yield server
    memory.release()


def test_lent_writes_arrive_whole_on_every_kind_of_connection(server, client):
    sent = [write(number, os.urandom(70_000 + number), b"", b"tail") for number in range(200)]
    sent += [
        write("many", *[os.urandom(100) for _ in range(2_000)]),
        write("large", os.urandom(20 * MIB)),
    ]
    for each in sent:
        client.lend(server.address, each)
    assert [message for _, message in run(client, server, until=arrived(len(sent)))] == sent


@direct
@pytest.mark.parametrize("reclaimed", [False, True])
def test_a_lent_buffer_is_copied_only_when_it_is_reclaimed(server, client, reclaimed):
    pipe_of(client, server)
    block = bytearray(32 * MIB)
    client.lend(server.address, write(1, block))
    client.poll(0)
    if reclaimed:
        client.reclaim(server.address, "1")
    block[-1] = 1
    ((_, message),) = run(client, server, until=arrived(1))
    assert message.data[0][-1] == (not reclaimed)


@direct
def test_a_sink_without_space_holds_the_sender_back_and_loses_nothing(server, client):
    asked = []
    server.sink = lambda *given: asked.append(given)
    sent = write(1, os.urandom(MIB) * 32)
    client.lend(server.address, sent)
    assert run(client, server, until=lambda _: len(asked) > 20) == []
    assert client._links[server.address][0].direct.unsent > 0
    server.sink = allocate_private_buffers
    assert run(client, server, until=arrived(1)) == [("client/a", sent)]


@same_host
def test_shared_blocks_bypass_the_socket_and_are_unmapped_when_freed(sharing, client):
    def mappings():
        return [
            line.split()[1]
            for line in Path("/proc/self/maps").read_text().splitlines()
            if line.split()[4] == inode
        ]

    buffer = shared_buffer(4 * MIB)
    buffer[:], inode = os.urandom(len(buffer)), str(os.fstat(buffer.obj.descriptor).st_ino)
    sent = [
        write(1, buffer[5:MIB], buffer[3 * MIB :]),
        write(2, bytes(100_000)),
        write(3, buffer[MIB : 2 * MIB]),
    ]
    for each in sent:
        client.lend(sharing.address, each)
    assert [message for _, message in run(client, sharing, until=arrived(3))] == sent
    assert sharing.counters.bytes_received < 110_000
    assert sorted(mappings()) == ["r--s", "rw-s"]
    del buffer, sent, each
    run(client, sharing, until=lambda _: not mappings())


@same_host
@pytest.mark.parametrize("fault", ["sealed", "outside", "descriptor", "sizes"])
def test_an_invalid_run_costs_only_its_connection(sharing, client, fault):
    region, pipe = shared_buffer(MIB).obj, pipe_of(client, sharing)
    with open(os.memfd_create("unsealed"), "wb") as unsealed:
        unsealed.truncate(MIB)
        item = RunItem(
            write(1), (-1 if fault == "sizes" else MIB,), ((1, int(fault == "outside")),)
        )
        descriptors = {"sealed": [unsealed.fileno()], "descriptor": []}.get(
            fault, [region.descriptor]
        )
        pipe.send_with_payload(
            bytes(encode_message(WriteRun((item,), (1,)), client.name)[0]), [], descriptors
        )
    assert run(client, sharing, until=lambda got: got or pipe.is_closed) == []
    assert fault in sharing.take_problems()[0].detail
    assert pipe_of(client, sharing) is not pipe


@same_host
def test_a_stalled_sender_is_dropped_when_others_wait_for_buffers(wires, client, monkeypatch):
    monkeypatch.setattr("pinfold.transport.server.STALL_MS", 100)
    server, other = wires(ServerWire), wires(type(client), "client/b")
    server.sink = lambda source, *rest: (
        allocate_private_buffers(source, *rest)
        if source == next(iter(server.incoming_writes()))
        else None
    )
    pipe_of(client, server)
    client.lend(server.address, write(1, bytes(32 * MIB)))
    client.poll(0)
    run(server, until=lambda _: server.incoming_writes())
    other.lend(server.address, write(2, bytes(MIB)))
    assert [source for source, _ in run(other, server, until=arrived(1))] == ["client/b"]
