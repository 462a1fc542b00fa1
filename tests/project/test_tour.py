"""The code in docs/tour.md runs and prints the output that the page shows."""

from __future__ import annotations

import io
import re
from contextlib import redirect_stdout
from pathlib import Path

TOUR = (Path(__file__).resolve().parents[2] / "docs" / "tour.md").read_text(encoding="utf-8")


def run_and_capture(code: str) -> list[str]:
    output = io.StringIO()
    with redirect_stdout(output):
        # Trusted code from the docs.
        exec(compile(code, "docs/tour.md", "exec"), {"__name__": "tour"})  # noqa: S102
    return output.getvalue().splitlines()


def test_tour_code_prints_documented_output() -> None:
    toy, real = re.findall(r"^```python\n(.*?)^```", TOUR, re.DOTALL | re.MULTILINE)
    assert run_and_capture(toy) == ["24 interleavings, no violation"]
    without_pin_check = re.sub(r"    elif group\.pins:.*\n        return group, .*\n", "", toy)
    assert run_and_capture(without_pin_check)[0].startswith("moved under a reader: ")
    sessions, opened, refusal = run_and_capture(real)
    assert sessions == "sessions"
    assert opened.startswith("SessionOpened(session=1, ")
    assert refusal == "NoSpace EVICTED/CREATE has_room"
