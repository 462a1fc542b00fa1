"""Kills: which check detected a mutant, on which input, and with which oracle.

Two kills are independent only if they share neither their source of inputs (`driver`) nor their
oracle. The oracle is derived from the failure: it is the file whose assertion failed or whose
property was violated. Two checks that both end in a built-in invariant of the state machines
therefore count as one.
"""

from __future__ import annotations

import re
import tempfile
import traceback
from pathlib import Path

from attrs import asdict, define

from tests.support.directory_harness import World
from tests.support.node_harness import NodeWorld

ROOT = Path(__file__).resolve().parents[2]
ELSEWHERE = re.compile(rf"{re.escape(tempfile.gettempdir())}/\S*?(?=[\s'\",:]|$)")
"""Matches a path in the temporary folder."""

INVARIANTS = "invariants"
"""The oracle for the state machines' built-in invariants.

It covers both `invariants.py` modules, and the violations that the core raises directly.
"""
CRASH = "crash"
"""The oracle for an unexpected exception, which any check can encounter."""
SHARED = (INVARIANTS, CRASH)
"""The oracles that all checks share. A check that killed only through these may look for
another.
"""

PRODUCT = ("core/", "backends/", "transport/", "pinfold/")
OWN_ORACLES = ("pinfold/testing/", "pinfold/verify/")
"""Path prefixes of the package's checking tools. Each of their files is a separate oracle."""
BAD = "pinfold/testing/faulty_"
FAULTS = (
    "pinfold/verify/mutants/",
    "proofs/canaries",
    "tests/cases/faults_",
    "tests/cases/switches",
    "tests/model_based/test_mutants_die",
    "tests/mutants/",
)
"""Path prefixes of the modules that define mutants.

An exception that a mutant's own code raises counts as a crash, not as an oracle's verdict.
"""

WORLDS = ("tests/support/directory_harness.py", "tests/support/node_harness.py")
VOICES = frozenset(
    method.__name__
    for method in (
        World.changes_nothing,
        World.refused,
        World.create,
        World.put,
        World.pin,
        World.ref,
        World.move,
        World.replica,
        NodeWorld.changes_nothing,
        NodeWorld.refused,
        NodeWorld.put,
        NodeWorld.read,
    )
)
"""The harness methods that assert their caller's expectation, so that the caller is the oracle.

For any other assertion in a harness, the harness is the oracle.
"""


@define(frozen=True)
class Death:
    """One detection of a mutant by a check.

    - `point` is the input: a test, world, seed, contract or slice.
    - `said` is the failure message, on one line.
    - `seconds` is the CPU time.
    - `blind` is true if the built-in invariants were disabled.
    """

    check: str
    driver: str
    point: str
    oracle: str
    said: str
    seconds: float = 0.0
    blind: bool = False

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def independent(one: Death, other: Death) -> bool:
    return one.driver != other.driver and one.oracle != other.oracle


def pair_of(deaths: list[Death]) -> tuple[Death, Death] | None:
    """Return the two independent kills with the least total time, or None if no two are
    independent.
    """
    pairs = [(a, b) for at, a in enumerate(deaths) for b in deaths[at + 1 :] if independent(a, b)]
    return min(pairs, key=lambda pair: pair[0].seconds + pair[1].seconds, default=None)


def oracle_of(error: BaseException) -> str:
    """Return an exception's oracle, based on the innermost repository file in its traceback."""
    if isinstance(error, BaseExceptionGroup):
        return oracle_of(error.exceptions[0])
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename).resolve()
        if not path.is_relative_to(ROOT) or ".venv" in path.parts:
            continue
        name = path.relative_to(ROOT).as_posix()
        if name in WORLDS and frame.name in VOICES:
            continue
        if name.startswith(FAULTS):
            return CRASH
        if not name.startswith(PRODUCT) or (
            name.startswith(OWN_ORACLES) and not name.startswith(BAD)
        ):
            return name
        return INVARIANTS if type(error).__name__ == "InvariantViolation" else CRASH
    return CRASH


def line_of(error: BaseException) -> str:
    """Format an exception on one line, without paths that are specific to this host."""
    text = ELSEWHERE.sub("", " ".join(str(error).replace(f"{ROOT}/", "").split()))
    return f"{type(error).__name__}: {text}"[:160]
