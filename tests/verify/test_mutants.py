"""Tests of the kill matrix: its registry, its oracles, its forked jobs and its verdicts."""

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
from pinfold.core.invariants import INVARIANTS as IDS
from pinfold.testing import BAD_STORES
from pinfold.testing.faulty_tiers import BAD_TIERS
from pinfold.verify.mutants import MUTANTS as SEEDED
from pinfold.verify.mutants.declaration import Mutant
from proofs.canaries import CANARIES
from tests.cases.mutants import MUTANTS as OF_CASES
from tests.model_based import test_mutants_die as model
from tests.mutants import fast, from_rows, kills, matrix, model_check, more, tests_run
from tests.mutants.checks import Check
from tests.mutants.forked import Job, Say, run_all
from tests.mutants.kills import CRASH, INVARIANTS, Death, independent, line_of, oracle_of, pair_of
from tests.mutants.reach import replaced_by
from tests.mutants.record import FAMILIES, NOTHING
from tests.mutants.registry import mutants
from tests.mutation.guards import guards

ROOT = Path(__file__).resolve().parents[2]
ONE = "evicts_ignore_refs"
"""A mutant that its killers detect quickly."""
RULES_WITH_SOURCE_EDITS = {"Purge"}
"""The protocol rules whose mutants are in tests/mutation/guards.toml instead."""
LAST_RATIONALE = "Paused directory"
"""The last row of specs/why.md that needs a mutant.

The rows down to it describe failures that violate an invariant, leak, block or retry forever.
"""


def read_rule_names() -> list[str]:
    section = (ROOT / "specs/protocol.md").read_text().partition("\n## Rules\n")[2]
    return re.findall(r"^### (.+)$", section, re.MULTILINE)


def read_rationale_names() -> list[str]:
    _header, *names = re.findall(r"^\| (.+?) \|", (ROOT / "specs/why.md").read_text(), re.MULTILINE)
    return names


def collect_citations() -> set[str]:
    """Return the rules, rationale rows and invariants that at least one mutant breaks."""
    return {name for mutant in mutants().values() for name in mutant.breaks.split("; ")}


def test_every_family_rule_why_and_invariant_has_a_mutant() -> None:
    listed = list(mutants().values())
    assert len(listed) >= 60
    assert {one.family for one in listed} == set(FAMILIES)
    cited = collect_citations()
    assert set(read_rule_names()) - cited == RULES_WITH_SOURCE_EDITS
    rationales = read_rationale_names()
    assert cited >= set(rationales[: rationales.index(LAST_RATIONALE) + 1])
    assert cited >= set(IDS)


def test_mutants_cite_only_names_in_the_specs() -> None:
    """`TABLE` is the proofs' property that a transition ends in one of its listed states."""
    assert collect_citations() - {*read_rule_names(), *read_rationale_names(), *IDS} <= {"TABLE"}


def test_what_plants_mended_defects_again_is_there() -> None:
    _, _, table = (ROOT / "specs/mutants.md").read_text().partition("### Regression mutants")
    named = set(re.findall(r"`(\w+)`", table.partition("<!--")[0]))
    assert named
    assert named - set(guards()) - set(mutants()) == set()


def test_every_fault_that_is_written_down_is_a_mutant_once() -> None:
    known = mutants()
    written = [*OF_CASES, *model.MUTANTS]
    there = {one.name for one in written} | {from_rows.name_of(one) for one in CANARIES}
    assert there - set(known) == {model.words_leave_before_they_are_durable.name}, (
        "the one exception is the driver's half of `speaks_before_the_commit`"
    )
    assert {name for name in SEEDED if name not in known} == set()
    assert len([name for name in known if name.startswith("store ")]) == len(BAD_STORES)
    assert len([name for name in known if name.startswith("tier ")]) == len(BAD_TIERS)
    assert all(one.what and one.breaks for one in known.values())


def test_what_is_planted_is_taken_away_again_and_is_found_where_it_is() -> None:
    before = dict(vars(transitions))
    assert "core/directory/records/transitions.py:abort_move" in replaced_by(
        mutants()["aborts_keep_the_epoch"]
    )
    assert "core/directory/records/transitions.py:with_new_epoch" in replaced_by(
        mutants()[model.an_epoch_lasts_for_ever.name]
    )
    assert replaced_by(NOTHING) == set()
    assert dict(vars(transitions)) == before


def death(driver: str, oracle: str, seconds: float = 1.0) -> Death:
    return Death("check", driver, "point", oracle, "", seconds)


def test_two_kills_are_independent_if_neither_driver_nor_oracle_is_shared() -> None:
    assert independent(death("seeds", "a.py"), death("product", "b.py"))
    assert not independent(death("seeds", INVARIANTS), death("every order", INVARIANTS))
    assert not independent(death("seeds", "a.py"), death("seeds", "b.py"))
    quick = [
        death("seeds", INVARIANTS, 9.0),
        death("product", INVARIANTS, 1.0),
        death("examples", "a.py", 2.0),
    ]
    assert pair_of(quick) == (quick[1], quick[2])
    assert pair_of(quick[:2]) is None


def test_the_oracle_is_the_file_that_judged() -> None:
    def judged(work: Any) -> str:
        try:
            work()
        except Exception as error:  # noqa: BLE001  # the test needs the oracle of any exception
            return oracle_of(error)
        return ""

    def violated() -> None:
        raise InvariantViolation("OWN-1", "two owners")

    assert judged(lambda: transitions.with_new_version(None)) == CRASH  # type: ignore[arg-type]
    assert judged(violated) == "tests/verify/test_mutants.py"
    assert judged(lambda: more.windows_have_no_end.apply(None)) == CRASH, (
        "an error in a mutant's own code is a crash"
    )


def test_model_checker_violation_has_its_own_oracle() -> None:
    """The checker is inside the package, but its properties are not the built-in invariants."""
    mutant = mutants()[ONE]
    with mutant.inject():
        kill = model_check.run(model_check.first(mutant)[0], mutant)
    assert kill is not None
    assert kill.oracle == "pinfold/verify/checker/properties.py"


def test_paths_that_classify_oracles_exist() -> None:
    prefixes = (*kills.PRODUCT, *kills.OWN_ORACLES, *kills.FAULTS, *kills.WORLDS, kills.BAD)
    assert [prefix for prefix in prefixes if not any(ROOT.glob(f"{prefix}*"))] == []


def test_children_say_what_they_found_and_are_ended_when_their_time_is_up() -> None:
    def endless(say: Say) -> None:
        say("begun")
        while True:
            pass

    def broken(say: Say) -> None:
        raise LookupError("nothing there")

    jobs = [
        Job("good", lambda say: say(7), 5),
        Job("endless", endless, 1),
        Job("broken", broken, 5),
    ]
    begun = time.monotonic()
    done = {one.key: one for one in run_all(iter(jobs), 2)}
    assert (done["good"].said, done["good"].ended) == ([7], "")
    assert (done["endless"].said, done["endless"].ended) == (["begun"], "out of time")
    assert done["broken"].said == [{"error": "LookupError: nothing there"}]
    assert time.monotonic() - begun < 30


def wrong_if(name: str, driver: str, oracle: str, broken: Any) -> Check:
    """Return a check with one input, which kills the mutant if `is_broken()` is true."""

    def run(point: str, mutant: Mutant) -> Death | None:
        return Death(name, driver, point, oracle, "seen") if broken() else None

    return Check(name, driver, "", ["p"], run)


def attempted(check: Check) -> list[str]:
    """Return the fast run's problems for a mutant whose killers are a working check and `check`."""
    mutant = mutants()[model.an_epoch_lasts_for_ever.name]
    shipped = transitions.with_new_epoch
    good = wrong_if("good", "a", "a.py", lambda: transitions.with_new_epoch is not shipped)
    killers = {
        mutant.name: [
            Death(one.name, one.driver, "p", f"{one.name}.py", "") for one in (good, check)
        ]
    }
    return fast.attempt(
        [mutant], {"good": good, check.name: check}, killers, 2, lambda line: None
    ).wrong


def test_fast_run_reports_stale_killers_and_false_alarms() -> None:
    shipped = transitions.with_new_epoch
    assert (
        attempted(wrong_if("other", "b", "b.py", lambda: transitions.with_new_epoch is not shipped))
        == []
    )
    assert "other p" in attempted(wrong_if("other", "b", "b.py", lambda: False))[0]
    assert (
        "the same oracle twice"
        in attempted(
            wrong_if("other", "b", "a.py", lambda: transitions.with_new_epoch is not shipped)
        )[0]
    )
    assert (
        "other fails on the unmodified code"
        in attempted(wrong_if("other", "b", "b.py", lambda: True))[0]
    )


def test_the_verdict_names_who_lives_who_is_lonely_and_which_check_is_idle() -> None:
    one, other, third = list(mutants().values())[:3]
    cells = [
        matrix.Cell(one.name, "a", [death("seeds", "a.py")]),
        matrix.Cell(one.name, "b", [death("product", "b.py")]),
        matrix.Cell(other.name, "a", [death("seeds", "a.py")]),
        matrix.Cell(third.name, "c"),
    ]
    verdict = matrix.judge([one, other, third], ["a", "b", "c"], cells, [])
    assert (verdict.alive, verdict.lonely, verdict.idle, verdict.well) == (
        [third.name],
        [other.name],
        ["c"],
        False,
    )
    assert set(verdict.pairs) == {one.name}


def test_the_known_killers_are_two_independent_ones_each_of_mutants_that_there_are() -> None:
    """`make mutants` checks that every mutant has such a pair."""
    killers = fast.known()
    assert [name for name, (one, two) in killers.items() if not independent(one, two)] == []
    assert set(killers) <= set(mutants())


def test_the_tests_that_were_made_for_a_mutant_are_there() -> None:
    """A stale name would only slow down the deep run, and so would go unnoticed."""
    files = [
        *ROOT.glob("tests/**/test_*.py"),
        *ROOT.glob("tests/scenarios/*.txt"),
        *ROOT.glob("pinfold/testing/*.py"),
    ]
    there = "\n".join(
        text for file in files for text in (file.name, file.stem, file.read_text(encoding="utf-8"))
    )
    words = {
        part
        for mutant in mutants().values()
        for word in mutant.tests
        for part in word.strip("[]").split("::")
    }
    words.update(tests_run.EXCLUDED_TESTS)
    assert [word for word in sorted(words) if word not in there] == []


def test_a_mutant_dies_by_its_two_killers_which_pass_without_it() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.mutants", "--mutant", ONE, "--json"],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["wrong"] == []


def test_what_a_kill_said_is_kept_without_the_paths_of_this_machine(tmp_path: Path) -> None:
    said = line_of(
        ValueError(f"File '{kills.ROOT}/tests/a.py' has claimed {tmp_path}/store, and\nwaits")
    )
    assert said == "ValueError: File 'tests/a.py' has claimed , and waits"


def test_a_fault_is_not_found_out_by_what_it_remembers_of_another_point() -> None:
    """A stateful mutant must not be killed because of state that it kept from an earlier input."""
    seen: list[str] = []

    def run(point: str, mutant: Mutant) -> Death | None:
        seen.append(point)
        return (
            Death("unit", "examples", point, "some.py", "it was here before")
            if len(seen) > 1
            else None
        )

    forgetful = Mutant("remembers", "client", "", "", lambda patcher: seen.clear())
    said: list[Any] = []
    matrix.work(
        forgetful, Check("unit", "examples", "", ["a", "b", "c"], run), ["a", "b", "c"], 9.0
    )(said.append)
    assert said == [{"tried": 1}, {"tried": 2}, {"tried": 3}]
