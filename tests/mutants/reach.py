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
def format_qualified_function_name(code: CodeType) -> str:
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
def trace_calls() -> Iterator[set[CodeType]]:
    """Collect the code objects of all functions called in a `with` block, also in new threads."""
    seen: set[CodeType] = set()

    def on_call(frame: FrameType, event: str, argument: Any) -> None:
        seen.add(frame.f_code)

    threading.settrace(on_call)
    sys.settrace(on_call)
    try:
        yield seen
    finally:
        sys.settrace(None)
        threading.settrace(None)  # type: ignore[arg-type]


def list_called_function_names(code_objects: set[CodeType]) -> list[str]:
    # Copy the set, because other threads may still add to it.
    return sorted(
        {name for code in code_objects.copy() if (name := format_qualified_function_name(code))}
    )


Binding = tuple[str, Any]


def _snapshot_globals_and_class_attributes() -> dict[Binding, Any]:
    """Return the current value of every module global, dict entry and class attribute of
    pinfold.
    """
    found: dict[Binding, Any] = {}
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] != "pinfold":
            continue
        for name, value in list(vars(module).items()):
            if name.startswith("__"):
                continue
            binding = f"{module_name}.{name}"
            found[binding, None] = value
            if type(value) is dict:
                found.update({(binding, repr(key)): entry for key, entry in value.items()})
            elif isinstance(value, type) and value.__module__ == module_name:
                found.update(
                    {
                        (binding, key): entry
                        for key, entry in vars(value).items()
                        if key[:2] != "__" or callable(entry)
                    }
                )
    return found


def _iter_code_objects(original: Any, replacement: Any) -> Iterator[CodeType]:
    """Yield the code objects that run when `original` is used.

    For a class that is replaced by a subclass, yield only the methods that the subclass overrides.
    """
    if isinstance(original, functools.partial):
        original = original.func
    if isinstance(original, Transition):
        for function in (
            original.body,
            original.others,
            *(check.predicate for check in original.checks),
        ):
            if function is not None:
                yield function.__code__
    elif isinstance(original, tuple):
        for part in original:
            yield from _iter_code_objects(part, None)
    elif isinstance(original, type):
        for base in getattr(replacement, "__mro__", ()):
            if base is original:
                break
            for name in vars(base):
                yield from _iter_code_objects(getattr(original, name, None), None)
    elif isinstance(original, staticmethod | classmethod):
        yield from _iter_code_objects(original.__func__, None)
    else:
        code = getattr(original, "__code__", None)
        if isinstance(code, CodeType):
            yield code


def find_replaced_functions(
    mutant: Mutant,
    snapshot: Callable[[], dict[Binding, Any]] = _snapshot_globals_and_class_attributes,
) -> set[str]:
    """Return the names of the functions that a mutant replaces, or an empty set if they are
    unknown.
    """
    before = snapshot()
    with mutant.inject():
        after = snapshot()
    found: set[str] = set()
    for binding, original in before.items():
        replacement = after.get(binding)
        if replacement is not original:
            found.update(
                name
                for code in _iter_code_objects(original, replacement)
                if (name := format_qualified_function_name(code))
            )
    return found
