"""The scripts in .ci/ report every failure, and `make help` lists every target."""

import fnmatch
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.real_time import find_reason_for_real_time
from tests.suites import is_listed_as_extended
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
ENTRY_FILES = {
    "new-seeds": ["tests/verify/seeds.py"],
    "etcd": ["tests/backends/etcd/*.py"],
    "proofs": ["proofs/**/*.py"],
    "tla": ["specs/bind/*.py"],
    "mutants": ["tests/mutants/*.py"],
    "engines": ["tests/engines/**/*.py"],
    "cuda": [
        "tests/engines/cuda/**/*.py",
        "tests/client/test_cuda.py",
        "tests/client/test_tensors.py",
        "tests/backends/test_tier_hbm.py",
    ],
}
"""By part of the release check, the code that it runs besides pinfold."""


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
    return set(re.findall(r"^FAILED +\d+ s +\d+ CPU s  (.+)", summary, re.MULTILINE))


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


def test_step_reports_its_own_cpu_seconds(clone: Path) -> None:
    busy = "import time\nwhile time.process_time() < 0.8: pass"
    script = f'source .ci/steps.sh; step busy {sys.executable} -c "{busy}"; step idle true'
    output = run_script(clone, "-c", script).stdout
    assert re.findall(r"(\d+) CPU s  (\w+)", output) == [("1", "busy"), ("0", "idle")]


def test_release_check_resumes_until_a_file_changes(clone: Path) -> None:
    run = run_script(clone, ".ci/release", failing="fetch_newer| spec$")
    assert run.returncode == 1
    assert list_failed_steps(run.stdout) == {"etcd", "tla"}
    assert {"new-seeds", "prove", "swarm", "explore"} <= set(list_make_targets_called(clone))

    assert run_script(clone, ".ci/release").returncode == 0
    assert list_make_targets_called(clone) == ["test", "spec"]

    (clone / "new.py").touch()
    assert run_script(clone, ".ci/release", "worlds").returncode == 0
    assert list_make_targets_called(clone) == ["explore"]


def run_release_check(clone: Path) -> set[str]:
    """Return the parts that were not skipped."""
    (clone / ".ci/run").write_text("")  # whose steps would look like parts
    run = run_script(clone, ".ci/release")
    assert run.returncode == 0, run.stderr
    ran = re.findall(r"^== (\S+) \(at minute \d+\)\n(?!already passed)", run.stdout, re.MULTILINE)
    return set(ran)


def test_edit_of_a_page_undoes_only_the_parts_that_read_it(clone: Path) -> None:
    every_part = run_release_check(clone)
    assert len(every_part) == 14
    readers = {
        "specs/results.md": {"ci"},
        "docs/results.svg": {"ci"},
        "README.md": {"ci", "package", "long-tests", "stalls", "engines"},
        "docs/engines/vllm.md": {"ci", "long-tests", "stalls", "engines", "cuda"},
        "tests/verify/fixed_seeds.txt": {"ci", "swarm", "new-seeds"},
        "specs/worlds/move.toml": every_part,
    }
    for file, parts in readers.items():
        (clone / file).parent.mkdir(parents=True, exist_ok=True)
        (clone / file).write_text("edited")
        assert run_release_check(clone) == parts, file


@pytest.mark.parametrize(
    ("file", "failed"), [("notes.md", set()), ("new.py", {"proofs", "unchanged files"})]
)
def test_edit_during_the_check_fails_its_readers(clone: Path, file: str, failed: set[str]) -> None:
    (clone / "bin/make").write_text(f'#!/bin/bash\n[ "$2" != prove ] || touch {file}\n')
    run = run_script(clone, ".ci/release", "worlds", "proofs")
    assert list_failed_steps(run.stdout) == failed


def list_entry_files(part: str) -> list[Path]:
    """Return the Python files with which a part of the release check starts."""
    if part == "stalls":
        tests = {str(file.relative_to(ROOT)): file for file in ROOT.glob("tests/**/test_*.py")}
        return [
            file
            for name, file in tests.items()
            if not find_reason_for_real_time(name)
            if not is_listed_as_extended(name)
            or re.search("mark.processes|NEEDS_ETCD", file.read_text())
        ]
    if part == "long-tests":
        tests = [file for file in ROOT.glob("tests/**/test_*.py") if "engines" not in file.parts]
        return [file for file in tests if re.search(r"mark\.(slow|nightly)\b", file.read_text())]
    files = [file for pattern in ENTRY_FILES[part] for file in ROOT.glob(pattern)]
    if part == "mutants":
        lists = "".join(file.read_text() for file in ROOT.glob("tests/mutants/*.toml"))
        files += [ROOT / name for name in re.findall(r'"(tests/\S+\.py)::', lists)]
    return files


def list_named_pages(files: list[Path]) -> set[str]:
    """Return the Markdown paths in the strings of these files, and of the helpers they import."""
    pages = set()
    seen = set(files)
    while files:
        text = files.pop().read_text()
        lines = [line for line in text.splitlines() if "tmp_path /" not in line]
        pages.update(re.findall(r'"([^"\s]+\.md)"', "\n".join(lines)))
        imports = re.findall(r"from ((?:tests|benchmarks)[\w.]*) import (\([^)]*|.*)", text)
        for module, names in imports:
            path = ROOT / module.replace(".", "/")
            paths = [path, *(path / name for name in re.findall(r"\w+", names))]
            helpers = {each.with_suffix(".py") for each in paths} - seen
            seen |= helpers
            files += filter(Path.is_file, helpers)
    return pages


@pytest.mark.parametrize("part", [*ENTRY_FILES, "long-tests", "stalls"])
def test_part_depends_on_the_pages_that_its_code_names(part: str) -> None:
    script = (ROOT / ".ci/release").read_text()
    table = dict(re.findall(r'^  \[(\S+)\]="(.*)"', script, re.MULTILINE))
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("specs/**/*.md")]
    paths = [str(page.relative_to(ROOT)) for page in pages]
    declared = [
        path for each in table.get(part, "").split() for path in fnmatch.filter(paths, each)
    ]
    for name in list_named_pages([ROOT / "tests/conftest.py", *list_entry_files(part)]):
        pattern = re.sub(r"{.*?}", "*", name)
        assert fnmatch.filter(declared, f"*{pattern}"), f"add {name} to also_reads in .ci/release"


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
