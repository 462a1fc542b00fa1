"""The generated workloads of `vllm_queue`: each seed's arrivals with pinfold and without a cache.

`python -m benchmarks.vllm_seeds FIRST LAST` prints the results of any seeds.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from math import exp, log
from statistics import geometric_mean, mean, median
from typing import NamedTuple

from benchmarks.bounds import check_ceiling
from benchmarks.engine_probes import Probe, start_probe
from benchmarks.measure import Table, log_progress
from benchmarks.vllm_trials import BATCH, SHAPE_TOKENS, Shape, Trial, describe_load

FITTED_SEEDS = range(120)
"""The seeds to which the bounds were fitted. Others can exceed them: if hits are very short, the
steps for their loads cost more than they save.
"""
OTHER_SEEDS = range(120, 180)
REQUESTS = 80
PROMPT_TOKENS_MIN = 500
PROMPT_TOKENS_MAX = 64_000
PRIORITIES = 3
FAULTS = ("", "slow link", "", "hung node")
MISSED_SEEDS_MAX = 2
HEALTHY_MEAN_MAX = 0.41
"""The bound on the geometric mean of the healthy seeds, which declining every hit would miss."""


class Bound(NamedTuple):
    """A multiple of a time without a cache, plus some seconds."""

    factor: float
    extra_s: float = 0.0

    def compute_limit_s(self, uncached_s: float) -> float:
        return self.factor * uncached_s + self.extra_s


MEAN_BOUNDS = {"": Bound(1.0), "slow link": Bound(1.05), "hung node": Bound(1.1, extra_s=2)}
"""For the mean time to the first token, by fault."""
DELAY_BOUNDS = {
    "": Bound(0.25),
    "slow link": Bound(0.35, extra_s=1),
    "hung node": Bound(0.35, extra_s=3),
}
"""For one request's delay, relative to the longest time to a first token."""


class Comparison(NamedTuple):
    trial: Trial
    waits_s: Sequence[float]
    uncached_waits_s: Sequence[float]

    @property
    def mean_ratio(self) -> float:
        return mean(self.waits_s) / mean(self.uncached_waits_s)

    @property
    def delays_s(self) -> list[float]:
        """How much later each request has its first token than without a cache."""
        pairs = zip(self.waits_s, self.uncached_waits_s, strict=True)
        return [wait_s - uncached_s for wait_s, uncached_s in pairs]

    @property
    def worst_delay_s(self) -> float:
        return max(self.delays_s)

    @property
    def delay_ratio(self) -> float:
        return self.worst_delay_s / max(self.uncached_waits_s)

    def list_missed_bounds(self) -> list[str]:
        fault = self.trial.fault
        mean_max_s = MEAN_BOUNDS[fault].compute_limit_s(mean(self.uncached_waits_s))
        delay_max_s = DELAY_BOUNDS[fault].compute_limit_s(max(self.uncached_waits_s))
        missed = check_ceiling("mean seconds", mean(self.waits_s), mean_max_s)
        return missed + check_ceiling("worst delay in seconds", self.worst_delay_s, delay_max_s)

    def describe(self) -> str:
        trial = self.trial
        latest = trial.shapes[self.delays_s.index(self.worst_delay_s)]
        counts = Counter(trial.shapes)
        mix = ", ".join(f"{counts[shape]}x {_describe_shape(shape)}" for shape in counts)
        parts = [
            f"seed {trial.seed}, {trial.fault or 'healthy'}, {describe_load(trial.load)}",
            f"mean {self.mean_ratio:.3f}",
            f"delay {self.worst_delay_s:.2f} s ({self.delay_ratio:.3f}), {_describe_shape(latest)}",
            mix,
            *self.list_missed_bounds(),
        ]
        return " | ".join(parts)


def _describe_shape(shape: Shape) -> str:
    """Return the cached tokens, the prompt's tokens and the priority."""
    cached = shape.cached_chunks * SHAPE_TOKENS
    return f"{cached}/{cached + shape.new_chunks * SHAPE_TOKENS} p{shape.priority}"


def _draw_shape(rng: random.Random, *, has_priorities: bool) -> Shape:
    tokens = exp(rng.uniform(log(PROMPT_TOKENS_MIN), log(PROMPT_TOKENS_MAX)))
    chunks = round(tokens / SHAPE_TOKENS)
    # A third of the shapes miss. The others favor small and large shares.
    share = 0 if rng.random() < 1 / 3 else 0.99 * rng.betavariate(0.5, 0.5)
    cached = min(round(share * chunks), chunks - 1)
    priority = rng.randrange(PRIORITIES) if has_priorities else 0
    return Shape(cached, chunks - cached, priority)


def draw_trial(seed: int) -> Trial:
    """Mix two to five shapes. A change to these draws gives every seed another meaning."""
    rng = random.Random(f"workload {seed}")
    has_priorities = rng.random() < 0.25
    shapes: list[Shape] = []
    while len(set(shapes)) < 2 or not any(shape.cached_chunks for shape in shapes):
        kinds = [_draw_shape(rng, has_priorities=has_priorities) for _ in range(rng.randint(2, 5))]
        weights = [rng.uniform(1, 10) for _ in kinds]
        shapes = sorted(rng.choices(kinds, weights, k=REQUESTS))
    load = BATCH if rng.random() < 0.25 else round(rng.uniform(0.3, 2), 2)
    return Trial(shapes, load, FAULTS[seed % len(FAULTS)], admits_during_steps=False, seed=seed)


def compare_with_no_cache(probe: Probe, trial: Trial) -> Comparison:
    return Comparison(trial, trial.run(probe, "pinfold").waits_s, trial.run(probe, "none").waits_s)


def measure_seeds(probe: Probe, seeds: Iterable[int]) -> list[Comparison]:
    comparisons = []
    for seed in seeds:
        comparisons.append(compare_with_no_cache(probe, draw_trial(seed)))
        log_progress(f"  {comparisons[-1].describe()}")
    return comparisons


def compute_healthy_mean(comparisons: Iterable[Comparison]) -> float:
    return geometric_mean(each.mean_ratio for each in comparisons if not each.trial.fault)


def list_failures(fitted: Sequence[Comparison]) -> list[str]:
    healthy_mean = compute_healthy_mean(fitted)
    failures = check_ceiling("healthy seeds, relative to no cache", healthy_mean, HEALTHY_MEAN_MAX)
    missed = [each.describe() for each in fitted if each.list_missed_bounds()]
    return failures + (missed if len(missed) > MISSED_SEEDS_MAX else [])


def _format_spread(values: Sequence[float]) -> str:
    return f"{median(values):.2f} / {max(values):.2f}"


def make_table(comparisons: Sequence[Comparison]) -> Table:
    head = "Condition", "Seeds", "Mean wait, relative to no cache", "Worst delay of a request, s"
    table = Table("Generated workloads: the median / the worst seed", head, [])
    for fault in dict.fromkeys(each.trial.fault for each in comparisons):
        selected = [each for each in comparisons if each.trial.fault == fault]
        row = (
            (fault or "healthy").capitalize(),
            len(selected),
            _format_spread([each.mean_ratio for each in selected]),
            _format_spread([max(0.0, each.worst_delay_s) for each in selected]),
        )
        table.rows.append(row)
    return table


def make_bounds_table(*seed_ranges: Sequence[Comparison]) -> Table:
    head = "Seeds", "Geometric mean of the healthy ones", "Beyond a bound"
    table = Table("Generated workloads against their bounds", head, [], is_published=False)
    for comparisons in seed_ranges:
        row = (
            f"{comparisons[0].trial.seed} to {comparisons[-1].trial.seed}",
            f"{compute_healthy_mean(comparisons):.3f}",
            sum(bool(each.list_missed_bounds()) for each in comparisons),
        )
        table.rows.append(row)
    return table


def main(first: int, last: int) -> None:
    with start_probe("vllm_queue_probe") as probe:
        measure_seeds(probe, range(first, last + 1))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
