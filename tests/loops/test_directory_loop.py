"""Tests of the directory loop: timers without input, failed commits and new terms.

Each test runs the iterations itself, on a virtual clock.
"""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.backends.base import StoreFenced
from pinfold.backends.metadata.memory import Fault, MemoryStore
from pinfold.core import commands, reports
from pinfold.core.directory.state import RECORD_TYPES, Hold
from pinfold.core.driver import Driver
from pinfold.core.effects import HOLDS, Ready
from pinfold.core.ids import (
    NO_COPY,
    GroupId,
    HoldId,
    HoldKind,
    Key,
    Layout,
    NodeName,
    Peer,
    SessionId,
    group_id,
)
from pinfold.loops.directory import RESTART_PAUSE_MS, DirectoryLoop, ShardIdentity
from pinfold.loops.logs import make_log
from pinfold.settings.sources import load
from pinfold.transport.base import Counters, Problem

A, NODE = Peer("client/a"), Peer("tcp://127.0.0.1:9")
OPENING = A, commands.OpenSession(A, "t")
KEY = Key("t", "m", "1", Layout(), "hello", 1)
CREATE = (
    A,
    commands.Command(
        A, SessionId(1), 1, 1, commands.Create(commands.Spec(group_id(KEY), KEY, (4,)))
    ),
)


class World:
    """A directory loop with a fake host, transport and store.

    A poll without a message advances the clock by its full timeout.
    """

    stop_reason, fds, ready_fds = "", (), ()

    def __init__(self, **settings: str) -> None:
        self.now = 1_000
        self.arrived: list[tuple[Peer, Any]] = []
        self.sent: list[Any] = []
        self.pauses: list[int] = []
        self.problems: list[Problem] = []
        self.counters = Counters()
        self.store = MemoryStore(RECORD_TYPES, store_id="s")
        config = load(
            {f"directory.{name}": value for name, value in settings.items()}
        ).settings.directory_config()
        log, host = make_log("directory", level="error"), self
        self.loop = DirectoryLoop(
            config, host, self, self.open_again, log, identity=ShardIdentity(cluster="c1")
        )  # type: ignore[arg-type]
        self.loop.start(self.store)

    def open_again(self) -> MemoryStore:
        assert self.store._closed
        self.store.reopen()
        return self.store

    def turn(self, *arrived: tuple[Peer, Any]) -> None:
        """Deliver the given `(source, message)` pairs, and run one loop iteration."""
        self.arrived += arrived
        assert self.loop.run_once() is None

    def status(self) -> Any:
        self.turn((A, commands.Status(A, "s")))
        return self.sent[-1].answer

    def clock_us(self) -> int:
        return self.now * 1_000

    def pause(self, ms: int) -> None:
        self.pauses.append(ms)

    def on_readable(self, ready: Any) -> None:
        pass

    def poll(self, timeout_ms: int, fds: Any) -> list[tuple[Peer, Any]]:
        arrived, self.arrived = self.arrived, []
        self.now += 0 if arrived else timeout_ms
        return arrived

    def send(self, target: str, message: Any) -> None:
        self.sent.append(message)

    def unreachable(self) -> list[Any]:
        return []

    def take_problems(self) -> list[Problem]:
        problems, self.problems = self.problems, []
        return problems


def test_a_lease_ends_in_time_though_nothing_arrives() -> None:
    world = World(node_lease="2700ms")
    world.turn((NODE, reports.Register(NodeName("n"), "boot", NODE, 8, cluster="c1")))
    nodes, begun, instants = world.loop.machine.state.nodes, world.now, list[int]()
    for _ in range(20):
        world.turn()
        instants += [] if nodes[NodeName("n")].alive else [world.now]
    assert instants[0] == begun + 2_700


def test_a_turn_steps_for_a_bounded_time_however_much_each_input_takes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World()
    step = world.loop.machine.step

    def slow(event: Any, now: int) -> Ready:
        world.now += 40
        return step(event, now)

    monkeypatch.setattr(world.loop.machine, "step", slow)
    world.turn(*[(A, commands.Locate(A, str(number), ())) for number in range(10)])
    assert len(world.sent) == 3
    while world.loop.next_wakeup_ms == 0:
        world.turn()
    assert [message.token for message in world.sent] == [str(number) for number in range(10)]


def test_terms_that_end_follow_each_other_with_pauses_that_grow() -> None:
    world = World()
    world.store.inject(*[Fault.UNKNOWN_LOST] * 3)
    world.turn(OPENING)
    assert world.pauses == [RESTART_PAUSE_MS, 2 * RESTART_PAUSE_MS, 4 * RESTART_PAUSE_MS]
    world.turn(OPENING)
    assert world.status().sessions == 1


def test_a_directory_whose_disk_was_full_looks_who_has_the_store_before_it_goes_on() -> None:
    world = World()
    world.store.inject(*[Fault.REFUSED] * Driver.COMMIT_TRIES)
    world.turn(OPENING)
    world.store.rival().fence(9)
    with pytest.raises(StoreFenced):
        world.loop.run_once()


def test_a_commit_of_unknown_end_on_the_way_back_from_a_full_disk_ends_that_term_too() -> None:
    """The commit with the unknown outcome is the one that starts a new term after a full disk."""
    world = World()
    world.store.inject(*[Fault.REFUSED] * Driver.COMMIT_TRIES, Fault.UNKNOWN_LOST)
    world.problems = [Problem(A, "BadBytes", "no message")]
    world.turn(OPENING)
    world.turn()
    world.turn(OPENING)
    counted = dict(world.status().counters)
    assert [
        counted[f"process.{name}"]
        for name in ("commits_not_done", "terms_ended", "problem_BadBytes")
    ] == [1, 1, 1]


def test_a_hold_that_was_not_committed_is_not_told_of() -> None:
    world = World()
    world.turn(OPENING)
    hold = Hold(HoldId(1, 1, 0), HoldKind.REF, GroupId(b"g" * 16), NO_COPY, "")
    world.loop.stats.observe_step(None, Ready(((HOLDS, hold.id, hold),)), 0)
    refused = [Fault.REFUSED] * Driver.COMMIT_TRIES
    world.store.inject(*refused * 2)
    world.turn((A, commands.OpenSession(A, "other")))
    assert (world.status().holders, world.loop.has_term) == ((), False)


def test_a_directory_that_could_not_write_its_new_term_takes_no_change_after_it_has_answered_a_query() -> (
    None
):
    """A Create probes the full store, and both its commit and the next term's commit fail.

    Answering a query in between must not make the directory accept changes again.
    """
    world = World()
    world.turn(OPENING)
    refused = [Fault.REFUSED] * Driver.COMMIT_TRIES
    world.store.inject(*refused)
    world.turn(CREATE)
    world.turn()
    world.now += 60_000
    world.store.inject(*refused * 2)
    world.turn(CREATE)
    assert "refused" in world.status().trouble
    world.turn((A, commands.OpenSession(A, "other")))
    assert world.sent[-1].answer.refusal.reason == "NotStored"
