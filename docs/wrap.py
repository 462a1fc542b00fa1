"""Wrap the prose of the hand-written Markdown pages: `python docs/wrap.py [--check]`.

Only a paragraph with a long line changes, and only in its line breaks. Links and code spans stay
whole, so that a search finds them. General formatters would also rewrite tables and escapes.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).resolve().parent.parent
GENERATED_PATHS = "docs/reference/", "docs/learn/checks.md", "specs/lifecycle.md"
WIDTH = 100
PARSER = MarkdownIt("commonmark").enable("table")
WORD = re.compile(r"(?:!?\[[^\]]*\]\([^)]*\)|`[^`]*`|[^ ])+")
LIST_MARKER = re.compile(r" *(?:(?:[-*]|\d+\.) +)?")
STARTS_BLOCK = re.compile(r"[-+*=_]+$|#|[>|<]|```|~~~|\d+[.)]$")
"""A word that would not continue its paragraph at the start of a line."""
GENERATED_SECTION = re.compile(r"^<!-- (\S+) -->$.*?^<!-- end of \1 -->$", re.MULTILINE | re.DOTALL)


def wrap_paragraph(lines: Sequence[str]) -> list[str]:
    marker = LIST_MARKER.match(lines[0])
    assert marker is not None
    text = " ".join(line.strip() for line in [lines[0][marker.end() :], *lines[1:]])
    first, *words = WORD.findall(text)
    groups = [first]
    for word in words:
        if STARTS_BLOCK.match(word):
            groups[-1] += " " + word
        else:
            groups.append(word)
    wrapped = [marker[0] + groups[0]]
    for group in groups[1:]:
        if len(wrapped[-1]) + 1 + len(group) > WIDTH:
            wrapped.append(" " * marker.end() + group)
        else:
            wrapped[-1] += " " + group
    return wrapped


def list_generated_lines(page: str) -> set[int]:
    numbers: set[int] = set()
    for section in GENERATED_SECTION.finditer(page):
        first = page.count("\n", 0, section.start())
        numbers.update(range(first, first + section[0].count("\n")))
    return numbers


def render(page: str) -> str:
    return " ".join(PARSER.render(page).split())


def wrap_page(page: str) -> str:
    """Raises ValueError if the page would render differently, as with a long block quote."""
    lines = page.split("\n")
    generated = list_generated_lines(page)
    for token in reversed(PARSER.parse(page)):
        if token.type != "paragraph_open" or token.map is None:
            continue
        start, end = token.map
        if start not in generated and max(map(len, lines[start:end])) > WIDTH:
            lines[start:end] = wrap_paragraph(lines[start:end])
    wrapped = "\n".join(lines)
    if render(wrapped) != render(page):
        raise ValueError("wrapping would change how it renders: wrap its long lines by hand")
    return wrapped


def list_pages() -> list[str]:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return [
        name for name in names if (ROOT / name).exists() and not name.startswith(GENERATED_PATHS)
    ]


def main(*, is_check: bool) -> int:
    problems = []
    for name in list_pages():
        page = (ROOT / name).read_text(encoding="utf-8")
        try:
            wrapped = wrap_page(page)
        except ValueError as error:
            problems.append(f"{name}: {error}")
            continue
        if wrapped == page:
            continue
        if is_check:
            problems.append(f"{name}: prose exceeds {WIDTH} columns: run `make format`")
        else:
            (ROOT / name).write_text(wrapped, encoding="utf-8")
    for problem in problems:
        print(problem, file=sys.stderr)
    return int(bool(problems))


if __name__ == "__main__":
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit(__doc__)
    sys.exit(main(is_check=bool(sys.argv[1:])))
