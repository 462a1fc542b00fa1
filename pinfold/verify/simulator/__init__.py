"""Deterministic simulation of a cluster, with seeded fault injection.

The production state machines run on virtual time.
"""

from pinfold.verify.simulator.api import (
    LAST,
    SHRINK_SECONDS,
    STEPS,
    BadRun,
    Outcome,
    Plan,
    document,
    line,
    plan,
    replay,
    run_all,
    run_plan,
    run_twice,
    simulate,
    story_of,
    sum_of,
    summary,
    worst,
)

__all__ = [
    "LAST",
    "SHRINK_SECONDS",
    "STEPS",
    "BadRun",
    "Outcome",
    "Plan",
    "document",
    "line",
    "plan",
    "replay",
    "run_all",
    "run_plan",
    "run_twice",
    "simulate",
    "story_of",
    "sum_of",
    "summary",
    "worst",
]
