"""Verification commands: `check` (model checking), `simulate` and `history check`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from difflib import get_close_matches
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import click
from attrs import asdict

from pinfold.cli.common import CliContext, pass_cli
from pinfold.verify import machine_options, machines, simulator
from pinfold.verify.checker import check as checker
from pinfold.verify.checker import full_run
from pinfold.verify.checker.search import CheckOutcome
from pinfold.verify.checker.world_file import list_fast_worlds, load_world, world_names
from pinfold.verify.machine_results import MachineExample, MachineResult
from pinfold.verify.mutants import MUTANTS
from pinfold.verify.simulator import BadRun, SimulationResult
from pinfold.verify.simulator.config import CALL_STEPS
from pinfold.verify.simulator.run import ALL_PROFILES

EXISTING_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
NEW_FILE = click.Path(dir_okay=False, path_type=Path)
POSITIVE = click.FloatRange(min=0, min_open=True)


COVERAGE_OPTION = click.option(
    "--coverage",
    type=click.FloatRange(0, 100),
    is_flag=False,
    flag_value=0,
    metavar="[PERCENT]",
    help="List the state machines' statements that never ran; fail if under PERCENT did.",
)


class _CoverageRun:
    """Measures statement coverage, unless `minimum` (in percent) is None."""

    def __init__(self, minimum: float | None) -> None:
        self._minimum = minimum
        if minimum is not None:
            context = click.get_current_context()
            self._folder = Path(context.with_resource(TemporaryDirectory()))

    def trace(self, run: Callable[..., Any]) -> Callable[..., Any]:
        if self._minimum is None:
            return run
        from pinfold.verify.statements import run_and_save_lines

        return partial(run_and_save_lines, self._folder, run)

    def print_result(
        self, cli: CliContext, report: dict[str, Any], lines: list[str], *, with_scoring: bool
    ) -> int:
        """Print a command's result with the coverage. Return 1 if that is too low, else 0."""
        if self._minimum is None:
            cli.print_result(report, lambda: lines)
            return 0
        from pinfold.verify.statements import summarize_saved_lines

        found = summarize_saved_lines(self._folder, with_scoring=with_scoring)
        report["coverage"] = asdict(found) | {"percent": found.percent}
        cli.print_result(report, lambda: lines + found.format_lines())
        if found.percent < self._minimum:
            click.echo(f"coverage is below the required {self._minimum:g}%", err=True)
        return int(found.percent < self._minimum)


def _print_progress(cli: CliContext, *lines: str) -> None:
    for text in lines:
        click.echo(text, err=cli.as_json)


def _parse_mutant(_context: click.Context, _option: click.Parameter, name: str | None) -> str:
    if name is None or name in MUTANTS:
        return name or ""
    closest = get_close_matches(name, MUTANTS, 1, 0.5)
    hint = (
        f"did you mean {closest[0]!r}?" if closest else "see pinfold/verify/mutants/ for the list"
    )
    raise click.BadParameter(f"unknown mutant {name!r}; {hint}")


@click.command("check")
@click.argument("target", required=False, metavar="[MODULE:NAME | WORLD.toml]")
@click.option(
    "--world",
    "worlds",
    multiple=True,
    metavar="NAME",
    help="A world from specs/worlds, a generated FIRST-SECOND-FAULT, or a .toml file. Repeatable.",
)
@click.option("--all", "every", is_flag=True, help="Check all fast configurations.")
@click.option("--deep", is_flag=True, help="Check the deep configurations; with --all, both kinds.")
@click.option(
    "--mutant", callback=_parse_mutant, metavar="NAME", help="Inject this known bug first."
)
@click.option(
    "--max-states",
    type=click.IntRange(min=1),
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
    type=EXISTING_FILE,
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
@COVERAGE_OPTION
@pass_cli
def run_check_command(
    cli: CliContext,
    target: str | None,
    coverage: float | None,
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

    MODULE:NAME checks your own machine instead. MODULE is a module or a .py file that defines
    `invariants`, `check_options` or both. NAME is a `transitions.Machine`, or the initial state
    for its `successors`, or `successors` itself if the options have `initial_states`.
    A WORLD.toml file is code too: its expressions are evaluated. A script line that never takes
    effect gets a warning, or exit code 1 in one of pinfold's own worlds.

    Exit codes: 0 passed, 1 a mutant survived, coverage is too low or `sometimes` never holds,
    3 incomplete (limit reached), 11 deadlock, 12 invariant violated, 13 quiescence or goal
    unreachable, or `eventually` or `eventually_always` violated.
    """
    if target and ":" in target and not target.lower().endswith(".toml"):
        if any((worlds, every, deep, mutant, mutants, scenario, itf, coverage is not None)):
            raise click.UsageError("MODULE:NAME can only be combined with --max-states")
        result = machines.check_module(target, max_states or machine_options.STATES_MAX)
        cli.print_result(
            _describe_with_trace(result)
            | {
                "examples": [*map(_describe_with_trace, result.examples)],
                "diagram": result.diagram,
            },
            lambda: f"{result}\n\n{result.diagram}".rstrip().splitlines(),
        )
        return int(CheckOutcome[result.outcome])
    if target and target.endswith(".py"):
        raise click.UsageError(f"name the machine or initial state: {target}:NAME")
    worlds += (target,) if target else ()
    if worlds and (every or deep):
        raise click.UsageError("pass --world or --all, not both")
    if write_results and deep and not every:
        raise click.UsageError("--write-results requires --all")
    if (fresh or write_results) and not deep:
        raise click.UsageError("--fresh and --write-results require --deep")
    if mutants and (mutant or fresh or write_results):
        raise click.UsageError("--mutants can only be combined with --world or --all")
    if coverage is not None and (deep or mutants):
        raise click.UsageError("--coverage cannot be combined with --deep or --mutants")
    measured = _CoverageRun(coverage)
    names = worlds or _select_worlds(fast=every, deep=deep)
    if not names:
        raise click.UsageError("pass --world NAME or --all")

    def print_model_check_result(checked: checker.WorldResult, is_saved: bool = False) -> None:
        _print_progress(
            cli,
            *checker.format_counterexample(checked),
            *checker.format_dead_lines(checked),
            checker.format_result(checked) + (" (saved from an earlier run)" if is_saved else ""),
        )

    if mutants:
        return _run_mutants(cli, names, jobs)
    if deep and not mutant:
        files = [load_world(name) for name in names]
        results = full_run.check_worlds_reusing_saved_results(
            files,
            states_max=max_states,
            jobs=jobs,
            saved=full_run.SavedResults(keep),
            fresh=fresh,
            on_result=print_model_check_result,
        )
        if write_results is not None:
            full_run.update_results_page(write_results, results, jobs)
    else:
        results = checker.check_worlds(
            names,
            mutant=mutant,
            states_max=max_states,
            jobs=jobs,
            on_result=print_model_check_result,
            run_one=measured.trace(checker.check_world),
        )
    _write_counterexample(results, scenario, itf)
    report = checker.build_json_report(results)
    lines = checker.format_summary(results)
    code = measured.print_result(cli, report, lines, with_scoring=False)
    return checker.worst_exit_code(results) or code


def _describe_with_trace(found: MachineResult | MachineExample) -> dict[str, Any]:
    return asdict(found, recurse=False) | {"trace": [*map(repr, found.trace)]}


def _select_worlds(*, fast: bool, deep: bool) -> list[str]:
    fast_worlds = list_fast_worlds()
    return [name for name in world_names() if (fast if name in fast_worlds else deep)]


def _run_mutants(cli: CliContext, names: Sequence[str], jobs: int) -> int:
    results = checker.check_mutants(
        names,
        jobs=jobs,
        on_result=lambda checked: _print_progress(cli, checker.format_mutant_result(checked)),
    )
    survivors = [
        f"{checked.world} with {checked.mutant}"
        for checked in results
        if checker.has_mutant_survived(checked)
    ]
    cli.print_result(
        {"mutants": [asdict(checked) for checked in results], "alive": survivors},
        lambda: [
            (
                f"{len(results)} mutants checked, {len(survivors)} "
                f"survived{': ' * bool(survivors)}{', '.join(survivors)}"
            )
        ],
    )
    return int(bool(survivors))


def _write_counterexample(
    results: Sequence[checker.WorldResult], scenario: Path | None, itf: Path | None
) -> None:
    """Write the first counterexample to the requested files."""
    failed = next((checked for checked in results if checked.scenario), None)
    for file, text in (
        (scenario, "" if failed is None else failed.scenario),
        (itf, "" if failed is None else json.dumps(failed.itf, indent=1) + "\n"),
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


def _parse_seeds(text: str) -> range:
    first, dots, last = text.partition("..")
    if not (first.isdecimal() and last.isdecimal() and dots) or int(last) < int(first):
        raise BadRun(f"--seeds takes FROM..TO, such as 0..99, not {text!r}")
    return range(int(first), int(last) + 1)


@click.command("simulate")
@click.option(
    "--seed",
    type=click.IntRange(min=0),
    help="Random seed that determines the cluster, workload and faults.",
)
@click.option("--seeds", metavar="FROM..TO", help="Run a range of seeds.")
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    help=(
        "Number of client and fault actions.  "
        f"[default: {simulator.DEFAULT_STEPS}, or {CALL_STEPS} in the profile calls]"
    ),
)
@click.option(
    "--seconds",
    type=POSITIVE,
    help="Virtual time to simulate, instead of --steps.",
)
@click.option(
    "--profile",
    type=click.Choice(list(ALL_PROFILES)),
    default="storm",
    show_default=True,
    help="Fault profile. `calls` runs only the call model, which checks the client.",
)
@click.option(
    "--mutant",
    type=click.Choice(sorted(MUTANTS)),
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
    "--faults",
    type=EXISTING_FILE,
    help="A Python file with your own faults (see specs/simulator.md).",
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
    default=simulator.DEFAULT_LAST_EVENTS,
    show_default=True,
    help="Number of events to print on failure.",
)
@click.option(
    "--trace",
    type=NEW_FILE,
    help="Write the events of one --seed here.",
)
@click.option(
    "--history",
    type=NEW_FILE,
    help="Write the client history here.",
)
@COVERAGE_OPTION
@pass_cli
def run_simulate_command(
    cli: CliContext,
    coverage: float | None,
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

    Exit codes: 0 passed, 1 coverage is too low, 3 a fault of the profile never occurred or the
    history check was inconclusive, 12 invariant violated, 13 no quiescence.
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
    if twice and coverage is not None:
        raise click.UsageError("--coverage cannot be combined with --twice")
    measured = _CoverageRun(coverage)

    def print_outcome(outcome: SimulationResult) -> None:
        _print_progress(cli, *simulator.format_failure(outcome), simulator.format_result(outcome))

    def make_plan(run_seed: int) -> simulator.RunPlan:
        return simulator.make_plan(
            run_seed,
            profile=profile,
            actions=None if actions is None else _parse_actions(actions),
            mutant=mutant or "",
            last=last,
            steps=steps,
            seconds=seconds or 0.0,
            trace=trace,
            history=history,
            faults=faults,
            scenario=scenario,
            shrink_seconds=shrink_seconds or simulator.SHRINK_SECONDS,
        )

    seed_values = (
        _parse_seeds(seeds) if seeds is not None else count(seed or 0) if minutes else [seed or 0]
    )
    runner = simulator.run_twice if twice else partial(simulator.run_plan, shorten=shrink)
    outcomes = simulator.run_all(
        map(make_plan, seed_values),
        jobs=jobs,
        run_one=measured.trace(runner),
        on_result=print_outcome,
        seconds=60 * (minutes or inf),
        stop_at_first=stop_at_first,
    )
    if scenario is not None and not any(outcome.has_failed for outcome in outcomes):
        click.echo(f"no run failed, so {scenario} was not written", err=True)
    report = simulator.build_json_report(outcomes)
    lines = simulator.format_summary(outcomes)
    code = measured.print_result(cli, report, lines, with_scoring=True)
    return simulator.worst_exit_code(outcomes) or code


def _parse_actions(text: str) -> list[object]:
    try:
        actions = json.loads(text)
    except ValueError as error:
        raise BadRun(f"--actions is not valid JSON: {error}") from None
    if not isinstance(actions, list):
        raise BadRun("--actions must be a list of [name, [numbers]]")
    return actions


EXIT_CODES: Final = {"ok": 0, "violated": 12, "unknown": 3}
"""Exit codes by verdict, as in `pinfold check`: 12 for a violation, and 3 if inconclusive."""


@click.group("history")
def history_command_group() -> None:
    """Check recorded client histories."""


@history_command_group.command("check")
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
@click.option(
    "--budget",
    type=click.IntRange(min=1),
    help="Search step limit, for responses that carry no revision.",
)
@pass_cli
def run_history_check_command(cli: CliContext, files: tuple[Path, ...], budget: int | None) -> int:
    """Check history files for linearizability.

    Exit codes: 0 passed, 3 inconclusive (search limit reached), 12 violation. See specs/history.md.
    """
    from pinfold.verify.history import load_history
    from pinfold.verify.history.check import check_history
    from pinfold.verify.history.search import SEARCH_STEPS_MAX

    verdicts = [
        (file, check_history(load_history(file), SEARCH_STEPS_MAX if budget is None else budget))
        for file in files
    ]
    cli.print_result(
        [{"file": str(file), **verdict.to_json()} for file, verdict in verdicts],
        lambda: [
            f"{file}: {line}" for file, verdict in verdicts for line in verdict.format_lines()
        ],
    )
    return max(EXIT_CODES[verdict.status] for _, verdict in verdicts)


COMMANDS = (run_check_command, run_simulate_command, history_command_group)
