"""The `Mutant` class, and the decorator that declares a function as a mutant."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from attrs import define

from pinfold.verify.mutants.patching import Patcher


@define(frozen=True)
class Mutant:
    """One deliberate bug, and the patch that introduces it."""

    name: str
    family: str
    """The part of the system that has the bug, such as "fencing"."""
    breaks: str
    """The names of what the bug violates, separated by "; ".

    Each is a rule of specs/protocol.md, a row of specs/why.md or an invariant ID.
    """
    what: str
    """A one-line description of the bug."""
    apply: Callable[[Any], None]
    """The function that introduces the bug through the patcher that it receives."""
    make_patcher: Callable[[], Any] = Patcher
    """The patcher's constructor. The patcher's `undo()` must restore the original code."""
    case: str = ""
    """The ID of the bug case (tests/cases) whose test must detect the bug, or "" if none."""
    tests: tuple[str, ...] = ()
    """Substrings of the IDs of tests that target the bug."""
    slow: bool = False
    """Whether the case's test starts processes, or detects the bug only through a timeout."""

    @contextmanager
    def inject(self) -> Iterator[None]:
        """Introduce the bug for the duration of a `with` block."""
        patcher = self.make_patcher()
        try:
            self.apply(patcher)
            yield
        finally:
            patcher.undo()


def declare_mutant(
    family: str, breaks: str, what: str, *, name: str = "", **options: Any
) -> Callable[[Callable[[Any], None]], Mutant]:
    """Return a decorator that turns a patching function into a `Mutant`.

    The function `inject_bug_NAME` declares the mutant NAME, unless `name` is given. Users pass the
    names of shipped mutants on the command line, so those must not change.

    `options` sets the optional fields of `Mutant`.
    """

    def make_mutant(apply: Callable[[Any], None]) -> Mutant:
        return Mutant(name or derive_mutant_name(apply), family, breaks, what, apply, **options)

    return make_mutant


def derive_mutant_name(apply: Callable[[Any], None]) -> str:
    """Return the default name of the mutant that a patching function declares."""
    return apply.__name__.removeprefix("inject_bug_")


def find_mutants(*namespaces: Mapping[str, object]) -> list[Mutant]:
    """Return the mutants in the given module namespaces, in order of declaration."""
    return [
        value
        for namespace in namespaces
        for value in namespace.values()
        if isinstance(value, Mutant)
    ]
