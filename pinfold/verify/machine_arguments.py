"""Detects the callbacks of a `transitions.Machine` that read a trigger's arguments.

The checker supplies none, so it would try only one of the steps that such a trigger stands for.
"""

from __future__ import annotations

import ast
import builtins
import dis
import inspect
import linecache
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from types import CodeType
from typing import Any

from pinfold.verify.machine_heap import is_library
from pinfold.verify.machine_states import BadMachine


def refuse_arguments(label: str, reason: str) -> BadMachine:
    return BadMachine(
        f"trigger {label!r} needs arguments ({reason}): replace it with a trigger for each value, "
        'as in `add_transition("pay 5", "open", "open", after=lambda *_: model.pay(amount=5))`, or '
        "yield each value from `successors`"
    )


@contextmanager
def watch_arguments(
    machine: Any, reasons: list[str], is_trigger: Callable[[Any], bool]
) -> Iterator[None]:
    """Watch one step, and add each read of a missing argument to `reasons`."""
    event_types: dict[Any, Any] = {}
    is_forwarded = False
    resolve = machine.resolve_callable

    def resolve_and_inspect(name: Any, event: Any) -> Any:
        nonlocal is_forwarded
        callback = resolve(name, event)
        # Later events come from callbacks, which choose their arguments. But a trigger that is
        # itself a callback passes on those of the first event.
        if not event_types or (is_forwarded and not (event.args or event.kwargs)):
            event_types.setdefault(event, type(event))
        if event in event_types:
            if machine.send_event:
                event.__class__ = _make_watched_type(event_types[event])
            elif is_trigger(callback):
                is_forwarded = True
            else:
                reasons.extend(_list_missing_arguments(callback))
        return callback

    was_overridden = "resolve_callable" in vars(machine)
    vars(machine)["resolve_callable"] = resolve_and_inspect
    try:
        yield
    finally:
        if was_overridden:
            vars(machine)["resolve_callable"] = resolve
        else:
            del vars(machine)["resolve_callable"]
        for event, kind in event_types.items():
            event.__class__ = kind
            reasons += vars(event).pop("_argument_reads", [])


@lru_cache(maxsize=16)
def _make_watched_type(kind: type) -> type:
    """Return a subclass of an event's type that records reads of `args` and `kwargs`."""

    def get_attribute(event: Any, name: str) -> Any:
        if name in ("args", "kwargs"):
            reader = sys._getframe(1)
            if not str(reader.f_globals.get("__name__")).startswith("transitions."):
                reads = vars(event).setdefault("_argument_reads", [])
                reads.append(f"{reader.f_code.co_name} reads event.{name}")
        return object.__getattribute__(event, name)

    return type(kind.__name__, (kind,), {"__getattribute__": get_attribute})


def _list_missing_arguments(callback: Any) -> Iterator[str]:
    function: Any = callback
    keywords: set[str] = set()
    while isinstance(function, partial):
        keywords.update(function.keywords)
        function = function.func
    if callable(function) and not inspect.isroutine(function):
        function = function.__call__
    is_method = inspect.ismethod(function)
    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None)
    if code is None:
        return
    package = str(function.__module__).partition(".")[0]
    if package in sys.stdlib_module_names and is_library(function.__globals__):
        return
    for name in inspect.signature(callback).parameters:
        if name in keywords or name not in _list_read_variables(code):
            continue
        if is_method or name not in _list_captured_defaults(code, code.co_filename):
            yield f"{code.co_name} reads {name!r}"


@lru_cache(maxsize=1024)
def _list_read_variables(code: CodeType) -> set[str]:
    names = set(code.co_cellvars)
    for instruction in dis.get_instructions(code):
        if "LOAD_FAST" in instruction.opname:
            operand = instruction.argval
            names.update([operand] if isinstance(operand, str) else operand)
    return names


@lru_cache(maxsize=1024)
def _list_captured_defaults(code: CodeType, file: str) -> set[str]:
    """Return the parameters that only capture a variable, as in `lambda seat=seat: ...`.

    Only the source tells them from optional arguments. Without it, the result is empty.
    """
    linecache.checkcache(file)  # the playground checks each edit under the same file name
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:
        return set()
    captured = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda | ast.FunctionDef) and node.lineno == code.co_firstlineno:
            spec = node.args
            pairs = [
                *zip(reversed(spec.posonlyargs + spec.args), reversed(spec.defaults), strict=False),
                *zip(spec.kwonlyargs, spec.kw_defaults, strict=True),
            ]
            captured |= {each.arg for each, default in pairs if default and _has_variable(default)}
    return captured


def _has_variable(expression: ast.expr) -> bool:
    nodes = list(ast.walk(expression))
    names = {node.id for node in nodes if isinstance(node, ast.Name) and node.id.islower()}
    # A call of a built-in, as in `float("inf")`, spells a constant.
    called = {ast.unparse(node.func) for node in nodes if isinstance(node, ast.Call)}
    return bool(names - (called & vars(builtins).keys()))
