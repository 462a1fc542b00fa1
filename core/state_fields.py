"""Declarations of the fields of a state machine's state, and the copying that follows from them.

Each field has one `Kind`. The kind decides whether a restart loads the field, and whether the model
checker compares it. A field without a declaration is soft. The fields of a nested object have the
kind of the field that contains the object, unless they declare another.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from enum import Enum, auto
from functools import cache, partial
from operator import attrgetter, methodcaller
from types import UnionType
from typing import Any, Final, TypeVar, Union, get_args, get_origin, get_type_hints

import attrs

T = TypeVar("T")
Copier = Callable[[Any], Any]


class Kind(Enum):
    DURABLE = auto()
    """Kept in the metadata store, and loaded from it after a restart."""
    INDEX = auto()
    """Derived from other fields, so that it can be rebuilt."""
    SOFT = auto()
    """Affects behavior, and is lost in a restart."""
    STATISTIC = auto()
    """Reported to operators, and affects nothing else."""


class Trait(Enum):
    LARGE = auto()
    """A table that is split once it is large (`split_tables.py`). No step depends on its order."""
    LARGE_VALUES = auto()
    """A table whose values are `LARGE` tables."""
    IN_GROUP_RECORD = auto()
    """Durable state that is stored in each group's record, and not in a table of its own name."""
    CUSTOM_CHECK = auto()
    """An index that loading does not reproduce exactly, so an invariant must check it instead."""


def _declare_field(kind: Kind, default: Any = attrs.NOTHING, *traits: Trait) -> Any:
    """Declare a field. `default` is its initial value, or a function that returns it."""
    default = attrs.Factory(default) if callable(default) else default
    return attrs.field(default=default, metadata={"kind": kind, "traits": traits})


durable: Final = partial(_declare_field, Kind.DURABLE)
index: Final = partial(_declare_field, Kind.INDEX)
soft: Final = partial(_declare_field, Kind.SOFT)
statistic: Final = partial(_declare_field, Kind.STATISTIC)


def list_fields(
    owner: type, *having: Kind | Trait, without: Trait | None = None
) -> tuple[str, ...]:
    """Return the names of the fields of a class that have any of the given kinds or traits."""
    names = []
    for field in attrs.fields(owner):
        marks = {field.metadata.get("kind", Kind.SOFT), *field.metadata.get("traits", ())}
        if not marks.isdisjoint(having) and without not in marks:
            names.append(field.name)
    return tuple(names)


class UpdatedInPlace:
    """Base of the objects in a state whose fields are assigned to. All others are replaced."""

    __slots__ = ()


def copy_state(state: T) -> T:
    """Return a copy that shares no container and no `UpdatedInPlace` object with `state`."""
    owner: type = type(state)
    copier = _make_copier(owner)
    return copier(state) if copier else state


_copy_container: Final = methodcaller("copy")


@cache
def _make_copier(hint: Any) -> Copier | None:
    """Return the function that copies values of a type, or None if they can be shared."""
    origin = get_origin(hint) or hint
    arguments = get_args(hint)
    if attrs.has(origin):
        return _make_object_copier(origin)
    copiers = [_make_copier(argument) for argument in arguments]
    if origin in (dict, OrderedDict):
        return partial(_copy_table, copiers[1]) if any(copiers) else _copy_container
    if origin in (list, deque, set) and not any(copiers):
        return _copy_container
    if not any(copiers):
        return None
    if origin in (Union, UnionType):
        members = [get_origin(member) or member for member in arguments]
        return partial(_copy_union_member, dict(zip(members, copiers, strict=True)))
    if origin is tuple and arguments[-1] is not ...:
        return partial(_copy_tuple, copiers)
    return partial(_copy_sequence, copiers[0])


def _make_object_copier(owner: Any) -> Copier | None:
    hints = get_type_hints(owner)
    names = [field.name for field in attrs.fields(owner)]
    copiers = list(enumerate([_make_copier(hints[name]) for name in names]))
    flat = [at for at, copier in copiers if copier is _copy_container]
    nested = [(at, copier) for at, copier in copiers if copier and at not in flat]
    if not (flat or nested or issubclass(owner, UpdatedInPlace)):
        return None
    read_fields = attrgetter(*names, "__class__")  # a tuple, even for a single field

    def copy_object(original: Any) -> Any:
        *values, make_object = read_fields(original)
        for at in flat:
            values[at] = values[at].copy()
        for at, copier in nested:
            values[at] = copier(values[at])
        return make_object(*values)

    return copy_object


def _copy_table(copy_value: Any, table: Any) -> Any:
    copied = table.copy()
    for key, value in table.items():
        copied[key] = copy_value(value)
    return copied


def _copy_sequence(copy_item: Any, items: Any) -> Any:
    return type(items)(map(copy_item, items))


def _copy_tuple(copiers: list[Copier | None], items: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple([copy(item) if copy else item for copy, item in zip(copiers, items, strict=True)])


def _copy_union_member(copiers: dict[type, Copier | None], value: Any) -> Any:
    copier = copiers.get(type(value))
    return copier(value) if copier else value
