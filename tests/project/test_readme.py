"""The README shows each use of pinfold early, and its examples run."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import readme_plot

README = (Path(__file__).resolve().parents[2] / "README.md").read_text(encoding="utf-8")


def test_four_uses_come_first():
    top = README.partition("\n## How it works")[0].splitlines()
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


def test_examples_need_no_horizontal_scrolling():
    code = "".join(README.split("```")[1::2])
    assert [line for line in code.splitlines() if len(line) > 88] == []


def test_plot_shows_the_published_results():
    page, plot = (file.read_text(encoding="utf-8") for file in (readme_plot.PAGE, readme_plot.PLOT))
    assert plot == readme_plot.draw_plot(page), "run `make reference`"
    host, remote = (
        re.findall(r"(\d\.\d\d) \(", re.search(rf"Loads alone, {path} +\|.*", page)[0])
        for path in ("same host, keys", "remote")
    )
    shown = re.findall(r">([\d.]+)&#215;", plot)
    assert shown[-3:] == [host[1], remote[1], remote[0]]
    assert min(map(float, shown)) < 1, "the plot must show a case that pinfold loses"
