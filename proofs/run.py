"""The proof runner (`make prove`), which checks every contract with CrossHair.

    python -m proofs.run [--json] [--jobs N] [--only EXPRESSION] [--timeout SECONDS]

An obligation is confirmed only if CrossHair's sole message for both contracts of its transition is
"Confirmed over all paths." An unconfirmed contract is rerun for one invariant at a time, to
identify each obligation that is refuted or undecided ("resisted").

Exit codes:

- 0: passed.
- 1: an obligation is refuted, a canary survives, fewer than 95% are confirmed, or an undecided
  obligation has no model-checking bound in `obligations.COVERED_ELSEWHERE`.
- 2: wrong usage, or CrossHair is not installed.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import re
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from importlib import import_module
from typing import Any, Final

from attrs import asdict, define

from proofs import properties
from proofs.canaries import BY_NAME
from proofs.obligations import (
    COVERED_ELSEWHERE,
    Contract,
    all_contracts,
    all_obligations,
    invariant_applies,
)

CONFIRMED: Final = "Confirmed over all paths."
CONFIRMED_SHARE_MIN: Final = 0.95
TIMEOUT_S: Final = 120.0
"""The CPU time limit of one contract. The slowest contract needs a tenth of it."""
SLOW_TRANSITIONS: Final = (
    "ADOPT",
    "COPY_DONE/INCOMING",
    "EVICT",
    "GONE/AUTHORITATIVE",
    "ENDED/INCOMING",
)
"""Transitions that change other copies, and so have the most paths.

They run first, so that the worker processes finish at about the same time.
"""


@define(frozen=True)
class ContractResult:
    """CrossHair's result for one contract, or for one of its invariants.

    `verdict` is "confirmed", "refuted" or "resisted" (undecided).
    """

    contract: Contract
    invariant: str
    verdict: str
    message: str
    paths: int
    seconds: float


def analyze_contract(
    contract: Contract,
    invariant: str = "",
    timeout_s: float = TIMEOUT_S,
    module: str = "proofs.contracts",
) -> ContractResult:
    """Run CrossHair on one contract, restricted to `invariant` unless that is ""."""
    from crosshair.core_and_libs import MessageType, analyze_function
    from crosshair.options import AnalysisKind, AnalysisOptionSet

    stats: Counter[str] = Counter()
    options = AnalysisOptionSet(
        analysis_kind=[AnalysisKind.PEP316],
        report_all=True,
        per_condition_timeout=timeout_s,
        per_path_timeout=timeout_s / 2,
        stats=stats,
    )
    properties.SELECTED_IDS[:] = [invariant] if invariant else []
    started = time.process_time()
    try:
        checkables = analyze_function(getattr(import_module(module), contract.function), options)
        messages = [message for checkable in checkables for message in checkable.analyze()]
    finally:
        properties.SELECTED_IDS.clear()
    text = "; ".join(message.message for message in messages)
    if [(message.state, message.message) for message in messages] == [
        (MessageType.CONFIRMED, CONFIRMED)
    ]:
        verdict = "confirmed"
    elif any(message.state is MessageType.POST_FAIL for message in messages):
        verdict = "refuted"
    else:
        verdict = "resisted"  # a timeout, an exception, or an unsatisfiable precondition
    return ContractResult(
        contract, invariant, verdict, text, stats["num_paths"], time.process_time() - started
    )


def prove_contract(contract: Contract, timeout_s: float = TIMEOUT_S) -> list[ContractResult]:
    """Analyze a contract, and then each invariant separately if its proof is unconfirmed."""
    overall = analyze_contract(contract, "", timeout_s)
    if contract.breaks or overall.verdict == "confirmed":
        return [overall]
    applicable = properties.UNIVERSAL if contract.view == "Any" else properties.EXISTENTIAL
    invariants = [
        invariant
        for invariant in applicable
        if invariant_applies(BY_NAME[contract.transition], invariant)
    ]
    return [
        overall,
        *(analyze_contract(contract, invariant, timeout_s / 2) for invariant in invariants),
    ]


def prove_contracts(
    chosen: Iterable[Contract], jobs: int, timeout_s: float
) -> Iterator[list[ContractResult]]:
    """Yield the results of each contract, in order of completion."""
    slow_first = sorted(
        chosen,
        key=lambda each: (
            not any(pattern in each.transition for pattern in SLOW_TRANSITIONS) or bool(each.breaks)
        ),
    )
    if jobs == 1:
        for contract in slow_first:
            yield prove_contract(contract, timeout_s)
        return
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        for future in as_completed(
            [pool.submit(prove_contract, contract, timeout_s) for contract in slow_first]
        ):
            yield future.result()


@define
class ProofReport:
    """The totals of a proof run.

    `refuted` and `resisted` (undecided) are keyed by proof obligation. `survived` lists the
    deliberately faulty transitions that the prover failed to reject. `uncovered` lists the
    unconfirmed obligations that no bounded model check covers either.
    """

    obligations: int
    confirmed: int
    refuted: dict[str, str]
    resisted: dict[str, str]
    uncovered: list[str]
    canaries: int
    survived: dict[str, str]
    contracts: int
    paths: int
    processor_seconds: float
    seconds: float
    states: dict[str, float]
    """The CPU seconds spent on the transitions of each group state."""

    @property
    def passed(self) -> bool:
        """Whether the proof run passed.

        Enough obligations must be confirmed, none may be refuted, and a bounded model check must
        cover the rest. The prover must also have rejected every deliberately faulty transition.
        """
        enough = self.confirmed >= CONFIRMED_SHARE_MIN * self.obligations
        return enough and not self.refuted and not self.survived and not self.uncovered


def build_report(
    results: list[list[ContractResult]], seconds: float, transitions: set[str]
) -> ProofReport:
    """Sum the results. `transitions` names the transitions whose contracts were run."""
    wanted = [each for each in all_obligations() if each.transition in transitions]
    unconfirmed: dict[tuple[str, str], ContractResult] = {}
    survived: dict[str, str] = {}
    states: Counter[str] = Counter()
    for contract_results in results:
        overall = contract_results[0]
        states[overall.contract.transition.partition("/")[0]] += sum(
            each.seconds for each in contract_results
        )  # type: ignore[assignment]
        if overall.contract.breaks:
            if overall.verdict != "refuted":
                survived[f"{overall.contract.transition} {overall.contract.function}"] = (
                    overall.message
                )
            continue
        for each in contract_results[1:]:
            if each.verdict != "confirmed":
                unconfirmed[each.contract.transition, each.invariant] = each
    refuted = {
        f"{transition} {invariant}": each.message
        for (transition, invariant), each in unconfirmed.items()
        if each.verdict == "refuted"
    }
    resisted = {
        f"{transition} {invariant}": each.message
        for (transition, invariant), each in unconfirmed.items()
        if each.verdict == "resisted"
    }
    flat = [each for contract_results in results for each in contract_results]
    return ProofReport(
        obligations=len(wanted),
        confirmed=len(wanted) - len(unconfirmed),
        refuted=refuted,
        resisted=resisted,
        uncovered=[
            f"{transition} {invariant}"
            for transition, invariant in unconfirmed
            if (transition, invariant) not in COVERED_ELSEWHERE
        ],
        canaries=sum(1 for contract_results in results if contract_results[0].contract.breaks),
        survived=survived,
        contracts=len(results),
        paths=sum(each.paths for each in flat),
        processor_seconds=round(sum(each.seconds for each in flat), 1),
        seconds=round(seconds, 1),
        states={name: round(spent, 1) for name, spent in sorted(states.items())},
    )


def format_report(verdict: ProofReport) -> Iterator[str]:
    """Yield the report as human-readable lines."""
    for name, message in verdict.refuted.items():
        yield f"REFUTED   {name}\n          {message}"
    for name, message in verdict.resisted.items():
        transition, _, invariant = name.rpartition(" ")
        yield (
            f"RESISTED  {name}: {message} Covered by: "
            f"{COVERED_ELSEWHERE.get((transition, invariant), 'NOTHING')}"
        )
    for name, message in verdict.survived.items():
        yield f"SURVIVED  {name}: {message}"
    yield (
        f"{verdict.confirmed} of {verdict.obligations} obligations confirmed over all paths, "
        f"{len(verdict.resisted)} resisted, {len(verdict.refuted)} refuted; "
        f"{verdict.canaries - len(verdict.survived)} of {verdict.canaries} canaries refuted; "
        f"{verdict.contracts} contracts, {verdict.paths} paths, {verdict.processor_seconds} "
        f"processor seconds, {verdict.seconds} s"
    )


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="proofs.run", description="Prove the transitions of the table with CrossHair."
    )
    parser.add_argument("--json", action="store_true", help="print the verdict as one JSON object")
    parser.add_argument("--jobs", type=int, default=2, help="processes (default 2)")
    parser.add_argument(
        "--only", default="", help="run only contracts whose name matches this regular expression"
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=TIMEOUT_S,
        help=f"processor seconds per contract ({TIMEOUT_S:g})",
    )
    options = parser.parse_args(arguments)
    try:
        import crosshair  # noqa: F401
    except ModuleNotFoundError:
        print("CrossHair is not installed: pip install '.[prove]' in a clone", file=sys.stderr)
        return 2
    chosen = [each for each in all_contracts() if re.search(options.only, each.function)]
    started = time.monotonic()
    results: list[list[ContractResult]] = []
    for contract_results in prove_contracts(chosen, options.jobs, options.timeout):
        results.append(contract_results)
        overall = contract_results[0]
        as_expected = overall.verdict == ("refuted" if overall.contract.breaks else "confirmed")
        if not as_expected or sys.stderr.isatty() or len(results) % 20 == 0:
            mark = "" if as_expected else f" {overall.verdict.upper()}: {overall.message[:200]}"
            progress = f"[{len(results)}/{len(chosen)}] {time.monotonic() - started:.0f} s"
            print(f"{progress} {overall.contract.function}{mark}", file=sys.stderr)
    verdict = build_report(
        results, time.monotonic() - started, {each.transition for each in chosen if not each.breaks}
    )
    if options.json:
        report: dict[str, Any] = {**asdict(verdict), "well": verdict.passed}
        print(json.dumps(report, indent=2))
    else:
        print("\n".join(format_report(verdict)))
    return 0 if verdict.passed else 1


if __name__ == "__main__":
    sys.exit(main())
