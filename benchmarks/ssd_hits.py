"""A hit of several runs from the SSD of the reader's own host, against the last release."""

from __future__ import annotations

from statistics import median

from benchmarks.bounds import check_ceiling, check_no_regression
from benchmarks.engine_probes import start_probes
from benchmarks.last_release import VERSION
from benchmarks.measure import RunSize, SectionResult, Table, format_figure, measure_in_turns
from benchmarks.peers import NotInstalledError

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
    section.failures = [
        *check_no_regression("An SSD hit's bytes per CPU second", 1 / ratios["cpu_s_per_gb"]),
        *check_no_regression("An SSD hit's rate", ratios["gb_per_s"]),
        *check_ceiling(FIGURES["disk_reads"], figures["disk_reads"], DISK_READS_MAX),
    ]
    return section


def _format_rows(values: dict[str, float]) -> list[tuple[str, ...]]:
    return [(FIGURES[name], format_figure(value)) for name, value in values.items()]
