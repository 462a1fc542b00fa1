"""The implementation of `pinfold check`: explore worlds, and report each verdict with its bounds.

The exit code is that of the worst verdict: 0 passed, 3 a limit ended the search early, 11 deadlock,
12 invariant violation, 13 quiescence is unreachable. A mutant is expected to cause a violation, and
the exit code is then the same as for any other violation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import as_completed
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final

from attrs import asdict, define

from pinfold.core.ids import Role, State
from pinfold.core.reports import Condition
from pinfold.verify.checker import counterexample, play
from pinfold.verify.checker.directory_model import DirectorySite
from pinfold.verify.checker.node_model import NodeSite
from pinfold.verify.checker.pool import collision_odds
from pinfold.verify.checker.search import Found, Outcome, explore
from pinfold.verify.checker.successors import HELD, LAST_WORDS, LOST_ANSWER
from pinfold.verify.checker.world import World
from pinfold.verify.checker.world_file import STATES_MAX, WorldFile, load_world, world_names
from pinfold.verify.coverage import Coverage, watched
from pinfold.verify.mutants import planted
from pinfold.verify.workers import workers

MUTANT_STATES_MAX = 20_000
SEVERITY = (Outcome.FINE, Outcome.INCOMPLETE, Outcome.DEADLOCK, Outcome.LIVENESS, Outcome.SAFETY)


@define
class Checked:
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
    """The counterexample as a file for `tests/scenarios`, with the unmutated code's output."""
    itf: dict[str, Any]
    """The counterexample in the Informal Trace Format."""
    reproduce: str
    rows_taken: list[str]
    checks_refused: list[str]
    reasons_given: list[str]
    events_taken: list[str]
    topics: list[str]
    """The names of the `TOPICS` that the search covered."""


def check_world(
    file: WorldFile,
    *,
    mutant: str = "",
    states_max: int = STATES_MAX,
    seconds_max: float = 0.0,
    progress: Callable[[int, int, int], None] | None = None,
) -> Checked:
    """Explore one world, with `mutant` injected unless it is ""."""
    with planted(mutant) if mutant else nullcontext(), watched() as coverage:
        world = World(file)
        found = explore(
            world.packed, states_max=states_max, seconds_max=seconds_max, progress=progress
        )
        checked = _told(world, found, mutant, coverage, states_max)
        script = play.script_of(world, found) if checked.transcript else []
    if script:
        checked.scenario = play.scenario(file, script, found, mutant)
    return checked


def _told(world: World, found: Found, mutant: str, coverage: Coverage, states_max: int) -> Checked:
    parties = world.parties
    pools = {
        "directory": len(parties.directories),
        "nodes": len(parties.nodes),
        "clients": len(parties.actors),
        "messages": len(world.cast.messages),
    }
    wrong = found.outcome in (Outcome.DEADLOCK, Outcome.SAFETY, Outcome.LIVENESS)
    file = world.file
    return Checked(
        world=file.name,
        about=file.about,
        mutant=mutant,
        outcome=found.outcome.name,
        code=int(found.outcome),
        invariant=found.invariant,
        what=found.what,
        budgets={fault: limit for fault, limit in file.faults if limit},
        states=found.states,
        transitions=found.transitions,
        depth=found.depth,
        complete=found.complete,
        limit=found.limit,
        quiescent=found.quiescent,
        seconds=round(found.seconds, 3),
        states_per_second=int(found.states / found.seconds) if found.seconds else 0,
        machine_states=pools,
        collision_odds=collision_odds(sum(pools.values())),
        steps=len(found.path) if wrong else 0,
        transcript=counterexample.transcript(world.cast, found) if wrong else [],
        json_lines=counterexample.json_lines(world.cast, found) if wrong else [],
        mermaid=counterexample.mermaid(world.cast, found) if wrong else [],
        scenario="",
        itf=counterexample.trace(world, found) if wrong else {},
        reproduce=(
            f"pinfold check --world {file.name}{f' --mutant {mutant}' if mutant else ''} "
            f"--max-states {states_max}"
        ),
        rows_taken=sorted(coverage.taken),
        checks_refused=sorted(coverage.refused),
        reasons_given=sorted(coverage.given),
        events_taken=sorted(coverage.events),
        topics=topics_of(world),
    )


def line(checked: Checked) -> str:
    """Format a world's verdict and the bounds of its search as one line."""
    budgets = (
        ", ".join(f"{limit} {fault}" for fault, limit in checked.budgets.items()) or "no faults"
    )
    why = f"{checked.limit}; {checked.what}" if checked.what else checked.limit
    seen = (
        "complete" if checked.complete else f"NOT COMPLETE ({why})" if checked.limit else "stopped"
    )
    verdict = "fine" if checked.outcome == "FINE" else checked.outcome
    return (
        f"{checked.world}: {verdict}, {seen} for {budgets}: {checked.states:,} states, "
        f"{checked.transitions:,} steps, depth {checked.depth}, {checked.quiescent:,} quiescent, "
        f"{checked.seconds:.1f} s, {checked.states_per_second:,} states/s"
    )


def check_all(
    names: Sequence[str],
    *,
    mutant: str = "",
    states_max: int | None = None,
    jobs: int = 1,
    folder: Path | None = None,
    tell: Callable[[Checked], None] | None = None,
) -> list[Checked]:
    """Check the named worlds on up to `jobs` processes, and return the results in the same order.

    Each world runs in a single process. If `states_max` is None, each world's own limit applies.
    """
    files = [load_world(name, folder) for name in names]
    limits = {file.name: file.states_max if states_max is None else states_max for file in files}
    done: dict[str, Checked] = {}
    if jobs > 1 and len(files) > 1:
        with workers(jobs) as pool:
            waiting = [
                pool.submit(check_world, file, mutant=mutant, states_max=limits[file.name])
                for file in files
            ]
            for future in as_completed(waiting):
                checked = future.result()
                done[checked.world] = checked
                if tell is not None:
                    tell(checked)
    else:
        for file in files:
            checked = done[file.name] = check_world(
                file, mutant=mutant, states_max=limits[file.name]
            )
            if tell is not None:
                tell(checked)
    return [done[name] for name in names]


def mutants_of(
    names: Sequence[str],
    *,
    states_max: int = MUTANT_STATES_MAX,
    jobs: int = 1,
    folder: Path | None = None,
    tell: Callable[[Checked], None] | None = None,
) -> list[Checked]:
    """Check each world with each mutant in its `kills` list, up to the first violation.

    Results are in the order of `names`.
    """
    pairs = [
        (file, mutant)
        for file in [load_world(name, folder) for name in names]
        for mutant in file.kills
    ]
    with workers(jobs) as pool:
        waiting = [
            pool.submit(check_world, file, mutant=mutant, states_max=states_max)
            for file, mutant in pairs
        ]
        found = []
        for future in waiting:
            found.append(future.result())
            if tell is not None:
                tell(found[-1])
    return found


def lives(checked: Checked) -> bool:
    """Return whether the search ended without detecting the injected mutant."""
    return Outcome(checked.code) in (Outcome.FINE, Outcome.INCOMPLETE)


def mutant_line(checked: Checked) -> str:
    said = (
        "SURVIVED"
        if lives(checked)
        else f"killed by {checked.outcome} {checked.invariant}".rstrip()
        + f" in {checked.steps} steps"
    )
    return (
        f"{checked.world} with {checked.mutant}: {said}, {checked.states:,} states, "
        f"{checked.seconds:.1f} s"
    )


def worst(results: Sequence[Checked]) -> int:
    """Return the exit code of the most severe verdict."""
    return int(
        max(
            (Outcome(checked.code) for checked in results), key=SEVERITY.index, default=Outcome.FINE
        )
    )


def document(results: Sequence[Checked]) -> dict[str, Any]:
    """Return the results and their combined coverage as a JSON object."""
    coverage = Coverage()
    for checked in results:
        seen = (
            checked.rows_taken,
            checked.checks_refused,
            checked.reasons_given,
            checked.events_taken,
        )
        coverage.join(Coverage(*map(set, seen)))
    return {
        "worlds": [asdict(checked) for checked in results],
        "states": sum(checked.states for checked in results),
        "transitions": sum(checked.transitions for checked in results),
        "complete": all(checked.complete for checked in results),
        "code": worst(results),
        "rows_never_taken": coverage.rows_never_taken(),
        "checks_never_refused": coverage.checks_never_refused(),
        "reasons_never_given": coverage.reasons_never_given(),
        "events_never_taken": coverage.events_never_taken(),
        "topics_never_seen": [
            topic for topic in TOPICS if not any(topic in checked.topics for checked in results)
        ],
    }


def summary(results: Sequence[Checked]) -> list[str]:
    said = document(results)
    lines = [f"{len(results)} worlds, {said['states']:,} states, {said['transitions']:,} steps"]
    if len(results) > 1:
        rows, checks = said["rows_never_taken"], said["checks_never_refused"]
        lines.append(f"transitions never taken ({len(rows)}): {', '.join(rows) or 'none'}")
        lines.append(f"checks that never refused ({len(checks)}): {', '.join(checks) or 'none'}")
        topics = said["topics_never_seen"]
        lines.append(f"topics not covered ({len(topics)}): {', '.join(topics) or 'none'}")
    mutant = results[0].mutant
    if mutant and all(map(lives, results)):
        finders = [name for name in world_names() if mutant in load_world(name).kills]
        lines.append(
            f"{mutant} causes no violation in this world. It is detected by "
            f"{', '.join(finders) or '`pinfold simulate`'}"
        )
    return lines


def story_of(checked: Checked) -> list[str]:
    """Return the counterexample and the command that reproduces it, or [] if there is none."""
    return [*checked.transcript, f"REPRODUCE: {checked.reproduce}"] if checked.transcript else []


def choose(worlds: Sequence[str], every: bool, deep: bool, folder: Path | None = None) -> list[str]:
    """Return the named worlds, or with `every` all fast worlds, plus the deep ones with `deep`."""
    if worlds:
        return list(worlds)
    return [
        name
        for name in world_names(folder)
        if every and (deep or load_world(name, folder).tier == "fast")
    ]


Happened = tuple[str, bool]
"""`(kind of step, whether it was a fault)`."""


def _fault(world: World, *whats: str) -> bool:
    return any((what, True) in world.possible.happened for what in whats)


def _directory(world: World, seen: Callable[[DirectorySite], bool]) -> bool:
    return any(site.machine is not None and seen(site) for site in world.parties.directories.items)


def _node(world: World, seen: Callable[[NodeSite], bool]) -> bool:
    return any(site.machine is not None and seen(site) for site in world.parties.nodes.items)


def _state(site: Any) -> Any:
    return site.machine.state


def _returned(world: World) -> bool:
    """Return whether a node process registered twice, under different incarnations."""
    incarnations: dict[str, set[int]] = {}
    for site in world.parties.directories.items:
        if site.machine is not None:
            for node in site.machine.state.nodes.values():
                incarnations.setdefault(node.boot, set()).add(node.incarnation)
    return any(len(seen) > 1 for seen in incarnations.values())


def _defers_a_free(site: NodeSite) -> bool:
    state = _state(site)
    freeing = {
        copy_id for copy_id, copy in state.copies.items() if copy.condition is Condition.FREEING
    }
    return any(guard.copy in freeing for guard in state.guards.values())


def _has_role(role: Role) -> Callable[[DirectorySite], bool]:
    return lambda site: any(
        copy.role is role for copies in _state(site).copies.values() for copy in copies
    )


def _is_remote(site: DirectorySite) -> bool:
    return any(
        group.state in (State.REMOTE, State.MIGRATING_IN) for group in _state(site).groups.values()
    )


_OWN: Final = ("due lease over", "due session over")
"""Timers that have their own fault budget, and so do not count as `early timers`."""

TOPICS: Final[dict[str, Callable[[World], bool]]] = {
    "loss": lambda w: _fault(w, "drop", LOST_ANSWER),
    "duplication": lambda w: _fault(w, "duplicate"),
    "reordering": lambda w: any(len(set(messages)) > 1 for messages in w.possible.under_way.items),
    "crash of a node": lambda w: _fault(w, "crash node"),
    "crash of the directory": lambda w: _fault(w, "crash directory"),
    "crash of a client": lambda w: _fault(w, "client dies"),
    "crash between persist and send": lambda w: _fault(w, LAST_WORDS),
    "unsynced writes lost": lambda w: _fault(w, "crash in a commit that did not happen", HELD),
    "commit outcome unknown": lambda w: _fault(w, "crash after the commit"),
    "restart": lambda w: ("restart", False) in w.possible.happened,
    "lapse": lambda w: _fault(w, "due lease over"),
    "return in the same boot": lambda w: _fault(w, "due lease over") and _returned(w),
    "a deposed directory still sending": lambda w: (
        _directory(w, lambda site: site.deposed) and w.possible.deposed_spoke
    ),
    "session expiry": lambda w: _fault(w, "due session over"),
    "readers inside": lambda w: _node(w, lambda site: bool(_state(site).guards)),
    "pipelined commits": lambda w: _directory(w, lambda site: len(site.held) > 1),
    "deferred frees": lambda w: _node(w, _defers_a_free),
    "two groups sharing capacity": lambda w: (
        len(w.cast.groups) > 1 and _directory(w, lambda site: bool(_state(site).pressure))
    ),
    "replicas": lambda w: _directory(w, _has_role(Role.REPLICA)),
    "REMOTE states": lambda w: _directory(w, _is_remote),
    "node-local instances": lambda w: _node(w, lambda site: bool(_state(site).moves)),
    "early timers": lambda w: any(
        fault and what.startswith("due ") and what not in _OWN
        for what, fault in w.possible.happened
    ),
    "byte work fails": lambda w: any(
        fault and what == "work" for what, fault in w.possible.happened
    ),
}
"""Behaviors that the worlds should cover, each with a predicate that detects it in a world."""


def topics_of(world: World) -> list[str]:
    """Return the names of the `TOPICS` that the search of this world has covered so far."""
    return [name for name, seen in TOPICS.items() if seen(world)]
