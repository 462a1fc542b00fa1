"""Runs the search of a user's machine, and turns what it finds into a `MachineResult`."""

from __future__ import annotations

from typing import Any

from pinfold.verify.checker.search import CheckOutcome
from pinfold.verify.machine_liveness import (
    FairGraph,
    Lasso,
    Step,
    find_lasso,
    find_recurring_failure,
)
from pinfold.verify.machine_options import Condition
from pinfold.verify.machine_replay import confirm_verdict, replay_path
from pinfold.verify.machine_results import MachineExample, MachineResult
from pinfold.verify.machine_search import MachineSearch, SearchStopped
from pinfold.verify.machine_states import BadMachine, describe_change


def find_verdict(search: MachineSearch) -> MachineResult:
    """Run a search, and judge each property. Raises `BadMachine` or `LayoutMatters`."""
    stop = search.run()
    models = search.problem.models
    # Steps with arguments could change any verdict but a violation that was already reached.
    if models and models.missing_arguments and not (stop and stop.outcome is CheckOutcome.SAFETY):
        raise models.missing_arguments
    confirm_verdict(search, stop)
    if stop:
        return _report_stop(search, stop)
    if (failure := _check_sometimes(search)) is not None:
        return failure
    labels = list(dict.fromkeys(label for labels in search.labels for label in labels))
    graph = _build_fair_graph(search, labels)
    if (failure := _check_liveness(search, graph)) is not None:
        return failure
    return _report_pass(search, graph, labels)


def _report_stop(search: MachineSearch, stop: SearchStopped) -> MachineResult:
    count = len(search.states)
    models = search.problem.models
    start, path = search.find_path(stop.number)
    trace = _build_trace(search, start, path)
    if stop.outcome is CheckOutcome.INCOMPLETE:
        latest = describe_change({}, trace[-1])
        what = f"{stop.what}; bound any value that grows. Last state: {latest:.200}"
        if models and (outside := {each.name for each in search.states[stop.number].originals}):
            what += f"; changed outside the model: {', '.join(sorted(outside))}"
        if models:
            what += ". A large machine is much faster to check as a `successors` function"
        return MachineResult(stop.outcome.name, what, count, [], [])
    steps = [step.label for step in path] + [stop.step] * bool(stop.step)
    return MachineResult(stop.outcome.name, stop.what, count, steps, trace)


def _check_sometimes(search: MachineSearch) -> MachineResult | None:
    conditions = search.problem.options.sometimes
    missing = [each.name for each in conditions if not any(search.list_truths(each))]
    if not missing:
        return None
    count = len(search.states)
    what = f"{', '.join(missing)}: holds in none of the {count:,} states"
    return MachineResult(CheckOutcome.VACUOUS.name, what, count, [], [], _list_unfired(search))


def _build_fair_graph(search: MachineSearch, labels: list[str]) -> FairGraph:
    options = search.problem.options
    strong_labels = set(filter(options.is_strongly_fair, labels))
    fair_labels = strong_labels.union(filter(options.is_fair, labels))
    return FairGraph(
        search.labels, search.targets, search.initial_count, fair_labels, strong_labels
    )


def _check_liveness(search: MachineSearch, graph: FairGraph) -> MachineResult | None:
    options = search.problem.options
    for premise, goal in options.eventually:
        due = search.list_truths(premise) if premise else None
        if lasso := find_lasso(graph, due, search.list_truths(goal)):
            what = f"{goal.name}: never holds"
            if premise:
                what += f" after {premise.name} at step {lasso.premise_step}"
            return _report_lasso(search, graph, lasso, what)
    for condition in options.eventually_always:
        holds = search.list_truths(condition)
        if lasso := find_recurring_failure(graph, holds):
            states = [lasso.start, *(step.target for step in lasso.prefix + lasso.cycle)]
            step = [holds[state] for state in states].index(False, len(lasso.prefix))
            return _report_lasso(search, graph, lasso, f"{condition.name}: is false at step {step}")
    return None


def _report_lasso(
    search: MachineSearch, graph: FairGraph, lasso: Lasso, what: str
) -> MachineResult:
    path = lasso.prefix + lasso.cycle
    replay_path(search, lasso.start, path)
    return MachineResult(
        CheckOutcome.LIVENESS.name,
        _describe_lasso(graph, lasso, what),
        len(search.states),
        [step.label for step in path],
        _build_trace(search, lasso.start, path),
        cycle_start=len(lasso.prefix) if lasso.cycle else None,
    )


def _describe_lasso(graph: FairGraph, lasso: Lasso, what: str) -> str:
    if lasso.cycle:
        first = len(lasso.prefix) + 1
        return f"{what}; steps {first} to {len(lasso.prefix + lasso.cycle)} can repeat forever"
    last = lasso.prefix[-1].target if lasso.prefix else lasso.start
    unfair = dict.fromkeys(step.label for step in graph.list_steps(last))
    if unfair:
        return (
            f"{what}; the execution can stop, as no enabled step is fair: {', '.join(unfair):.200}"
        )
    return f"{what}; the execution stops, as no step changes the state"


def _report_pass(search: MachineSearch, graph: FairGraph, labels: list[str]) -> MachineResult:
    models = search.problem.models
    if not any(search.targets):
        remedy = "`successors` must yield (label, next state) for the initial state"
        if models:
            remedy = (
                f"the initial state enables none of {', '.join(models.steps):.200}. Declare "
                'the step that enables one, as in `add_transition("start", "idle", "ready")`'
            )
        raise BadMachine(f"no step fired, so nothing was checked: {remedy}")
    count = len(search.states)
    what = f"no violation in all {count:,} states"
    if models and models.has_automatic_triggers:
        what += "; automatic to_STATE triggers were not tried"
    examples = [_find_example(search, each) for each in search.problem.options.sometimes]
    weak_labels = graph.fair_labels - graph.strong_labels
    return MachineResult(
        CheckOutcome.FINE.name,
        what,
        count,
        steps=[],
        trace=[],
        unfired=_list_unfired(search),
        examples=examples,
        checked=search.problem.options.name_properties(),
        weakly_fair=[label for label in labels if label in weak_labels],
        strongly_fair=[label for label in labels if label in graph.strong_labels],
        unfair=[label for label in labels if label not in graph.fair_labels],
    )


def _find_example(search: MachineSearch, condition: Condition) -> MachineExample:
    start, path = search.find_path(search.list_truths(condition).index(True))
    replay_path(search, start, path)
    steps = [step.label for step in path]
    return MachineExample(condition.name, steps, _build_trace(search, start, path))


def _list_unfired(search: MachineSearch) -> list[str]:
    models = search.problem.models
    return [step for step in models.steps if step not in search.fired] if models else []


def _build_trace(search: MachineSearch, start: int, path: list[Step]) -> list[Any]:
    states = [search.states[start], *(search.states[step.target] for step in path)]
    models = search.problem.models
    return [*map(models.describe, states)] if models else states
