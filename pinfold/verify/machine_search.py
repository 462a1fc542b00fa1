"""Breadth-first search of a user's machine.

Unlike `checker.search`, it cannot trust the states or the steps. They are also so cheap that
building an `Explorable`'s labels would take most of the time.
"""

from __future__ import annotations

import dis
import traceback
from collections.abc import Callable
from itertools import islice
from marshal import dumps
from typing import Any, Final

from attrs import define

from pinfold.verify.checker.search import CheckOutcome
from pinfold.verify.machine_heap import Heap, is_library
from pinfold.verify.machine_liveness import Step
from pinfold.verify.machine_options import Condition, MachineOptions
from pinfold.verify.machine_states import MARSHAL_VERSION, BadMachine, Freezer
from pinfold.verify.machine_triggers import Models

DEPTH_MAX: Final = 2_000
"""The length of the longest path. It bounds the memory of states that grow with each step."""
REPEATED_STATES: Final = 100
"""How many of the first states are expanded twice, to detect a nondeterministic machine."""
VARIANTS_MAX: Final = 2_000
"""How many further layouts of known states are tried. After that, each state gets one."""
NONDETERMINISTIC: Final = (
    "the same state gave different steps: remove randomness, time and data outside the state"
)


@define(frozen=True)
class MachineProblem:
    """The arguments of `check_machine`. With `models`, the states are its snapshots."""

    initial_states: list[Any]
    successors: Callable[[Any], Any]
    options: MachineOptions
    models: Models | None
    outside: Heap
    """The data that the functions of a machine without `models` can reach."""
    on_progress: Callable[[int], object] | None
    """Receives the number of states found so far, before each state is expanded."""


@define(auto_exc=True)
class SearchStopped(Exception):
    """A verdict other than FINE, in the state `number`. `step` is the trigger that raised."""

    outcome: CheckOutcome
    what: str
    number: int
    step: str = ""


class LayoutMatters(Exception):
    """Two equal states behave differently, for example by the order of a dictionary."""


class MachineSearch:
    """One search. If `is_exact`, equal states with different layouts count as different."""

    def __init__(self, problem: MachineProblem, is_exact: bool) -> None:
        self.problem = problem
        self._options = problem.options
        self._is_exact = is_exact
        self.states: list[Any] = []
        """The states in the order of their distance from an initial state."""
        self.initial_count = 0
        self.arrivals: list[tuple[int, str]] = []
        """The parent of each state, and the step from there."""
        self.fired: dict[str, int] = {}
        """For each label, a state in which that step is enabled."""
        self.targets: list[list[int]] = []
        self.labels: list[list[str]] = []
        """The label of each step in `targets`. Only a check with fairness fills these lists."""
        self._conditions = problem.options.list_conditions()
        self._truths: list[tuple[bool, ...]] = []
        """For each state, the value of each condition."""
        self._freezer = Freezer(problem.outside.tracked)
        self._freeze: Callable[[Any], tuple[Any, Any]] = (
            (lambda state: state[:2]) if problem.models else self._freezer.freeze
        )
        self._frozen: list[tuple[Any, Any]] = []
        self._numbers: dict[Any, int] = {}
        self._uses_marshal = not problem.models
        self._marshaled: dict[bytes, int] = {}
        """The numbers of states that can be recognized without freezing them."""
        self._mutable: dict[int, bytes] = {}
        self._layouts: dict[int, set[Any]] = {}
        self._variants: list[tuple[int, Any]] = []
        self._steps_max = problem.options.steps_max
        self._keeps_labels = problem.options.assumes_fairness

    def run(self) -> SearchStopped | None:
        """Return the verdict, or None if it is FINE. Raises `LayoutMatters`."""
        try:
            self._visit_states()
            self._compare_variants()
            if self._options.goal:
                self._check_goal()
        except SearchStopped as stop:
            return stop
        return None

    def _visit_states(self) -> None:
        options = self._options
        on_progress = self.problem.on_progress
        states = self.states
        self._add_initial_states()
        depth = 0
        level_end = len(states)
        for number, state in enumerate(states):
            known = len(states)
            if on_progress:
                on_progress(known)
            if number == level_end:
                depth += 1
                level_end = known
            if depth >= DEPTH_MAX or known > options.states_max:
                limit = f"depth {depth}" if depth >= DEPTH_MAX else f"{options.states_max} states"
                raise SearchStopped(CheckOutcome.INCOMPLETE, f"stopped at {limit}", known - 1)
            labels = None
            if self._keeps_labels:
                labels = list[str]()
                self.labels.append(labels)
            targets = self._expand(number, state, labels)
            self.targets.append(targets)
            if number < REPEATED_STATES and not self.has_known_steps(number, state):
                raise BadMachine(NONDETERMINISTIC)
            for new in range(known, len(states)):
                self._truths.append(self._check(new, states[new]))
            if not targets and options.deadlocks and not self._is_normal_end(number, state):
                raise SearchStopped(CheckOutcome.DEADLOCK, "no step is enabled", number)

    def _add_initial_states(self) -> None:
        for state in self.problem.initial_states:
            self._add_state(state, b"", 0, "start")
        self.initial_count = len(self.states)
        for number, state in enumerate(self.states):
            self._truths.append(self._check(number, state))
        if len(self.problem.initial_states) > self._steps_max:
            what = f"stopped at {self._steps_max} initial states"
            raise SearchStopped(CheckOutcome.INCOMPLETE, what, len(self.states) - 1)

    def _is_normal_end(self, number: int, state: Any) -> bool:
        models = self.problem.models
        return self.is_goal(number, state) or bool(models and models.is_final(state))

    def has_known_steps(self, number: int, state: Any) -> bool:
        """Expand a state again, and return whether it has the steps that are recorded, if any."""
        labels = list[str]()
        targets = self._expand(number, state, labels)
        if number >= len(self.targets):
            return True
        if not self._keeps_labels:
            return set(targets) == set(self.targets[number])
        known = zip(self.labels[number], self.targets[number], strict=True)
        return set(zip(labels, targets, strict=True)) == set(known)

    def has_known_truths(self, number: int, state: Any) -> bool:
        """Check a state again, and return whether its conditions are as recorded, if they are."""
        truths = self._check(number, state)
        return number >= len(self._truths) or truths == self._truths[number]

    def list_truths(self, condition: Condition) -> list[bool]:
        """Return whether a condition holds, for each state."""
        index = self._conditions.index(condition)
        return [truths[index] for truths in self._truths]

    def _expand(self, number: int, state: Any, labels: list[str] | None) -> list[int]:
        """Return the numbers of a state's successors, and add those that are new.

        Appends the label of each step to `labels`, unless that is None.
        """
        targets: list[int] = []
        find = self._marshaled.get
        fired = self.fired
        uses_marshal = self._uses_marshal
        try:
            pairs = self.problem.successors(state)
            for pair in (
                islice(pairs, self._steps_max + 1) if hasattr(pairs, "__iter__") else [pairs]
            ):
                if type(pair) is not tuple or len(pair) != 2 or not isinstance(pair[0], str):
                    raise BadMachine(f"successors must yield (label, state), not {pair!r:.80}")
                label, after = pair
                try:
                    data = dumps(after, MARSHAL_VERSION) if uses_marshal else b""
                except ValueError:
                    data = b""
                    self._uses_marshal = False
                target = find(data)
                if target is None:
                    fired[label] = number
                    target = self._add_state(after, data, number, label)
                targets.append(target)
                if labels is not None:
                    labels.append(label)
        except (BadMachine, MemoryError):
            raise
        except Exception as error:
            step = self.problem.models.trying if self.problem.models else ""
            raise _report_exception("successors", error, number, step) from error
        if len(targets) > self._steps_max:
            raise BadMachine("successors yields steps without end")
        if number in self._mutable:
            self._refuse_change("successors", number)
        return targets

    def _add_state(self, state: Any, data: bytes, parent: int, label: str) -> int:
        key, layout = frozen = self._freeze(state)
        count = len(self.states)
        number = self._numbers.setdefault(frozen if self._is_exact else key, count)
        if self._freezer.has_deep_sets:
            self._uses_marshal = False
        if data and self._freezer.is_marshal_exact():
            self._marshaled[data] = number
        if number == count:
            self.states.append(state)
            self._frozen.append(frozen)
            self.arrivals.append((parent, label))
            if layout and not self.problem.models:
                self._mutable[number] = data
        elif layout != self._frozen[number][1]:
            layouts = self._layouts.setdefault(number, set())
            if not layouts or (len(self._variants) < VARIANTS_MAX and layout not in layouts):
                layouts.add(layout)
                self._variants.append((number, state))
        return number

    def _refuse_change(self, name: str, number: int) -> None:
        state = self.states[number]
        data = self._mutable[number]
        try:
            is_same = bool(data) and dumps(state, MARSHAL_VERSION) == data
        except ValueError:
            is_same = False
        if not is_same and self._freeze(state) != self._frozen[number]:
            raise BadMachine(f"{name} changed a state in place: change a deep copy instead")

    def _check(self, number: int, state: Any) -> tuple[bool, ...]:
        """Check a state's invariants, and return the value of each condition."""
        for invariant in self._options.invariants:
            if not self._evaluate(invariant, number, state):
                what = f"{_get_name(invariant)}: returned False"
                raise SearchStopped(CheckOutcome.SAFETY, what, number)
        if not self._conditions:
            return ()
        return tuple(
            self._evaluate(function, number, state, name) for name, function in self._conditions
        )

    def is_goal(self, number: int, state: Any) -> bool:
        return bool(self._options.goal) and self._evaluate(self._options.goal, number, state)

    def _evaluate(self, predicate: Any, number: int, state: Any, condition: str = "") -> bool:
        """Call a predicate. Unless it is the named `condition`, it may assert and return None."""
        models = self.problem.models
        try:
            verdict = models.ask(predicate, state) if models else predicate(state)
        except (BadMachine, MemoryError):
            raise
        except Exception as error:
            raise _report_exception(condition or _get_name(predicate), error, number) from error
        if number in self._mutable:
            self._refuse_change(condition or _get_name(predicate), number)
        if verdict is True or (verdict is None and not condition and _has_assertion(predicate)):
            return True
        if verdict not in (True, False):
            name = condition or _get_name(predicate)
            raise BadMachine(f"{name} must return True or False, not {verdict!r:.80}")
        return bool(verdict)

    def _compare_variants(self) -> None:
        """Verify that other layouts of a state behave like the one that was explored."""
        for number, state in self._variants:
            is_goal = self.is_goal(number, self.states[number])
            try:
                if not (
                    self.has_known_truths(number, state)
                    and self.has_known_steps(number, state)
                    and self.is_goal(number, state) == is_goal
                ):
                    raise LayoutMatters
            except SearchStopped:
                raise LayoutMatters from None

    def _check_goal(self) -> None:
        sources: list[list[int]] = [[] for _ in self.states]
        for number, targets in enumerate(self.targets):
            for target in targets:
                sources[target].append(number)
        reaches = [self.is_goal(*each) for each in enumerate(self.states)]
        pending = [number for number, is_goal in enumerate(reaches) if is_goal]
        for number in pending:
            for source in sources[number]:
                if not reaches[source]:
                    reaches[source] = True
                    pending.append(source)
        if not all(reaches):
            what = f"{_get_name(self._options.goal)}: unreachable from this state"
            raise SearchStopped(CheckOutcome.LIVENESS, what, reaches.index(False))

    def find_number(self, state: Any) -> int | None:
        """Return a state's number, or None if the search did not reach it."""
        frozen = self._freeze(state)
        return self._numbers.get(frozen if self._is_exact else frozen[0])

    def find_path(self, number: int) -> tuple[int, list[Step]]:
        """Return the initial state and the steps of the shortest path to a state."""
        steps = []
        while number >= self.initial_count:
            parent, label = self.arrivals[number]
            steps.append(Step(label, number))
            number = parent
        return number, steps[::-1]


def _get_name(predicate: Any) -> str:
    return getattr(predicate, "__name__", "invariant")


def _report_exception(name: str, error: Exception, number: int, step: str = "") -> SearchStopped:
    places = list(traceback.walk_tb(error.__traceback__))
    own = [(frame, line) for frame, line in places if not is_library(frame.f_globals)]
    # Generated code, such as a dataclass's `__init__`, has the user's globals but no file.
    in_files = [
        (frame, line) for frame, line in own if not frame.f_code.co_filename.startswith("<")
    ]
    frame, line = (in_files or own or places)[-1]
    what = f"{name}: {error!r} at {frame.f_code.co_filename}, line {line}"
    return SearchStopped(CheckOutcome.SAFETY, what, number, step)


def _has_assertion(function: Any) -> bool:
    """Return whether a function can fail by `assert` or `raise`, and so needs no return value."""
    code = getattr(function, "__code__", None)
    return code is not None and dis.opmap["RAISE_VARARGS"] in code.co_code[::2]
