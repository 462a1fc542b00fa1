"""`sometimes`, `eventually`, `fair`, `initial_states` and final states, case by case."""

import json
from enum import Enum, StrEnum
from itertools import count, repeat
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from transitions import Machine
from transitions.extensions import HierarchicalMachine

from pinfold import BadMachine, check_machine
from pinfold.cli import main
from pinfold.verify.machines import check_module


def follow(edges):
    """Return the `successors` of a graph such as "0 a 1, 1 b 0"."""
    steps = [edge.split() for edge in edges.split(",")]
    return lambda state: [(label, int(to)) for source, label, to in steps if int(source) == state]


def holds(state):
    return True


def is_one(state):
    return state == 1


def is_nine(state):
    return state == 9


def test_sometimes_gives_the_shortest_example_of_each_function():
    successors = follow("0 a 1, 1 b 9, 0 c 9")
    result = check_machine(0, successors, sometimes=iter([is_nine, lambda state: state == 0]))
    assert [(each.steps, each.trace) for each in result.examples] == [(["c"], [0, 9]), ([], [0])]
    assert str(result) == (
        "example of is_nine:\n  0  start: 0\n  1  c: 9\n"
        "example of sometimes[1]:\n  0  start: 0\n"
        "checked sometimes: is_nine, sometimes[1]\n"
        "FINE: no violation in all 3 states"
    )


def test_sometimes_names_each_function_that_never_holds():
    result = check_machine(0, follow("0 a 1"), sometimes=[is_nine, is_one, lambda _: False])
    assert not result
    assert str(result) == "VACUOUS: is_nine, sometimes[2]: holds in none of the 2 states"


@pytest.mark.parametrize(
    ("edges", "ending"),
    [
        ("0 a 0, 0 a 9", "FINE"),  # a step that changes nothing does not take its action
        ("0 a 1, 1 b 0, 0 c 9, 1 c 9", "FINE"),  # one label is one action
        ("0 a 1, 1 a 0, 0 a 9, 1 a 9", "repeat forever"),  # any of its steps takes it
        ("0 a 1, 1 b 0, 0 c 9, 1 d 9", "repeat forever"),  # weak fairness is not strong
        ("0 a 1, 1 b 0, 0 c 9, 1 c 1", "repeat forever"),  # nor does that step enable it
        ("0 a 0", "the execution stops, as no step changes the state"),
        ("0 a 1, 1 unfair 9", "the execution can stop, as no enabled step is fair: unfair"),
        ("0 unfair 1, 0 a 9", "the execution stops"),  # an unfair step may be taken
        ("0 a 9, 9 b 0, 9 c 1", "FINE"),  # the goal is due only once
    ],
)
def test_fairness_is_that_of_tla(edges, ending):
    result = check_machine(0, follow(edges), eventually=[is_nine], fair="unfair".__ne__)
    assert ending in str(result).splitlines()[-1]


def test_premise_and_goal_may_hold_in_one_state():
    assert check_machine(0, follow("0 a 1, 1 b 2"), eventually=[(is_one, is_one)])


def test_verdict_names_the_premise_that_no_goal_follows():
    eventually = [(lambda state: state != 9, is_nine)]
    result = check_machine(0, follow("0 a 2, 2 b 9, 9 c 1"), eventually=eventually)
    assert "after the premise of eventually[0] at step 3;" in result.what


@pytest.mark.parametrize("goals", [[is_one, is_nine], (is_nine,), (is_one, is_one, is_nine)])
def test_each_function_in_a_sequence_is_a_goal(goals):
    result = check_machine(0, follow("0 a 1"), eventually=goals)
    assert result.what.startswith("is_nine: never holds;")


def test_stop_names_the_unfair_steps_of_its_last_state():
    result = check_machine(0, follow("0 a 1, 1 b 9"), eventually=[is_nine], fair="a".__eq__)
    assert result.what.endswith("no enabled step is fair: b")


def test_limit_on_states_does_not_limit_the_steps_of_one():
    assert check_machine(0, follow("0 a 0, 0 b 0, 0 c 0"), [holds], max_states=1)


def test_cycle_is_printed_and_drawn_after_its_premise():
    successors = follow("0 a 9, 9 b 1, 1 c 2, 2 d 3, 3 e 2")
    result = check_machine(0, successors, eventually=[is_nine, [is_one, is_nine]])
    assert str(result) == (
        "  0  start: 0\n  1  a: 9\n  2  b: 1\n  3  c: 2\ncycle:\n  4  d: 3\n  5  e: 2\n"
        "LIVENESS: is_nine: never holds after is_one at step 2; steps 4 to 5 can repeat forever"
    )
    assert result.diagram.splitlines()[-3:] == ["    s4: 3", "    s3 --> s4: d", "    s4 --> s3: e"]


def test_long_cycle_needs_no_recursion():
    size = 20_000
    result = check_machine(
        initial_states=range(0, size, 100),
        successors=lambda state: [("next", (state + 1) % size)],
        eventually=[lambda state: state < 0],
    )
    assert (result.cycle_start, result.trace) == (0, [*range(size), 0])


@pytest.mark.parametrize("name", ["sometimes", "eventually"])
def test_incomplete_search_does_not_pass(name):
    options = {"successors": lambda state: [("+1", state + 1)], name: [is_one]}
    result = check_machine(0, max_states=5, **options)
    assert result.outcome == "INCOMPLETE"
    assert result.what.startswith("stopped at 5 states;")
    assert "depth 2000" in check_machine(initial_states=[0, -5000], **options).what


def test_incomplete_transitions_machine_gets_advice():
    machine = Machine(states=["a", "b"], initial="a", transitions=[["go", "a", "b"]])
    result = check_machine(machine, eventually=[holds], max_states=1)
    assert result.outcome == "INCOMPLETE"
    assert result.what.endswith("faster to check as a `successors` function")


def test_incomplete_search_names_what_grows_outside_the_model():
    log = []
    machine = Machine(states=["a"], initial="a")
    machine.add_transition("go", "a", "a", after=lambda: log.append(1))
    result = check_machine(machine, invariants=[holds], max_states=3)
    assert "; changed outside the model: " in result.what


def test_pass_says_what_was_not_tried():
    steps = [["go", "a", "b"], ["back", "c", "a"]]
    machine = Machine(states=["a", "b", "c"], initial="a", transitions=steps)
    assert str(check_machine(machine, invariants=[holds])) == (
        "checked invariants: holds\n"
        "never fired: back\n"
        "FINE: no violation in all 2 states; automatic to_STATE triggers were not tried"
    )
    machine = Machine(states=["a", "b"], initial="a", transitions=steps[:1], auto_transitions=False)
    assert (
        str(check_machine(machine, invariants=[holds]))
        == "checked invariants: holds\nFINE: no violation in all 2 states"
    )


def test_machine_without_an_enabled_trigger_is_refused_with_its_triggers():
    machine = Machine(states=["a", "b"], initial="b", transitions=[["go", "a", "b"]])
    with pytest.raises(BadMachine, match="the initial state enables none of go"):
        check_machine(machine, invariants=[holds])


@pytest.mark.parametrize("endless", [count, lambda: repeat(0)])
def test_endless_initial_states_are_incomplete(endless):
    result = check_machine(initial_states=endless(), successors=follow("0 a 0"), sometimes=[holds])
    assert result.outcome == "INCOMPLETE"


def test_counterexample_starts_in_the_nearest_initial_state():
    options = {"successors": follow("0 a 1, 1 b 9, 5 c 9"), "initial_states": [0, 0, 5]}
    assert check_machine(invariants=[lambda state: state != 9], **options).trace == [5, 9]
    assert check_machine(invariants=[lambda state: state != 5], **options).trace == [5]
    assert check_machine(invariants=[holds], **options).states == 4


@pytest.mark.parametrize("name", ["sometimes", "eventually"])
def test_exception_in_a_condition_is_a_violation(name):
    result = check_machine(0, follow("0 a 1"), **{name: [lambda state: 1 / (1 - state) > 0]})
    assert (result.outcome, result.trace) == ("SAFETY", [0, 1])
    assert result.what.startswith(f"{name}[0]: ZeroDivisionError")


def test_key_order_that_only_a_condition_reads_is_explored():
    steps = [("ab", {"a": 1, "b": 1}), ("ba", {"b": 1, "a": 1})]
    result = check_machine({}, lambda _: steps, sometimes=[lambda state: [*state] == ["b", "a"]])
    assert result.examples[0].steps == ["ba"]


def test_key_order_that_only_changes_a_label_is_explored():
    def successors(state):
        if not state:
            return [("start", {"a": 1, "b": 1}), ("start", {"b": 1, "a": 1})]
        return [(next(iter(state)), {"done": 1})]

    result = check_machine({}, successors, eventually=[lambda s: "done" in s], fair="b".__ne__)
    assert result.what.endswith("no enabled step is fair: b")


def test_condition_that_changes_its_mind_is_refused():
    calls = count()
    with pytest.raises(BadMachine, match="data outside the state"):
        check_machine(0, follow("0 a 1"), sometimes=[lambda _: next(calls) < 2])


def test_key_order_that_only_the_goal_reads_is_explored():
    def successors(state):
        return [] if state else [("ab", {"a": 1, "b": 1}), ("ba", {"b": 1, "a": 1})]

    result = check_machine({}, successors, goal=lambda state: [*state] == ["a", "b"])
    assert (result.outcome, result.steps) == ("LIVENESS", ["ba"])


@pytest.mark.parametrize(
    "options", [{"eventually": [is_nine]}, {"eventually": [is_one], "sometimes": [is_one]}]
)
def test_trace_that_cannot_be_replayed_is_not_printed(options):
    edges = {0: [("a", 1)], 1: []}

    def remove_steps(label):
        edges[0] = []
        return True

    with pytest.raises(BadMachine, match="data outside the state"):
        check_machine(0, edges.get, fair=remove_steps, **options)


def add_item(state):
    state.append(1)
    return True


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"invariants": [add_item]}, "add_item"),
        ({"sometimes": [lambda state: state.append(1)]}, r"sometimes\[0\]"),
    ],
)
def test_function_that_changes_its_state_is_named(options, name):
    with pytest.raises(BadMachine, match=f"^{name} changed a state in place"):
        check_machine([], lambda _: [("a", [])], **options)


def reuse_one_state():
    state = {}
    for number in range(2):
        state["number"] = number
        yield state


class Point(NamedTuple):
    x: int
    y: int


def forget_to_return(state):
    assert state >= 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "nothing to check"),
        ({"sometimes": is_one}, "`sometimes` must be a list"),
        ({"sometimes": [True]}, "but has True"),
        ({"sometimes": [forget_to_return]}, "forget_to_return must return True or False, not None"),
        ({"sometimes": [lambda _: 5]}, r"sometimes\[0\] must return True or False, not 5"),
        ({"invariants": [str]}, "str must return True or False, not '0'"),
        ({"deadlocks": is_one}, "`deadlocks` must be True or False"),
        ({"goal": 9}, "`goal` a function"),
        ({"eventually": [9]}, "pairs, but has 9"),
        ({"initial_states": Point(0, 1)}, "must be a list of states"),
        ({"initial_states": [0, Machine()]}, "cannot list machines"),
        ({"eventually": is_one}, "`eventually` must be a list"),
        ({"eventually": (is_one, is_nine)}, "ambiguous"),
        ({"eventually": [(is_one,)]}, "pairs, but has"),
        ({"eventually": [(is_one, 9)]}, "pairs, but has"),
        ({"eventually": [is_one], "fair": {"a"}}, "function of a label"),
        ({"eventually": [is_one], "fair": lambda _: None}, "not None for 'a'"),
        ({"eventually": [is_one], "fair": {}.__getitem__}, "`fair` raises KeyError"),
        ({"eventually": [is_one], "successors": lambda _: [(["a"], 1)]}, "must yield"),
        ({"eventually": [is_one], "max_states": None}, "must be an integer"),
        ({"initial_states": []}, "is empty"),
        ({"initial_states": {"a": 1}}, "must be a list of states"),
        ({"initial_states": (1 / 0 for _ in "a")}, "raises ZeroDivisionError"),
        ({"initial_states": reuse_one_state()}, "changed a state in place"),
        ({"initial_states": None}, "pass an initial state"),
        ({"initial": None}, "not both"),
        ({"successors": [holds]}, "pass an initial state and `successors`"),
    ],
)
def test_bad_argument_is_refused(options, message):
    with pytest.raises(BadMachine, match=message):
        check_machine(**{"initial_states": [0], "successors": follow("0 a 1")} | options)


def test_initial_states_set_a_models_attributes_and_are_restored():
    model = SimpleNamespace(log=[])
    machine = Machine(model, states=["a", "b", "c"], initial="a")
    machine.add_transition("go", "b", "c", after=lambda: model.log.append("went"))
    starts = [{"state": "b", "log": ["old"]}, "a", "b"]
    result = check_machine(machine, initial_states=starts, sometimes=[lambda m: len(m.log) == 2])
    assert result.states == 5
    assert result.examples[0].trace[0] == {"log": ["old"], "state": "b"}
    assert (model.state, model.log, starts[0]["log"]) == ("a", [], ["old"])


def test_initial_states_name_one_of_several_models():
    models = [SimpleNamespace(), SimpleNamespace()]
    machine = Machine(models, states=["a", "b"], initial="a", transitions=[["go", "a", "b"]])
    result = check_machine(machine, initial_states=[{"model[1].state": "b"}], deadlocks=True)
    assert result.steps == ["model[0].go"]
    assert check_machine(machine, initial_states=["b"], deadlocks=True).steps == []


class Phase(Enum):
    OFF = 0
    ON = 1


@pytest.mark.parametrize("kind", [Machine, HierarchicalMachine])
def test_initial_and_final_states_may_be_enums(kind):
    states = [{"name": Phase.OFF, "final": True}, Phase.ON]
    machine = kind(states=states, initial=Phase.OFF, transitions=[["stop", Phase.ON, Phase.OFF]])
    assert check_machine(machine, initial_states=[Phase.ON, "ON"], deadlocks=True).states == 2


class Power(StrEnum):
    OFF = "0"
    ON = "1"


def test_nested_machine_starts_in_an_enum_that_is_a_string():
    steps = [["stop", Power.ON, Power.OFF]]
    machine = HierarchicalMachine(states=Power, initial=Power.OFF, transitions=steps)
    assert check_machine(machine, initial_states=[Power.ON], deadlocks=True).steps == ["stop"]


def test_initial_state_may_list_parallel_states():
    regions = [{"name": name, "children": ["a", "b"], "initial": "a"} for name in "xy"]
    machine = HierarchicalMachine(states=["off", {"name": "on", "parallel": regions}])
    machine.add_transition("start", "off", "on")
    start = ["on_x_b", "on_y_a"]
    result = check_machine(machine, initial_states=[start], deadlocks=True)
    assert result.trace[0]["state"] == start


def test_initial_state_of_another_machines_model_is_one_of_that_machine():
    own, other = SimpleNamespace(), SimpleNamespace()
    machine = Machine(own, states=["a", "b"], initial="a", transitions=[["go", "a", "b"]])
    second = Machine(other, states=["x", "y"], initial="x", transitions=[["run", "x", "y"]])
    starts = [{"other[0].state": "y"}]
    result = check_machine(machine, initial_states=starts, sometimes=[lambda _: bool(second)])
    assert (result.states, result.unfired) == (2, ["other[0].run"])


def test_field_of_several_models_needs_its_prefix():
    models = [SimpleNamespace(), SimpleNamespace()]
    machine = Machine(models, states=["a", "b"], initial="a", transitions=[["go", "a", "b"]])
    with pytest.raises(BadMachine, match=r"such as 'model\[0\]\.state'"):
        check_machine(machine, initial_states=[{"state": "b"}], deadlocks=True)


@pytest.mark.parametrize("kind", [Machine, HierarchicalMachine])
@pytest.mark.parametrize("entry", ["typo", "a_typo", 7, None, {"state": "typo"}, {"typo": 1}])
def test_unknown_initial_state_is_refused(kind, entry):
    machine = kind(states=["a", "b"], initial="a", transitions=[["go", "a", "b"]])
    with pytest.raises(BadMachine, match=r"`initial_states` (has|sets)"):
        check_machine(machine, initial_states=["b", entry], invariants=[holds])
    assert machine.state == "a"


def test_final_state_is_a_normal_end_only_for_all_models():
    models = [SimpleNamespace(), SimpleNamespace()]
    states = ["a", "stuck", {"name": "done", "final": True}]
    machine = Machine(models, states=states, initial="a", transitions=[["go", "a", "done"]])
    assert check_machine(machine, deadlocks=True)
    assert not check_machine(machine, eventually=[lambda _: False])
    result = check_machine(machine, initial_states=[{"model[1].state": "stuck"}], deadlocks=True)
    assert (result.outcome, result.steps) == ("DEADLOCK", ["model[0].go"])


def test_goal_that_moves_the_model_does_not_hide_a_deadlock():
    states = ["a", "stuck", {"name": "done", "final": True}]
    machine = Machine(states=states, initial="a", transitions=[["go", "a", "stuck"]])
    result = check_machine(machine, deadlocks=True, goal=lambda model: not model.to_done())
    assert result.outcome == "DEADLOCK"


@pytest.mark.parametrize(
    ("finals", "outcome"), [("left right", "FINE"), ("left", "DEADLOCK"), ("run", "FINE")]
)
def test_parallel_states_end_if_each_is_final(finals, outcome):
    def build_region(name):
        children = ["busy", {"name": "done", "final": name in finals}]
        steps = [[name, "busy", "done"]]
        return {"name": name, "children": children, "initial": "busy", "transitions": steps}

    regions = [build_region("left"), build_region("right")]
    states = ["off", {"name": "run", "parallel": regions, "final": "run" in finals}]
    machine = HierarchicalMachine(states=states, initial="off")
    result = check_machine(machine, initial_states=["run"], deadlocks=True)
    assert (result.outcome, result.states) == (outcome, 4)


MODULE = """
initial = 0
starts = [0, 1]
def successors(state): return [("next", (state + 1) % 3)]
def goal(state): return state == 2
"""


@pytest.fixture
def write_module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return lambda text: (tmp_path / "mine.py").write_text(MODULE + text)


@pytest.mark.parametrize("name", ["successors", "starts"])
def test_command_checks_options_without_invariants(write_module, capsys, name):
    write_module('check_options = {"initial_states": starts, "sometimes": [goal]}')
    assert main(["check", f"mine.py:{name}", "--json"]) == 0
    output = capsys.readouterr()
    example = {"name": "goal", "steps": ["next"], "trace": ["1", "2"]}
    assert (json.loads(output.out)["examples"], output.err) == ([example], "")


@pytest.mark.parametrize(
    ("text", "name", "code", "message"),
    [
        ('check_options = {"sometimes": [goal, lambda n: n > 2]}', "initial", 1, "VACUOUS"),
        ('check_options = {"eventually": [(goal, lambda n: n > 2)]}', "initial", 13, "cycle:"),
        ('check_options = {"eventually": [goal]}\nfair = len', "initial", 2, "`fair` is not"),
        ("eventually = [goal]", "initial", 2, "`eventually` is not checked"),
        ('check_options = {"always": [goal]}', "initial", 2, "must be a dictionary"),
        ("check_options = [goal]", "initial", 2, "must be a dictionary"),
        ("del goal", "initial", 2, "does not define 'invariants'"),
        ("invariants = [goal]\ndel successors", "initial", 2, "does not define 'successors'"),
        ('check_options = {"sometimes": [goal]}', "successors", 2, "name the initial state"),
        ("check_options = dict(sometimes=[goal], initial_states=[1])", "initial", 2, ":successors"),
    ],
)
def test_command_reports_each_outcome(write_module, capsys, text, name, code, message):
    write_module(text)
    assert main(["check", f"mine.py:{name}"]) == code
    assert message in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "options",
    [
        'fair = None\ncheck_options = {"eventually": [goal], "fair": fair}',
        'check_options = {"eventually": [(goal, goal)]}',
    ],
)
def test_command_accepts_an_option_that_it_checks(write_module, capsys, options):
    write_module(options)
    assert check_module("mine.py:initial")
    assert capsys.readouterr().err == ""


def test_command_checks_a_machine_from_several_states(write_module):
    write_module(
        "del goal\n"
        "from transitions import Machine\n"
        'machine = Machine(states=["a", "b"], initial="a", transitions=[["go", "b", "a"]])\n'
        'check_options = {"initial_states": ["b"], "sometimes": [bool]}'
    )
    assert check_module("mine.py:machine").states == 2


def test_search_reports_its_progress(write_module):
    write_module('check_options = {"eventually": [goal]}')
    found = []
    assert check_module("mine.py:initial", on_progress=found.append)
    assert found == [1, 2, 3]
