"""Draw the README's plot from the tables of docs/performance.md: `make reference`."""

from __future__ import annotations

from collections.abc import Iterator
from html import escape
from math import log2
from pathlib import Path

PAGE = Path(__file__).resolve().parents[1] / "docs" / "performance.md"
PLOT = PAGE.with_name("results.svg")
WIDTH = 900
HEIGHT = 236
ROW_HEIGHT = 21
PIXELS_PER_DOUBLING = 22
GAIN = "#2563eb"
LOSS = "#c2410c"
OTHER = "#64748b"
Ratios = dict[str, float]


def read_table(page: str, marker: str) -> dict[str, dict[str, str]]:
    """Return the cells, by row and column, of the first table from `marker` on."""
    start = page.index("|", page.index(marker))
    head, _, *rows = (
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in page[start:].partition("\n\n")[0].splitlines()
    )
    return {row[0]: dict(zip(head[1:], row[1:], strict=True)) for row in rows}


def draw_panel(title: str, ratios: Ratios, left: int, top: int, axis: int) -> Iterator[str]:
    """Draw bars that start at a ratio of 1, which is `axis` pixels from the panel's left edge."""
    yield f'<g transform="translate({left} {top})"><text font-weight="700">{escape(title)}</text>'
    for row, (label, ratio) in enumerate(ratios.items(), 1):
        y = row * ROW_HEIGHT + 3
        length = log2(ratio) * PIXELS_PER_DOUBLING
        color = OTHER if label.startswith("vLLM") else GAIN if ratio >= 1 else LOSS
        yield (
            f'<text y="{y}">{escape(label)}</text>'
            f'<rect x="{axis + min(0, length):.1f}" y="{y - 11}" width="{abs(length):.1f}" '
            f'height="13" fill="{color}"/>'
            f'<text x="{axis + max(0, length) + 5:.1f}" y="{y}" fill="{color}">'
            f"{ratio:.{0 if ratio >= 10 else 2}f}&#215;</text>"
        )
    yield f'<path d="M{axis} 9v{len(ratios) * ROW_HEIGHT}" stroke="#0f172a"/></g>'


def draw_panels(page: str) -> Iterator[str]:
    sources = read_table(page, "| Source of the KV")
    speedups = {name: float(row["Speedup"]) for name, row in sources.items() if name != "No cache"}
    yield from draw_panel("vLLM's first token, speedup over no cache", speedups, 16, 26, 185)
    tokens = {
        f"{count} engine{'s' * (count != '1')}": float(row["Ratio"])
        for count, row in read_table(page, "| Engines").items()
    }
    yield from draw_panel("Cached tokens vs. vLLM's CPU offloading", tokens, 16, 172, 185)
    throughput = read_table(page, "**Throughput relative to the best Redis")
    for percent, left in (80, 380), (20, 645):
        ratios = {
            f"{path}, {size}": float(ratio)
            for path in ("Same host", "Remote")
            for size, ratio in reversed(
                throughput[f"{percent}% hits, {path.lower()}, keys"].items()
            )
        }
        yield from draw_panel(f"Throughput vs. Redis, {percent}% hits", ratios, left, 26, 175)


def draw_plot(page: str) -> str:
    notes = (
        "Sizes are per chunk. pinfold, with keys, verifies bytes and encrypts TCP;",
        "Redis does neither. Remote is loopback TCP. Log scale; higher is better.",
    )
    start = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" '
        'font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#0f172a">'
    )
    parts = (
        start,
        "<title>pinfold relative to no cache, vLLM's offloading and Redis</title>",
        f'<rect width="{WIDTH}" height="{HEIGHT}" rx="10" fill="#ffffff"/>',
        *draw_panels(page),
        *(
            f'<text x="380" y="{196 + row * ROW_HEIGHT}" fill="{OTHER}">{note}</text>'
            for row, note in enumerate(notes)
        ),
        "</svg>\n",
    )
    return "\n".join(parts)


if __name__ == "__main__":
    PLOT.write_text(draw_plot(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
