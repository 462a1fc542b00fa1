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

from tests.support.directory_harness import DirectoryHarness
from tests.support.node_harness import NodeHarness

ROOT = Path(__file__).resolve().parents[2]
TEMP_PATH = re.compile(rf"{re.escape(tempfile.gettempdir())}/\S*?(?=[\s'\",:]|$)")
"""Matches a path in the temporary folder."""

INVARIANTS = "invariants"
"""The oracle for the state machines' built-in invariants.

It covers both `invariants.py` modules, and the violations that the core raises directly.
"""
CRASH = "crash"
"""The oracle for an unexpected exception, which any check can encounter."""
SHARED_ORACLES = (INVARIANTS, CRASH)
"""The oracles that all checks share. A check that killed only through these may look for
another.
"""

PRODUCT = ("core/", "backends/", "transport/", "pinfold/")
OWN_ORACLES = ("pinfold/testing/", "pinfold/verify/")
"""Path prefixes of the package's checking tools. Each of their files is a separate oracle."""
FAULTY_BACKENDS = "pinfold/testing/faulty_"
MUTANT_MODULES = (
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

HARNESSES = ("tests/support/directory_harness.py", "tests/support/node_harness.py")
EXPECTATION_METHODS = frozenset(
    method.__name__
    for method in (
        DirectoryHarness.expect_no_change,
        DirectoryHarness.expect_refusal,
        DirectoryHarness.create,
        DirectoryHarness.put,
        DirectoryHarness.pin,
        DirectoryHarness.ref,
        DirectoryHarness.start_move,
        DirectoryHarness.add_replica,
        NodeHarness.expect_no_change,
        NodeHarness.expect_refusal,
        NodeHarness.put,
        NodeHarness.read,
    )
)
"""The harness methods that assert their caller's expectation, so that the caller is the oracle.

For any other assertion in a harness, the harness is the oracle.
"""


@define(frozen=True)
class Kill:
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


def are_independent(kill: Kill, other: Kill) -> bool:
    return kill.driver != other.driver and kill.oracle != other.oracle


def find_fastest_pair(kills: list[Kill]) -> tuple[Kill, Kill] | None:
    """Return the two independent kills with the least total time, or None if no two are
    independent.
    """
    pairs = [
        (a, b) for index, a in enumerate(kills) for b in kills[index + 1 :] if are_independent(a, b)
    ]
    return min(pairs, key=lambda pair: pair[0].seconds + pair[1].seconds, default=None)


def identify_oracle(error: BaseException) -> str:
    """Return an exception's oracle, based on the innermost repository file in its traceback."""
    if isinstance(error, BaseExceptionGroup):
        return identify_oracle(error.exceptions[0])
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename).resolve()
        if not path.is_relative_to(ROOT) or ".venv" in path.parts:
            continue
        name = path.relative_to(ROOT).as_posix()
        if name in HARNESSES and frame.name in EXPECTATION_METHODS:
            continue
        if name.startswith(MUTANT_MODULES):
            return CRASH
        if not name.startswith(PRODUCT) or (
            name.startswith(OWN_ORACLES) and not name.startswith(FAULTY_BACKENDS)
        ):
            return name
        return INVARIANTS if type(error).__name__ == "InvariantViolation" else CRASH
    return CRASH


def format_failure(error: BaseException) -> str:
    """Format an exception on one line, without paths that are specific to this host."""
    text = TEMP_PATH.sub("", " ".join(str(error).replace(f"{ROOT}/", "").split()))
    return f"{type(error).__name__}: {text}"[:160]
