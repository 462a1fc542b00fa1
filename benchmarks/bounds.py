"""The bounds that make a benchmark fail. Each function returns the failures of one result.

A bound catches a regression, and is not a goal: pinfold may lose against a peer, and still pass.
"""

from __future__ import annotations

RELEASE_RATIO_MIN = 0.85
"""The lowest speed relative to the last release, in the same run."""
HOST_MARGIN = 2
"""The factor by which a timed ratio to a peer may be worse than on the performance page."""


def check_floor(name: str, value: float, lowest: float) -> list[str]:
    return [] if value >= lowest else [f"{name}: {value:.4g}, below {lowest:.4g}"]


def check_ceiling(name: str, value: float, highest: float) -> list[str]:
    return [] if value <= highest else [f"{name}: {value:.4g}, above {highest:.4g}"]


def check_no_regression(name: str, speed_ratio: float) -> list[str]:
    return check_floor(f"{name}, relative to the last release", speed_ratio, RELEASE_RATIO_MIN)
