"""Deterministic simulation: a cluster of the production state machines on virtual time, with seeded
fault injection.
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
