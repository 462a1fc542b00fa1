"""What the machines go through, in the explorer and in tests: `specs/coverage.md`, and what its
test compares.

    pinfold check --all --json > explored.json
    python -m tests.support.machine_coverage explored.json > coverage.md && mv coverage.md specs/coverage.md

Without a file the column of the explorer stays as it is.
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
from pinfold.verify.coverage import all_events, all_preconditions

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "specs" / "coverage.md"

AREAS: Final[dict[str, tuple[str, ...]]] = {
    "shapes": ("core/directory/test_check_walk",),
    "transcripts": ("core/test_scenarios",),
    "directory": (
        "core/directory/test_transitions",
        "core/directory/test_limits",
        "core/directory/test_queries",
        "core/directory/test_creation",
        "core/directory/test_reconcile",
        "core/directory/test_adoption",
        "core/test_found_by_model",
        "core/test_sharding",
        "core/directory/test_tenants",
        "core/directory/test_purge",
    ),
    "node": (
        "core/node/test_node",
        "core/node/test_registration",
        "core/node/test_node_reads",
        "core/node/test_guards",
        "core/node/test_copy_jobs",
        "core/node/test_local_moves",
    ),
    "client": (
        "core/client/test_client",
        "core/client/test_client_get",
        "core/client/test_client_put",
        "core/client/test_client_limits",
        "core/client/test_client_session",
        "client/test_client_many",
        "core/client/test_cluster_change",
    ),
}
"""Areas of tests that together reach everything that can be reached, in little time. Other tests
reach it too.
"""

ARGUED: Final[dict[str, str]] = {
    "*/RETURN/*: is_absent": "inventories apply RETURN only to absent copies",
    "*/DUE/RETIRING: no_pins_on_it": "housekeeping skips a copy until its last pin ends",
    "*/DUE/RETIRING: grace_over": "housekeeping visits a copy only when it is due",
    "WRITING/*/INCOMING: is_target": (
        "in WRITING the only INCOMING copy is the writer's: `create` frees any other"
    ),
    "MIGRATING_*/*/INCOMING: is_target": "`find` treats any other INCOMING copy as a replica",
    "*/ADOPT: can_take_over": "`begin` checks this before it chooses ADOPT instead of MOVE",
    "REMOTE/*: authority_present": (
        "the authoritative copy is in a shared store, which is never absent"
    ),
    "REMOTE/*: some_copy_readable": "the copy in the shared store is always readable",
    "REMOTE/DROP_REPLICA: not_last_readable": "the copy in the shared store is always readable",
    "*/DUE/RETIRING: not_the_last": (
        "housekeeping skips a possible last copy until the record changes"
    ),
    "*/FOUND/REPLICA: matches_manifest": (
        "`adopting` treats a copy with different content as AUTHORITATIVE"
    ),
    "EVICTED/FOUND/AUTHORITATIVE: is_newest": "no copy is listed that could be newer",
    "EVICTED/DELETE: list_empty": "an EVICTED group has no copies (MOVE-1)",
    "EVICTED/DELETE: unreferenced": "refs block eviction, and become LOST with the last copy",
    "NotStored": "the directory's event loop returns it, not a state machine",
}
"""What nobody reaches, by pattern, and why it can't be reached. What is argued and reached all the
same fails the test.
"""

KINDS: Final = ("rows", "checks", "reasons", "events")
HEADS: Final = {
    "rows": ("Transitions", "row", "taken"),
    "checks": ("Failed preconditions", "row: check", "refused"),
    "reasons": ("Refusal reasons by state machine", "reason", "given"),
    "events": ("Events", "machine: event", "events"),
}


def items(kind: str) -> list[str]:
    """All there is of one kind, in a stated order."""
    if kind == "rows":
        return [row.name for row in table.TRANSITIONS]
    if kind == "checks":
        return all_preconditions()
    return list(REFUSALS) if kind == "reasons" else all_events()


def argument(item: str) -> str:
    """Why it can't be reached, or ""."""
    return next((why for pattern, why in ARGUED.items() if fnmatchcase(item, pattern)), "")


def reached_by_tests() -> dict[str, dict[str, list[str]]]:
    """Kind -> item -> areas; of a reason: the machines that give it, each with areas.

    Runs the tests of all areas; one that fails is told where it fails.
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
            "-k",
            "not seeded_fault and not writes_a_story",
            "--machine-coverage",
            str(target),
            *files,
        ]
        ended = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        assert ended.returncode in (0, 1), (
            f"the tests can't be run:\n{ended.stdout[-3_000:]}{ended.stderr[-3_000:]}"
        )
        seen = [json.loads(line) for line in target.read_text().splitlines()]
    area_of = {f"tests/{name}.py": area for area, names in AREAS.items() for name in names}
    found: dict[str, dict[str, list[str]]] = {kind: {} for kind in KINDS}
    givers: dict[tuple[str, str], list[str]] = {}
    for area in AREAS:
        mine = [one for one in seen if area_of[one["file"]] == area]
        for kind in KINDS:
            for item in sorted({item for one in mine for item in one[HEADS[kind][2]]}):
                if kind == "reasons":
                    machine, _, reason = item.partition(": ")
                    givers.setdefault((reason, machine), []).append(area)
                else:
                    found[kind].setdefault(item, []).append(area)
    for (reason, machine), areas in sorted(givers.items()):
        found["reasons"].setdefault(reason, []).append(f"{machine} ({', '.join(areas)})")
    return found


def reached_by_explorer(document: dict[str, Any]) -> dict[str, dict[str, str]]:
    """Kind -> item -> in how many worlds, and the smallest of them."""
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
            told = {
                item.partition(": ")[2] if kind == "reasons" else item
                for item in world[names[kind]]
            }
            counts.update(told)
            for item in told:
                found[kind].setdefault(item, world["world"])
        found[kind] = {item: f"{counts[item]}: {first}" for item, first in found[kind].items()}
    return found


# ---- the page


def read_page() -> dict[str, dict[str, tuple[str, str]]]:
    """Kind -> item -> what the page says of explorer and tests (or the argument)."""
    found: dict[str, dict[str, tuple[str, str]]] = {kind: {} for kind in KINDS}
    kind = ""
    for line in PAGE.read_text(encoding="utf-8").splitlines() if PAGE.is_file() else ():
        if line.startswith("## "):
            kind = next((one for one in KINDS if line == f"## {HEADS[one][0]}"), "")
        cells = [cell.strip() for cell in line.strip("|").split(" | ")]
        if kind and line.startswith("| `") and len(cells) == 3:
            found[kind][cells[0].strip("`")] = (cells[1], cells[2])
    return found


def page(explored: dict[str, dict[str, str]], tested: dict[str, dict[str, list[str]]]) -> str:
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
            "The *explorer* column gives the number of fast model-checking worlds that reached "
            "the item in the last recorded"
        ),
        (
            "run, and the smallest of them. The *tests* column names test areas from "
            "`tests/support/machine_coverage.py`."
        ),
        "Refusals from `Explain` dry runs do not count.",
        "",
        "| | all | explorer | tests | unreachable |",
        "|---|---|---|---|---|",
    ]
    rows: list[str] = []
    for kind in KINDS:
        title, head, _ = HEADS[kind]
        names = items(kind)
        by_explorer = [item for item in names if explored[kind].get(item)]
        by_tests = [item for item in names if tested[kind].get(item)]
        argued = [item for item in names if item not in by_tests and argument(item)]
        lines.append(
            f"| {title.lower()} | {len(names)} | {len(by_explorer)} | {len(by_tests)} | "
            f"{len(argued)} |"
        )
        rows += ["", f"## {title}", "", f"| {head} | explorer | tests |", "|---|---|---|"]
        for item in names:
            areas = ", ".join(tested[kind].get(item, ()))
            rows.append(
                f"| `{item}` | {explored[kind].get(item, '-')} | "
                f"{areas or f'*cannot occur*: {argument(item)}'} |"
            )
    return "\n".join([*lines, *rows, ""])


def main(arguments: list[str]) -> None:
    if arguments:
        explored = reached_by_explorer(json.loads(Path(arguments[0]).read_text()))
    else:
        told = read_page()
        explored = {
            kind: {item: said for item, (said, _) in told[kind].items() if said != "-"}
            for kind in KINDS
        }
    sys.stdout.write(page(explored, reached_by_tests()))


if __name__ == "__main__":
    main(sys.argv[1:])
