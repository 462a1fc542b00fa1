"""What the client's state machine does differently for a node with streams."""

import pytest

from pinfold.core.client.calls import ReadRoute, StreamReport
from pinfold.core.evolve import evolve
from pinfold.core.requests import Read
from tests.support.client_harness import NODE, ClientHarness, make_put_op, make_route


def start_read(client, size_bytes):
    route = evolve(make_route(make_put_op("a", 4)), size_bytes=size_bytes)
    client.call(1, ReadRoute(route), 60_000)


def take_reads(client):
    return [*iter(lambda: client.has_no_sent_message(Read) or client.take_message(Read), True)]


@pytest.mark.parametrize(
    ("reports", "size_bytes", "requests"),
    [((), 1 << 20, 1), ((True,), 1 << 20, 4), ((True, False), 1 << 20, 1), ((True,), 4_096, 1)],
)
def test_windows_apply_unless_a_large_group_is_streamed(reports, size_bytes, requests):
    client = ClientHarness(read_window=1, flight_bytes_max=1, read_chunk_bytes=1)
    for is_open in reports:
        client.step(StreamReport(NODE, is_open))
    start_read(client, size_bytes)
    assert len(take_reads(client)) == requests


def test_request_times_out_only_once_its_stream_stalls():
    client = ClientHarness(node_attempt_ms=1_000)
    start_read(client, 4_096)
    tokens = tuple(read.token for read in take_reads(client))
    for _ in range(30):
        client.advance(900)
        client.step(StreamReport(NODE, moving=tokens))
    assert not take_reads(client)
    client.advance(10_000)
    assert client.failure_reason(1) in ("Unreachable", "BreakerOpen")
