"""Formatting of benchmark results as Markdown and as an HTML page with plots."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from html import escape
from itertools import groupby
from pathlib import Path
from statistics import median
from time import strftime

from benchmarks.measure import Found, Line, python
from pinfold.workloads import plot

ROW_HIGH, BAR_HIGH = 26, 14


def text(name: str, found: Found) -> Iterator[str]:
    """Yield a section's Markdown. Each comparison table is followed by both sides' guarantees."""
    yield f"\n`{name}`: {found.about}"
    yield from (f"\nSkipped: {sentence}." for sentence in found.missing)
    for promises, lines in groupby(found.lines, _promises):
        yield from _table(
            [
                ("Operation", "ops/s", "Baseline ops/s", "Ratio (min-max)", "p50 / p99, us"),
                *map(_row, lines),
            ]
        )
        yield "\n" + " ".join(f"{promise}." for promise in promises)
    for table in found.tables:
        yield f"\n**{table.title}**"
        yield from _table([tuple(map(_cell, row)) for row in (table.head, *table.rows)])


def _table(rows: list[tuple[str, ...]]) -> Iterator[str]:
    widths = [max(3, *map(len, column)) for column in zip(*rows, strict=True)]
    rule = ("-" * widths[0], *["-" * (width - 1) + ":" for width in widths[1:]])
    yield ""
    for first, *others in (rows[0], rule, *rows[1:]):
        yield f"| {' | '.join([first.ljust(widths[0]), *map(str.rjust, others, widths[1:])])} |"


def write(page: Path, name: str, found: Found) -> None:
    """Replace a section between its two marker comments in a Markdown page.

    Results measured on a GPU have their own markers, with the suffix `-device`.
    """
    mark = name + ("-device" if os.environ.get("PINFOLD_DEVICE", "cpu") != "cpu" else "")
    before, begin, rest = page.read_text(encoding="utf-8").partition(f"<!-- {mark} -->\n")
    _, end, after = rest.partition(f"<!-- end of {mark} -->\n")
    if not end:
        raise SystemExit(f"{page} has no `<!-- {mark} -->` section")
    page.write_text(
        "".join([before, begin, "\n".join(text(name, found)), f"\n\n{_setting()}\n\n", end, after]),
        encoding="utf-8",
    )


def _setting() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    commit = subprocess.getoutput("git rev-parse --short HEAD 2>/dev/null") or "unknown"
    cores = (
        f"{os.cpu_count()} cores ({model[1] if model else os.uname().machine}), load average "
        f"{os.getloadavg()[0]:.1f}"
    )
    return f"Measured on {strftime('%Y-%m-%d')} at commit `{commit}`: {cores}, {python()}."


def _promises(line: Line) -> list[str]:
    return [
        f"{side.name}: {side.promise}" for side in (line.ours, line.peer) if side and side.promise
    ]


def _row(line: Line) -> tuple[str, ...]:
    ratios = line.ratios
    rates = [_rate(median(side.rates)) if side else "-" for side in (line.ours, line.peer)]
    ratio = f"{median(ratios):.2f} ({ratios[0]:.2f}-{ratios[-1]:.2f})" if ratios else "-"
    latency = line.ours.latency
    times = (
        f"{latency.percentile_us(500):,.0f} / {latency.percentile_us(990):,.0f}"
        if latency.count
        else "-"
    )
    return line.name, *rates, ratio, times


def _rate(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 100 else f"{per_s:.3g}"


def _cell(cell: float | str) -> str:
    return cell if isinstance(cell, str) else f"{cell:,}"


def page(sections: Mapping[str, Found], raw: str) -> str:
    parts = []
    for name, found in sections.items():
        charts = _charts(found.lines) if found.lines else []
        parts += [
            f"<h2>{escape(name)}</h2><p>{escape(' '.join([found.about, *found.missing]))}</p>",
            plot.render_chart_grid(charts),
        ]
        promises = [(line.name, *_promises(line)) for line in found.lines]
        tables = [
            plot.render_table("Guarantees when a call returns", ("", "ours", "peer"), promises)
        ]
        tables += [
            plot.render_table(
                table.title, table.head, [tuple(map(_cell, row)) for row in table.rows]
            )
            for table in found.tables
        ]
        parts.append(f'<div class="tables">{"".join(tables)}</div>')
    about = (
        "Timed comparisons are interleaved in one run. Absolute speeds depend on the host; hit "
        "rates do not."
    )
    return plot.render_page("Benchmarks", about, parts, raw)


def _charts(lines: list[Line]) -> Iterator[str]:
    compared = [line for line in lines if line.peer]
    if compared:
        yield ratio_chart(compared)
    spans = [
        (
            f"{line.name}: {side.name}",
            *map(side.latency.summary().__getitem__, ("p50", "p99", "p999")),
        )
        for line in lines
        for side in (line.ours, line.peer)
        if side and side.latency.count
    ]
    if spans:
        yield plot.render_percentile_chart("Call latency", spans)


def ratio_chart(lines: list[Line]) -> str:
    """Draw one row per comparison: the range of ratios, a dot at the median, a target line."""
    every = [ratio for line in lines for ratio in (*line.ratios, line.bar or 1.0)]
    left = 24 + 7 * max(len(line.name) for line in lines)
    axis = plot.make_log_axis(min(every), max(every), left, plot.WIDTH - 60)
    bottom = plot.TOP + ROW_HIGH * len(lines)
    parts = []
    for tick in axis.ticks:
        x = axis.position_of(tick)
        parts.append(
            f'<line x1="{x:.1f}" y1="{plot.TOP}" x2="{x:.1f}" y2="{bottom}" class="grid"/>'
        )
        parts.append(f'<text x="{x:.1f}" y="{bottom + 16}" text-anchor="middle">{tick:g}</text>')
    for row, line in enumerate(lines):
        y, ratios = plot.TOP + ROW_HIGH * row + ROW_HIGH / 2, line.ratios
        low, middle, high = (
            axis.position_of(ratios[0]),
            axis.position_of(median(ratios)),
            axis.position_of(ratios[-1]),
        )
        parts.append(
            f'<text x="{left - 8}" y="{y + 4}" text-anchor="end">{escape(line.name)}</text>'
        )
        parts.append(f'<line x1="{low:.1f}" y1="{y}" x2="{high:.1f}" y2="{y}" class="span"/>')
        parts.append(f'<circle cx="{middle:.1f}" cy="{y}" r="5" class="dot s0"/>')
        if line.bar:
            x, up, down = axis.position_of(line.bar), y - BAR_HIGH / 2, y + BAR_HIGH / 2
            style = 'class="line s1" style="stroke-dasharray: none"'
            parts.append(f'<line x1="{x:.1f}" y1="{up}" x2="{x:.1f}" y2="{down}" {style}/>')
        parts.append(
            f'<text x="{plot.WIDTH - 52}" y="{y + 4}" class="value">{median(ratios):.3g}</text>'
        )
    svg = (
        f'<svg viewBox="0 0 {plot.WIDTH} {bottom + 24}" role="img" '
        f'aria-label="ratios">{"".join(parts)}</svg>'
    )
    return plot.render_figure(
        "pinfold's rate relative to the baseline",
        svg,
        "range: min to max, dot: median, vertical line: target",
    )
