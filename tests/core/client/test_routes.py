"""Test the route cache, batched lookups and the degradation advice."""

from unittest.mock import ANY

import pytest

from pinfold.core import answers, commands
from pinfold.core.client import routes
from pinfold.core.client.calls import Failed, GetGroup
from pinfold.core.client.rpc import Completion
from pinfold.core.client.state import CachedRoute, Degradation
from pinfold.core.errors import REFUSALS, Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, Reason, Tier
from tests.support.client_harness import CLIENT, COPY, DIRECTORY, NODE
from tests.support.client_step import (
    GROUP,
    HOLD,
    OTHER_GROUP,
    OTHER_NODE,
    PUT,
    ROUTE,
    add_call,
    add_request,
    list_sends,
    make_context,
)

REPLICA = answers.Replica(CopyId(0, 2, 0), "n2", OTHER_NODE, Tier.DRAM)
REPLICATED = evolve(ROUTE, replicas=(REPLICA,))
UNREACHABLE = {"Unreachable", "BreakerOpen", "DeadlineReached", "AttemptsUsed"}
UNREADABLE = {
    *("Unreadable", "UnknownGroup", "NotSealed", "Leaving", "NodeNotReady", "MoveInProgress"),
    *("StaleCopy", "Freeing", "NotVerified", "TierFailed", "Corrupt", "ManifestMismatch"),
}


def make_cached_context():
    ctx = make_context()
    routes.cache_route(ctx, REPLICATED, "", 2, 5)
    return ctx


def test_forgetting_older_copies_keeps_what_is_known_of_newer_ones() -> None:
    older, current, newer = (CopyId(0, revision, 0) for revision in (4, 5, 6))
    ctx = make_context()
    routes.cache_route(ctx, evolve(ROUTE, copy=current), "", 2, 5)
    routes.forget_older_copies(ctx, GROUP, older)
    assert ctx.state.routes[GROUP].route.copy == current
    for copy in (newer, older):
        routes.forget_older_copies(ctx, GROUP, copy)
        assert GROUP not in ctx.state.routes
        assert not routes.is_copy_current(ctx.state, GROUP, current)
        assert routes.is_copy_current(ctx.state, GROUP, newer)


@pytest.mark.parametrize(
    ("stamp", "replaces"), [((2, 4), False), ((1, 9), False), ((2, 5), True), ((3, 1), True)]
)
def test_older_route_never_replaces_newer(stamp, replaces) -> None:
    ctx = make_cached_context()
    old = ctx.state.routes[GROUP]
    routes.cache_route(ctx, ROUTE, "n1", *stamp)
    assert ctx.state.routes == {GROUP: CachedRoute(ROUTE, "n1", *stamp, 0) if replaces else old}


def test_least_recently_used_route_is_evicted() -> None:
    ctx = make_context(routes_max=2)
    ctx.state.left["a"] = 1
    for group in "abac":
        routes.cache_route(ctx, evolve(ROUTE, group=group), "", 1, 1)
    assert (list(ctx.state.routes), ctx.state.left) == (["a", "c"], {})
    assert routes.get_cached_route(ctx, "b") is None
    assert routes.get_cached_route(ctx, "a").route.group == "a"
    assert list(ctx.state.routes) == ["c", "a"]


@pytest.mark.parametrize(
    ("copy", "forgets"),
    [(NO_COPY, True), (COPY, True), (REPLICA.copy, True), (CopyId(0, 9, 0), False)],
)
def test_route_is_forgotten_only_for_its_own_copies(copy, forgets) -> None:
    ctx = make_cached_context()
    routes.forget_route(ctx, GROUP, copy)
    assert (ctx.state.left, GROUP in ctx.state.routes) == (
        {GROUP: 5} if forgets else {},
        not forgets,
    )


def test_copy_is_current_unless_newer_one_was_seen() -> None:
    def list_current(ctx):
        return [n for n in range(7) if routes.is_copy_current(ctx.state, GROUP, CopyId(0, n, 0))]

    assert list_current(make_context()) == list(range(7))
    ctx = make_cached_context()
    assert list_current(ctx) == [2, 5, 6]
    routes.forget_route(ctx, GROUP)
    assert list_current(ctx) == [5, 6]


@pytest.mark.parametrize(
    ("body", "answer", "near"),
    [
        (commands.Pin(GROUP, near="n1"), answers.Pinned(GROUP, ROUTE, HOLD, 8), "n1"),
        (commands.PinPrefix((GROUP,), near="n1"), answers.PrefixPinned((ROUTE,), HOLD, 8), "n1"),
        (commands.Create(PUT.spec), answers.Exists(GROUP, ROUTE, None, 8), ""),
    ],
)
def test_route_in_response_is_cached(body, answer, near) -> None:
    ctx = make_context()
    routes.update_route_cache(ctx, body, answer, 3)
    assert ctx.state.routes == {GROUP: CachedRoute(ROUTE, near, 3, 8)}


@pytest.mark.parametrize(
    ("answer", "oldest"),
    [
        (answers.MoveAccepted(GROUP, 1, 1, False, 8), 8),
        (answers.EvictAccepted(GROUP, False, 1, 8), 8),
        (answers.ReplicaAccepted(GROUP, COPY, 8), 5),
        (answers.Created(GROUP, COPY, "n1", NODE, None, 1, 8), 5),
        (answers.ReplicaDropped(GROUP, REPLICA.copy, 8), 5),
        (answers.ReplicaDropped(GROUP, CopyId(0, 9, 0), 8), None),
        (answers.Referred(GROUP, HOLD, 8), None),
    ],
)
def test_changed_placement_drops_route(answer, oldest) -> None:
    ctx = make_cached_context()
    routes.update_route_cache(ctx, commands.Evict(GROUP), answer, 3)
    assert (ctx.state.left.get(GROUP), GROUP in ctx.state.routes) == (oldest, oldest is None)


def test_lookups_are_batched_by_preferred_node() -> None:
    ctx = make_context(locate_max=3)
    for call, group, near in zip("abcdefg", "1231456", "xxxxxxy", strict=True):
        routes.queue_lookup(ctx, add_call(ctx, GetGroup(group), call, sleep_until=9), group, near)
    del ctx.state.calls["b"]
    ctx.state.calls["e"].step = "read"
    routes.send_lookups(ctx)
    assert list_sends(ctx) == [
        (
            DIRECTORY,
            commands.Locate(
                CLIENT,
                f"boot.{number}",
                tuple(groups),
                False,
                False,
                near,
                by_run=True,
            ),
        )
        for number, groups, near in ((1, "13", "x"), (2, "5", "x"), (3, "6", "y"))
    ]
    sought = [record.sought for record in ctx.state.calls.values()]
    assert sought == ["boot.1", "boot.1", "boot.1", "", "boot.2", "boot.3"]
    assert ctx.state.exchanges["boot.1"].sharers == (("a", "1"), ("c", "3"), ("d", "1"))
    assert (ctx.pending_lookups, ctx.state.calls["a"].sleep_until) == ({}, 0)


@pytest.mark.parametrize("is_refused", [False, True])
def test_lookup_response_reaches_calls_that_still_wait(is_refused) -> None:
    ctx = make_context()
    missing = answers.Missing(OTHER_GROUP, -1, Reason.NONE)
    for call, sought in (("moved on", "u"), ("a", "t"), ("b", "t")):
        add_call(ctx, GetGroup(GROUP), call, sought=sought)
    sharers = (("ended", GROUP), ("moved on", GROUP), ("a", GROUP), ("b", OTHER_GROUP))
    exchange = add_request(ctx, sharers=sharers)
    refused = answers.Refused(Refusal("Forbidden"))
    assert routes.has_waiting_calls(ctx, exchange)
    answer = refused if is_refused else answers.Located((ROUTE,), (missing,))
    routes.on_lookup_response(ctx, exchange, answer, 3, 8)
    assert list(ctx.completions) == [
        Completion(call, "seek", refused if is_refused else result, term=3, revision=8)
        for call, result in (("a", ROUTE), ("b", missing))
    ]
    assert [record.sought for record in ctx.state.calls.values()] == ["u", "", ""]
    assert not routes.has_waiting_calls(ctx, exchange)


@pytest.mark.parametrize("reading", [False, True])
@pytest.mark.parametrize("definite", [False, True])
@pytest.mark.parametrize(
    ("mode", "action", "label"),
    [
        (Degradation.ERROR, "", ""),
        (Degradation.RECOMPUTE, "recompute", ""),
        (Degradation.LOCAL_ONLY, "", "local only"),
        (Degradation.REFUSE, "refuse", "refuse"),
    ],
)
def test_degradation_applies_only_to_unavailability(mode, action, label, definite, reading) -> None:
    for reason in REFUSALS:
        refusal = Refusal(reason, "detail", "row", "check", "holder", 7)
        expected = Failed(refusal, definite, "recompute" if reason == "Recompute" else "")
        if reason in UNREACHABLE or (reading and reason in UNREADABLE):
            degraded = evolve(refusal, reason="Degraded", detail=ANY)
            expected = Failed(degraded if label and definite else refusal, definite, action)
        failure = routes.build_failure_with_fallback_advice(mode, refusal, definite, reading)
        assert failure == expected
        assert failure.refusal.detail in ("detail", f"{label}: {refusal}")
