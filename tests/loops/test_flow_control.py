"""Flow control at a node: direct writes, bounded buffers and queued reads."""

from contextlib import closing
from functools import partial

import pytest

from pinfold import Key, Layout, Spec
from pinfold.backends.tiers.dram import DramTier
from pinfold.core.answers import Route
from pinfold.core.client import Client
from pinfold.core.client.calls import Call, ReadRoute
from pinfold.core.client.state import ClientConfig
from pinfold.core.effects import Instance
from pinfold.core.events import Tick
from pinfold.core.ids import Tier
from pinfold.core.node import Node
from pinfold.core.node.state import Copy, Place, Stage
from pinfold.core.reports import Condition
from pinfold.core.requests import Read, Write
from pinfold.loops.flow_control import READ_BUFFER_BYTES, WRITE_BUFFER_BYTES, FlowControl
from pinfold.settings.sources import load
from pinfold.transport.base import MIB
from pinfold.transport.movers import MOVER_BYTES_MIN
from tests.support.zmq_harness import (
    COPY,
    client_fixture,  # noqa: F401
    make_blocks,
    make_guard_released_response,
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
    server_fixture,  # noqa: F401
    transport_factory_fixture,  # noqa: F401
)

pytestmark = pytest.mark.parametrize("wires", ["near"], indirect=True)


@pytest.fixture
def node_machine(server):
    return Node(load({"node.name": "n1"}).settings.node_config(server.address), "boot")


@pytest.mark.parametrize("disk_works", [True, False])
def test_client_waits_for_busy_node_but_not_hung_node(server, client, node_machine, disk_works):
    flow_control = FlowControl(node_machine, server, None)
    machine = Client(ClientConfig(client.name, ("directory",), "boot"))
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    route = Route(bytes(16), COPY, "n1", server.address, Tier.SSD, 1, bytes(16), 1, 4_096)
    events, sent, failed = [Call(1, ReadRoute(route))], 0, 0
    for now in range(0, 4_900, 250):
        for ready in [machine.step(event, now) for event in (*events, Tick())]:
            sent, failed = sent + len(ready.send), failed + len(ready.reply)
            for send in ready.send:
                flow_control.enqueue_read(client.name, send.message)
        flow_control.has_io_progress = disk_works
        flow_control.send_progress_notices(now)
        server.send(client.name, make_guard_released_response(0))
        events = [
            each
            for _, each in poll_until(
                server,
                client,
                until=lambda got: (server.address, make_guard_released_response(0)) in got,
            )
        ]
    assert (sent, failed, flow_control.queued_reads) == ((1, 0, 1) if disk_works else (3, 1, 1))


def reserve_slots(node, size):
    """Reserve the first slots of DRAM for client/a."""
    spec = Spec(bytes(16), Key("t", "m", "r", Layout(), "p", 1), (size,))
    instance = Instance(COPY, Tier.DRAM, ((0, spec.slots),))
    place = Place(instance, instance.slots, Stage.FILLING)
    node.state.copies[COPY] = Copy(COPY, spec, Condition.RESERVED, (place,), writer="client/a")
    return instance, spec


def test_incoming_data_is_not_written_to_slots_after_reservation_ends(server, client, node_machine):
    with closing(DramTier(8_192)) as dram:
        FlowControl(node_machine, server, dram)
        (slots,), _ = dram.expose(*reserve_slots(node_machine, 32 * MIB), (0,))
        client.send_zero_copy_write(
            server.address, Write(client.name, "t", COPY, (0,), (0,), (b"x" * (32 * MIB),))
        )
        poll_until(client, until=lambda _: server.poll(0) or client.counters.accepted)
        poll_until(server, until=lambda _: slots[0])
        server.poll(100)  # a mover empties the socket; test_loans.py covers one that is running
        del node_machine.state.copies[COPY]
        slots[:] = bytes(32 * MIB)
        ((_, write),) = poll_until(client, server, until=make_message_count_condition(1))
        assert (len(write.data), bytes(slots).count(b"x")) == (0, 0)


def test_write_buffers_are_bounded_and_freed_with_payload(server, node_machine):
    FlowControl(node_machine, server, None)
    request_buffer = partial(
        server.sink,
        "client/a",
        Write("client/a", "t", COPY, (0,), (0,)),
        (WRITE_BUFFER_BYTES // 2,),
        1_000,
    )
    held = [request_buffer(), request_buffer()]
    assert all(held)
    assert request_buffer() is None
    held.pop()
    assert request_buffer() is not None


def test_node_frees_buffers_of_stalled_reader_for_a_waiting_client(server, client, node_machine):
    flow_control, read = FlowControl(node_machine, server, None), Read("client/b", "t", COPY, (0,))
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    server.send(client.name, make_blocks(1, *[bytes(READ_BUFFER_BYTES // 8)] * 12))
    flow_control.enqueue_read("client/b", read)
    assert [list(flow_control.admit_reads(now)) for now in (0, 999, 1_000, 1_001)] == [
        [],
        [],
        [],
        [("client/b", read)],
    ]


def test_write_that_a_mover_receives_is_under_a_loan(server, node_machine):
    with closing(DramTier(8_192)) as dram:
        FlowControl(node_machine, server, dram)
        instance, _ = reserve_slots(node_machine, MOVER_BYTES_MIN)
        write = Write("client/a", "t", COPY, (0,), (0,))
        destination = server.sink("client/a", write, (MOVER_BYTES_MIN,), 0)
        dram.release(instance)
        with destination.loan as is_valid:
            assert not is_valid
