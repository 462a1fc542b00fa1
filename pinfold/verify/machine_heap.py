"""Snapshots of all data that a user's code can reach, which are restored in place.

A *tracked* object, such as a class, a closure or a global, keeps its identity, and is part of a
snapshot only while it differs from its original contents. Other objects are compared by content.
"""

from __future__ import annotations

import dis
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from io import IOBase
from itertools import chain
from operator import is_
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from pinfold.verify.machine_objects import (
    ABSENT,
    CLASS,
    DICT,
    FROZENSET,
    INSTANCE,
    NATIVE,
    SCALARS,
    SET,
    Contents,
    Facet,
    build_global_facet,
    list_facets,
    pair_items,
)
from pinfold.verify.machine_states import NAMED_TYPES, BadMachine, Freezer

_INERT_MODULES: Final = ("logging", "typing", "re", "_struct")
_INERT_TYPES: Final = ("_descriptor", "_tuplegetter", "GenericAlias", "UnionType")
_LOCK: Final = Facet(
    lambda lock: (lock.locked(),),
    lambda lock, held: lock.locked() == held[0] or (lock.acquire if held[0] else lock.release)(),
)


class SavedFacet(NamedTuple):
    """The contents that one facet of an object had. `name` says where the object was found."""

    owner: Any
    facet: Facet
    contents: Contents
    name: str
    frozen: Any = None
    """The key of `NATIVE` contents, which are new objects at each reading."""

    def has_changed(self) -> bool:
        now = self.facet.read(self.owner)
        if self.facet is NATIVE:
            return bool(Freezer().freeze(now)[0] != self.frozen)
        return not _are_identical(now, self.contents)

    def restore(self) -> None:
        if self.facet.write is None or (self.facet is NATIVE and not self.has_changed()):
            return
        self.facet.write(self.owner, self.contents)
        if self.facet is NATIVE and self.has_changed():
            raise _refuse_object(self.owner, self.name)


def _are_identical(first: Contents, second: Contents) -> bool:
    return len(first) == len(second) and all(map(is_, first, second))


def _refuse_object(value: Any, name: str) -> BadMachine:
    return BadMachine(
        f"cannot capture the state of {name!r}, a {type(value).__name__}: use plain data instead"
    )


def _save_facet(value: Any, facet: Facet, name: str) -> SavedFacet:
    if facet is not NATIVE:
        return SavedFacet(value, facet, facet.read(value), name)
    try:
        contents = facet.read(value)
        return SavedFacet(value, facet, contents, name, Freezer().freeze(contents)[0])
    except Exception as error:
        raise _refuse_object(value, name) from error


def _choose_facets(value: Any) -> tuple[Facet, ...]:
    """Return an object's facets, or none if it is a constant or an output, such as a logger."""
    kind: Any = type(value)
    if kind.__module__ == "_thread" and kind.__name__ != "_local":
        return (_LOCK,) if kind.__name__ == "lock" else ()
    facets = list_facets(kind)
    if NATIVE in facets and (
        kind.__name__.endswith(_INERT_TYPES)
        or kind is CodeType
        or (isinstance(value, IOBase) and (value.closed or not value.readable()))
    ):
        return ()
    return () if kind.__module__ in _INERT_MODULES else facets


def is_library(names: Any) -> bool:
    """Return whether a module's dictionary belongs to Python or to an installed package."""
    package = str(names.get("__name__")).partition(".")[0]
    file = str(names.get("__file__"))
    if package in sys.stdlib_module_names:
        return file == "None" or "python" in file.lower() or file.startswith(sys.base_prefix)
    return package in ("transitions", "attr", "pinfold") or "-packages" in file


def _list_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_instructions(constant)


class Heap:
    """The tracked objects. The packages that define `own` count as user code even if installed.

    `adopt` sees each object first. If it returns a list, that is tracked instead of the contents.
    """

    def __init__(
        self, own: Iterable[Any], adopt: Callable[[Any], list[Any] | None] = lambda _: None
    ) -> None:
        self.tracked: dict[int, Any] = {}
        self.refusals: list[BadMachine] = []
        """An error for each tracked object whose contents cannot be read."""
        self._adopt = adopt
        self._packages = {str(getattr(each, "__module__", "")).partition(".")[0] for each in own}
        self._packages -= {"transitions", *sys.stdlib_module_names}
        self._pending: deque[tuple[Any, str]] = deque()
        self._words: set[str] = set()
        self._modules: list[ModuleType] = []
        self._globals: set[tuple[int, Any]] = set()
        self._polled: list[SavedFacet] = []
        self._quiet: list[SavedFacet] = []
        """Containers that never changed so far. One pass over `_views` compares them all."""
        self._views: list[Any] = []
        self._viewed: Contents = ()

    def track(self, value: Any, name: str) -> None:
        """Track an object and everything that it, or its code, refers to."""
        self._pending.append((value, name))
        while self._pending:
            while self._pending:
                self._visit(*self._pending.popleft())
            for module in self._modules:
                for word in sorted(self._words):
                    self._watch_global(vars(module), word)
        self._build_views()

    def track_globals(self, function: FunctionType) -> None:
        """Track the global variables of a function, but not its closure."""
        if self._scan_code(function):
            self.track(function.__code__, function.__name__)

    def _is_own(self, names: Any) -> bool:
        package = str(names.get("__name__")).partition(".")[0]
        return package in self._packages or not is_library(names)

    def _visit(self, value: Any, name: str) -> None:
        kind: Any = type(value)
        if kind is str and (module := sys.modules.get(value.rpartition(".")[0])):
            self._words.add(value.rpartition(".")[2])  # a callback may be "module.function"
            self._pending.append((module, value))
        if kind in SCALARS or id(value) in self.tracked:
            return
        self.tracked[id(value)] = value
        if (children := self._adopt(value)) is not None:
            self._pending += [(child, name) for child in (kind, *children)]
        elif isinstance(value, ModuleType):
            self._modules += [value] if self._is_own(vars(value)) else []
        elif isinstance(value, type):
            self._pending += [(base, name) for base in value.__bases__]
            home = getattr(sys.modules.get(value.__module__), "__dict__", {})
            is_defined_there = home.get(value.__name__) is value or (
                value.__module__ == "builtins" and "__module__" not in vars(value)
            )
            if self._is_own(home) or not is_defined_there:
                self._watch(value, CLASS, value.__name__)
        else:
            self._pending.append((kind, name))
            if kind is FunctionType:
                self._scan_code(value)
                self._pending += zip(
                    value.__closure__ or (), value.__code__.co_freevars, strict=True
                )
            for facet in _choose_facets(value):
                if facet is INSTANCE and kind is FunctionType:
                    self._pending.append((vars(value), name))
                else:
                    self._watch(value, facet, name)

    def _scan_code(self, function: FunctionType) -> bool:
        """Watch the globals that a function names. Return whether its code is new user code."""
        names = function.__globals__
        code = function.__code__
        if (id(names), code) in self._globals or not self._is_own(names):
            return False
        self._globals.add((id(names), code))
        for instruction in _list_instructions(code):
            word = instruction.argval
            operation = instruction.opname
            if not isinstance(word, str) or word.startswith("__"):
                continue
            if "FAST" not in operation:
                self._words.add(word)
            if operation == "IMPORT_NAME":
                self._pending.append((sys.modules.get(word), word))
            elif (
                operation == "STORE_GLOBAL"
                or "globals" in code.co_names
                or (operation.endswith("GLOBAL") and word in names)
            ):
                self._watch_global(names, word)
        return True

    def _watch_global(self, names: dict[str, Any], name: str) -> None:
        if (id(names), name) not in self._globals:
            self._globals.add((id(names), name))
            self._watch(names, build_global_facet(name), name)

    def _watch(self, value: Any, facet: Facet, name: str) -> None:
        try:
            saved = _save_facet(value, facet, name)
        except BadMachine as error:
            self.refusals.append(error)
            return
        if facet.write:
            has_view = facet in (DICT, CLASS) or type(value) in (list, set, deque, OrderedDict)
            (self._quiet if has_view else self._polled).append(saved)
        if facet in (DICT, CLASS):
            for key, child in pair_items(saved.contents):
                self._pending += [(key, name), (child, key if type(key) is str else name)]
        elif facet is not NATIVE:
            self._pending += [(child, name) for child in saved.contents]

    def _build_views(self) -> None:
        quiet = self._quiet
        self._quiet = []
        self._views = []
        for saved in quiet:
            if saved.has_changed():
                self._polled.append(saved)
                continue
            self._quiet.append(saved)
            owner = vars(saved.owner) if saved.facet is CLASS else saved.owner
            if saved.facet is DICT:
                self._views += [dict[Any, Any].keys(owner), dict[Any, Any].values(owner)]
            else:
                self._views += [owner, owner.values()] if hasattr(owner, "values") else [owner]
            self._views.append((ABSENT,))  # or an item could move to the next container unseen
        self._viewed = tuple(chain.from_iterable(self._views))

    def list_changes(self) -> list[SavedFacet]:
        """Return the original contents of each tracked object that has changed."""
        if not _are_identical(tuple(chain.from_iterable(self._views)), self._viewed):
            self._build_views()
        return [saved for saved in self._polled if saved.has_changed()]


class HeapEncoder:
    """Computes the key and layout (see `Freezer`) of one snapshot, and saves its mutable parts."""

    def __init__(self, heap: Heap, is_fixed: Callable[[Any], bool]) -> None:
        self._heap = heap
        self._is_fixed = is_fixed
        self._numbers: dict[int, tuple[int, Any]] = {}
        self.saved: list[SavedFacet] = []
        self.layout: list[Any] = []

    def encode(self, value: Any, name: str) -> Any:
        kind: Any = type(value)
        if kind in SCALARS:
            return value if kind is str or kind is int else (kind, repr(value))
        if kind is tuple:
            return kind, *[self.encode(item, name) for item in value]
        heap = self._heap
        if id(value) in heap.tracked and kind is not frozenset:
            return "tracked", id(value)
        if id(value) in self._numbers:
            return "same as", self._numbers[id(value)][0]
        if isinstance(value, NAMED_TYPES) or self._is_fixed(value):
            heap.track(value, name)
            return "tracked", id(value)
        if id(kind) not in heap.tracked:
            heap.track(kind, name)
        if kind is FunctionType:
            heap.track_globals(value)
        facets = _choose_facets(value)
        if not facets and list_facets(kind):
            return "inert", id(value)
        if not facets or any(facet.write for facet in facets):
            self._numbers[id(value)] = len(self._numbers), value
        return kind, *[self.encode_facet(value, facet, name) for facet in facets]

    def encode_facet(self, value: Any, facet: Facet, name: str) -> Any:
        saved = _save_facet(value, facet, name)
        if facet.write:
            self.saved.append(saved)
        return self._encode_contents(saved)

    def encode_changes(self, changes: list[SavedFacet]) -> tuple[Any, ...]:
        """Encode the tracked objects whose contents no longer equal the original ones."""
        keys = []
        for old in changes:
            key = self.encode_facet(old.owner, old.facet, old.name)
            if key != self._fork()._encode_contents(old):
                keys.append((id(old), key))
        return tuple(keys)

    def encode_items(self, items: list[tuple[Any, Any]], name: str) -> tuple[Any, ...]:
        """Encode a dictionary's items, whatever their order."""
        ranks = [self._rank(key, name) for key, _ in items]
        self.layout.append(tuple(ranks))
        ordered = [items[index] for index in sorted(range(len(items)), key=ranks.__getitem__)]
        return tuple(
            (key, self.encode(item, key)) if type(key) is str else self.encode((key, item), name)
            for key, item in ordered
        )

    def _encode_contents(self, saved: SavedFacet) -> Any:
        _, facet, contents, name, frozen = saved
        if facet is NATIVE:
            return frozen
        if facet is DICT or facet is CLASS:
            return self.encode_items(list(pair_items(contents)), name)
        if facet is SET or facet is FROZENSET:
            contents = tuple(sorted(contents, key=lambda item: self._rank(item, name)))
        return self.encode(contents, name)

    def _rank(self, value: Any, name: str) -> str:
        return value if type(value) is str else f"\0{self._fork().encode(value, name)}"

    def _fork(self) -> HeapEncoder:
        fork = HeapEncoder(self._heap, self._is_fixed)
        fork._numbers = dict(self._numbers)
        return fork
