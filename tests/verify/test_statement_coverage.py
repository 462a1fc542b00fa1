"""`--coverage` lists the statements that a check or a simulation never ran."""

import json
from pathlib import Path

import pytest

from pinfold.cli import main

ROOT = Path(__file__).resolve().parents[2]
CHECK = ["check", "--world", "held_group", "--world", "reader_dies", "--json"]


def is_listed(report, file, text):
    lines = (ROOT / file).read_text().splitlines()
    return any(text in lines[number - 1] for number in report["never_run"].get(file, ()))


@pytest.mark.parametrize("jobs", ["1", "2"])
def test_check_lists_statements_that_never_ran(capsys, jobs):
    assert main([*CHECK, "--jobs", jobs, "--coverage"]) == 0
    report = json.loads(capsys.readouterr().out)["coverage"]
    assert 15 < report["percent"] < 60
    assert is_listed(report, "core/client/get.py", "start_read(ctx, record, op.route)")
    assert not is_listed(report, "core/directory/machine.py", "revision=meta.revision)")
    assert "core/directory/policy/policies.py" not in report["never_run"]
    assert is_listed(report, "core/directory/policy/ranking.py", "tails = {")


def test_coverage_below_the_minimum_fails(capsys):
    assert (
        main(["simulate", "--seed", "1", "--steps", "5", "--profile", "calm", "--coverage=99"]) == 1
    )
    output = capsys.readouterr()
    assert "core/directory/policy/policies.py: " in output.out
    assert "below the required 99%" in output.err
