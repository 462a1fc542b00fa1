"""The README shows each use of pinfold early, and its examples run."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import readme_plot

README = (Path(__file__).resolve().parents[2] / "README.md").read_text(encoding="utf-8")


def test_commands_limits_and_plot_precede_the_examples():
    parts = "$ make demo", "$ make test", "## Status and limits", "docs/results.svg", "## Examples"
    positions = list(map(README.index, parts))
    assert positions == sorted(positions)


def test_uses_come_first_and_start_with_the_one_without_a_server():
    top = README.partition("\n## How it works")[0].splitlines()
    assert [line[4:] for line in top if line.startswith("### ")] == [
        "Generate",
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
    host, remote, small = (
        re.findall(r"(\d\.\d+) \(", re.search(rf"\| {row} +\|.*", page)[0])
        for row in ("Same host, 2 MiB", "Plain TCP, 2 MiB", "Plain TCP, 256 KiB")
    )
    shown = re.findall(r">([\d.]+)&#215;", plot)
    assert shown[-5:] == [*host[:2], *remote[:2], small[1]]
    assert min(map(float, shown)) < 1, "the plot must show a case that pinfold loses"
