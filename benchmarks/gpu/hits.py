"""The time to the first token of single requests: misses, and hits in each kind of cache."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import Final

from attrs import define, field

from benchmarks.gpu.engine import TAIL_TOKENS, Engine, Reply, make_prompt
from benchmarks.gpu.plan import Cache, Plan
from benchmarks.gpu.report import CheckError, Figures, Report

SHORT_TOKENS_MAX: Final = 4_096
SHORT_REPEATS: Final = 9
"""pinfold declines slow hits after three measured loads, so the median shows what it settles on."""
LONG_REPEATS: Final = 5
DEVICE_HITS: Final = 5
CHECKED_ROUND: Final = 1
"""Log probabilities are compared before this round, because later hits may be declined."""
HitRows = dict[tuple[Cache, int], Figures]
"""The figures by cache and length."""


@define
class Trial:
    """One engine's replies to the prompts of one length."""

    length: int
    prompt: list[int]
    misses: list[Reply]
    device_hits: list[Reply]
    expected: Reply
    """A hit in vLLM's own cache, with log probabilities."""
    hits: list[Reply] = field(factory=list)
    checked: Reply | None = None
    """A hit in the connector's cache, with log probabilities."""

    @property
    def repeats(self) -> int:
        return SHORT_REPEATS if self.length <= SHORT_TOKENS_MAX else LONG_REPEATS

    def compare_loaded_outputs(self) -> list[bool]:
        """Return for each hit that was loaded whole whether it equals one in vLLM's own cache."""
        pairs = [(hit, self.device_hits[0]) for hit in self.hits]
        if self.checked is not None:
            pairs.insert(CHECKED_ROUND, (self.checked, self.expected))
        verdicts = []
        for hit, reference in pairs:
            if hit.cached_tokens == self.length:
                verdicts.append(hit.has_output_of(reference))
            elif hit.cached_tokens:
                break  # the rest was computed and stored again, in steps that round differently
        return verdicts

    def describe_comparison(self) -> str:
        """Return what was compared, which is less if pinfold has declined hits."""
        if self.checked is not None and self.checked.cached_tokens == self.length:
            return "logprobs"
        return "tokens" if self.compare_loaded_outputs() else "nothing"


def measure_hits(plan: Plan, report: Report, part: str, engines: Sequence[Engine]) -> None:
    rows: HitRows = {}  # where later engines find their references
    for engine in engines:
        with report.step(f"{part} {engine.cache}"):
            trials = [_compute_prompts(engine, length) for length in plan.sizes.lengths]
            resets = _load_prompts(engine, trials)
            for trial in trials:
                figures = _summarize(trial)
                rows[engine.cache, trial.length] = figures
                ratios = _compute_ratios(engine.cache, trial.length, rows)
                report.add(part, f"{engine.cache} {trial.length}", figures | ratios)
            after_reset = {"after_reset_ms": _find_median_ms(resets)}
            report.add(part, engine.cache, after_reset | engine.read_counters())
            if engine.cache is not Cache.NONE:
                check_outputs(trials)


def check_outputs(trials: Sequence[Trial]) -> None:
    if wrong := [trial.length for trial in trials if not all(trial.compare_loaded_outputs())]:
        raise CheckError(f"hits of {wrong} tokens differ from those in vLLM's own cache")
    if not any(trial.compare_loaded_outputs() for trial in trials):
        raise CheckError("no hit was loaded whole")


def _compute_prompts(engine: Engine, length: int) -> Trial:
    """Time misses, and then hits of the last prompt in vLLM's own cache."""
    misses = []
    for number in range(_count_misses(engine.cache, length)):
        prompt = make_prompt(f"{length} {number}", length + TAIL_TOKENS)
        with engine.storing(length):
            misses.append(engine.complete(prompt))
    device_hits = [engine.complete(prompt) for _ in range(DEVICE_HITS)]
    expected = engine.complete_with_logprobs(prompt)
    if expected.cached_tokens != length:
        raise CheckError(f"vLLM's own cache has {expected.cached_tokens} of {length} tokens")
    return Trial(length, prompt, misses, device_hits, expected)


def _count_misses(cache: Cache, length: int) -> int:
    """The reference gets more. A cache must hold all that its engine computes."""
    is_short = length <= SHORT_TOKENS_MAX
    if cache is Cache.NONE:
        return SHORT_REPEATS if is_short else 3
    return 3 if is_short else 1


def _load_prompts(engine: Engine, trials: Sequence[Trial]) -> list[Reply]:
    """Time hits in the connector's cache, and return the first request after each reset.

    The prompts share no prefix, so one reset serves a round over all lengths.
    """
    if engine.cache is Cache.NONE:
        return [engine.reset_device_cache() for _ in range(LONG_REPEATS)]
    resets = []
    for number in range(max(trial.repeats for trial in trials)):
        if number == CHECKED_ROUND:
            resets.append(engine.reset_device_cache())
            for trial in trials:
                trial.checked = engine.complete_with_logprobs(trial.prompt)
        resets.append(engine.reset_device_cache())
        for trial in trials:
            if number < trial.repeats:
                trial.hits.append(engine.complete(trial.prompt))
    return resets


def _find_median_ms(replies: Sequence[Reply]) -> float:
    return median(reply.first_token_s for reply in replies) * 1_000


def _summarize(trial: Trial) -> Figures:
    figures = {
        "miss_ms": _find_median_ms(trial.misses),
        "device_ms": _find_median_ms(trial.device_hits),
    }
    if not trial.hits:
        return figures
    times_ms = [hit.first_token_s * 1_000 for hit in trial.hits]
    cached_tokens = [hit.cached_tokens for hit in trial.hits]
    return figures | {
        "hit_ms": median(times_ms),
        "first_ms": times_ms[0],
        "worst_ms": max(times_ms),
        "loaded": f"{cached_tokens.count(trial.length)}/{len(cached_tokens)}",
        "compared": trial.describe_comparison(),
        "hits_ms": times_ms,
        "cached_tokens": cached_tokens,
        "equal_outputs": trial.compare_loaded_outputs(),
    }


def _compute_ratios(cache: Cache, length: int, rows: HitRows) -> Figures:
    own = rows[cache, length]
    offloading = rows.get((Cache.OFFLOADING, length))
    uncached = rows.get((Cache.NONE, length))
    ratios = {}
    if offloading and cache.is_pinfold:
        ratios["to_offloading"] = own["hit_ms"] / offloading["hit_ms"]
    if uncached and cache is not Cache.NONE:
        ratios["to_none"] = own["hit_ms"] / uncached["miss_ms"]
        ratios["worst_to_none"] = own["worst_ms"] / uncached["miss_ms"]
    return ratios
