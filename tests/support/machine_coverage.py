"""Print which worlds and tests reach each transition, precondition, refusal and event.

  pinfold check --all --json > explored.json
  python -m tests.support.machine_coverage explored.json

Without a file, the model checker's column is empty. The command fails if a world reached an item
that is declared unreachable.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from pinfold.core.directory.records import table
from pinfold.core.errors import REFUSALS
from pinfold.verify.coverage import list_event_names, list_precondition_names

ROOT = Path(__file__).resolve().parents[2]

AREAS: Final[dict[str, tuple[str, ...]]] = {
    "shapes": ("core/directory/records/test_preconditions",),
    "transcripts": ("core/test_scenarios",),
    "directory": (
        "core/directory/records/test_transitions",
        "core/directory/test_limits",
        "core/directory/handlers/test_queries",
        "core/directory/handlers/test_dry_run",
        "core/directory/handlers/test_waits",
        "core/directory/handlers/test_creation",
        "core/directory/recovery/test_inventories",
        "core/directory/recovery/test_reports",
        "core/directory/recovery/test_adoption",
        "core/test_found_by_model",
        "core/directory/handlers/test_tenant_isolation",
        "core/directory/handlers/test_purging",
        "core/directory/handlers/test_runs",
    ),
    "node": (
        "core/node/test_writes",
        "core/node/test_machine",
        "core/node/test_admission",
        "core/node/test_registration",
        "core/node/test_scrubbing",
        "core/node/test_reports",
        "core/node/test_reads",
        "core/node/test_store_listings",
        "core/node/test_freeing",
        "core/node/test_guards",
        "core/node/test_fetches",
        "core/node/test_copy_jobs",
        "core/node/test_tiering",
        "core/node/test_flushing",
        "core/node/test_demotion",
        "core/node/test_promotion",
        "core/node/test_relayed_reads",
    ),
    "client": (
        "core/client/test_commands",
        "core/client/test_get",
        "core/client/test_get_failures",
        "core/client/test_get_waits",
        "core/client/test_local_only",
        "core/client/test_put",
        "core/client/test_put_conflicts",
        "core/client/test_put_failures",
        "core/client/test_limits",
        "core/client/test_session",
        "client/test_client_many",
        "core/client/test_cluster_change",
        "core/client/test_streamed_nodes",
    ),
}
"""Test files by area: a fast subset of the test suite.

Together they reach every reachable transition, precondition, refusal and event.
"""

MUTANT_TESTS: Final = (
    "tests/core/test_scenarios.py::test_counterexample_fails_under_its_mutant",
    "tests/core/test_scenarios.py::test_model_checker_reproduces_stored_counterexample",
)
"""Tests in `AREAS` that run with a mutant, and so must not count toward coverage."""

UNREACHABLE: Final[dict[str, str]] = {
    "*/RETURN/*: is_absent": "inventories apply RETURN only to absent copies",
    "[!E]*/DUE/RETIRING: no_pins_on_it": "housekeeping skips a copy until its last pin ends",
    "*/DUE/RETIRING: grace_over": "housekeeping visits a copy only when it is due",
    "WRITING/*/INCOMING: is_target": (
        "in WRITING the only INCOMING copy is the writer's: `start_write` frees any other"
    ),
    "MIGRATING_*/*/INCOMING: is_target": (
        "`find_transition` treats any other INCOMING copy as a replica"
    ),
    "*/TAKE_OVER/*: copy_is_readable": "repairs and moves hand over only to a readable replica",
    "*/ADOPT: can_take_over": "`begin_move` checks this before it chooses ADOPT instead of MOVE",
    "REMOTE/*: authority_present": (
        "the authoritative copy is in a shared store, which is never absent"
    ),
    "REMOTE/*: some_copy_readable": "the copy in the shared store is always readable",
    "REMOTE/DROP_REPLICA: not_last_readable": "the copy in the shared store is always readable",
    "*/DUE/RETIRING: not_the_last": (
        "housekeeping skips a possible last copy until the record changes"
    ),
    "*/FOUND/REPLICA: matches_manifest": (
        "adoption treats a copy with different content as AUTHORITATIVE"
    ),
    "EVICTED/FOUND/AUTHORITATIVE: is_newest": "no copy is listed that could be newer",
    "EVICTED/DELETE: list_empty": "an EVICTED group has no copies (MOVE-1)",
    "EVICTED/DELETE: unreferenced": "refs block eviction, and become LOST with the last copy",
    "NotStored": "the directory's event loop returns it, not a state machine",
}
"""Glob patterns of the transitions, preconditions and refusals that cannot occur, with reasons.

The coverage test fails if any of them does occur.
"""

KINDS: Final = ("rows", "checks", "reasons", "events")
TABLE_HEADINGS: Final = {
    "rows": ("Transitions", "transition", "taken"),
    "checks": ("Failed preconditions", "transition: precondition", "refused"),
    "reasons": ("Refusal reasons by state machine", "reason", "given"),
    "events": ("Events", "state machine: event", "events"),
}


def list_coverage_targets_of_kind(kind: str) -> list[str]:
    """Return all transitions, preconditions, refusal reasons or events, as selected by `kind`."""
    if kind == "rows":
        return [transition.name for transition in table.TRANSITIONS]
    if kind == "checks":
        return list_precondition_names()
    return list(REFUSALS) if kind == "reasons" else list_event_names()


def explain_unreachable_coverage_target(item: str) -> str:
    """Return the reason why `item` is unreachable, or "" if none is listed."""
    return next(
        (reason for pattern, reason in UNREACHABLE.items() if fnmatchcase(item, pattern)), ""
    )


def measure_test_coverage() -> dict[str, dict[str, list[str]]]:
    """Run the tests in `AREAS`, and return which of these test areas cover what.

    The result is `{kind: {name: areas}}`, where the kinds are transitions, preconditions, refusal
    reasons and events. For a refusal reason, each entry of the list also names the state machine
    that returned it. Test failures are ignored here, because the normal test run reports them.
    """
    files = [f"tests/{name}.py" for names in AREAS.values() for name in names]
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")
    }
    with tempfile.TemporaryDirectory() as folder:
        target = Path(folder) / "seen.jsonl"
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "tests.support.coverage_plugin",
            "-p",
            "no:cacheprovider",
        ]
        command += [
            *(f"--deselect={test}" for test in MUTANT_TESTS),
            "--machine-coverage",
            str(target),
            *files,
        ]
        result = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        assert result.returncode in (0, 1), (
            f"cannot run the coverage tests:\n{result.stdout[-3_000:]}{result.stderr[-3_000:]}"
        )
        records = [json.loads(line) for line in target.read_text().splitlines()]
    area_of = {f"tests/{name}.py": area for area, names in AREAS.items() for name in names}
    found: dict[str, dict[str, list[str]]] = {kind: {} for kind in KINDS}
    areas_by_refusal: dict[tuple[str, str], list[str]] = {}
    for area in AREAS:
        area_records = [record for record in records if area_of[record["file"]] == area]
        for kind in KINDS:
            for item in sorted(
                {item for record in area_records for item in record[TABLE_HEADINGS[kind][2]]}
            ):
                if kind == "reasons":
                    machine, _, reason = item.partition(": ")
                    areas_by_refusal.setdefault((reason, machine), []).append(area)
                else:
                    found[kind].setdefault(item, []).append(area)
    for (reason, machine), areas in sorted(areas_by_refusal.items()):
        found["reasons"].setdefault(reason, []).append(f"{machine} ({', '.join(areas)})")
    return found


def summarize_model_checker_coverage(document: dict[str, Any]) -> dict[str, dict[str, str]]:
    """Return the model checker's coverage of each transition, precondition, refusal and event.

    The result is by kind and item. Each value has the number of worlds that reach the item, and the
    name of the smallest one.
    """
    names = {
        "rows": "rows_taken",
        "checks": "checks_refused",
        "reasons": "reasons_given",
        "events": "events_taken",
    }
    worlds = sorted(document["worlds"], key=lambda world: world["states"])
    found: dict[str, dict[str, str]] = {kind: {} for kind in KINDS}
    for kind in KINDS:
        counts: Counter[str] = Counter()
        for world in worlds:
            reached = {
                item.partition(": ")[2] if kind == "reasons" else item
                for item in world[names[kind]]
            }
            counts.update(reached)
            for item in reached:
                found[kind].setdefault(item, world["world"])
        found[kind] = {item: f"{counts[item]}: {first}" for item, first in found[kind].items()}
    return found


def format_page(
    explored: dict[str, dict[str, str]], tested: dict[str, dict[str, list[str]]]
) -> str:
    lines = [
        "# State machine coverage",
        "",
        (
            "Generated by `python -m tests.support.machine_coverage`. "
            "`tests/verify/test_machine_coverage.py` requires each transition,"
        ),
        (
            "precondition, refusal and event to be either reached by a test or explained as "
            "unreachable."
        ),
        "",
        (
            "The *model checker* column gives the number of fast worlds that reached "
            "the item in the given"
        ),
        (
            "run, and the smallest of them. The *tests* column names test areas from "
            "`tests/support/machine_coverage.py`."
        ),
        "Refusals from `Explain` dry runs do not count.",
        "",
        "| | all | model checker | tests | unreachable |",
        "|---|---|---|---|---|",
    ]
    sections: list[str] = []
    for kind in KINDS:
        title, head, _ = TABLE_HEADINGS[kind]
        names = list_coverage_targets_of_kind(kind)
        by_checker = [item for item in names if explored[kind].get(item)]
        by_tests = [item for item in names if tested[kind].get(item)]
        unreachable = [
            item
            for item in names
            if item not in by_tests and explain_unreachable_coverage_target(item)
        ]
        lines.append(
            f"| {title.lower()} | {len(names)} | {len(by_checker)} | {len(by_tests)} | "
            f"{len(unreachable)} |"
        )
        sections += ["", f"## {title}", "", f"| {head} | model checker | tests |", "|---|---|---|"]
        for item in names:
            areas = ", ".join(tested[kind].get(item, ()))
            sections.append(
                f"| `{item}` | {explored[kind].get(item, '-')} | "
                f"{areas or f'*cannot occur*: {explain_unreachable_coverage_target(item)}'} |"
            )
    return "\n".join([*lines, *sections, ""])


def main(arguments: list[str]) -> None:
    if arguments:
        explored = summarize_model_checker_coverage(json.loads(Path(arguments[0]).read_text()))
    else:
        explored = {kind: {} for kind in KINDS}
    sys.stdout.write(format_page(explored, measure_test_coverage()))
    reached = [item for kind in KINDS for item in explored[kind]]
    if wrong := list(filter(explain_unreachable_coverage_target, reached)):
        sys.exit(f"declared unreachable, but reached by the model checker: {wrong}")


if __name__ == "__main__":
    main(sys.argv[1:])
