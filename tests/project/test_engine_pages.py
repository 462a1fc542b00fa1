"""The index of the engines' pages names the versions that `make engines` installs."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_the_table_has_each_adapter_and_the_version_that_is_tested() -> None:
    installed = dict(re.findall(r"\b(\w+)=(\d[\w.]+)", (ROOT / "tests" / "engines" / "run").read_text(encoding="utf-8")))
    page = (ROOT / "docs" / "engines" / "README.md").read_text(encoding="utf-8")
    table = dict(re.findall(r"^\| \[\w+\]\((\w+)\.md\) \|[^|]*\| \w+ ([\w.]+) \|", page, re.MULTILINE))
    assert table == {engine: installed[engine] for engine in table}
    modules = {path.stem for path in (ROOT / "pinfold" / "engines").glob("[a-z]*")}
    assert set(table) == modules - {"chunks", "identity", "inventory"}
