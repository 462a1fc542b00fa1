"""The scripts in .ci/ report every failure, and `make help` lists every target."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.world_share import SHARES, select_share

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = """#!/bin/bash
echo "$0 $*" >> "$CALLS"
mkdir -p .pytest_cache/d/pinfold
echo "skipped by $1" > .pytest_cache/d/pinfold/skipped
echo "1 passed"
[[ ! "$0 $*" =~ $FAILING ]]
"""
"""Stands in for each long check. It fails if its command line matches `FAILING`."""
TOOLS = ("make", "java", "chromium", "etcd", "etcdctl", "promtool", "weed", "kube-apiserver")
SCRIPTS = (".venv/bin/python", "tests/engines/run", "tests/backends/etcd/fetch_newer")


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    files = dict.fromkeys([*SCRIPTS, *(f"bin/{tool}" for tool in TOOLS)], PROGRAM)
    files[".gitignore"] = "/build\n/calls\n/.pytest_cache\n"
    files["conversation_trace.jsonl"] = ""
    files["specs/compatibility.md"] = ""
    for name, text in files.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost"]
    for command in (["init"], ["add", "."], ["commit", "-m", "Start"]):
        subprocess.check_output([*git, *command], cwd=tmp_path, env={"PATH": os.environ["PATH"]})
    return tmp_path


def run_script(clone: Path, *command: str, failing: str = "^$") -> subprocess.CompletedProcess[str]:
    (clone / "calls").write_text("")
    environment = {
        "PATH": f"{clone}/bin:{os.environ['PATH']}",
        "PINFOLD_TRACES": str(clone),
        "CALLS": str(clone / "calls"),
        "FAILING": failing,
    }
    return subprocess.run(
        ["bash", *command], cwd=clone, env=environment, capture_output=True, text=True, check=False
    )


def list_failed_steps(output: str) -> set[str]:
    summary = output.rpartition("== summary")[2]
    return set(re.findall(r"^FAILED +\d+ s  (.+)", summary, re.MULTILINE))


def list_make_targets_called(clone: Path) -> list[str]:
    return re.findall(r"/make (?:--\S+ )*(\S+)", (clone / "calls").read_text())


@pytest.mark.parametrize(
    ("failing", "steps"),
    [
        ("^$", set()),
        (" types$", {"types"}),
        ("--require-traces", {"tests that need more"}),
        ("make test$| docs$|engines/run --quick$", {"make test", "site", "engines"}),
    ],
)
def test_ci_runs_all_steps_and_reports_failures(clone: Path, failing: str, steps: set[str]) -> None:
    run = run_script(clone, ".ci/run", failing=failing)
    assert list_failed_steps(run.stdout) == steps
    assert run.returncode == bool(steps)
    assert run.stdout.endswith("\n1 passed\n")
    required = {"demo", "test", "test-extended", "lint", "types", "swarm", "explore-share"}
    assert set(list_make_targets_called(clone)) >= required


def test_release_check_resumes_until_a_file_changes(clone: Path) -> None:
    run = run_script(clone, ".ci/release", failing="fetch_newer| spec$")
    assert run.returncode == 1
    assert list_failed_steps(run.stdout) == {"etcd", "tla"}
    assert {"prove", "swarm", "explore"} <= set(list_make_targets_called(clone))

    assert run_script(clone, ".ci/release").returncode == 0
    assert list_make_targets_called(clone) == ["test", "spec"]

    (clone / "new.py").touch()
    assert run_script(clone, ".ci/release", "worlds").returncode == 0
    assert list_make_targets_called(clone) == ["explore"]


def test_new_seeds_change_only_with_the_packages_source(clone: Path) -> None:
    def select_seeds_after_adding(file: str) -> str:
        (clone / file).parent.mkdir()
        (clone / file).touch()
        run_script(clone, ".ci/release", "new-seeds")
        return re.findall(r"SWARM_SEEDS=(\S+)", (clone / "calls").read_text())[0]

    first = select_seeds_after_adding("core/a.py")
    assert select_seeds_after_adding("docs/a.md") == first
    assert select_seeds_after_adding("pinfold/a.py") != first


def test_release_check_refuses_an_unknown_part(clone: Path) -> None:
    run = run_script(clone, ".ci/release", "worlds", "world")
    assert run.returncode == 2
    assert "no part is named 'world'" in run.stderr
    assert list_make_targets_called(clone) == []


def test_each_world_is_in_one_share() -> None:
    worlds = list("abcdefghijklm")
    shares = [select_share(worlds, f"{commit:x}") for commit in range(SHARES)]
    assert sorted(world for share in shares for world in share) == worlds


def test_help_lists_every_target() -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    listing = subprocess.check_output(["make", "help"], cwd=ROOT, text=True)
    assert re.findall(r"^  ([a-z-]+) +\S", listing, re.MULTILINE) == targets
