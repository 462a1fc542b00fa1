"""The model checker's deep run: saved results, their invalidation, the results page, and which
topics (faults and features) the worlds cover.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from pinfold.cli import main
from pinfold.verify.checker import full_run
from pinfold.verify.checker.check import (
    TOPICS,
    WorldResult,
    build_json_report,
    check_mutants,
    check_world,
    format_mutant_result,
    format_summary,
    has_mutant_survived,
)
from pinfold.verify.checker.full_run import (
    SavedResultError,
    SavedResults,
    check_worlds_reusing_saved_results,
    compute_code_digest,
    compute_result_key,
)
from pinfold.verify.checker.world_file import WorldFile, load_world, parse_world
from tests.support.waiting import wait_until

SMALL = ("reader_dies", "lapse_forgotten")


@pytest.fixture(scope="module")
def small_checker_results() -> list[WorldResult]:
    return [check_world(load_world(name)) for name in SMALL]


def save_results(folder: Path, results: list[WorldResult]) -> SavedResults:
    saved = SavedResults(folder)
    saved.prepare_folder()
    for result in results:
        file = load_world(result.world)
        saved.put(compute_result_key(file, file.states_max, compute_code_digest()), result)
    return saved


def load_checker_configs(*names: str) -> list[WorldFile]:
    return [load_world(name) for name in names]


@pytest.mark.slow
def test_resumed_check_explores_only_unsaved_worlds(
    tmp_path: Path, small_checker_results: list[WorldResult]
) -> None:
    saved = save_results(tmp_path / "kept", small_checker_results[:1])
    reported: list[tuple[str, bool]] = []

    def run_check(fresh: bool = False) -> list[WorldResult]:
        reported.clear()
        files = load_checker_configs(*SMALL)
        return check_worlds_reusing_saved_results(
            files,
            states_max=None,
            jobs=1,
            saved=saved,
            fresh=fresh,
            on_result=lambda result, was_saved: reported.append((result.world, was_saved)),
        )

    results = run_check()
    assert reported == [("reader_dies", True), ("lapse_forgotten", False)]
    assert [(result.world, result.states, result.complete) for result in results] == [
        (result.world, result.states, result.complete) for result in small_checker_results
    ]
    assert run_check() == results
    assert [was_saved for _, was_saved in reported] == [True, True]
    other_files = [saved.folder / "notes.txt", saved.folder / "package.json"]
    for path in other_files:
        path.write_text("{}")
    run_check(fresh=True)
    assert [was_saved for _, was_saved in reported] == [False, False]
    assert [path.read_text() for path in other_files] == ["{}", "{}"]


def test_saved_result_is_invalid_if_config_state_limit_or_code_changes(
    tmp_path: Path, small_checker_results: list[WorldResult]
) -> None:
    saved = save_results(tmp_path, small_checker_results)
    text = (
        'about = "A world that differs from the shipped one."\n[nodes.n1]\ndram = 1\n[groups.g]\n'
        "[clients]\n"
        'a = ["create g at n1"]\n'
    )
    file = parse_world("reader_dies", text)
    shipped = load_world("reader_dies")
    code = compute_code_digest()
    assert (
        saved.get("reader_dies", compute_result_key(shipped, shipped.states_max, code))
        == small_checker_results[0]
    )
    for key in (
        compute_result_key(file, shipped.states_max, code),
        compute_result_key(shipped, 5, code),
        compute_result_key(shipped, shipped.states_max, "other"),
    ):
        assert saved.get("reader_dies", key) is None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "is damaged: delete it, or pass --fresh"),
        ("[1, 2]", "is not a saved result"),
        ('{"format": "another"}', "is not a saved result"),
        (None, "is damaged: delete it, or pass --fresh"),
    ],
)
def test_damaged_or_foreign_saved_result_is_rejected(
    tmp_path: Path,
    small_checker_results: list[WorldResult],
    text: str | None,
    message: str,
) -> None:
    saved = save_results(tmp_path, small_checker_results)
    path = tmp_path / "reader_dies.json"
    if text is None:
        data = json.loads(path.read_text())
        del data["checked"]["states"]
        text = json.dumps(data)
    path.write_text(text)
    with pytest.raises(SavedResultError, match=message):
        check_worlds_reusing_saved_results(
            load_checker_configs(*SMALL), states_max=None, jobs=1, saved=saved
        )


def test_unusable_results_folder_gives_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("")
    assert main(["check", "--all", "--deep", "--keep", str(tmp_path / "file" / "kept")]) == 2
    assert len(capsys.readouterr().err.strip().splitlines()) == 1


def test_checker_results_replace_old_section_of_results_page(
    tmp_path: Path, small_checker_results: list[WorldResult]
) -> None:
    page = tmp_path / "results.md"
    page.write_text(
        f"# Results\n\n## Before\n\nfirst\n\n{full_run.TITLE}\n\nold\n\n## After\n\nlast\n"
    )
    for _ in range(2):
        full_run.update_results_page(page, small_checker_results, 2)
    text = page.read_text()
    assert text.startswith("# Results\n\n## Before\n\nfirst\n\n")
    assert text.endswith("\n\n## After\n\nlast\n")
    assert "old" not in text
    assert text.count(full_run.TITLE) == 1
    assert (
        f"2 worlds, {small_checker_results[0].states + small_checker_results[1].states:,} "
        "distinct states"
    ) in text
    assert "| reader_dies | no faults | 399 |" in text
    assert "| deferred frees | reader_dies |" in text
    assert "| replicas | **none** |" in text
    with pytest.raises(full_run.PageError):
        full_run.update_results_page(tmp_path / "no such page.md", small_checker_results, 2)


def test_results_page_marks_search_stopped_at_limit_as_incomplete() -> None:
    result = check_world(load_world("evict_recreate_one_slot"), states_max=50)
    lines = full_run.format_results_section([result], 1)
    assert any("| 1 lapse, 1 early (**stopped**: 50 states) |" in line for line in lines)
    assert "Not complete: evict_recreate_one_slot." in lines


def test_mutant_check_reports_killed_and_surviving_mutants(tmp_path: Path) -> None:
    text = (
        'about = "One group is written and is there."\n'
        'kills = ["writes_outlive_sessions", "two_owners"]\n'
    )
    text += (
        "[nodes.n1]\ndram = 1\n[groups.g]\n[clients]\n"
        'a = ["create g at n1", "write g", "unpin g"]\n[faults]\nexpire = 1\n'
    )
    (tmp_path / "small.toml").write_text(text)
    results = check_mutants(["small"], folder=tmp_path)
    assert [(result.mutant, has_mutant_survived(result)) for result in results] == [
        ("writes_outlive_sessions", False),
        ("two_owners", True),
    ]
    assert "killed by" in format_mutant_result(results[0])
    assert "SURVIVED" in format_mutant_result(results[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("world", "topics"),
    [
        ("reader_dies", {"readers inside", "deferred frees"}),
        ("lapse_forgotten", {"lapse", "return in the same boot"}),
        (
            "pipelined_commits",
            {"pipelined commits", "commit outcome unknown", "unsynced writes lost", "restart"},
        ),
        ("store_garbage", {"REMOTE states", "lapse"}),
        ("held_group", {"loss"}),
        (
            "move_crash_directory",
            {
                "crash of the directory",
                "crash between persist and send",
                "unsynced writes lost",
                "restart",
            },
        ),
    ],
)
def test_checker_reports_only_faults_and_features_that_world_exercises(
    world: str, topics: set[str]
) -> None:
    file = load_world(world)
    covered = set(check_world(file, states_max=5_000).topics)
    for fault, topic in (
        ("lapse", "lapse"),
        ("expire", "session expiry"),
        ("drop", "loss"),
        ("early", "early timers"),
    ):
        assert topic not in covered or file.get_fault_budget(fault), (
            "a fault without a budget was reported as covered"
        )
    assert topics <= covered
    assert covered <= set(TOPICS)
    assert not covered & {
        "replicas",
        "a deposed directory still sending",
        "node-local instances",
        "duplication",
    }


@pytest.mark.slow
def test_shipped_worlds_exercise_every_listed_fault_and_feature() -> None:
    """Even partial searches of these worlds cover every topic (a fault or feature to exercise).

    `make explore` lists any topic that is not covered.
    """
    names = (
        "client_dies",
        "deposed_directory",
        "evict_recreate_one_slot",
        "lapse_and_return",
        "move_crash_directory",
        "move_crash_node",
        "pipelined_commits",
        "reader_session_expiry",
        "replica_dies",
        "rotten_bytes",
        "tiers",
        "two_groups_one_room",
        "upload_dies",
        "writing",
    )
    results = [check_world(load_world(name), states_max=6_000) for name in names]
    assert build_json_report(results)["topics_never_seen"] == []
    assert "topics not covered (0): none" in format_summary(results)
    assert "crash of a client" in build_json_report(results[1:])["topics_never_seen"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("world", "states"),
    [
        ("recreate_at_once_deep", 11_000),
        pytest.param("replica_promotion_deep", 80_000, marks=pytest.mark.nightly),
    ],
)
def test_checker_does_not_mistake_failed_write_or_loss_for_eviction(world, states):
    """A failed write or a lost owner next to a pinned copy must not count as an eviction."""
    result = check_world(load_world(world), states_max=states)
    assert result.states > states, result.what


def test_checker_subprocesses_exit_with_their_parent() -> None:
    """The subprocesses exit even if the parent is killed. Otherwise an abandoned search would
    continue for hours.
    """
    script = (
        "import os, time\nfrom pinfold.verify.workers import make_worker_pool\n"
        "pool = make_worker_pool(1)\n"
        "print(pool.submit(os.getpid).result(), flush=True)\npool.submit(time.sleep, 60)\n"
        "time.sleep(60)\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdout is not None
        worker = Path("/proc", parent.stdout.readline().strip(), "stat")
        parent.kill()
        wait_until(
            lambda: not worker.exists() or ") Z " in worker.read_text(), "the worker has exited"
        )


def test_deep_alone_leaves_out_the_fast_worlds(monkeypatch, tmp_path):
    def record_tiers(files, **options):
        tiers.update(file.tier for file in files)
        return check_worlds_reusing_saved_results(load_checker_configs(SMALL[0]), **options)

    tiers = set()
    monkeypatch.setattr(full_run, "check_worlds_reusing_saved_results", record_tiers)
    assert main(["check", "--deep", "--keep", str(tmp_path)]) == 0
    assert tiers == {"deep"}
