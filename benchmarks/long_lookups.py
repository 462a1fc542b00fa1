"""The CPU time of an agent prompt's lookup in vLLM and SGLang, against release 0.7."""

from __future__ import annotations

from statistics import median

from benchmarks.engine_probes import start_probes
from benchmarks.measure import RunSize, SectionResult, Table, log_progress
from benchmarks.peers import NotInstalledError

RELEASE = "0.7"
GAIN_MIN = 1.25
ENGINES = "vLLM", "SGLang"


def compare_lookups(engine: str, size: RunSize) -> tuple[float, float]:
    """Return the medians of our CPU milliseconds per lookup, and of the gain in each round."""
    times_ms = []
    gains = []
    with start_probes(RELEASE, "long_lookups_probe", engine) as (ours, released):
        for number in range(size.rounds):
            order = (released, ours) if number % 2 else (ours, released)
            measured_ms = {probe: probe(size.slice_s) for probe in order}
            times_ms.append(measured_ms[ours])
            gains.append(measured_ms[released] / measured_ms[ours])
    return median(times_ms), median(gains)


def run(size: RunSize) -> SectionResult:
    section = SectionResult(
        "A prompt has 83,000 tokens, of which 78,000 are cached. vLLM looks up eight ranks, and "
        f"SGLang one rank's pages of 64 tokens. Medians of {size.rounds} interleaved rounds."
    )
    times = Table("CPU time of the engine and the servers", ("Engine", "ms per lookup"), [])
    gains = Table(f"Speed relative to {RELEASE}", ("Engine", "Ratio"), [], is_published=False)
    for engine in ENGINES:
        log_progress(f"  {engine}")
        try:
            cpu_ms, gain = compare_lookups(engine, size)
        except NotInstalledError as error:
            section.missing.append(str(error))
            return section
        times.rows.append((engine, f"{cpu_ms:.0f}"))
        gains.rows.append((engine, f"{gain:.2f}"))
        if gain < GAIN_MIN:
            section.failures.append(
                f"{engine}: a lookup has {gain:.2f} times the speed of {RELEASE}, below {GAIN_MIN}"
            )
    section.tables = [times, gains]
    return section
