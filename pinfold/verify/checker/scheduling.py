"""The schedule of a world with `ordered = true`, which gives up reorderings for longer scripts.

See "Ordered worlds" in specs/explorer.md.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from itertools import groupby
from typing import Final

from pinfold.verify.checker.pool import cached_method
from pinfold.verify.checker.step_cache import Description
from pinfold.verify.checker.successors import Successor

LOOKAHEAD_STEPS_MAX: Final = 200


class StepKind(Enum):
    FAULT = auto()
    IN_FLIGHT = auto()
    """A delivery, the end of storage I/O or a commit, a tick, or a dead node's lease expiry."""
    HOUSEKEEPING = auto()
    RETURN = auto()
    """A node's restart or report, with which it returns to the cluster."""
    TIMEOUT = auto()
    LOSS = auto()
    """The directory's decision that an absent copy is gone."""
    CALL = auto()
    OTHER = auto()
    """Any other step, such as a scripted client's instruction. It can occur at any point."""


WORDS: Final = {
    StepKind.IN_FLIGHT: (
        *("deliver", "undeliverable", "receives", "work", "commit"),
        *("lease over", "tick"),
    ),
    StepKind.HOUSEKEEPING: ("background", "grace over", "repair", "scan", "session over"),
    StepKind.RETURN: ("restart", "register", "heartbeat", "inventory"),
    StepKind.LOSS: ("absent too long",),
    StepKind.CALL: ("call",),
    StepKind.TIMEOUT: (
        *("times out", "again", "gives up"),
        *("deadline", "wait over", "ask again", "release again", "backoff over"),
    ),
}
KIND_OF_WORD: Final = {word: kind for kind, words in WORDS.items() for word in words}


def _get_description(step: Successor) -> Description:
    _, _, (description, _) = step
    return description


def _classify_step(step: Successor) -> StepKind:
    _, is_fault, (description, _) = step
    kinds = (KIND_OF_WORD[word] for word in description[:3] if word in KIND_OF_WORD)
    return StepKind.FAULT if is_fault else next(kinds, StepKind.OTHER)


class OrderedSchedule:
    """A filter that keeps a state's faults, and its other steps of the highest priority."""

    def __init__(self, list_all_steps: Callable[[int], list[Successor]], fault_first: bool) -> None:
        self._list_all_steps = list_all_steps
        self._fault_first = fault_first

    def successors(self, state: int) -> list[Successor]:
        steps = self._group_steps(state)
        if self._fault_first and steps[StepKind.FAULT]:
            # Quiescence must be reachable without faults, so this step does not count as one.
            after, _, label = steps[StepKind.FAULT][0]
            return [(after, False, label)]
        scheduled = (
            steps[StepKind.IN_FLIGHT][:1]
            or self._find_first_useful(state, steps[StepKind.HOUSEKEEPING])
            or self._find_reports(state, steps[StepKind.RETURN])
            + steps[StepKind.LOSS][:1]
            + steps[StepKind.CALL]
            or steps[StepKind.TIMEOUT]
        )
        return scheduled + steps[StepKind.OTHER] + steps[StepKind.FAULT]

    @cached_method
    def _group_steps(self, state: int) -> dict[StepKind, list[Successor]]:
        groups: dict[StepKind, list[Successor]] = {kind: [] for kind in StepKind}
        # Ticks come last, because each may retry a transfer from a node that has died.
        for step in sorted(
            self._list_all_steps(state), key=lambda step: _get_description(step) == ("tick",)
        ):
            groups[_classify_step(step)].append(step)
        return groups

    def _find_reports(self, state: int, reports: list[Successor]) -> list[Successor]:
        """Return each node's first useful report, so that one can stay away while others go on."""
        by_node = groupby(reports, key=lambda step: _get_description(step)[1])
        return [step for _, own in by_node for step in self._find_first_useful(state, list(own))]

    def _find_first_useful(self, state: int, timers: list[Successor]) -> list[Successor]:
        return next(([timer] for timer in timers if not self._leads_back(state, timer)), [])

    def _leads_back(self, start: int, timer: Successor) -> bool:
        """Return whether firing a timer whenever nothing is in flight leads back to `start`."""
        state, _, _ = timer
        seen = set[int]()
        while state != start and state not in seen and len(seen) < LOOKAHEAD_STEPS_MAX:
            seen.add(state)
            try:
                steps = self._group_steps(state)
            except Exception:  # noqa: BLE001
                return False  # the search will take the same steps, and report the violation
            again = [
                step
                for step in steps[_classify_step(timer)]
                if _get_description(step) == _get_description(timer)
            ]
            state = next((after for after, _, _ in steps[StepKind.IN_FLIGHT] + again), state)
        return state == start
