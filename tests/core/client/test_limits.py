"""Test the client state machine's queries, limits, breakers, route cache and degradation."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import requests as requests
from pinfold.core.client import Client
from pinfold.core.client.calls import Ask, AskNode, Do, Done, Failed, GetGroup
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.client.routes import (
    cache_route,
    forget_route,
    is_copy_current,
    update_route_cache,
)
from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import Degradation
from pinfold.core.errors import Refusal
from pinfold.core.events import PeerReturned, PeerUnreachable
from pinfold.core.ids import (
    PURPOSE_BITS,
    CopyId,
    GroupId,
    HoldId,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
)
from tests.support.client_harness import (
    CLIENT,
    DIRECTORY,
    NODE,
    ClientHarness,
    make_hold_id,
    make_pinned_response,
    make_put_op,
    make_route,
)

GROUP = GroupId(b"g" * 16)
PUT = make_put_op("p")
PUT_GROUP = PUT.spec.group


def make_ref_response(command: commands.Command, group: GroupId = GROUP) -> answers.Referred:
    return answers.Referred(group, make_hold_id(command), 3)


def test_locate_query_is_sent_and_its_route_cached() -> None:
    harness = ClientHarness()
    harness.call("q", Ask(commands.Locate(Peer(""), "", (PUT_GROUP,))))
    query = harness.take_message(commands.Locate)
    assert (query.client, query.groups) == (CLIENT, (PUT_GROUP,))
    answer = answers.Located((make_route(PUT),), ())
    harness.answer_query(query.token, answer, revision=5)
    assert harness.replies["q"] == Done(answer, 1, 5)
    assert harness.client.state.routes[PUT_GROUP].route == make_route(PUT)


def test_query_is_retried_after_outdated_response() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.call("q", Ask(commands.Locate(Peer(""), "", (PUT_GROUP,))))
    query = harness.take_message(commands.Locate)
    harness.answer_command(command, answers.Referred(GROUP, make_hold_id(command), revision=10))
    harness.answer_query(query.token, answers.Located((), ()), revision=9)
    assert "q" not in harness.replies
    harness.advance(100)
    again = harness.take_message(commands.Locate)
    harness.answer_query(again.token, answers.Located((), ()), revision=10)
    assert harness.replies["q"].revision == 10


def test_response_from_older_term_is_ignored() -> None:
    harness = ClientHarness()
    harness.call("p", Ask(commands.Status(Peer(""), "")))
    status = answers.StatusReport((), 0, 0, 0, 0, "store", ())
    harness.answer_query(harness.take_message(commands.Status).token, status, revision=5, term=3)
    harness.call("q", Ask(commands.Status(Peer(""), "")))
    harness.answer_query(harness.take_message(commands.Status).token, status, revision=50, term=2)
    assert "q" not in harness.replies
    assert harness.client.state.counters["old_answers"] == 1


def test_query_timeout_is_reported_as_having_no_effect() -> None:
    """A query changes nothing, so its timeout is a definite failure."""
    harness = ClientHarness()
    harness.call("q", Ask(commands.Status(Peer(""), "")), timeout_ms=400)
    harness.advance(400)
    assert harness.failure_reason("q") == "DeadlineReached"
    assert harness.replies["q"].definite is True


def test_long_await_is_sent_as_repeated_short_waits_until_done() -> None:
    harness = ClientHarness(await_slice_ms=1_000)
    harness.call("w", Ask(commands.Await(Peer(""), "", "readable", GROUP)), timeout_ms=10_000)
    timeout = answers.Awaited(GROUP, "timeout", 0, 0, Reason.NONE)
    for _ in range(3):
        query = harness.take_message(commands.Await)
        assert query.timeout_ms == 1_000
        harness.advance(1_000)
        harness.answer_query(query.token, timeout)
    query = harness.take_message(commands.Await)
    harness.answer_query(query.token, answers.Awaited(GROUP, "readable", 1, 2, Reason.NONE))
    assert harness.replies["w"].value.outcome == "readable"


def test_await_with_own_timeout_returns_timeout_outcome() -> None:
    harness = ClientHarness()
    harness.call("w", Ask(commands.Await(Peer(""), "", "gone", GROUP, timeout_ms=500)))
    query = harness.take_message(commands.Await)
    assert query.timeout_ms == 500
    harness.advance(500)
    harness.answer_query(query.token, answers.Awaited(GROUP, "timeout", 0, 0, Reason.NONE))
    assert harness.replies["w"].value.outcome == "timeout"


def test_node_query_returns_node_response() -> None:
    harness = ClientHarness()
    harness.call("n", AskNode(NODE, requests.NodeStat(Peer(""), "")))
    stat = harness.take_message(requests.NodeStat)
    answer = requests.NodeStatus(NodeName("n1"), stat.token, "b", 1, 1, 1, (), 0, (), ())
    harness.step(answer)
    assert harness.replies["n"] == Done(answer)


def test_call_limit_refuses_new_calls_but_not_releases() -> None:
    harness = ClientHarness(calls_max=2)
    for call in range(3):
        harness.call(call, Do(commands.Ref(GROUP)))
    assert harness.replies[2] == Failed(Refusal("Overloaded", check="calls_max"), definite=True)
    harness.call("back", Do(commands.Unref(HoldId(1, 1, 0))))
    assert "back" not in harness.replies


def test_queue_and_hold_limits_refuse_commands() -> None:
    harness = ClientHarness(queue_max=1)
    harness.call(1, Do(commands.Ref(GROUP)))
    harness.call(2, Do(commands.Ref(GROUP)))
    assert harness.replies[2].refusal.check == "queue_max"
    harness = ClientHarness(holds_max=1)
    harness.call(1, Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    harness.call(2, Do(commands.Ref(GROUP)))
    assert harness.replies[2].refusal.check == "holds_max"


def test_rate_limit_refuses_with_retry_delay() -> None:
    harness = ClientHarness(calls_per_s=10, calls_burst=2)
    for call in range(3):
        harness.call(call, Do(commands.Ref(GROUP)))
    assert harness.replies[2] == Failed(Refusal("RateLimited", retry_after_ms=100), definite=True)
    harness.advance(100)
    harness.call("later", Do(commands.Ref(GROUP)))
    assert "later" not in harness.replies


def test_duplicate_call_id_raises_value_error() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    with pytest.raises(ValueError, match="in use"):
        harness.call("x", Do(commands.Ref(GROUP)))


@pytest.mark.parametrize(
    "body", [commands.Cancel(), commands.Batch(()), commands.Batch((commands.Cancel(),))]
)
def test_user_submitted_cancel_command_and_empty_batch_are_refused(
    body: commands.Body | commands.Batch,
) -> None:
    harness = ClientHarness()
    harness.call("x", Do(body))
    assert harness.failure_reason("x") == "BadRequest"


BREAKER = BreakerLimits(failures=3, pause_ms=500, spacing_ms=1, probe_ms=300)


def test_silent_directory_opens_breaker_and_calls_fail_fast() -> None:
    harness = ClientHarness(breaker=BREAKER)
    harness.call("x", Do(commands.Ref(GROUP)), timeout_ms=60_000)
    while not harness.client.state.counters.get("breakers_opened"):
        harness.advance(50)
    harness.call("y", Do(commands.Ref(GROUP)))
    reply = harness.replies["y"]
    assert (reply.refusal.reason, reply.definite) == ("BreakerOpen", True)
    assert 0 < reply.refusal.retry_after_ms <= 500
    harness.sent.clear()
    harness.advance(400)
    assert not harness.sent
    harness.advance(200)
    harness.open_session()  # answers the breaker's probe
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    assert isinstance(harness.replies["x"], Done)
    assert not harness.client.state.breakers


@pytest.mark.parametrize("caller_waits", [True, False])
def test_release_is_queued_while_breaker_is_open(caller_waits: bool) -> None:
    """A release must be accepted even while the breaker is open.

    It is sent once the breaker allows it, whether or not the caller is still waiting.
    """
    harness = ClientHarness(breaker=BREAKER)
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    hold = make_hold_id(command)
    for _ in range(3):
        harness.step(PeerUnreachable(DIRECTORY))
        harness.advance(5)
    harness.call("y", Do(commands.Ref(GROUP)))
    assert harness.failure_reason("y") == "BreakerOpen"
    harness.sent.clear()
    harness.call("z", Do(commands.Unref(hold)), timeout_ms=60_000 if caller_waits else 100)
    assert harness.has_no_sent_message(commands.Command)
    harness.advance(150)
    assert ("z" in harness.replies) is not caller_waits
    harness.advance(1_000)
    release = harness.take_command(commands.Unref)
    assert release.body == commands.Unref(hold)
    harness.answer_command(release, answers.Released(GROUP, hold, 4))
    assert isinstance(harness.replies["z"], Done if caller_waits else Failed)
    assert not harness.client.state.holds


def test_unreachable_event_counts_as_breaker_failure() -> None:
    """`PeerUnreachable` opens the breaker, but the pending call can still succeed."""
    harness = ClientHarness(breaker=BREAKER)
    harness.call("x", Do(commands.Ref(GROUP)))
    for _ in range(3):
        harness.step(PeerUnreachable(DIRECTORY))
        harness.advance(5)
    harness.call("y", Do(commands.Ref(GROUP)))
    assert harness.failure_reason("y") == "BreakerOpen"
    harness.advance(1_000)
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    assert isinstance(harness.replies["x"], Done)


def test_pending_requests_are_resent_when_peer_returns() -> None:
    harness = ClientHarness(breaker=BREAKER)
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.call("ask", Ask(commands.Status(CLIENT, "")))
    for _ in range(9):
        harness.step(PeerUnreachable(DIRECTORY))
        harness.advance(60)
        harness.sent.clear()
    harness.step(PeerReturned(DIRECTORY))
    harness.open_session()
    harness.take_message(commands.Status)
    harness.take_command(commands.Ref)
    harness.step(PeerUnreachable(DIRECTORY))
    harness.sent.clear()
    harness.step(PeerReturned(DIRECTORY))
    harness.take_command(commands.Ref)


def test_client_tries_next_directory_address_on_timeout() -> None:
    harness = ClientHarness()
    two = (DIRECTORY, Peer("directory/other"))
    harness.client = Client(harness.client.config.__class__(CLIENT, two, "boot"))
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.advance(1_000)
    assert [target for target, _ in harness.sent][:2] == list(two)


def test_total_retries_stay_within_budget() -> None:
    harness = ClientHarness(
        batch_max=1, retries_per_s=1, retries_burst=5, breaker=BreakerLimits(failures=10**6)
    )
    for call in range(10):
        harness.call(call, Do(commands.Ref(GROUP)), timeout_ms=60_000)
    harness.open_session()
    harness.advance(10_000)
    refs = [message for _, message in harness.sent if isinstance(message, commands.Command)]
    assert 10 + 10 <= len(refs) <= 10 + 5 + 10 + 1
    assert harness.client.state.counters["retries"] <= 16


@pytest.mark.parametrize(
    ("mode", "reason", "action"),
    [
        (Degradation.ERROR, "BreakerOpen", ""),
        (Degradation.RECOMPUTE, "BreakerOpen", "recompute"),
        (Degradation.REFUSE, "Degraded", "refuse"),
        (Degradation.LOCAL_ONLY, "Degraded", ""),
    ],
)
def test_directory_outage_error_matches_configured_fallback(
    mode: Degradation, reason: str, action: str
) -> None:
    harness = ClientHarness(breaker=BREAKER, degradation=mode)
    harness.call("x", Do(commands.Ref(GROUP)), timeout_ms=60_000)
    while not harness.client.state.counters.get("breakers_opened"):
        harness.advance(50)
    harness.call("y", GetGroup(GROUP))
    assert (harness.failure_reason("y"), harness.replies["y"].action) == (reason, action)


def test_read_during_move_fails_with_recompute_advice_if_requested() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(GROUP, MovePolicy.RECOMPUTE))
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Pin), "Recompute")
    assert (harness.failure_reason("x"), harness.replies["x"].action) == ("Recompute", "recompute")


def test_route_cache_evicts_least_recently_used() -> None:
    harness = ClientHarness(routes_max=2)
    puts = [make_put_op(name) for name in ("a", "b", "c")]
    for index, put in enumerate(puts):
        harness.call(index, Do(commands.Pin(put.spec.group)))
        if index == 0:
            harness.open_session()
        command = harness.take_command(commands.Pin)
        harness.answer_command(command, make_pinned_response(command, put))
    assert list(harness.client.state.routes) == [put.spec.group for put in puts[1:]]


@pytest.mark.parametrize("newest", [(1, 9), (2, 1)])
def test_older_route_does_not_replace_newer_route(newest: tuple[int, int]) -> None:
    """Revisions are compared only within a term."""
    term, revision = newest
    harness = ClientHarness(batch_max=1)
    for call in (1, 2):
        harness.call(call, Do(commands.Pin(PUT_GROUP)))
    harness.open_session()
    first, second = harness.take_command(commands.Pin), harness.take_command(commands.Pin)
    newer, older = make_route(PUT, CopyId(0, 9, 0)), make_route(PUT, CopyId(0, 5, 0))
    harness.answer_command(
        second, answers.Pinned(PUT_GROUP, newer, make_hold_id(second), revision), term=term
    )
    harness.answer_command(first, answers.Pinned(PUT_GROUP, older, make_hold_id(first), 5), term=1)
    assert harness.client.state.routes[PUT_GROUP].route == newer


def test_client_rejects_older_copies_even_after_dropping_cached_route() -> None:
    """After dropping a route, the client still rejects local copies older than the route's copy."""
    harness = ClientHarness()
    harness.call("q", GetGroup(PUT_GROUP))
    harness.answer_query(
        harness.take_message(commands.Locate).token,
        answers.Located((make_route(PUT, CopyId(0, 9, 0)),), ()),
        revision=9,
    )
    harness.refuse_node_request(harness.take_message(requests.Read), "StaleCopy")
    harness.answer_query(
        harness.take_message(commands.Locate).token,
        answers.Located((), (answers.Missing(PUT_GROUP, -1, Reason.NONE),)),
        revision=10,
    )
    assert harness.failure_reason("q") == "UnknownGroup"
    assert [
        is_copy_current(harness.client.state, PUT_GROUP, CopyId(0, revision, 0))
        for revision in (8, 9, 10)
    ] == [False, True, True]


@pytest.mark.parametrize("dropped", [False, True])
def test_client_rejects_late_copy_of_older_adopted_content(dropped):
    harness = ClientHarness()
    ctx = StepContext(harness.client.state, harness.client.config, 0)
    cache_route(ctx, make_route(PUT, CopyId(0, 50, 0)), NodeName(""), 1, 120)
    if dropped:
        forget_route(ctx, PUT_GROUP)
    assert [
        is_copy_current(harness.client.state, PUT_GROUP, CopyId(0, 110, content << PURPOSE_BITS))
        for content in (49, 50)
    ] == [False, True]


class ObservedDict(OrderedDict[Any, Any]):
    """An ordered dictionary that calls `watcher` before each `get` and after each change."""

    watcher: Callable[[], object] = staticmethod(lambda: None)

    def get(self, *args: Any) -> Any:
        self.watcher()
        return super().get(*args)

    def move_to_end(self, *args: Any) -> None:
        super().move_to_end(*args)
        self.watcher()

    def __setitem__(self, *args: Any) -> None:
        super().__setitem__(*args)
        self.watcher()

    def __delitem__(self, *args: Any) -> None:
        super().__delitem__(*args)
        self.watcher()

    def pop(self, *args: Any) -> Any:
        found = super().pop(*args)
        self.watcher()
        return found


@pytest.mark.parametrize("interleaving", range(5))
def test_stale_copy_is_rejected_while_other_thread_updates_route_cache(
    interleaving: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread may call `is_copy_current` during a step, and must never accept an old copy.

    If `interleaving` is 0, `is_copy_current` runs after each change that the step makes. If it is
    n, the whole step runs just before the nth dictionary lookup in `is_copy_current`.
    """
    old = CopyId(0, 5, 0)
    moved = answers.MoveAccepted(PUT_GROUP, CopyId(0, 12, 0), 12, False, 12)
    harness = ClientHarness()
    harness.client.state.routes = ObservedDict()
    harness.client.state.left = ObservedDict()
    harness.call("q", Ask(commands.Locate(Peer(""), "", (PUT_GROUP,))))
    harness.answer_query(
        harness.take_message(commands.Locate).token,
        answers.Located((make_route(PUT, CopyId(0, 9, 0)),), ()),
        revision=9,
    )
    ctx = StepContext(harness.client.state, harness.client.config, 0)
    steps = [lambda: update_route_cache(ctx, commands.Move(PUT_GROUP, NodeName("n2")), moved, 1)]
    steps.append(lambda: cache_route(ctx, make_route(PUT, moved.move), NodeName(""), 1, 13))
    accesses = 0

    def on_table_access() -> None:
        nonlocal accesses
        accesses += 1
        if interleaving == 0:
            monkeypatch.setattr(ObservedDict, "watcher", staticmethod(lambda: None))
            assert not is_copy_current(harness.client.state, PUT_GROUP, old)
            monkeypatch.setattr(ObservedDict, "watcher", staticmethod(on_table_access))
        elif accesses == interleaving:
            monkeypatch.setattr(ObservedDict, "watcher", staticmethod(lambda: None))
            step()

    for step in steps:
        accesses = 0
        monkeypatch.setattr(ObservedDict, "watcher", staticmethod(on_table_access))
        if interleaving == 0:
            step()
        else:
            assert not is_copy_current(harness.client.state, PUT_GROUP, old)


def test_copied_client_has_independent_state() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    other = harness.client.copy()
    assert other.state == harness.client.state
    harness.open_session()
    assert other.state != harness.client.state
    assert not other.state.session.id
