"""A hit of several runs from the SSD of the reader's own host, against the last release."""

from __future__ import annotations

from statistics import median

from benchmarks.engine_probes import start_probes
from benchmarks.last_release import VERSION
from benchmarks.measure import RunSize, SectionResult, Table, format_figure, measure_in_turns
from benchmarks.peers import NotInstalledError

CPU_RATIO_MAX = 0.6
RATE_RATIO_MIN = 0.9
DISK_READS_MAX = 1.05
FIGURES = {
    "gb_per_s": "GB/s",
    "cpu_s_per_gb": "CPU s/GB of node and client",
    "disk_reads": "Bytes from the disk per loaded byte",
}


def run(size: RunSize) -> SectionResult:
    section = SectionResult(
        "Three runs of 32 chunks of 10 MiB, on a node with free DRAM. After the lookup, four "
        f"threads load three chunks at a time. Medians of {size.rounds} interleaved rounds."
    )
    try:
        with start_probes("ssd_hits_probe") as (ours, released):
            rounds = measure_in_turns([ours, released], size.rounds)
    except NotInstalledError as error:
        section.missing.append(str(error))
        return section
    figures = {name: median(new[name] for new, _ in rounds) for name in FIGURES}
    ratios = {
        name: median(new[name] / old[name] for new, old in rounds)
        for name in ("gb_per_s", "cpu_s_per_gb")
    }
    section.tables = [
        Table("A hit from the host's SSD", ("Figure", "Value"), _format_rows(figures)),
        Table(
            f"Relative to {VERSION}", ("Figure", "Ratio"), _format_rows(ratios), is_published=False
        ),
    ]
    if ratios["cpu_s_per_gb"] > CPU_RATIO_MAX:
        section.failures.append(f"an SSD hit takes over {CPU_RATIO_MAX} of {VERSION}'s CPU time")
    if ratios["gb_per_s"] < RATE_RATIO_MIN:
        section.failures.append(f"an SSD hit has less than {RATE_RATIO_MIN} of {VERSION}'s rate")
    if figures["disk_reads"] > DISK_READS_MAX:
        section.failures.append("an SSD hit reads bytes from the disk twice")
    return section


def _format_rows(values: dict[str, float]) -> list[tuple[str, ...]]:
    return [(FIGURES[name], format_figure(value)) for name, value in values.items()]
