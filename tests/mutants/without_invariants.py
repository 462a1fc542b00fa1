"""The machines without their own invariants: what a check sees by itself, and not because a machine
stopped at once.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from pinfold.core.directory import invariants
from pinfold.core.node import invariants as node_invariants
from tests.cases.switches import everywhere

CHECKS = (
    invariants.check_group,
    invariants.check_all,
    invariants.check_progress,
    node_invariants.check_node,
    node_invariants.check_links_monotonic,
)


@contextmanager
def blind(on: bool = True) -> Iterator[None]:
    """With `on`, nobody asks `core/directory/invariants.py` and `core/node/invariants.py` while the
    block runs.
    """
    with pytest.MonkeyPatch.context() as patch:
        for check in CHECKS if on else ():
            everywhere(patch, check, lambda *given, **named: None)
        yield
