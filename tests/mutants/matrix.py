"""The full mutation run (`--deep`), which tries every mutant against every check.

Each pair of mutant and check runs in its own process, and is one entry of the kill matrix.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

from attrs import asdict, define, evolve, field

from pinfold.verify.mutants.declaration import Mutant
from tests.mutants.baseline import Baseline
from tests.mutants.checks import Check
from tests.mutants.forked import Job, JobResult, SendMessage
from tests.mutants.kills import SHARED_ORACLES, Kill, find_fastest_independent_kill_pair
from tests.mutants.reach import find_replaced_functions
from tests.mutants.without_invariants import disable_invariants

EXTRA_POINTS_MAX = 12
"""The most further inputs to try after a crash or a built-in invariant has killed a mutant.

The goal is a kill by the check's own assertions.
"""
TIME_MARGIN = 4.0
"""The multiple of a recorded kill's time that a check may spend on repeating that kill.

It applies only if the result exceeds the usual time limit.
"""


@define
class MatrixEntry:
    """The result of running one mutant against one check.

    `of` counts the inputs that can reach the mutated code, and `tried` those that ran. `ended` says
    why the run stopped early, or is "" if it did not.
    """

    mutant: str
    check: str
    deaths: list[Kill] = field(factory=list)
    tried: int = 0
    of: int = 0
    ended: str = ""
    seconds: float = 0.0

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, data: dict[str, Any]) -> MatrixEntry:
        return cls(**{**data, "deaths": [Kill(**kill) for kill in data["deaths"]]})

    @property
    def label(self) -> str:
        """This result's text in the kill matrix.

        It is the CPU seconds until the first kill, `-` if no input reaches the mutated code, `~` if
        the mutant survived until a limit, or `alive` if it survived all inputs.
        """
        if self.deaths:
            return f"{self.deaths[0].seconds:.1f}"
        if not self.of:
            return "-"
        return "~" if self.ended else "alive"


def select_inputs_for_mutant(
    mutant: Mutant, check: Check, baseline: Baseline, names: set[str], known_kills: list[Kill]
) -> list[str]:
    """Return the check's inputs that call any of the mutated functions in `names`.

    Inputs that have killed the mutant before or that target it come first. The rest follow, fastest
    first.
    """
    listed = check.list_inputs_for_mutant(mutant)
    profiles = baseline.points.get(check.name, {})
    if not check.traced or not profiles:
        killer_points = [kill.point for kill in known_kills if kill.point in listed]
        return list(dict.fromkeys([*killer_points, *listed]))
    first = [
        point
        for point in (*(kill.point for kill in known_kills), *check.preferred_points(mutant))
        if point in profiles
    ]
    function_ids = baseline.lookup_function_ids(names)
    reaching = [
        point
        for point in listed
        if point in profiles and (not names or profiles[point].called_ids & function_ids)
    ]
    return list(
        dict.fromkeys([*first, *sorted(reaching, key=lambda point: profiles[point].seconds)])
    )


def make_matrix_jobs(
    mutants: list[Mutant],
    checks: list[Check],
    baseline: Baseline,
    is_done: Callable[[str, str], bool],
    limit_s: float,
    record_empty: Callable[[MatrixEntry], None],
    killers: dict[str, list[Kill]],
) -> Iterator[Job]:
    """Yield a job for each pair of mutant and check that has no result yet.

    If no input of the check reaches the mutant, pass an empty result to `record_empty` instead. If
    the check has killed the mutant before, the job gets enough time to repeat that kill.
    """
    for mutant in mutants:
        missing = [check for check in checks if not is_done(mutant.name, check.name)]
        # Checks with inputs that target this mutant run first.
        missing.sort(key=lambda check: not list(check.preferred_points(mutant)))
        names = find_replaced_functions(mutant) if missing else set()
        for check in missing:
            if is_done(mutant.name, check.name):
                continue
            known_kills = [
                kill for kill in killers.get(mutant.name, []) if kill.check == check.name
            ]
            points = select_inputs_for_mutant(mutant, check, baseline, names, known_kills)
            if points:
                cpu_s = max(
                    [
                        check.seconds or limit_s,
                        *(kill.seconds * TIME_MARGIN for kill in known_kills),
                    ]
                )
                yield Job(
                    (mutant.name, check.name, len(points)),
                    make_matrix_entry_task(mutant, check, points, cpu_s),
                    cpu_s * 1.5 + 10,
                )
            else:
                record_empty(MatrixEntry(mutant.name, check.name))


def make_matrix_entry_task(
    mutant: Mutant, check: Check, check_inputs: list[str], cpu_s: float
) -> Callable[[SendMessage], None]:
    """Return the function that a child process runs to try one check against one mutant.

    It tries inputs until the check's own assertions kill the mutant or time runs out. The mutant is
    injected afresh for each input, so that state left by an earlier input cannot cause a kill.
    """

    def run_with_mutant(check_input: str) -> Kill | None:
        with mutant.inject():
            return check.run(check_input, mutant)

    def try_inputs(send: SendMessage) -> None:
        started = time.process_time()
        remaining = len(check_inputs)
        for tried, check_input in enumerate(check_inputs, 1):
            kill = run_with_mutant(check_input)
            spent = time.process_time() - started
            send({"tried": tried})
            if kill is not None:
                send(evolve(kill, seconds=round(spent, 3)).as_dict())
                if kill.oracle not in SHARED_ORACLES:
                    return
                with disable_invariants():
                    own_kill = run_with_mutant(check_input)
                if own_kill is not None and own_kill.oracle not in SHARED_ORACLES:
                    send(
                        evolve(
                            own_kill, seconds=round(time.process_time() - started, 3), blind=True
                        ).as_dict()
                    )
                    return
                remaining = min(remaining, EXTRA_POINTS_MAX)
            remaining -= 1
            if remaining <= 0:
                return
            if spent > cpu_s:
                send({"ended": f"{cpu_s:.0f} s"})
                return

    return try_inputs


def build_matrix_entry(result: JobResult) -> MatrixEntry:
    """Build the result for one mutant and check from the messages of the child process."""
    mutant, check, point_count = result.key
    cell = MatrixEntry(
        mutant, check, of=point_count, ended=result.end_reason, seconds=round(result.cpu_s, 3)
    )
    for message in result.messages:
        if "tried" in message:
            cell.tried = message["tried"]
        elif "ended" in message:
            cell.ended = message["ended"]
        elif "error" in message:
            cell.ended = message["error"]
        else:
            cell.deaths.append(Kill(**message))
    return cell


@define
class Verdict:
    """The outcome of a `--deep` run. The run passes only if all four lists are empty."""

    survivors: list[str] = field(factory=list)
    """Mutants that no check killed."""
    without_pair: list[str] = field(factory=list)
    """Mutants that were killed, but not by two independent checks."""
    idle_checks: list[str] = field(factory=list)
    """Checks that killed no mutant."""
    baseline_failures: list[str] = field(factory=list)
    """Failures on the unmodified code."""
    pairs: dict[str, tuple[Kill, Kill]] = field(factory=dict)

    @property
    def passed(self) -> bool:
        return not (
            self.survivors or self.without_pair or self.idle_checks or self.baseline_failures
        )


def compute_verdict(
    mutants: list[Mutant],
    checks: list[str],
    matrix_entries: list[MatrixEntry],
    baseline_failures: list[str],
) -> Verdict:
    verdict = Verdict(baseline_failures=baseline_failures)
    kills: dict[str, list[Kill]] = {}
    for cell in matrix_entries:
        kills.setdefault(cell.mutant, []).extend(cell.deaths)
    for mutant in mutants:
        mutant_kills = kills.get(mutant.name, [])
        pair = find_fastest_independent_kill_pair(mutant_kills)
        if pair is not None:
            verdict.pairs[mutant.name] = pair
        elif mutant_kills:
            verdict.without_pair.append(mutant.name)
        else:
            verdict.survivors.append(mutant.name)
    killing_checks = {cell.check for cell in matrix_entries if cell.deaths}
    verdict.idle_checks = [check for check in checks if check not in killing_checks]
    return verdict
