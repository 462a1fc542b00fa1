"""Model checking of a user's state machine (`docs/learn/own_machine.md`)."""

from __future__ import annotations

import gc
import os
import re
import runpy
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from attrs import define, field

from pinfold.verify.checker.search import CheckOutcome
from pinfold.verify.input_files import check_python_file
from pinfold.verify.machine_heap import Heap
from pinfold.verify.machine_replay import confirm_verdict
from pinfold.verify.machine_search import STATES_MAX, LayoutMatters, MachineProblem, MachineSearch
from pinfold.verify.machine_states import BadMachine, describe_change
from pinfold.verify.machine_triggers import Models, find_machines, is_machine


@define(frozen=True)
class MachineResult:
    """The verdict of `check_machine`. It is true only if `passed`, and prints as a transcript."""

    outcome: str
    """FINE, SAFETY (an invariant failed or the code raised), DEADLOCK, LIVENESS (the goal is
    unreachable) or INCOMPLETE (a limit was reached)."""
    what: str
    states: int
    steps: list[str]
    """The labels of the steps of the shortest counterexample."""
    trace: list[Any]
    """The counterexample's initial state, and the state after each step that did not raise."""
    unfired: list[str] = field(factory=list)
    """The triggers of a `transitions.Machine` that no state enables. Empty unless `passed`."""

    @property
    def passed(self) -> bool:
        """Whether all reachable states were checked, and none violates an invariant."""
        return self.outcome == CheckOutcome.FINE.name

    @property
    def diagram(self) -> str:
        """The counterexample as a Mermaid state diagram, or "" if there is none."""
        lines = []
        source = "[*]"
        for number, (step, change) in enumerate(self._list_changes()):
            lines.append(f"    s{number}: {_escape(change)}")
            lines.append(f"    {source} --> s{number}: {_escape(step)}")
            source = f"s{number}"
        return "\n".join(["stateDiagram-v2", *lines]) if lines else ""

    def _list_changes(self) -> Iterator[tuple[str, str]]:
        changes = [*map(describe_change, [{}, *self.trace], self.trace), "exception"]
        return zip(["start", *self.steps] if self.trace else [], changes, strict=False)

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        lines = [
            f"{n:3}  {step}: {change}" for n, (step, change) in enumerate(self._list_changes())
        ]
        if self.unfired:
            lines.append(f"never fired: {', '.join(self.unfired)}")
        return "\n".join([*lines, f"{self.outcome}: {self.what}"])


def _escape(text: str) -> str:
    return re.sub(r"[^\w ,.=()']", lambda match: f"#{ord(match[0])};", text)


def check_machine(
    initial: Any,
    successors: Callable[[Any], Iterable[tuple[str, Any]]] | None = None,
    invariants: Iterable[Callable[[Any], bool | None]] = (),
    *,
    max_states: int = STATES_MAX,
    deadlocks: bool = False,
    goal: Callable[[Any], bool] | None = None,
) -> MachineResult:
    """Check every reachable state of your own state machine, and find the shortest counterexample.

    `successors(state)` yields `(label, next state)` for each possible step. Alternatively,
    `initial` is a `transitions.Machine`, and the invariants receive its model. An invariant fails
    by returning False or by raising. Raises `BadMachine` if the arguments cannot be checked.

    With `goal`, a state that satisfies it must be reachable from every state. With `deadlocks`,
    every state must enable a step or satisfy `goal`.
    """
    if is_machine(initial) and successors is not None and not invariants:
        raise BadMachine("pass a transitions.Machine's invariants by keyword: `invariants=[...]`")
    if is_machine(initial) == callable(successors):
        raise BadMachine("pass an initial state and `successors`, or only a transitions.Machine")
    if callable(deadlocks) or not (goal is None or callable(goal)):
        raise BadMachine("`deadlocks` must be True or False, and `goal` a function")
    checks: list[Any] = (
        list(invariants) if isinstance(invariants, list | tuple | Iterator) else [None]
    )
    if not (checks or deadlocks or goal) or not all(map(callable, checks)):
        raise BadMachine("`invariants` must be a list of one or more functions")
    models = None
    outside = Heap([successors])
    if successors is None:
        models = Models(initial, [*checks, goal])
        initial = models.save()
        successors = models.fire_triggers
    else:
        outside.track((successors, checks, goal), "successors")
    problem = MachineProblem(
        initial, successors, checks, goal, deadlocks, max_states, models, outside
    )
    with ExitStack() as cleanup:
        if gc.isenabled():
            cleanup.callback(gc.enable)
            gc.disable()
        if models:
            cleanup.callback(models.restore, initial)
        with suppress(LayoutMatters):
            return _find_verdict(MachineSearch(problem, is_exact=False))
        return _find_verdict(MachineSearch(problem, is_exact=True))


def _find_verdict(search: MachineSearch) -> MachineResult:
    stop = search.run()
    count = len(search.states)
    models = search.problem.models
    # Steps with arguments could change any verdict but a violation that was already reached.
    if models and models.missing_arguments and not (stop and stop.outcome is CheckOutcome.SAFETY):
        raise models.missing_arguments
    confirm_verdict(search, stop)
    if stop is None:
        if not any(search.targets):
            remedy = "`successors` must yield (label, next state) for the initial state"
            if models:
                remedy = (
                    f"the initial state enables none of {', '.join(models.steps):.200}. Declare "
                    'the step that enables one, as in `add_transition("start", "idle", "ready")`'
                )
            raise BadMachine(f"no step fired, so nothing was checked: {remedy}")
        what = f"no violation in all {count:,} states"
        if models and models.has_automatic_triggers:
            what += "; automatic to_STATE triggers were not tried"
        unfired = [step for step in models.steps if step not in search.fired] if models else []
        return MachineResult(CheckOutcome.FINE.name, what, count, [], [], unfired)
    path = search.find_path(stop.number)
    trace = [models.describe(search.states[n]) if models else search.states[n] for n in path]
    if stop.outcome is CheckOutcome.INCOMPLETE:
        latest = describe_change({}, trace[-1])
        what = f"{stop.what}; bound any value that grows. Last state: {latest:.200}"
        if models and (outside := {each.name for each in search.states[stop.number].originals}):
            what += f"; changed outside the model: {', '.join(sorted(outside))}"
        if models:
            what += ". A large machine is much faster to check as a `successors` function"
        return MachineResult(stop.outcome.name, what, count, [], [])
    steps = [search.arrivals[number][1] for number in path[1:]] + [stop.step] * bool(stop.step)
    return MachineResult(stop.outcome.name, stop.what, count, steps, trace)


def _find_machine_of_model(model: Any) -> Any:
    """Return the `transitions.Machine` that has this model, or None."""
    return next((each for each in find_machines(model) if id(model) in map(id, each.models)), None)


def check_module(target: str, max_states: int = STATES_MAX) -> MachineResult:
    """Check `MODULE:NAME`, with that module's `successors`, `invariants` and `check_options`."""
    module, _, name = target.rpartition(":")
    is_file = module.endswith(".py")
    folder = os.path.abspath(os.path.dirname(module) if is_file else "")
    if folder not in sys.path:
        sys.path.insert(0, folder)
    try:
        if os.path.isfile(file := module if is_file else f"{module.replace('.', os.sep)}.py"):
            check_python_file(Path(file))
        names = runpy.run_path(module) if is_file else vars(import_module(module))
        local = os.path.abspath(module)
        if os.path.isfile(f"{local}.py") and not str(names.get("__file__")).startswith(local):
            names = runpy.run_path(f"{local}.py")  # another module, such as `queue`, shadows it
    except (Exception, SystemExit) as error:
        raise BadMachine(f"cannot load {module}: {type(error).__name__}: {error}") from error
    if name in names and "successors" not in names and not is_machine(names[name]):
        names = names | {name: _find_machine_of_model(names[name]) or names[name]}
    needed = [name, "invariants", *([] if is_machine(names.get(name)) else ["successors"])]
    if missing := [each for each in needed if each not in names]:
        raise BadMachine(f"{module} does not define {missing[0]!r}")
    successors = names["successors"] if "successors" in needed else None
    if "check_options" not in names and (unused := names.keys() & {"deadlocks", "goal"}):
        print(
            f"pinfold: `{min(unused)}` is not checked: put it in `check_options`", file=sys.stderr
        )
    options = names.get("check_options", {})
    if not isinstance(options, dict) or options.keys() - {"deadlocks", "goal"}:
        raise BadMachine('`check_options` must be a dictionary with "deadlocks", "goal" or both')
    return check_machine(
        names[name], successors, names["invariants"], max_states=max_states, **options
    )
