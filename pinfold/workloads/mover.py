"""A child process that moves groups while clients read them, and aborts some of the moves.

    stdin    {"job": {...}, "nodes": ["n1", "n2"], "stores": ["shared"]}
             once, with a `WorkerOptions`; then {"moves": 2}
    stdout   {"ready": "mover"}    {"moved": 2, "tally": {...}}

A seeded random generator chooses each group and its target: a node or the shared store. The parent
process requests one move per finished client request.

Of the moves, 20% have a deadline of milliseconds, 20% are cancelled immediately, and 10% create a
replica instead.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

from pinfold.core.answers import GroupLine, Listed, MoveAccepted
from pinfold.core.client.calls import Ask, Do
from pinfold.core.commands import CancelMove, ListGroups, Move, Replicate
from pinfold.core.ids import Cause, GroupId, NodeName, Peer, State
from pinfold.workloads.calls import Caller, CallResult
from pinfold.workloads.client import ReplayingClient, WorkerOptions
from pinfold.workloads.traces.generator import RandomStream
from pinfold.workloads.workers import read_parent_messages, send_to_parent

CALL_MS: Final = 3_000
CANDIDATES_PER_MOVE: Final = 8
"""The number of groups to list, starting at a random ID, when choosing one to move."""

EXPECTED_MOVE_REFUSALS: Final = frozenset(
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


class MoverAction(Enum):
    REPLICATE = auto()
    """A move instead, if the target is a shared store."""
    MOVE_WITH_SHORT_DEADLINE = auto()
    MOVE_AND_CANCEL = auto()
    MOVE = auto()


ACTION_WEIGHTS: Final = {
    MoverAction.REPLICATE: 1,
    MoverAction.MOVE_WITH_SHORT_DEADLINE: 2,
    MoverAction.MOVE_AND_CANCEL: 2,
    MoverAction.MOVE: 5,
}
_WEIGHTED_ACTIONS: Final = [
    action for action, weight in ACTION_WEIGHTS.items() for _ in range(weight)
]


class Mover(ReplayingClient):
    """A client that moves or replicates random groups."""

    def __init__(
        self, options: WorkerOptions, nodes: Sequence[str], stores: Sequence[str], caller: Caller
    ) -> None:
        super().__init__(options, (), caller)
        self.nodes = [NodeName(node) for node in nodes]
        self.locations = [*self.nodes, *(NodeName(store) for store in stores)]
        self.rng = RandomStream(options.seed)
        self.expected |= EXPECTED_MOVE_REFUSALS

    def move_random_group(self) -> None:
        """Move or replicate one random group, if a movable group is found."""
        line = self._find_movable_group()
        if line is None:
            return
        targets = [location for location in self.locations if location != line.node]
        target = self.rng.choose(targets)
        action = self.rng.choose(_WEIGHTED_ACTIONS)
        if action is MoverAction.REPLICATE and target in self.nodes:
            self._call("replicate", Do(Replicate(line.group, target)))
            return
        has_deadline = action is MoverAction.MOVE_WITH_SHORT_DEADLINE
        deadline_ms = self.rng.random_between(1, 20) if has_deadline else 0
        outcome = self._call(
            "move", Do(Move(line.group, target, deadline_ms=deadline_ms, cause=Cause.BALANCE))
        )
        if action is MoverAction.MOVE_AND_CANCEL:
            if isinstance(outcome.value, MoveAccepted) and not outcome.value.done:
                self._call("cancel_move", Do(CancelMove(line.group, outcome.value.move)))

    def _find_movable_group(self) -> GroupLine | None:
        """Return a random unpinned group that is not in transition, or None if none is found."""
        after = GroupId(self.rng.random_below(1 << 62).to_bytes(8, "big") + bytes(8))
        outcome = self._call("list", Ask(ListGroups(Peer(""), "", after, CANDIDATES_PER_MOVE)))
        if not isinstance(outcome.value, Listed):
            return None
        movable = [
            line
            for line in outcome.value.groups
            if line.state in (State.LOCAL, State.REMOTE) and not line.pins
        ]
        return self.rng.choose(movable) if movable else None

    def _call(self, operation: str, op: Ask | Do) -> CallResult:
        return self._call_and_record(operation, op, CALL_MS)


def main() -> int:
    """Move groups on request until stdin closes."""
    messages = read_parent_messages()
    setup = next(messages)
    options = WorkerOptions(**setup["job"])
    with options.make_caller() as caller:
        mover = Mover(options, setup["nodes"], setup["stores"], caller)
        send_to_parent({"ready": options.name})
        for message in messages:
            for _ in range(message["moves"]):
                mover.move_random_group()
            send_to_parent({"moved": message["moves"]} | mover.take_statistics())
    return 0


if __name__ == "__main__":
    sys.exit(main())
