"""The states of a user's machine: comparing and describing them, and saving a machine's models."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from copy import deepcopy
from enum import Enum
from typing import Any

from pinfold.core.errors import PinfoldError

_SCALARS = (str, bytes, int, float, Enum, type(None))


class BadMachine(PinfoldError):
    """A state machine or an invariant cannot be checked as it is written."""

    exit_code = 2


def freeze(state: Any, shared: Container[int]) -> tuple[Any]:
    """Return a hashable value that is equal for states with the same contents.

    Functions, and the objects whose IDs are in `shared`, are compared by identity.
    """

    def convert(value: Any) -> Any:
        kind = type(value)
        if id(value) in shared:
            return id, id(value)
        if isinstance(value, _SCALARS) or kind is object or callable(value):
            return value
        if isinstance(value, set | frozenset):
            return frozenset(map(convert, value))
        if kind is dict:
            value = value.items()
        elif not isinstance(value, tuple | list | Iterator):
            value = value.__reduce_ex__(4)  # the contents, as pickle sees them
        return kind, *map(convert, value)

    try:
        return (convert(state),)
    except (TypeError, RecursionError) as error:
        raise BadMachine(f"a state must be plain data without cycles: {error}") from None


def describe_change(before: Any, after: Any) -> str:
    """Describe the fields that differ between two states, or the second if it has no fields."""
    old, new = _list_fields(before), _list_fields(after)
    changed = [
        f"{name}={value!r}" for name, value in new.items() if name not in old or old[name] != value
    ]
    return ", ".join(changed) or repr(after)


def _list_fields(state: Any) -> dict[Any, Any]:
    if isinstance(state, dict | Enum):
        return state if isinstance(state, dict) else {}
    return dict(state._asdict() if hasattr(state, "_asdict") else getattr(state, "__dict__", {}))


def is_machine(value: Any) -> bool:
    """Return whether a value is a `transitions.Machine`, without importing that library."""
    return any(base.__module__ == "transitions.core" for base in type(value).__mro__)


class Models:
    """The models of a `transitions.Machine`. A state is a dictionary of their data attributes."""

    def __init__(self, machine: Any, announce: Callable[[str], None]) -> None:
        self._machine, self._announce = machine, announce
        base = next(c for c in type(machine).__mro__ if c.__module__.startswith("transitions."))
        if "Async" in base.__name__ or not machine.models:
            raise BadMachine("the machine must be synchronous and have a model")
        for trigger, event in machine.events.items():
            for source, edges in event.transitions.items():
                for name in (source, *(edge.dest for edge in edges)):
                    if edges and name is not None and not self._is_state(name):
                        raise BadMachine(f"trigger {trigger!r} names the unknown state {name!r}")
        self._internals = set(vars(base(model=None)))
        """The library's own attributes, which a machine that is its own model has too."""
        self.shared = {id(each): each for each in (machine, *machine.models)}
        self._models = {
            f"model[{index}]." if len(machine.models) > 1 else "": model
            for index, model in enumerate(machine.models)
        }

    def _list_attributes(self) -> Iterator[tuple[str, Any, str]]:
        for prefix, model in self._models.items():
            for name, value in list(vars(model).items()):
                is_internal = model is self._machine and name in self._internals
                if not (is_internal or callable(value) or value is self._machine):
                    yield prefix, model, name

    def save(self) -> dict[str, Any]:
        return {prefix + name: vars(model)[name] for prefix, model, name in self._list_attributes()}

    def install(self, state: dict[str, Any]) -> None:
        for _, model, name in self._list_attributes():
            del vars(model)[name]
        for path, value in state.items():
            prefix, dot, name = path.rpartition(".")
            vars(self._models[prefix + dot])[name] = value

    def restore(self, state: dict[str, Any]) -> Any:
        """Install a copy of a state in the models, and return the machine's `model`."""
        self.install(deepcopy(state, dict(self.shared)))
        return self._machine.model

    def fire_triggers(self, state: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
        """Fire each trigger of each model from `state`, except the automatic `to_STATE` ones."""
        machine = self._machine
        attribute = machine.model_attribute
        automatic = "to_" if attribute == "state" else f"to_{attribute}_"
        for prefix, model in self._models.items():
            current = state[prefix + attribute]
            triggers = machine.get_triggers(*(current if isinstance(current, list) else [current]))
            for trigger in dict.fromkeys(triggers):
                target = trigger.removeprefix(automatic)
                if not (machine.auto_transitions and target != trigger and self._is_state(target)):
                    self.restore(state)
                    self._announce(prefix + trigger)
                    model.trigger(trigger)
                    yield prefix + trigger, self.save()

    def _is_state(self, name: str) -> bool:
        try:
            return bool(self._machine.get_state(name))
        except ValueError:
            return False
