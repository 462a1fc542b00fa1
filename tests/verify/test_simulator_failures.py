"""A failing simulation can be found, read and replayed, also with a user's own faults."""

import re
import shlex
from pathlib import Path

import pytest

from pinfold.cli import main
from pinfold.core.errors import InvariantViolation
from pinfold.verify import simulator

FATAL_FAULT_SOURCE = """
from pinfold.core.errors import InvariantViolation

def meteor(run, group, length):
    if group == 2:
        raise InvariantViolation("COPY-2", "hit")

FAULTS = {meteor: 30}
"""


@pytest.fixture
def run_cli(capsys):
    def run(*args):
        try:
            code = main(list(map(str, args)))
        except SystemExit as stop:
            code = stop.code
        return code, "".join(capsys.readouterr())

    return run


@pytest.fixture
def fatal_fault_script_path(tmp_path):
    file = tmp_path / "my faults.py"
    file.write_text(FATAL_FAULT_SOURCE)
    return file


def test_simulation_failure_is_found_shrunk_and_replayed(
    run_cli, fatal_fault_script_path, tmp_path
):
    file = tmp_path / "failure.txt"
    search = ("--minutes", 5, "--stop-at-first", "--shrink", "--scenario", file)
    code, text = run_cli(
        "simulate", "--profile", "calm", "--faults", fatal_fault_script_path, *search
    )
    assert code == 12
    assert re.findall(r"^ +\d+\. (.*) length=\d+ms$", text, re.MULTILINE) == ["meteor group=g2"]
    assert "1 runs" in text
    assert "faults: meteor 1" in text
    assert run_cli(*shlex.split(re.search("REPRODUCE: pinfold (.*)", text)[1]))[0] == 12
    with pytest.raises(InvariantViolation, match=r"hit\n.*the check itself may be wrong"):
        simulator.replay(file)
    fatal_fault_script_path.write_text(FATAL_FAULT_SOURCE.replace("== 2", "< 0"))
    simulator.replay(file)


def test_time_limits_end_seed_search_and_shrinking(fatal_fault_script_path):
    plan = simulator.make_plan(0, profile="calm", faults=fatal_fault_script_path, shrink_seconds=0)
    [outcome] = simulator.run_all([plan] * 3, seconds=0)
    assert len(simulator.run_plan(plan, shorten=True).steps) == outcome.actions > 1


def test_documented_custom_fault_runs(fatal_fault_script_path):
    page = (Path(__file__).parents[2] / "specs/simulator.md").read_text()
    fatal_fault_script_path.write_text(re.search("```python\n(.*?)```", page, re.DOTALL)[1])
    outcome = simulator.run_plan(
        simulator.make_plan(0, profile="calm", steps=40, faults=fatal_fault_script_path)
    )
    assert (outcome.verdict, outcome.faults["rack_power_loss"] > 0) == ("fine", True)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("FAULTS", "F", "must define FAULTS"),
        ("30", "0", "weight"),
        ("length", "size", "among"),
        ("meteor", "put", "is taken"),
        ("def ", "", "SyntaxError"),
    ],
)
def test_invalid_fault_file_is_a_usage_error(run_cli, fatal_fault_script_path, old, new, message):
    fatal_fault_script_path.write_text(FATAL_FAULT_SOURCE.replace(old, new))
    code, text = run_cli("simulate", "--seed", 0, "--faults", fatal_fault_script_path)
    assert code == 2
    assert message in text
