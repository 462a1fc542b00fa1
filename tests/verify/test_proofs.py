"""The proof obligations are complete, the contracts match the table, and a sample is proved.

`make prove` proves all of them. `tests/verify/test_proofs_view.py` ties the proofs to real records.
"""

from __future__ import annotations

import inspect
import json
import subprocess
import sys
from pathlib import Path

import pytest

from pinfold.core.directory.records.table import TRANSITIONS
from pinfold.core.ids import State
from pinfold.core.invariants import INVARIANTS
from proofs import contracts as contract_functions
from proofs import obligations as obligations
from proofs.canaries import BY_NAME, CANARIES
from proofs.properties import EXISTENTIAL, INVARIANT_IDS, UNIVERSAL
from proofs.run import (
    ContractResult,
    analyze_contract,
    build_report,
    format_report,
    main,
    prove_contract,
)
from proofs.view import REQUIRED_PRECONDITIONS

ROOT = Path(__file__).resolve().parents[2]


def test_each_transition_has_a_proof_obligation_per_invariant() -> None:
    listed = {
        (contract.transition, contract.invariant) for contract in obligations.all_obligations()
    }
    assert len(listed) == len(obligations.all_obligations())
    for transition in TRANSITIONS:
        for invariant in INVARIANT_IDS:
            applies = invariant != "LIVE-1" or State.EVICTING in transition.next_states
            assert ((transition.name, invariant) in listed) == applies
    assert len(obligations.all_obligations()) > 1_000


def test_each_proof_obligation_has_a_crosshair_contract_function() -> None:
    proofs = [contract for contract in obligations.all_contracts() if not contract.breaks]
    assert {(contract.transition, contract.view) for contract in proofs} == {
        (transition.name, view) for transition in TRANSITIONS for view in ("Any", "Named")
    }
    assert len({contract.function for contract in obligations.all_contracts()}) == len(
        obligations.all_contracts()
    )
    for contract in obligations.all_contracts():
        # The contract must be in the source text, because CrossHair reads it from there.
        text = inspect.getsource(getattr(contract_functions, contract.function))
        assert text.count("    pre: ") == 2
        call = f'invariant_holds("{contract.breaks}", ' if contract.breaks else "postcondition("
        assert f"    post: {call}" in text


def test_obligations_command_prints_their_count(capsys: pytest.CaptureFixture[str]) -> None:
    assert obligations.main([]) == 0
    assert f"{len(obligations.all_obligations())} obligations" in capsys.readouterr().out
    assert obligations.main(["--what"]) == 2


def test_proved_invariants_are_the_specified_ones() -> None:
    assert set(EXISTENTIAL) <= set(UNIVERSAL)
    assert set(INVARIANT_IDS) - set(INVARIANTS) == {"TABLE"}


def test_each_state_and_invariant_has_a_deliberately_broken_transition() -> None:
    assert {canary.transition.state for canary in CANARIES} == set(State)
    assert {canary.breaks for canary in CANARIES} == set(INVARIANT_IDS)
    assert {canary.breaks for canary in CANARIES if canary.view == "Named"} >= {
        "COPY-2",
        "HOLD-1",
        "MOVE-1",
    }


def test_each_required_precondition_has_a_canary_that_omits_it() -> None:
    assert {
        check.name for transition in TRANSITIONS for check in transition.checks
    } >= REQUIRED_PRECONDITIONS
    left_out = {
        check.name
        for canary in CANARIES
        for check in BY_NAME[canary.transition.name].checks
        if check not in canary.transition.checks
    }
    assert left_out == REQUIRED_PRECONDITIONS


def make_contract_result(
    contract: obligations.Contract, verdict: str, invariant: str = ""
) -> ContractResult:
    return ContractResult(contract, invariant, verdict, verdict, 1, 0.1)


def test_proof_report_lists_refuted_and_undecided_proofs_and_missed_bugs() -> None:
    proof = next(
        contract
        for contract in obligations.all_contracts()
        if contract.transition == "LOCAL/LEAVE" and contract.view == "Any"
    )
    canary = next(contract for contract in obligations.all_contracts() if contract.breaks)
    good = build_report(
        [[make_contract_result(proof, "confirmed")], [make_contract_result(canary, "refuted")]],
        1.0,
        {"LOCAL/LEAVE"},
    )
    assert good.passed
    assert (good.obligations, good.confirmed, good.canaries) == (12, 12, 1)
    text = "\n".join(format_report(good))
    assert (
        "12 of 12 obligations confirmed over all paths, 0 resisted, 0 refuted; 1 of 1 "
        "canaries refuted"
    ) in text
    refuted = build_report(
        [[make_contract_result(proof, "refuted"), make_contract_result(proof, "refuted", "USE-1")]],
        1.0,
        {"LOCAL/LEAVE"},
    )
    assert not refuted.passed
    assert list(refuted.refuted) == ["LOCAL/LEAVE USE-1"]
    assert "REFUTED   LOCAL/LEAVE USE-1" in "\n".join(format_report(refuted))
    resisted = build_report(
        [
            [
                make_contract_result(proof, "resisted"),
                make_contract_result(proof, "resisted", "CAP-1"),
            ]
        ],
        1.0,
        {"LOCAL/LEAVE"},
    )
    assert not resisted.passed
    assert resisted.uncovered == ["LOCAL/LEAVE CAP-1"]
    assert "Covered by: NOTHING" in "\n".join(format_report(resisted))
    survived = build_report([[make_contract_result(canary, "confirmed")]], 1.0, set())
    assert not survived.passed
    assert "SURVIVED" in "\n".join(format_report(survived))


@pytest.mark.slow
def test_sample_proofs_pass_and_broken_transitions_are_refuted() -> None:
    command = [
        sys.executable,
        "-m",
        "proofs.run",
        "--json",
        "--jobs",
        "1",
        "--only",
        "^(canary_)?evict(ed|ing)_",
    ]
    run = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False
    )
    assert run.returncode == 0, run.stdout + run.stderr
    report = json.loads(run.stdout)
    assert report["well"]
    assert report["confirmed"] == report["obligations"] >= 80
    assert report["canaries"] >= 4


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # CrossHair inspects every class
@pytest.mark.slow
def test_failed_proof_is_rerun_per_invariant_to_find_the_culprit() -> None:
    canary = next(each for each in obligations.all_contracts() if each.breaks == "COPY-1")
    assert analyze_contract(canary).verdict == "refuted"
    as_proof = obligations.Contract(canary.function, canary.transition, canary.view)
    parts = prove_contract(as_proof)
    assert parts[0].verdict == "refuted"
    assert [part.invariant for part in parts[1:]] == [
        each for each in INVARIANT_IDS if each != "LIVE-1"
    ]


def test_proof_runner_prints_usage_on_bad_flag(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--jobs", "many"])
    assert "--jobs" in capsys.readouterr().err
