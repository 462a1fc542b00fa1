"""Inline SVG charts and a self-contained HTML page, without libraries or network access.

A chart is a string. Colors are CSS variables defined by `render_page`, for both light and dark
schemes. Series also differ in shape and dash pattern, for color-blind readers and monochrome
printers. All caller-supplied text is escaped.
"""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from itertools import groupby
from math import ceil, floor, isnan, log10

from attrs import define, field

WIDTH = 720
LEFT = 64
RIGHT = 20
TOP = 16
BOTTOM = 44
SERIES_STYLES = 6
"""The number of series styles in the style sheet. Further series reuse them from the first."""

Point = tuple[float, float]


@define
class Series:
    """One line of a chart. `points` are in ascending x order, and a y of NaN leaves a gap."""

    name: str
    points: Sequence[Point]


@define
class EventLine:
    """A labeled vertical line that shows an event, such as a fault, at `x`."""

    x: float
    label: str


@define
class Axis:
    """A mapping from values to page coordinates.

    `low` must be less than `high`. With `log`, both must be positive.
    """

    low: float
    high: float
    start: float
    end: float
    log: bool = False
    ticks: list[float] = field(factory=list)

    def position_of(self, value: float) -> float:
        low = self.low
        high = self.high
        clamped = min(max(value, self.low), self.high)
        if self.log:
            low = log10(low)
            high = log10(high)
            clamped = log10(clamped)
        return self.start + (self.end - self.start) * (clamped - low) / (high - low)


def make_linear_axis(high: float, start: float, end: float, ticks: int = 5) -> Axis:
    """Build a linear axis from 0 to a round number at or above `high`."""
    step = _round_up_tick_spacing(max(high, 1e-9) / ticks)
    count = max(1, ceil(high / step - 1e-9))
    return Axis(0.0, step * count, start, end, ticks=[step * number for number in range(count + 1)])


def make_log_axis(low: float, high: float, start: float, end: float) -> Axis:
    """Build a log axis over the whole decades that cover `low` and `high`.

    A value of 0 is drawn at the low end.
    """
    low = low if low > 0 else min(1.0, high if high > 0 else 1.0)
    first = floor(log10(low))
    last = max(first + 1, ceil(log10(max(high, low))))
    ticks = [10.0**power for power in range(first, last + 1)]
    return Axis(ticks[0], ticks[-1], start, end, True, ticks)


def make_log_axis_with_exact_bounds(low: float, high: float, start: float, end: float) -> Axis:
    """Build a log axis from exactly `low` to `high`, both positive, with 1-2-5 ticks per decade."""
    high = max(high, low * 1.01)
    decades = range(floor(log10(low)), ceil(log10(high)) + 1)
    ticks = [times * 10.0**power for power in decades for times in (1, 2, 5)]
    return Axis(low, high, start, end, True, [tick for tick in ticks if low <= tick <= high])


def _round_up_tick_spacing(step: float) -> float:
    unit = 10.0 ** floor(log10(step))
    return next(unit * times for times in (1, 2, 2.5, 5, 10) if unit * times >= step * (1 - 1e-9))


def format_number(value: float) -> str:
    """Format a number with about three significant digits and a k, M or G suffix if large."""
    for size, suffix in ((1e9, " G"), (1e6, " M"), (1e4, " k")):
        if abs(value) >= size:
            return f"{value / (1e3 if suffix == ' k' else size):.3g}{suffix}"
    return f"{value:,.0f}" if value == int(value) else f"{value:.3g}"


def format_micros(value_us: float) -> str:
    """Format a duration given in microseconds, in a suitable unit."""
    for size, unit in ((1e6, "s"), (1e3, "ms")):
        if value_us >= size:
            return f"{value_us / size:.3g} {unit}"
    return f"{value_us:.3g} us"


def _render_text(x: float, y: float, text: str, anchor: str = "start", kind: str = "") -> str:
    css = f' class="{kind}"' if kind else ""
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}"{css}>{escape(text)}</text>'


def _render_line(x1: float, y1: float, x2: float, y2: float, kind: str) -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" class="{kind}"/>'


def _render_svg(height: float, label: str, parts: Sequence[str]) -> str:
    body = "\n".join(parts)
    return (
        f'<svg viewBox="0 0 {WIDTH} {height:.0f}" role="img" '
        f'aria-label="{escape(label)}">\n{body}\n</svg>'
    )


def render_figure(title: str, svg: str, caption: str = "", legend: Sequence[str] = ()) -> str:
    keys = "".join(
        f'<span class="key"><svg viewBox="0 0 30 10"><line x1="1" y1="5" x2="29" y2="5"'
        f' class="line s{index % SERIES_STYLES}"/></svg>{escape(name)}</span>'
        for index, name in enumerate(legend)
    )
    top = f'<div class="legend">{keys}</div>' if keys else ""
    footer = f"<p>{escape(caption)}</p>" if caption else ""
    return f"<figure><figcaption>{escape(title)}</figcaption>{top}{svg}{footer}</figure>"


def render_placeholder(title: str) -> str:
    """Render the placeholder for a chart without data."""
    return (
        f'<figure><figcaption>{escape(title)}</figcaption><p class="none">nothing '
        "happened</p></figure>"
    )


def render_line_chart(
    title: str,
    series: Sequence[Series],
    x_name: str,
    y_max: float,
    *,
    percent: bool = False,
    marks: Sequence[EventLine] = (),
    log_x: bool = False,
) -> str:
    """Render series as lines over a common x axis.

    With `percent`, y values are fractions shown as percentages. `marks` are drawn as vertical
    lines, with labels in up to three rows above the plot. With `log_x`, all x values must be
    positive.
    """
    points = [point for each in series for point in each.points]
    if not points:
        return render_placeholder(title)
    top = TOP + (14 * min(3, len(marks)))
    height = top + 200 + BOTTOM
    bottom = height - BOTTOM
    right = WIDTH - RIGHT
    xs = [x for x, _ in points]
    if log_x:
        x_axis = make_log_axis_with_exact_bounds(min(xs), max(xs), LEFT, right)
    else:
        x_axis = make_linear_axis(max(xs), LEFT, right, 8)
        # End the axis at the last sample. Trailing space would suggest that the run stopped early.
        x_axis.high = max(1e-9, *xs)
    y_axis = make_linear_axis(y_max, bottom, top)
    parts = []
    for tick in y_axis.ticks:
        y = y_axis.position_of(tick)
        parts.append(_render_line(LEFT, y, right, y, "grid"))
        name = f"{tick * 100:.0f} %" if percent else format_number(tick)
        parts.append(_render_text(LEFT - 8, y + 4, name, "end"))
    for tick in x_axis.ticks:
        x = x_axis.position_of(tick)
        if tick <= x_axis.high and x <= right:
            parts.append(_render_line(x, bottom, x, bottom + 4, "axis"))
            parts.append(_render_text(x, bottom + 18, format_number(tick), "middle"))
    parts.append(_render_line(LEFT, bottom, right, bottom, "axis"))
    parts.append(_render_text((LEFT + right) / 2, height - 8, x_name, "middle", "name"))
    for index, mark in enumerate(sorted(marks, key=lambda mark: mark.x)):
        x, y = x_axis.position_of(mark.x), TOP - 4 + 14 * (index % 3)
        parts.append(_render_line(x, y + 3, x, bottom, "mark"))
        label_x, anchor = (x - 4, "end") if x > WIDTH * 0.75 else (x + 4, "start")
        parts.append(_render_text(label_x, y + 4, mark.label, anchor, "fault"))
    for index, each in enumerate(series):
        parts.append(_render_series(each, x_axis, y_axis, index, percent))
    return render_figure(
        title, _render_svg(height, title, parts), legend=[each.name for each in series]
    )


def _render_series(series: Series, x_axis: Axis, y_axis: Axis, index: int, percent: bool) -> str:
    style = f"s{index % SERIES_STYLES}"
    parts = []
    for is_gap, points in groupby(series.points, lambda point: isnan(point[1])):
        if is_gap:
            continue
        placed = [(x, y, x_axis.position_of(x), y_axis.position_of(y)) for x, y in points]
        path = " ".join(f"{px:.1f},{py:.1f}" for _, _, px, py in placed)
        parts.append(f'<polyline points="{path}" class="line {style}"/>')
        if len(series.points) > 24:
            continue
        for x, y, px, py in placed:
            value = f"{y * 100:.1f} %" if percent else format_number(y)
            tip = escape(f"{series.name}: {value} at {format_number(x)}")
            parts.append(
                f'<circle cx="{px:.1f}" cy="{py:.1f}" r="3" class="dot '
                f'{style}"><title>{tip}</title></circle>'
            )
    return "".join(parts)


def render_bar_chart(title: str, bars: Sequence[tuple[str, float]], unit: str = "") -> str:
    """Render horizontal bars in the given order, each labeled with its value."""
    if not bars:
        return render_placeholder(title)
    left = min(WIDTH / 2, 24 + 7 * max(len(name) for name, _ in bars))
    axis = make_linear_axis(max(0.0, *(value for _, value in bars)), left, WIDTH - 90)
    parts = []
    for row, (name, value) in enumerate(bars):
        y = TOP + 24 * row
        tip = escape(f"{name}: {value:g}{unit}")
        parts.append(_render_text(left - 8, y + 13, name, "end"))
        parts.append(
            f'<rect x="{left:.1f}" y="{y}" width="{max(1.0, axis.position_of(value) - left):.1f}" '
            f'height="17" rx="2" class="bar"><title>{tip}</title></rect>'
        )
        parts.append(
            _render_text(
                max(axis.position_of(value), left + 1) + 6,
                y + 13,
                f"{format_number(value)}{unit}",
                kind="value",
            )
        )
    return render_figure(title, _render_svg(TOP + 24 * len(bars) + 4, title, parts))


def render_percentile_chart(title: str, rows: Sequence[tuple[str, float, float, float]]) -> str:
    """Render each operation's p50, p99 and p999 (in microseconds) on a common log axis."""
    if not rows:
        return render_placeholder(title)
    names, medians, _, tails = zip(*rows, strict=True)
    left = min(WIDTH / 2, 24 + 7 * max(map(len, names)))
    axis = make_log_axis(min(medians), max(tails), left, WIDTH - 24)
    bottom = TOP + 26 * len(rows) + 4
    parts = []
    for tick in axis.ticks:
        x = axis.position_of(tick)
        parts.append(_render_line(x, TOP - 6, x, bottom, "grid"))
        parts.append(_render_text(x, bottom + 16, format_micros(tick), "middle"))
    for row, (name, p50, p99, p999) in enumerate(rows):
        y = TOP + 26 * row + 11
        x50, x99, x999 = map(axis.position_of, (p50, p99, p999))
        tip = escape(
            f"{name}: p50 {format_micros(p50)}, p99 {format_micros(p99)}, p999 "
            f"{format_micros(p999)}"
        )
        parts.append(_render_text(left - 8, y + 4, name, "end"))
        parts.append(
            f"<g><title>{tip}</title>{_render_line(x50, y, x99, y, 'span')}"
            f"{_render_line(x99, y, x999, y, 'thin')}"
            f'<circle cx="{x50:.1f}" cy="{y}" r="5" class="dot s0"/><rect x="{x99 - 4:.1f}" '
            f'y="{y - 4}" width="8" height="8" class="dot s1"/><path d="M{x999:.1f} {y - 6} l6 11 '
            'h-12 z" class="dot s2"/></g>'
        )
    note = "circle p50, square p99, triangle p999"
    return render_figure(title, _render_svg(bottom + 24, title, parts), note)


STYLE = """
:root { color-scheme: light dark;
  --page: #fbfbf9; --card: #ffffff; --ink: #1d2329; --soft: #5b6670; --rule: #dfe2e0; \
--good: #1b7f4d; --bad: #b3261e;
  --c0: #0b62a8; --c1: #b8500a; --c2: #2e7d4f; --c3: #8a3f8f; --c4: #8a6d00; --c5: #4d5963; }
@media (prefers-color-scheme: dark) { :root {
  --page: #14181c; --card: #1b2126; --ink: #e7eaec; --soft: #a0abb4; --rule: #333c44; \
--good: #5cc98f; --bad: #ff8a80;
  --c0: #6cb6f5; --c1: #f5a263; --c2: #74d09b; --c3: #d79adb; --c4: #e3c45c; --c5: #b4bec7; } }
* { box-sizing: border-box; }
body { margin: 0 auto; max-width: 1560px; padding: 28px 24px 60px; background: var(--page); \
color: var(--ink);
  font: 15px/1.5 system-ui, "DejaVu Sans", sans-serif; }
h1 { font-size: 24px; margin: 0 0 4px; } h2 { font-size: 17px; margin: 32px 0 10px; }
.about { color: var(--soft); margin: 0 0 18px; }
.verdict { border-left: 5px solid var(--good); background: var(--card); padding: 10px 16px; \
margin: 0 0 18px; }
.verdict.bad { border-color: var(--bad); } .verdict b { color: var(--good); } \
.verdict.bad b { color: var(--bad); }
.verdict ul { margin: 6px 0 0; padding-left: 20px; overflow-wrap: anywhere; }
.tiles { display: grid; grid-template-columns: repeat(auto-fill, minmax(150px, 1fr)); gap: 10px; }
.tile { background: var(--card); border: 1px solid var(--rule); padding: 8px 12px; }
.tile b { display: block; font-size: 20px; font-variant-numeric: tabular-nums; \
overflow-wrap: anywhere; }
.tile span { color: var(--soft); font-size: 13px; }
.charts { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 560px), 1fr)); \
gap: 14px; }
figure { margin: 0; max-width: 1000px; padding: 14px; background: var(--card); \
border: 1px solid var(--rule); }
figure, .tile { border-radius: 6px; }
figcaption { font-weight: 600; margin-bottom: 6px; } \
figure p { margin: 6px 0 0; color: var(--soft); font-size: 13px; }
figure > svg { width: 100%; height: auto; display: block; } .none { font-style: italic; }
.legend { display: flex; flex-wrap: wrap; gap: 2px 16px; font-size: 13px; color: var(--soft); \
margin-bottom: 4px; }
.key svg { width: 30px; height: 10px; margin-right: 5px; }
svg text { font-size: 12px; fill: var(--soft); } svg text.value { fill: var(--ink); }
svg text.fault { fill: var(--bad); font-size: 11px; }
.grid { stroke: var(--rule); } .axis { stroke: var(--soft); }
.mark { stroke: var(--bad); stroke-dasharray: 3 3; opacity: .75; }
.bar { fill: var(--c0); } .span { stroke: var(--soft); stroke-width: 5; opacity: .45; }
.thin { stroke: var(--soft); stroke-width: 2; opacity: .45; }
.line { fill: none; stroke-width: 2; stroke-linejoin: round; }
.line.s0 { stroke: var(--c0); } .line.s1 { stroke: var(--c1); stroke-dasharray: 7 3; }
.line.s2 { stroke: var(--c2); stroke-dasharray: 2 3; } \
.line.s3 { stroke: var(--c3); stroke-dasharray: 9 3 2 3; }
.line.s4 { stroke: var(--c4); stroke-dasharray: 12 4; } \
.line.s5 { stroke: var(--c5); stroke-dasharray: 4 2; }
.dot.s0 { fill: var(--c0); } .dot.s1 { fill: var(--c1); } .dot.s2 { fill: var(--c2); }
.dot.s3 { fill: var(--c3); } .dot.s4 { fill: var(--c4); } .dot.s5 { fill: var(--c5); }
.tables { display: flex; flex-wrap: wrap; gap: 14px; align-items: flex-start; }
.wide { overflow-x: auto; max-width: 100%; }
table { border-collapse: collapse; background: var(--card); border: 1px solid var(--rule); \
font-size: 14px; }
caption { text-align: left; font-weight: 600; padding: 6px 0; }
th, td { padding: 4px 12px; border-top: 1px solid var(--rule); text-align: right; \
white-space: nowrap;
  font-variant-numeric: tabular-nums; }
th:first-child, td:first-child { text-align: left; } th { color: var(--soft); font-weight: 600; }
details { margin-top: 28px; } summary { cursor: pointer; color: var(--soft); }
pre { background: var(--card); border: 1px solid var(--rule); padding: 12px; overflow-x: auto; \
font-size: 12.5px; }
"""


def render_headline_stats(stats: Sequence[tuple[str, str]]) -> str:
    """Render headline `(name, value)` pairs as tiles."""
    cells = "".join(
        f'<div class="tile"><b>{escape(value)}</b><span>{escape(name)}</span></div>'
        for name, value in stats
    )
    return f'<div class="tiles">{cells}</div>'


def render_table(title: str, head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Render a table whose first column holds names. Return "" if there are no rows."""
    if not rows:
        return ""
    top = "".join(f'<th scope="col">{escape(name)}</th>' for name in head)
    body = "".join(
        f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in row)}</tr>\n" for row in rows
    )
    return (
        f'<div class="wide"><table><caption>{escape(title)}</caption>'
        f"<thead><tr>{top}</tr></thead><tbody>\n{body}</tbody></table></div>"
    )


def render_verdict(passed: bool, summary: str, problems: Sequence[str] = ()) -> str:
    """Render the pass or fail banner at the top of a report."""
    lines = "".join(f"<li>{escape(problem)}</li>" for problem in problems)
    below = f"<ul>{lines}</ul>" if lines else ""
    return (
        "<div "
        f'class="verdict{"" if passed else " bad"}"><b>{"Passed." if passed else "Failed."}</b>'
        f" {escape(summary)}{below}</div>"
    )


def render_chart_grid(rendered: Sequence[str]) -> str:
    """Lay out rendered charts side by side, as far as the page width allows."""
    return f'<div class="charts">{"".join(rendered)}</div>'


def render_page(title: str, subtitle: str, parts: Sequence[str], raw: str = "") -> str:
    """Render the complete HTML page. `raw` is the underlying JSON, shown collapsed at the end."""
    body = "\n".join(parts)
    folded = f"<details><summary>As JSON</summary><pre>{escape(raw)}</pre></details>" if raw else ""
    return (
        '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{escape(title)}</title>\n<style>{STYLE}</style>\n</head>\n<body>\n"
        f'<h1>{escape(title)}</h1>\n<p class="about">{escape(subtitle)}</p>\n{body}\n{folded}\n'
        "</body>\n</html>\n"
    )
