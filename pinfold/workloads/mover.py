"""A worker process that moves groups while clients read them, and aborts some of the moves.

    stdin    {"job": {...}, "nodes": ["n1", "n2"], "stores": ["shared"]}
             once, with a `WorkerOptions`; then {"moves": 2}
    stdout   {"ready": "mover"}    {"moved": 2, "tally": {...}}

The seed selects each group, among those listed, and its target: a node or the shared store. The
workload's progress determines when moves occur.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

from pinfold.core.answers import GroupLine, Listed, MoveAccepted
from pinfold.core.client.calls import Ask, Do
from pinfold.core.commands import CancelMove, ListGroups, Move, Replicate
from pinfold.core.ids import Cause, GroupId, NodeName, Peer, State
from pinfold.workloads.calls import Caller, Outcome
from pinfold.workloads.client import ClientJob
from pinfold.workloads.generator import Draw
from pinfold.workloads.report import Tally
from pinfold.workloads.workers import lines, say

CALL_MS: Final = 3_000
LOOK: Final = 8
"""The number of groups to list, starting at a random ID, when choosing one to move."""

EXPECTED: Final = frozenset(
    {
        "Pinned",
        "Referenced",
        "AlreadyThere",
        "AlreadyEvicting",
        "StaleMove",
        "UnknownNode",
        "StaleEpoch",
    }
)
"""Additional refusals that a move may get from concurrent reads, moves and evictions."""


class Mover:
    """A client that moves or replicates random groups."""

    def __init__(
        self, job: ClientJob, nodes: Sequence[str], stores: Sequence[str], caller: Caller
    ) -> None:
        self.nodes = [NodeName(node) for node in nodes]
        self.places = [*self.nodes, *(NodeName(store) for store in stores)]
        self.caller = caller
        self.draw = Draw(job.seed)
        self.expected = EXPECTED | job.explained
        self.tally = Tally()
        self.problems: list[str] = []

    def move(self) -> None:
        """Move or replicate one random group, if a movable group is found."""
        line = self._find()
        if line is None:
            return
        targets = [place for place in self.places if place != line.node]
        target = targets[self.draw.below(len(targets))]
        kind = self.draw.below(10)
        if kind == 0 and target in self.nodes:
            self._call("replicate", Do(Replicate(line.group, target)))
            return
        deadline_ms = self.draw.between(1, 20) if kind in (1, 2) else 0
        outcome = self._call(
            "move", Do(Move(line.group, target, deadline_ms=deadline_ms, cause=Cause.BALANCE))
        )
        if kind in (3, 4) and isinstance(outcome.value, MoveAccepted) and not outcome.value.done:
            self._call("cancel_move", Do(CancelMove(line.group, outcome.value.move)))

    def _find(self) -> GroupLine | None:
        """Return a random unpinned group that is not in transition, or None if none is found."""
        after = GroupId(self.draw.below(1 << 62).to_bytes(8, "big") + bytes(8))
        outcome = self._call("list", Ask(ListGroups(Peer(""), "", after, LOOK)))
        if not isinstance(outcome.value, Listed):
            return None
        still = [
            line
            for line in outcome.value.groups
            if line.state in (State.LOCAL, State.REMOTE) and not line.pins
        ]
        return still[self.draw.below(len(still))] if still else None

    def _call(self, operation: str, op: Ask | Do) -> Outcome:
        outcome = self.caller.call(op, CALL_MS)
        self.tally.record(operation, outcome.ns)
        if outcome.refusal is not None:
            self.tally.refused(outcome.reason)
            if outcome.reason not in self.expected:
                self.problems.append(f"{operation} was unexpectedly refused: {outcome.refusal}")
        return outcome


def main() -> int:
    """Move groups on request until stdin closes."""
    said = lines()
    told = next(said)
    job = ClientJob(**told["job"])
    with job.caller() as caller:
        mover = Mover(job, told["nodes"], told["stores"], caller)
        say({"ready": job.name})
        for line in said:
            for _ in range(line["moves"]):
                mover.move()
            caller.write_down()
            say(
                {
                    "moved": line["moves"],
                    "tally": mover.tally.to_plain(),
                    "problems": mover.problems,
                }
            )
            mover.tally, mover.problems = Tally(), []
    return 0


if __name__ == "__main__":
    sys.exit(main())
