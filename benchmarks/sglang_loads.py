"""An SGLang rank's loads on its node's host and over a delayed link, against the last release."""

from __future__ import annotations

import os
import shutil
from statistics import median
from typing import NamedTuple

from benchmarks.bounds import check_no_regression
from benchmarks.engine_probes import start_probes
from benchmarks.last_release import VERSION
from benchmarks.measure import (
    RunSize,
    SectionResult,
    Table,
    format_figure,
    log_progress,
    measure_in_turns,
)
from benchmarks.peers import NotInstalledError

ROUNDS = 5


class Link(NamedTuple):
    name: str
    round_trip_s: float


# The long delay makes TCP's window the limit, and not this host's cores.
LINKS = Link("Same host", 0), Link("Encrypted, 40 ms per round trip", 0.04)


def compare_loads(link: Link, size: RunSize) -> tuple[float, float]:
    """Return the medians of our GB/s, and of the gain in each round."""
    if link.round_trip_s and (os.geteuid() or not shutil.which("ip")):
        raise NotInstalledError("the delayed link needs root and iproute2")
    with start_probes("sglang_loads_probe", str(link.round_trip_s)) as (ours, released):
        rates = measure_in_turns([ours, released], ROUNDS, size.slice_s)
    return median(new for new, _ in rates), median(new / old for new, old in rates)


def run(size: RunSize) -> SectionResult:
    rates = Table("One rank's loads", ("Path", "GB/s"), [])
    gains = Table(f"Rate relative to {VERSION}", ("Path", "Ratio"), [], is_published=False)
    section = SectionResult(
        "Sustained loads of 128 pages of 2.25 MiB into SGLang's host pool, without an engine. "
        f"Medians of {ROUNDS} interleaved rounds.",
        tables=[rates, gains],
    )
    for link in LINKS:
        log_progress(f"  {link.name}")
        try:
            rate, gain = compare_loads(link, size)
        except NotInstalledError as error:
            section.missing.append(str(error))
            break
        rates.rows.append((link.name, format_figure(rate)))
        gains.rows.append((link.name, f"{gain:.2f}"))
        section.failures += check_no_regression(f"{link.name}, SGLang's load rate", gain)
    return section
