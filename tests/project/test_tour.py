"""The code in docs/tour.md runs and prints the output that the page shows."""

from __future__ import annotations

import io
import re
from contextlib import redirect_stdout
from pathlib import Path

TOUR = (Path(__file__).resolve().parents[2] / "docs" / "tour.md").read_text(encoding="utf-8")


def said(code: str) -> list[str]:
    heard = io.StringIO()
    with redirect_stdout(heard):
        # Trusted code from the docs.
        exec(compile(code, "docs/tour.md", "exec"), {"__name__": "tour"})  # noqa: S102
    return heard.getvalue().splitlines()


def test_the_code_of_the_tour_says_what_the_tour_says() -> None:
    toy, real = re.findall(r"^```python\n(.*?)^```", TOUR, re.DOTALL | re.MULTILINE)
    assert said(toy) == ["24 interleavings, no violation"]
    hole = re.sub(r"    elif group\.pins:.*\n        return group, .*\n", "", toy)
    assert said(hole)[0].startswith("moved under a reader: ")
    sessions, opened, refusal = said(real)
    assert sessions == "sessions"
    assert opened.startswith("SessionOpened(session=1, ")
    assert refusal == (
        "NoSpace; no node is accepting new groups: see `pinfold status`; row EVICTED/CREATE; "
        "check has_room"
    )
