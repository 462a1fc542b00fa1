"""The states of a user's machine: comparing and describing them."""

from __future__ import annotations

import gc
import re
from collections.abc import Container
from enum import Enum, EnumType
from marshal import dumps
from types import CodeType, ModuleType
from typing import Any, Final

from pinfold.core.errors import PinfoldError
from pinfold.verify.machine_objects import (
    DICT,
    FROZENSET,
    INSTANCE,
    SCALARS,
    SET,
    list_facets,
    pair_items,
)

NAMED_TYPES: Final = (type, Enum, ModuleType, CodeType)
"""The types whose instances are compared by identity."""
MARSHAL_VERSION: Final = 2
"""The last format that depends only on values and types, and not on reference counts."""
SET_DEPTH_MAX: Final = 4
"""Each level of nested sets doubles the time that `marshal` takes."""

_DEFAULT_REPR: Final = re.compile(r"<[\w.<>]+ object at 0x([0-9a-fA-F]+)>")
_EXACT: Final = frozenset({str, int, type(None)})
"""Values of these types are equal only if they behave alike, unlike `1`, `1.0` and `True`."""
_are_exact = _EXACT.issuperset
_are_scalars = (SCALARS - {bytes}).issuperset


class BadMachine(PinfoldError):
    """A state machine or an invariant cannot be checked as it is written."""

    exit_code = 2


class Freezer:
    """Turns states into hashable keys. The objects whose IDs are `named` differ from copies."""

    def __init__(self, named: Container[int] = ()) -> None:
        self._named = named
        self._layout: list[Any] = []
        self._mutables: dict[int, tuple[int, Any]] = {}
        self._parts: list[Any] = []
        self._has_objects = False
        self._set_depth = 0
        self.has_deep_sets = False
        """Whether some state has nested its sets too deeply for `marshal`."""

    def freeze(self, state: Any) -> tuple[Any, tuple[Any, ...]]:
        """Return a key that is equal for equal states, and the layout, which equality ignores.

        The layout is the order of each dictionary and which mutable parts are the same object.
        It is empty for an immutable state.
        """
        if self._layout:
            self._layout = []
            self._mutables = {}
            self._parts = []
        self._has_objects = False
        try:
            return self._convert(state), tuple(self._layout)
        except TypeError as error:
            raise BadMachine(f"a state must be plain data without cycles: {error}") from None
        except RecursionError:
            raise BadMachine(
                "a state must be plain data without cycles, but one is nested too deeply: bound "
                "any value that contains its predecessor"
            ) from None

    def is_marshal_exact(self) -> bool:
        """Return whether `marshal` identifies the last state. It cannot tell which equal parts
        are the same object, and it writes any buffer as bytes."""
        parts = self._parts
        return not self._has_objects and (len(parts) < 2 or len(set(parts)) == len(parts))

    def _convert(self, value: Any) -> Any:
        kind: Any = type(value)
        key: Any
        if kind is tuple:
            if _are_exact(map(type, value)):
                return kind, value
            if _are_scalars(map(type, value)):
                return None, dumps(value, MARSHAL_VERSION)
            return kind, kind, *map(self._convert, value)
        if kind in _EXACT:
            return value
        if kind in SCALARS:
            self._has_objects |= kind is bytes
            return kind, repr(value)
        if kind is frozenset:
            return self._convert_set(value)
        if type(kind) is EnumType:
            return EnumType, id(value)
        if kind is dict:
            names = tuple(value if _are_exact(map(type, value)) else map(self._convert, value))
            self._layout.append(names)
            key = kind, frozenset(zip(names, self._convert_all(value.values()), strict=False))
        elif kind is list:
            key = kind, *self._convert_all(value)
        elif kind is set:
            key = kind, self._convert_set(value)
        else:
            self._has_objects = True
            return self._convert_object(value)
        self._parts.append(key)
        self._note_mutable(value)
        return key

    def _convert_all(self, values: Any) -> Any:
        return values if _are_exact(map(type, values)) else map(self._convert, values)

    def _convert_set(self, values: Any) -> frozenset[Any]:
        self._set_depth += 1
        self.has_deep_sets |= self._set_depth > SET_DEPTH_MAX
        key = frozenset(self._convert_all(values))
        self._set_depth -= 1
        return key

    def _note_mutable(self, value: Any) -> None:
        self._layout.append(self._mutables.setdefault(id(value), (len(self._mutables), value))[0])

    def _convert_attributes(self, value: Any) -> Any:
        names = vars(value)
        self._note_mutable(value)
        return tuple(names), *self._convert_all(names.values())

    def _convert_object(self, value: Any) -> Any:
        kind: Any = type(value)
        if kind is object or isinstance(value, NAMED_TYPES):
            return kind, value
        key: list[Any] = [kind]
        if id(value) in self._named and kind.__eq__ is object.__eq__:
            if callable(value):
                return kind, value
            key.append(id(value))
        for facet in list_facets(kind):
            if facet is INSTANCE:
                key.append(self._convert_attributes(value))
                continue
            contents = facet.read(value)
            if facet is DICT:
                key.append(self._convert(dict(pair_items(contents))))
            elif facet is SET or facet is FROZENSET:
                key.append(self._convert_set(contents))
            else:
                key.append(self._convert(contents))
            if facet.write:
                self._note_mutable(value)
        return tuple(key)


def describe_change(before: Any, after: Any) -> str:
    """Describe the fields that differ between two states, or the second if it has no fields."""
    old, new = _list_fields(before), _list_fields(after)
    changed = [
        f"{name}={format_value(value)}"
        for name, value in new.items()
        if name not in old or identify_value(old[name]) != identify_value(value)
    ]
    return ", ".join(changed) or format_value(after)


def format_value(value: Any, outer: tuple[int, ...] = ()) -> str:
    """Return `repr(value)`, with the fields of each object that would print only its address.

    `outer` has the IDs of the objects whose fields are being formatted.
    """

    def format_object(match: re.Match[str]) -> str:
        found = _find_part(value, int(match[1], 16))
        if found is None:
            return match[0]
        if id(found) in outer:
            return "..."
        fields = [
            f"{name}={format_value(each, (*outer, id(found)))}"
            for name, each in _list_attributes(found).items()
        ]
        return f"{type(found).__name__}({', '.join(fields)})"

    return _DEFAULT_REPR.sub(format_object, repr(value))


def _find_part(value: Any, address: int) -> Any:
    """Return the object with this ID among a value's data, or None."""
    parts = [value]
    seen = {id(value)}
    for part in parts:
        if id(part) == address:
            return part
        if not (callable(part) or isinstance(part, NAMED_TYPES)):
            new = {id(each): each for each in gc.get_referents(part) if id(each) not in seen}
            seen.update(new)
            parts += new.values()
    return None


def _list_attributes(value: Any) -> dict[str, Any]:
    """Return an object's data, from its dictionary and its slots."""
    state: Any = object.__getstate__(value)
    tables = state if isinstance(state, tuple) else [state]
    return {
        name: each
        for table in filter(None, tables)
        for name, each in table.items()
        if not callable(each)
    }


def _list_fields(state: Any) -> dict[Any, Any]:
    if isinstance(state, dict | Enum):
        return state if isinstance(state, dict) else {}
    return dict(state._asdict() if hasattr(state, "_asdict") else getattr(state, "__dict__", {}))


def identify_value(value: Any) -> Any:
    """Return a key that is equal for equal values, even if they are not plain data."""
    try:
        return Freezer().freeze(value)[0]
    except BadMachine:
        return repr(value)
