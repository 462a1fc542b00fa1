"""How a get chooses a route, requests blocks and verifies them."""

import zlib

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import machine, routes
from pinfold.core.client.calls import Call, Calls, Done, GetGroup, GotGroup, ReadRoute
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, MovePolicy, NodeName, Peer, Tier
from tests.support.client_gets import (
    GET,
    PINNING,
    STORE_ROUTE,
    STORED,
    STORED_GROUP,
    answer_read,
    complete,
    start,
    start_get_and_answer_lookup,
    start_get_that_pins_group,
)
from tests.support.client_harness import (
    CLIENT,
    COPY,
    DIRECTORY,
    NODE,
    ClientHarness,
    make_blocks,
    make_hold_id,
    make_pinned_response,
    make_put_op,
    make_route,
)
from tests.support.client_step import (
    GROUP,
    HOLD,
    PUT,
    ROUTE,
    UNPIN,
    add_call,
    add_hold,
    failed,
    list_queued_commands,
    list_replies,
    list_sends,
    make_context,
    open_breaker,
)

LONG = make_put_op("a", 5)


def test_get_looks_up_route_without_pinning() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(STORED_GROUP))
    query = harness.answer_locate(STORED)
    assert (query.groups, query.prefix, query.touch) == ((STORED_GROUP,), False, False)
    read = harness.take_message(requests.Read)
    assert read.blocks == (0, 1, 2)
    harness.step(make_blocks(read, STORED))
    got = harness.replies["x"].value
    assert (got.blocks, got.checksums, got.data, got.hold) == (
        (0, 1, 2),
        STORED.checksums,
        STORED.data,
        None,
    )
    assert harness.has_no_sent_message(commands.OpenSession)
    harness.call("y", GetGroup(STORED_GROUP))  # the route is now cached
    assert harness.has_no_sent_message(commands.Locate)
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert isinstance(harness.replies["y"], Done)


def test_concurrent_gets_share_one_route_lookup() -> None:
    harness = ClientHarness()
    other = make_put_op("h")
    missing = make_put_op("m")
    wanted = (STORED_GROUP, other.spec.group, missing.spec.group, STORED_GROUP)
    harness.step(
        Calls(tuple([Call(number, GetGroup(group)) for number, group in enumerate(wanted)]))
    )
    assert harness.answer_locate(STORED, other).groups == wanted[:3]
    assert harness.has_no_sent_message(commands.Locate)
    reads = [message for _, message in harness.sent if isinstance(message, requests.Read)]
    assert len(reads) == 3
    assert harness.failure_reason(2) == "UnknownGroup"
    for read, put in zip(reads, (STORED, other, STORED), strict=True):
        harness.step(make_blocks(read, put))
    assert [harness.replies[number].value.data for number in (0, 1, 3)] == [
        STORED.data,
        other.data,
        STORED.data,
    ]


def test_get_with_keep_pin_returns_hold_to_caller() -> None:
    harness, pin = start_get_that_pins_group()
    assert pin.body == commands.Pin(STORED_GROUP)
    harness.answer_command(pin, make_pinned_response(pin, STORED))
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert harness.replies["x"].value.hold == make_hold_id(pin)
    assert list(harness.client.state.holds) == [make_hold_id(pin)]
    assert harness.has_no_sent_message(commands.Unpin)


def test_get_reads_requested_blocks_in_given_order() -> None:
    harness = start_get_and_answer_lookup(GetGroup(STORED_GROUP, blocks=(2, 0)))
    read = harness.take_message(requests.Read)
    assert read.blocks == (2, 0)
    harness.step(make_blocks(read, STORED))
    assert harness.replies["x"].value.data == (STORED.data[2], STORED.data[0])


def test_read_chunks_are_pipelined_and_reassembled() -> None:
    harness = start_get_and_answer_lookup(read_chunk_bytes=4, read_window=2)
    first, second = harness.take_message(requests.Read), harness.take_message(requests.Read)
    assert (first.blocks, second.blocks) == ((0,), (1,))
    assert harness.has_no_sent_message(requests.Read)
    harness.step(make_blocks(second, STORED))
    third = harness.take_message(requests.Read)
    harness.step(make_blocks(third, STORED))
    harness.step(make_blocks(first, STORED))
    assert harness.replies["x"].value.data == STORED.data


def test_get_accepts_response_without_payload() -> None:
    harness = start_get_and_answer_lookup()
    read = harness.take_message(requests.Read)
    harness.step(
        requests.Blocks(
            NodeName("n1"),
            read.token,
            read.copy,
            read.blocks,
            STORED.spec.sizes,
            "crc32",
            STORED.checksums,
            1,
            (),
        )
    )
    assert harness.replies["x"].value.data == ()


def test_get_verifies_blocks_against_manifest() -> None:
    """A caller that knows only the group ID relies on the record's manifest for verification."""
    harness = start_get_and_answer_lookup(route_attempts=1)
    answer = make_blocks(harness.take_message(requests.Read), STORED)
    answer.data = (*answer.data[:2], b"evil")
    answer.checksums = tuple(map(zlib.crc32, answer.data))
    harness.step(answer)
    assert "ManifestMismatch" in harness.replies["x"].refusal.detail
    harness.call("y", GetGroup(STORED_GROUP))
    harness.answer_locate(STORED)
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert isinstance(harness.replies["y"], Done)
    harness.call("z", ReadRoute(make_route(STORED)))
    answer = make_blocks(harness.take_message(requests.Read), STORED)
    short = (*STORED.data[:2], STORED.data[2][:3])
    harness.step(evolve(answer, data=short, checksums=tuple(map(zlib.crc32, short))))
    assert harness.failure_reason("z") == "ManifestMismatch"


def test_read_that_keeps_its_pin_uses_the_pinned_copy() -> None:
    put = make_put_op("p")
    others = [
        answers.Replica(CopyId(0, 20 + n, 0), NodeName(f"r{n}"), Peer(f"node/r{n}"), Tier.DRAM)
        for n in range(7)
    ]
    harness = ClientHarness()
    harness.call("x", GetGroup(put.spec.group, keep_pin=True))
    harness.open_session()
    pin = harness.take_command(commands.Pin)
    pinned = make_pinned_response(pin, put)
    harness.answer_command(pin, evolve(pinned, route=evolve(pinned.route, replicas=tuple(others))))
    assert harness.take_message(requests.Read).copy == pinned.route.copy


@pytest.mark.parametrize(
    ("op", "route", "near", "step"),
    [
        (GET, ROUTE, "n3", "read"),
        (GET, ROUTE, "", "seek"),
        (GetGroup(GROUP, near="n1"), ROUTE, "", "read"),
        (GetGroup(GROUP, near="n2"), ROUTE, "n3", "seek"),
        (GET, STORE_ROUTE, "n3", "seek"),
        (GET, None, "", "seek"),
        (PINNING, ROUTE, "n3", "pin"),
        (GetGroup(GROUP, MovePolicy.CANCEL, "n2", request="r"), ROUTE, "n2", "pin"),
    ],
)
def test_read_starts_from_cache_lookup_or_pin(op, route, near, step) -> None:
    ctx = make_context(near="n3")
    preferred = op.near or "n3"
    record = start(ctx, op, route, near, sleep_until=9)
    assert (record.step, record.sleep_until) == (step, 0)
    read = NODE, requests.Read(CLIENT, "boot.1", COPY, (0, 1))
    assert list_sends(ctx) == [read] * (step == "read")
    assert ctx.pending_lookups == ({preferred: [("c", GROUP)]} if step == "seek" else {})
    pin = commands.Pin(GROUP, NO_COPY, op.policy, op.request, preferred)
    assert list_queued_commands(ctx) == [pin] * (step == "pin")


NEWER_ROUTE = evolve(ROUTE, copy=CopyId(0, COPY.revision + 10, 0))


@pytest.mark.parametrize(
    ("cached", "hint", "used"),
    [(None, ROUTE, ROUTE), (ROUTE, NEWER_ROUTE, NEWER_ROUTE), (NEWER_ROUTE, ROUTE, NEWER_ROUTE)],
)
def test_hint_is_read_unless_a_newer_copy_is_known(cached, hint, used) -> None:
    ctx = make_context()
    open_breaker(ctx, DIRECTORY)
    if cached is not None:
        routes.cache_route(ctx, cached, "", 1, 1)
    machine.on_call(ctx, Call("c", GetGroup(GROUP, hint=hint)))
    assert list_sends(ctx) == [(NODE, requests.Read(CLIENT, "boot.1", used.copy, (0, 1)))]


@pytest.mark.parametrize("evicted", [GROUP, b"run"])
def test_hint_does_not_undo_an_eviction(evicted) -> None:
    ctx = make_context()
    ctx.state.left[evicted] = COPY.revision + 1
    machine.on_call(ctx, Call("c", GetGroup(GROUP, hint=evolve(ROUTE, run=b"run"))))
    assert ctx.state.calls["c"].step == "seek"


def test_cached_read_is_counted_as_use_of_route() -> None:
    ctx = make_context()
    for group in (GROUP, b"other"):
        routes.cache_route(ctx, evolve(ROUTE, group=group), "", 1, 1)
    start(ctx, GET)
    reads = [(group, cached.reads) for group, cached in ctx.state.routes.items()]
    assert reads == [(b"other", 0), (GROUP, 1)]


@pytest.mark.parametrize(
    ("size_bytes", "limits", "chunks"),
    [
        (20, {"read_chunk_bytes": 9}, [(0, 1), (2, 3), (4,)]),
        (21, {"read_chunk_bytes": 14}, [(0, 1), (2, 3), (4,)]),
        (20, {"chunk_blocks_max": 3}, [(0, 1, 2), (3, 4)]),
        (20, {"read_chunk_bytes": 1, "read_window": 2}, [(0,), (1,)]),
        (0, {"read_chunk_bytes": 3}, [(0, 1, 2), (3, 4)]),
    ],
)
def test_read_is_split_by_average_block_size(size_bytes, limits, chunks) -> None:
    ctx = make_context(flight_bytes_max=500, **limits)
    start(ctx, ReadRoute(evolve(make_route(LONG), size_bytes=size_bytes)))
    block_bytes = {0: 1, 20: 4, 21: 5}[size_bytes]
    assert [(each.message.blocks, each.size) for each in ctx.state.exchanges.values()] == [
        (chunk, block_bytes * len(chunk)) for chunk in chunks
    ]


def test_read_waits_for_full_window() -> None:
    ctx = make_context(flight_bytes_max=4, chunk_blocks_max=1)
    record = start(ctx, ReadRoute(evolve(ROUTE, blocks=1, size_bytes=4), (0, 0)))
    assert (ctx.state.flights, record.cursor, record.stalled) == ({NODE: 4}, 1, NODE)


@pytest.mark.parametrize("has_data", [False, True])
@pytest.mark.parametrize("keep_pin", [False, True])
def test_parts_are_joined_in_order_with_slowest_tier(has_data, keep_pin) -> None:
    ctx = make_context(chunk_blocks_max=2)
    route = make_route(LONG)
    ctx.state.term = 3
    ctx.state.revision = 8
    record = add_call(ctx, GetGroup(route.group, MovePolicy.WAIT, keep_pin=keep_pin), waits=2)
    complete(ctx, record, answers.Pinned(route.group, route, add_hold(ctx), 6))
    assert (record.hold, record.waits) == (HOLD, 0)
    for number, tier in ((3, Tier.DRAM), (2, Tier.SSD), (1, Tier.HBM)):
        answer_read(ctx, f"boot.{number}", LONG, tier=tier, **({} if has_data else {"data": ()}))
    hold = HOLD if keep_pin else None
    data = LONG.data if has_data else ()
    got = GotGroup(
        route.group, route, (0, 1, 2, 3, 4), "crc32", LONG.checksums, Tier.SSD, hold, data
    )
    assert list_replies(ctx) == [Done(got, 3, 8)]
    assert list(ctx.state.releases) == [UNPIN] * (not keep_pin)


def test_blocks_must_all_have_data_or_none() -> None:
    ctx = make_context(chunk_blocks_max=1)
    start(ctx, ReadRoute(ROUTE))
    answer_read(ctx)
    answer_read(ctx, "boot.2", data=())
    assert list_replies(ctx) == [failed("Corrupt")]


@pytest.mark.parametrize("blocks", [(1,), (1, 0)])
def test_selected_blocks_are_not_compared_with_manifest(blocks) -> None:
    ctx = make_context()
    start(ctx, ReadRoute(ROUTE, blocks))
    answer_read(ctx)
    assert list_replies(ctx)[0].value.data == tuple(PUT.data[block] for block in blocks)
