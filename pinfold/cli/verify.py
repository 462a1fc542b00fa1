"""Verification commands: `check` (model checking), `simulate` and `history check`."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from difflib import get_close_matches
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from typing import Final

import click
from attrs import asdict

from pinfold.cli.common import Given, pass_given, shared
from pinfold.verify import simulator
from pinfold.verify.checker import check as explored
from pinfold.verify.checker import full_run
from pinfold.verify.checker.full_run import write as write_section
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.mutants import MUTANTS
from pinfold.verify.simulator import BadRun, Outcome
from pinfold.verify.simulator.run import PROFILES

OLD_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
NEW_FILE = click.Path(dir_okay=False, path_type=Path)
POSITIVE = click.FloatRange(min=0, min_open=True)


def _mutant(_context: click.Context, _option: click.Parameter, name: str | None) -> str:
    if name is None or name in MUTANTS:
        return name or ""
    near = get_close_matches(name, MUTANTS, 1, 0.5)
    hint = (
        f"did you mean {near[0]!r}?"
        if near
        else "see pinfold/verify/mutants/registry.py for the list"
    )
    raise click.BadParameter(f"unknown mutant {name!r}; {hint}")


@click.command("check")
@shared
@click.option(
    "--world",
    "worlds",
    multiple=True,
    metavar="NAME",
    help="A bounded configuration from specs/worlds. Repeatable.",
)
@click.option("--all", "every", is_flag=True, help="Check all fast configurations.")
@click.option("--deep", is_flag=True, help="With --all: include the deep configurations.")
@click.option("--mutant", callback=_mutant, metavar="NAME", help="Inject this known bug first.")
@click.option(
    "--max-states",
    type=click.IntRange(min=1),
    default=None,
    help="State limit per configuration.  [default: from its file]",
)
@click.option(
    "--jobs",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Number of parallel processes.",
)
@click.option(
    "--mutants",
    is_flag=True,
    help="Check that each configuration detects the mutants that it lists.",
)
@click.option("--fresh", is_flag=True, help="With --deep: discard saved results.")
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    default=full_run.FOLDER,
    show_default=True,
    help="With --deep: where to save results, so that a run can resume.",
)
@click.option(
    "--write-results",
    type=OLD_FILE,
    help="With --deep: update the model checking section of this page.",
)
@click.option(
    "--scenario",
    type=NEW_FILE,
    help="Write the first counterexample here, in the format of tests/scenarios.",
)
@click.option(
    "--itf",
    type=NEW_FILE,
    help="Write the first counterexample here, in the Informal Trace Format.",
)
@pass_given
def check_command(
    given: Given,
    worlds: tuple[str, ...],
    every: bool,
    deep: bool,
    mutant: str,
    max_states: int | None,
    jobs: int,
    mutants: bool,
    fresh: bool,
    keep: Path,
    write_results: Path | None,
    scenario: Path | None,
    itf: Path | None,
) -> int:
    """Model-check the state machines.

    Explores every interleaving of a bounded configuration (a "world") for safety, deadlock and
    reachability of quiescence. With --mutant, a violation is expected and the shortest
    counterexample is printed.

    Exit codes: 0 passed, 1 a mutant survived (--mutants), 3 incomplete (limit reached), 11
    deadlock, 12 invariant violated, 13 quiescence unreachable.
    """
    if worlds and (every or deep):
        raise click.UsageError("pass --world or --all, not both")
    if deep and not every:
        raise click.UsageError("--deep requires --all")
    if (fresh or write_results) and not deep:
        raise click.UsageError("--fresh and --write-results require --deep")
    if mutants and (mutant or fresh or write_results):
        raise click.UsageError("--mutants can only be combined with --world or --all")
    names = explored.choose(worlds, every, deep)
    if not names:
        raise click.UsageError("pass --world NAME or --all")

    def say(*lines: str) -> None:
        for text in lines:
            click.echo(text, err=given.as_json)
        (sys.stderr if given.as_json else sys.stdout).flush()

    def tell(checked: explored.Checked, kept: bool = False) -> None:
        say(
            *explored.story_of(checked),
            explored.line(checked) + (" (saved from an earlier run)" if kept else ""),
        )

    if mutants:
        return _mutants(given, names, jobs, say)
    if deep and not mutant:
        files = [load_world(name) for name in names]
        results = full_run.run(
            files,
            states_max=max_states,
            jobs=jobs,
            kept=full_run.Kept(keep),
            fresh=fresh,
            tell=tell,
        )
        if write_results is not None:
            write_section(write_results, results, jobs)
    else:
        results = explored.check_all(
            names, mutant=mutant, states_max=max_states, jobs=jobs, tell=tell
        )
    _write(results, scenario, itf)
    given.data(explored.document(results), lambda: explored.summary(results))
    return explored.worst(results)


def _mutants(given: Given, names: Sequence[str], jobs: int, say: Callable[..., None]) -> int:
    found = explored.mutants_of(
        names, jobs=jobs, tell=lambda checked: say(explored.mutant_line(checked))
    )
    alive = [
        f"{checked.world} with {checked.mutant}" for checked in found if explored.lives(checked)
    ]
    given.data(
        {"mutants": [asdict(checked) for checked in found], "alive": alive},
        lambda: [
            (
                f"{len(found)} mutants checked, {len(alive)} "
                f"survived{': ' * bool(alive)}{', '.join(alive)}"
            )
        ],
    )
    return int(bool(alive))


def _write(results: Sequence[explored.Checked], scenario: Path | None, itf: Path | None) -> None:
    """Write the first counterexample to the requested files."""
    broken = next((checked for checked in results if checked.scenario), None)
    for file, text in (
        (scenario, "" if broken is None else broken.scenario),
        (itf, "" if broken is None else json.dumps(broken.itf, indent=1) + "\n"),
    ):
        if file is None:
            continue
        if not text:
            click.echo(f"there is no counterexample, so {file} was not written", err=True)
            continue
        try:
            file.write_text(text, encoding="utf-8")
        except OSError as error:
            raise click.UsageError(f"{file} can't be written: {error.strerror}") from None


def _seeds(text: str) -> range:
    first, dots, last = text.partition("..")
    if not (first.isdecimal() and last.isdecimal() and dots) or int(last) < int(first):
        raise BadRun(f"--seeds takes FROM..TO, such as 0..99, not {text!r}")
    return range(int(first), int(last) + 1)


@click.command("simulate")
@shared
@click.option(
    "--seed",
    type=click.IntRange(min=0),
    help="Random seed that determines the cluster, workload and faults.",
)
@click.option("--seeds", metavar="FROM..TO", help="Run a range of seeds.")
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    help=f"Number of client and fault actions.  [default: {simulator.STEPS}]",
)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    help="Virtual time to simulate, instead of --steps.",
)
@click.option(
    "--profile",
    type=click.Choice(list(PROFILES)),
    default="storm",
    show_default=True,
    help="Fault profile.",
)
@click.option(
    "--mutant",
    type=click.Choice(sorted(MUTANTS)),
    default=None,
    metavar="NAME",
    help="Inject this known bug first.",
)
@click.option(
    "--actions",
    metavar="JSON",
    help="Replay these actions instead of generating them: [[name, [numbers]], ...].",
)
@click.option("--shrink", is_flag=True, help="Minimize the actions that reproduce a failure.")
@click.option(
    "--shrink-seconds",
    type=POSITIVE,
    help=f"Shrink for at most this long.  [default: {simulator.SHRINK_SECONDS:g}]",
)
@click.option("--scenario", type=NEW_FILE, help="Write a failing run here, for replay in pytest.")
@click.option(
    "--faults", type=OLD_FILE, help="A Python file with your own faults (see specs/simulator.md)."
)
@click.option(
    "--minutes",
    type=POSITIVE,
    help="Run successive seeds for this long, from --seed or 0, or within --seeds.",
)
@click.option("--stop-at-first", is_flag=True, help="Stop at the first failing seed.")
@click.option(
    "--twice",
    is_flag=True,
    help="Check determinism: run each seed with two values of PYTHONHASHSEED.",
)
@click.option(
    "--jobs",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Number of seeds to run in parallel.",
)
@click.option(
    "--last",
    default=simulator.LAST,
    show_default=True,
    help="Number of events to print on failure.",
)
@click.option(
    "--trace",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the events of one --seed here.",
)
@click.option(
    "--history",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the client history here.",
)
@pass_given
def simulate(
    given: Given,
    seed: int | None,
    seeds: str | None,
    steps: int | None,
    seconds: float | None,
    profile: str,
    mutant: str | None,
    actions: str | None,
    shrink: bool,
    twice: bool,
    jobs: int,
    last: int,
    trace: Path | None,
    history: Path | None,
    shrink_seconds: float | None,
    scenario: Path | None,
    faults: Path | None,
    minutes: float | None,
    stop_at_first: bool,
) -> int:
    """Run deterministic simulations with fault injection.

    Checks invariants after every event, runs the cluster to quiescence, then checks the client
    history. With --mutant, a violation is expected.

    Exit codes: 0 passed, 3 a fault of the profile never occurred or the history check was
    inconclusive, 12 invariant violated, 13 no quiescence.
    """
    shrink = shrink or shrink_seconds is not None
    if (seed is None) == (seeds is None) and (seeds or not minutes):
        raise click.UsageError("pass --seed N or --seeds FROM..TO")
    if steps is not None and seconds is not None:
        raise click.UsageError("pass --steps or --seconds, not both")
    if (seeds or minutes) and (trace or history or actions or (shrink and not stop_at_first)):
        raise click.UsageError(
            "--trace, --history, --actions and --shrink require a single --seed (or --shrink "
            "--stop-at-first)"
        )
    if twice and (actions or shrink or scenario):
        raise click.UsageError(
            "--twice cannot be combined with --actions or --shrink, or with --scenario"
        )

    def tell(outcome: Outcome) -> None:
        for text in [*simulator.story_of(outcome), simulator.line(outcome)]:
            click.echo(text, err=given.as_json)
        (sys.stderr if given.as_json else sys.stdout).flush()

    def plan(each: int) -> simulator.Plan:
        return simulator.plan(
            each,
            profile=profile,
            actions=None if actions is None else _actions(actions),
            mutant=mutant or "",
            last=last,
            steps=steps or simulator.STEPS,
            seconds=seconds or 0.0,
            trace=trace,
            history=history,
            faults=faults,
            scenario=scenario,
            shrink_seconds=shrink_seconds or simulator.SHRINK_SECONDS,
        )

    numbers = _seeds(seeds) if seeds is not None else count(seed or 0) if minutes else [seed or 0]
    how = simulator.run_twice if twice else partial(simulator.run_plan, shorten=shrink)
    outcomes = simulator.run_all(
        map(plan, numbers),
        jobs=jobs,
        how=how,
        tell=tell,
        seconds=60 * (minutes or inf),
        stop_at_first=stop_at_first,
    )
    if scenario is not None and not any(outcome.wrong for outcome in outcomes):
        click.echo(f"no run failed, so {scenario} was not written", err=True)
    given.data(simulator.document(outcomes), lambda: simulator.summary(outcomes))
    return simulator.worst(outcomes)


def _actions(text: str) -> list[object]:
    try:
        found = json.loads(text)
    except ValueError as error:
        raise BadRun(f"--actions is not valid JSON: {error}") from None
    if not isinstance(found, list):
        raise BadRun("--actions must be a list of [name, [numbers]]")
    return found


CODES: Final = {"ok": 0, "violated": 12, "unknown": 3}
"""Exit codes by verdict, as in `pinfold check`: 12 for a violation, and 3 if inconclusive."""


@click.group()
def history() -> None:
    """Check recorded client histories."""


@history.command()
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
@click.option(
    "--budget",
    type=click.IntRange(min=1),
    help="Search step limit, for responses that carry no revision.",
)
@shared
@pass_given
def check(given: Given, files: tuple[Path, ...], budget: int | None) -> int:
    """Check history files for linearizability.

    Exit codes: 0 passed, 3 inconclusive (search limit reached), 12 violation. See specs/history.md.
    """
    from pinfold.verify.history import load
    from pinfold.verify.history.check import check as judge
    from pinfold.verify.history.search import BUDGET

    verdicts = [(file, judge(load(file), BUDGET if budget is None else budget)) for file in files]
    given.data(
        [{"file": str(file), **verdict.document()} for file, verdict in verdicts],
        lambda: [f"{file}: {line}" for file, verdict in verdicts for line in verdict.lines()],
    )
    worst = max(("ok", "unknown", "violated").index(verdict.word) for _, verdict in verdicts)
    return CODES[("ok", "unknown", "violated")[worst]]


COMMANDS = (check_command, simulate, history)
