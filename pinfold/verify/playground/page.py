"""The functions that the playground's main page calls.

Each result is JSON, and depends only on the arguments: a world, a bug, and the index of each step
in its state's `next`. So the page's URL identifies all that it shows.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import lru_cache
from itertools import count, pairwise
from typing import Any, Final, NamedTuple

from pinfold.core.errors import InvariantViolation
from pinfold.core.invariants import INVARIANTS
from pinfold.verify.checker.livelock import Livelock, find_livelock
from pinfold.verify.checker.state_view import (
    STATES_MAX,
    build_state_view,
    describe_step,
    find_shortest_counterexample,
    list_step_indexes,
    list_steps,
    take_step,
)
from pinfold.verify.checker.successors import State
from pinfold.verify.checker.world import World
from pinfold.verify.mutants import MUTANTS, planted
from pinfold.verify.playground import terms
from pinfold.verify.playground.changes import describe_cluster, list_changes, list_stuck_work
from pinfold.verify.playground.scripts import iter_line_outcomes
from pinfold.verify.playground.worlds import BUGS_BY_WORLD, load_offered_world

LIVELOCK_STATES_MAX: Final = 150
"""The states that are visited after each click, to see whether the cluster can still quiesce."""
FAULT_FREE_STATES_MAX: Final = 1_000
"""The limit of a search's first part, which a bug can make endless."""
PROGRESS_STATES: Final = 50
"""The states that a search expands between two reports of its progress."""
_COPY_ID: Final = re.compile(r"\bc\d+\.\d+\.\d+")
_HOLD_ID: Final = re.compile(r"\bh\d+\.\d+\.\d+")


class BadPosition(Exception):
    """The world, the bug or a step does not exist. The page shows this message."""


class SearchStopped(Exception):
    """The page no longer wants the result of a search."""


class _TakenStep(NamedTuple):
    after: State
    description: dict[str, Any]


def list_worlds() -> str:
    """Return the worlds for the page's menus, and the glossary."""
    worlds = [
        {
            "name": file.name,
            "about": file.about,
            "groups": [group.name for group in file.groups],
            "clients": dict(file.clients),
            "stores": [name for name, _ in file.stores],
            "faults": {fault: terms.FAULT_NAMES[fault] for fault, limit in file.faults if limit},
            "verbs": terms.explain_script_words(file),
            "bugs": {bug: MUTANTS[bug].what for bug in BUGS_BY_WORLD[file.name]},
        }
        for file in map(load_offered_world, BUGS_BY_WORLD)
    ]
    return json.dumps({"worlds": worlds, "glossary": terms.GLOSSARY})


def describe_position(name: str, bug: str, steps: Sequence[int], at: int) -> str:
    """Return the trace of `steps`, and the state after the first `at`. Raise `BadPosition`."""
    with _enter_world(name, bug) as world:
        if not 0 <= at <= len(steps):
            raise BadPosition(f"the trace has no position {at}")
        states, trace = _replay(world, steps)
        state = states[at]
        view = build_state_view(world, state)
        page = {
            "trace": trace,
            "before": _describe_after(world, states, trace[: max(at - 1, 0)]),
            "cluster": _describe_after(world, states, trace[:at]),
            "fatal_step": _find_fatal_step(world, states),
            "next": view["next"],
            "refused": [*map(_explain_refusal, view["refused"])],
            "violation": _describe_violation(world, state, view["broken"]),
            "is_quiescent": not world.why_not_quiescent(state),
        }
        page["names"] = terms.explain_names(_iter_texts_with_names(page))
        return _replace_ids(world, states, json.dumps(page))


def find_counterexample(
    name: str, bug: str, steps: Sequence[int], report: Callable[[int], bool]
) -> str:
    """Search for a violation after `steps`: first without further faults, and then with them.

    Faults multiply the states, so a search with them may reach its limit before a violation that
    needs none. Returns a list with the result of each search. `report` receives the number of
    expanded states, and returns False to stop.
    """
    expanded = count()

    def report_progress() -> None:
        number = next(expanded)
        if number % PROGRESS_STATES == 0 and not report(number):
            raise SearchStopped

    with _enter_world(name, bug) as world:
        states, _ = _replay(world, steps)
        start = states[-1]
        searches = []
        for with_faults, limit in ((False, FAULT_FREE_STATES_MAX), (True, STATES_MAX)):
            found = find_shortest_counterexample(
                world, start, states_max=limit, with_faults=with_faults, on_state=report_progress
            )
            searches.append(found)
            if found["what"]:
                break
        if found["outcome"] == "LIVENESS":
            found["steps"] += _find_steps_into_cycle(world, [*steps, *found["steps"]])
        return json.dumps(searches)


@contextmanager
def _enter_world(name: str, bug: str) -> Iterator[World]:
    if name not in BUGS_BY_WORLD:
        raise BadPosition(f"there is no world {name!r}")
    if bug and bug not in BUGS_BY_WORLD[name]:
        raise BadPosition(f"the world {name!r} has no bug {bug!r}")
    with planted(bug) if bug else nullcontext():
        yield _build_world(name, bug)


@lru_cache(maxsize=4)
def _build_world(name: str, bug: str) -> World:
    """Build a separate world for each bug, because a world caches its steps."""
    # These caches would keep a world alive after this one has dropped it.
    _find_initial_state.cache_clear()
    _take_step.cache_clear()
    _find_livelock.cache_clear()
    return World(load_offered_world(name))


@lru_cache(maxsize=4)
def _find_initial_state(world: World) -> State:
    return world.initial()


def _replay(world: World, steps: Sequence[int]) -> tuple[list[State], list[dict[str, Any]]]:
    """Return the initial state and the state after each step, and the steps' descriptions."""
    states = [_find_initial_state(world)]
    trace = []
    for number, index in enumerate(steps, 1):
        taken = _take_step(world, states[-1], index)
        if taken is None:
            raise BadPosition(f"step {number} of the trace cannot happen")
        states.append(taken.after)
        trace.append(taken.description)
    return states, trace


@lru_cache(maxsize=4_096)
def _take_step(world: World, state: State, index: int) -> _TakenStep | None:
    """Return None if the page does not offer a step with this index."""
    broken = find_shortest_counterexample(world, state, states_max=1)
    offered = [] if broken["last"] else list_steps(world, state)
    if not 0 <= index < len(offered):
        return None
    after = take_step(world, state, index)
    changes = list_changes(describe_cluster(world, state), describe_cluster(world, after))
    step = offered[index]
    details = {"changes": changes, "lines": list(iter_line_outcomes(world, state, step))}
    return _TakenStep(after, describe_step(world, state, step) | details)


def _describe_after(
    world: World, states: Sequence[State], trace: Sequence[dict[str, Any]]
) -> dict[str, Any]:
    """Return the cluster after these steps, with what each client's script has met so far."""
    cluster = describe_cluster(world, states[len(trace)])
    clients = cluster["clients"]
    for client in clients.values():
        client |= {"outcomes": {}, "response": None}
    for step in trace:
        for name, line, outcome in step["lines"]:
            clients[name]["outcomes"][line] = outcome
        for answer in step["answers"]:
            clients[answer["to"]]["response"] = answer
    return cluster


def _explain_refusal(refusal: dict[str, str]) -> dict[str, str]:
    if refusal["check"] == "unpinned_or_allowed":
        return refusal | {"why": f"{refusal['why']}. A move with `pinned` skips this check"}
    return refusal


@lru_cache(maxsize=256)
def _find_livelock(world: World, state: State, states_max: int) -> Livelock | None:
    # A step that violates an invariant is shown once the trace has come to it.
    with suppress(InvariantViolation):
        return find_livelock(world, state, states_max)
    return None


def _find_fatal_step(world: World, states: Sequence[State]) -> int:
    """Return the number of the step from which the trace's livelock is certain, or 0."""
    if not _find_livelock(world, states[-1], LIVELOCK_STATES_MAX):
        return 0
    number = len(states) - 1
    while number and _find_livelock(world, states[number - 1], FAULT_FREE_STATES_MAX):
        number -= 1
    return number


def _find_steps_into_cycle(world: World, steps: Sequence[int]) -> list[int]:
    states, _ = _replay(world, steps)
    livelock = find_livelock(world, states[-1], STATES_MAX)
    return list_step_indexes(world, livelock.approach) if livelock else []


def _describe_violation(
    world: World, state: State, broken: dict[str, Any] | None
) -> dict[str, Any] | None:
    """Return the violation in this state, or None. `broken` is that of `build_state_view`."""
    if broken:
        is_deadlock = broken["outcome"] == "DEADLOCK"
        stuck = list_stuck_work([describe_cluster(world, state)]) if is_deadlock else []
        return broken | {"what": _HOLD_ID.sub("a hold", broken["what"]), "stuck": stuck}
    livelock = _find_livelock(world, state, LIVELOCK_STATES_MAX)
    if livelock is None:
        return None
    return {
        "outcome": "LIVENESS",
        "invariant": "LIVE-1",
        "promise": INVARIANTS["LIVE-1"].statement,
        "stuck": list_stuck_work([describe_cluster(world, each) for each in livelock.recurring]),
        "distance": len(livelock.approach) - 1,
        "cycle": _list_step_texts(world, livelock.cycle),
    }


def _list_step_texts(world: World, states: Sequence[State]) -> list[str]:
    return [
        next(
            describe_step(world, source, step)["text"]
            for step in list_steps(world, source)
            if step.after == target
        )
        for source, target in pairwise(states)
    ]


def _iter_texts_with_names(page: dict[str, Any]) -> Iterator[str]:
    """Yield the page's texts in which a capitalized word names a message or a refusal."""
    for step in (*page["trace"], *page["next"]):
        yield step["text"]
        yield from step.get("changes", ())
        yield from (message["kind"] for message in step["sent"])
        yield from (f"{answer['kind']} {answer['reason']}" for answer in step["answers"])
    for refusal in page["refused"]:
        yield f"{refusal['ask']} {refusal['reason']}"
    violation = page["violation"] or {}
    yield from (violation.get("what", ""), violation.get("last", ""), *violation.get("cycle", ()))


def _replace_ids(world: World, states: Sequence[State], text: str) -> str:
    """Name copies by their order of appearance in `states`, and sessions by their client."""
    names: dict[str, str] = {}

    def name_copy(copy_id: str) -> str:
        return names.setdefault(copy_id, f"copy {len(names) + 1}")

    for state in states:
        for group in describe_cluster(world, state)["directory"]["groups"].values():
            for copy_id in group["copies"]:
                name_copy(copy_id)
    for client, session in zip(world.participants.clients, world.step_cache.sessions, strict=True):
        text = re.sub(rf"\bsession {session}\b", f"the session of {client}", text)
    return _COPY_ID.sub(lambda match: name_copy(match[0]), text)
