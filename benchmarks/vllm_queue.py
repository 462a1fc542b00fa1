"""A busy vLLM's time to the first token, against no cache, its offloading and the last release.

The fixed mixes are here, `vllm_seeds.py` draws others, and `vllm_queue_probe.py` has the engine.
Time is virtual, so the host's speed does not matter.
"""

from __future__ import annotations

from functools import partial
from statistics import mean
from typing import NamedTuple

from benchmarks import vllm_seeds
from benchmarks.bounds import check_ceiling
from benchmarks.engine_probes import Probe, start_probes
from benchmarks.last_release import VERSION
from benchmarks.measure import RunSize, SectionResult, Table, format_figure, log_progress
from benchmarks.peers import NotInstalledError
from benchmarks.vllm_trials import BATCH, Shape, Trial, describe_load

SHORT_MISS = Shape(0, 8)
LONG_MISS = Shape(0, 125)
SHORT_HIT = Shape(16, 1)
LONG_HIT = Shape(125, 4)
SHAPES = SHORT_MISS, LONG_MISS, Shape(2, 1), SHORT_HIT, LONG_HIT
MIXES = {
    "Short hits": (60, 20, 10, 10, 0),
    "Half hits": (40, 10, 20, 20, 10),
    "Long hits": (30, 5, 5, 10, 50),
}
"""The percentage of each shape."""
COLUMNS = {
    "2k miss": [SHORT_MISS],
    "32k miss": [LONG_MISS],
    "4k hit": [SHORT_HIT],
    "32k hit": [LONG_HIT],
    "All": list(SHAPES),
}
END = "Last request"
REQUESTS = 200
SEEDS = 3
Times = dict[str, float]
"""The mean seconds to the first token for each of `COLUMNS`, and the time until the `END`."""


class Case(NamedTuple):
    mix: str
    load: float
    uncached_max: float
    """The bound on the mean of all requests, relative to no cache."""
    fault: str = ""
    hit_uncached_max: float | None = None
    """The same for a short hit, which is missed if hits lose their place in the queue."""

    @property
    def name(self) -> str:
        return ", ".join(filter(None, [self.mix, describe_load(self.load), self.fault]))

    def list_shapes(self) -> list[Shape]:
        shares = zip(SHAPES, MIXES[self.mix], strict=True)
        return [shape for shape, percent in shares for _ in range(percent * REQUESTS // 100)]


CASES = (
    Case("Short hits", 0.3, uncached_max=1.0),
    Case("Short hits", 0.85, uncached_max=0.82, hit_uncached_max=0.6),
    Case("Short hits", BATCH, uncached_max=0.88),
    Case("Half hits", 0.3, uncached_max=0.6),
    Case("Half hits", 0.85, uncached_max=0.28),
    Case("Half hits", 1.4, uncached_max=0.125),
    Case("Half hits", BATCH, uncached_max=0.38),
    Case("Long hits", 2, uncached_max=0.011),
    Case("Long hits", 4, uncached_max=0.02),
    Case("Long hits", BATCH, uncached_max=0.16),
    Case("Short hits", 0.85, uncached_max=0.86, fault="slow link"),
    Case("Half hits", 0.85, uncached_max=0.43, fault="slow link"),
    Case("Long hits", 2, uncached_max=0.4, fault="slow link"),
    Case("Short hits", 0.85, uncached_max=1.07, fault="hung node"),
    Case("Half hits", 0.85, uncached_max=1.07, fault="hung node"),
    Case("Long hits", 2, uncached_max=1.05, fault="hung node"),
)
PUBLISHED = (
    "Half hits, 85%",
    "Long hits, 400%",
    "Long hits, 200%, slow link",
    "Half hits, 85%, hung node",
)
"""The cases that the performance page shows."""


class Result(NamedTuple):
    ours: Times
    released: Times
    uncached: Times
    offloading: Times


def measure_times(probe: Probe, system: str, case: Case, *, admits_during_steps: bool) -> Times:
    shapes = case.list_shapes()
    trials = [
        Trial(shapes, case.load, case.fault, admits_during_steps, seed) for seed in range(SEEDS)
    ]
    outcomes = [trial.run(probe, system) for trial in trials]
    waits_s = [pair for each in outcomes for pair in zip(shapes, each.waits_s, strict=True)]
    times = {END: mean(each.end_s for each in outcomes)}
    for column, members in COLUMNS.items():
        if selected := [wait_s for shape, wait_s in waits_s if shape in members]:
            times[column] = mean(selected)
    return times


def list_failures(case: Case, result: Result) -> list[str]:
    """Where most requests hit, misses may pay for the hits' gain, so only the mean has a bound."""
    release_max = {"All": 1.05 if case.fault else 1.03, END: 1.02}
    uncached_max = {"All": case.uncached_max}
    if case.mix == "Short hits":
        release_max |= {"2k miss": 1.1, "32k miss": 1.1}
    if case.hit_uncached_max:
        uncached_max["4k hit"] = case.hit_uncached_max
    failures = []
    baselines = (VERSION, result.released, release_max), ("no cache", result.uncached, uncached_max)
    for baseline, times, bounds in baselines:
        for column, highest in bounds.items():
            ratio = result.ours[column] / times[column]
            failures += check_ceiling(f"{column}, relative to {baseline}", ratio, highest)
    return failures


def measure_cases(probes: tuple[Probe, Probe], *, admits_during_steps: bool) -> dict[Case, Result]:
    ours, released = probes
    measure = partial(measure_times, admits_during_steps=admits_during_steps)
    peers = {}
    results = {}
    for case in CASES:
        log_progress(f"  {case.name}")
        if not case.fault:  # the others use neither the link nor the node
            peers[case.mix, case.load] = measure(ours, "none", case), measure(ours, "vllm", case)
        uncached, offloading = peers[case.mix, case.load]
        results[case] = Result(
            ours=measure(ours, "pinfold", case),
            released=measure(released, "pinfold", case),
            uncached=uncached,
            offloading=offloading,
        )
    return results


def _format_times(result: Result, column: str) -> str:
    if column not in result.ours:
        return ""
    systems = result.uncached, result.offloading, result.ours
    return " / ".join(format_figure(times[column]) for times in systems)


def _format_ratio(result: Result, column: str) -> str:
    return f"{result.ours[column] / result.released[column]:.3f}" if column in result.ours else ""


def run(_size: RunSize) -> SectionResult:
    section = SectionResult(
        f"{SEEDS} seeds of {REQUESTS} random arrivals for each mix, and {vllm_seeds.REQUESTS} "
        "arrivals for each generated workload, in virtual time."
    )
    try:
        with start_probes("vllm_queue_probe") as probes:
            by_admission = {
                "between steps": measure_cases(probes, admits_during_steps=False),
                "during steps": measure_cases(probes, admits_during_steps=True),
            }
            ours, _ = probes
            fitted = vllm_seeds.measure_seeds(ours, vllm_seeds.FITTED_SEEDS)
            others = vllm_seeds.measure_seeds(ours, vllm_seeds.OTHER_SEEDS)
    except NotInstalledError as error:
        section.missing.append(str(error))
        return section
    for admission, results in by_admission.items():
        times = Table(
            f"Mean seconds to the first token, with admission {admission}: "
            "no cache / vLLM's offloading / pinfold",
            ("Mix, load", *COLUMNS),
            [],
            is_published=False,
        )
        ratios = Table(f"Relative to {VERSION}", (*times.head, END), [], is_published=False)
        for case, result in results.items():
            times.rows.append((case.name, *[_format_times(result, each) for each in COLUMNS]))
            ratios.rows.append(
                (case.name, *[_format_ratio(result, each) for each in (*COLUMNS, END)])
            )
            failures = list_failures(case, result)
            section.failures += [f"{case.name}, {admission}: {each}" for each in failures]
        section.tables += [times, ratios]
    full = section.tables[0]
    published = [row for case, row in zip(CASES, full.rows, strict=True) if case.name in PUBLISHED]
    section.tables.append(Table(full.title, full.head, published))
    section.tables.append(vllm_seeds.make_table(fitted + others))
    section.tables.append(vllm_seeds.make_bounds_table(fitted, others))
    section.failures += vllm_seeds.list_failures(fitted)
    return section
