"""The "Reading order" of CONTRIBUTING.md lists real code and keeps its line limit."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def count_lines(file: str, parts: str) -> int:
    source = (ROOT / file).read_text(encoding="utf-8")
    if parts == "All":
        return len(source.splitlines())
    lengths = {
        f"`{node.name}`": node.end_lineno - node.lineno + 1
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.end_lineno
    }
    return sum(lengths[name] for name in parts.split(", "))


def test_reading_order_parts_exist_and_total_under_3000_lines() -> None:
    page = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    section = page.partition("\n## Reading order\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| \d+ \| `([^`]+)` \| (.+?) \|", section, re.MULTILINE)
    assert rows, "the page has no reading order"
    assert len(rows) == section.count("\n| ") - 1, "every row below the header must name a file"
    lines = {file: count_lines(file, parts) for file, parts in rows}
    assert sum(lines.values()) < 3_000, lines
