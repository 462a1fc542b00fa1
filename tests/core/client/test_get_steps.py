"""Test each step of a read: choosing a route, requesting blocks and handling each response."""

from unittest.mock import ANY

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import get, machine, routes
from pinfold.core.client.calls import Call, Done, GetGroup, GotGroup, ReadRoute
from pinfold.core.client.rpc import Completion, drop_pending_request
from pinfold.core.client.state import Degradation
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, MovePolicy, Tier
from tests.support.client_harness import (
    CLIENT,
    COPY,
    DIRECTORY,
    NODE,
    make_blocks,
    make_put_op,
    make_route,
)
from tests.support.client_step import (
    GROUP,
    HOLD,
    OTHER_NODE,
    PUT,
    ROUTE,
    UNPIN,
    add_call,
    add_hold,
    failed,
    list_queued_commands,
    list_replies,
    list_sends,
    make_await,
    make_awaited,
    make_context,
    open_breaker,
)

GET = GetGroup(GROUP)
PINNING = GetGroup(GROUP, keep_pin=True)
STORE_ROUTE = make_route(PUT, address="")
REPLICA = answers.Replica(CopyId(0, 6, 0), "n2", OTHER_NODE, Tier.DRAM)
REPLICATED = evolve(ROUTE, replicas=(REPLICA,))
CORRUPT = Refusal("Corrupt", "first")
LOCAL_ONLY = {"degradation": Degradation.LOCAL_ONLY}
LONG = make_put_op("a", 5)


def start(ctx, op, route=None, near="", **fields):
    """Start a get, with `route` cached from a lookup near the node `near`."""
    if route is not None:
        routes.cache_route(ctx, route, near, 1, 1)
    record = add_call(ctx, op, **fields)
    get.start_get(ctx, record)
    return record


def complete(ctx, record, answer, **fields) -> None:
    get.on_completion(ctx, record, Completion("c", record.step, answer, **fields))


def answer_read(ctx, token="boot.1", put=PUT, **changes) -> None:
    exchange = ctx.state.exchanges[token]
    drop_pending_request(ctx, exchange)
    blocks = evolve(make_blocks(exchange.message, put), **changes)
    completion = Completion("c", exchange.slot, blocks, message=exchange.message)
    get.on_completion(ctx, ctx.state.calls["c"], completion)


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


@pytest.mark.parametrize(("config", "peer"), [(LOCAL_ONLY, NODE), ({}, DIRECTORY)])
def test_lookup_is_skipped_only_in_local_only_outage(config, peer) -> None:
    ctx = make_context(**config)
    open_breaker(ctx, peer)
    assert start(ctx, GET).step == "seek"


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


@pytest.mark.parametrize(("route", "attempt"), [(None, 0), (ROUTE, 1)])
def test_cached_route_only_never_asks_directory(route, attempt) -> None:
    ctx = make_context()
    start(ctx, GetGroup(GROUP, cached_route_only=True), route, attempt=attempt)
    assert (list_replies(ctx), ctx.pending_lookups) == ([failed("Unreachable")], {})


@pytest.mark.parametrize(
    ("op", "route", "reads"),
    [
        (GET, ROUTE, True),
        (GetGroup(GROUP, MovePolicy.WAIT), ROUTE, True),
        (PINNING, ROUTE, False),
        (GET, None, False),
        (GET, evolve(ROUTE, address=""), False),
        (GetGroup(GROUP, near="n2"), ROUTE, False),
    ],
)
def test_local_only_reads_from_preferred_node_or_fails(op, route, reads) -> None:
    ctx = make_context(near="n1", **LOCAL_ONLY)
    open_breaker(ctx, DIRECTORY)
    start(ctx, op, route)
    assert [send.target for send in ctx.sends] == [NODE] * reads
    assert list_replies(ctx) == [failed("Degraded")] * (not reads)
    assert all(
        reply.refusal.detail.startswith("local only: BreakerOpen;") for reply in list_replies(ctx)
    )


@pytest.mark.parametrize(
    ("op", "config", "is_directory_down", "target"),
    [
        (GET, {}, False, OTHER_NODE),
        (GET, {}, True, OTHER_NODE),
        (GET, LOCAL_ONLY, False, OTHER_NODE),
        (GET, LOCAL_ONLY, True, NODE),
        (GET, {"near": "n1"}, False, NODE),
        (GetGroup(GROUP, near="n1"), {"near": "n2"}, False, NODE),
        (PINNING, {}, False, NODE),
        (ReadRoute(REPLICATED), {}, False, NODE),
    ],
)
def test_suspect_copy_is_avoided_only_if_read_may_choose(op, config, is_directory_down, target):
    ctx = make_context(**config)
    open_breaker(ctx, NODE, until=1)
    if is_directory_down:
        open_breaker(ctx, DIRECTORY)
    get.start_read(ctx, add_call(ctx, op, cursor=2), REPLICATED)
    assert [send.target for send in ctx.sends] == [target]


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


def test_read_stops_at_first_request_that_breaker_refuses() -> None:
    ctx = make_context(chunk_blocks_max=1)
    open_breaker(ctx, NODE)
    start(ctx, ReadRoute(ROUTE))
    assert [each.answer.reason for each in ctx.completions] == ["BreakerOpen"]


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


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"copy": REPLICA.copy}, "Corrupt"),
        ({"blocks": (1, 0)}, "Corrupt"),
        ({"checksums": (1,)}, "Corrupt"),
        ({"sizes": (4,)}, "Corrupt"),
        ({"sizes": (4,), "checksums": (1,)}, "Corrupt"),
        ({"data": (b"a  0",)}, "Corrupt"),
        ({"checksums": (1, 2)}, "ManifestMismatch"),
        ({"data": (b"a", b"b")}, "ManifestMismatch"),
        ({"data": (), "sizes": (4, 5)}, "ManifestMismatch"),
    ],
)
def test_wrong_blocks_fail_the_attempt(changes, reason) -> None:
    ctx = make_context()
    start(ctx, ReadRoute(ROUTE))
    answer_read(ctx, **changes)
    assert list_replies(ctx) == [failed(reason)]
    assert ctx.state.counters == {"stale_routes": 1, "rotten_reads": 1, f"failed.{reason}": 1}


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


@pytest.mark.parametrize(
    ("reason", "step", "last_reason"),
    [
        ("StaleCopy", "seek", "AttemptsUsed"),
        ("Freeing", "seek", "AttemptsUsed"),
        ("NotVerified", "pause", "AttemptsUsed"),
        ("Corrupt", "pause", "AttemptsUsed"),
        ("TierFailed", "pause", "AttemptsUsed"),
        ("Fenced", "seek", "AttemptsUsed"),
        ("Unreachable", "pause", "Unreachable"),
        ("BreakerOpen", "pause", "BreakerOpen"),
    ],
)
def test_failed_read_uses_an_attempt(reason, step, last_reason) -> None:
    ctx = make_context(route_attempts=2)
    record = start(ctx, GET, ROUTE, hold=add_hold(ctx))
    complete(ctx, record, Refusal(reason))
    assert (record.step, record.attempt, list(ctx.state.releases)) == (step, 1, [UNPIN])
    assert (ctx.state.routes, ctx.state.exchanges) == ({}, {})
    assert record.rotten == (Refusal(reason) if reason == "Corrupt" else None)
    get.start_read(ctx, record, ROUTE)
    complete(ctx, record, Refusal(reason))
    assert list_replies(ctx) == [failed(last_reason)]
    assert last_reason == reason or "tried 2 routes" in list_replies(ctx)[0].refusal.detail


def test_route_to_a_replaced_node_is_stale() -> None:
    ctx = make_context()
    complete(ctx, start(ctx, ReadRoute(ROUTE)), Refusal("Fenced"))
    assert list_replies(ctx) == [failed("StaleCopy")]


def test_failed_copy_is_replaced_by_replica_without_using_attempt() -> None:
    ctx = make_context(near="n1")
    record = start(ctx, GET, REPLICATED, rotten=CORRUPT)
    complete(ctx, record, Refusal("Corrupt", "second"))
    assert list_sends(ctx)[1:] == [(OTHER_NODE, requests.Read(CLIENT, ANY, REPLICA.copy, (0, 1)))]
    assert (record.attempt, record.rotten, record.step) == (0, CORRUPT, "read")
    assert ctx.state.routes[GROUP].route.copy == REPLICA.copy


def test_pinned_read_does_not_fall_back_to_replica() -> None:
    ctx = make_context()
    record = add_call(ctx, PINNING, step="read", route=REPLICATED)
    complete(ctx, record, Refusal("StaleCopy"))
    assert (record.step, record.attempt, ctx.sends) == ("pin", 1, [])


@pytest.mark.parametrize(
    ("config", "is_directory_down", "replies"),
    [(LOCAL_ONLY, True, [failed("Degraded")]), (LOCAL_ONLY, False, []), ({}, True, [])],
)
def test_local_only_does_not_look_up_stale_route(config, is_directory_down, replies) -> None:
    ctx = make_context(near="n1", **config)
    if is_directory_down:
        open_breaker(ctx, DIRECTORY)
    complete(ctx, start(ctx, GET, ROUTE, "n1"), Refusal("StaleCopy"))
    assert (list_replies(ctx), bool(ctx.pending_lookups)) == (replies, not replies)


@pytest.mark.parametrize(
    ("loadable", "attempt", "step"),
    [(True, 1, "load"), (True, 2, "bring"), (False, 0, "bring"), (True, 3, "seek")],
)
def test_stored_group_is_loaded_then_replicated_then_given_up(loadable, attempt, step) -> None:
    ctx = make_context(near="n3")
    record = add_call(ctx, PINNING, step="seek", attempt=attempt)
    route = evolve(STORE_ROUTE, loadable=loadable)
    complete(ctx, record, answers.Pinned(GROUP, route, add_hold(ctx), 6))
    assert (record.step, list(ctx.state.releases)) == (step, [UNPIN])
    assert list_sends(ctx) == [(DIRECTORY, make_await("loaded", node="n3"))] * (step == "load")
    assert list_queued_commands(ctx) == [commands.Replicate(GROUP, "n3")] * (step == "bring")
    assert list_replies(ctx) == [failed("AttemptsUsed")] * (step == "seek")


@pytest.mark.parametrize(("calls", "slice_ms"), [(31, 1_000), (32, 2_000), (33, 2_000)])
def test_load_is_polled_less_often_by_many_calls(calls, slice_ms) -> None:
    ctx = make_context()
    for number in range(calls - 1):
        add_call(ctx, GET, str(number))
    complete(ctx, add_call(ctx, GET, step="load"), make_awaited("timeout"))
    assert list_sends(ctx) == [(DIRECTORY, make_await("loaded", timeout_ms=slice_ms))]


def test_accepted_replica_is_awaited_and_uses_an_attempt() -> None:
    ctx = make_context()
    record = add_call(ctx, GET, step="bring", attempt=1)
    complete(ctx, record, answers.ReplicaAccepted(GROUP, COPY, 6))
    assert (record.step, record.attempt) == ("await", 2)
    assert list_sends(ctx) == [(DIRECTORY, make_await("readable", COPY))]


@pytest.mark.parametrize(
    ("step", "answer", "copy", "rotten", "expected"),
    [
        ("await", make_awaited("readable"), COPY, None, ("seek", 0)),
        ("await", make_awaited("readable"), COPY, CORRUPT, ("seek", 2)),
        ("await", make_awaited("readable"), NO_COPY, None, ("pause", 2)),
        ("await", make_awaited("gone"), COPY, None, ("pause", 2)),
        ("load", make_awaited("loaded"), NO_COPY, None, ("seek", 0)),
        ("load", make_awaited("loaded"), NO_COPY, CORRUPT, ("seek", 3)),
        ("load", make_awaited("gone"), NO_COPY, None, ("seek", 3)),
        ("load", make_awaited("timeout"), NO_COPY, None, ("load", 2)),
        ("load", Refusal("BadRequest"), NO_COPY, None, ("seek", 3)),
    ],
)
def test_successful_load_resets_attempts_unless_corrupt(step, answer, copy, rotten, expected):
    ctx = make_context()
    record = add_call(ctx, GET, step=step, attempt=2, rotten=rotten)
    complete(ctx, record, answer, message=make_await("readable", copy))
    assert (record.step, record.attempt) == expected


@pytest.mark.parametrize("policy", MovePolicy)
@pytest.mark.parametrize("step", ["pin", "bring"])
@pytest.mark.parametrize(
    ("reason", "want"), [("MoveInProgress", "settled"), ("NotSealed", "readable")]
)
def test_only_waiting_policies_wait_for_move_or_write(policy, step, reason, want) -> None:
    ctx = make_context()
    complete(ctx, add_call(ctx, GetGroup(GROUP, policy), step=step), Refusal(reason))
    waits = policy.name in ("WAIT", "TARGET") or (step, want) == ("bring", "settled")
    expected = ([(DIRECTORY, make_await(want))], []) if waits else ([], [failed(reason)])
    assert (list_sends(ctx), list_replies(ctx)) == expected


@pytest.mark.parametrize(
    "reason", ["AlreadyThere", "Pinned", "NoSpace", "NodeNotReady", "MoveTooSoon"]
)
def test_temporarily_refused_replica_is_requested_again(reason) -> None:
    ctx = make_context()
    refusal = Refusal(reason, retry_after_ms=500)
    record = add_call(ctx, GET, step="bring")
    complete(ctx, record, refusal)
    put_off = Refusal("DeadlineReached", ANY) if reason == "AlreadyThere" else refusal
    assert (record.sleep_until, record.put_off, record.attempt) == (1_500, put_off, 0)
    get.resume_get(ctx, record)
    assert (record.step, record.sleep_until) == ("seek", 0)


def test_read_restarts_in_next_session() -> None:
    ctx = make_context()
    refusal = Refusal("SessionEnded")
    record = start(ctx, GET, ROUTE)
    complete(ctx, record, refusal)
    assert (record.step, record.put_off, ctx.state.exchanges) == ("pause", refusal, {})


@pytest.mark.parametrize(
    ("step", "reason", "rotten", "expected"),
    [
        ("read", "Forbidden", None, failed("Forbidden", False)),
        ("pin", "NoSpace", None, failed("NoSpace", False)),
        ("bring", "Forbidden", CORRUPT, failed("Forbidden", False)),
        ("seek", "Unreadable", None, failed("Unreadable", False)),
        ("seek", "Unreadable", CORRUPT, failed("Corrupt")),
        ("seek", "UnknownGroup", CORRUPT, failed("Corrupt")),
    ],
)
def test_final_refusal_reports_corruption_of_last_copy(step, reason, rotten, expected) -> None:
    ctx = make_context()
    op = GetGroup(GROUP, MovePolicy.WAIT)
    complete(ctx, add_call(ctx, op, step=step, rotten=rotten), Refusal(reason), definite=False)
    assert list_replies(ctx) == [expected]
