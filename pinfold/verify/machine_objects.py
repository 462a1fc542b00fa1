"""The places in which a Python object keeps data, and how to read and overwrite each.

`copy` and `pickle` would let a class leave data out, and they skip closures.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import (
    BuiltinFunctionType,
    CellType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
)
from typing import Any, Final, NamedTuple
from weakref import ref

Contents = tuple[Any, ...]

SCALARS: Final = frozenset({str, bytes, int, bool, float, complex, type(None)})
ABSENT: Final = object()
"""The value of a variable or slot that is not set."""
_IMMUTABLE_TYPE_FLAG: Final = 1 << 8


class Facet(NamedTuple):
    """One part of an object's data, such as its items. `write` is None if it is immutable."""

    read: Callable[[Any], Contents]
    write: Callable[[Any, Contents], object] | None = None


def pair_items(contents: Contents) -> Iterator[tuple[Any, Any]]:
    """Return the items of a mapping's contents, which are its keys and then its values."""
    return zip(contents, contents[len(contents) // 2 :], strict=False)


def _build_mapping_facet(base: Any) -> Facet:
    def write(value: Any, contents: Contents) -> None:
        base.clear(value)
        if base is dict:
            base.update(value, pair_items(contents))
        else:  # its `update` would call a subclass's `__setitem__`
            for item in pair_items(contents):
                base.__setitem__(value, *item)

    return Facet(lambda value: (*base.keys(value), *base.values(value)), write)


def _build_items_facet(base: Any, fill: Any = None) -> Facet:
    def write(value: Any, contents: Contents) -> None:
        if base is array:
            del value[:]
        else:
            base.clear(value)
        fill(value, contents)

    return Facet(lambda value: tuple(base.__iter__(value)), write if fill else None)


def _build_slot_facet(slot: Any) -> Facet:
    def read(value: Any) -> Contents:
        try:
            return (slot.__get__(value),)
        except (AttributeError, ValueError):
            return (ABSENT,)

    def write(value: Any, contents: Contents) -> None:
        if contents[0] is not ABSENT:
            slot.__set__(value, contents[0])
        elif read(value)[0] is not ABSENT:
            slot.__delete__(value)

    return Facet(read, write)


def build_global_facet(name: str) -> Facet:
    """Return the facet of one variable in a module's dictionary."""

    def write(names: dict[str, Any], contents: Contents) -> None:
        names[name] = contents[0]
        if contents[0] is ABSENT:
            del names[name]

    return Facet(lambda names: (names.get(name, ABSENT),), write)


def _build_constant_facet(*names: str) -> Facet:
    return Facet(lambda value: tuple(getattr(value, name) for name in names))


def _write_instance(value: Any, contents: Contents) -> None:
    if type(value) is not contents[0]:
        object.__setattr__(value, "__class__", contents[0])
    if vars(value) is not contents[1]:
        object.__setattr__(value, "__dict__", contents[1])


def _read_class(kind: type) -> Contents:
    names = {
        name: value
        for name, value in vars(kind).items()
        if type(value) is FunctionType or not (name.endswith("__") or name.startswith("_abc_"))
        if name != "_value2member_map_"  # a `Flag` caches its combinations there
    }
    return (*names, *names.values())


def _write_class(kind: type, contents: Contents) -> None:
    old, new = dict(pair_items(_read_class(kind))), dict(pair_items(contents))
    for name in old.keys() - new.keys():
        type.__delattr__(kind, name)
    for name, value in new.items():
        if old.get(name, ABSENT) is not value:
            type.__setattr__(kind, name, value)


def _read_native(value: Any) -> Contents:
    reduced = value.__reduce_ex__(4)
    if isinstance(reduced, str):
        return (id(value),)
    return (*reduced[1:3], *(tuple(items or ()) for items in reduced[3:5]))


def _write_native(value: Any, contents: Contents) -> None:
    with suppress(AttributeError, IndexError, TypeError, ValueError):  # the caller verifies it
        if hasattr(value, "__array_interface__"):  # `__setstate__` would detach NumPy's views
            saved = value.copy()
            saved.__setstate__(contents[1])
            value[...] = saved
        else:
            value.__setstate__(contents[1])


DICT: Final = _build_mapping_facet(dict)
SET: Final = _build_items_facet(set, set[Any].update)
FROZENSET: Final = _build_items_facet(frozenset)
INSTANCE: Final = Facet(lambda value: (type(value), vars(value)), _write_instance)
CLASS: Final = Facet(_read_class, _write_class)
NATIVE: Final = Facet(_read_native, _write_native)
"""Any other type that is written in C, as `pickle` sees it. Reading can raise `TypeError`."""

_BUILTIN_FACETS: Final[dict[type, tuple[Facet, ...]]] = {
    object: (),
    dict: (DICT,),
    defaultdict: (DICT, _build_constant_facet("default_factory")),
    OrderedDict: (_build_mapping_facet(OrderedDict),),
    MappingProxyType: (Facet(lambda value: (*value, *value.values())),),
    set: (SET,),
    frozenset: (FROZENSET,),
    tuple: (_build_items_facet(tuple),),
    list: (_build_items_facet(list, list[Any].extend),),
    bytearray: (_build_items_facet(bytearray, bytearray.extend),),
    array: (_build_items_facet(array, vars(array)["extend"]), _build_constant_facet("typecode")),
    deque: (_build_items_facet(deque, deque[Any].extend), _build_constant_facet("maxlen")),
    CellType: (_build_slot_facet(vars(CellType)["cell_contents"]),),
    FunctionType: (
        _build_constant_facet("__code__", "__closure__", "__defaults__", "__kwdefaults__"),
    ),
    MethodType: (_build_constant_facet("__func__", "__self__"),),
    BuiltinFunctionType: (_build_constant_facet("__qualname__", "__self__"),),
    MethodWrapperType: (_build_constant_facet("__name__", "__self__"),),
    partial: (_build_constant_facet("func", "args", "keywords"),),
    property: (_build_constant_facet("fget", "fset", "fdel"),),
    staticmethod: (_build_constant_facet("__func__"),),
    classmethod: (_build_constant_facet("__func__"),),
    ref: (Facet(lambda value: (value(),)),),
    **{kind: (Facet(vars(kind)["__getnewargs__"]),) for kind in (str, bytes, int, float)},
}


@lru_cache(maxsize=1024)
def list_facets(kind: Any) -> tuple[Facet, ...]:
    """Return the facets that together have all data of a class's instances."""
    if kind.__module__.startswith("pathlib"):  # its slots are caches
        return (Facet(lambda path: (str(path),)),)
    facets = [INSTANCE] if kind.__dictoffset__ else []
    base: Any = None
    for each in kind.__mro__:
        names = vars(each)
        if "__slots__" in names:
            slots = [slot for slot in names.values() if type(slot) is MemberDescriptorType]
            facets += [_build_slot_facet(s) for s in slots if s.__name__ != "_attrs_cached_hash"]
        elif base is None and each.__name__ not in ("SimpleNamespace", "Generic"):
            is_native = getattr(names.get("__new__"), "__self__", None) is each
            base = each if is_native or each.__flags__ & _IMMUTABLE_TYPE_FLAG else None
    if issubclass(kind, BaseException):
        return (*facets, _build_constant_facet("args"))
    return (*facets, *_BUILTIN_FACETS.get(base or object, (NATIVE,)))
