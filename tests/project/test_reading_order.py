"""The "Reading order" of CONTRIBUTING.md lists real code."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def list_definitions(file: str) -> set[str]:
    tree = ast.parse((ROOT / file).read_text(encoding="utf-8"))
    return {
        node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.ClassDef)
    }


def test_reading_order_parts_exist() -> None:
    page = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    section = page.partition("\n## Reading order\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| \d+ \| `([^`]+)` \| (.+?) \|", section, re.MULTILINE)
    assert rows, "the page has no reading order"
    assert len(rows) == section.count("\n| ") - 1, "every row below the header must name a file"
    for file, parts in rows:
        assert set(re.findall(r"`(\w+)`", parts)) <= list_definitions(file), file


def test_paths_of_kv_bytes_name_existing_code() -> None:
    page = (ROOT / "specs" / "kv_paths.md").read_text(encoding="utf-8")
    paths = re.findall(r"`(\w+/[\w/.]*)`", page)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
