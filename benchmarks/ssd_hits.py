"""A hit of several runs from the SSD of the reader's own host, against the last release."""

from __future__ import annotations

from functools import partial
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
NODES = {"Free DRAM": False, "Both tiers full": True}
Hits = tuple[dict[str, float], ...]
"""One side's figures in each round."""


def run(size: RunSize) -> SectionResult:
    section = SectionResult(
        "Three runs of 32 chunks of 10 MiB, on a node with 5 GiB of DRAM and 4 GiB of SSD. After "
        "the lookup, four threads load three chunks at a time. The CPU time includes the demotions "
        f"that follow. Medians of {size.rounds} interleaved rounds."
    )
    rows: list[tuple[str, ...]] = []
    released_rows: list[tuple[str, ...]] = []
    try:
        with start_probes("ssd_hits_probe") as (ours, released):
            for node, is_full in NODES.items():
                sides = [
                    partial(probe, is_full, may_wait)
                    for probe, may_wait in ((ours, True), (ours, False), (released, True))
                ]
                new, unwaited, old = zip(*measure_in_turns(sides, size.rounds), strict=True)
                rows += [_format_row(node, new), _format_row(f"{node}, never waiting", unwaited)]
                released_rows.append(_format_row(node, old))
                section.failures += _list_failures(node, new, old)
    except NotInstalledError as error:
        section.missing.append(str(error))
        return section
    head = ("Node", *FIGURES.values())
    section.tables = [
        Table("A hit from the host's SSD", head, rows),
        Table(f"Release {VERSION}", head, released_rows, is_published=False),
    ]
    return section


def _list_failures(node: str, new: Hits, old: Hits) -> list[str]:
    def compare(name: str) -> float:
        return median(ours[name] / released[name] for ours, released in zip(new, old, strict=True))

    disk_reads = median(hit["disk_reads"] for hit in new)
    return [
        *check_no_regression(f"{node}: a hit's bytes per CPU second", 1 / compare("cpu_s_per_gb")),
        *check_no_regression(f"{node}: a hit's rate", compare("gb_per_s")),
        *check_ceiling(f"{node}: {FIGURES['disk_reads']}", disk_reads, DISK_READS_MAX),
    ]


def _format_row(label: str, hits: Hits) -> tuple[str, ...]:
    return (label, *[format_figure(median(hit[name] for hit in hits)) for name in FIGURES])
