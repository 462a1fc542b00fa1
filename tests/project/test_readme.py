"""The README shows each use of pinfold early, its examples run, and its figures are current."""

import re
import subprocess
import sys

import pytest

from benchmarks import readme_plot
from pinfold.cli import main
from pinfold.core.directory.records import table
from pinfold.core.ids import State
from tests.support.guides import ROOT, list_blocks

README = (ROOT / "README.md").read_text(encoding="utf-8")
RULE_BY_LABEL = {
    "put": table.CREATE,
    "verified": table.SEALED,
    "move": table.MOVE_OUT,
    "on another node": table.MOVE_DONE,
    "in shared storage": table.MOVE_DONE,
    "fetch": table.MOVE_IN,
    "on a node": table.MOVE_DONE,
    "evict": table.EVICT,
    "freed": table.FREED,
}
"""The rule of the transition table that each arrow of the state diagram stands for."""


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


def test_counterexample_is_what_the_checker_prints(capsys):
    (block,) = [each for each in list_blocks("README.md", "console") if "pinfold learn" in each]
    command, _, shown = block.partition("\n")
    excerpt = shown.removeprefix("...\n").removesuffix("...\n")
    main(command.removeprefix("$ pinfold").partition("#")[0].split())
    assert excerpt.strip(), "the README must show the counterexample"
    assert f"\n\n{excerpt}\n" in capsys.readouterr().out


def test_state_diagram_agrees_with_the_transition_table():
    (diagram,) = list_blocks("README.md", "mermaid")
    arrows = re.findall(r"(\S+) --> (\S+): (.+)", diagram)
    assert len(arrows) == diagram.count("-->"), "every arrow needs a label"
    assert {target for _, target, _ in arrows} == {state.name for state in State}
    for source, target, label in arrows:
        # A group without a record counts as EVICTED.
        rules = table.STATE_RULES[State.EVICTED if source == "[*]" else State[source]]
        assert State[target] in rules.get(RULE_BY_LABEL[label], ()), f"{source} --> {target}"


def test_source_layout_names_existing_paths():
    section = README.partition("\n## How it works")[2].partition("\n## ")[0]
    paths = re.findall(r"`([\w/]+(?:/|\.py))`", section)
    assert "core/directory/records/table.py" in paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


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
    shown = re.findall(r"([\d.]+)&#215;", plot)
    assert shown[-5:] == [*host[:2], *remote[:2], small[1]]
    assert f'fill="{readme_plot.LOSS}">{small[1]}&#215;' in plot
    assert f'fill="{readme_plot.GAIN}">{host[0]}&#215;' in plot
    assert min(map(float, shown)) < 1, "the plot must show a case that pinfold loses"
