"""Context managers that disable the state machines' built-in invariants, or the promises.

This shows which mutants a check detects with its own assertions, when no invariant fails first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import pytest

from pinfold.core.directory import invariants
from pinfold.core.node import invariants as node_invariants
from pinfold.verify.promises import step
from tests.cases.switches import replace_everywhere

INVARIANT_CHECKS = (
    invariants.check_group,
    invariants.check_all,
    invariants.check_state_never_regresses,
    node_invariants.check_node,
    node_invariants.check_fencing_tokens_monotonic,
)


@contextmanager
def disable_invariants(active: bool = True) -> Iterator[None]:
    """Disable the directory's and the node's invariants in a `with` block, if `active` is true."""
    with pytest.MonkeyPatch.context() as patch:
        for check in INVARIANT_CHECKS if active else ():
            replace_everywhere(patch, check, lambda *args, **kwargs: None)
        yield


@contextmanager
def disable_promises(invariants: Collection[str]) -> Iterator[None]:
    """Make the checks in `pinfold.verify.promises` ignore these IDs in a `with` block."""
    require = step.require

    def require_others(condition: object, invariant: str, message: str) -> None:
        if invariant not in invariants:
            require(condition, invariant, message)

    with pytest.MonkeyPatch.context() as patch:
        replace_everywhere(patch, require, require_others)
        yield
