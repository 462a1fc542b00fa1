"""The driver as the real directory uses it: with several steps in one flush, and all outputs.

This is a machine for `check_machine`. Its state lists the kind of each buffered step, and its
invariants flush those steps through a real driver.
"""

from __future__ import annotations

from typing import Any, Final

from pinfold.core.driver import Driver, Outcome
from pinfold.core.effects import Ready, Reply, Send
from pinfold.core.ids import Peer
from pinfold.verify.course.toy_machine import Record, Shelf

ACCEPTED: Final = "a request changes two records"
REFUSED: Final = "a request is refused"
SILENT: Final = "a timer changes two records, and sends nothing"
STEPS_MAX: Final = 3
CLIENT: Final = Peer("a")
Batch = tuple[str, ...]

initial: Final[Batch] = ()


def successors(batch: Batch) -> list[tuple[str, Batch]]:
    kinds = (ACCEPTED, REFUSED, SILENT) if len(batch) < STEPS_MAX else ()
    return [(kind, (*batch, kind)) for kind in kinds]


def _make_step(number: Any, kind: str) -> Ready:
    """Return a step whose records and outputs are all its number."""
    writes = () if kind == REFUSED else (("shelf", "place", number), ("shelf", "writer", number))
    if kind == SILENT:
        return Ready(persist=writes)
    return Ready(
        persist=writes,
        send=(Send(CLIENT, number),),
        transfer=(number,),
        reply=(Reply(CLIENT, number),),
    )


class _Flush:
    """Flushes a batch, and records what its driver does."""

    def __init__(self, batch: Batch) -> None:
        self.steps = [_make_step(number, kind) for number, kind in enumerate(batch)]
        self.stored: list[Any] = []
        self.outputs: list[int] = []
        self.has_early_output = False
        self.has_torn_step = False
        ports: Any = self
        driver = Driver(Shelf(Record()), store=ports, wire=ports, bytework=ports)
        for step in self.steps:
            driver.hold(step)
        driver.flush()

    def list_writes(self, step_count: int) -> list[Any]:
        return [write for step in self.steps[:step_count] for write in step.persist]

    def commit(self, writes: Any) -> Outcome:
        self.stored += writes
        self.has_torn_step |= self.stored not in map(self.list_writes, range(STEPS_MAX + 1))
        return Outcome.DONE

    def submit(self, number: int) -> None:
        self.outputs.append(number)
        # Even a refusal depends on the steps before it.
        self.has_early_output |= len(self.stored) < len(self.list_writes(number + 1))

    def send(self, target: str, number: int) -> None:
        self.submit(number)


def outputs_wait_for_all_earlier_writes(batch: Batch) -> bool:
    return not _Flush(batch).has_early_output


def steps_are_committed_whole_and_in_order(batch: Batch) -> bool:
    flush = _Flush(batch)
    return not flush.has_torn_step and flush.stored == flush.list_writes(len(batch))


def outputs_leave_once_and_in_order(batch: Batch) -> bool:
    flush = _Flush(batch)
    expected = []
    for number, step in enumerate(flush.steps):
        expected += [number] * (len(step.send) + len(step.transfer) + len(step.reply))
    return flush.outputs == expected


invariants: Final = [
    outputs_wait_for_all_earlier_writes,
    steps_are_committed_whole_and_in_order,
    outputs_leave_once_and_in_order,
]
