"""`check_machine`, `pinfold check MODULE:NAME` and the life cycle as a `transitions` machine."""

import json
import random
import re
import runpy
import sys
import threading
from collections import deque
from dataclasses import dataclass
from enum import Enum
from importlib import import_module
from itertools import repeat
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from transitions import Machine, MachineError
from transitions.extensions import AsyncMachine, HierarchicalMachine

from pinfold import BadMachine, check_machine
from pinfold.cli import main
from pinfold.core.directory.records.table import TRANSITIONS
from pinfold.core.ids import State
from pinfold.verify.checker.world_file import worlds_folder
from pinfold.verify.course import lessons
from pinfold.verify.course.lessons import LESSONS, package_folder
from pinfold.verify.lifecycle import build_lifecycle_machine
from pinfold.verify.playground import editor

PAGES = Path(__file__).resolve().parents[2] / "docs" / "learn"


def read_blocks(page, language):
    text = (PAGES / page).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def count_to_five(number):
    return [("+1", number + 1), ("+2", number + 2)] if number < 5 else []


def holds(state):
    return True


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """An empty current folder. Modules that a test imports from it are forgotten."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield tmp_path
    for file in tmp_path.glob("*.py"):
        sys.modules.pop(file.stem, None)


def test_bug_in_documented_two_phase_commit_is_found(folder, capsys):
    source = read_blocks("own_machine.md", "python")[0]
    assert max(map(len, source.splitlines())) <= 100
    (folder / "two_phase.py").write_text(source)
    runpy.run_path("two_phase.py", run_name="__main__")
    transcript = capsys.readouterr().out
    assert transcript == read_blocks("own_machine.md", "text")[0]
    assert main(["check", "two_phase:initial"]) == 12
    assert capsys.readouterr().out.startswith(f"{transcript}\nstateDiagram-v2\n")
    (folder / "fixed").mkdir()
    (folder / "fixed/two_phase.py").write_text(source.replace("any(", "all("))
    assert main(["check", "fixed/two_phase.py:initial", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["outcome"] == "FINE"
    assert main(["check", "fixed/two_phase.py:initial", "--max-states", "3"]) == 3


def print_check(capsys, source):
    """Return what `pinfold check` prints for this source, before the diagram."""
    Path("mine.py").write_text(source)
    main(["check", "mine.py:initial"])
    output = capsys.readouterr()
    assert not output.err
    return output.out.partition("\nstateDiagram")[0]


def test_documented_liveness_check_prints_its_stop(folder, capsys):
    source, options, _ = read_blocks("own_machine.md", "python")
    _, shown = read_blocks("own_machine.md", "text")
    assert print_check(capsys, source.replace("any(", "all(") + options) == shown


def test_lesson_9_prints_what_its_page_shows(folder, capsys):
    lesson = LESSONS[9]
    source, sometimes, eventually, fair = read_blocks("9_liveness.md", "python")
    mute = source.replace(lesson.wrong, "return False\n")
    texts = [source, mute + sometimes, source + sometimes, source + fair]
    assert [print_check(capsys, text) for text in texts] == read_blocks("9_liveness.md", "text")
    repaired = source.replace(lesson.wrong, lesson.right) + fair
    assert (package_folder() / lesson.file).read_text().endswith(repaired)
    for text in (mute, source + eventually, repaired):
        assert print_check(capsys, text).splitlines()[-1].startswith("FINE")


@pytest.mark.parametrize(
    ("old", "new", "verdict"),
    [
        ('if state["lost"] == "none":', "if True:", "can repeat forever"),
        ('("gives up",', '("gives up", "learns the decision",', "the execution can stop"),
        ("[all_decided]", '[(lambda state: state["a"] == "prepared", all_decided)]', "FINE"),
    ],
)
def test_further_exercises_of_lesson_9_end_as_promised(folder, capsys, old, new, verdict):
    source = (package_folder() / LESSONS[9].file).read_text()
    assert old in source
    assert verdict in print_check(capsys, source.replace(old, new))


def test_lock_of_lesson_8_fails_as_shown_until_it_is_fenced(folder, capsys):
    lesson = LESSONS[8]
    source, _ = read_blocks("8_lock.md", "python")
    fenced = source.replace(lesson.wrong, lesson.right)
    assert (package_folder() / lesson.file).read_text().endswith(fenced)
    (folder / "lock.py").write_text(source)
    assert main(["check", "lock:machine"]) == 12
    assert capsys.readouterr().out.startswith(read_blocks("8_lock.md", "text")[0])
    (folder / "lock.py").write_text(fenced)
    assert main(["check", "lock.py:machine"]) == 0


@pytest.mark.parametrize(
    ("condition", "verdict"),
    [
        ("True", "SAFETY: no_stale_write"),
        ("False", "SAFETY: current_holder_can_write"),
        ("not self.written", "SAFETY: current_holder_can_write"),
        ("client == 'a'", "SAFETY: current_holder_can_write"),
        ("self.tokens[client] == self.issued", "FINE"),
    ],
)
def test_lesson_8_has_one_verdict(folder, capsys, monkeypatch, condition, verdict):
    repair = f"return client in self.tokens and {condition}\n"
    source = read_blocks("8_lock.md", "python")[0].replace(LESSONS[8].wrong, repair)
    assert verdict in editor.check_source(source, lambda progress: None)  # which writes lock.py
    main(["check", "lock.py:machine"])
    assert verdict in capsys.readouterr().out
    monkeypatch.setattr(lessons, "LOCK", "lock.py:machine")
    result = lessons.model_check_lesson_world(lessons.LOCK)
    assert verdict in f"{result.outcome}: {result.what}"


def test_lesson_8_finds_its_deadlock_and_its_lost_goal(folder, capsys):
    lesson = LESSONS[8]
    source, options = read_blocks("8_lock.md", "python")
    source = source.replace(lesson.wrong, lesson.right) + options
    stuck = source.replace('machine.add_transition("the lease expires", "held", "free")', "")
    spinning = stuck + 'machine.add_transition("b retries", "held", None)'
    _, deadlock, livelock = read_blocks("8_lock.md", "text")
    for text, code, output in (source, 0, "FINE"), (stuck, 11, deadlock), (spinning, 13, livelock):
        (folder / "lock.py").write_text(text)
        assert main(["check", "lock.py:machine"]) == code
        assert re.sub(r"(?m)^checked .*\n", "", capsys.readouterr().out).startswith(output)


def test_deadlocks_and_goals_are_options():
    stuck = check_machine(0, count_to_five, deadlocks=True, goal=lambda number: number == 5)
    assert (stuck.outcome, stuck.trace) == ("DEADLOCK", [0, 2, 4, 6])
    lost = check_machine(0, count_to_five, goal=lambda number: number == 3)
    assert (lost.outcome, lost.trace) == ("LIVENESS", [0, 2, 4])
    assert check_machine(0, count_to_five, deadlocks=True, goal=lambda number: number >= 5)


def test_steps_that_never_fire_are_reported():
    machine = Machine(states=["a", "b"], initial="a", transitions=[["go", "a", "b", "is_b"]])
    with pytest.raises(BadMachine, match=r"no step fired.*none of go"):
        check_machine(machine, invariants=[holds])
    machine.add_transition("stay", "a", "a")
    assert str(check_machine(machine, invariants=[holds])) == (
        "checked invariants: holds\n"
        "never fired: go\n"
        "FINE: no violation in all 1 states; automatic to_STATE triggers were not tried"
    )


def test_counterexample_is_shortest_and_has_a_diagram():
    result = check_machine(0, count_to_five, [lambda number: number != 4])
    assert (bool(result), result.steps, result.trace) == (False, ["+2", "+2"], [0, 2, 4])
    assert result.diagram.splitlines()[-2:] == ["    s2: 4", "    s1 --> s2: #43;2"]
    passed = check_machine(0, count_to_five, [holds])
    assert (bool(passed), passed.states, passed.diagram) == (True, 7, "")


@pytest.mark.parametrize("initial", [0, None, (), {}])
def test_initial_state_is_checked(initial):
    result = check_machine(initial, lambda state: [], [lambda state: False])
    assert (result.outcome, result.steps, result.trace) == ("SAFETY", [], [initial])


def test_invariant_may_assert_instead_of_returning():
    def is_small(number):
        assert number < 6, "too large"

    assert check_machine(0, lambda number: [("stay", number)], [is_small]).passed
    result = check_machine(0, count_to_five, [is_small])
    assert result.trace[-1] == 6
    assert result.what.startswith("is_small: AssertionError('too large")


def test_invariant_that_asserts_may_also_return_false():
    def is_small(number):
        assert number >= 0
        return number < 6

    assert check_machine(0, count_to_five, [is_small]).what == "is_small: returned False"


@pytest.mark.parametrize("verdict", [None, "too large", (each for each in [False])])
def test_invariant_without_a_verdict_is_refused(verdict):
    with pytest.raises(BadMachine, match="must return True or False"):
        check_machine(0, count_to_five, [lambda number: verdict])


@pytest.mark.parametrize("error", [KeyError, RuntimeError, StopIteration])
def test_exception_is_reported_with_its_steps_and_line(error):
    def fail_at_three(number):
        if number == 3:
            raise error
        return count_to_five(number)

    result = check_machine(0, fail_at_three, [holds])
    assert (result.outcome, result.trace) == ("SAFETY", [0, 1, 3])
    assert re.fullmatch(
        rf"successors: {error.__name__}\(\) at .*machines.py, line \d+", result.what
    )
    assert __file__ in result.what


@dataclass
class Box:
    value: int


class Slotted:
    __slots__ = ("value",)

    def __init__(self, value):
        self.value = value


@pytest.mark.parametrize(
    "wrap",
    [
        Box,
        Slotted,
        lambda n: [n],
        lambda n: {"n": {n}},
        lambda n: deque([n]),
        lambda n: bytearray([n]),
        lambda n: SimpleNamespace(n=[n]),
    ],
)
def test_mutable_states_are_compared_by_content(wrap):
    result = check_machine(wrap(0), lambda _: [(str(n), wrap(n)) for n in range(3)], [holds])
    assert (result.passed, result.states) == (True, 3)


def test_named_tuples_of_different_classes_are_different_states():
    class Prepare(NamedTuple):
        term: int

    class Commit(NamedTuple):
        term: int

    invariants = [lambda state: isinstance(state, Prepare)]
    assert not check_machine(Prepare(1), lambda _: [("commit", Commit(1))], invariants)


def append_to_shallow_copy(state):
    after = dict(state)
    after["log"].append(1)
    yield "append", after


@pytest.mark.parametrize(
    ("initial", "successors", "invariants", "message"),
    [
        ({"log": []}, append_to_shallow_copy, [holds], "successors changed a state in place"),
        ([1], lambda _: [], [lambda state: state.pop() == 1], "<lambda> changed a state"),
        (threading.Lock(), lambda _: [], [holds], "plain data"),
        (0, lambda _: None, [holds], r"must yield \(label, state\), not None"),
        (0, lambda _: [1], [holds], r"must yield \(label, state\), not 1"),
        (0, lambda _: repeat(("stay", 0)), [holds], "without end"),
        (0, lambda _: [("roll", random.random())], [holds], "different steps"),
        (0, None, [holds], "pass an initial state"),
        (0, count_to_five, [], "one or more functions"),
        (0, count_to_five, holds, "one or more functions"),
        (Machine(states=["a"], initial="a"), [holds], (), r"`invariants=\[...\]`"),
        (AsyncMachine(states=["a"], initial="a"), None, [holds], "synchronous"),
    ],
)
def test_machine_that_cannot_be_checked_is_refused(initial, successors, invariants, message):
    with pytest.raises(BadMachine, match=message):
        check_machine(initial, successors, invariants)


def test_search_that_reaches_a_limit_does_not_pass():
    endless = check_machine(0, lambda number: [("+1", number + 1)], [holds])
    assert (endless.passed, endless.outcome) == (False, "INCOMPLETE")
    assert "depth 2000" in endless.what
    assert check_machine(0, count_to_five, [holds], max_states=6).outcome == "INCOMPLETE"
    assert check_machine(0, count_to_five, [holds], max_states=7).passed


class Door(Enum):
    SHUT = 0
    OPEN = 1


class Counter(Machine):
    """A machine that is its own model, with enum states and a default in the class."""

    opened = 0

    def __init__(self, **options):
        super().__init__(states=Door, initial=Door.SHUT, **options)
        self.add_transition("to_work", Door.SHUT, Door.OPEN, unless="is_worn", after="count")
        self.add_transition("shut", Door.OPEN, Door.SHUT)

    def is_worn(self):
        return self.opened == 2

    def count(self):
        self.opened += 1


@pytest.mark.parametrize("options", [{}, {"queued": True}, {"model_attribute": "door"}])
def test_machine_attributes_are_state_and_are_restored(options):
    machine = Counter(**options)
    assert check_machine(machine, invariants=[holds]).states == 5
    result = check_machine(machine, invariants=[lambda model: model.opened < 2])
    assert result.steps == ["to_work", "shut", "to_work"]
    assert (machine.opened, getattr(machine, machine.model_attribute)) == (0, Door.SHUT)


def test_models_interleave_and_may_refer_to_each_other():
    log = []
    first, second = SimpleNamespace(log=log), SimpleNamespace(log=log)
    first.peer, second.peer = second, first
    machine = Machine([first, second], states=["out", "in"], initial="out", send_event=True)
    machine.add_transition("enter", "out", "in", after=lambda event: event.model.log.append(1))
    result = check_machine(machine, invariants=[lambda models: len(models[0].peer.log) < 2])
    assert result.steps == ["model[0].enter", "model[1].enter"]
    assert first.log is log
    assert log == []


def test_nested_states_inherit_triggers():
    machine = HierarchicalMachine(
        states=["off", {"name": "on", "children": ["low", "high"], "initial": "low"}],
        transitions=[["start", "off", "on"], ["up", "on_low", "on_high"], ["stop", "on", "off"]],
        initial="off",
    )
    result = check_machine(machine, invariants=[lambda model: model.state != "on_high"])
    assert result.steps == ["start", "up"]


@pytest.mark.parametrize("remap", [None, {"done": "idle"}])
@pytest.mark.parametrize("has_own_model", [False, True])
def test_reused_child_machine_runs_only_through_its_parent(remap, has_own_model):
    counted = set()
    child = HierarchicalMachine(
        model=SimpleNamespace() if has_own_model else "self",
        states=["one", "two", "done"],
        transitions=[["finish", "two", "done"]],
        initial="one",
    )
    child.add_transition("count", "one", "two", after=lambda: counted.add(parent.state))
    parent = HierarchicalMachine(
        states=["idle", {"name": "busy", "children": child, "remap": remap}],
        transitions=[["start", "idle", "busy"]],
        initial="idle",
    )
    result = check_machine(parent, invariants=[lambda _: "idle" not in counted])
    assert result.steps == ["other[0].count"] * has_own_model
    assert check_machine(parent, invariants=[lambda _: "busy_two" not in counted]).steps == [
        "start",
        "count",
    ]


@pytest.mark.parametrize("kind", [Machine, HierarchicalMachine])
@pytest.mark.parametrize("edge", [("a", "typo"), ("typo", "b"), ("a", "b_typo")])
def test_mistyped_state_is_refused_by_name(kind, edge):
    machine = kind(states=["a", "b"], initial="a", transitions=[["stay", "a", None]])
    assert check_machine(machine, invariants=[holds]).passed
    machine.add_transition("go", *edge)
    with pytest.raises(BadMachine, match=r"trigger 'go' names the unknown state '(b_)?typo'"):
        check_machine(machine, invariants=[holds])


def test_failing_callback_is_the_last_step():
    machine = Machine(states=["a", "b"], initial="a")
    machine.add_transition("go", "a", "b")
    machine.add_transition("divide", "b", "a", after=lambda: 1 / 0)
    result = check_machine(machine, invariants=[holds])
    assert result.steps == ["go", "divide"]
    assert "  2  divide: exception\nSAFETY: successors: ZeroDivisionError" in str(result)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("absent:initial", "cannot load absent"),
        ("mine:absent", "does not define 'absent'"),
        ("mine:initial", "does not define 'invariants'"),
        ("mine.py", "mine.py:NAME"),
        ("mine", "pinfold check mine:NAME"),
        ("mine:initial --all", "only be combined"),
        ("absent.toml", "can't be read"),
    ],
)
def test_bad_target_is_a_one_line_error(folder, capsys, arguments, message):
    (folder / "mine.py").write_text("initial = 0")
    assert main(["check", *arguments.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.parametrize("module", ["queue", "time"])
def test_local_file_is_checked_although_a_standard_module_has_its_name(folder, capsys, module):
    standard = import_module(module)
    file = folder / f"{module}.py"
    file.write_text(read_blocks("own_machine.md", "python")[0])
    try:
        assert main(["check", f"{module}:initial"]) == 12
    finally:
        file.unlink()  # or the fixture would forget the standard module
    assert "SAFETY: workers_agree" in capsys.readouterr().out
    assert sys.modules[module] is standard


@pytest.mark.parametrize(
    ("command", "extra"),
    [("check", "cli"), ("learn", "cli"), ("simulate", "cli"), ("up", "server")],
)
def test_missing_click_names_the_extra_that_the_command_needs(monkeypatch, capsys, command, extra):
    monkeypatch.setitem(sys.modules, "click", None)
    monkeypatch.delitem(sys.modules, "pinfold.cli.root", raising=False)
    assert main([command]) == 2
    assert f"pip install '.[{extra}]' in a clone" in capsys.readouterr().err


def test_world_file_is_checked_from_any_folder(folder, capsys):
    (folder / "mine.toml").write_text((worlds_folder() / "held_group.toml").read_text())
    assert main(["check", "mine.toml", "--mutant", "evicts_ignore_pins", "--itf", "itf"]) == 12
    assert "REPRODUCE: pinfold check --world mine.toml" in capsys.readouterr().out
    assert json.loads((folder / "itf").read_text())["#meta"]["source"] == "mine.toml"


def test_lifecycle_machine_has_each_transition_of_the_table_once():
    machine = build_lifecycle_machine()
    edges = [
        (source, edge.dest)
        for event in machine.events.values()
        for source, (edge,) in event.transitions.items()
    ]
    assert sorted(edges) == sorted(
        (row.state.name, target.name) for row in TRANSITIONS for target in row.next_states
    )
    assert check_machine(machine, invariants=[holds]).states == len(State)
    with pytest.raises(MachineError):
        machine.pin()


def test_mistyped_precondition_is_refused_with_the_valid_names():
    group = build_lifecycle_machine()
    group.create()
    group.sealed()
    group.failing.add("pinned")
    with pytest.raises(ValueError, match=r"unknown preconditions {'pinned'}.*'unpinned'"):
        group.evict_to_evicting()
    assert group.state == "LOCAL"


def test_documented_lifecycle_walk_prints_its_comments(capsys):
    source = read_blocks("own_machine.md", "python")[2]
    exec(source, {})  # noqa: S102  # trusted code from the docs
    assert capsys.readouterr().out.splitlines() == re.findall(r"print.*# (\w+)", source)


def test_lesson_9_survives_endless_losses_with_strong_fairness(folder, capsys):
    (option,) = re.findall(r'`("strongly_fair": .*?)`', (PAGES / "9_liveness.md").read_text())
    source = (package_folder() / LESSONS[9].file).read_text()
    source = source.replace('if state["lost"] == "none":', "if True:")
    assert "\nFINE" in print_check(capsys, f"{source}check_options |= {{{option}}}")
