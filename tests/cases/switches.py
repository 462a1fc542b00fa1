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
    """Replace `function` in every loaded module of pinfold and the tests that refers to it."""
    found = 0
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] in ("pinfold", "tests"):
            for name, value in list(vars(module).items()):
                if value is function:
                    patch.setattr(module, name, other)
                    found += 1
    assert found, f"no loaded module refers to {function}"


def wrapped(
    patch: pytest.MonkeyPatch, function: Callable[..., Any], around: Callable[..., Any]
) -> None:
    """Replace `function` everywhere with a call of `wrapper(function, *args, **kwargs)`."""

    def instead(*args: Any, **named: Any) -> Any:
        return around(function, *args, **named)

    everywhere(patch, function, instead)


def wrapped_method(
    patch: pytest.MonkeyPatch, owner: type, name: str, around: Callable[..., Any]
) -> None:
    """Replace a method with a call of `wrapper(method, self, *args, **kwargs)`."""
    method = getattr(owner, name)

    def instead(*args: Any, **named: Any) -> Any:
        return around(method, *args, **named)

    patch.setattr(owner, name, instead)
