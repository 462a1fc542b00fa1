"""The "Reading order" table of docs/architecture.md lists real files and keeps its line limit."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_reading_order_files_exist_and_total_under_3000_lines() -> None:
    page = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
    section = page.partition("\n## Reading order\n")[2].partition("\n## ")[0]
    files = re.findall(r"^\| \d+ \| `([^`]+)` \|", section, re.MULTILINE)
    assert files, "the page has no reading order"
    assert len(files) == section.count("\n| ") - 1, "every row below the header must name a file"
    assert [file for file in files if not (ROOT / file).is_file()] == []
    lines = {file: len((ROOT / file).read_text(encoding="utf-8").splitlines()) for file in files}
    assert sum(lines.values()) < 3_000, lines
