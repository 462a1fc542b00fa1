"""Check the TLA+ model, and check that the state machines conform to it.

Run `make spec`, or `python specs/bind [--small] [--json]`. The parts are:

    safety      TLC on specs/pinfold_mc.cfg, with symmetry
    liveness    TLC on specs/pinfold_live.cfg and specs/pinfold_live_restart.cfg
    mutants     TLC must reject each mutant of the model in model_mutants.py
    equality    per slice, TLC and the code must reach the same states (and labeled edges)
    traces      recorded runs of the embedded cluster must be behaviors of the model, and a
                corrupted one must be rejected at the corrupted event
    walks       the code must reproduce TLC's random walks
    coverage    every action of the model must occur in an accepted trace

Exit codes: 0 if all checks pass, 1 if one fails, 3 if a tool is missing (with a one-line message).
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import attrs
import tlc
from equality import compare_state_spaces
from model_mutants import MODEL_MUTANTS, check_model_mutant
from replay import replay_random_walks
from slices import SLICES, WALKS
from traces import validate_random_traces


def list_model_actions() -> list[str]:
    """Return the action names that a trace may contain, from specs/pinfold_trace.tla."""
    return re.findall(r'Name = "(\w+)"', (tlc.SPECS / "pinfold_trace.tla").read_text())


class RunReport:
    """The results and failures of a run, printed as text lines or collected for JSON output."""

    def __init__(self, as_json: bool) -> None:
        self.as_json = as_json
        self.data: dict[str, Any] = {}
        self.failures: list[str] = []

    def add_result(self, part: str, line: str, **facts: Any) -> None:
        self.data.setdefault(part, []).append({"text": line, **facts})
        if not self.as_json:
            print(f"{part:9} {line}", flush=True)

    def add_failure(self, text: str) -> None:
        self.failures.append(text)
        if not self.as_json:
            print(text, flush=True)


def check_safety(report: RunReport, folder: Path, small: bool) -> None:
    """Check the model's safety properties with TLC."""
    del small
    bounds = "2 nodes, 2 sessions, 2 copies, a move, a session's end; symmetry"
    _check_model(report, "safety", folder, "pinfold_mc", "pinfold_mc", bounds)


def check_liveness(report: RunReport, folder: Path, small: bool) -> None:
    """Check the model's liveness properties with TLC."""
    if not small:
        bounds = "2 nodes, a move: writes, moves, evictions and frees terminate"
        _check_model(report, "liveness", folder, "pinfold_live", "pinfold_live", bounds)
    _check_model(
        report,
        "liveness",
        folder,
        "pinfold_live",
        "pinfold_live_restart",
        "1 node, a directory restart: the same properties",
    )


def _check_model(
    report: RunReport, part: str, folder: Path, module: str, config: str, bounds: str
) -> None:
    tlc.write_model_files(folder)
    (folder / f"{module}.cfg").write_text((tlc.SPECS / f"{config}.cfg").read_text())
    verdict = tlc.run_tlc(folder, module)
    report.add_result(
        part,
        f"{config}: {verdict.distinct:,} states, {verdict.generated:,} steps, "
        f"{verdict.seconds:.0f} s ({bounds})",
        config=config,
        bounds=bounds,
        states=verdict.distinct,
        steps=verdict.generated,
        seconds=round(verdict.seconds, 1),
    )
    if verdict.violated:
        report.add_failure(f"{config}: {verdict.violated}\n{verdict.text[-4000:]}")


def check_model_mutants(report: RunReport, folder: Path, small: bool) -> None:
    """Check that TLC finds the expected violation in each mutant of the model."""
    for index, mutant in enumerate(MODEL_MUTANTS[:2] if small else MODEL_MUTANTS):
        found, seconds = check_model_mutant(mutant, folder / str(index))
        report.add_result(
            "mutants",
            f"{mutant.name}: {found or 'not found'}, {seconds:.0f} s",
            name=mutant.name,
            found=found,
        )
        if found not in mutant.expected:
            report.add_failure(
                f"the model mutant '{mutant.name}' should violate one of {mutant.expected}, but "
                f"TLC found '{found}'"
            )


def check_model_and_code_reach_same_states(report: RunReport, folder: Path, small: bool) -> None:
    """Check that TLC and the code reach the same states in each model configuration."""
    total = 0
    for model_slice in SLICES.values():
        if small and not model_slice.ci:
            continue
        result = compare_state_spaces(model_slice, folder / model_slice.name)
        total += result.states
        edges = (
            f", {result.edges:,} labeled edges = {result.tlc_edges:,}" if model_slice.edges else ""
        )
        report.add_result(
            "equality",
            f"{model_slice.name}: {result.states:,} states of the code = {result.tlc_states:,} of "
            f"TLC{edges}; {result.steps:,} steps, {result.again:,} worlds expanded again; "
            f"{result.machine_seconds:.0f} s + {result.tlc_seconds:.0f} s "
            f"({model_slice.description})",
            **attrs.asdict(result),
        )
        for difference in result.differences:
            report.add_failure(difference)
    report.add_result("equality", f"{total:,} states in all", states=total)


def check_recorded_traces(report: RunReport, folder: Path, small: bool) -> None:
    """Validate recorded cluster runs against the model, and check that they cover all actions."""
    result = validate_random_traces(40 if small else 1_000, 60, folder)
    report.add_result(
        "traces",
        f"{result.accepted:,} of {result.traces:,} runs accepted, {result.events:,} events, "
        f"{result.seconds:.0f} s; one corrupted at event {result.corrupted_at}, rejected at "
        f"{result.refused_at}",
        **attrs.asdict(result),
    )
    for difference in result.differences:
        report.add_failure(difference)
    unseen = [name for name in list_model_actions() if name not in result.names]
    line = (
        f"{len(result.names)} actions seen in accepted traces, unseen: "
        f"{', '.join(unseen) or 'none'}"
    )
    report.add_result("coverage", line, unseen=unseen)
    if unseen and not small:
        report.add_failure(f"no accepted trace has {', '.join(unseen)}")


def check_code_reproduces_tlc_walks(report: RunReport, folder: Path, small: bool) -> None:
    """Check that the state machines can reproduce TLC's random walks."""
    for model_slice in WALKS[:1] if small else WALKS:
        result = replay_random_walks(
            model_slice, folder / model_slice.name, 5 if small else 60, 60, seed=1
        )
        line = (
            f"{model_slice.name}: {result.walks} walks, {result.steps:,} steps replayed, "
            f"{result.seconds:.0f} s ({model_slice.description})"
        )
        report.add_result("walks", line, **attrs.asdict(result))
        for difference in result.differences:
            report.add_failure(difference)


PARTS = {
    "safety": check_safety,
    "liveness": check_liveness,
    "mutants": check_model_mutants,
    "equality": check_model_and_code_reach_same_states,
    "traces": check_recorded_traces,
    "walks": check_code_reproduces_tlc_walks,
}
"""The function that runs each check, by the name that `--only` accepts."""


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="specs/bind", description="check the TLA+ model and the code's conformance to it"
    )
    parser.add_argument("--small", action="store_true", help="run a subset, in about a minute")
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object")
    parser.add_argument(
        "--only", choices=PARTS, action="append", help="run only this part (may be repeated)"
    )
    options = parser.parse_args(arguments)
    try:
        tlc.find_java()
        tlc.find_tlc_jar(install=True)
    except tlc.MissingTool as missing:
        print(missing, file=sys.stderr)
        return 3
    report = RunReport(options.json)
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="pinfold-spec-") as folder:
        for part in options.only or PARTS:
            try:
                PARTS[part](report, Path(folder) / part, options.small)
            except tlc.TlcError as failed:
                report.add_failure(f"{part}: {failed}")
    seconds = time.monotonic() - started
    if options.json:
        summary = {
            "ok": not report.failures,
            "seconds": round(seconds, 1),
            "wrong": report.failures,
            **report.data,
        }
        print(json.dumps(summary, default=list))
    else:
        print(
            f"{f'{len(report.failures)} differences' if report.failures else 'all passed'}, "
            f"{seconds:.0f} s"
        )
    return 1 if report.failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
