"""The model checker's deep run: saved results, their invalidation, the results page, and topics."""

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
    mutant_survived,
)
from pinfold.verify.checker.full_run import (
    SavedResultError,
    SavedResults,
    check_with_resume,
    code_digest,
    result_key,
)
from pinfold.verify.checker.world_file import WorldFile, load_world, parse_world
from tests.support.processes import until

SMALL = ("reader_dies", "lapse_forgotten")


@pytest.fixture(scope="module")
def small() -> list[WorldResult]:
    return [check_world(load_world(name)) for name in SMALL]


def kept_of(folder: Path, small: list[WorldResult]) -> SavedResults:
    kept = SavedResults(folder)
    kept.prepare_folder(False)
    for checked in small:
        file = load_world(checked.world)
        kept.put(result_key(file, file.states_max, code_digest()), checked)
    return kept


def worlds(*names: str) -> list[WorldFile]:
    return [load_world(name) for name in names]


def test_what_was_said_is_kept_and_only_the_rest_is_explored(
    tmp_path: Path, small: list[WorldResult]
) -> None:
    kept = kept_of(tmp_path / "kept", small[:1])
    told: list[tuple[str, bool]] = []

    def again(fresh: bool = False) -> list[WorldResult]:
        told.clear()
        files = worlds(*SMALL)
        return check_with_resume(
            files,
            states_max=None,
            jobs=1,
            saved=kept,
            fresh=fresh,
            on_result=lambda one, old: told.append((one.world, old)),
        )

    results = again()
    assert told == [("reader_dies", True), ("lapse_forgotten", False)]
    assert [(one.world, one.states, one.complete) for one in results] == [
        (one.world, one.states, one.complete) for one in small
    ]
    assert again() == results
    assert [old for _, old in told] == [True, True]
    again(fresh=True)
    assert [old for _, old in told] == [False, False]


def test_another_world_bound_or_code_is_another_question(
    tmp_path: Path, small: list[WorldResult]
) -> None:
    kept = kept_of(tmp_path, small)
    text = (
        'about = "A world that differs from the shipped one."\n[nodes.n1]\ndram = 1\n[groups.g]\n'
        "[clients]\n"
        'a = ["create g at n1"]\n'
    )
    file = parse_world("reader_dies", text)
    known = load_world("reader_dies")
    code = code_digest()
    assert kept.get("reader_dies", result_key(known, known.states_max, code)) == small[0]
    for key in (
        result_key(file, known.states_max, code),
        result_key(known, 5, code),
        result_key(known, known.states_max, "other"),
    ):
        assert kept.get("reader_dies", key) is None


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("{", "is damaged: delete it, or pass --fresh"),
        ("[1, 2]", "is not a saved result"),
        ('{"format": "another"}', "is not a saved result"),
        (None, "is damaged: delete it, or pass --fresh"),
    ],
)
def test_a_damaged_or_foreign_verdict_is_one_sentence(
    tmp_path: Path, small: list[WorldResult], text: str | None, said: str
) -> None:
    kept = kept_of(tmp_path, small)
    path = tmp_path / "reader_dies.json"
    if text is None:
        data = json.loads(path.read_text())
        del data["checked"]["states"]
        text = json.dumps(data)
    path.write_text(text)
    with pytest.raises(SavedResultError, match=said):
        check_with_resume(worlds(*SMALL), states_max=None, jobs=1, saved=kept)


def test_a_folder_that_can_t_be_made_is_one_sentence(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("")
    assert main(["check", "--all", "--deep", "--keep", str(tmp_path / "file" / "kept")]) == 2
    assert len(capsys.readouterr().err.strip().splitlines()) == 1


def test_the_section_is_written_in_the_place_of_the_old_one(
    tmp_path: Path, small: list[WorldResult]
) -> None:
    page = tmp_path / "results.md"
    page.write_text(
        f"# Results\n\n## Before\n\nfirst\n\n{full_run.TITLE}\n\nold\n\n## After\n\nlast\n"
    )
    for _ in range(2):
        full_run.update_results_page(page, small, 2)
    text = page.read_text()
    assert text.startswith("# Results\n\n## Before\n\nfirst\n\n")
    assert text.endswith("\n\n## After\n\nlast\n")
    assert "old" not in text
    assert text.count(full_run.TITLE) == 1
    assert f"2 worlds, {small[0].states + small[1].states:,} distinct states" in text
    assert "| reader_dies | no faults | 369 |" in text
    assert "| deferred frees | reader_dies |" in text
    assert "| replicas | **none** |" in text
    with pytest.raises(full_run.PageError):
        full_run.update_results_page(tmp_path / "no such page.md", small, 2)


def test_a_stopped_world_is_no_complete_one_in_the_section() -> None:
    tried = check_world(load_world("evict_recreate_one_slot"), states_max=50)
    lines = full_run.format_results_section([tried], 1)
    assert any("| 1 lapse, 1 early (**stopped**: 50 states) |" in line for line in lines)
    assert "Not complete: evict_recreate_one_slot." in lines


def test_each_named_mutant_is_looked_for_and_one_that_lives_is_told(tmp_path: Path) -> None:
    text = (
        'about = "One group is written and is there."\n'
        'kills = ["writes_outlive_sessions", "two_owners"]\n'
    )
    text += (
        "[nodes.n1]\ndram = 1\n[groups.g]\n[clients]\n"
        'a = ["create g at n1", "write g", "unpin g"]\n[faults]\nexpire = 1\n'
    )
    (tmp_path / "small.toml").write_text(text)
    found = check_mutants(["small"], folder=tmp_path)
    assert [(one.mutant, mutant_survived(one)) for one in found] == [
        ("writes_outlive_sessions", False),
        ("two_owners", True),
    ]
    assert "killed by" in format_mutant_result(found[0])
    assert "SURVIVED" in format_mutant_result(found[1])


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
def test_what_a_world_has_gone_through_is_said_and_nothing_else(
    world: str, topics: set[str]
) -> None:
    file = load_world(world)
    gone = set(check_world(file, states_max=5_000).topics)
    for fault, topic in (
        ("lapse", "lapse"),
        ("expire", "session expiry"),
        ("drop", "loss"),
        ("early", "early timers"),
    ):
        assert topic not in gone or file.budget(fault), (
            "a fault without a budget was reported as covered"
        )
    assert topics <= gone
    assert gone <= set(TOPICS)
    assert not gone & {
        "replicas",
        "a deposed directory still sending",
        "node-local instances",
        "duplication",
    }


def test_whatever_a_whole_run_went_through_no_topic_is_left_out() -> None:
    """`make explore` lists uncovered topics. Partial searches of these worlds cover them all."""
    shown = (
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
    seen = [check_world(load_world(name), states_max=6_000) for name in shown]
    assert build_json_report(seen)["topics_never_seen"] == []
    assert "topics not covered (0): none" in format_summary(seen)
    assert "crash of a client" in build_json_report(seen[1:])["topics_never_seen"]


@pytest.mark.parametrize(
    ("world", "states"),
    [
        ("recreate_at_once_deep", 11_000),
        pytest.param("replica_promotion_deep", 80_000, marks=pytest.mark.nightly),
    ],
)
def test_a_failed_write_or_lost_owner_beside_a_pinned_copy_is_no_eviction(world, states):
    """A failed write or a lost owner next to a pinned copy must not count as an eviction."""
    checked = check_world(load_world(world), states_max=states)
    assert checked.states > states, checked.what


def test_workers_end_with_whoever_started_them() -> None:
    """Workers exit even if the parent is killed; otherwise an abandoned run continues for hours."""
    script = (
        "import os, time\nfrom pinfold.verify.workers import make_worker_pool\n"
        "pool = make_worker_pool(1)\n"
        "print(pool.submit(os.getpid).result(), flush=True)\npool.submit(time.sleep, 60)\n"
        "time.sleep(60)\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, text=True
    ) as starter:
        assert starter.stdout is not None
        worker = Path("/proc", starter.stdout.readline().strip(), "stat")
        starter.kill()
        until(lambda: not worker.exists() or ") Z " in worker.read_text(), "the worker has exited")
