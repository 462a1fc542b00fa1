"""The smallest machine of the course: a shelf with one place, its driver, and every order of events
around it.

A place is EMPTY, is being filled by one writer (WRITING), or can be read by all (FULL). `Shelf`
decides that and does nothing else, as `core/directory` does for groups. `ShelfWorld` is what
`explorer.search.explore` takes: two clients who each write, end and clear, an ask that comes again
long after its answer, and a power cut in a commit. `docs/learn/1_machine.md` builds it up.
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
    who: Peer
    what: str


class Shelf:
    """The machine: a record and an ask in, a record and what to do about it out."""

    def __init__(self, record: Record) -> None:
        self.record = record

    def step(self, event: Ask, now: int) -> Ready:
        record, who = self.record, event.who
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


# ---- every order of events around it

SCRIPT: Final = ("write", "end", "clear")
"""What each client asks for, one after the other; a `no` is asked again."""

LATE: Final = ("end",)
"""What may come again long after its answer. This machine would not survive an old `write`: lesson
5 says what that takes.
"""


class _PowerCut(Exception):
    """The process dies in a commit: nothing of it is stored."""


@define
class _Disk:
    """The ports of one process: its store, and the wire on which answers leave."""

    record: Record
    cut: bool
    said: tuple[str, ...] = ()

    def commit(self, writes: Any) -> Commit:
        if self.cut:
            raise _PowerCut
        ((_, _, self.record),) = writes
        return Commit.DONE

    def load(self) -> dict[str, dict[Any, Any]]:
        return {"shelf": {"place": self.record}}

    def send(self, target: str, message: Any) -> None:
        self.said += (message,)


@define(frozen=True)
class Now:
    """`done`: how far each client has come in its script.

    `late`, `cuts`: how many late asks and power cuts may still come.
    """

    record: Record = Record()
    done: tuple[int, ...] = (0, 0)
    late: int = 1
    cuts: int = 1


class ShelfWorld:
    """What the explorer asks of a world."""

    clients = (Peer("a"), Peer("b"))
    trying: Label = NOTHING

    def initial(self) -> Now:
        return Now()

    def successors(self, state: Now) -> list[tuple[Now, bool, Label]]:
        found: list[tuple[Now, bool, Label]] = []
        for at, who in enumerate(self.clients):
            done = state.done[at]
            for what in SCRIPT[done : done + 1]:
                found.append(
                    (self._asked(state, at, Ask(who, what)), False, ((f"{who} asks: {what}",), ()))
                )
                if state.cuts:
                    cut = evolve(
                        self._asked(state, at, Ask(who, what), cut=True), cuts=state.cuts - 1
                    )
                    found.append(
                        (
                            cut,
                            True,
                            ((f"{who} asks: {what}, and the power fails in the commit",), ()),
                        )
                    )
            for what in LATE:
                if state.late and what in SCRIPT[:done]:
                    record, _ = _run(state.record, Ask(who, what))
                    after = evolve(state, record=record, late=state.late - 1)
                    found.append((after, True, ((f"{who}'s old `{what}` comes again",), ())))
        return found

    def _asked(self, state: Now, at: int, ask: Ask, cut: bool = False) -> Now:
        """The client goes on when it has heard `yes`."""
        record, said = _run(state.record, ask, cut)
        done = list(state.done)
        done[at] += "yes" in said
        return evolve(state, record=record, done=tuple(done))

    def check(self, state: Now) -> None:
        """Whoever has been told to write is the writer until it has ended."""
        for who, done in zip(self.clients, state.done, strict=True):
            if done == 1 and state.record != Record(Place.WRITING, who):
                there = f"{state.record.place.name} {state.record.writer}".strip()
                raise InvariantViolation(
                    "COPY-1", f"{who} is still writing, and the shelf says {there}"
                )

    def why_not_quiescent(self, state: Now) -> str:
        return "the shelf waits for a writer" if state.record.place is Place.WRITING else ""

    def shown(self, state: Now) -> tuple[int, ...]:
        return (int(state.record.place), *state.done, state.late, state.cuts)

    def told(self, label: Label) -> str:
        return str(label[0][0])


def _run(record: Record, ask: Ask, cut: bool = False) -> tuple[Record, tuple[str, ...]]:
    """One process takes one ask: what is stored after it, and what was said."""
    disk = _Disk(record, cut)
    driver = Driver(Shelf(record), store=disk, wire=disk)
    try:
        driver.handle(ask, 0)
        driver.flush()
    except _PowerCut:
        pass
    return disk.record, disk.said
