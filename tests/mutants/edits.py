"""Mutants that are one edit of a function's source."""

from __future__ import annotations

import importlib
import inspect
from types import FunctionType

from pinfold.verify.mutants.declaration import Mutant
from pinfold.verify.mutants.patching import Patcher


def declare_edit(
    name: str, family: str, breaks: str, what: str, function: str, old: str, new: str
) -> Mutant:
    """Return the mutant that replaces `old`, which must occur once in `function`, with `new`.

    `function` is the dotted path of a top-level function below `pinfold.core`.
    """

    def apply_edit(patcher: Patcher) -> None:
        module_name, _, function_name = f"pinfold.core.{function}".rpartition(".")
        module = importlib.import_module(module_name)
        original = getattr(module, function_name)
        lines, first = inspect.getsourcelines(original)
        source = "".join(lines)
        if source.count(old) != 1:
            raise LookupError(f"{function} has {old!r} {source.count(old)} times, not once")
        edited = "\n" * (first - 1) + source.replace(old, new)
        defined: dict[str, FunctionType] = {}
        code = compile(edited, original.__code__.co_filename, "exec")
        exec(code, vars(module), defined)  # noqa: S102
        patcher.replace_function(original, defined[function_name])
        if ".transitions." in function:
            patcher.replace_transition_body(original, defined[function_name])

    return Mutant(name, family, breaks, what, apply_edit)
