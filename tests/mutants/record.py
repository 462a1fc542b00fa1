"""The mutant families, the null mutant, and the decorator that declares a test-only mutant."""

from __future__ import annotations

from functools import partial

import pytest

from pinfold.verify.mutants.declaration import Mutant, declare_mutant

FAMILIES = (
    "fencing",
    "holds",
    "guards",
    "writing",
    "move",
    "capacity",
    "exactly-once",
    "durability order",
    "inventory",
    "lease expiry",
    "restore",
    "store",
    "loop",
    "tier",
    "transport",
    "client",
)

NULL_MUTANT = Mutant("nothing", "", "", "the unmodified code", lambda patcher: None)
"""A mutant that changes nothing.

Every check must pass with it. Otherwise that check's failure with a real mutant proves nothing.
"""

declare_test_mutant = partial(declare_mutant, make_patcher=pytest.MonkeyPatch)
"""Like `declare_mutant`, for a function that patches the code through `pytest.MonkeyPatch`."""
