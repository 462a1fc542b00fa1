"""Whether the transfer pipeline of vLLM's workers keeps up with long hits on a busy device.

`long_hits_probe.py` has the engine and its simulated device. Arrivals are regular, and results
round to whole steps, so see `vllm_queue` for the time to the first token.
"""

from __future__ import annotations

import json
from statistics import median
from typing import NamedTuple

from benchmarks.bounds import HOST_MARGIN, check_ceiling, check_no_regression
from benchmarks.engine_probes import start_probes
from benchmarks.last_release import VERSION
from benchmarks.measure import RunSize, SectionResult, Table, format_figure, log_progress
from benchmarks.peers import NotInstalledError


class Case(NamedTuple):
    hit_tokens: int
    step_s: float
    requests: int
    slowdown: int
    """Real seconds per simulated second, so that two cores can do the work of eight ranks."""
    steps_per_request: int = 1
    new_tokens: int = 5_376
    """The mean of recorded coding sessions."""

    @property
    def name(self) -> str:
        return f"{self.hit_tokens:,} tokens, steps of {self.step_s:g} s"

    @property
    def cells(self) -> tuple[str, ...]:
        return f"{self.hit_tokens:,}", f"{self.step_s:g}", str(self.steps_per_request)


CASES = (
    Case(78_000, 0.6, requests=12, slowdown=5),
    Case(32_000, 0.5, requests=20, slowdown=3),
    Case(4_000, 0.5, requests=9, slowdown=1),
    Case(32_000, 0.03, requests=5, slowdown=6, steps_per_request=20, new_tokens=256),
)


class Result(NamedTuple):
    waits_s: list[float]
    """For each request, the simulated time from its arrival until its hit was usable."""
    expected_s: float
    """The wait if only pinfold's number of steps and the link took time."""
    lost_hits: int
    """The requests that have recomputed a part of their hit."""
    dropped_shards: int
    """The new shards that were not stored."""
    busy_cores: float
    """The mean for the whole host."""


def compute_gain(ours: Result, released: Result) -> float:
    return median(released.waits_s) / median(ours.waits_s)


def list_failures(case: Case, ours: Result, released: Result) -> list[str]:
    failures = check_no_regression("The speed", compute_gain(ours, released))
    slowdown = median(ours.waits_s) / ours.expected_s
    failures += check_ceiling("The wait, relative to the expected one", slowdown, HOST_MARGIN)
    if ours.lost_hits:
        failures.append(f"{ours.lost_hits} hits were lost")
    if ours.dropped_shards > released.dropped_shards:
        failures.append(f"{ours.dropped_shards} shards were dropped, more than in {VERSION}")
    return [f"{case.name}: {failure}" for failure in failures]


def _format_result(result: Result) -> tuple[str, ...]:
    times_s = median(result.waits_s), max(result.waits_s), result.expected_s
    return *map(format_figure, times_s), str(result.dropped_shards)


def run(_size: RunSize) -> SectionResult:
    section = SectionResult(
        "A 70B model on eight ranks, each with a simulated device and a link of 6 GB/s; one run."
    )
    head = (
        "Hit tokens",
        "Step",
        "Steps per request",
        "Median",
        "Worst",
        "Expected",
        "Dropped stores",
    )
    times = Table("Simulated seconds from a request's arrival until its hit is usable", head, [])
    gains = Table(f"Release {VERSION}", (*head, "Gain since"), [])
    hits = json.dumps([(case.requests, case.hit_tokens) for case in CASES])
    try:
        with start_probes("long_hits_probe", hits) as probes:
            for case in CASES:
                ours, released = (Result(**probe(case._asdict())) for probe in probes)
                log_progress(
                    f"  {case.name}: {ours.busy_cores:.1f} cores were busy, and "
                    f"{released.busy_cores:.1f} with {VERSION}"
                )
                section.failures += list_failures(case, ours, released)
                gain = compute_gain(ours, released)
                times.rows.append((*case.cells, *_format_result(ours)))
                gains.rows.append((*case.cells, *_format_result(released), f"{gain:.2f}"))
    except NotInstalledError as error:
        section.missing.append(str(error))
        return section
    section.tables = [times, gains]
    return section
