"""Formatting of benchmark results as Markdown and as an HTML page with plots."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from html import escape
from itertools import groupby
from pathlib import Path
from statistics import median

from attrs import evolve

from benchmarks.measure import Comparison, SectionResult
from pinfold.workloads import plot

ROW_HEIGHT = 26


def format_markdown(name: str, result: SectionResult) -> Iterator[str]:
    """Yield one benchmark's results as Markdown."""
    yield f"\n`{name}`: {result.about}"
    yield from _format_results(result)


def _format_results(result: SectionResult) -> Iterator[str]:
    """A note under each comparison table states what each system guarantees when a call returns."""
    yield from (f"\nSkipped: {hint}." for hint in result.missing)
    for promises, comparisons in groupby(result.lines, _format_guarantees):
        yield from _format_table(
            [
                ("Operation", "ops/s", "Baseline ops/s", "Ratio (min-max)", "p50 / p99, us"),
                *map(_format_comparison, comparisons),
            ]
        )
        yield "\n" + " ".join(f"{promise}." for promise in promises)
    for table in result.tables:
        yield f"\n**{table.title}**"
        yield from _format_table(
            [tuple(map(_format_table_value, row)) for row in (table.head, *table.rows)]
        )


def _format_table(rows: list[tuple[str, ...]]) -> Iterator[str]:
    widths = [max(3, *map(len, column)) for column in zip(*rows, strict=True)]
    rule = ("-" * widths[0], *["-" * (width - 1) + ":" for width in widths[1:]])
    yield ""
    for first, *others in (rows[0], rule, *rows[1:]):
        yield f"| {' | '.join([first.ljust(widths[0]), *map(str.rjust, others, widths[1:])])} |"


def update_page(page: Path, name: str, result: SectionResult) -> None:
    """Replace a section between its two marker comments in a Markdown page.

    Results measured on a GPU have their own markers, with the suffix `-device`.
    """
    marker = name + ("-device" if os.environ.get("PINFOLD_DEVICE", "cpu") != "cpu" else "")
    before, begin, remainder = page.read_text(encoding="utf-8").partition(f"<!-- {marker} -->\n")
    _, end, after = remainder.partition(f"<!-- end of {marker} -->\n")
    if not end:
        raise SystemExit(f"{page} has no `<!-- {marker} -->` section")
    published = evolve(result, tables=[table for table in result.tables if table.is_published])
    results = "\n".join(_format_results(published))
    method = f"`python -m benchmarks {name}`: {result.about}"
    page.write_text(f"{before}{begin}{results}\n\n{method}\n\n{end}{after}", encoding="utf-8")


def _format_guarantees(comparison: Comparison) -> list[str]:
    return [
        f"{side.name}: {side.promise}"
        for side in (comparison.ours, comparison.peer)
        if side and side.promise
    ]


def _format_comparison(comparison: Comparison) -> tuple[str, ...]:
    ratios = comparison.rate_ratios_to_peer
    rates = [
        _format_rate(median(side.rates)) if side else "-"
        for side in (comparison.ours, comparison.peer)
    ]
    ratio = f"{median(ratios):.2f} ({ratios[0]:.2f}-{ratios[-1]:.2f})" if ratios else "-"
    latency = comparison.ours.latency
    times = (
        f"{latency.percentile_us(500):,.0f} / {latency.percentile_us(990):,.0f}"
        if latency.count
        else "-"
    )
    return comparison.name, *rates, ratio, times


def _format_rate(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 100 else f"{per_s:.3g}"


def _format_table_value(value: float | str) -> str:
    return value if isinstance(value, str) else f"{value:,}"


def render_html(sections: Mapping[str, SectionResult], raw: str) -> str:
    parts = []
    for name, result in sections.items():
        charts = _render_charts(result.lines) if result.lines else []
        parts += [
            f"<h2>{escape(name)}</h2><p>{escape(' '.join([result.about, *result.missing]))}</p>",
            plot.render_chart_grid(charts),
        ]
        promises = [
            (comparison.name, *_format_guarantees(comparison)) for comparison in result.lines
        ]
        tables = [
            plot.render_table("Guarantees when a call returns", ("", "ours", "peer"), promises)
        ]
        tables += [
            plot.render_table(
                table.title,
                table.head,
                [tuple(map(_format_table_value, row)) for row in table.rows],
            )
            for table in result.tables
        ]
        parts.append(f'<div class="tables">{"".join(tables)}</div>')
    about = (
        "Timed comparisons are interleaved in one run. Absolute speeds depend on the host; hit "
        "rates do not."
    )
    return plot.render_page("Benchmarks", about, parts, raw)


def _render_charts(comparisons: list[Comparison]) -> Iterator[str]:
    compared = [comparison for comparison in comparisons if comparison.peer]
    if compared:
        yield render_ratio_chart(compared)
    spans = [
        (
            f"{comparison.name}: {side.name}",
            *map(side.latency.summary().__getitem__, ("p50", "p99", "p999")),
        )
        for comparison in comparisons
        for side in (comparison.ours, comparison.peer)
        if side and side.latency.count
    ]
    if spans:
        yield plot.render_percentile_chart("Call latency", spans)


def render_ratio_chart(comparisons: list[Comparison]) -> str:
    """Draw one row per comparison: the range of ratios, and a dot at the median."""
    all_ratios = [
        ratio for comparison in comparisons for ratio in (*comparison.rate_ratios_to_peer, 1.0)
    ]
    left = 24 + 7 * max(len(comparison.name) for comparison in comparisons)
    axis = plot.make_log_axis(min(all_ratios), max(all_ratios), left, plot.WIDTH - 60)
    bottom = plot.TOP + ROW_HEIGHT * len(comparisons)
    parts = []
    for tick in axis.ticks:
        x = axis.position_of(tick)
        parts.append(
            f'<line x1="{x:.1f}" y1="{plot.TOP}" x2="{x:.1f}" y2="{bottom}" class="grid"/>'
        )
        parts.append(f'<text x="{x:.1f}" y="{bottom + 16}" text-anchor="middle">{tick:g}</text>')
    for row, comparison in enumerate(comparisons):
        y = plot.TOP + ROW_HEIGHT * row + ROW_HEIGHT / 2
        ratios = comparison.rate_ratios_to_peer
        low = axis.position_of(ratios[0])
        middle = axis.position_of(median(ratios))
        high = axis.position_of(ratios[-1])
        parts.append(
            f'<text x="{left - 8}" y="{y + 4}" text-anchor="end">{escape(comparison.name)}</text>'
        )
        parts.append(f'<line x1="{low:.1f}" y1="{y}" x2="{high:.1f}" y2="{y}" class="span"/>')
        parts.append(f'<circle cx="{middle:.1f}" cy="{y}" r="5" class="dot s0"/>')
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
        "range: min to max, dot: median",
    )
