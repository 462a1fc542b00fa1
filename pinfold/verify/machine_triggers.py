"""The steps of a `transitions.Machine`. This module does not import that library."""

from __future__ import annotations

import gc
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import copy, deepcopy
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

from pinfold.verify.machine_arguments import refuse_arguments, watch_arguments
from pinfold.verify.machine_heap import Heap, HeapEncoder, SavedFacet
from pinfold.verify.machine_objects import ABSENT, INSTANCE, SCALARS, list_facets
from pinfold.verify.machine_states import BadMachine

_DRAWING_ATTRIBUTES: Final = ("model_graphs", "_markup")


@lru_cache(maxsize=1024)
def _list_library_bases(kind: Any) -> dict[str, Any]:
    return {
        base.__name__: base for base in kind.__mro__ if base.__module__.startswith("transitions.")
    }


def _is_a(value: Any, name: str) -> bool:
    kind: Any = type(value)
    return name in _list_library_bases(kind)


def is_machine(value: Any) -> bool:
    """Return whether a value is a `transitions.Machine`."""
    return _is_a(value, "Machine")


def _is_helper(value: Any) -> bool:
    """Return whether a value is a method that the library adds to a model, such as a trigger."""
    if type(value) is not partial:
        return _is_a(value, "FunctionWrapper")
    return str(getattr(value.func, "__module__", "")).startswith("transitions.")


def _has_state(machine: Any, name: str) -> bool:
    try:
        return bool(machine.get_state(name))
    except ValueError:
        return False


def _is_automatic(machine: Any, trigger: str) -> bool:
    """Return whether an event has only the transitions that `auto_transitions` gave it."""
    is_nested = _is_a(machine, "HierarchicalMachine")
    attribute = machine.model_attribute
    target = trigger.removeprefix(
        "to_" if is_nested or attribute == "state" else f"to_{attribute}_"
    )
    sources = machine.events[trigger].transitions
    if not machine.auto_transitions or target == trigger or set(sources) != set(machine.states):
        return False
    return all(
        [edge.dest for edge in edges] == [target] and not edges[0].conditions
        for source, edges in sources.items()
        # The library itself can add the transition from a parent to its child twice.
        if not (is_nested and target.startswith(source + machine.state_cls.separator))
    ) and _has_state(machine, target)


def _list_nested_states(scope: Any) -> Iterator[Any]:
    for state in getattr(scope, "states", {}).values():
        yield state
        yield from _list_nested_states(state)


def _is_in_final_state(machine: Any, model: Any) -> bool:
    if not _is_a(machine, "HierarchicalMachine"):
        return bool(machine.get_model_state(model).final)
    value = getattr(model, machine.model_attribute)
    return _are_final(machine, machine.build_state_tree(value, machine.state_cls.separator))


def _are_final(scope: Any, active: dict[str, Any]) -> bool:
    """Return whether each active nested state is final, or has only final active children."""
    return all(
        scope.states[name].final or (children and _are_final(scope.states[name], children))
        for name, children in active.items()
    )


def _set_state(machine: Any, model: Any, state: Any) -> None:
    """Put a model into a state without any callback, as `Machine(initial=state)` does."""
    try:
        machine.set_state(state, model)
    except (ValueError, TypeError, AttributeError, IndexError):
        raise BadMachine(
            f"`initial_states` has {state!r:.80}, which is not a state of the machine: list its "
            "states, or dictionaries of its model's attributes"
        ) from None
    if _is_a(machine, "HierarchicalMachine") and not isinstance(state, list):
        is_name = isinstance(state, str) and not isinstance(state, Enum)
        path = (
            state.split(machine.state_cls.separator) if is_name else machine._get_enum_path(state)
        )
        machine.set_state(machine._resolve_initial([model], path), model)  # its initial children


def _is_blueprint(machine: Any, model: Any, machines: list[Any]) -> bool:
    """Return whether a machine only lends its states to another, as its `children`.

    The parent then has its triggers. A blueprint that has a separate model also runs by itself.
    """
    own = set(map(id, machine.states.values()))
    for parent in machines:
        states = parent.states.values()
        children = [child for state in states for child in _list_nested_states(state)]
        if not own.isdisjoint(map(id, children)):
            return model is machine or id(model) in map(id, parent.models)
    return False


def _list_triggers(machine: Any) -> list[str]:
    for trigger, event in machine.events.items():
        for source, edges in event.transitions.items():
            for name in (source, *(edge.dest for edge in edges)):
                if edges and name is not None and not _has_state(machine, name):
                    raise BadMachine(f"trigger {trigger!r} names the unknown state {name!r}")
    declared = [trigger for trigger in machine.events if not _is_automatic(machine, trigger)]
    nested = [name for each in _list_nested_states(machine) for name in getattr(each, "events", ())]
    return list(dict.fromkeys([*declared, *nested]))


class MachineSnapshot(NamedTuple):
    """One state of a machine: its key and layout (see `Freezer`), and the data to restore it."""

    key: Any
    layout: tuple[Any, ...]
    models: list[tuple[type, dict[str, Any]]]
    saved: list[SavedFacet]
    originals: list[SavedFacet]


def find_machines(root: Any, *others: Any) -> list[Any]:
    """Return the machines that these objects or their code can reach, nearest to `root` first."""
    heap = Heap(map(type, (root, *(root.models if is_machine(root) else ()))))
    for each in (root, *others):
        heap.track(each, "machine")
    return list(filter(is_machine, heap.tracked.values()))


class Models:
    """The models and triggers of every machine that `machine` or the `predicates` can reach."""

    def __init__(self, machine: Any, predicates: Iterable[Any] = ()) -> None:
        if not machine.models:
            raise BadMachine("the machine must have a model")
        self._machine = machine
        machines = find_machines(machine, *predicates)
        self._models = list(
            {id(model): model for each in machines for model in each.models}.values()
        )
        if not all(
            INSTANCE in list_facets(each.__class__) and type(each) is each.__class__
            for each in self._models
        ):
            raise BadMachine(
                "a model cannot be a proxy or have only `__slots__`: use a plain class"
            )
        own = len(machine.models)
        self._prefixes = [f"model[{n}]." * (own > 1) for n in range(own)]
        self._prefixes += [f"other[{n}]." for n in range(len(self._models) - own)]
        self._fixed = [self._find_fixed_attributes(model) for model in self._models]
        self._machines: list[Any] = []
        self._scopes: list[tuple[Any, list[str]]] = []
        self._wiring: list[Any] = []
        """The containers that define the events and transitions, which must not change."""
        self._wiring_copy: list[Any] = []
        self._heap = Heap(map(type, (machine, *self._models)), self._adopt)
        self._current: MachineSnapshot | None = None
        self._was_accepted = self._has_fired = False
        self.steps: dict[str, tuple[Any, Any, str]] = {}
        self.missing_arguments: BadMachine | None = None
        """The refusal for the first step that read an argument, and continued without it."""
        self.trying = ""
        """The step that is running, or that raised. Otherwise it is empty."""
        for each in machines:
            self._heap.track(each, "machine")
        self.save()  # tracks the classes, globals and machines that only attributes lead to
        self._wiring_copy = [*map(copy, self._wiring)]
        for prefix, model in zip(self._prefixes, self._models, strict=True):
            for number, each in enumerate(self._machines):
                is_used = each is machine or not _is_blueprint(each, model, self._machines)
                if is_used and id(model) in map(id, each.models):
                    for trigger in _list_triggers(each):
                        suffix = f" (machine {number + 1})" * (prefix + trigger in self.steps)
                        self.steps[prefix + trigger + suffix] = each, model, trigger
        self.has_automatic_triggers = any(
            _is_automatic(each, trigger) for each in self._machines for trigger in each.events
        )
        if not self.steps:
            raise BadMachine(
                "the machine declares no trigger, and automatic to_STATE triggers are not tried: "
                'declare each step, as in `add_transition("fail", "idle", "failed")`'
            )

    def _find_fixed_attributes(self, model: Any) -> dict[str, Any]:
        """Return the attributes that the library gave a model, which may be a machine itself."""
        bases = _list_library_bases(model.__class__)
        internals = vars(next(iter(bases.values()))(model=None)) if is_machine(model) else {}
        return {
            name: value
            for name, value in vars(model).items()
            if name in internals or _is_helper(value) or is_machine(value)
        }

    def _adopt(self, value: Any) -> list[Any] | None:
        """Refuse the library's features that are not modeled, and set its fixed parts aside."""
        if is_machine(value):
            self._add_machine(value)
        if _is_a(value, "Timeout") and value.timeout > 0:
            raise BadMachine(f"state {value.name!r} has a Timeout: model the timer as a trigger")
        if _is_a(value, "Retry") and not value.retries:
            self._ignore(value.retry_counts)  # it grows forever, without any effect
        if _is_a(value, "NestedState"):
            self._scopes.append((value, value._scope))
            self._wiring.append(value.events)
        for model, fixed in zip(self._models, self._fixed, strict=True):
            if value is model:
                return list(fixed.values())
        if type(value) is partial and _is_helper(value):
            return [value.func, *value.args, *value.keywords.values()]
        is_wiring = any(_is_a(value, name) for name in ("Event", "Transition", "Condition"))
        if is_wiring and type(value).__module__.startswith("transitions."):
            return list(self._add_wiring(vars(value)))
        return None

    def _add_machine(self, machine: Any) -> None:
        if _is_a(machine, "AsyncMachine"):
            raise BadMachine("the machine must be synchronous, not an AsyncMachine")
        if self._wiring_copy:
            raise BadMachine(f"{self.trying!r} creates a Machine: create it before the check")
        self._machines.append(machine)
        self._wiring += [machine.events, machine.models]
        for name in _DRAWING_ATTRIBUTES:
            self._ignore(vars(machine).get(name))

    def _ignore(self, value: Any) -> None:
        self._heap.tracked[id(value)] = value

    def _add_wiring(self, value: Any) -> Iterator[Any]:
        """Add nested containers to the wiring, and yield the other objects in them."""
        if isinstance(value, dict | list):
            self._wiring.append(value)
            for child in value.values() if isinstance(value, dict) else value:
                yield from self._add_wiring(child)
        else:
            yield value

    def _list_attributes(self) -> Iterator[dict[str, Any]]:
        for model, fixed in zip(self._models, self._fixed, strict=True):
            get = fixed.get
            yield {
                name: value for name, value in vars(model).items() if get(name, ABSENT) is not value
            }

    def save(self) -> MachineSnapshot:
        if self._wiring_copy and self._wiring != self._wiring_copy:
            raise BadMachine(
                f"{self.trying!r} adds, changes or removes transitions or models: "
                "declare them all first, and use conditions"
            )
        encoder = HeapEncoder(self._heap, is_machine)
        key = list[Any]()
        models = []
        for state, scope in self._scopes:
            state._scope = scope  # a transition replaces this empty list with another
        changes = self._heap.list_changes()
        try:
            for model, data in zip(self._models, self._list_attributes(), strict=True):
                kind = model.__class__
                models.append((kind, data))
                key += kind, encoder.encode_items([*data.items()], "model")
                key += [
                    encoder.encode_facet(model, facet, "model") for facet in list_facets(kind)[1:]
                ]
            key.append(encoder.encode_changes(changes))
        except RecursionError:
            raise BadMachine("the model's data is nested too deeply: use a list") from None
        if self._heap.refusals:
            raise self._heap.refusals[0]
        self._current = MachineSnapshot(
            tuple(key), tuple(encoder.layout), models, encoder.saved, changes
        )
        return self._current

    def restore(self, state: MachineSnapshot) -> None:
        if state is self._current:
            return
        originals = self._current.originals if self._current else self._heap.list_changes()
        self._current = None
        for model, fixed, (kind, data) in zip(self._models, self._fixed, state.models, strict=True):
            if type(model) is not kind:
                model.__class__ = kind
            vars(model).clear()
            vars(model).update(fixed)
            vars(model).update(data)
        for saved in (*originals, *state.saved):
            saved.restore()
        self._current = state

    def refuse_cached_objects(self) -> None:
        """Refuse a `functools` cache of mutable results, which no snapshot includes."""
        for function in self._heap.tracked.values():
            if type(function) is not type(_list_library_bases):
                continue
            parts = [each for each in gc.get_referents(function) if each is not vars(function)]
            table = [each for each in parts if type(each) is dict][-1]  # results come before it
            for value in (*parts, *table.values()):
                kind: Any = type(value)
                is_known = value is table or id(value) in self._heap.tracked or callable(value)
                if not (is_known or kind in SCALARS or kind.__module__ == "functools") and any(
                    facet.write for facet in list_facets(kind)
                ):
                    raise BadMachine(
                        f"{function.__name__!r} caches a mutable {kind.__name__}: use a variable"
                    )

    def ask(self, predicate: Callable[[Any], Any], state: MachineSnapshot) -> Any:
        """Call a function with the machine's `model` in the given state."""
        self.restore(state)
        self._current = None
        return predicate(self._machine.model)

    def is_final(self, state: MachineSnapshot) -> bool:
        """Return whether every model that has triggers is in a state marked `final`."""
        self.restore(state)
        self._current = None
        return all(_is_in_final_state(machine, model) for machine, model, _ in self.steps.values())

    def build_initial_state(self, base: MachineSnapshot, entry: Any) -> MachineSnapshot:
        """Return `base`, changed by an entry of `initial_states`.

        The entry is a state for all of the machine's models, or has fields as in `describe`.
        """
        self.restore(base)
        self._current = None
        if not isinstance(entry, dict):
            for model in self._machine.models:
                _set_state(self._machine, model, entry)
            return self.save()
        for field, value in entry.items():
            model, name = self._find_field(field)
            for machine in self._machines:
                if name == machine.model_attribute and id(model) in map(id, machine.models):
                    _set_state(machine, model, value)
                    break
            else:
                try:
                    setattr(model, name, value)
                except Exception as error:
                    raise BadMachine(f"`initial_states` cannot set {field!r}: {error!r}") from error
        return self.save()

    def _find_field(self, field: Any) -> tuple[Any, str]:
        """Return the model and the attribute that a field of a trace stands for."""
        for prefix, model in zip(self._prefixes, self._models, strict=True):
            name = str(field).removeprefix(prefix)
            if field == prefix + name and hasattr(model, name):
                return model, name
        example = self._prefixes[0] + self._machine.model_attribute
        raise BadMachine(
            f"`initial_states` sets {field!r}, which no model has: name an attribute as a trace "
            f"does, such as {example!r}"
        )

    def describe(self, state: MachineSnapshot) -> dict[str, Any]:
        """Return a copy of the models' attributes in a state."""
        self.restore(state)
        shared = {id(each): each for each in (*self._machines, *self._models)}
        fields = {}
        for prefix, (_, data) in zip(self._prefixes, state.models, strict=True):
            for name, value in data.items():
                fields[prefix + name] = value
                with suppress(TypeError):  # such as a lock
                    fields[prefix + name] = deepcopy(value, shared)
        return fields

    def fire_triggers(self, state: MachineSnapshot) -> Iterator[tuple[str, MachineSnapshot]]:
        """Try every step. Yield those that run a transition or change the state."""
        for label in self.steps:
            self.restore(state)
            after = self.fire(label)
            if after and (self._has_fired or after[:2] != state[:2]):
                yield label, after

    def fire(self, label: str) -> MachineSnapshot | None:
        """Take a step from the current state. Return None if the machine rejects the trigger."""
        machine, model, trigger = self.steps[label]
        before = self._current
        self._current = None
        self.trying = label
        reads: list[str] = []
        try:
            with self._observe(machine), watch_arguments(machine, reads, _is_helper):
                machine._get_trigger(model, trigger)  # `model.trigger` may be something else
        except Exception as error:
            if reads:
                raise refuse_arguments(label, reads[0]) from None
            frame = [*traceback.walk_tb(error.__traceback__)][-1][0]
            is_internal = str(frame.f_globals.get("__name__")).startswith("transitions.")
            if is_internal and isinstance(error, TypeError) and " required " in str(error):
                raise refuse_arguments(label, str(error)) from None
            if self._was_accepted or not (is_internal or _is_a(error, "MachineError")):
                raise
            is_stock = type(machine).__module__.startswith("transitions.")
            if is_stock and not (machine.finalize_event or machine.on_exception):
                self._current = before
            self.trying = ""
            return None
        if reads and not self.missing_arguments:
            self.missing_arguments = refuse_arguments(label, reads[0])
        after = self.save()
        self.trying = ""
        return after

    @contextmanager
    def _observe(self, machine: Any) -> Iterator[None]:
        """Record how far an event gets. A queued machine's triggers always return True."""
        self._was_accepted = self._has_fired = False
        hooks = {"_prepare_event": self._note_accepted, "_before_state_change": self._note_fired}
        names = vars(machine)
        originals = {name: names[name] for name in hooks}
        for name, hook in hooks.items():
            names[name] = [hook, *names[name]]
        try:
            yield
        finally:
            for name, hook in hooks.items():
                rest = [each for each in names[name] if each is not hook]
                names[name] = originals[name] if rest == [*originals[name]] else rest

    def _note_accepted(self, *_: Any, **__: Any) -> None:
        self._was_accepted = True

    def _note_fired(self, *_: Any, **__: Any) -> None:
        self._has_fired = True
