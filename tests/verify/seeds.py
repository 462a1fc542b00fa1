"""Run a version's new seeds, or the seeds that have failed before (CONTRIBUTING.md, "New seeds").

    python -m tests.verify.seeds new
    python -m tests.verify.seeds fixed

Exit code: 0 if all is well, 1 if a seed fails or lacks a diagnosis, and 2 for an invalid file.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import pinfold
from pinfold.verify import simulator

ROOT = Path(__file__).resolve().parents[2]
FIXED_SEEDS = ROOT / "tests/verify/fixed_seeds.txt"
VERDICTS_FOLDER = ROOT / "build/check-release/seeds"
"""Has a file for each version, with the first verdict of each new seed that has run."""
NEW_SEED_COUNTS = {"calls": 400, "swarm": 200}
SEEDS_PER_VERSION = 1_000
UNDIAGNOSED = "undiagnosed"
FIXED_KINDS = ("bug", "false alarm")


class Seed(NamedTuple):
    profile: str
    number: int

    def __str__(self) -> str:
        return f"{self.profile} {self.number}"


class BadFile(Exception):
    """A line of a file of diagnoses is invalid."""


def select_seeds(version: str, counts: Mapping[str, int]) -> list[Seed]:
    """Return seeds that depend only on the version, so that no edit of the source draws others."""
    first = int.from_bytes(sha256(version.encode()).digest()[:4]) * SEEDS_PER_VERSION
    return [
        Seed(profile, first + offset)
        for profile, count in counts.items()
        for offset in range(count)
    ]


def select_new_seeds(version: str) -> list[Seed]:
    return select_seeds(version, NEW_SEED_COUNTS)


def _describe_diagnoses(kinds: Sequence[str]) -> str:
    return " or ".join(f"`{kind}: CAUSE`" for kind in kinds)


def read_diagnoses(file: Path, kinds: Sequence[str]) -> dict[Seed, str]:
    """Return the kind of each seed's diagnosis, which is one of `kinds` or `UNDIAGNOSED`."""
    pattern = re.compile(rf"(\w+) (\d+) ({'|'.join([*kinds, UNDIAGNOSED])}): \S.*")
    diagnoses = {}
    for number, line in enumerate(file.read_text().splitlines(), 1):
        if match := pattern.fullmatch(line):
            profile, seed, kind = match.groups()
            diagnoses[Seed(profile, int(seed))] = kind
        elif line and not line.startswith("#"):
            raise BadFile(
                f"{file}:{number}: write the seed's kind and number, and then "
                f"{_describe_diagnoses(kinds)}, not `{line}`"
            )
    return diagnoses


def list_missing_diagnoses(file: Path, kinds: Sequence[str]) -> list[str]:
    return [
        f"{seed} has failed: replace `{UNDIAGNOSED}: ...` in {file} with "
        + _describe_diagnoses(kinds)
        for seed, kind in read_diagnoses(file, kinds).items()
        if kind == UNDIAGNOSED
    ]


def read_fixed_seeds() -> dict[Seed, str]:
    return read_diagnoses(FIXED_SEEDS, FIXED_KINDS)


def read_verdicts(file: Path) -> dict[Seed, str]:
    lines = file.read_text().splitlines() if file.exists() else []
    rows = [line.split(maxsplit=2) for line in lines]
    return {Seed(profile, int(number)): verdict for profile, number, verdict in rows}


def append_line(file: Path, line: str) -> None:
    text = file.read_text() if file.exists() else ""
    separator = "\n" if text and not text.endswith("\n") else ""
    with file.open("a") as output:
        output.write(f"{separator}{line}\n")


def run_seeds(seeds: Iterable[Seed], jobs: int, on_verdict: Callable[[Seed, str], None]) -> None:
    def report(result: simulator.SimulationResult) -> None:
        print(*simulator.format_failure(result), simulator.format_result(result), sep="\n")
        sys.stdout.flush()
        verdict = f"{result.verdict} {result.invariant}".strip()
        on_verdict(Seed(result.profile, result.seed), verdict)

    plans = [simulator.make_plan(seed.number, profile=seed.profile) for seed in seeds]
    simulator.run_all(plans, jobs=jobs, on_result=report)


def check_fixed_seeds(seeds: Sequence[Seed], jobs: int) -> list[str]:
    """Run the given seeds. Return the problems, which include every seed without a diagnosis."""
    problems = list_missing_diagnoses(FIXED_SEEDS, FIXED_KINDS)

    def note_failure(seed: Seed, verdict: str) -> None:
        if verdict != "fine":
            problems.append(f"the fixed seed {seed} is {verdict}")

    run_seeds(seeds, jobs, note_failure)
    return problems


def check_new_seeds(version: str, jobs: int) -> list[str]:
    """Run each of the version's seeds once, whatever the source is by then. Return the problems.

    Only the seeds that have failed run again, so a fix costs minutes.
    """
    VERDICTS_FOLDER.mkdir(parents=True, exist_ok=True)
    file = VERDICTS_FOLDER / version

    def keep_failure(seed: Seed, verdict: str) -> None:
        # The tracked file outlasts the build folder, the version and a later run that passes.
        if verdict != "fine" and seed not in read_fixed_seeds():
            append_line(FIXED_SEEDS, f"{seed} {UNDIAGNOSED}: {verdict} in version {version}")

    def save_verdict(seed: Seed, verdict: str) -> None:
        keep_failure(seed, verdict)
        append_line(file, f"{seed} {verdict}")

    earlier = read_verdicts(file)
    for seed, verdict in earlier.items():
        keep_failure(seed, verdict)  # in case its line was deleted
    seeds = select_new_seeds(version)
    fixed = read_fixed_seeds()
    run_seeds([seed for seed in seeds if seed not in earlier | fixed], jobs, save_verdict)
    failed = read_fixed_seeds().keys() & seeds
    print(f"version {version}: {len(failed)} of {len(seeds)} new seeds failed at their first run")
    diagnosed = [seed for seed in seeds if fixed.get(seed, UNDIAGNOSED) != UNDIAGNOSED]
    return check_fixed_seeds(diagnosed, jobs)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.verify.seeds", description=__doc__)
    parser.add_argument("which", choices=("new", "fixed"))
    parser.add_argument("--jobs", type=int, default=2, help="parallel processes")
    options = parser.parse_args(argv)
    try:
        if options.which == "new":
            problems = check_new_seeds(pinfold.__version__, options.jobs)
        else:
            problems = check_fixed_seeds(list(read_fixed_seeds()), options.jobs)
    except (BadFile, simulator.BadRun) as error:
        print(error, file=sys.stderr)
        return 2
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
