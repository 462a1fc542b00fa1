"""Every page is reachable: links resolve, and the menu of the site (`make docs`) lists each
page.
"""

import re
from pathlib import Path

import pytest

import pinfold

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted(
    [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "specs").rglob("*.md")]
)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_relative_links_in_docs_resolve(page: Path) -> None:
    links = re.findall(r"\]\(([^)#\s]+)[^)]*\)", page.read_text(encoding="utf-8"))
    assert [link for link in links if "://" not in link and not (page.parent / link).exists()] == []


def test_site_menu_lists_each_page_once() -> None:
    listed = re.findall(
        r"^ +- (?:\w+: )?(\S+\.md)$",
        (ROOT / "mkdocs.yml").read_text(encoding="utf-8"),
        re.MULTILINE,
    )
    assert sorted(listed) == [page.relative_to(ROOT).as_posix() for page in PAGES]


EARLIER_RELEASE = re.compile(
    r"\b(?:[Rr]eleases?|of|than|for|in|to|from) 0\.([1-9]\d*)\b(?![.\d]| (?:m?s|GB))"
)
RELEASE_HISTORY = ROOT / "CHANGELOG.md", ROOT / "specs" / "compatibility.md"
UPGRADE_STEPS = re.compile(r"(?ms)^## Rolling upgrade$.*")
GPU_PARAGRAPH = re.compile(r"(?m)^(?:.+\n)*?.*(?:H200|run on a GPU).*\n(?:.+\n)*")
"""It must name the release that has run on a GPU, which can be an earlier one."""


def test_only_the_upgrade_pages_name_an_earlier_release() -> None:
    this_release = int(pinfold.__version__.split(".")[1])
    mentions = [
        f"{page.name}: {match[0]}"
        for page in PAGES
        if page not in RELEASE_HISTORY
        for match in EARLIER_RELEASE.finditer(
            GPU_PARAGRAPH.sub("", UPGRADE_STEPS.sub("", page.read_text("utf-8")))
        )
        if int(match[1]) < this_release
    ]
    assert mentions == []
