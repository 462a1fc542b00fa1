"""The decorator that declares a bug case's mutant, and helpers that patch the product's code.

The `faults_*` modules declare the mutants, and `mutants.py` collects them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest

from pinfold.verify.mutants.declaration import Mutant
from tests.mutants.record import declare_test_mutant

VARIABLE = "PINFOLD_CASE_MUTANT"
"""The environment variable that names the mutant that child processes must inject too."""


def declare_case_mutant(
    case: str, family: str, breaks: str, what: str, **options: Any
) -> Callable[[Callable[[pytest.MonkeyPatch], None]], Mutant]:
    """Like `declare_test_mutant`, for the mutant of a bug case. Child processes inherit it."""

    def declare(apply: Callable[[pytest.MonkeyPatch], None]) -> Mutant:
        @wraps(apply)
        def apply_and_export(patch: pytest.MonkeyPatch) -> None:
            patch.setenv(VARIABLE, apply.__name__)
            apply(patch)

        return declare_test_mutant(family, breaks, what, case=case, **options)(apply_and_export)

    return declare


def everywhere(
    patch: pytest.MonkeyPatch, function: Callable[..., Any], other: Callable[..., Any]
) -> None:
    """`other` in place of `function` in every module that has it under a name of its own, tests
    included.
    """
    found = 0
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] in ("pinfold", "tests"):
            for name, value in list(vars(module).items()):
                if value is function:
                    patch.setattr(module, name, other)
                    found += 1
    assert found, f"{function} is nowhere"


def wrapped(
    patch: pytest.MonkeyPatch, function: Callable[..., Any], around: Callable[..., Any]
) -> None:
    """`around(function, *arguments)` in place of `function`, everywhere."""

    def instead(*args: Any, **named: Any) -> Any:
        return around(function, *args, **named)

    everywhere(patch, function, instead)


def wrapped_method(
    patch: pytest.MonkeyPatch, owner: type, name: str, around: Callable[..., Any]
) -> None:
    """`around(method, self, *arguments)` in place of a method."""
    method = getattr(owner, name)

    def instead(*args: Any, **named: Any) -> Any:
        return around(method, *args, **named)

    patch.setattr(owner, name, instead)
