"""Copy the site's pages to `build/pages` for `make docs`.

The pages keep their paths from the repository, so that the links between them work.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGES = ROOT / "build" / "pages"
PUBLISHED_SUFFIXES = (".md", ".png", ".svg", ".html", ".css", ".js")
DIAGRAM_SCRIPTS = ("mermaid.min.js", "docs/diagrams.js")
UNSEARCHED = (
    "specs/mutants.md",
    "specs/invariants.md",
    "docs/reference/core.md",
    "docs/reference/messages.md",
)
"""Pages left out of the search index: their lists of identifiers would outrank the manual."""


def main() -> None:
    shutil.rmtree(PAGES, ignore_errors=True)
    tracked = subprocess.run(
        [
            "git",
            "ls-files",
            "--cached",
            "--others",
            "--exclude-standard",
            "*.md",
            "LICENSE",
            "docs",
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    ).stdout.splitlines()
    for name in tracked:
        if name.endswith((*PUBLISHED_SUFFIXES, "LICENSE")):
            (PAGES / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, PAGES / name)
    for path in PAGES.rglob("*.md"):
        source = path.read_text(encoding="utf-8")
        if path.relative_to(PAGES).as_posix() in UNSEARCHED:
            path.write_text(
                source := f"---\nsearch:\n  exclude: true\n---\n{source}", encoding="utf-8"
            )
        if "```mermaid" in source:  # the script is large, so only pages with a diagram load it
            up = "../" * len(path.parent.relative_to(PAGES).parts)
            scripts = "".join(f'<script src="{up}{name}"></script>\n' for name in DIAGRAM_SCRIPTS)
            path.write_text(f"{source}\n{scripts}", encoding="utf-8")
    files = ROOT / "docs" / "learn" / "play" / "files"
    if files.is_dir():
        shutil.copytree(files, PAGES / files.relative_to(ROOT))


if __name__ == "__main__":
    main()
