"""Runs the search of a user's machine, and turns what it finds into a `MachineResult`."""

from __future__ import annotations

from typing import Any

from pinfold.verify.checker.search import CheckOutcome
from pinfold.verify.machine_liveness import FairGraph, Lasso, Step, find_lasso
from pinfold.verify.machine_options import Condition, Eventuality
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
    for check in (_check_sometimes, _check_eventually):
        if (failure := check(search)) is not None:
            return failure
    return _report_pass(search)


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


def _check_eventually(search: MachineSearch) -> MachineResult | None:
    options = search.problem.options
    labels = dict.fromkeys(label for labels in search.labels for label in labels)
    fair_labels = set(filter(options.is_fair, labels))
    graph = FairGraph(search.labels, search.targets, search.initial_count, fair_labels)
    for eventuality in options.eventually:
        premise = search.list_truths(eventuality.premise) if eventuality.premise else None
        lasso = find_lasso(graph, premise, search.list_truths(eventuality.goal))
        if lasso is None:
            continue
        path = lasso.prefix + lasso.cycle
        replay_path(search, lasso.start, path)
        return MachineResult(
            CheckOutcome.LIVENESS.name,
            _describe_lasso(graph, eventuality, lasso),
            len(search.states),
            [step.label for step in path],
            _build_trace(search, lasso.start, path),
            cycle_start=len(lasso.prefix) if lasso.cycle else None,
        )
    return None


def _describe_lasso(graph: FairGraph, eventuality: Eventuality, lasso: Lasso) -> str:
    what = f"{eventuality.goal.name}: never holds"
    if eventuality.premise:
        what += f" after {eventuality.premise.name} at step {lasso.premise_step}"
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


def _report_pass(search: MachineSearch) -> MachineResult:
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
    return MachineResult(
        CheckOutcome.FINE.name, what, count, [], [], _list_unfired(search), examples=examples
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
