"""The simulator: quiescence under every profile, fault counts, determinism, and mutant
detection.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from pinfold.cli import main
from pinfold.core.client.calls import Do
from pinfold.core.commands import Ref
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import CopyId
from pinfold.verify.history import load_history
from pinfold.verify.history.check import check_history
from pinfold.verify.mutants import MUTANTS
from pinfold.verify.simulator import (
    BadRun,
    SimulationResult,
    checks,
    format_failure,
    format_result,
    make_plan,
    monitor,
    run_plan,
    run_twice,
    simulate,
    sum_results,
    worst_exit_code,
)
from pinfold.verify.simulator import api as simulator
from pinfold.verify.simulator.config import ClusterShape
from pinfold.verify.simulator.fault_actions import (
    FAULT_COUNTERS,
    FAULTS,
    make_disk_or_shared_store_read_only,
    redeploy,
    resize_node,
    roll_back,
    slow_store,
)
from pinfold.verify.simulator.faulty_io import Clock
from pinfold.verify.simulator.model import SPECS
from pinfold.verify.simulator.run import PROFILES, Failure, count_faults, run_simulation
from pinfold.verify.simulator.trace import find_first_difference
from tests.support.simulated_runs import generate_steps


def assert_passed(outcome: SimulationResult) -> SimulationResult:
    assert outcome.verdict == "fine", "\n".join(format_failure(outcome))
    return outcome


@pytest.mark.slow
@pytest.mark.parametrize("profile", PROFILES)
def test_profile_injects_all_its_faults_and_quiesces(profile: str) -> None:
    seeds = (6, 7, 11) if profile == "storm" else (5,)
    outcomes = [assert_passed(simulate(seed, steps=100, profile=profile)) for seed in seeds]
    for outcome in outcomes:
        assert outcome.history == "ok"
        assert outcome.history_ops > 40
        assert set(PROFILES[profile].required_faults) <= set(outcome.faults)
        assert outcome.missing == []
    if profile == "calm":
        assert outcomes[0].faults == {}
    total = sum_results(outcomes)
    assert total.events == sum(outcome.events for outcome in outcomes)
    if profile == "storm":
        assert len(total.rows_never_taken) < 80


def test_storm_fault_profile_includes_every_counted_fault() -> None:
    assert set(PROFILES["storm"].faults) == set(FAULTS)
    assert set(FAULT_COUNTERS) == set(FAULTS).union(
        *(PROFILES[name].faults for name in ("devices", "purges", "hot", "copies")),
        (roll_back, redeploy, resize_node, slow_store, make_disk_or_shared_store_read_only),
    )
    assert all(FAULT_COUNTERS.values())
    assert len(set(PROFILES["storm"].required_faults)) >= 25
    for name, profile in PROFILES.items():
        assert profile.name == name
        assert set(profile.faults) <= set(FAULT_COUNTERS)


def test_simulation_fails_if_required_fault_never_occurs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulator, "EXTRA_STEPS_MAX", 20)
    monkeypatch.setitem(FAULT_COUNTERS, next(iter(PROFILES["network"].faults)), ("pigs flown",))
    outcome = simulate(1, steps=20, profile="network")
    assert (outcome.verdict, outcome.code, outcome.missing) == ("hollow", 3, ["pigs flown"])
    assert "never happened: pigs flown" in format_failure(outcome)


@pytest.mark.parametrize(("seed", "profile"), [(20, "storm"), (35, "mixed")])
def test_loaded_state_is_durable_if_first_commit_fails(seed: int, profile: str) -> None:
    """A commit with an unknown outcome took effect, and the restarted directory loaded it.

    The restarted directory's first commit, which writes the leases, then failed too.
    """
    assert_passed(run_plan(make_plan(seed, steps=150, profile=profile)))


def test_duplicate_grant_does_not_restore_released_access_guard() -> None:
    """The engine releases a guard, and a duplicate `Guarded` arrives before `Let` reaches the node.

    The node may then move the bytes.
    """
    assert_passed(run_plan(make_plan(144, steps=400, profile="mixed")))


@pytest.mark.slow
def test_simulator_allows_newer_copy_to_appear_after_restore():
    """A client reads an adopted copy while a node that has not registered yet has newer content for
    the same group.
    """
    assert_passed(simulate(112, steps=150, profile="shipped"))


def test_simulator_detects_older_content_that_wins_by_being_replicated(monkeypatch):
    write_old = [("put", (0, 0, 0, 0, 3)), ("wait", (400,))]
    replace_without_n1 = [("pause_node", (0, 6)), ("wait", (2000,)), ("evict", (0, 0, 0))]
    write_new = [("wait", (200,)), ("put", (0, 0, 1, 0, 3)), ("wait", (400,))]
    rebuild_without_n2 = [("pause_node", (1, 7)), ("crash_directory", (1, 5)), ("wait", (2400,))]
    replicate = [("replicate", (0, 0, 2)), ("wait", (2400,)), ("wait", (2400,))]
    actions = (*write_old, *replace_without_n1, *write_new, *rebuild_without_n2, *replicate)
    plan = evolve(make_plan(0, steps=1, profile="memory"), actions=actions)
    assert_passed(run_plan(plan))
    monkeypatch.setattr(CopyId, "content_revision", property(lambda copy: copy.revision))
    assert "survived a restore, and is deleted" in "".join(format_failure(run_plan(plan)))


def test_simulator_undoes_wrong_disk_faults_before_final_checks() -> None:
    """Regression test: two nodes with foreign disks restarted endlessly."""
    disks = (
        ("put", (1, 5, 3, 0, 3)),
        ("wait", (300,)),
        ("drain", (1, 0, 1)),
        ("other_disk", (1, 4)),
        ("other_disk", (0, 7)),
    )
    assert_passed(run_plan(evolve(make_plan(32, steps=1, profile="mixed"), actions=disks)))


def test_virtual_seconds_bound_a_simulation() -> None:
    outcome = assert_passed(simulate(4, profile="calm", seconds=2))
    assert outcome.virtual_ms > 2_000
    assert outcome.reproduce == "pinfold simulate --seed 4 --profile calm --seconds 2"
    assert assert_passed(simulate(4, profile="calm", seconds=6)).actions > outcome.actions


def test_simulation_digest_is_independent_of_hash_seed() -> None:
    plan = make_plan(5, steps=40, profile="network")
    twice = assert_passed(run_twice(plan))
    assert twice == run_plan(plan), "the result must also match a run in this process"


HASH_ORDER_SCRIPT = """
from pinfold.verify.simulator import world
original = world.World._run_due_events
def run_in_hash_order(self):
    self.members = dict(sorted(self.members.items(), key=lambda item: hash(item[0])))
    return original(self)
world.World._run_due_events = run_in_hash_order
import sys
from pinfold.cli import main
sys.exit(main(sys.argv[1:]))
"""


def test_determinism_check_reports_first_line_where_traces_differ() -> None:
    outcome = run_twice(
        make_plan(5, steps=40, profile="calm"), [sys.executable, "-c", HASH_ORDER_SCRIPT]
    )
    assert (outcome.verdict, outcome.code, outcome.invariant) == ("violated", 12, "DET-1")
    message, first, second = outcome.what.split("\n")
    assert re.fullmatch(r"two runs of seed 5 differ from line \d+ of their traces on:", message)
    assert json.loads(first) != json.loads(second)
    assert outcome.reproduce.endswith(" --twice")


def test_silent_simulator_process_reports_its_exit_code() -> None:
    with pytest.raises(BadRun, match="seed 5 under PYTHONHASHSEED=1 exited with code 7: nothing"):
        run_twice(make_plan(5), [sys.executable, "-c", "import sys; sys.exit(7)"])


def test_seeds_and_profiles_give_distinct_digests() -> None:
    digests = {
        simulate(seed, steps=40, profile=profile).digest
        for seed in (1, 2)
        for profile in ("calm", "network")
    }
    assert len(digests) == 4


def test_first_trace_difference_names_the_line() -> None:
    assert find_first_difference(["a", "b"], ["a", "b"]) is None
    assert find_first_difference(["a", "b"], ["a", "c"]) == (2, "b", "c")
    assert find_first_difference(["a", "b"], ["a"]) == (2, "b", "")


def test_simulator_writes_reproducible_trace_and_history(tmp_path: Path) -> None:
    def run_and_read_files(folder: Path) -> tuple[list[str], list[str]]:
        folder.mkdir()
        outcome = assert_passed(
            run_plan(
                make_plan(6, steps=60, profile="network", trace=folder / "t", history=folder / "h")
            )
        )
        lines = (folder / "t").read_text().splitlines()
        documents = [json.loads(each) for each in lines]
        assert [document["n"] for document in documents] == list(range(1, len(lines) + 1))
        assert len(lines) == outcome.events + outcome.actions
        required_keys = {"n", "at", "who", "event"}
        assert all(
            required_keys <= set(document) <= required_keys | {"out", "sum"}
            for document in documents
        )
        verdict = check_history(load_history(folder / "h"))
        assert (verdict.status, verdict.ops) == ("ok", outcome.history_ops)
        return lines, (folder / "h").read_text().splitlines()

    assert run_and_read_files(tmp_path / "one") == run_and_read_files(tmp_path / "two")


def test_simulator_history_detects_duplicate_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two clients receive the same hold, which no single state machine can detect."""
    from pinfold.verify.history import record

    original = record._apply_response

    def duplicate_hold(op: Any, response: Any) -> Any:
        return [
            record.evolve(each, hold="h1.1.0") if each.op == "ref" and each.hold else each
            for each in original(op, response)
        ]

    monkeypatch.setattr(record, "_apply_response", duplicate_hold)
    outcome = simulate(1, steps=300, profile="calm")
    assert (outcome.verdict, outcome.code, outcome.invariant, outcome.history) == (
        "violated",
        12,
        "HOLD-1",
        "violated",
    )


MUTANT_PROFILES = {
    "orders_under_any_number": "storm",
    "holds_outlive_sessions": "storm",
    "free_ignores_guards": "storm",
    "two_owners": "network",
    "commands_apply_twice": "network",
    "answers_are_not_durable": "crashes",
}
"""Mutants, each with a profile that detects it quickly."""

SEEDS_MAX = 3


@pytest.mark.parametrize("mutant", MUTANT_PROFILES)
def test_simulator_detects_mutant_within_few_seeds(mutant: str) -> None:
    for seed in range(SEEDS_MAX):
        outcome = simulate(seed, steps=100, profile=MUTANT_PROFILES[mutant], mutant=mutant)
        if outcome.has_failed:
            assert outcome.verdict in ("violated", "stuck"), outcome.what
            return
    pytest.fail(f"the mutant survived {SEEDS_MAX} seeds", pytrace=False)


def test_simulated_mutants_span_at_least_six_bug_categories() -> None:
    assert len({MUTANTS[name].family for name in MUTANT_PROFILES}) >= 6


def test_mutant_is_removed_after_its_simulation() -> None:
    before = simulate(1, steps=40, profile="calm")
    assert simulate(1, steps=40, profile="calm", mutant="two_owners").has_failed
    assert simulate(1, steps=40, profile="calm") == before


def test_simulation_failure_ends_with_repro_command() -> None:
    outcome = simulate(3, steps=150, profile="network", mutant="two_owners")
    report = format_failure(outcome)
    lines = [text for text in report if text.startswith("REPRODUCE: ")]
    assert report[-1:] == lines
    assert outcome.invariant in report[-3]
    assert "the check itself may be wrong" in report[-2]
    assert 0 < len(outcome.story) <= 40
    arguments = shlex.split(lines[0].removeprefix("REPRODUCE: pinfold simulate"))
    assert arguments == [
        "--seed",
        "3",
        "--profile",
        "network",
        "--steps",
        "150",
        "--mutant",
        "two_owners",
    ]
    assert simulate(3, steps=150, profile="network", mutant="two_owners") == outcome


def test_shrunk_actions_reproduce_the_same_failure() -> None:
    outcome = run_plan(make_plan(3, steps=60, profile="calm", mutant="two_owners"), shorten=True)
    assert outcome.has_failed
    arguments = shlex.split(outcome.reproduce)
    actions = json.loads(arguments[arguments.index("--actions") + 1])
    assert len(actions) < 6
    again = run_plan(make_plan(3, profile="calm", mutant="two_owners", actions=actions))
    assert (again.invariant, again.what) == (outcome.invariant, outcome.what)


def test_unexpected_simulator_error_keeps_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_error(*_: object) -> None:
        raise ZeroDivisionError("on purpose")

    monkeypatch.setattr(checks, "check_stored_bytes", raise_error)
    outcome = simulate(1, steps=20)
    assert (outcome.verdict, outcome.code, outcome.has_failed) == ("broken", 1, True)
    assert "Traceback" in outcome.what
    assert "ZeroDivisionError: on purpose" in outcome.what


def test_run_that_never_quiesces_violates_liveness() -> None:
    def generate_actions(run: Any) -> Any:
        yield "put", (0, 0, 3, 1, 3)
        yield "wait", (500,)
        run.submit_call = lambda *_: 0  # no client can release its holds

    failure = run_simulation(1, ClusterShape(seed=1), generate_actions)
    assert isinstance(failure, Failure)
    assert isinstance(failure.error, InvariantViolation)
    assert failure.error.invariant == "LIVE-1"


def test_clock_is_never_put_back_below_zero() -> None:
    clock = Clock(100)
    clock.adjust(50, jump=-1_000)
    assert clock.local_time(60) == 10


def test_simulated_clocks_drift_and_jump() -> None:
    clock = Clock(5_000, 0, 1_100)
    assert (clock.local_time(0), clock.local_time(1_000)) == (5_000, 6_100)
    assert all(
        clock.local_time(clock.virtual_time(local))
        >= local
        > clock.local_time(clock.virtual_time(local) - 1)
        for local in range(5_001, 9_000, 37)
    )
    clock.adjust(1_000, jump=-600)
    assert (clock.local_time(1_000), clock.local_time(2_000)) == (5_500, 6_600)
    clock.adjust(2_000, rate=1_000)
    assert clock.local_time(3_000) == 7_600


def test_fault_is_counted_only_when_it_takes_effect() -> None:
    def generate_actions(run: Any) -> Any:
        yield from generate_steps(1, 7)
        assert count_faults(run) == {}
        yield "commit_fault", (0,)
        assert count_faults(run) == {}
        run.world.call("client/a", 9_999, Do(Ref(SPECS[0].group, "")), 500)
        run.on_reply = run.world.on_reply = lambda *_: None
        yield "advance", (50,)
        assert count_faults(run) == {"commits refused": 1}
        raise EndOfTest

    failure = run_simulation(1, ClusterShape(seed=1), generate_actions)
    assert isinstance(failure, Failure)
    assert isinstance(failure.error, EndOfTest), failure.error


class EndOfTest(Exception):
    """Ends a simulation once the test has made all its assertions."""


def corrupt_and_find_violation(
    monkeypatch: pytest.MonkeyPatch, corrupt: Callable[[Any], None]
) -> str:
    """Return the invariant that the full check reports after `corrupt` damages a cluster with one
    group.
    """
    monkeypatch.setattr(monitor, "FULL_CHECK_INTERVAL", 1)

    def generate_actions(run: Any) -> Any:
        yield from generate_steps(1, 7)
        corrupt(run)
        yield "advance", (50,)

    failure = run_simulation(1, ClusterShape(seed=1), generate_actions)
    assert isinstance(failure, Failure)
    assert isinstance(failure.error, InvariantViolation), failure.error
    return failure.error.invariant


def test_simulator_detects_bytes_silently_lost_by_tier(monkeypatch: pytest.MonkeyPatch) -> None:
    def lose_copy(run: Any) -> None:
        tiers = [tier for member in run.world.nodes() for tier in member.tiers.values()]
        tier = next(tier for tier in tiers if tier.copies())
        tier.lose(tier.copies()[0])

    assert corrupt_and_find_violation(monkeypatch, lose_copy) == "COPY-2"


def test_simulator_detects_store_that_drops_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    def drop_commits(run: Any) -> None:
        run.world.store._apply_batch = lambda batch: None
        run.world.call("client/a", 9_999, Do(Ref(SPECS[0].group, "")), 500)
        run.on_reply = run.world.on_reply = lambda *_: None

    assert corrupt_and_find_violation(monkeypatch, drop_commits) == "DUR-1"


def test_simulate_command_prints_text_and_json_results(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "--seeds", "1..2", "--steps", "40", "--profile", "calm"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[:2] == [format_result(simulate(seed, steps=40, profile="calm")) for seed in (1, 2)]
    assert lines[2].startswith("2 runs, 80 actions, ")
    assert main(["simulate", "--seed", "1", "--steps", "40", "--profile", "calm", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["code"] == 0
    assert SimulationResult(**document["runs"][0]) == simulate(1, steps=40, profile="calm")


def test_simulate_command_exits_with_worst_verdict(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "--seed", "1", "--profile", "calm", "--mutant", "two_owners"]) == 12
    out = capsys.readouterr().out
    assert (
        out.count(
            "REPRODUCE: pinfold simulate --seed 1 --profile calm --steps 400 --mutant two_owners\n"
        )
        == 1
    )
    outcome = simulate(1, steps=20, profile="calm")
    others = [evolve(outcome, verdict=verdict) for verdict in ("hollow", "stuck", "violated")]
    assert [
        worst_exit_code([]),
        worst_exit_code([outcome]),
        *(worst_exit_code([outcome, *others[:n]]) for n in (1, 2, 3)),
    ] == [0, 0, 3, 13, 12]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "pass --seed N or --seeds FROM..TO"),
        (["--seed", "1", "--seeds", "1..2"], "pass --seed N or --seeds FROM..TO"),
        (["--seeds", "4"], "--seeds takes FROM..TO, such as 0..99, not '4'"),
        (["--seeds", "4..2"], "--seeds takes FROM..TO, such as 0..99, not '4..2'"),
        (["--seed", "-1"], "-1 is not in the range"),
        (["--seed", "1", "--steps", "0"], "0 is not in the range"),
        (["--seed", "1", "--steps", "5", "--seconds", "5"], "pass --steps or --seconds, not both"),
        (["--seed", "1", "--profile", "hail"], "'hail' is not one of"),
        (["--seed", "1", "--mutant", "nobody"], "'nobody' is not one of"),
        (["--seeds", "1..2", "--trace", "t"], "require a single --seed"),
        (["--seed", "1", "--twice", "--shrink"], "cannot be combined with --actions or --shrink"),
        (["--seed", "1", "--actions", "["], "--actions is not valid JSON"),
        (["--seed", "1", "--actions", "{}"], "--actions must be a list"),
        (["--seed", "1", "--actions", '[["fly", [1]]]'], "a name among"),
        (["--seed", "1", "--actions", '[["put", [1]]]'], "takes 5 numbers"),
        (
            ["--seed", "1", "--steps", "8", "--profile", "calm", "--trace", "/nowhere/t"],
            "cannot write /nowhere/t",
        ),
    ],
)
def test_bad_simulate_flags_give_one_line_error(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["simulate", *arguments]) == 2
    error = capsys.readouterr().err
    assert message in error
    assert len(error.splitlines()) == 1


def test_unknown_simulator_profile_is_rejected() -> None:
    with pytest.raises(BadRun, match="unknown profile 'hail': choose one of calm, network"):
        simulate(1, profile="hail")


NO_DEPENDENCIES_SCRIPT = """
import sys, threading
for name in ("click", "lmdb", "msgspec", "numpy", "xxhash", "zmq"):
    sys.modules[name] = None
threading.Thread.start = None
from pinfold.verify.simulator import simulate
print(simulate(1, steps=40, profile="shipped").digest)
"""


@pytest.mark.slow
def test_simulator_needs_no_heavy_library_or_thread() -> None:
    """The simulator must run in a browser."""
    result = subprocess.run(
        [sys.executable, "-c", NO_DEPENDENCIES_SCRIPT], capture_output=True, text=True, check=False
    )
    assert result.stdout.strip() == simulate(1, steps=40, profile="shipped").digest, result.stderr
