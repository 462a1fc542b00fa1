"""The scripts in .ci/ report every failure, and `make help` lists every target."""

import fnmatch
import os
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.engines.seed_share import is_in_share
from tests.support.world_share import SHARES, select_share

ROOT = Path(__file__).resolve().parents[2]
COMMON_FILES = {
    "Makefile": "## Help\ntest:\n\tpytest\n",
    "pyproject.toml": 'version = "1.0"\n',
    "pinfold/__init__.py": '__version__ = "1.0"\n',
}
PROGRAM = """#!/bin/bash
echo "$0 $*" >> "$CALLS"
mkdir -p .pytest_cache/d/pinfold
echo "skipped by $1" > .pytest_cache/d/pinfold/skipped
echo "1 passed"
[[ ! "$0 $*" =~ $FAILING ]]
"""
"""Stands in for each long check. It fails if its command line matches `FAILING`."""
TOOLS = (
    "make",
    "java",
    "chromium",
    "firefox-esr",
    "etcd",
    "etcdctl",
    "promtool",
    "weed",
    "minio",
    "garage",
    "redis-server",
    "kube-apiserver",
)
SCRIPTS = (".venv/bin/python", "tests/engines/run", "tests/backends/etcd/fetch_newer")
ENTRY_FILES = {
    "new-seeds": ["tests/verify/seeds.py"],
    "comparison": ["benchmarks/comparison.py", "benchmarks/vllm_*.py"],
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
    files |= COMMON_FILES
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
    (clone / ".ci/run").write_text("")
    run = run_script(clone, ".ci/release", failing="fetch_newer| explore$")
    assert run.returncode == 1
    assert list_failed_steps(run.stdout) == {"etcd", "worlds"}
    assert "-m tests.soak" in (clone / "calls").read_text().splitlines()[-1]

    assert run_script(clone, ".ci/release").returncode == 0
    assert list_make_targets_called(clone) == ["test", "explore"]

    (clone / "constraints.txt").touch()
    assert run_script(clone, ".ci/release", "worlds").returncode == 0
    assert list_make_targets_called(clone) == ["explore"]


def run_release_check(clone: Path, *parts: str) -> list[str]:
    """Return the parts that were not skipped."""
    (clone / ".ci/run").write_text("")  # whose steps would look like parts
    run = run_script(clone, ".ci/release", *parts)
    assert run.returncode == 0, run.stderr
    return re.findall(r"^== (\S+) \(at minute \d+\)\n(?!already passed)", run.stdout, re.MULTILINE)


def test_release_runs_its_parts_only_after_the_drawn_seeds_have_passed(clone: Path) -> None:
    assert run_script(clone, ".ci/release", failing="new-seeds").returncode == 1
    assert list_make_targets_called(clone) == ["new-seeds"]
    assert run_script(clone, ".ci/release", failing="comparison").returncode == 1
    assert list_make_targets_called(clone) == ["new-seeds", "comparison"]
    assert " ".join(run_release_check(clone)) == "comparison ci package etcd long-tests worlds soak"


def test_guide_says_when_to_run_each_part() -> None:
    guide = (ROOT / "CONTRIBUTING.md").read_text()
    table = guide.partition("### Which change needs which check")[2].partition("###")[0]
    rows = [line for line in table.splitlines() if line.startswith("|")]
    assert set(read_patterns()) <= set(re.findall(r"`([\w-]+)`", "".join(rows)))


def test_edit_undoes_only_the_parts_that_it_touches(clone: Path) -> None:
    every_part = list(read_patterns())
    assert run_release_check(clone, *every_part) == every_part
    core_parts = "comparison ci long-tests worlds soak stalls swarm {}tla mutants deep-worlds"
    edits = [
        ("specs/results.md", "prose", "ci"),
        ("README.md", "prose", "ci package"),
        ("README.md", "```\nexample\n```\n", "ci package long-tests engines"),
        ("tests/verify/fixed_seeds.txt", "", "new-seeds ci swarm"),
        ("pinfold/engines/vllm/worker.py", "", "comparison ci long-tests engines stalls cuda"),
        ("core/directory/timers.py", "", core_parts.format("")),
        ("core/directory/records/table.py", "", core_parts.format("proofs ")),
        ("pyproject.toml", 'version = "1.1"\n', "new-seeds comparison ci package"),
        ("constraints.txt", "", " ".join(every_part)),
    ]
    for file, text, parts in edits:
        (clone / file).parent.mkdir(parents=True, exist_ok=True)
        (clone / file).write_text(text)
        assert run_release_check(clone, *every_part) == parts.split(), file


def test_stamps_ignore_only_comments_and_the_version(clone: Path) -> None:
    run_release_check(clone, "new-seeds", "swarm")
    edits = [
        ("Makefile", "# Note\n\n## Other help\ntest:\n\t@# Why\n\tpytest\n", ""),
        ("Makefile", "test:\n\tpytest -k '#'\n", "new-seeds swarm"),
        ("pinfold/__init__.py", '__version__ = "1.1"\n', "new-seeds"),
        ("pinfold/__init__.py", 'import os\n__version__ = "1.1"\n', "swarm"),
        ("pyproject.toml", 'version = "1.0"\npython_version = "4"\n', "new-seeds swarm"),
    ]
    for file, text, parts in edits:
        (clone / file).write_text(text)
        assert run_release_check(clone, "new-seeds", "swarm") == parts.split(), text


@pytest.mark.parametrize(
    ("file", "failed"), [("notes.md", set()), ("Makefile", {"proofs", "unchanged files"})]
)
def test_edit_during_the_check_fails_its_readers(clone: Path, file: str, failed: set[str]) -> None:
    (clone / "bin/make").write_text(f'#!/bin/bash\n[ "$2" != prove ] || echo x >>{file}\n')
    run = run_script(clone, ".ci/release", "worlds", "proofs")
    assert list_failed_steps(run.stdout) == failed


def list_entry_files(part: str) -> list[Path]:
    """Return the Python files with which a part of the release check starts."""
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


@cache
def read_patterns() -> dict[str, list[str]]:
    """Return, by part, the patterns of its files and of the pages whose code blocks it reads."""
    script = """source .ci/parts.sh
    for name in "${parts[@]}"; do echo "$name ${files_of[$name]} ${code_blocks_of[$name]}"; done"""
    lines = subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True).splitlines()
    return {name: patterns for name, *patterns in map(str.split, lines)}


def expand_pattern(pattern: str) -> set[str]:
    pattern = pattern.removeprefix("!")
    if pattern.startswith("**"):  # not in environments and build output
        pages = "*.md", "docs/**/*.md", "specs/**/*.md"
        return set().union(*map(expand_pattern, pages))
    found = ROOT.glob(f"{pattern}**/*" if pattern.endswith("/") else pattern)
    return {str(path.relative_to(ROOT)) for path in found}


def list_declared_files(part: str) -> set[str]:
    files = set()
    for pattern in read_patterns()[part]:
        found = expand_pattern(pattern)
        assert found, f"{pattern} in .ci/parts.sh matches no file"
        files = files - found if pattern.startswith("!") else files | found
    return files


def test_each_part_has_a_function_and_only_files_that_exist() -> None:
    functions = re.findall(r"^check_(\w+)\(", (ROOT / ".ci/parts.sh").read_text(), re.MULTILINE)
    assert sorted(read_patterns()) == sorted(name.replace("_", "-") for name in functions)
    assert all(map(list_declared_files, read_patterns()))


@pytest.mark.parametrize("part", [*ENTRY_FILES, "long-tests"])
def test_part_depends_on_its_code_and_on_the_pages_that_this_names(part: str) -> None:
    declared = list_declared_files(part)
    entry_files = list_entry_files(part)
    assert {str(file.relative_to(ROOT)) for file in entry_files} - declared == set()
    for name in list_named_pages([ROOT / "tests/conftest.py", *entry_files]):
        pattern = re.sub(r"{.*?}", "*", name)
        assert fnmatch.filter(declared, f"*{pattern}"), f"add {name} to .ci/parts.sh"


def test_mutants_depend_on_the_files_that_they_change() -> None:
    lists = "".join(file.read_text() for file in ROOT.glob("tests/mutants/*.toml"))
    changed = set(re.findall(r'^file = "(.*)"', lists, re.MULTILINE))
    assert changed
    assert changed - list_declared_files("mutants") == set()


def test_release_check_refuses_an_unknown_part(clone: Path) -> None:
    run = run_script(clone, ".ci/release", "worlds", "world")
    assert run.returncode == 2
    assert "no part is named 'world'" in run.stderr
    assert list_make_targets_called(clone) == []


def test_each_world_is_in_one_share() -> None:
    worlds = list("abcdefghijklm")
    shares = [select_share(worlds, f"{commit:x}") for commit in range(SHARES)]
    assert sorted(world for share in shares for world in share) == worlds


@pytest.mark.parametrize("count", [20, 80])
@pytest.mark.parametrize("version", ["0.{}.0", "1.2.{}", "0.{}.0.dev0"])
def test_four_releases_run_each_differential_seed_once(count: int, version: str) -> None:
    versions = map(version.format, range(8, 12))
    shares = [[seed for seed in range(count) if is_in_share(seed, each)] for each in versions]
    assert sorted(seed for share in shares for seed in share) == list(range(count))
    assert set(map(len, shares)) == {count // 4}


def test_help_lists_every_target() -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    listing = subprocess.check_output(["make", "help"], cwd=ROOT, text=True)
    assert re.findall(r"^  ([a-z-]+) +\S", listing, re.MULTILINE) == targets
