"""The CPU time of an agent prompt's lookup in vLLM and SGLang, against the last release."""

from __future__ import annotations

from statistics import median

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

ENGINES = "vLLM", "SGLang"


def compare_lookups(engine: str, size: RunSize) -> tuple[float, float]:
    """Return the medians of our CPU milliseconds per lookup, and of the gain in each round."""
    with start_probes("long_lookups_probe", engine) as (ours, released):
        times_ms = measure_in_turns([ours, released], size.rounds, size.slice_s)
    return median(new for new, _ in times_ms), median(old / new for new, old in times_ms)


def run(size: RunSize) -> SectionResult:
    section = SectionResult(
        "A prompt has 83,000 tokens, of which 78,000 are cached. vLLM looks up eight ranks, and "
        f"SGLang one rank's pages of 64 tokens. Medians of {size.rounds} interleaved rounds."
    )
    times = Table("CPU time of the engine and the servers", ("Engine", "ms per lookup"), [])
    gains = Table(f"Speed relative to {VERSION}", ("Engine", "Ratio"), [], is_published=False)
    for engine in ENGINES:
        log_progress(f"  {engine}")
        try:
            cpu_ms, gain = compare_lookups(engine, size)
        except NotInstalledError as error:
            section.missing.append(str(error))
            return section
        times.rows.append((engine, format_figure(cpu_ms)))
        gains.rows.append((engine, f"{gain:.2f}"))
        section.failures += check_no_regression(f"The speed of a lookup in {engine}", gain)
    section.tables = [times, gains]
    return section
