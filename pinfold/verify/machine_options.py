"""Reads the arguments of `check_machine`, and refuses those that cannot be checked."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from numbers import Integral
from typing import Any, Final, NamedTuple

from attrs import define

from pinfold.verify.machine_states import BadMachine, identify_value

STATES_MAX: Final = 100_000
OPTION_NAMES: Final = (
    "deadlocks",
    "goal",
    "sometimes",
    "eventually",
    "eventually_always",
    "fair",
    "strongly_fair",
    "initial_states",
)
"""The keys of a module's `check_options`."""


class Condition(NamedTuple):
    """A function of a property, and its name in a verdict."""

    name: str
    function: Callable[[Any], Any]


class Eventuality(NamedTuple):
    """An entry of `eventually`. Without a premise, the goal is due from the start."""

    premise: Condition | None
    goal: Condition

    @property
    def name(self) -> str:
        return f"{self.goal.name} after {self.premise.name}" if self.premise else self.goal.name


@define(frozen=True)
class MachineOptions:
    """The properties to check, and the bounds of the search."""

    invariants: list[Any]
    deadlocks: bool
    goal: Any
    sometimes: list[Condition]
    eventually: list[Eventuality]
    eventually_always: list[Condition]
    fair: Any
    strongly_fair: Any
    initial_states: list[Any] | None
    states_max: int
    steps_max: int
    """The most steps of one state, or initial states, that are read from a generator."""

    @property
    def assumes_fairness(self) -> bool:
        return bool(self.eventually or self.eventually_always)

    def list_conditions(self) -> list[Condition]:
        """Return those of `sometimes` and `eventually_always`, and each part of `eventually`."""
        parts = [each for pair in self.eventually for each in pair if each]
        return [*self.sometimes, *self.eventually_always, *parts]

    def name_properties(self) -> dict[str, list[str]]:
        """Return the names of the functions of each argument that states a property."""
        names = {
            "invariants": [each.name for each in _name_conditions(self.invariants, "invariants")],
            "deadlocks": ["none"] if self.deadlocks else [],
            "goal": [_name_condition(self.goal, "goal").name] if self.goal else [],
            "sometimes": [each.name for each in self.sometimes],
            "eventually": [each.name for each in self.eventually],
            "eventually_always": [each.name for each in self.eventually_always],
        }
        return {argument: functions for argument, functions in names.items() if functions}

    def list_predicates(self) -> list[Any]:
        """Return all functions that receive a state."""
        return [*self.invariants, self.goal, *(each.function for each in self.list_conditions())]

    def is_fair(self, label: str) -> bool:
        """Return whether the steps with this label are weakly fair."""
        return self.fair is None or _ask_about_label(self.fair, "fair", label)

    def is_strongly_fair(self, label: str) -> bool:
        function = self.strongly_fair
        return function is not None and _ask_about_label(function, "strongly_fair", label)


def _ask_about_label(function: Any, name: str, label: str) -> bool:
    try:
        verdict = function(label)
    except Exception as error:
        raise BadMachine(f"`{name}` raises {error!r} for the label {label!r}") from error
    if verdict not in (True, False):
        raise BadMachine(f"`{name}` must return True or False, not {verdict!r:.80} for {label!r}")
    return bool(verdict)


def read_options(
    invariants: Any,
    *,
    max_states: Any,
    deadlocks: Any = False,
    goal: Any = None,
    sometimes: Any = (),
    eventually: Any = (),
    eventually_always: Any = (),
    fair: Any = None,
    strongly_fair: Any = None,
    initial_states: Any = None,
) -> MachineOptions:
    """Validate the arguments, and read each generator once. Raises `BadMachine`."""
    if deadlocks not in (True, False, None) or not (goal is None or callable(goal)):
        raise BadMachine("`deadlocks` must be True or False, and `goal` a function")
    for name, function in (("fair", fair), ("strongly_fair", strongly_fair)):
        if not (function is None or callable(function)):
            raise BadMachine(
                f'`{name}` must be a function of a label, as in `lambda x: x != "crash"`'
            )
    if not isinstance(max_states, Integral):
        raise BadMachine(f"`max_states` must be an integer, not {max_states!r:.80}")
    states_max = int(max_states)
    steps_max = max(states_max, STATES_MAX)
    return MachineOptions(
        invariants=_read_functions(invariants, "invariants"),
        deadlocks=bool(deadlocks),
        goal=goal,
        sometimes=_name_conditions(sometimes, "sometimes"),
        eventually=_read_eventualities(eventually),
        eventually_always=_name_conditions(eventually_always, "eventually_always"),
        fair=fair,
        strongly_fair=strongly_fair,
        initial_states=_read_initial_states(initial_states, steps_max),
        states_max=states_max,
        steps_max=steps_max,
    )


def _iterate(values: Any, name: str, contents: str) -> Iterator[Any]:
    # These are iterable too, but are one state that lacks its brackets.
    is_single = isinstance(values, str | bytes | Mapping) or hasattr(values, "_fields")
    if is_single or not isinstance(values, Iterable):
        raise BadMachine(f"`{name}` must be a list of {contents}, not {values!r:.80}")
    try:
        yield from values
    except Exception as error:
        raise BadMachine(f"`{name}` raises {error!r}") from error


def _read_functions(values: Any, name: str) -> list[Any]:
    functions = list(_iterate(values, name, "one or more functions"))
    for function in functions:
        if not callable(function):
            raise BadMachine(
                f"`{name}` must be a list of one or more functions, but has {function!r:.80}"
            )
    return functions


def _name_condition(function: Any, place: str) -> Condition:
    name = getattr(function, "__name__", "<lambda>")
    return Condition(place if name == "<lambda>" else name, function)


def _name_conditions(values: Any, name: str) -> list[Condition]:
    functions = _read_functions(values, name)
    return [_name_condition(each, f"{name}[{index}]") for index, each in enumerate(functions)]


def _is_pair(value: Any) -> bool:
    return isinstance(value, tuple | list) and len(value) == 2 and all(map(callable, value))


def _read_eventualities(values: Any) -> list[Eventuality]:
    if isinstance(values, tuple) and _is_pair(values):
        raise BadMachine(
            "`eventually=(f, g)` is ambiguous: write `[(f, g)]` if f is the premise of g, or "
            "`[f, g]` for two goals"
        )
    contents = "functions and (premise, function) pairs"
    eventualities = []
    for index, value in enumerate(_iterate(values, "eventually", contents)):
        place = f"eventually[{index}]"
        if callable(value):
            eventualities.append(Eventuality(None, _name_condition(value, place)))
        elif _is_pair(value):
            premise = _name_condition(value[0], f"the premise of {place}")
            eventualities.append(Eventuality(premise, _name_condition(value[1], place)))
        else:
            raise BadMachine(f"`eventually` must be a list of {contents}, but has {value!r:.80}")
    return eventualities


def _read_initial_states(values: Any, count_max: int) -> list[Any] | None:
    """Return the initial states. More than `count_max` of them mean that the list is cut off."""
    if values is None:
        return None
    states = []
    keys = []
    for state in islice(_iterate(values, "initial_states", "states"), count_max + 1):
        states.append(state)
        keys.append(identify_value(state))
    # A generator may yield one object again and again, with other contents.
    if keys != [*map(identify_value, states)]:
        raise BadMachine("`initial_states` changed a state in place: yield a deep copy instead")
    if not states:
        raise BadMachine("`initial_states` is empty, so nothing would be checked")
    return states
