"""Swap a mutant's code into the imported functions. Import-time code needs `fresh.py` instead."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from types import CodeType, FunctionType

from tests.mutation.mutants import Mutant


def find_function_objects(paths: Iterable[str]) -> dict[str, list[FunctionType]]:
    """Return all function objects defined in these files, by file."""
    by_path: dict[str, list[FunctionType]] = {path: [] for path in paths}
    resolve = cache(os.path.realpath)
    gc.unfreeze()
    for candidate in gc.get_objects():
        if type(candidate) is FunctionType:
            functions = by_path.get(resolve(candidate.__code__.co_filename))
            if functions is not None:
                functions.append(candidate)
    return by_path


def install_mutant(functions: Sequence[FunctionType], mutant: Mutant) -> None:
    """Replace the code of the mutated function's objects, including its nested functions.

    Every existing reference to the function then runs the mutant.
    """
    module_code = compile(mutant.source, mutant.module, "exec", dont_inherit=True)
    # Raises `ValueError` if a name has several definitions, as a property with a setter has.
    (changed,) = (
        code for code in walk_code_objects(module_code) if code.co_qualname == mutant.function
    )
    # A decorator's inner function was created at import, so it needs its own replacement.
    inner = {
        code.co_qualname: code for code in walk_code_objects(changed) if code.co_name[0] != "<"
    }
    for function in functions:
        if code := inner.get(function.__code__.co_qualname):
            function.__code__ = code


def walk_code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code_objects(constant)
