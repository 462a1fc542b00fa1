"""The implementation of `pinfold check`: explore worlds, and report each verdict with its bounds.

The exit code is that of the worst verdict: 0 passed, 3 a limit ended the search early, 11 deadlock,
12 invariant violation, 13 quiescence is unreachable, 1 one of pinfold's own worlds has a dead line.
A mutant is expected to cause a violation, and the exit code is then the same as for any other one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import as_completed
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final

from attrs import Factory, asdict, define

from pinfold.core.directory.state import DirectoryState
from pinfold.core.ids import Role, State
from pinfold.core.node.state import NodeState
from pinfold.core.reports import Condition
from pinfold.verify.checker import counterexample, play
from pinfold.verify.checker.participants import NO_OUTPUTS
from pinfold.verify.checker.pool import compute_collision_probability
from pinfold.verify.checker.search import CheckOutcome, SearchResult, explore
from pinfold.verify.checker.successors import CRASH_BEFORE_SEND, CRASH_DURING_COMMIT, LOST_RESPONSE
from pinfold.verify.checker.world import World
from pinfold.verify.checker.world_file import STATES_MAX, WorldFile, load_world, world_names
from pinfold.verify.constants import replace_constants
from pinfold.verify.coverage import Coverage, record_coverage
from pinfold.verify.mutants import planted
from pinfold.verify.workers import make_worker_pool

MUTANT_STATES_MAX = 20_000
SEVERITY = (
    CheckOutcome.FINE,
    CheckOutcome.INCOMPLETE,
    CheckOutcome.VACUOUS,
    CheckOutcome.DEADLOCK,
    CheckOutcome.LIVENESS,
    CheckOutcome.SAFETY,
)


@define
class WorldResult:
    """The model checker's verdict on one world, with the bounds of the search."""

    world: str
    about: str
    mutant: str
    outcome: str
    code: int
    invariant: str
    what: str
    budgets: dict[str, int]
    states: int
    transitions: int
    depth: int
    complete: bool
    limit: str
    quiescent: int
    seconds: float
    states_per_second: int
    machine_states: dict[str, int]
    collision_odds: float
    steps: int
    """The number of steps in the counterexample, or 0 if there is none."""
    transcript: list[str]
    json_lines: list[str]
    mermaid: list[str]
    scenario: str
    """The counterexample as the text of a scenario file for `tests/scenarios`.

    Its expected output comes from the code without the mutant.
    """
    itf: dict[str, Any]
    """The counterexample in the Informal Trace Format."""
    reproduce: str
    rows_taken: list[str]
    checks_refused: list[str]
    reasons_given: list[str]
    events_taken: list[str]
    topics: list[str]
    """The names of the behaviors in `TOPICS`, such as message loss, that occurred in the search."""
    dead_lines: list[str] = Factory(list[str])
    """The script lines that took effect in no execution. Empty unless the search is complete."""


def check_world(
    file: WorldFile,
    *,
    mutant: str = "",
    states_max: int = STATES_MAX,
    progress: Callable[[int, int, int], None] | None = None,
) -> WorldResult:
    """Explore one world, with `mutant` injected unless it is ""."""
    with (
        planted(mutant) if mutant else nullcontext(),
        replace_constants(file.overrides.get("constants", {})),
        record_coverage() as coverage,
    ):
        world = World(file)
        search_result = explore(world.packed, states_max=states_max, progress=progress)
        if not search_result.states:  # the setup has failed, so no scenario can start
            search_result.path = [((), (step, NO_OUTPUTS)) for step in world.setup_steps]
            return _build_result(world, search_result, mutant, coverage, states_max)
        result = _build_result(world, search_result, mutant, coverage, states_max)
        script = (
            play.format_counterexample_script(world, search_result) if result.transcript else []
        )
    if script:
        result.scenario = play.format_scenario(file, script, search_result, mutant)
    return result


def _build_result(
    world: World, search_result: SearchResult, mutant: str, coverage: Coverage, states_max: int
) -> WorldResult:
    step_cache = world.step_cache
    pools = {
        "directory": len(step_cache.directories),
        "nodes": len(step_cache.nodes),
        "clients": len(step_cache.clients),
        "messages": len(world.participants.messages),
    }
    file = world.file
    result = WorldResult(
        world=file.name,
        about=file.about,
        mutant=mutant,
        outcome=search_result.outcome.name,
        code=int(search_result.outcome),
        invariant=search_result.invariant,
        what=search_result.what,
        budgets={fault: limit for fault, limit in file.faults if limit},
        states=search_result.states,
        transitions=search_result.transitions,
        depth=search_result.depth,
        complete=search_result.complete,
        limit=search_result.limit,
        quiescent=search_result.quiescent,
        seconds=round(search_result.seconds, 3),
        states_per_second=int(search_result.states / search_result.seconds)
        if search_result.seconds
        else 0,
        machine_states=pools,
        collision_odds=compute_collision_probability(sum(pools.values())),
        steps=0,
        transcript=[],
        json_lines=[],
        mermaid=[],
        scenario="",
        itf={},
        reproduce=(
            f"pinfold check --world {file.name}{f' --mutant {mutant}' if mutant else ''} "
            f"--max-states {states_max}"
        ),
        rows_taken=sorted(coverage.taken),
        checks_refused=sorted(coverage.refused),
        reasons_given=sorted(coverage.given),
        events_taken=sorted(coverage.events),
        topics=[name for name, seen in TOPICS.items() if seen(world)],
    )
    if search_result.outcome not in (CheckOutcome.FINE, CheckOutcome.INCOMPLETE):
        result.steps = len(search_result.path)
        result.transcript = counterexample.format_transcript(world.participants, search_result)
        result.json_lines = counterexample.format_json_lines(world.participants, search_result)
        result.mermaid = counterexample.format_mermaid(world.participants, search_result)
        result.itf = counterexample.build_itf_trace(world, search_result)
    if search_result.outcome is CheckOutcome.FINE:
        result.dead_lines = world.describe_dead_lines()
    # A mutant that only disables a line has violated no rule, so it must not count as killed.
    if result.dead_lines and file.is_bundled and not mutant:
        result.outcome = CheckOutcome.VACUOUS.name
        result.code = int(CheckOutcome.VACUOUS)
        result.what = "; ".join(result.dead_lines)
    return result


def format_dead_lines(result: WorldResult) -> list[str]:
    level = "error" if result.code == CheckOutcome.VACUOUS else "warning"
    return [f"{level}: {result.world}: {line}" for line in result.dead_lines]


def format_budgets(result: WorldResult) -> str:
    return ", ".join(f"{limit} {fault}" for fault, limit in result.budgets.items()) or "no faults"


def format_result(result: WorldResult) -> str:
    """Format a world's verdict and the bounds of its search as one line."""
    budgets = format_budgets(result)
    reason = f"{result.limit}; {result.what}" if result.what else result.limit
    completeness = (
        "complete" if result.complete else f"NOT COMPLETE ({reason})" if result.limit else "stopped"
    )
    verdict = "fine" if result.outcome == "FINE" else result.outcome
    return (
        f"{result.world}: {verdict}, {completeness} for {budgets}: {result.states:,} states, "
        f"{result.transitions:,} steps, depth {result.depth}, {result.quiescent:,} quiescent, "
        f"{result.seconds:.1f} s, {result.states_per_second:,} states/s"
    )


def check_worlds(
    names: Sequence[str],
    *,
    mutant: str = "",
    states_max: int | None = None,
    jobs: int = 1,
    on_result: Callable[[WorldResult], None] | None = None,
    run_one: Callable[..., WorldResult] = check_world,
) -> list[WorldResult]:
    """Check the named worlds on up to `jobs` processes, and return the results in the same order.

    Each world runs in a single process. If `states_max` is None, each world's own limit applies.
    `run_one` can trace a search. Worlds with `quick_exit` bypass it, to halve their time.
    """
    files = [load_world(name) for name in names]
    limits = {file.name: file.states_max if states_max is None else states_max for file in files}
    runners = {file.name: check_world if file.quick_exit else run_one for file in files}
    done: dict[str, WorldResult] = {}
    if jobs > 1 and len(files) > 1:
        with make_worker_pool(jobs) as pool:
            futures = [
                pool.submit(runners[file.name], file, mutant=mutant, states_max=limits[file.name])
                for file in files
            ]
            for future in as_completed(futures):
                result = future.result()
                done[result.world] = result
                if on_result is not None:
                    on_result(result)
    else:
        for file in files:
            result = done[file.name] = runners[file.name](
                file, mutant=mutant, states_max=limits[file.name]
            )
            if on_result is not None:
                on_result(result)
    return [done[name] for name in names]


def check_mutants(
    names: Sequence[str],
    *,
    jobs: int = 1,
    folder: Path | None = None,
    on_result: Callable[[WorldResult], None] | None = None,
) -> list[WorldResult]:
    """Check each world with each mutant in its `kills` list, up to the first violation.

    Results are in the order of `names`.
    """
    pairs = [
        (file, mutant)
        for file in [load_world(name, folder) for name in names]
        for mutant in file.kills
    ]
    with make_worker_pool(jobs) as pool:
        futures = [
            pool.submit(check_world, file, mutant=mutant, states_max=MUTANT_STATES_MAX)
            for file, mutant in pairs
        ]
        results = []
        for future in futures:
            results.append(future.result())
            if on_result is not None:
                on_result(results[-1])
    return results


def has_mutant_survived(result: WorldResult) -> bool:
    """Return whether the search ended without detecting the injected mutant."""
    return CheckOutcome(result.code) in (CheckOutcome.FINE, CheckOutcome.INCOMPLETE)


def format_mutant_result(result: WorldResult) -> str:
    verdict = (
        "SURVIVED"
        if has_mutant_survived(result)
        else f"killed by {result.outcome} {result.invariant}".rstrip() + f" in {result.steps} steps"
    )
    return (
        f"{result.world} with {result.mutant}: {verdict}, {result.states:,} states, "
        f"{result.seconds:.1f} s"
    )


def worst_exit_code(results: Sequence[WorldResult]) -> int:
    return int(
        max(
            (CheckOutcome(result.code) for result in results),
            key=SEVERITY.index,
            default=CheckOutcome.FINE,
        )
    )


def build_json_report(results: Sequence[WorldResult]) -> dict[str, Any]:
    """Return the results and their combined coverage as a JSON object."""
    coverage = Coverage()
    for result in results:
        seen = (result.rows_taken, result.checks_refused, result.reasons_given, result.events_taken)
        coverage.merge(Coverage(*map(set, seen)))
    return {
        "worlds": [asdict(result) for result in results],
        "states": sum(result.states for result in results),
        "transitions": sum(result.transitions for result in results),
        "complete": all(result.complete for result in results),
        "code": worst_exit_code(results),
        "rows_never_taken": coverage.list_uncovered_transitions(),
        "checks_never_refused": coverage.list_uncovered_preconditions(),
        "reasons_never_given": coverage.list_uncovered_refusals(),
        "events_never_taken": coverage.list_uncovered_events(),
        "topics_never_seen": [
            topic for topic in TOPICS if not any(topic in result.topics for result in results)
        ],
    }


def format_summary(results: Sequence[WorldResult]) -> list[str]:
    report = build_json_report(results)
    lines = [f"{len(results)} worlds, {report['states']:,} states, {report['transitions']:,} steps"]
    if len(results) > 1:
        transitions = report["rows_never_taken"]
        checks = report["checks_never_refused"]
        lines.append(
            f"transitions never taken ({len(transitions)}): {', '.join(transitions) or 'none'}"
        )
        lines.append(f"checks that never refused ({len(checks)}): {', '.join(checks) or 'none'}")
        topics = report["topics_never_seen"]
        lines.append(f"topics not covered ({len(topics)}): {', '.join(topics) or 'none'}")
    mutant = results[0].mutant
    if mutant and all(map(has_mutant_survived, results)):
        detecting_worlds = [name for name in world_names() if mutant in load_world(name).kills]
        lines.append(
            f"{mutant} causes no violation in this world. It is detected by "
            f"{', '.join(detecting_worlds) or '`pinfold simulate`'}"
        )
    return lines


def format_counterexample(result: WorldResult) -> list[str]:
    """Return the counterexample and the command that reproduces it, or [] if there is none."""
    return [*result.transcript, f"REPRODUCE: {result.reproduce}"] if result.transcript else []


def _has_fault_occurred(world: World, *kinds: str) -> bool:
    return any((kind, True) in world.generator.seen_kinds for kind in kinds)


def _list_directory_states(world: World) -> list[DirectoryState]:
    return [model.machine.state for model in world.step_cache.directories.items if model.machine]


def _list_node_states(world: World) -> list[NodeState]:
    return [model.machine.state for model in world.step_cache.nodes.items if model.machine]


def _has_node_rejoined(world: World) -> bool:
    """Return whether a node process registered twice, under different incarnations."""
    incarnations: dict[str, set[int]] = {}
    for state in _list_directory_states(world):
        for node in state.nodes.values():
            incarnations.setdefault(node.boot, set()).add(node.incarnation)
    return any(len(seen) > 1 for seen in incarnations.values())


_BUDGETED_TIMERS: Final = ("due lease over", "due session over")
"""Timers that have their own fault budget, and so do not count toward the topic "early timers"."""

TOPICS: Final[dict[str, Callable[[World], bool]]] = {
    "loss": lambda world: _has_fault_occurred(world, "drop", LOST_RESPONSE),
    "duplication": lambda world: _has_fault_occurred(world, "duplicate"),
    "reordering": lambda world: any(
        len(set(messages)) > 1 for messages in world.generator.message_sets.items
    ),
    "crash of a node": lambda world: _has_fault_occurred(world, "crash node"),
    "crash of the directory": lambda world: _has_fault_occurred(world, "crash directory"),
    "crash of a client": lambda world: _has_fault_occurred(world, "client dies"),
    "crash between persist and send": lambda world: _has_fault_occurred(world, CRASH_BEFORE_SEND),
    "unsynced writes lost": lambda world: _has_fault_occurred(
        world, "crash in a commit that did not happen", CRASH_DURING_COMMIT
    ),
    "commit outcome unknown": lambda world: _has_fault_occurred(world, "crash after the commit"),
    "restart": lambda world: ("restart", False) in world.generator.seen_kinds,
    "lapse": lambda world: _has_fault_occurred(world, "due lease over"),
    "return in the same boot": lambda world: (
        _has_fault_occurred(world, "due lease over") and _has_node_rejoined(world)
    ),
    "a deposed directory still sending": lambda world: world.generator.deposed_has_sent,
    "session expiry": lambda world: _has_fault_occurred(world, "due session over"),
    "readers inside": lambda world: any(state.guards for state in _list_node_states(world)),
    "pipelined commits": lambda world: any(
        len(model.uncommitted) > 1 for model in world.step_cache.directories.items
    ),
    "deferred frees": lambda world: any(
        guard.copy in state.copies and state.copies[guard.copy].condition is Condition.FREEING
        for state in _list_node_states(world)
        for guard in state.guards.values()
    ),
    "two groups sharing capacity": lambda world: (
        len(world.participants.groups) > 1
        and any(state.evictor.pressure for state in _list_directory_states(world))
    ),
    "replicas": lambda world: any(
        copy.role is Role.REPLICA
        for state in _list_directory_states(world)
        for copies in state.copies.values()
        for copy in copies
    ),
    "REMOTE states": lambda world: any(
        group.state in (State.REMOTE, State.MIGRATING_IN)
        for state in _list_directory_states(world)
        for group in state.groups.values()
    ),
    "node-local instances": lambda world: any(state.moves for state in _list_node_states(world)),
    "early timers": lambda world: any(
        fault and what.startswith("due ") and what not in _BUDGETED_TIMERS
        for what, fault in world.generator.seen_kinds
    ),
    "byte work fails": lambda world: _has_fault_occurred(world, "work"),
}
"""Behaviors that the worlds should cover, each with a predicate that detects it in a world."""
