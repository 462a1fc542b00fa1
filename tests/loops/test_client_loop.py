"""Tests of the client loop: what callers and peers can do between two iterations.

Each test runs the iterations itself, on a virtual clock.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import pytest

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client.calls import CloseSessionOp, Do, GetGroup
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.events import PeerUnreachable
from pinfold.core.ids import HoldId, Peer, SessionId
from pinfold.loops.client import CallFailed, ClientLoop, ConnectionEnded
from pinfold.transport.base import Problem
from tests.support.client_harness import DIRECTORY, config_of, put_of
from tests.support.fake_cluster import FakeCluster

PUT = put_of("p")
GROUP = PUT.spec.group


class World:
    """A client loop with a fake transport and clock, connected to a fake cluster with one group.

    A poll advances the virtual clock instead of blocking.
    """

    def __init__(self, **config: Any) -> None:
        self.now = 1_000
        self.cluster = FakeCluster()
        self.away: list[PeerUnreachable] = []
        self.problems: list[Problem] = []
        self.silent = False
        self.woken = 0
        self.on_answer: Callable[[Any], None] = lambda _: None
        self.on_poll: Callable[[int], None] = lambda _: None
        self.speaker = DIRECTORY
        self._answers: list[Any] = []
        self.loop = ClientLoop(config_of(**config), lambda: self.now)
        self.loop.attach_wire(self)
        self.finish(self.loop.submit(PUT))

    def finish(self, future: Future[Any]) -> Any:
        """Run the loop until `future` is done, and return its result."""
        while not future.done():
            assert self.now < 600_000
            self.loop.run_once()
        return future.result()

    def send(self, target: str, message: Any) -> None:
        if not self.silent:
            self._answers += self.cluster.receive(target, message)  # type: ignore[arg-type]

    def poll(self, timeout_ms: int) -> list[tuple[Any, Any]]:
        self.on_poll(timeout_ms)
        answers, self._answers = self._answers, []
        for answer in answers:
            self.on_answer(answer)
        self.now += 0 if answers else timeout_ms
        return [(self.speaker, answer) for answer in answers]

    def unreachable(self) -> list[PeerUnreachable]:
        away, self.away = self.away, []
        return away

    def take_problems(self) -> list[Problem]:
        return self.problems

    def wake(self) -> None:
        self.woken += 1

    def close(self) -> None:
        pass


def test_an_answer_that_comes_just_as_its_caller_gives_up_is_given_back() -> None:
    world = World()
    future = world.loop.submit(Do(c.Pin(GROUP)))
    world.on_answer = lambda answer: (
        future.cancel() if isinstance(getattr(answer, "answer", None), a.Pinned) else None
    )
    while not future.cancelled():
        world.loop.run_once()
    assert len(world.cluster.holds) == 1
    for _ in range(3):
        world.loop.run_once()
    assert not world.cluster.holds


def test_a_new_client_hears_at_once_that_its_directory_is_of_another_version_and_an_old_one_waits() -> (
    None
):
    """A client that has connected before keeps waiting, because a node may still serve its call."""
    world = World()
    world.silent = True
    world.problems = [Problem(DIRECTORY, "WrongVersion", "they need the same pinfold")]
    known = world.loop.submit(Do(c.Ref(GROUP)))
    world.loop.run_once()
    assert not known.done()  # a node may still serve this call
    world.loop = ClientLoop(config_of(), lambda: world.now)
    world.loop.attach_wire(world)
    new = world.loop.submit(Do(c.Ref(GROUP)))
    world.loop.run_once()
    with pytest.raises(CallFailed, match=r"^Unreachable; they need the same pinfold"):
        new.result(0)


def test_a_cancelled_call_is_over_when_the_loop_has_let_go() -> None:
    world = World()
    world.silent = True
    future = world.loop.submit(PUT)
    world.loop.run_once()
    assert future.cancel()
    assert not future.done()
    world.loop.run_once()
    assert future.cancelled()
    assert not future.cancel()


def test_a_caller_that_gives_up_ends_its_call() -> None:
    world = World()
    world.silent = True
    future = world.loop.submit(Do(c.Ref(GROUP)))
    world.loop.run_once()
    assert len(world.loop.machine.state.calls) == 1
    world.loop.abandon_call(future)
    world.loop.run_once()
    assert not world.loop.machine.state.calls


@pytest.mark.parametrize("closing", [False, True])
@pytest.mark.parametrize("body", [c.Pin(GROUP), c.Batch((c.Pin(GROUP), c.Ref(GROUP)))])
def test_what_an_unwanted_answer_has_brought_is_given_back_also_on_the_way_out(
    body: Any, closing: bool
) -> None:
    world = World()
    future = world.loop.submit(Do(body))
    world.finish(future)
    if closing:
        world.loop.stop(end_session=False, timeout_ms=60_000)
    world.loop.abandon_call(future)
    while world.loop.run_once() is None and world.cluster.holds:
        pass
    assert not world.cluster.holds


def test_nobody_is_told_of_what_cannot_be_given_back_any_more() -> None:
    """Closing the session releases the hold instead."""
    world = World()
    pinned = world.finish(world.loop.submit(Do(c.Pin(GROUP))))
    world.loop.shut_down()
    world.loop.release_holds(pinned)


def test_only_the_directory_can_speak_for_the_directory() -> None:
    """Otherwise a node could forge the metadata that the client verifies data against."""
    world = World()
    world.speaker = Peer("node/n1")
    future = world.loop.submit(Do(c.Pin(GROUP)))
    for _ in range(3):
        world.loop.run_once()
    assert not future.done()
    world.speaker = DIRECTORY
    assert isinstance(world.finish(future).value, a.Pinned)


def test_whatever_a_caller_does_is_due_and_wakes_a_loop_that_waits() -> None:
    world = World()
    world.woken, world.silent = 0, True
    future = world.loop.submit(Do(c.Ref(GROUP)))
    assert (world.woken, world.loop.next_wakeup_ms) == (0, 0), (
        "an awake loop checks its inbox before it waits"
    )
    world.on_poll = lambda _: world.loop.submit(Do(c.Ref(GROUP))) and None
    world.loop.run_once()
    assert world.woken == 1
    future.cancel()
    assert world.woken == 2
    world.loop.stop(end_session=False, timeout_ms=60_000)
    assert world.woken == 3


def test_a_silent_cluster_costs_a_call_its_deadline_and_not_a_moment_more() -> None:
    world = World()
    world.silent, begun = True, world.now
    with pytest.raises(CallFailed, match="DeadlineReached"):
        world.finish(world.loop.submit(Do(c.Ref(GROUP)), 700))
    assert world.now == begun + 700


def test_whoever_waits_when_the_loop_ends_cannot_know_what_has_happened() -> None:
    world = World()
    future = world.loop.submit(Do(c.Ref(GROUP)))
    world.loop.shut_down()
    with pytest.raises(ConnectionEnded) as caught:
        future.result(0)
    assert not caught.value.definite
    with pytest.raises(ConnectionEnded, match="is closed"):
        world.loop.submit(CloseSessionOp(), closing=True)


def test_a_loop_that_is_to_end_takes_no_calls() -> None:
    world = World()
    world.loop.stop(end_session=False, timeout_ms=60_000)
    with pytest.raises(ConnectionEnded, match="is closed"):
        world.loop.submit(Do(c.Ref(GROUP)))


def test_calls_that_wait_are_bounded_and_what_gives_back_has_room() -> None:
    world = World(calls_max=2)
    futures = [world.loop.submit(Do(c.Ref(GROUP))) for _ in range(3)]
    back = [
        world.loop.submit(op) for op in (Do(c.Unpin(HoldId(SessionId(1), 99, 0))), CloseSessionOp())
    ]
    with pytest.raises(CallFailed, match="Overloaded") as caught:
        futures[2].result(0)
    assert (caught.value.definite, caught.value.refusal.check) == (True, "calls_max")
    assert not any(future.done() for future in (*futures[:2], *back))


def test_a_loop_ends_when_what_it_took_is_given_back_though_the_directory_is_away_for_a_while() -> (
    None
):
    world = World(breaker=BreakerLimits(failures=1, pause_ms=3_000))

    def directory_leaves(answer: Any) -> None:
        if isinstance(getattr(answer, "answer", None), a.Pinned):
            world.away = [PeerUnreachable(DIRECTORY)]
            future.cancel()

    world.on_answer = directory_leaves
    future = world.loop.submit(GetGroup(GROUP, keep_pin=True))
    while not future.done():
        world.loop.run_once()
    assert world.loop.machine.state.counters["breakers_opened"] == 1
    assert len(world.cluster.holds) == 1
    world.loop.stop(end_session=False, timeout_ms=60_000)
    while world.loop.run_once() is None:
        pass
    assert not world.cluster.holds
