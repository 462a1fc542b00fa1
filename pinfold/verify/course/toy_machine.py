"""The course's toy state machine: a shelf with one place, and a world that model-checks it.

The place is EMPTY, being filled by one writer (WRITING), or readable by all (FULL). `Shelf` only
decides these transitions, as `core/directory` does for groups. `ShelfWorld` is the input of
`checker.search.explore`: two clients that each write, end and clear, one delayed duplicate request,
and one power failure during a commit. `docs/learn/1_machine.md` explains each part.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

from attrs import define

from pinfold.core.driver import Driver
from pinfold.core.driver import Outcome as Commit
from pinfold.core.effects import Ready, Reply
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import Peer
from pinfold.verify.checker.search import NOTHING, Label


class Place(IntEnum):
    EMPTY = 0
    WRITING = 1
    FULL = 2


@define(frozen=True)
class Record:
    place: Place = Place.EMPTY
    writer: str = ""


@define(frozen=True)
class Ask:
    """A client's request. `who` is the client, and `what` is "write", "end" or "clear"."""

    who: Peer
    what: str


class Shelf:
    """The state machine: it maps a record and a request to a new record and a list of effects."""

    def __init__(self, record: Record) -> None:
        self.record = record

    def step(self, event: Ask, now: int) -> Ready:
        record = self.record
        who = event.who
        if event.what == "write" and record.place is Place.EMPTY:
            after = Record(Place.WRITING, who)
        elif event.what == "end" and record.place is Place.WRITING and record.writer == who:
            after = Record(Place.FULL)
        elif event.what == "clear" and record.place is Place.FULL:
            after = Record()
        else:
            return Ready(reply=(Reply(who, "no"),))
        self.record = after
        return Ready(persist=(("shelf", "place", after),), reply=(Reply(who, "yes"),))


SCRIPT: Final = ("write", "end", "clear")
"""The requests that each client sends, in order. A client retries a request that gets `no`."""

LATE: Final = ("end",)
"""The requests of which a duplicate may arrive long after the original was answered.

`write` is not listed, because this state machine cannot tolerate a duplicate `write`. Lesson 5
explains the fix.
"""


class _PowerFailure(Exception):
    """A crash during a commit, which stores none of the commit's writes."""


@define
class _FakePorts:
    """A fake metadata store and transport for one process. It records the replies that are sent."""

    record: Record
    cut: bool
    replies: tuple[str, ...] = ()

    def commit(self, writes: Any) -> Commit:
        if self.cut:
            raise _PowerFailure
        ((_, _, self.record),) = writes
        return Commit.DONE

    def load(self) -> dict[str, dict[Any, Any]]:
        return {"shelf": {"place": self.record}}

    def send(self, target: str, message: Any) -> None:
        self.replies += (message,)


@define(frozen=True)
class ShelfState:
    """One state of `ShelfWorld`.

    `done` is each client's position in its script. `late` and `cuts` are the remaining budgets of
    duplicate requests and power failures.
    """

    record: Record = Record()
    done: tuple[int, ...] = (0, 0)
    late: int = 1
    cuts: int = 1


class ShelfWorld:
    """A world of two clients and one shelf, which implements `Explorable` for the model checker."""

    clients = (Peer("a"), Peer("b"))
    trying: Label = NOTHING

    def initial(self) -> ShelfState:
        return ShelfState()

    def successors(self, state: ShelfState) -> list[tuple[ShelfState, bool, Label]]:
        steps: list[tuple[ShelfState, bool, Label]] = []
        for index, client in enumerate(self.clients):
            done = state.done[index]
            for request in SCRIPT[done : done + 1]:
                steps.append(
                    (
                        self._apply_request(state, index, Ask(client, request)),
                        False,
                        ((f"{client} asks: {request}",), ()),
                    )
                )
                if state.cuts:
                    cut = evolve(
                        self._apply_request(state, index, Ask(client, request), power_fails=True),
                        cuts=state.cuts - 1,
                    )
                    steps.append(
                        (
                            cut,
                            True,
                            ((f"{client} asks: {request}, and the power fails in the commit",), ()),
                        )
                    )
            for request in LATE:
                if state.late and request in SCRIPT[:done]:
                    record, _ = self.handle(state.record, Ask(client, request))
                    after = evolve(state, record=record, late=state.late - 1)
                    steps.append((after, True, ((f"{client}'s old `{request}` comes again",), ())))
        return steps

    def _apply_request(
        self, state: ShelfState, index: int, request: Ask, power_fails: bool = False
    ) -> ShelfState:
        """Return the state after a request. The client advances only if it receives `yes`."""
        record, replies = self.handle(state.record, request, power_fails)
        done = list(state.done)
        done[index] += "yes" in replies
        return evolve(state, record=record, done=tuple(done))

    def check(self, state: ShelfState) -> None:
        """Check that an accepted writer keeps the shelf until its `end`, which alone fills it."""
        for client, done in zip(self.clients, state.done, strict=True):
            if done == 1 and state.record != Record(Place.WRITING, client):
                actual = f"{state.record.place.name} {state.record.writer}".strip()
                raise InvariantViolation(
                    "COPY-1", f"{client} is still writing, but the shelf is {actual}"
                )
        if state.record.place is Place.FULL and SCRIPT.index("clear") not in state.done:
            raise InvariantViolation("COPY-1", "the shelf is FULL, but no client has filled it")

    def why_not_quiescent(self, state: ShelfState) -> str:
        return "the shelf waits for a writer" if state.record.place is Place.WRITING else ""

    def shown(self, state: ShelfState) -> tuple[int, ...]:
        """Return the state as a tuple of integers, for counterexamples."""
        return (int(state.record.place), *state.done, state.late, state.cuts)

    def told(self, label: Label) -> str:
        """Format a step's label as text."""
        return str(label[0][0])

    def handle(
        self, record: Record, request: Ask, power_fails: bool = False
    ) -> tuple[Record, tuple[str, ...]]:
        """Handle one request in a new process, and return the stored record and the replies."""
        ports = _FakePorts(record, power_fails)
        driver = Driver(Shelf(record), store=ports, wire=ports)
        try:
            driver.handle(request, 0)
            driver.flush()
        except _PowerFailure:
            pass
        return ports.record, ports.replies
