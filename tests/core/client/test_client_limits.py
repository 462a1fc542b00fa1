"""Test the client state machine's queries, limits, breakers, route cache and degradation."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client import Client
from pinfold.core.client.calls import Ask, AskNode, Do, Done, Failed, GetGroup
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.client.routes import cache_route, is_copy_current, update_route_cache
from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import Degradation
from pinfold.core.errors import Refusal
from pinfold.core.events import PeerReturned, PeerUnreachable
from pinfold.core.ids import CopyId, GroupId, HoldId, MovePolicy, NodeName, Peer, Reason
from tests.support.client_harness import (
    CLIENT,
    DIRECTORY,
    NODE,
    Script,
    hold_of,
    pinned,
    put_of,
    route_of,
)

G = GroupId(b"g" * 16)
PUT = put_of("p")
P = PUT.spec.group


def referred(command: c.Command, group: GroupId = G) -> a.Referred:
    return a.Referred(group, hold_of(command), 3)


def test_a_query_is_filled_in_asked_and_answered() -> None:
    s = Script()
    s.call("q", Ask(c.Locate(Peer(""), "", (P,))))
    query = s.take(c.Locate)
    assert (query.client, query.groups) == (CLIENT, (P,))
    answer = a.Located((route_of(PUT),), ())
    s.tell(query.token, answer, revision=5)
    assert s.replies["q"] == Done(answer, 1, 5)
    assert s.client.state.routes[P].route == route_of(PUT)


def test_an_answer_older_than_one_that_was_used_is_asked_again() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    s.call("q", Ask(c.Locate(Peer(""), "", (P,))))
    query = s.take(c.Locate)
    s.answer(command, a.Referred(G, hold_of(command), revision=10))
    s.tell(query.token, a.Located((), ()), revision=9)
    assert "q" not in s.replies
    s.pass_ms(100)
    again = s.take(c.Locate)
    s.tell(again.token, a.Located((), ()), revision=10)
    assert s.replies["q"].revision == 10


def test_an_older_term_is_older_whatever_its_revision() -> None:
    s = Script()
    s.call("p", Ask(c.Status(Peer(""), "")))
    status = a.StatusReport((), 0, 0, 0, 0, "store", ())
    s.tell(s.take(c.Status).token, status, revision=5, term=3)
    s.call("q", Ask(c.Status(Peer(""), "")))
    s.tell(s.take(c.Status).token, status, revision=50, term=2)
    assert "q" not in s.replies
    assert s.client.state.counters["old_answers"] == 1


def test_a_query_that_is_not_answered_fails_definitely_for_it_changes_nothing() -> None:
    """A query changes nothing, so its timeout is a definite failure."""
    s = Script()
    s.call("q", Ask(c.Status(Peer(""), "")), timeout_ms=400)
    s.pass_ms(400)
    assert s.failed("q") == "DeadlineReached"
    assert s.replies["q"].definite is True


def test_an_await_is_asked_in_slices_until_it_ends() -> None:
    s = Script(await_slice_ms=1_000)
    s.call("w", Ask(c.Await(Peer(""), "", "readable", G)), timeout_ms=10_000)
    timeout = a.Awaited(G, "timeout", 0, 0, Reason.NONE)
    for _ in range(3):
        query = s.take(c.Await)
        assert query.timeout_ms == 1_000
        s.pass_ms(1_000)
        s.tell(query.token, timeout)
    query = s.take(c.Await)
    s.tell(query.token, a.Awaited(G, "readable", 1, 2, Reason.NONE))
    assert s.replies["w"].value.outcome == "readable"


def test_an_await_with_a_time_of_its_own_answers_timeout_and_does_not_fail() -> None:
    s = Script()
    s.call("w", Ask(c.Await(Peer(""), "", "gone", G, timeout_ms=500)))
    query = s.take(c.Await)
    assert query.timeout_ms == 500
    s.pass_ms(500)
    s.tell(query.token, a.Awaited(G, "timeout", 0, 0, Reason.NONE))
    assert s.replies["w"].value.outcome == "timeout"


def test_a_question_to_a_node() -> None:
    s = Script()
    s.call("n", AskNode(NODE, r.NodeStat(Peer(""), "")))
    stat = s.take(r.NodeStat)
    answer = r.NodeStatus(NodeName("n1"), stat.token, "b", 1, 1, 1, (), 0, (), ())
    s.step(answer)
    assert s.replies["n"] == Done(answer)


def test_at_the_limit_of_calls_a_call_is_refused_but_not_one_that_gives_back() -> None:
    s = Script(calls_max=2)
    for call in range(3):
        s.call(call, Do(c.Ref(G)))
    assert s.replies[2] == Failed(Refusal("Overloaded", check="calls_max"), definite=True)
    s.call("back", Do(c.Unref(HoldId(1, 1, 0))))
    assert "back" not in s.replies


def test_at_the_limit_of_the_queue_or_of_holds_a_command_is_refused() -> None:
    s = Script(queue_max=1)
    s.call(1, Do(c.Ref(G)))
    s.call(2, Do(c.Ref(G)))
    assert s.replies[2].refusal.check == "queue_max"
    s = Script(holds_max=1)
    s.call(1, Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    s.answer(command, referred(command))
    s.call(2, Do(c.Ref(G)))
    assert s.replies[2].refusal.check == "holds_max"


def test_the_rate_limit_refuses_and_says_when_to_come_again() -> None:
    s = Script(calls_per_s=10, calls_burst=2)
    for call in range(3):
        s.call(call, Do(c.Ref(G)))
    assert s.replies[2] == Failed(Refusal("RateLimited", retry_after_ms=100), definite=True)
    s.pass_ms(100)
    s.call("later", Do(c.Ref(G)))
    assert "later" not in s.replies


def test_a_call_id_in_use_is_the_callers_bug() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    with pytest.raises(ValueError, match="in use"):
        s.call("x", Do(c.Ref(G)))


@pytest.mark.parametrize("body", [c.Cancel(), c.Batch(()), c.Batch((c.Cancel(),))])
def test_a_cancel_is_the_machines_own_and_an_empty_batch_is_nothing(body: c.Body | c.Batch) -> None:
    s = Script()
    s.call("x", Do(body))
    assert s.failed("x") == "BadRequest"


BREAKER = BreakerLimits(failures=3, pause_ms=500, spacing_ms=1, probe_ms=300)


def test_a_silent_directory_opens_its_breaker_and_new_calls_are_refused_at_once() -> None:
    s = Script(breaker=BREAKER)
    s.call("x", Do(c.Ref(G)), timeout_ms=60_000)
    while not s.client.state.counters.get("breakers_opened"):
        s.pass_ms(50)
    s.call("y", Do(c.Ref(G)))
    reply = s.replies["y"]
    assert (reply.refusal.reason, reply.definite) == ("BreakerOpen", True)
    assert 0 < reply.refusal.retry_after_ms <= 500
    s.sent.clear()
    s.pass_ms(400)
    assert not s.sent
    s.pass_ms(200)
    s.open()  # answers the breaker's probe
    command = s.body(c.Ref)
    s.answer(command, referred(command))
    assert isinstance(s.replies["x"], Done)
    assert not s.client.state.breakers


@pytest.mark.parametrize("patient", [True, False])
def test_what_gives_back_is_taken_while_the_breaker_is_open_and_sent_when_it_lets_it_through(
    patient: bool,
) -> None:
    """A release must be accepted even while the breaker is open.

    It is sent once the breaker allows it, whether or not the caller is still waiting.
    """
    s = Script(breaker=BREAKER)
    s.call("x", Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    s.answer(command, referred(command))
    hold = hold_of(command)
    for _ in range(3):
        s.step(PeerUnreachable(DIRECTORY))
        s.pass_ms(5)
    s.call("y", Do(c.Ref(G)))
    assert s.failed("y") == "BreakerOpen"
    s.sent.clear()
    s.call("z", Do(c.Unref(hold)), timeout_ms=60_000 if patient else 100)
    assert s.none_sent(c.Command)
    s.pass_ms(150)
    assert ("z" in s.replies) is not patient
    s.pass_ms(1_000)
    release = s.body(c.Unref)
    assert release.body == c.Unref(hold)
    s.answer(release, a.Released(G, hold, 4))
    assert isinstance(s.replies["z"], Done if patient else Failed)
    assert not s.client.state.holds


def test_the_wires_word_counts_as_a_failure_and_is_no_proof() -> None:
    """`PeerUnreachable` opens the breaker, but the pending call can still succeed."""
    s = Script(breaker=BREAKER)
    s.call("x", Do(c.Ref(G)))
    for _ in range(3):
        s.step(PeerUnreachable(DIRECTORY))
        s.pass_ms(5)
    s.call("y", Do(c.Ref(G)))
    assert s.failed("y") == "BreakerOpen"
    s.pass_ms(1_000)
    s.open()
    command = s.body(c.Ref)
    s.answer(command, referred(command))
    assert isinstance(s.replies["x"], Done)


def test_what_waits_for_a_peer_that_was_away_is_sent_when_it_is_back() -> None:
    s = Script(breaker=BREAKER)
    s.call("x", Do(c.Ref(G)))
    s.call("ask", Ask(c.Status(CLIENT, "")))
    for _ in range(9):
        s.step(PeerUnreachable(DIRECTORY))
        s.pass_ms(60)
        s.sent.clear()
    s.step(PeerReturned(DIRECTORY))
    s.open()
    s.take(c.Status)
    s.body(c.Ref)
    s.step(PeerUnreachable(DIRECTORY))
    s.sent.clear()
    s.step(PeerReturned(DIRECTORY))
    s.body(c.Ref)


def test_the_next_address_of_a_directory_is_tried_when_one_does_not_answer() -> None:
    s = Script()
    two = (DIRECTORY, Peer("directory/other"))
    s.client = Client(s.client.config.__class__(CLIENT, two, "boot"))
    s.call("x", Do(c.Ref(G)))
    s.pass_ms(1_000)
    assert [target for target, _ in s.sent][:2] == list(two)


def test_retries_of_all_calls_together_stay_within_the_budget() -> None:
    s = Script(batch_max=1, retries_per_s=1, retries_burst=5, breaker=BreakerLimits(failures=10**6))
    for call in range(10):
        s.call(call, Do(c.Ref(G)), timeout_ms=60_000)
    s.open()
    s.pass_ms(10_000)
    refs = [m for _, m in s.sent if isinstance(m, c.Command)]
    assert 10 + 10 <= len(refs) <= 10 + 5 + 10 + 1
    assert s.client.state.counters["retries"] <= 16


@pytest.mark.parametrize(
    ("mode", "reason", "action"),
    [
        (Degradation.ERROR, "BreakerOpen", ""),
        (Degradation.RECOMPUTE, "BreakerOpen", "recompute"),
        (Degradation.REFUSE, "Degraded", "refuse"),
        (Degradation.LOCAL_ONLY, "Degraded", ""),
    ],
)
def test_degradation_is_a_policy(mode: Degradation, reason: str, action: str) -> None:
    s = Script(breaker=BREAKER, degradation=mode)
    s.call("x", Do(c.Ref(G)), timeout_ms=60_000)
    while not s.client.state.counters.get("breakers_opened"):
        s.pass_ms(50)
    s.call("y", GetGroup(G))
    assert (s.failed("y"), s.replies["y"].action) == (reason, action)


def test_recompute_is_advised_where_the_group_moves_and_the_caller_prefers_it() -> None:
    s = Script()
    s.call("x", GetGroup(G, MovePolicy.RECOMPUTE))
    s.open()
    s.refuse(s.body(c.Pin), "Recompute")
    assert (s.failed("x"), s.replies["x"].action) == ("Recompute", "recompute")


def test_routes_are_bounded_and_the_least_recently_used_goes() -> None:
    s = Script(routes_max=2)
    puts = [put_of(name) for name in ("a", "b", "c")]
    for index, put in enumerate(puts):
        s.call(index, Do(c.Pin(put.spec.group)))
        if index == 0:
            s.open()
        command = s.body(c.Pin)
        s.answer(command, pinned(command, put))
    assert list(s.client.state.routes) == [put.spec.group for put in puts[1:]]


@pytest.mark.parametrize("newest", [(1, 9), (2, 1)])
def test_an_older_route_does_not_replace_a_newer_one(newest: tuple[int, int]) -> None:
    """Revisions are compared only within a term."""
    term, revision = newest
    s = Script(batch_max=1)
    for call in (1, 2):
        s.call(call, Do(c.Pin(P)))
    s.open()
    first, second = s.body(c.Pin), s.body(c.Pin)
    newer, older = route_of(PUT, CopyId(0, 9, 0)), route_of(PUT, CopyId(0, 5, 0))
    s.answer(second, a.Pinned(P, newer, hold_of(second), revision), term=term)
    s.answer(first, a.Pinned(P, older, hold_of(first), 5), term=1)
    assert s.client.state.routes[P].route == newer


def test_a_route_that_leads_nowhere_still_says_what_is_too_old_to_be_read_nearby() -> None:
    """The dropped route's revision remains the lower bound for reading a local copy."""
    s = Script()
    s.call("q", GetGroup(P))
    s.tell(s.take(c.Locate).token, a.Located((route_of(PUT, CopyId(0, 9, 0)),), ()), revision=9)
    s.deny(s.take(r.Read), "StaleCopy")
    s.tell(s.take(c.Locate).token, a.Located((), (a.Missing(P, -1, Reason.NONE),)), revision=10)
    assert s.failed("q") == "UnknownGroup"
    assert [
        is_copy_current(s.client.state, P, CopyId(0, revision, 0)) for revision in (8, 9, 10)
    ] == [False, True, True]


class Watched(OrderedDict[Any, Any]):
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


@pytest.mark.parametrize("look", range(5))
def test_who_asks_in_the_middle_of_a_step_what_may_be_read_nearby_does_not_get_less(
    look: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread may call `is_copy_current` during a step, and must never accept an old copy.

    If `interleaving` is 0, the check runs after each change that the step makes. Otherwise the step
    runs before that lookup of the check.
    """
    old, moved = CopyId(0, 5, 0), a.MoveAccepted(P, CopyId(0, 12, 0), 12, False, 12)
    s = Script()
    s.client.state.routes, s.client.state.left = Watched(), Watched()
    s.call("q", Ask(c.Locate(Peer(""), "", (P,))))
    s.tell(s.take(c.Locate).token, a.Located((route_of(PUT, CopyId(0, 9, 0)),), ()), revision=9)
    turn = StepContext(s.client.state, s.client.config, 0)
    steps = [lambda: update_route_cache(turn, c.Move(P, NodeName("n2")), moved, 1)]
    steps.append(lambda: cache_route(turn, route_of(PUT, moved.move), NodeName(""), 1, 13))
    looks = 0

    def watch() -> None:
        nonlocal looks
        looks += 1
        if look == 0:
            monkeypatch.setattr(Watched, "watcher", staticmethod(lambda: None))
            assert not is_copy_current(s.client.state, P, old)
            monkeypatch.setattr(Watched, "watcher", staticmethod(watch))
        elif looks == look:
            monkeypatch.setattr(Watched, "watcher", staticmethod(lambda: None))
            step()

    for step in steps:
        looks = 0
        monkeypatch.setattr(Watched, "watcher", staticmethod(watch))
        if look == 0:
            step()
        else:
            assert not is_copy_current(s.client.state, P, old)


def test_a_copy_of_the_machine_goes_its_own_way() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    other = s.client.copy()
    assert other.state == s.client.state
    s.open()
    assert other.state != s.client.state
    assert not other.state.session.id
