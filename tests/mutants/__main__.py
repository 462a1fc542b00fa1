"""Command line of the kill matrix, which runs each mutant against checks such as test suites.

A mutant's killer is a check, with one of its inputs, that detects the mutant.

    python -m tests.mutants                     # each mutant against its two fastest known killers
    python -m tests.mutants --deep              # every mutant against every check
    python -m tests.mutants --deep --mutant M   # only M; --mutant and --check can be repeated

The first is `make mutants`, and also runs the killers on the unmodified code. The second is
`make mutants-full`, and resumes an earlier run unless `--fresh` is passed. After a complete run,
`--write` updates `specs/mutants.md`; with `--deep` it also saves the killers in `killers.json`.

Exit codes: 0 if two independent checks kill each mutant, each check kills some mutant, and all
checks pass on the unmodified code; 1 otherwise; 2 for a usage error.
"""

from __future__ import annotations

import argparse
import sys

from tests.mutants.program import Arguments, run_mutant_kill_matrix


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.mutants", description="Run the mutants against the checks."
    )
    parser.add_argument("--deep", action="store_true", help="run every mutant against every check")
    parser.add_argument(
        "--fresh", action="store_true", help="with --deep: discard the results of earlier runs"
    )
    parser.add_argument(
        "--mutant",
        action="append",
        default=[],
        metavar="M",
        help="run only this mutant (can be repeated)",
    )
    parser.add_argument(
        "--check",
        action="append",
        default=[],
        metavar="C",
        help="run only this check (can be repeated)",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument(
        "--jobs", type=int, default=2, help="number of parallel processes (default 2)"
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=6.0,
        help="with --deep: CPU seconds per mutant and check (default 6)",
    )
    parser.add_argument(
        "--pairs", action="store_true", help="with --deep: stop at two killers per mutant"
    )
    parser.add_argument(
        "--write",
        action="store_true",
        help="write specs/mutants.md; with --deep: also save the killers found",
    )
    return run_mutant_kill_matrix(Arguments(**vars(parser.parse_args(arguments))))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
