"""Show that each check of a promise is the only one that kills some mutant in the simulator.

python -m tests.mutants.sole_kills [ID ...]
"""

from __future__ import annotations

import re
import sys

from pinfold.verify.simulator.run import Failure
from tests.mutants.kills import ROOT
from tests.mutants.promises import MUTANTS_BY_WORKLOAD
from tests.mutants.without_invariants import disable_promises
from tests.mutants.workloads import SEEDS, run_workload


def find_sole_kill(invariant: str) -> str:
    """Describe a mutant and a seed that fail with `invariant` and pass without it, or return ""."""
    for workload, mutants in MUTANTS_BY_WORKLOAD.items():
        for mutant in [each for each in mutants if invariant in each.breaks.split("; ")]:
            with mutant.inject():
                for seed in range(SEEDS):
                    outcome = run_workload(workload, seed)
                    if isinstance(outcome, Failure):
                        break
                if not (isinstance(outcome, Failure) and outcome.kind.endswith(invariant)):
                    continue
                with disable_promises([invariant]):
                    if not isinstance(run_workload(workload, seed), Failure):
                        return f"{mutant.name} on {workload} {seed}"
    return ""


def list_promise_ids() -> list[str]:
    section = (ROOT / "specs/invariants.md").read_text().partition("## Documented promises")[2]
    return re.findall(
        r"^\| ([A-Z]+-\d) \|", section.partition("\nThe checks have")[0], re.MULTILINE
    )


def main(invariants: list[str]) -> int:
    exit_code = 0
    for invariant in invariants or list_promise_ids():
        found = find_sole_kill(invariant)
        print(f"{invariant}: {found or 'NONE'}", flush=True)
        exit_code |= not found
    return exit_code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
