"""The decorator that declares a bug case's mutant, and helpers that patch the product's code.

The `faults_*` modules declare the mutants, and `mutants.py` collects them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest

from pinfold.verify.mutants.declaration import Mutant, derive_mutant_name
from tests.mutants.record import declare_test_mutant

MUTANT_ENV_VAR = "PINFOLD_CASE_MUTANT"
"""The environment variable that passes the active mutant's name to child processes."""


def declare_mutant_for_known_bug(
    case: str, family: str, breaks: str, what: str, **options: Any
) -> Callable[[Callable[[pytest.MonkeyPatch], None]], Mutant]:
    """Return a decorator that declares the mutant of a bug case.

    It works like `declare_test_mutant`, and also passes the mutant's name to child processes.
    """

    def make_mutant(apply: Callable[[pytest.MonkeyPatch], None]) -> Mutant:
        name = options.get("name") or derive_mutant_name(apply)

        @wraps(apply)
        def apply_and_set_env_var(patch: pytest.MonkeyPatch) -> None:
            patch.setenv(MUTANT_ENV_VAR, name)
            apply(patch)

        return declare_test_mutant(family, breaks, what, case=case, **options)(
            apply_and_set_env_var
        )

    return make_mutant


def replace_everywhere(
    patch: pytest.MonkeyPatch, function: Callable[..., Any], replacement: Callable[..., Any]
) -> None:
    """Replace `function` in every loaded module of pinfold and the tests that refers to it."""
    count = 0
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] in ("pinfold", "tests"):
            for name, value in list(vars(module).items()):
                if value is function:
                    patch.setattr(module, name, replacement)
                    count += 1
    assert count, f"no loaded module refers to {function}"


def wrap_function(
    patch: pytest.MonkeyPatch, function: Callable[..., Any], wrapper: Callable[..., Any]
) -> None:
    """Replace `function` everywhere with a call of `wrapper(function, *args, **kwargs)`."""

    def call_wrapper(*args: Any, **kwargs: Any) -> Any:
        return wrapper(function, *args, **kwargs)

    replace_everywhere(patch, function, call_wrapper)


def wrap_method(
    patch: pytest.MonkeyPatch, owner: type, name: str, wrapper: Callable[..., Any]
) -> None:
    """Replace a method with a call of `wrapper(method, self, *args, **kwargs)`."""
    method = getattr(owner, name)

    def call_wrapper(*args: Any, **kwargs: Any) -> Any:
        return wrapper(method, *args, **kwargs)

    patch.setattr(owner, name, call_wrapper)
