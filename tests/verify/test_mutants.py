"""Tests of the kill matrix, which records which checks detect which mutants.

They cover the mutant registry, the test oracles, the forked jobs and the verdicts.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from pinfold.core.directory.records import transitions
from pinfold.core.errors import InvariantViolation
from pinfold.core.invariants import INVARIANTS as INVARIANT_IDS
from pinfold.testing import BAD_STORES
from pinfold.testing.faulty_tiers import BAD_TIERS
from pinfold.verify.mutants import MUTANTS as SHIPPED
from pinfold.verify.mutants.declaration import Mutant
from proofs.canaries import CANARIES
from tests.cases.mutants import MUTANTS as CASE_MUTANTS
from tests.model_based import test_mutants_die as model
from tests.mutants import fast, from_rows, kills, matrix, model_check, more, tests_run, tla_check
from tests.mutants.checks import Check
from tests.mutants.forked import Job, SendMessage, run_jobs_in_forked_processes
from tests.mutants.kills import (
    CRASH,
    INVARIANTS,
    Kill,
    do_kills_differ_in_driver_and_oracle,
    find_fastest_independent_kill_pair,
    format_failure,
    identify_oracle_that_raised,
)
from tests.mutants.reach import find_replaced_functions
from tests.mutants.record import FAMILIES, NULL_MUTANT
from tests.mutants.registry import load_mutants
from tests.mutation.guards import load_safety_checks

ROOT = Path(__file__).resolve().parents[2]
QUICK_MUTANT = "evicts_ignore_refs"
"""A mutant that its recorded checks detect quickly."""
RULES_WITH_SOURCE_EDITS = {"Purge"}
"""The protocol rules whose mutants are in tests/mutation/guards.toml instead."""
LAST_RATIONALE = "Paused directory"
"""The title of the last entry in specs/why.md that needs a mutant.

The entries up to this one describe failures that violate an invariant, leak, block or retry
forever.
"""


def read_protocol_rule_names() -> list[str]:
    section = (ROOT / "specs/protocol.md").read_text().partition("\n## Rules\n")[2]
    return re.findall(r"^### (.+)$", section, re.MULTILINE)


def read_design_rationale_titles() -> list[str]:
    _header, *names = re.findall(r"^\| (.+?) \|", (ROOT / "specs/why.md").read_text(), re.MULTILINE)
    return names


def collect_rules_broken_by_mutants() -> set[str]:
    """Return the rules, rationale rows and invariants that at least one mutant breaks."""
    return {name for mutant in load_mutants().values() for name in mutant.breaks.split("; ")}


def test_mutants_cover_every_bug_category_design_rule_and_invariant() -> None:
    listed = list(load_mutants().values())
    assert len(listed) >= 60
    assert {each.family for each in listed} == set(FAMILIES)
    cited = collect_rules_broken_by_mutants()
    assert set(read_protocol_rule_names()) - cited == RULES_WITH_SOURCE_EDITS
    rationales = read_design_rationale_titles()
    assert cited >= set(rationales[: rationales.index(LAST_RATIONALE) + 1])
    assert cited >= set(INVARIANT_IDS)


def test_mutants_cite_only_names_in_the_specs() -> None:
    """`TABLE` is the proofs' property that a transition ends in one of its listed states."""
    assert collect_rules_broken_by_mutants() - {
        *read_protocol_rule_names(),
        *read_design_rationale_titles(),
        *INVARIANT_IDS,
    } <= {"TABLE"}


def test_listed_regression_mutants_exist() -> None:
    _, _, table = (ROOT / "specs/mutants.md").read_text().partition("### Regression mutants")
    named = set(re.findall(r"`(\w+)`", table.partition("<!--")[0]))
    assert named
    assert named - set(load_safety_checks()) - set(load_mutants()) == set()


def test_registry_has_each_declared_mutant_once() -> None:
    registry = load_mutants()
    declared = [*CASE_MUTANTS, *model.MUTANTS]
    names = {each.name for each in declared} | {
        from_rows.format_faulty_transition_name(each) for each in CANARIES
    }
    assert names - set(registry) == {model.inject_bug_driver_sends_before_commit.name}, (
        "the one exception is the driver's half of `speaks_before_the_commit`"
    )
    assert {name for name in SHIPPED if name not in registry} == set()
    assert len([name for name in registry if name.startswith("store ")]) == len(BAD_STORES)
    assert len([name for name in registry if name.startswith("tier ")]) == len(BAD_TIERS)
    assert all(each.what and each.breaks for each in registry.values())


def test_mutant_patch_is_located_and_undone() -> None:
    before = dict(vars(transitions))
    assert "core/directory/records/transitions.py:abort_move" in find_replaced_functions(
        load_mutants()["aborts_keep_the_epoch"]
    )
    assert "core/directory/records/transitions.py:with_new_epoch" in find_replaced_functions(
        load_mutants()[model.inject_bug_epoch_never_rises.name]
    )
    assert find_replaced_functions(NULL_MUTANT) == set()
    assert dict(vars(transitions)) == before


def make_kill(driver: str, oracle: str, seconds: float = 1.0) -> Kill:
    return Kill("check", driver, "point", oracle, "", seconds)


def test_kills_are_independent_only_if_inputs_and_assertions_differ() -> None:
    assert do_kills_differ_in_driver_and_oracle(
        make_kill("seeds", "a.py"), make_kill("product", "b.py")
    )
    assert not do_kills_differ_in_driver_and_oracle(
        make_kill("seeds", INVARIANTS), make_kill("every order", INVARIANTS)
    )
    assert not do_kills_differ_in_driver_and_oracle(
        make_kill("seeds", "a.py"), make_kill("seeds", "b.py")
    )
    quick = [
        make_kill("seeds", INVARIANTS, 9.0),
        make_kill("product", INVARIANTS, 1.0),
        make_kill("examples", "a.py", 2.0),
    ]
    assert find_fastest_independent_kill_pair(quick) == (quick[1], quick[2])
    assert find_fastest_independent_kill_pair(quick[:2]) is None


def test_mutant_kill_is_attributed_to_the_file_that_raised() -> None:
    def identify_check_that_fails_action(action: Any) -> str:
        try:
            action()
        except Exception as error:  # noqa: BLE001  # the test needs the oracle of any exception
            return identify_oracle_that_raised(error)
        return ""

    def raise_violation() -> None:
        raise InvariantViolation("OWN-1", "two owners")

    assert identify_check_that_fails_action(lambda: transitions.with_new_version(None)) == CRASH  # type: ignore[arg-type]
    assert identify_check_that_fails_action(raise_violation) == "tests/verify/test_mutants.py"
    assert (
        identify_check_that_fails_action(
            lambda: more.inject_bug_sequence_window_is_unbounded.apply(None)
        )
        == CRASH
    ), "an error in a mutant's own code is a crash"


def test_model_checker_kill_is_not_attributed_to_builtin_invariants() -> None:
    """The checker is inside the package, but its properties are not the built-in invariants."""
    mutant = load_mutants()[QUICK_MUTANT]
    with mutant.inject():
        kill = model_check.run_model_checker(
            model_check.list_checker_configs_that_detect_mutant(mutant)[0], mutant
        )
    assert kill is not None
    assert kill.oracle == kills.PROMISES


def test_source_paths_used_to_attribute_mutant_kills_exist() -> None:
    prefixes = (
        *kills.PRODUCT,
        *kills.OWN_ORACLES,
        *kills.MUTANT_MODULES,
        *kills.HARNESSES,
        kills.FAULTY_BACKENDS,
    )
    assert [prefix for prefix in prefixes if not any(ROOT.glob(f"{prefix}*"))] == []


def test_forked_jobs_report_results_errors_and_timeouts() -> None:
    def spin_forever(send: SendMessage) -> None:
        send("begun")
        while True:
            pass

    def raise_lookup_error(send: SendMessage) -> None:
        raise LookupError("nothing there")

    jobs = [
        Job("good", lambda send: send(7), 5),
        Job("endless", spin_forever, 1),
        Job("broken", raise_lookup_error, 5),
    ]
    started = time.monotonic()
    done = {each.key: each for each in run_jobs_in_forked_processes(iter(jobs), 2)}
    assert (done["good"].messages, done["good"].end_reason) == ([7], "")
    assert (done["endless"].messages, done["endless"].end_reason) == (["begun"], "out of time")
    assert done["broken"].messages == [{"error": "LookupError: nothing there"}]
    assert time.monotonic() - started < 30


def make_fake_check(name: str, driver: str, oracle: str, is_broken: Any) -> Check:
    """Return a check with one input, which kills the mutant if `is_broken()` is true."""

    def report_kill_if_broken(check_input: str, mutant: Mutant) -> Kill | None:
        return Kill(name, driver, check_input, oracle, "seen") if is_broken() else None

    return Check(name, driver, "", ["p"], report_kill_if_broken)


def replay_mutant_against_check(check: Check) -> list[str]:
    """Replay two checks against one mutant, a working check and `check`, and return the reported
    problems.
    """
    mutant = load_mutants()[model.inject_bug_epoch_never_rises.name]
    shipped = transitions.with_new_epoch
    good = make_fake_check("good", "a", "a.py", lambda: transitions.with_new_epoch is not shipped)
    killers = {
        mutant.name: [
            Kill(each.name, each.driver, "p", f"{each.name}.py", "") for each in (good, check)
        ]
    }
    return fast.replay_recorded_kills(
        [mutant], {"good": good, check.name: check}, killers, 2, lambda line: None
    ).problems


def test_mutant_replay_reports_checks_that_miss_or_fail_on_correct_code() -> None:
    shipped = transitions.with_new_epoch
    assert (
        replay_mutant_against_check(
            make_fake_check("other", "b", "b.py", lambda: transitions.with_new_epoch is not shipped)
        )
        == []
    )
    assert (
        "other p"
        in replay_mutant_against_check(make_fake_check("other", "b", "b.py", lambda: False))[0]
    )
    assert (
        "the same oracle twice"
        in replay_mutant_against_check(
            make_fake_check("other", "b", "a.py", lambda: transitions.with_new_epoch is not shipped)
        )[0]
    )
    assert (
        "other fails on the unmodified code"
        in replay_mutant_against_check(make_fake_check("other", "b", "b.py", lambda: True))[0]
    )


def test_verdict_lists_surviving_mutants_and_checks_that_kill_none() -> None:
    first, second, third = list(load_mutants().values())[:3]
    cells = [
        matrix.MatrixEntry(first.name, "a", [make_kill("seeds", "a.py")]),
        matrix.MatrixEntry(first.name, "b", [make_kill("product", "b.py")]),
        matrix.MatrixEntry(second.name, "a", [make_kill("seeds", "a.py")]),
        matrix.MatrixEntry(third.name, "c"),
    ]
    verdict = matrix.compute_verdict([first, second, third], ["a", "b", "c"], cells, [])
    assert (verdict.survivors, verdict.without_pair, verdict.idle_checks, verdict.passed) == (
        [third.name],
        [second.name],
        ["c"],
        False,
    )
    assert set(verdict.pairs) == {first.name}


def test_each_mutants_recorded_killers_are_two_independent_checks() -> None:
    """Only the saved pairs are examined here. `make mutants` checks that every mutant has a pair of
    independent checks that kill it.
    """
    killers = fast.load_recorded_kills()
    assert [
        name
        for name, (first, second) in killers.items()
        if not do_kills_differ_in_driver_and_oracle(first, second)
    ] == []
    assert set(killers) <= set(load_mutants())


def test_test_names_cited_by_kill_matrix_exist() -> None:
    """A stale name would only slow down the deep run, and so would go unnoticed."""
    files = [
        *ROOT.glob("tests/**/test_*.py"),
        *ROOT.glob("tests/scenarios/*.txt"),
        *ROOT.glob("pinfold/testing/*.py"),
    ]
    sources = "\n".join(
        text for file in files for text in (file.name, file.stem, file.read_text(encoding="utf-8"))
    )
    names = {
        part
        for mutant in load_mutants().values()
        for name in mutant.tests
        for part in name.strip("[]").split("::")
    }
    names.update(tests_run.EXCLUDED_TESTS)
    assert [name for name in sorted(names) if name not in sources] == []


def test_mutants_command_confirms_recorded_killers_still_kill() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.mutants", "--mutant", QUICK_MUTANT, "--json"],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["wrong"] == []


def test_kill_message_omits_host_paths(tmp_path: Path) -> None:
    message = format_failure(
        ValueError(f"File '{kills.ROOT}/tests/a.py' has claimed {tmp_path}/store, and\nwaits")
    )
    assert message == "ValueError: File 'tests/a.py' has claimed , and waits"


def test_mutant_is_injected_afresh_for_each_input() -> None:
    """A stateful mutant must not be killed because of state that it kept from an earlier input."""
    seen: list[str] = []

    def report_kill_if_state_remains(check_input: str, mutant: Mutant) -> Kill | None:
        seen.append(check_input)
        return (
            Kill("unit", "examples", check_input, "some.py", "it was here before")
            if len(seen) > 1
            else None
        )

    stateful = Mutant("remembers", "client", "", "", lambda patcher: seen.clear())
    messages: list[Any] = []
    matrix.make_matrix_entry_task(
        stateful,
        Check("unit", "examples", "", ["a", "b", "c"], report_kill_if_state_remains),
        ["a", "b", "c"],
        9.0,
    )(messages.append)
    assert messages == [{"tried": 1}, {"tried": 2}, {"tried": 3}]


def test_each_tla_configuration_has_its_own_state_cache():
    """`make mutants` builds these configurations only where TLC is installed."""
    folders = {tla_check.get_tlc_state_cache_folder(name) for name in tla_check.SLICES}
    assert len(folders) == len(tla_check.SLICES)
