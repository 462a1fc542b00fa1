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
"""The oracle name for a failure of the state machines' built-in invariants.

It covers both `invariants.py` modules, and the violations that the core raises directly.
"""
PROMISES = "pinfold/verify/promises/step.py"
"""The oracle name for a broken promise, because all checks of promises raise there."""
CRASH = "crash"
"""The oracle name for an unexpected exception, which any check can encounter."""
SHARED_ORACLES = (INVARIANTS, CRASH)
"""The oracles that all checks have in common.

Two kills by the same oracle are not independent. So after such a kill, a check keeps trying to
detect the mutant with its own assertions.
"""

PRODUCT = ("core/", "backends/", "transport/", "pinfold/")
OWN_ORACLES = ("pinfold/testing/", "pinfold/verify/")
"""Path prefixes of pinfold's verification tools. Each of their files counts as a separate
oracle.
"""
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

An exception raised in these modules counts as a crash, not as a failed assertion of a test.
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
"""The harness methods that assert on behalf of the calling test.

A failure in one of them is attributed to the caller's file. Any other failure in a harness is
attributed to the harness.
"""


@define(frozen=True)
class Kill:
    """One detection of a mutant by a check.

    - `point` is the input: a test, world, seed, proof contract or TLA+ configuration.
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


def do_kills_differ_in_driver_and_oracle(kill: Kill, other: Kill) -> bool:
    return kill.driver != other.driver and kill.oracle != other.oracle


def find_fastest_independent_kill_pair(kills: list[Kill]) -> tuple[Kill, Kill] | None:
    """Return the two independent kills with the least total time, or None if no two are
    independent.
    """
    pairs = [
        (a, b)
        for index, a in enumerate(kills)
        for b in kills[index + 1 :]
        if do_kills_differ_in_driver_and_oracle(a, b)
    ]
    return min(pairs, key=lambda pair: pair[0].seconds + pair[1].seconds, default=None)


def identify_oracle_that_raised(error: BaseException) -> str:
    """Return the oracle that raised `error`: a file's path, `INVARIANTS` or `CRASH`.

    The innermost repository file in the traceback decides.
    """
    if isinstance(error, BaseExceptionGroup):
        return identify_oracle_that_raised(error.exceptions[0])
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
