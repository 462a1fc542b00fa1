"""The programs of the guide to the pure core do what it says."""

import runpy
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from pinfold.cli import main
from tests.support.guides import list_blocks, read_program

GUIDE = "docs/core.md"


@pytest.fixture(autouse=True)
def _use_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_program(source):
    Path("program.py").write_text(source)
    return runpy.run_path("program.py")


def test_own_loop_reads_the_moved_group_after_a_crash(capsys):
    program = run_program(read_program(GUIDE, "own_loop.py"))
    assert capsys.readouterr().out == "b'KV' from n2\n"
    assert program["loop"].machines["client"].state.term == 2  # the new directory has responded


def test_stateful_test_passes():
    run_program(read_program(GUIDE, "test_pins.py"))["TestPins"]().runTest()


def test_stateful_test_fails_with_a_wrong_model():
    source = read_program(GUIDE, "test_pins.py").replace(" if at != node", "")
    program = run_program(source)
    unshrunk = settings(
        program["TestPins"].settings, phases=[Phase.generate], report_multiple_bugs=False
    )
    with pytest.raises(AssertionError, match=r"UnknownGroup|Unreadable"):
        run_state_machine_as_test(program["Pins"], settings=unshrunk)


def test_first_world_fails_as_shown_and_passes_once_corrected(capsys):
    world, corrected = list_blocks(GUIDE, "toml")
    command, shown = list_blocks(GUIDE, "console")[0].split("\n", 1)
    arguments = command.split()[2:]
    Path("first.toml").write_text(world)
    assert main(arguments) == 12
    assert shown in capsys.readouterr().out
    Path("first.toml").write_text(world.partition("directory = ")[0] + corrected)
    assert main(arguments) == 0
    assert "warning" not in "".join(capsys.readouterr())


def test_world_of_the_specification_passes(capsys):
    (world,) = list_blocks("specs/explorer.md", "toml")
    Path("world.toml").write_text(world)
    assert main(["check", "--world", "world.toml"]) == 0
    assert "warning" not in "".join(capsys.readouterr())
