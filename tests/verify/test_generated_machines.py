"""`check_machine` against a brute-force search that replays triggers on fresh machines."""

from enum import Enum
from functools import partial

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from transitions import Machine, MachineError
from transitions.extensions import HierarchicalMachine, LockedMachine
from transitions.extensions.states import Error, Retry, Tags, Timeout, Volatile, add_state_features

from pinfold import BadMachine, check_machine

Letter = Enum("Letter", "a b c")
TRIGGERS = ("go", "back", "to_work")
FEATURES = {
    Retry: {"retries": 1, "on_failure": "count"},
    Error: {},
    Tags: {"tags": ["busy"]},
    Volatile: {},
    Timeout: {"timeout": 60, "on_timeout": "count"},
}
EDGES = st.tuples(
    st.sampled_from(TRIGGERS),
    st.integers(0, 4),
    st.integers(0, 5),
    st.sampled_from([None, None, "is_even"]),
    st.sampled_from([None, "count"]),
)
PLANS = st.fixed_dictionaries(
    {
        "edges": st.lists(EDGES, min_size=3, max_size=8),
        "second": st.lists(EDGES, max_size=2),
        "feature": st.sampled_from([None, None, Retry, *FEATURES]),
        "home": st.sampled_from(["attribute", "class", "closure", "machine"]),
        "options": st.fixed_dictionaries(
            dict.fromkeys(["queued", "auto_transitions", "ignore_invalid_triggers"], st.booleans())
        ),
        "bad": st.integers(2, 4),
        "goal": st.none() | st.integers(0, 2),
        "deadlocks": st.booleans(),
    }
)


def describe_states(shape, feature):
    """Return the machine's class, its states, and the names that transitions can use."""
    if shape in ("flat", "locked", "enum"):
        a, b, c = names = [*(Letter if shape == "enum" else "abc")]
        kind = LockedMachine if shape == "locked" else Machine
        return kind, [a, {"name": b, **feature}, c], names
    if shape == "nested_enum":
        inner = {"name": "n", "children": Letter, "initial": Letter.a, **feature}
        return HierarchicalMachine, ["s", inner], ["s", "n", *Letter]
    x, y = (
        {"name": name, "children": ["1", "2"], "initial": "1", "transitions": [[name, "1", "2"]]}
        for name in "xy"
    )
    inner = {"parallel": [x, y]} if shape == "parallel" else {"children": [x, y], "initial": "x"}
    states = [{"name": "a", **feature}, {"name": "b", **inner}]
    return HierarchicalMachine, states, ["a", "b", "b_x_2", "b_y", "b_x_1"]


def build_machine(shape, plan, on_fire=None):
    class Model:
        def read(self):
            return getattr(find_home(self), "total", 0)

        def count(self):
            find_home(self).total = (self.read() + 1) % 3

        def is_even(self):
            return self.read() % 2 == 0

    def find_home(model):
        homes = {"attribute": model, "class": Model, "closure": other, "machine": machine}
        return homes[plan["home"]]

    def add_edges(machine, edges, names, suffix=""):
        for trigger, source, target, condition, action in edges:
            dest = None if target == 5 else names[target % len(names)]
            machine.add_transition(
                trigger + suffix, names[source % len(names)], dest, condition, after=action
            )

    model = Model()
    other = Model()
    kind, states, names = describe_states(shape, FEATURES.get(plan["feature"], {}))
    if plan["feature"]:
        kind = add_state_features(plan["feature"])(type("Featured", (kind,), {}))
    options = {"after_state_change": on_fire, **plan["options"]}
    if plan["second"]:  # created first, so that `model.trigger` belongs to it
        second = Machine(model, ["p", "q"], "p", model_attribute="mode", **options)
        add_edges(second, plan["second"], "pq", "2")
    machine = kind(model, states, names[0], **options)
    add_edges(machine, [("go", 0, 1, None, None), *plan["edges"]], names)
    find_home(model).total = 0
    return machine


def replay(shape, plan, path):
    """Return the state after a path, "raised", or None if its last step is not enabled."""
    fired = []
    machine = build_machine(shape, plan, lambda: fired.append(True))
    model = machine.model
    for trigger in path:
        fired.clear()
        try:
            getattr(model, trigger, lambda: None)()
        except (MachineError, AttributeError, TypeError, ValueError) as error:
            return None if "Can't trigger" in str(error) else "raised"
        if not fired:
            return None
    retries = [
        [*each.retry_counts.values()]
        for each in machine.states.values()
        if getattr(each, "retries", 0)
    ]
    return model.read(), repr(
        (model.state, vars(model).get("mode"), retries, "scope" in vars(model))
    )


def build_graph(run):
    paths = [()]
    graph = {run(()): {}}
    for path in paths:
        steps = graph[run(path)]
        for trigger in (*TRIGGERS, "x", "y", *(f"{name}2" for name in TRIGGERS)):
            if after := run((*path, trigger)):
                steps[trigger] = after
                if after != "raised" and after not in graph:
                    graph[after] = {}
                    paths.append((*path, trigger))
    return graph, dict(zip(graph, map(len, paths), strict=True))


def find_violations(plan, graph, depths):
    """Map each outcome to the states that justify it, with their distances."""
    alive = {state for state in graph if state[0] == plan["goal"]}
    stuck = {s: depths[s] for s in graph if plan["deadlocks"] and not graph[s] and s not in alive}
    unsafe = {state: depths[state] for state in graph if state[0] == plan["bad"]}
    for state, steps in graph.items():
        if "raised" in steps.values():
            unsafe.setdefault("raised", depths[state] + 1)
        alive |= {each for each in graph if alive & {*graph[each].values()}}
    if unsafe or stuck or plan["goal"] is None:
        return {"SAFETY": unsafe, "DEADLOCK": stuck}
    return {"LIVENESS": {state: depths[state] for state in graph if state not in alive}}


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["flat", "locked", "enum", "nested", "nested_enum", "parallel"])
@seed(50)
@settings(max_examples=settings().max_examples // 4, deadline=None)
@given(plan=PLANS)
def test_verdict_equals_that_of_a_brute_force_search(shape, plan):
    check = partial(
        check_machine,
        build_machine(shape, plan),
        invariants=[lambda model: model.read() != plan["bad"]],
        deadlocks=plan["deadlocks"],
        goal=None if plan["goal"] is None else lambda model: model.read() == plan["goal"],
    )
    if plan["feature"] is Timeout:
        with pytest.raises(BadMachine, match="Timeout"):
            check()
        return
    result = check()
    run = partial(replay, shape, plan)
    graph, depths = build_graph(run)
    violations = find_violations(plan, graph, depths)
    assert result.passed == (not any(violations.values())), str(result)
    if result.passed:
        assert result.states == len(graph)
        fired = {trigger for steps in graph.values() for trigger in steps}
        assert {edge[0] for edge in plan["edges"]} - fired <= set(result.unfired)
        assert fired.isdisjoint(result.unfired)
    else:
        expected = violations[result.outcome]
        assert expected[run(result.steps)] == len(result.steps) == min(expected.values())
