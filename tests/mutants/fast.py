"""The fast run, which tries each mutant only on the inputs of its two fastest known killers.

Each of those inputs also runs on the unmodified code, where it must pass.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from attrs import define, evolve, field

from pinfold.verify.mutants.declaration import Mutant
from tests.mutants import report
from tests.mutants.checks import Check
from tests.mutants.forked import Job, Say, run_all
from tests.mutants.kills import ROOT, Death, independent
from tests.mutants.matrix import Cell, Verdict
from tests.mutants.record import NOTHING
from tests.mutants.without_invariants import blind

KNOWN = ROOT / "tests" / "mutants" / "killers.json"
CPU_S = 120.0
TIMES = 10.0
"""A job may use `CPU_S` CPU seconds, or this multiple of its recorded time if that is longer.

The margin allows for slower hosts.
"""
CHUNK = 16

Killers = dict[str, list[Death]]


def known() -> Killers:
    """Return each mutant's two fastest killers, as saved by the last complete deep run."""
    told = json.loads(KNOWN.read_text())
    return {name: [Death(**death) for death in deaths] for name, deaths in told.items()}


def write(verdict: Verdict, names: Iterable[str]) -> None:
    """Save the verdict's killers. Keep earlier ones only for the mutants in `names`."""
    pairs = {**known(), **{name: list(pair) for name, pair in verdict.pairs.items()}}
    told = {
        name: [death.as_dict() for death in pairs[name]] for name in sorted(set(names) & set(pairs))
    }
    lines = [f"{json.dumps(name)}: {json.dumps(deaths)}" for name, deaths in told.items()]
    KNOWN.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def files(chosen: list[Mutant]) -> list[str]:
    """Return the test files that contain the known killers of the chosen mutants."""
    points = [death.point for mutant in chosen for death in known().get(mutant.name, [])]
    return sorted({point.partition("::")[0] for point in points if "::" in point}) or [
        "tests/core/directory/test_table.py"
    ]


@define
class Tried:
    """The result of a fast run: one line per problem, and each mutant's kills."""

    wrong: list[str] = field(factory=list)
    died: Killers = field(factory=dict)

    def table(self) -> report.Table:
        """Return the kills as cells of the matrix."""
        return {
            (name, death.check): Cell(name, death.check, [death], 1, 1, "", death.seconds)
            for name, deaths in self.died.items()
            for death in deaths
        }


def run(
    chosen: list[Mutant],
    checks: dict[str, Check],
    parallel: int,
    as_json: bool,
    tell: Callable[[str], None],
    commit: str = "",
) -> int:
    """Run the known killers, print the result, and return the exit code.

    If `commit` is not empty, also write `specs/mutants.md` and name that commit in it.
    """
    begun = time.monotonic()
    tried = attempt(chosen, checks, known(), parallel, tell)
    seconds = round(time.monotonic() - begun, 1)
    line = (
        f"{len(chosen)} mutants, each against its two fastest killers: "
        f"{len(tried.wrong)} problems, {seconds} s"
    )
    table = tried.table()
    if commit:
        report.write(report.pairs_page(chosen, table, line, commit))
    if as_json:
        cells = [cell.as_dict() for cell in table.values()]
        told = {
            "ok": not tried.wrong,
            "mutants": len(chosen),
            "seconds": seconds,
            "wrong": tried.wrong,
            "cells": cells,
        }
        print(json.dumps(told, indent=1))
    else:
        print("\n".join([*report.matrix(chosen, checks.values(), table), *tried.wrong, line]))
    return 1 if tried.wrong else 0


def attempt(
    chosen: list[Mutant],
    checks: dict[str, Check],
    killers: Killers,
    parallel: int,
    tell: Callable[[str], None],
) -> Tried:
    """Run each mutant against its known killers, and those killers on the unmodified code."""
    tried = Tried()
    wrong, died = tried.wrong, tried.died
    used = {death.check for mutant in chosen for death in killers.get(mutant.name, [])}
    absent = sorted(
        name for name in used & set(checks) if not checks[name].points and checks[name].only is None
    )
    for name in sorted((used & set(checks)) - set(absent)):
        checks[name].warm()
    alone = {
        name for name, deaths in killers.items() if any(death.check in absent for death in deaths)
    }
    killers = {
        name: [death for death in deaths if death.check not in absent]
        for name, deaths in killers.items()
    }
    if absent:
        names = sorted(alone & {mutant.name for mutant in chosen})
        tell(
            f"{', '.join(absent)}: unavailable, so these mutants have at most one killer: "
            f"{', '.join(names)}"
        )
    jobs = [*_with_faults(chosen, checks, killers, wrong), *_without(chosen, checks, killers)]
    for at, done in enumerate(run_all(iter(jobs), parallel), 1):
        name = done.key
        for said in done.said:
            if "error" in said:
                wrong.append(f"{name}: {said['error']}")
            elif name == NOTHING.name:
                wrong.append(
                    f"{said['check']} fails on the unmodified code: {said['point']}: {said['said']}"
                )
            else:
                died.setdefault(name, []).append(Death(**said))
        if done.ended:
            wrong.append(f"{name}: {done.ended}")
        if at % 50 == 0:
            tell(f"{at} of {len(jobs)}")
    for mutant in chosen:
        mine = died.get(mutant.name, [])
        enough = (
            mine
            if mutant.name in alone
            else [one for one in mine if any(independent(one, other) for other in mine)]
        )
        if killers.get(mutant.name) and not enough:
            killing = {(one.check, one.point) for one in mine}
            lives = [
                death for death in killers[mutant.name] if (death.check, death.point) not in killing
            ]
            where = (
                "; ".join(f"{death.check} {death.point}" for death in lives)
                or "the same oracle twice"
            )
            wrong.append(f"{mutant.name} is not killed by two independent checks: {where}")
    return tried


def _with_faults(
    chosen: list[Mutant], checks: dict[str, Check], killers: Killers, wrong: list[str]
) -> Iterator[Job]:
    for mutant in chosen:
        if mutant.name not in killers:
            wrong.append(f"{mutant.name} has no two known killers: run with --deep --write")
        for death in killers.get(mutant.name, []):
            if death.check not in checks:
                wrong.append(f"{mutant.name}: there is no check {death.check}")
            else:
                yield Job(
                    mutant.name,
                    _kill(mutant, checks[death.check], death),
                    max(CPU_S, TIMES * death.seconds),
                )


def _kill(mutant: Mutant, check: Check, known: Death) -> Callable[[Say], None]:
    def work(say: Say) -> None:
        begun = time.process_time()
        with mutant.inject(), blind(known.blind):
            death = check.run(known.point, mutant)
            if death is not None:
                say(evolve(death, seconds=round(time.process_time() - begun, 3)).as_dict())

    return work


def _without(chosen: list[Mutant], checks: dict[str, Check], killers: Killers) -> Iterator[Job]:
    """Yield jobs that run the killers' inputs on the unmodified code, in batches per check."""
    points: dict[str, dict[str, Any]] = {}
    for mutant in chosen:
        for death in killers.get(mutant.name, []):
            if death.check in checks:
                points.setdefault(death.check, {})[death.point] = mutant
    for name, found in points.items():
        listed = list(found.items())
        for at in range(0, len(listed), CHUNK):
            yield Job(NOTHING.name, _pass(checks[name], listed[at : at + CHUNK]), CPU_S * CHUNK)


def _pass(check: Check, points: list[tuple[str, Mutant]]) -> Callable[[Say], None]:
    def work(say: Say) -> None:
        for point, mutant in points:
            death = check.run(point, mutant)
            if death is not None:
                say(death.as_dict())

    return work
