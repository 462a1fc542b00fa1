"""Output of `pinfold check`: counterexample transcripts and traces, exit codes, and errors."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from pinfold.cli import main
from pinfold.cli.exit_codes import MEANINGS
from pinfold.cli.verify import EXIT_CODES
from pinfold.core.errors import InvariantViolation
from pinfold.verify.checker import counterexample, play
from pinfold.verify.checker.check import WorldResult, check_world
from pinfold.verify.checker.search import CheckOutcome, explore
from pinfold.verify.checker.world import PackedWorld, World
from pinfold.verify.checker.world_file import WorldFileError, load_world, parse_world
from pinfold.verify.course.toy_machine import ShelfWorld
from pinfold.verify.mutants import planted
from tests.support.transcript import parse_transcript, replay_transcript
from tests.verify.test_checker import TINY

INTEGER = re.compile(r"-?(0|[1-9]\d*)")


def check_itf_value(value: Any) -> None:
    """Assert that `value` is an expression of the Informal Trace Format (ITF, ADR-015).

    The format has no plain numbers, and no record key may begin with `#`.
    """
    if isinstance(value, bool | str):
        return
    if isinstance(value, list):
        for item in value:
            check_itf_value(item)
        return
    assert isinstance(value, dict), f"{value!r} is not a valid ITF value"
    if "#bigint" in value:
        assert INTEGER.fullmatch(str(value["#bigint"]))
        assert isinstance(value["#bigint"], str)
        assert len(value) == 1
    elif "#map" in value:
        keys = [json.dumps(key) for key, _ in value["#map"]]
        assert len(keys) == len(set(keys)), "map keys must be unique"
        for key, item in value["#map"]:
            check_itf_value(key)
            check_itf_value(item)
    elif "#set" in value or "#tup" in value:
        check_itf_value(value.get("#set", value.get("#tup")))
    else:
        assert not [key for key in value if key.startswith("#")]
        for item in value.values():
            check_itf_value(item)


def check_itf_trace(document: dict[str, Any]) -> None:
    assert set(document) <= {"#meta", "params", "vars", "states", "loop"}
    assert document["#meta"]["format"] == "ITF"
    assert document["params"] == []
    for index, state in enumerate(document["states"]):
        assert state["#meta"] == {"index": index}
        assert set(state) - {"#meta"} == set(document["vars"])
        for name in document["vars"]:
            check_itf_value(state[name])
    if "loop" in document:
        assert 0 <= document["loop"] < len(document["states"])
    assert json.loads(json.dumps(document)) == document


@pytest.mark.parametrize(
    "value",
    [
        1,
        1.5,
        None,
        {"#bigint": 1},
        {"#bigint": "01"},
        {"#map": [["a", True], ["a", True]]},
        {"#x": ""},
    ],
)
def test_itf_validator_rejects_invalid_value(value: Any) -> None:
    with pytest.raises(AssertionError):
        check_itf_value(value)


def find_counterexample(world: str, mutant: str) -> WorldResult:
    result = check_world(load_world(world), mutant=mutant)
    assert result.outcome != "FINE"
    return result


def list_trace_actions(document: dict[str, Any]) -> list[str]:
    return [state["action"] for state in document["states"]]


def test_safety_trace_ends_before_violating_step() -> None:
    result = find_counterexample("deposed_directory", "two_owners")
    check_itf_trace(result.itf)
    assert [
        *list_trace_actions(result.itf)[1:],
        result.itf["#meta"]["breaks"],
    ] == list_scenario_steps(result)
    assert result.itf["#meta"]["invariant"] == "COPY-2"
    first, last = (
        dict(state["directory"]["groups"]["#map"])["g"]
        for state in (result.itf["states"][0], result.itf["states"][-1])
    )
    assert (first["state"], last["state"]) == ("LOCAL", "MIGRATING_OUT")


def test_deadlock_trace_ends_in_stuck_state() -> None:
    result = find_counterexample("reader_dies", "exits_are_not_noticed")
    check_itf_trace(result.itf)
    assert list_trace_actions(result.itf)[1:] == list_scenario_steps(result)
    assert "breaks" not in result.itf["#meta"]


def test_liveness_trace_marks_start_of_cycle() -> None:
    result = find_counterexample("lost_messages", "orders_are_not_repeated")
    check_itf_trace(result.itf)
    assert list_trace_actions(result.itf)[1 : result.steps + 1] == list_scenario_steps(result)
    assert result.itf["loop"] >= result.steps
    with planted("orders_are_not_repeated"):
        world = World(load_world("lost_messages"))
        search = explore(PackedWorld(world))
        assert counterexample.build_itf_trace(world, search) == result.itf, (
            "two runs must give the same trace"
        )


def list_scenario_steps(result: WorldResult) -> list[str]:
    """Return the steps of the counterexample's scenario file.

    The header, the expected output and the final `rest` command are left out.
    """
    lines = []
    is_script = True
    for line in result.scenario.splitlines():
        is_script = line != "----" and (is_script or not line)
        if is_script and line and not line.startswith(("#", "explore ")):
            lines.append(line)
    assert lines.pop() == "rest"
    return lines


def test_counterexample_scenario_fails_until_bug_is_fixed() -> None:
    """A counterexample of a real bug records no output for its last step.

    The correct output is not known yet. The scenario fails until the bug is fixed, and can then be
    recorded.
    """
    with planted("two_owners"):
        result = check_world(load_world("deposed_directory"))
    assert "--mutant" not in result.scenario
    last = parse_transcript(result.scenario)[-1]
    assert (len(last.script), last.script[-1], last.output) == (2, "rest", ["at rest"])
    with planted("two_owners"), pytest.raises(InvariantViolation, match="COPY-2"):
        replay_transcript(result.scenario)
    fixed = replay_transcript(result.scenario)
    assert fixed[:-1] == parse_transcript(result.scenario)[:-1]
    assert fixed[-1].output[0].startswith("  record g LOCAL")
    assert fixed[-1].output[-1] == "at rest"


@pytest.mark.slow
def test_distinct_steps_have_distinct_scenario_lines() -> None:
    """Two steps that lead to different states never have the same scenario line."""
    for name in ("move_crash_directory", "ssd_survives", "deposed_directory", "store_garbage"):
        world = World(load_world(name))
        seen = {world.initial()}
        pending = [world.initial()]
        while pending and len(seen) < 1_500:
            state = pending.pop(0)
            state_by_line: dict[str, Any] = {}
            for after, _, label in world.successors(state):
                line = play.format_scenario_line(world.participants, label[0], state[world.fixed :])
                assert state_by_line.setdefault(line, after) == after, f"{name}: {line}"
                if after not in seen:
                    seen.add(after)
                    pending.append(after)


def test_counterexample_files_match_json_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario = tmp_path / "told.txt"
    trace = tmp_path / "trace.itf.json"
    command = ["check", "--world", "deposed_directory", "--mutant", "two_owners", "--json"]
    assert main([*command, "--scenario", str(scenario), "--itf", str(trace)]) == 12
    result = json.loads(capsys.readouterr().out)["worlds"][0]
    assert scenario.read_text() == result["scenario"]
    assert result["scenario"].splitlines()[3] == "explore deposed_directory"
    assert json.loads(trace.read_text()) == result["itf"]


def test_passing_check_writes_no_scenario_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario = tmp_path / "told.txt"
    assert main(["check", "--world", "held_group", "--scenario", str(scenario)]) == 0
    assert f"no counterexample, so {scenario} was not written" in capsys.readouterr().err
    assert not scenario.exists()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--world", "moev"], "unknown world 'moev'; did you mean 'move'?"),
        (["--world", "zzzz"], "unknown world 'zzzz'; "),
        (
            ["--world", "move", "--mutant", "two_owner"],
            "unknown mutant 'two_owner'; did you mean 'two_owners'?",
        ),
        (["--world", "move", "--mutant", "zzzz"], "unknown mutant 'zzzz'; "),
        (["--world", "move", "--max-states", "-1"], "-1 is not in the range"),
        (["--world", "move", "--jobs", "0"], "0 is not in the range"),
        (["--world", "move", "--all"], "pass --world or --all, not both"),
        (["--deep", "--write-results", __file__], "--write-results requires --all"),
        ([], "pass --world NAME or --all"),
        (
            ["--world", "held_group", "--mutant", "evicts_ignore_pins", "--itf", "/dev/null/x"],
            "/dev/null/x can't be written: ",
        ),
    ],
)
def test_bad_check_arguments_exit_2_with_one_line(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", *arguments]) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1
    assert "Traceback" not in error


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ("drop = 1", "drop = -1", "drop must be a whole number, 0 or more, not -1"),
        ("drop = 1", "drop = 'x'", "drop must be a whole number"),
        ("dram = 1", "dram = 0", "dram must be a whole number, 1 or more"),
        ("[groups.g]", "[groups.g]\nblocks = 0", "blocks must be a whole number, 1 or more"),
        ("[groups.g]", "[groups.g]\nparent = 'h'", "group g must be declared after its parent 'h'"),
        ("[groups.g]", "[groups.g]\ncolour = 1", "group g has unknown keys: colour"),
        ("[nodes.n1]", "pipelined = 1\n[nodes.n1]", "pipelined must be true or false"),
        ("[nodes.n1]", "tier = 'slow'\n[nodes.n1]", "tier must be fast or deep, not 'slow'"),
        ("[nodes.n1]", "setup = 'x'\n[nodes.n1]", "setup must be a list of strings"),
        ("[nodes.n1]\ndram = 1", "nodes = 3", "nodes must be a table, not 3"),
        ("about =", "about", "world wrong: "),
    ],
)
def test_invalid_world_value_gives_one_line_error(before: str, after: str, message: str) -> None:
    assert before in TINY
    with pytest.raises(WorldFileError) as refused:
        World(parse_world("wrong", TINY.replace(before, after, 1)))
    assert message in str(refused.value)
    assert "\n" not in str(refused.value)
    assert refused.value.exit_code == 2


def test_unreadable_world_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "latin.toml").write_bytes(b"about = '\xe9'")
    (tmp_path / "folder.toml").mkdir()
    with pytest.raises(
        WorldFileError, match=r"world latin can't be read: .*latin\.toml: line 1 has an unknown enc"
    ):
        load_world("latin", tmp_path)
    with pytest.raises(WorldFileError, match=r"world folder can't be read: .*Is a directory"):
        load_world("folder", tmp_path)


def test_exit_code_page_lists_checker_exit_codes() -> None:
    assert {int(outcome) for outcome in CheckOutcome} | set(EXIT_CODES.values()) <= set(MEANINGS)


@pytest.mark.parametrize("returns_false", [False, True])
def test_initial_state_is_checked(returns_false):
    class BrokenFromTheStart(ShelfWorld):
        def check(self, state):
            if state == self.initial() and not returns_false:
                raise InvariantViolation("OWN-1", "two holders")
            return state != self.initial()

    result = explore(BrokenFromTheStart())
    assert (result.outcome, result.path) == (CheckOutcome.SAFETY, [])
