"""Guards, taken out one at a time: a part of `make mutants`, or
`python -m tests.mutation.guards [NAME ...]`.

`guards.toml` has each as an edit of source text, with the test that must notice it. That test is
run alone, in a process that imports the package with the edit in it. Exit code: 0 each is noticed,
1 one is not, 2 an edit or a name is out of date.
"""

from __future__ import annotations

import sys
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path

import hypothesis  # noqa: F401  half of what each child would import
from attrs import frozen

from tests.mutants.forked import Done, Job, run_all
from tests.mutation.fresh import fresh_job, module_name
from tests.mutation.mutants import IMPORT_TIME, Mutant
from tests.mutation.trial import ENDED

ROOT = Path(__file__).resolve().parents[2]
LISTED = Path(__file__).with_name("guards.toml")
CPU_S_MAX = 8.0
"""For one test."""
PARALLEL = 3
"""One more than the cores that CI has: some tests wait for what does not come."""


@frozen
class Guard:
    """`line` stands once in `file`; `without` is what stands there when the guard is gone."""

    name: str
    file: str
    line: str
    without: str
    test: str
    loses: str

    def taken_out(self) -> Mutant:
        """Raises ValueError if the line is not there, or is there more than once."""
        source = (ROOT / self.file).read_text(encoding="utf-8")
        if source.count(self.line) != 1:
            times = f"{source.count(self.line)} times, not once"
            raise ValueError(
                f"{self.name}: {self.line!r} stands {times}, in {self.file}: bring {LISTED.name} "
                "up to date"
            )
        return Mutant(
            self.file,
            IMPORT_TIME,
            0,
            self.loses,
            source.replace(self.line, self.without),
            self.name,
        )


def guards() -> dict[str, Guard]:
    """By name."""
    return {
        entry["name"]: Guard(**entry)
        for entry in tomllib.loads(LISTED.read_text(encoding="utf-8"))["guard"]
    }


def jobs(chosen: Sequence[Guard]) -> list[Job]:
    """Each guard's test without the guard; and first all of these tests on the code as it is."""
    tests = sorted({guard.test for guard in chosen})
    file = chosen[0].file
    as_it_is = Mutant(file, IMPORT_TIME, 0, "", (ROOT / file).read_text(encoding="utf-8"), "")
    trials = [(as_it_is, tests), *((guard.taken_out(), [guard.test]) for guard in chosen)]
    return [
        fresh_job(one, module_name(one.module), ROOT / one.module, named, CPU_S_MAX * len(named))
        for one, named in trials
    ]


def wrong(done: Done, chosen: dict[str, Guard]) -> list[str]:
    """One line for each thing that must not be."""
    broken = [f"{done.key.key}: {one['error']}" for one in done.said if isinstance(one, dict)]
    said = {(one[0], one[1].partition("[")[0]) for one in done.said if not isinstance(one, dict)}
    if done.key.key and ("failed", chosen[done.key.key].test) in said:
        return []  # whatever else it left behind
    if broken:
        return broken
    if done.key.key:
        guard = chosen[done.key.key]
        # It has failed, or has used up its time.
        noticed = ("began", guard.test) in said and (ENDED, "") not in said
        return [] if noticed else [f"{guard.name}: {guard.test} does not notice: {guard.loses}"]
    failed = [f"{test} fails without an edit" for what, test in sorted(said) if what == "failed"]
    ran = {test for what, test in said if what == "began"}
    return failed or (
        []
        if ran == {guard.test for guard in chosen.values()}
        else ["a test is named that is not there"]
    )


def main(names: Sequence[str]) -> int:
    begun = time.monotonic()
    known = guards()
    try:
        chosen = {name: known[name] for name in names or known}
        listed = jobs(list(chosen.values()))
    except (KeyError, ValueError) as error:
        print(
            f"no guard is named {error}" if isinstance(error, KeyError) else error, file=sys.stderr
        )
        return 2
    lines = [line for done in run_all(iter(listed), PARALLEL) for line in wrong(done, chosen)]
    print(
        *lines,
        f"{len(chosen)} guards taken out: {len(lines)} wrong, {time.monotonic() - begun:.0f} s",
        sep="\n",
    )
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
