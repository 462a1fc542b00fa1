"""A load reads each run once, and gives every chunk its own result."""

import pytest
from attrs import evolve, fields

from pinfold.core.answers import Located, Missing, Replica, Route
from pinfold.core.client.calls import ClusterReplaced, Failed, GetChunks, LinkReport, PutGroup
from pinfold.core.client.state import Degradation
from pinfold.core.commands import Locate
from pinfold.core.events import PeerUnreachable
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.requests import Read
from pinfold.core.runs import make_run_spec, narrow_route, split_route
from tests.support.client_harness import (
    DIRECTORY,
    NODE,
    ClientHarness,
    make_blocks,
    make_put_op,
    make_route,
    manifest_of,
)

PUTS = [make_put_op(name) for name in "abcd"]
A, B, C, D = CHUNKS = tuple(put.spec.group for put in PUTS)
DATA = {put.spec.group: put.data for put in PUTS}
RUN = PutGroup(
    make_run_spec(PUTS[0].spec, CHUNKS, b"".join(map(manifest_of, PUTS))),
    sum((put.checksums for put in PUTS), ()),
    sum((put.data for put in PUTS), ()),
)
UNKNOWN = b"?" * 16


def route_to(chunk, count=1, **changes):
    return narrow_route(evolve(make_route(RUN), **changes), RUN.spec, chunk, count)


def start_load(groups=CHUNKS, replicas=(), **config):
    harness = ClientHarness(**config)
    hints = tuple(route_to(chunk, replicas=replicas) for chunk in CHUNKS)
    harness.call(1, GetChunks(groups, hints=hints), timeout_ms=500)
    return harness


def take_reads(harness):
    reads = [message for _, message in harness.sent if type(message) is Read]
    harness.sent.clear()
    return reads


def serve_reads(harness):
    """Answer all reads, and return their blocks."""
    reads = take_reads(harness)
    for read in reversed(reads):
        harness.step(make_blocks(read, RUN))
    return [read.blocks for read in reads]


def list_results(harness, call=1):
    """Return each chunk's ID if it has the right bytes and route, or its refusal's reason."""
    assert not harness.client.state.calls
    results = harness.replies[call].value
    for got in results:
        if type(got) is not Failed:
            assert got.data == DATA[got.group]
            assert got.route.first_block == 2 * CHUNKS.index(got.group)
    return [got.refusal.reason if type(got) is Failed else got.group for got in results]


def test_split_route_keeps_every_other_field():
    whole = Route(*[f"own {field.name}" for field in fields(Route)])
    whole.size_bytes = RUN.spec.size_bytes
    split = split_route(narrow_route(whole, RUN.spec, B, 2), (B, C))
    assert split == [narrow_route(whole, RUN.spec, chunk) for chunk in (B, C)]


@pytest.mark.parametrize("routes", [[route_to(B, 3)], [route_to(B), route_to(C), route_to(D)]])
def test_cold_load_takes_one_lookup_and_one_read(routes):
    """The routes may be one for the run, or one for each chunk."""
    harness = ClientHarness()
    harness.call(1, GetChunks((UNKNOWN, B, C, D)))
    located = Located(tuple(routes), (Missing(UNKNOWN, -1, Reason.NONE),))
    harness.answer_query(harness.take_message(Locate).token, located)
    assert serve_reads(harness) == [(2, 3, 4, 5, 6, 7)]
    assert list_results(harness) == ["UnknownGroup", B, C, D]
    assert harness.client.state.counters == {"failed.UnknownGroup": 1}


@pytest.mark.parametrize(
    ("groups", "reads"),
    [
        ((), []),
        ((A, C, D), [(0, 1), (4, 5, 6, 7)]),
        ((B, A), [(2, 3), (0, 1)]),
        ((A, A, B), [(0, 1), (0, 1, 2, 3)]),
    ],
)
def test_only_consecutive_chunks_share_a_read(groups, reads):
    harness = start_load(groups)
    assert serve_reads(harness) == reads
    assert list_results(harness) == list(groups)


def test_chunks_that_have_arrived_survive_the_deadline():
    harness = start_load(chunk_blocks_max=3, degradation=Degradation.RECOMPUTE)
    first, _, last = take_reads(harness)
    harness.step(make_blocks(last, RUN))
    harness.step(make_blocks(first, RUN))
    harness.advance(500)
    assert list_results(harness) == [A, *["DeadlineReached"] * 3]
    assert harness.replies[1].value[1].action == "recompute"


def test_stale_run_is_looked_up_again_for_the_chunks_that_are_left():
    harness = start_load(chunk_blocks_max=4)
    first, second = take_reads(harness)
    harness.step(make_blocks(first, RUN))
    harness.refuse_node_request(second, "StaleCopy")
    lookup = harness.take_message(Locate)
    assert lookup.groups == (C, D)
    harness.answer_query(lookup.token, Located((route_to(C, 2, copy=CopyId(0, 9, 0)),), ()))
    serve_reads(harness)
    assert list_results(harness) == [A, B, C, D]


def test_chunk_with_other_bytes_fails_alone():
    harness = start_load(route_attempts=1)
    (read,) = take_reads(harness)
    swapped = make_blocks(evolve(read, blocks=(0, 1, 3, 2, 4, 5, 6, 7)), RUN)
    harness.step(evolve(swapped, blocks=read.blocks))
    assert list_results(harness) == [A, "AttemptsUsed", C, D]


def test_node_that_refuses_long_reads_gets_one_per_chunk():
    harness = start_load((A, B))
    harness.refuse_node_request(*take_reads(harness), "TooLarge")
    assert serve_reads(harness) == [(0, 1), (2, 3)]
    assert list_results(harness) == [A, B]


def test_overdue_read_moves_to_a_replica_as_a_whole():
    replica = Replica(CopyId(0, 8, 0), "n2", "node/n2", Tier.DRAM, is_fallback=True)
    harness = start_load(replicas=(replica,))
    (read,) = take_reads(harness)
    harness.step(LinkReport((NODE,), (harness.client.state.exchanges[read.token].owner,)))
    assert len(serve_reads(harness)) == 1
    assert list_results(harness) == [A, B, C, D]
    assert {got.route.node for got in harness.replies[1].value} == {"n2"}


def test_known_chunks_load_while_the_directory_is_down():
    harness = start_load(())
    while not harness.client.state.counters.get("breakers_opened"):
        harness.advance(100)
        harness.step(PeerUnreachable(DIRECTORY))
    harness.call(2, GetChunks((A, B, UNKNOWN)))
    serve_reads(harness)
    assert list_results(harness, 2) == [A, B, "BreakerOpen"]


@pytest.mark.parametrize("reason", ["Cancelled", "SessionEnded"])
def test_load_that_ends_early_leaves_no_request(reason):
    harness = start_load((A, B, UNKNOWN))
    if reason == "Cancelled":
        harness.cancel(1)
    else:
        harness.step(ClusterReplaced())
    assert harness.failure_reason(1) == reason
    assert not harness.client.state.calls
    assert not harness.client.state.exchanges
