"""Draw the README's plot from the tables of docs/performance.md: `make reference`."""

from __future__ import annotations

from collections.abc import Iterator
from html import escape
from math import log2
from pathlib import Path
from typing import NamedTuple

PAGE = Path(__file__).resolve().parents[1] / "docs" / "performance.md"
PLOT = PAGE.with_name("results.svg")
WIDTH = 760
MARGIN = 18
ROW_HEIGHT = 26
AXIS = 470
"""The position of a ratio of 1, at which all bars start."""
PIXELS_PER_DOUBLING = 52
GAIN = "#2563eb"
LOSS = "#c2410c"
NOTE = "#475569"
NOTES = (
    "Virtual machines with 2 CPU cores and no GPU; TCP is loopback. Log scale; higher is better.",
    "First token: vLLM with SmolLM2-135M and 1,030 tokens. Cached tokens: a tiny random model.",
    "Loads are timed alone. Mixed work is lookups, loads and stores on a full cache, at 80% hits.",
)


class Bar(NamedTuple):
    """A label, and the cell of the first table from `marker` on that has its ratio."""

    label: str
    marker: str
    row: str
    column: str


REDIS = "**Throughput relative to Redis"
LOADS = "Loads alone"
MIXED = "Mixed, 80% hits"
BARS = (
    Bar("First token, against recomputing", "| Source of the KV", "pinfold, same host", "Speedup"),
    Bar("Cached tokens of two engines, against vLLM's offloading", "| Engines", "2", "Ratio"),
    Bar("Cached tokens of one engine, against the same", "| Engines", "1", "Ratio"),
    Bar("2 MiB loads on one host, against Redis", REDIS, "Same host, 2 MiB", LOADS),
    Bar("2 MiB mixed work on one host, against Redis", REDIS, "Same host, 2 MiB", MIXED),
    Bar("2 MiB loads over TCP, against Redis", REDIS, "Plain TCP, 2 MiB", LOADS),
    Bar("2 MiB mixed work over TCP, against Redis", REDIS, "Plain TCP, 2 MiB", MIXED),
    Bar("256 KiB mixed work over TCP, against Redis", REDIS, "Plain TCP, 256 KiB", MIXED),
)


def read_table(page: str, marker: str) -> dict[str, dict[str, str]]:
    """Return the cells, by row and column, of the first table from `marker` on."""
    start = page.index("|", page.index(marker))
    head, _, *rows = (
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in page[start:].partition("\n\n")[0].splitlines()
    )
    return {row[0]: dict(zip(head[1:], row[1:], strict=True)) for row in rows}


def draw_bars(page: str) -> Iterator[str]:
    for row, bar in enumerate(BARS, 2):
        ratio = read_table(page, bar.marker)[bar.row][bar.column].split()[0]
        length = log2(float(ratio)) * PIXELS_PER_DOUBLING
        left = min(0, length)
        right = max(0, length)
        color = LOSS if length < 0 else GAIN
        y = row * ROW_HEIGHT + 4
        yield (
            f'<text x="{MARGIN}" y="{y}">{escape(bar.label)}</text>'
            f'<rect x="{AXIS + left:.1f}" y="{y - 13}" width="{right - left:.1f}" '
            f'height="16" fill="{color}"/>'
            f'<text x="{AXIS + right + 6:.1f}" y="{y}" fill="{color}">{ratio}&#215;</text>'
        )
    yield f'<path d="M{AXIS} {ROW_HEIGHT + 12}v{len(BARS) * ROW_HEIGHT}" stroke="#0f172a"/>'


def draw_notes(top: int) -> Iterator[str]:
    for row, note in enumerate(NOTES):
        yield f'<text x="{MARGIN}" y="{top + 18 * row}" font-size="12" fill="{NOTE}">{note}</text>'


def draw_plot(page: str) -> str:
    notes_top = (len(BARS) + 2) * ROW_HEIGHT + 8
    height = notes_top + 18 * len(NOTES)
    title = "pinfold relative to recomputing, vLLM's CPU offloading and Redis"
    start = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" '
        'font-family="Helvetica, Arial, sans-serif" font-size="14" fill="#0f172a">'
    )
    parts = (
        start,
        f"<title>{title}</title>",
        f'<rect width="{WIDTH}" height="{height}" rx="10" fill="#ffffff"/>',
        f'<text x="{MARGIN}" y="{ROW_HEIGHT}" font-weight="700">{title}</text>',
        *draw_bars(page),
        *draw_notes(notes_top),
        "</svg>\n",
    )
    return "\n".join(parts)


if __name__ == "__main__":
    PLOT.write_text(draw_plot(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
