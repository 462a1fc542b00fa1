"""The README shows each use of pinfold early, and its examples run."""

import subprocess
import sys
from pathlib import Path

import pytest

README = (Path(__file__).resolve().parents[2] / "README.md").read_text(encoding="utf-8")
TWO_SCREENS = 100


def test_four_uses_fit_in_two_screens():
    top = README.partition("\n## How it works")[0].splitlines()
    assert len(top) <= TWO_SCREENS
    assert [line[4:] for line in top if line.startswith("### ")] == [
        "Serve",
        "Embed",
        "Chaos-test",
        "Learn",
    ]


@pytest.mark.parametrize(
    "use", ["Embed", pytest.param("Chaos-test", marks=[pytest.mark.processes, pytest.mark.slow])]
)
def test_example_runs(use):
    program = README.split(f"### {use}\n")[1].split("```python\n")[1].partition("```")[0]
    run = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False
    )
    assert run.returncode == 0, run.stderr
