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
from proofs import contracts as functions
from proofs import obligations as ob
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


def test_every_row_has_an_obligation_for_every_invariant_that_applies() -> None:
    listed = {(one.transition, one.invariant) for one in ob.all_obligations()}
    assert len(listed) == len(ob.all_obligations())
    for row in TRANSITIONS:
        for invariant in INVARIANT_IDS:
            applies = invariant != "LIVE-1" or State.EVICTING in row.next_states
            assert ((row.name, invariant) in listed) == applies
    assert len(ob.all_obligations()) > 1_000


def test_every_obligation_has_its_contracts_and_every_contract_its_function() -> None:
    proofs = [one for one in ob.all_contracts() if not one.breaks]
    assert {(one.transition, one.view) for one in proofs} == {
        (row.name, view) for row in TRANSITIONS for view in ("Any", "Named")
    }
    assert len({one.function for one in ob.all_contracts()}) == len(ob.all_contracts())
    for one in ob.all_contracts():
        # CrossHair reads the source text.
        text = inspect.getsource(getattr(functions, one.function))
        assert text.count("    pre: ") == 2
        call = f'invariant_holds("{one.breaks}", ' if one.breaks else "postcondition("
        assert f"    post: {call}" in text


def test_the_list_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert ob.main([]) == 0
    assert f"{len(ob.all_obligations())} obligations" in capsys.readouterr().out
    assert ob.main(["--what"]) == 2


def test_the_invariants_are_those_of_the_design() -> None:
    assert set(EXISTENTIAL) <= set(UNIVERSAL)
    assert set(INVARIANT_IDS) - set(INVARIANTS) == {"TABLE"}


def test_each_state_and_each_invariant_has_a_canary() -> None:
    assert {canary.transition.state for canary in CANARIES} == set(State)
    assert {canary.breaks for canary in CANARIES} == set(INVARIANT_IDS)
    assert {canary.breaks for canary in CANARIES if canary.view == "Named"} >= {
        "COPY-2",
        "HOLD-1",
        "MOVE-1",
    }


def test_each_check_on_which_a_proof_rests_is_left_out_by_a_canary() -> None:
    assert {check.name for row in TRANSITIONS for check in row.checks} >= REQUIRED_PRECONDITIONS
    left_out = {
        check.name
        for canary in CANARIES
        for check in BY_NAME[canary.transition.name].checks
        if check not in canary.transition.checks
    }
    assert left_out == REQUIRED_PRECONDITIONS


def said(contract: ob.Contract, verdict: str, invariant: str = "") -> ContractResult:
    return ContractResult(contract, invariant, verdict, verdict, 1, 0.1)


def test_a_verdict_names_what_is_refuted_what_resists_and_what_survives() -> None:
    proof = next(
        one for one in ob.all_contracts() if one.transition == "LOCAL/LEAVE" and one.view == "Any"
    )
    canary = next(one for one in ob.all_contracts() if one.breaks)
    good = build_report(
        [[said(proof, "confirmed")], [said(canary, "refuted")]], 1.0, {"LOCAL/LEAVE"}
    )
    assert good.passed
    assert (good.obligations, good.confirmed, good.canaries) == (12, 12, 1)
    text = "\n".join(format_report(good))
    assert (
        "12 of 12 obligations confirmed over all paths, 0 resisted, 0 refuted; 1 of 1 "
        "canaries refuted"
    ) in text
    refuted = build_report(
        [[said(proof, "refuted"), said(proof, "refuted", "USE-1")]], 1.0, {"LOCAL/LEAVE"}
    )
    assert not refuted.passed
    assert list(refuted.refuted) == ["LOCAL/LEAVE USE-1"]
    assert "REFUTED   LOCAL/LEAVE USE-1" in "\n".join(format_report(refuted))
    resisted = build_report(
        [[said(proof, "resisted"), said(proof, "resisted", "CAP-1")]], 1.0, {"LOCAL/LEAVE"}
    )
    assert not resisted.passed
    assert resisted.uncovered == ["LOCAL/LEAVE CAP-1"]
    assert "Covered by: NOTHING" in "\n".join(format_report(resisted))
    survived = build_report([[said(canary, "confirmed")]], 1.0, set())
    assert not survived.passed
    assert "SURVIVED" in "\n".join(format_report(survived))


def test_a_sample_is_confirmed_over_all_paths_and_its_canaries_are_refuted() -> None:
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
def test_a_contract_that_fails_is_settled_invariant_by_invariant() -> None:
    canary = next(one for one in ob.all_contracts() if one.breaks == "COPY-1")
    assert analyze_contract(canary).verdict == "refuted"
    as_proof = ob.Contract(canary.function, canary.transition, canary.view)
    parts = prove_contract(as_proof)
    assert parts[0].verdict == "refuted"
    assert [part.invariant for part in parts[1:]] == [
        one for one in INVARIANT_IDS if one != "LIVE-1"
    ]


def test_the_runner_says_how_it_is_used(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--jobs", "many"])
    assert "--jobs" in capsys.readouterr().err
