"""Tracing of the functions that an input calls, and of those that a mutant replaces.

If the two sets are disjoint, the input cannot detect the mutant. A mutant whose patch cannot be
located, such as one in a third-party library, is assumed to affect every input.
"""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from pinfold.core.directory.records.table import Transition
from pinfold.verify.mutants.declaration import Mutant
from tests.mutants.kills import PRODUCT, ROOT


@cache
def name_of(code: CodeType) -> str:
    """Return a name such as `core/driver.py:Driver.flush`, or "" for code outside the product."""
    path = Path(code.co_filename)
    if ".venv" in path.parts or not path.is_absolute():
        return ""
    path = path.resolve()
    if not path.is_relative_to(ROOT):
        return ""
    name = path.relative_to(ROOT).as_posix()
    return f"{name}:{code.co_qualname}" if name.startswith(PRODUCT) else ""


@contextmanager
def watched() -> Iterator[set[CodeType]]:
    """Collect the code objects of all functions called in a `with` block, also in new threads."""
    seen: set[CodeType] = set()

    def called(frame: FrameType, event: str, argument: Any) -> None:
        seen.add(frame.f_code)

    threading.settrace(called)
    sys.settrace(called)
    try:
        yield seen
    finally:
        sys.settrace(None)
        threading.settrace(None)  # type: ignore[arg-type]


def names(seen: set[CodeType]) -> list[str]:
    # Copy the set, because other threads may still add to it.
    return sorted({name for code in seen.copy() if (name := name_of(code))})


Place = tuple[str, Any]


def _things() -> dict[Place, Any]:
    """Return the current value of every module global, dict entry and class attribute of
    pinfold.
    """
    found: dict[Place, Any] = {}
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] != "pinfold":
            continue
        for name, value in list(vars(module).items()):
            if name.startswith("__"):
                continue
            place = f"{module_name}.{name}"
            found[place, None] = value
            if type(value) is dict:
                found.update({(place, repr(key)): entry for key, entry in value.items()})
            elif isinstance(value, type) and value.__module__ == module_name:
                found.update(
                    {
                        (place, key): entry
                        for key, entry in vars(value).items()
                        if key[:2] != "__" or callable(entry)
                    }
                )
    return found


def _code_of(thing: Any, other: Any) -> Iterator[CodeType]:
    """Yield the code objects that run when `original` is used.

    For a class that is replaced by a subclass, yield only the methods that the subclass overrides.
    """
    if isinstance(thing, functools.partial):
        thing = thing.func
    if isinstance(thing, Transition):
        for function in (thing.body, thing.others, *(check.predicate for check in thing.checks)):
            if function is not None:
                yield function.__code__
    elif isinstance(thing, tuple):
        for part in thing:
            yield from _code_of(part, None)
    elif isinstance(thing, type):
        for base in getattr(other, "__mro__", ()):
            if base is thing:
                break
            for name in vars(base):
                yield from _code_of(getattr(thing, name, None), None)
    elif isinstance(thing, staticmethod | classmethod):
        yield from _code_of(thing.__func__, None)
    else:
        code = getattr(thing, "__code__", None)
        if isinstance(code, CodeType):
            yield code


def replaced_by(mutant: Mutant, things: Callable[[], dict[Place, Any]] = _things) -> set[str]:
    """Return the names of the functions that a mutant replaces, or an empty set if they are
    unknown.
    """
    before = things()
    with mutant.inject():
        after = things()
    found: set[str] = set()
    for place, thing in before.items():
        other = after.get(place)
        if other is not thing:
            found.update(name for code in _code_of(thing, other) if (name := name_of(code)))
    return found
