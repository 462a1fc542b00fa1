"""The deep run, which tries each mutant against each check in its own process, and its verdict."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

from attrs import asdict, define, evolve, field

from pinfold.verify.mutants.declaration import Mutant
from tests.mutants.baseline import Survey
from tests.mutants.checks import Check
from tests.mutants.forked import Done, Job, Say
from tests.mutants.kills import SHARED, Death, pair_of
from tests.mutants.reach import replaced_by
from tests.mutants.without_invariants import blind

SECOND_LOOK = 12
"""The most inputs to try after a kill by a shared oracle, in search of the check's own oracle."""
AGAIN = 4.0
"""A cell may run for this multiple of its known killer's time, if that exceeds the usual limit."""


@define
class Cell:
    """The result of running one mutant against one check.

    `of` counts the inputs that can reach the mutated code, and `tried` those that ran. `ended` says
    why the run stopped early, or is "" if it did not.
    """

    mutant: str
    check: str
    deaths: list[Death] = field(factory=list)
    tried: int = 0
    of: int = 0
    ended: str = ""
    seconds: float = 0.0

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, told: dict[str, Any]) -> Cell:
        return cls(**{**told, "deaths": [Death(**death) for death in told["deaths"]]})

    @property
    def word(self) -> str:
        """The cell's text in the matrix.

        It is the CPU seconds until the first kill, `-` if no input reaches the mutated code, `~` if
        the mutant survived until a limit, or `alive` if it survived all inputs.
        """
        if self.deaths:
            return f"{self.deaths[0].seconds:.1f}"
        if not self.of:
            return "-"
        return "~" if self.ended else "alive"


def points_of(
    mutant: Mutant, check: Check, found: Survey, names: set[str], known: list[Death]
) -> list[str]:
    """Return the inputs that call any of the replaced functions in `names`.

    Known killers and the inputs that target the mutant come first, then the rest, fastest first.
    """
    listed = check.of(mutant)
    surveyed = found.points.get(check.name, {})
    if not check.traced or not surveyed:
        mine = [death.point for death in known if death.point in listed]
        return list(dict.fromkeys([*mine, *listed]))
    first = [
        point
        for point in (*(death.point for death in known), *check.first(mutant))
        if point in surveyed
    ]
    numbers = found.numbers(names)
    rest = [
        point
        for point in listed
        if point in surveyed and (not names or surveyed[point].runs & numbers)
    ]
    return list(dict.fromkeys([*first, *sorted(rest, key=lambda point: surveyed[point].seconds)]))


def jobs(
    mutants: list[Mutant],
    checks: list[Check],
    found: Survey,
    have: Callable[[str, str], bool],
    limit_s: float,
    blank: Callable[[Cell], None],
    killers: dict[str, list[Death]],
) -> Iterator[Job]:
    """Yield a job for each missing cell. Pass cells without any input to `record_empty` instead.

    A cell with a known killer gets enough time to repeat that kill.
    """
    for mutant in mutants:
        missing = [check for check in checks if not have(mutant.name, check.name)]
        # Checks with inputs that target this mutant run first.
        missing.sort(key=lambda check: not list(check.first(mutant)))
        names = replaced_by(mutant) if missing else set()
        for check in missing:
            if have(mutant.name, check.name):
                continue
            known = [death for death in killers.get(mutant.name, []) if death.check == check.name]
            points = points_of(mutant, check, found, names, known)
            if points:
                cpu_s = max([check.seconds or limit_s, *(death.seconds * AGAIN for death in known)])
                yield Job(
                    (mutant.name, check.name, len(points)),
                    work(mutant, check, points, cpu_s),
                    cpu_s * 1.5 + 10,
                )
            else:
                blank(Cell(mutant.name, check.name))


def work(mutant: Mutant, check: Check, points: list[str], cpu_s: float) -> Callable[[Say], None]:
    """Return a child's task: try inputs until the check's own oracle kills the mutant or time runs
    out.

    The mutant is injected again for each input, so that state that it kept from an earlier input
    cannot cause a kill.
    """

    def planted(point: str) -> Death | None:
        with mutant.inject():
            return check.run(point, mutant)

    def run(say: Say) -> None:
        begun = time.process_time()
        more = len(points)
        for at, point in enumerate(points, 1):
            death = planted(point)
            spent = time.process_time() - begun
            say({"tried": at})
            if death is not None:
                say(evolve(death, seconds=round(spent, 3)).as_dict())
                if death.oracle not in SHARED:
                    return
                with blind():
                    seen = planted(point)
                if seen is not None and seen.oracle not in SHARED:
                    say(
                        evolve(
                            seen, seconds=round(time.process_time() - begun, 3), blind=True
                        ).as_dict()
                    )
                    return
                more = min(more, SECOND_LOOK)
            more -= 1
            if more <= 0:
                return
            if spent > cpu_s:
                say({"ended": f"{cpu_s:.0f} s"})
                return

    return run


def cell_of(done: Done) -> Cell:
    """Build a cell from the messages of the child that ran it."""
    mutant, check, of = done.key
    cell = Cell(mutant, check, of=of, ended=done.ended, seconds=round(done.cpu_s, 3))
    for said in done.said:
        if "tried" in said:
            cell.tried = said["tried"]
        elif "ended" in said:
            cell.ended = said["ended"]
        elif "error" in said:
            cell.ended = said["error"]
        else:
            cell.deaths.append(Death(**said))
    return cell


@define
class Verdict:
    """The outcome of a deep run. The run passes only if all four lists are empty."""

    alive: list[str] = field(factory=list)
    """Mutants that no check killed."""
    lonely: list[str] = field(factory=list)
    """Mutants that were killed, but not by two independent checks."""
    idle: list[str] = field(factory=list)
    """Checks that killed no mutant."""
    null: list[str] = field(factory=list)
    """Failures on the unmodified code."""
    pairs: dict[str, tuple[Death, Death]] = field(factory=dict)

    @property
    def well(self) -> bool:
        return not (self.alive or self.lonely or self.idle or self.null)


def judge(mutants: list[Mutant], checks: list[str], cells: list[Cell], null: list[str]) -> Verdict:
    verdict = Verdict(null=null)
    deaths: dict[str, list[Death]] = {}
    for cell in cells:
        deaths.setdefault(cell.mutant, []).extend(cell.deaths)
    for mutant in mutants:
        mine = deaths.get(mutant.name, [])
        pair = pair_of(mine)
        if pair is not None:
            verdict.pairs[mutant.name] = pair
        elif mine:
            verdict.lonely.append(mutant.name)
        else:
            verdict.alive.append(mutant.name)
    killing = {cell.check for cell in cells if cell.deaths}
    verdict.idle = [check for check in checks if check not in killing]
    return verdict
