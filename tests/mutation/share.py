"""The share of mutants that the model checker and the swarm kill without unit tests.

Results are saved in `build/mutation/checkers.json`, and an interrupted run resumes.
Exit code: 3 if some mutants were not tried, 1 if a hand-written edit was not killed, otherwise 0.
"""

from __future__ import annotations

import argparse
import json
import pickle
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from fnmatch import fnmatch
from hashlib import blake2b
from math import sqrt
from pathlib import Path

from tests.mutants.edits import ROOT, load_edits
from tests.mutation.checkers import (
    SURVIVED,
    TRACED_STATES,
    UNREACHED,
    Campaign,
    make_mutant_of_edit,
)
from tests.mutation.inputs import CRASHED, KILLED, list_checker_inputs
from tests.mutation.mutants import Mutant, generate_mutants, load_exemptions, rank_in_sample

FOLDER = ROOT / "build" / "mutation"
SET_ASIDE_FILE = Path(__file__).with_name("set_aside.toml")
SAMPLED = ("directory/handlers", "directory/records", "directory/recovery", "node")
CHECKED = ("core", "pinfold/loops", "pinfold/verify", "specs/worlds")
"""The folders whose files determine what a world or a seed does."""
SET_ASIDE = "set aside"
NOT_TRIED = "not tried"
OUTCOMES = (KILLED, CRASHED, SET_ASIDE, SURVIVED, UNREACHED, NOT_TRIED)


def hash_files(paths: Iterable[Path], *more: object) -> str:
    contents = [path.read_bytes() for path in sorted(paths) if path.suffix in (".py", ".toml")]
    return blake2b(b"".join(contents) + repr(more).encode(), digest_size=8).hexdigest()


def draw_sample(seed: int, size: int) -> list[Mutant]:
    paths = [path for folder in SAMPLED for path in (ROOT / "core" / folder).glob("*.py")]
    cache = FOLDER / f"sample-{hash_files(paths, seed, size)}.pickle"
    if not cache.exists():
        sample: list[Mutant] = []
        for path in paths:
            if "invariants" not in path.name:
                sample += generate_mutants(path.relative_to(ROOT).as_posix(), path.read_text())
                sample = sorted(sample, key=lambda mutant: rank_in_sample(mutant, seed))[:size]
        cache.write_bytes(pickle.dumps(sample))
    return list(pickle.loads(cache.read_bytes()))  # noqa: S301


def compute_wilson_interval(successes: int, trials: int) -> tuple[float, float]:
    """Return the 95% confidence interval of a proportion."""
    z = 1.96
    middle = successes + z * z / 2
    half = z * sqrt(successes * (trials - successes) / trials + z * z / 4)
    return (middle - half) / (trials + z * z), (middle + half) / (trials + z * z)


def format_share(counts: Counter[str]) -> str:
    killed = counts[KILLED]
    counted = counts.total() - counts[NOT_TRIED]
    text = ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES)
    if not counted:
        return text
    low, high = compute_wilson_interval(killed, counted)
    return (
        f"{text}\nthe checkers alone kill {killed} of {counted}: {killed / counted:.1%} "
        f"(95% confidence interval {low:.0%} to {high:.0%})"
    )


def judge_mutant(campaign: Campaign, mutant: Mutant, reason: str) -> tuple[str, str]:
    """Return the outcome and its evidence. `reason` sets the mutant aside, if it is a survivor."""
    verdict = campaign.verdicts.get(mutant.key)
    if verdict is None or not verdict.outcome:
        return NOT_TRIED, ""
    if verdict.outcome in (KILLED, CRASHED):
        return verdict.outcome, f"{verdict.by}: {verdict.detail}"
    return (SET_ASIDE, reason) if reason else (verdict.outcome, verdict.detail)


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    add = parser.add_argument
    add("--checkers", action="store_true", help="selects this mode")
    add("--seed", type=int, default=24, help="selects the sample")
    add("--size", type=int, default=200, help="mutants in the sample")
    add("--edits", type=Path, metavar="FILE", help="try the edits in this file, not a sample")
    add(
        "--only", action="append", metavar="TEXT", help="try mutants with this in their key or name"
    )
    add("--inputs", action="append", metavar="GLOB", help="such as 'world purge*' or 'swarm 6?'")
    add("--seconds", type=float, default=25, help="CPU seconds per mutant")
    add("--states", type=int, default=TRACED_STATES, help="states to trace per world; 0 for all")
    add("--jobs", type=int, default=1, help="parallel processes")
    add("--again", action="store_true", help="try the survivors once more")
    add("--keep-traces", action="store_true", help="reuse the traces of an older source")
    add("--report", action="store_true", help="only print the saved results")
    add("--toml", action="store_true", help=f"print the survivors as in {SET_ASIDE_FILE.name}")
    return parser.parse_args(argv)


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    FOLDER.mkdir(parents=True, exist_ok=True)
    if options.edits:
        mutants = [make_mutant_of_edit(edit) for edit in load_edits([options.edits]).values()]
    else:
        mutants = draw_sample(options.seed, options.size)
    if options.only:
        mutants = [m for m in mutants if any(text in f"{m.key} {m.name}" for text in options.only)]
    inputs = [n for n in list_checker_inputs() if any(fnmatch(n, g) for g in options.inputs or "*")]
    if not mutants or not inputs:
        sys.exit("--only selects no mutant" if inputs else "--inputs selects no world or seed")
    version = hash_files((p for each in CHECKED for p in (ROOT / each).rglob("*")), options.states)
    file = FOLDER / "checkers.json"
    campaign = Campaign(inputs, options.seconds, options.states, options.jobs, file, version)
    campaign.load(options.keep_traces)
    exemptions = load_exemptions(SET_ASIDE_FILE)

    def judge(mutant: Mutant) -> tuple[str, str]:
        entry = exemptions.get((mutant.module, mutant.function, mutant.change))
        return judge_mutant(campaign, mutant, entry["why"] if entry else "")

    again = (SURVIVED, UNREACHED) if options.again else ()
    pending = [m for m in mutants if options.only or judge(m)[0] in (NOT_TRIED, *again)]
    if pending and not options.report:
        campaign.run(pending, lambda text: print(text, file=sys.stderr, flush=True))
    for mutant in sorted(mutants, key=lambda m: (OUTCOMES.index(judge(m)[0]), m.module, m.line)):
        outcome, evidence = judge(mutant)
        if not options.toml:
            print(f"{outcome} {mutant.key} {mutant.name}\n    {evidence}".rstrip())
        elif outcome in (SURVIVED, UNREACHED):
            print(
                f'# line {mutant.line}: {evidence}\n[[accepted]]\nmodule = "{mutant.module}"\n'
                f'function = "{mutant.function}"\nwhy = ""\n'
                f"changes = {json.dumps([mutant.change])}\n"
            )
    counts = Counter(judge(mutant)[0] for mutant in mutants)
    print(format_share(counts))
    return 3 if counts[NOT_TRIED] else int(bool(options.edits) and counts[KILLED] < len(mutants))
