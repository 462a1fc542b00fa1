"""The model checker reports the script lines that take effect in no execution."""

import json

import pytest
from attrs import evolve

from pinfold.cli import main
from pinfold.verify.checker import features
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.world_file import load_world, parse_world

STORED = ["create g at n1", "write g", "unpin g"]


def write_world(script, setup=STORED):
    return f"""
        about = "One client, and a node that has the group g."
        setup = {json.dumps(setup)}
        quick_exit = true
        ordered = true
        nodes.n1.dram = 2
        groups = {{ g = {{}}, h = {{}} }}
        clients.a = {json.dumps(script)}
    """


def find_dead_lines(text):
    result = check_world(parse_world("mine", text))
    assert (result.outcome, result.code) == ("FINE", 0), result.what
    return result.dead_lines


@pytest.mark.parametrize(
    ("script", "line", "cause"),
    [
        (["read g"], "1: `read g`", "needs a successful `pin`"),
        (["create g at n1", "write g"], "2: `write g`", "reserved a new copy"),
        (["pin g", "evict g"], "2: `evict g`", "refusal is Pinned"),
        (["pin g | pin h"], "1: `pin h`", "refusal is UnknownGroup"),
        (["pin g", "let g | read g"], "2: `let g`", "needs a successful `guard`"),
        (["pin g", "pin g", "die", "pin g"], "4: `pin g`", "never ran"),
        (["evict g -> !Pinned"], "1: `evict g`", "never got Pinned"),
        (["call get h"], "1: `call get h`", "refusal is UnknownGroup"),
        (["call Pin(h) -> ok UnknownGroup"], "1: `call Pin(h)`", "refusal is UnknownGroup"),
        (["call unpin g"], "1: `call unpin g`", "never ran"),
        (["call None and Pin(g) -> Leaving"], "1: `call None and Pin(g)`", "always false"),
        (["call PinPrefix((h,))"], "1: `call PinPrefix((h,))`", "pins no group"),
        (["call Batch((Pin(h),))"], "1: `call Batch((Pin(h),))`", "refusal is UnknownGroup"),
    ],
)
def test_dead_line_is_named_with_its_cause(script, line, cause):
    (report,) = find_dead_lines(write_world(script))
    assert report.startswith(f"client a, line {line}")
    assert cause in report


@pytest.mark.parametrize(
    "script",
    [
        ["pin g", "guard g | read g", "let g", "unpin g", "prefetch g", "close"],
        ["create h at n1", "write h | write h whole"],
        ["pin g | ref h -> !UnknownGroup", "evict g"],
        ["call p = Pin(h) -> UnknownGroup", "call p and Unpin(p.hold) -> ok !skipped"],
        ["call Pin(h) -> ok !UnknownGroup | call list() | call LinkReport(())"],
        ["call PinPrefix((h,)) -> ok !empty"],
    ],
)
def test_effective_or_declared_lines_are_not_reported(script):
    assert find_dead_lines(write_world(script)) == []


def test_request_that_a_node_always_refuses_is_dead():
    overrides = "overrides.n1.guards_max = 0"
    (report,) = find_dead_lines(write_world(["pin g", "read g | guard g"]) + overrides)
    assert "`guard g` never took effect" in report


def test_refused_setup_line_is_dead():
    (report,) = find_dead_lines(write_world(["pin g"], [*STORED, "move g to n1"]))
    assert report.startswith("setup, line 4: `move g to n1`")
    assert report.endswith("AlreadyThere")


def test_incomplete_search_calls_no_line_dead():
    result = check_world(parse_world("mine", write_world(["pin g", "read g"])), states_max=1)
    assert (result.outcome, result.dead_lines) == ("INCOMPLETE", [])


def test_users_world_only_gets_a_warning(tmp_path, capsys):
    path = tmp_path / "mine.toml"
    path.write_text(write_world(["read g"]))
    assert main(["check", str(path)]) == 0
    assert f"warning: {path}: client a, line 1: `read g` never ran" in capsys.readouterr().out


def test_shipped_world_with_a_dead_line_fails():
    result = check_world(evolve(load_world("reads"), clients=(("a", ("read g",)),)))
    assert (result.outcome, result.code) == ("VACUOUS", 1)


def test_generated_world_must_declare_its_refusal(monkeypatch, capsys):
    command = ["check", "--world", "read-evict-away"]
    assert main(command) == 0
    undeclared = evolve(features.FEATURES["evict"], causes=features.REMOVAL)
    monkeypatch.setitem(features.FEATURES, "evict", undeclared)
    assert main(command) == 1
    assert "error: read-evict-away: client a, line 3" in capsys.readouterr().out
