"""The simulator's entry points: plan runs, execute them and report their results.

    outcome = simulate(7, steps=400, profile="storm")  # the same on every run and host
    outcome.verdict, outcome.digest, outcome.faults, outcome.reproduce

The seed determines the workload and the profile the fault rates. Invariants are checked after every
event. Once faults stop, the cluster must reach quiescence and the client history must be consistent
(specs/simulator.md).
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from itertools import islice
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any, Final

from attrs import asdict, define, evolve, field

from pinfold.core.errors import InvariantViolation, PinfoldError
from pinfold.verify.coverage import Coverage, watched
from pinfold.verify.mutants import planted
from pinfold.verify.simulator.actions import arguments
from pinfold.verify.simulator.config import Chance, shape_of
from pinfold.verify.simulator.custom import registered
from pinfold.verify.simulator.fault_actions import ACTIONS
from pinfold.verify.simulator.model import Run
from pinfold.verify.simulator.run import (
    EXTRA_MAX,
    PROFILES,
    Dice,
    Failure,
    Profile,
    Step,
    drive,
    first_steps,
    missing,
    scenario,
    shrink,
    wheel_for,
    wheel_towards,
)
from pinfold.verify.simulator.scenarios import FAULTS_FILE, describe
from pinfold.verify.simulator.scenarios import replay as replay
from pinfold.verify.simulator.trace import first_difference
from pinfold.verify.workers import workers

STEPS: Final = 400
LAST: Final = 40
SHRINK_SECONDS: Final = 60.0
CODES: Final = {"fine": 0, "hollow": 3, "unsure": 3, "broken": 1, "stuck": 13, "violated": 12}
"""The exit code of each verdict, from the best verdict to the worst.

- `hollow`: a fault that the profile requires never occurred.
- `unsure`: the history checker reached its search limit.
- `broken`: an exception other than an invariant violation was raised.
- `stuck`: the cluster did not reach quiescence (LIVE-1).
"""


class BadRun(PinfoldError):
    """The simulation's arguments are invalid. Nothing was run."""

    exit_code = 2


@define
class Outcome:
    """The result of one simulated run.

    `events` counts state machine steps, and `actions` counts client actions and faults. `what`
    describes the failure. `missing` lists the required faults that never occurred.
    """

    seed: int
    profile: str
    mutant: str
    verdict: str
    code: int
    invariant: str
    what: str
    digest: str
    actions: int
    events: int
    virtual_ms: int
    faults: dict[str, int]
    missing: list[str]
    answers: dict[str, int]
    rows_taken: list[str]
    checks_refused: list[str]
    history: str
    history_ops: int
    story: list[str]
    """The last trace lines before a failure. Empty if the run did not fail."""
    reproduce: str
    steps: list[str] = field(factory=list)
    """The actions of a shrunk failing run, in readable form."""

    @property
    def wrong(self) -> bool:
        """Whether the run failed, with the verdict `violated`, `stuck` or `broken`."""
        return self.verdict in ("violated", "stuck", "broken")


@define
class Plan:
    """The parameters of one simulated run.

    `actions`, if given, replaces the actions that the seed generates. `seconds`, if not 0, limits
    the run by virtual time instead of by `steps`.
    """

    seed: int
    profile: Profile
    steps: int = STEPS
    seconds: float = 0.0
    mutant: str = ""
    actions: Sequence[Step] | None = None
    trace: Path | None = None
    history: Path | None = None
    last: int = LAST
    faults: Path | None = None
    scenario: Path | None = None
    shrink_seconds: float = SHRINK_SECONDS

    def words(self, steps: Sequence[Step] | None = None) -> list[str]:
        """Return the `pinfold` arguments for this run, with `steps` as its actions if given."""
        words = ["simulate", "--seed", str(self.seed), "--profile", self.profile.name]
        given = self.actions if steps is None else steps
        if given is not None:
            words += ["--actions", json.dumps(given, separators=(",", ":"))]
        elif self.seconds:
            words += ["--seconds", f"{self.seconds:g}"]
        else:
            words += ["--steps", str(self.steps)]
        words += ["--faults", str(self.faults)] if self.faults else []
        return words + (["--mutant", self.mutant] if self.mutant else [])

    def command(self, steps: Sequence[Step] | None = None) -> str:
        """Return the shell command for this run, with `steps` as its actions if given."""
        return shlex.join(["pinfold", *self.words(steps)])

    def choose(self, run: Run) -> Iterator[Step]:
        """Yield the run's actions, then extra ones until every required fault has occurred."""
        if self.actions is not None:
            yield from self.actions
            return
        dice = Dice(Chance(self.seed), wheel_for(self.seed, self.profile))
        done = 0
        for step in first_steps():
            done += 1
            yield step
        while run.world.now < self.seconds * 1_000 if self.seconds else done < self.steps:
            done += 1
            yield dice.step()
        wanted: list[str] = []
        for _ in range(EXTRA_MAX):
            if not (names := missing(run, self.profile)):
                return
            if names != wanted:
                wanted, dice.wheel = names, wheel_towards(names)
            yield dice.step()

    def play(self, choose: Callable[[Run], Iterator[Step]] | None = None) -> Run | Failure:
        shape = evolve(shape_of(self.seed), **self.profile.shape)
        return drive(
            self.seed, shape, choose or self.choose, None if self.trace is not None else self.last
        )


def plan(
    seed: int, *, profile: str = "storm", actions: Sequence[Any] | None = None, **more: Any
) -> Plan:
    """Validate the arguments and build a plan.

    Raises `BadRun` for an unknown profile or an invalid action.
    """
    if profile not in PROFILES:
        raise BadRun(f"unknown profile {profile!r}: choose one of {', '.join(PROFILES)}")
    with registered(more.get("faults")):
        steps = None if actions is None else [_step(each) for each in actions]
    return Plan(seed, PROFILES[profile], actions=steps, **more)


def _step(given: Any) -> Step:
    match given:
        case [str(name), [*numbers]] if name in ACTIONS:
            pools = arguments(ACTIONS[name])
            if [type(each) for each in numbers] != [int] * len(pools) or any(
                map(_is_outside, numbers, pools.values())
            ):
                ranges = ", ".join(
                    f"{each} {pool.start} to {pool.stop - 1}" for each, pool in pools.items()
                )
                raise BadRun(
                    f"{name} takes {len(pools)} numbers ({ranges}), not {json.dumps(numbers)}"
                )
            return name, tuple(numbers)
    raise BadRun(
        f"an action must be [name, [numbers]] with a name among {', '.join(ACTIONS)}; got "
        f"{json.dumps(given)}"
    )


def _is_outside(number: int, pool: range) -> bool:
    return number not in pool


def simulate(
    seed: int, *, steps: int = STEPS, profile: str = "storm", mutant: str = "", seconds: float = 0.0
) -> Outcome:
    """Run one simulation and return its result.

    The run takes `steps` actions (or `seconds` of virtual time), continues until each fault of the
    profile has occurred, and then waits for quiescence. `mutant` names a defect from
    `pinfold.verify.mutants` to inject. Raises `KeyError` for an unknown mutant and `BadRun` for an
    unknown profile.
    """
    return run_plan(plan(seed, profile=profile, steps=steps, seconds=seconds, mutant=mutant))


def run_plan(wanted: Plan, *, shorten: bool = False) -> Outcome:
    """Execute a plan, check the run and write the requested files.

    With `shorten`, search for a shorter list of actions that fails in the same way.
    """
    with registered(wanted.faults) as faults:
        return _run(
            evolve(
                wanted, profile=evolve(wanted.profile, faults={**wanted.profile.faults, **faults})
            ),
            shorten,
        )


def _run(wanted: Plan, shorten: bool) -> Outcome:
    with planted(wanted.mutant) if wanted.mutant else nullcontext(), watched() as coverage:
        outcome = wanted.play()
        if shorten and isinstance(outcome, Failure):
            outcome = shrink(
                outcome, lambda steps: wanted.play(lambda run: iter(steps)), wanted.shrink_seconds
            )
    run = outcome.run if isinstance(outcome, Failure) else outcome
    history = run.world.recorder.history(complete=True)
    if wanted.trace is not None:
        _write(wanted.trace, run.world.trace.lines)
    if wanted.history is not None:
        _write(wanted.history, history.lines())
    if isinstance(outcome, Failure):
        if wanted.scenario is not None:
            notes = [f"Found by `{wanted.command()}`", f"{outcome.kind}: {outcome.error}"]
            notes += (
                [FAULTS_FILE + os.path.relpath(wanted.faults, wanted.scenario.parent)]
                if wanted.faults
                else []
            )
            _write(
                wanted.scenario,
                scenario(wanted.seed, wanted.profile.name, outcome.steps, notes).splitlines(),
            )
        return _told(
            wanted, run, coverage, _failed(outcome.error), outcome.steps if shorten else None
        )
    return _told(wanted, run, coverage, _ended(wanted, run), None)


def run_all(
    plans: Iterable[Plan],
    *,
    jobs: int = 1,
    how: Callable[[Plan], Outcome] = run_plan,
    tell: Callable[[Outcome], None] | None = None,
    seconds: float = inf,
    stop_at_first: bool = False,
) -> list[Outcome]:
    """Run plans in order, `jobs` at a time in separate processes.

    `run_one` executes a plan, and `on_result` receives each result. No run starts after `seconds`,
    or with `stop_at_first` after a failure.
    """
    outcomes, waiting, deadline = list[Outcome](), iter(plans), monotonic() + seconds
    with workers(jobs) if jobs > 1 else nullcontext() as pool:
        while (not outcomes or monotonic() < deadline) and (batch := list(islice(waiting, jobs))):
            for outcome in map(how, batch) if pool is None else pool.map(how, batch):
                outcomes.append(outcome)
                if tell is not None:
                    tell(outcome)
                if stop_at_first and outcome.wrong:
                    return outcomes
    return outcomes


def _write(path: Path, lines: Any) -> None:
    try:
        path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    except OSError as error:
        raise BadRun(f"cannot write {path}: {error}") from None


def _failed(error: Exception) -> tuple[str, str, str]:
    """Return the verdict, the violated invariant and the description of a failed run."""
    if isinstance(error, InvariantViolation):
        return "stuck" if error.invariant == "LIVE-1" else "violated", error.invariant, str(error)
    return "broken", "", "".join(traceback.format_exception(error)).rstrip()


def _ended(wanted: Plan, run: Run) -> tuple[str, str, str]:
    """Return the verdict, the invariant (always "") and the description of a completed run."""
    absent = (
        [name for name in wanted.profile.promises if name not in run.faults]
        if wanted.actions is None
        else []
    )
    if absent:
        return "hollow", "", f"never happened: {', '.join(absent)}"
    assert run.verdict is not None
    return ("unsure", "", run.verdict.bounds) if run.verdict.word == "unknown" else ("fine", "", "")


def _told(
    wanted: Plan,
    run: Run,
    coverage: Coverage,
    said: tuple[str, str, str],
    shorter: Sequence[Step] | None,
) -> Outcome:
    world = run.world
    verdict, invariant, what = said
    judged = run.verdict is not None
    return Outcome(
        seed=wanted.seed,
        profile=wanted.profile.name,
        mutant=wanted.mutant,
        verdict=verdict,
        code=CODES[verdict],
        invariant=invariant,
        what=what,
        digest=world.trace.digest(),
        actions=world.trace.count - world.steps,
        events=world.steps,
        virtual_ms=world.now,
        faults=run.faults,
        missing=[name for name in wanted.profile.promises if name not in run.faults],
        answers=dict(sorted(run.answers.items())),
        rows_taken=sorted(coverage.taken),
        checks_refused=sorted(coverage.refused),
        history=run.verdict.word if run.verdict is not None else "not judged",
        history_ops=len(world.recorder.history().ops),
        story=list(world.trace.story)[-wanted.last :]
        if verdict in ("violated", "stuck", "broken") and not judged
        else [],
        reproduce=wanted.command(shorter),
        steps=[describe(step, world.shape) for step in shorter or ()],
    )


def line(outcome: Outcome) -> str:
    """Format a run's verdict and size as one line."""
    told = outcome
    mutant = f" with {told.mutant}" if told.mutant else ""
    return (
        f"seed {told.seed} {told.profile}{mutant}: "
        f"{told.verdict}{f' ({told.invariant})' if told.invariant else ''}, {told.actions} "
        f"actions, {told.events:,} events in {told.virtual_ms / 1_000:.1f} s of virtual time, "
        f"{sum(told.faults.values()):,} faults of {len(told.faults)} kinds, history "
        f"{told.history} ({told.history_ops} operations), digest {told.digest}"
    )


def story_of(outcome: Outcome) -> list[str]:
    """Return a run's last events, its problem and the command that reproduces it.

    The list is empty for the verdict `fine`.
    """
    if outcome.verdict == "fine":
        return []
    steps = [f"{number:3}. {step}" for number, step in enumerate(outcome.steps, 1)]
    return [*(steps or outcome.story), outcome.what, f"REPRODUCE: {outcome.reproduce}"]


def worst(outcomes: Sequence[Outcome]) -> int:
    """Return the exit code of the worst verdict among the runs."""
    order = list(CODES)
    return CODES[max((outcome.verdict for outcome in outcomes), key=order.index, default="fine")]


@define
class Sum:
    """Totals over several runs."""

    runs: int = 0
    actions: int = 0
    events: int = 0
    virtual_ms: int = 0
    history_ops: int = 0
    faults: dict[str, int] = field(factory=dict)
    answers: dict[str, int] = field(factory=dict)
    rows_never_taken: list[str] = field(factory=list)
    checks_never_refused: list[str] = field(factory=list)


def sum_of(outcomes: Sequence[Outcome]) -> Sum:
    """Add up the counts of several runs and merge their coverage."""
    total, coverage = Sum(), Coverage()
    for outcome in outcomes:
        total.runs += 1
        total.actions += outcome.actions
        total.events += outcome.events
        total.virtual_ms += outcome.virtual_ms
        total.history_ops += outcome.history_ops
        for mine, its in ((total.faults, outcome.faults), (total.answers, outcome.answers)):
            for name, count in its.items():
                mine[name] = mine.get(name, 0) + count
        coverage.join(Coverage(set(outcome.rows_taken), set(outcome.checks_refused)))
    total.rows_never_taken = coverage.rows_never_taken()
    total.checks_never_refused = coverage.checks_never_refused()
    return total


def document(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Return the results and their totals as a JSON-compatible dictionary."""
    return {
        "runs": [asdict(outcome) for outcome in outcomes],
        "sum": asdict(sum_of(outcomes)),
        "code": worst(outcomes),
    }


def summary(outcomes: Sequence[Outcome]) -> list[str]:
    """Format the totals of several runs as lines of text."""
    total = sum_of(outcomes)
    faults = ", ".join(f"{name} {count:,}" for name, count in sorted(total.faults.items()))
    rows, checks = len(total.rows_never_taken), len(total.checks_never_refused)
    return [
        (
            f"{total.runs} runs, {total.actions:,} actions, {total.events:,} events, "
            f"{total.virtual_ms // 1_000:,} s of virtual time"
        ),
        f"faults: {faults or 'none'}",
        (
            f"{len(total.answers)} response kinds; {rows} transitions never taken, {checks} "
            "checks that never refused (see --json)"
        ),
    ]


HASH_SEEDS: Final = ("1", "4242")
SECONDS_MAX: Final = 600
PINFOLD: Final = (sys.executable, "-m", "pinfold")


def run_twice(wanted: Plan, pinfold: Sequence[str] = PINFOLD) -> Outcome:
    """Check determinism by running a plan in two processes with different hash seeds.

    Return the common result, or a DET-1 violation that names the first differing event. `pinfold`
    is the command to run. Raises `BadRun` if the output of a process cannot be parsed.
    """
    with TemporaryDirectory(prefix="pinfold-") as folder:
        traces = [Path(folder) / hash_seed for hash_seed in HASH_SEEDS]
        first, second = [
            _outcome(wanted, [*pinfold, *_arguments(wanted, trace)], hash_seed)
            for trace, hash_seed in zip(traces, HASH_SEEDS, strict=True)
        ]
        if wanted.trace is not None:
            wanted.trace.write_bytes(traces[0].read_bytes())
        if first.digest == second.digest and first.code == second.code:
            return first
        lines = [trace.read_text(encoding="utf-8").splitlines() for trace in traces]
    at, one, other = first_difference(*lines) or (
        0,
        f"verdict {first.verdict}",
        f"verdict {second.verdict}",
    )
    what = (
        f"two runs of seed {wanted.seed} differ from line {at} of their traces on:\n{one}\n{other}"
    )
    return evolve(
        first,
        verdict="violated",
        code=12,
        invariant="DET-1",
        what=what,
        story=[],
        reproduce=f"{first.reproduce} --twice",
    )


def _arguments(wanted: Plan, trace: Path) -> list[str]:
    """Return the `pinfold` arguments for a subprocess that writes its trace to `trace`."""
    more = [] if wanted.history is None else ["--history", str(wanted.history)]
    return [*wanted.words(), "--json", "--last", str(wanted.last), "--trace", str(trace), *more]


def _outcome(wanted: Plan, command: Sequence[str], hash_seed: str) -> Outcome:
    ended = subprocess.run(
        command,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=False,
        timeout=SECONDS_MAX,
    )
    try:
        return Outcome(**json.loads(ended.stdout)["runs"][0])
    except ValueError:
        last = (ended.stderr.strip().splitlines() or ["nothing"])[-1]
        raise BadRun(
            f"seed {wanted.seed} under PYTHONHASHSEED={hash_seed} exited with code "
            f"{ended.returncode}: {last}"
        ) from None
