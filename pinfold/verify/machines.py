"""Model checking of a user's state machine (`docs/learn/own_machine.md`)."""

from __future__ import annotations

import gc
import os
import runpy
import sys
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from pinfold.verify.input_files import check_python_file
from pinfold.verify.machine_files import refuse_skipped_properties
from pinfold.verify.machine_heap import Heap
from pinfold.verify.machine_options import OPTION_NAMES, STATES_MAX, MachineOptions, read_options
from pinfold.verify.machine_results import MachineResult
from pinfold.verify.machine_search import LayoutMatters, MachineProblem, MachineSearch
from pinfold.verify.machine_states import BadMachine
from pinfold.verify.machine_triggers import Models, find_machines, is_machine
from pinfold.verify.machine_verdicts import find_verdict

Predicate = Callable[[Any], bool]
ProgressHook = Callable[[int], object]
"""Receives the number of states found so far, once per state. It may raise to end the search."""


def check_machine(
    initial: Any = ...,
    successors: Callable[[Any], Iterable[tuple[str, Any]]] | None = None,
    invariants: Iterable[Callable[[Any], bool | None]] = (),
    *,
    max_states: int = STATES_MAX,
    deadlocks: bool = False,
    goal: Predicate | None = None,
    sometimes: Iterable[Predicate] = (),
    eventually: Iterable[Predicate | tuple[Predicate, Predicate]] = (),
    eventually_always: Iterable[Predicate] = (),
    fair: Callable[[str], bool] | None = None,
    strongly_fair: Callable[[str], bool] | None = None,
    initial_states: Iterable[Any] | None = None,
) -> MachineResult:
    """Check every reachable state of your own state machine, and find the shortest counterexample.

    `successors(state)` yields `(label, next state)` for each possible step. Alternatively,
    `initial` is a `transitions.Machine`, and the invariants receive its model. An invariant fails
    by returning False or by raising. Raises `BadMachine` if the arguments cannot be checked.

    With `goal`, a state that satisfies it must be reachable from every state. With `deadlocks`,
    every state must enable a step, satisfy `goal` or be `final`. Each function of `sometimes` must
    hold in some state.

    Every fair execution must reach each function of `eventually`: from its start or, for a pair
    `(premise, function)`, from each state that satisfies the premise. It must also end up in states
    that all satisfy each function of `eventually_always`. `fair(label)` returns whether the steps
    with that label are weakly fair. By default, all are. `strongly_fair(label)` returns whether
    they are strongly fair, whatever `fair` returns. By default, none is.

    `initial_states` replaces `initial` with several states. Beside a `transitions.Machine`, it
    lists states of that machine, or dictionaries of its model's attributes.
    """
    options = read_options(
        invariants,
        max_states=max_states,
        deadlocks=deadlocks,
        goal=goal,
        sometimes=sometimes,
        eventually=eventually,
        eventually_always=eventually_always,
        fair=fair,
        strongly_fair=strongly_fair,
        initial_states=initial_states,
    )
    return _run_check(initial, successors, options, on_progress=None)


def _refuse_bad_combination(initial: Any, successors: Any, options: MachineOptions) -> None:
    has_initial = initial is not ...  # None is a valid state
    if is_machine(initial) and isinstance(successors, Iterable):
        raise BadMachine("pass a transitions.Machine's invariants by keyword: `invariants=[...]`")
    if options.initial_states is not None:
        if any(map(is_machine, options.initial_states)):
            raise BadMachine(
                "`initial_states` cannot list machines: pass one machine first, and list its "
                "states, or dictionaries of its model's attributes"
            )
        if has_initial and not is_machine(initial):
            raise BadMachine(
                "pass `initial` or `initial_states`, not both, as in "
                "`check_machine(initial_states=[...], successors=successors, ...)`"
            )
        has_initial = True
    if not has_initial or not (successors is None if is_machine(initial) else callable(successors)):
        raise BadMachine("pass an initial state and `successors`, or only a transitions.Machine")
    if not (options.deadlocks or any(options.list_predicates())):
        raise BadMachine(
            "nothing to check: pass one or more functions in `invariants`, `sometimes`, "
            "`eventually` or `eventually_always`"
        )


def _run_check(
    initial: Any, successors: Any, options: MachineOptions, on_progress: ProgressHook | None
) -> MachineResult:
    _refuse_bad_combination(initial, successors, options)
    models = None
    outside = Heap([successors])
    with ExitStack() as cleanup:
        if successors is None:
            models = Models(initial, options.list_predicates())
            starts = _save_initial_states(models, options.initial_states, cleanup)
            successors = models.fire_triggers
        else:
            starts = options.initial_states or [initial]
            outside.track((successors, options.list_predicates()), "successors")
        problem = MachineProblem(starts, successors, options, models, outside, on_progress)
        if gc.isenabled():
            cleanup.callback(gc.enable)
            gc.disable()
        with suppress(LayoutMatters):
            return find_verdict(MachineSearch(problem, is_exact=False))
        return find_verdict(MachineSearch(problem, is_exact=True))


def _save_initial_states(
    models: Models, entries: list[Any] | None, cleanup: ExitStack
) -> list[Any]:
    """Return a snapshot of each initial state. `cleanup` will undo what the search changes."""
    base = models.save()
    cleanup.callback(models.restore, base)
    if entries is None:
        return [base]
    starts = [models.build_initial_state(base, entry) for entry in entries]
    for start in starts:
        cleanup.callback(models.restore, start)  # steps change the caller's lists in an entry
    return starts


def check_module(
    target: str, max_states: int = STATES_MAX, on_progress: ProgressHook | None = None
) -> MachineResult:
    """Check `MODULE:NAME`, with that module's `successors`, `invariants` and `check_options`."""
    module, _, name = target.rpartition(":")
    return check_loaded_module(module, load_module(module), name, max_states, on_progress)


def load_module(module: str) -> dict[str, Any]:
    """Run a module or a .py file, and return its variables. Raises `BadMachine`."""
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
    return names


def check_loaded_module(
    module: str,
    names: dict[str, Any],
    name: str,
    max_states: int = STATES_MAX,
    on_progress: ProgressHook | None = None,
) -> MachineResult:
    """Check the variable `name` among a module's `names`. Raises `BadMachine`."""
    options = names.get("check_options", {})
    expected = f"`check_options` must be a dictionary with {', '.join(OPTION_NAMES)}"
    if not isinstance(options, dict):
        raise BadMachine(expected)
    if unknown := [key for key in options if key not in OPTION_NAMES]:
        raise BadMachine(f"{expected}, but has {unknown[0]!r}")
    if name in names and "successors" not in names and not is_machine(names[name]):
        names = names | {name: _find_machine_of_model(names[name]) or names[name]}
    refuse_skipped_properties(names, name)
    needed = [name]
    if not options.keys() & {"sometimes", "eventually", "eventually_always"}:
        needed.append("invariants")
    if not is_machine(names.get(name)):
        needed.append("successors")
    if missing := [each for each in needed if each not in names]:
        raise BadMachine(f"{module} does not define {missing[0]!r}")
    initial = names[name]
    successors = None if is_machine(initial) else names["successors"]
    if successors is not None and options.get("initial_states") is not None:
        if initial is not successors and initial is not options["initial_states"]:
            raise BadMachine(f"with `initial_states`, check {module}:successors instead of {name}")
        initial = ...
    elif initial is successors:
        raise BadMachine("name the initial state, or put `initial_states` in `check_options`")
    checked = read_options(names.get("invariants", ()), max_states=max_states, **options)
    return _run_check(initial, successors, checked, on_progress)


def _find_machine_of_model(model: Any) -> Any:
    """Return the `transitions.Machine` that has this model, or None."""
    return next((each for each in find_machines(model) if id(model) in map(id, each.models)), None)
