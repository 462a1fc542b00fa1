"""The mutation tool (tests/mutation): mutant generation and the four outcomes of a trial."""

from __future__ import annotations

import json
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

from tests.mutation.mutants import IMPORT_TIME, Mutant, generate_mutants

ROOT = Path(__file__).resolve().parents[2]

SOURCE = '''\
"""Docstrings are not mutated."""
LIMIT: int = 3

def add(ctx, n: int = 1) -> int:
    if ctx.open:
        ctx.send(n)
    return n + LIMIT


class Box:
    def take(self):
        return not self.full
'''


def group_mutations_by_function(source: str) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for mutant in generate_mutants("core/toy.py", source):
        found.setdefault(mutant.function, []).append(mutant.change.partition("  =>  ")[2])
    return found


def test_mutation_generates_small_behavior_changes() -> None:
    assert group_mutations_by_function(SOURCE) == {
        IMPORT_TIME: ["LIMIT: int = None", "LIMIT: int = 4", "def add(ctx, n: int = 2) -> int:"],
        "add": ["if not ctx.open:", "pass", "ctx.send(None)", "return n - LIMIT"],
        "Box.take": ["return self.full"],
    }


def test_each_mutant_compiles_and_changes_one_line() -> None:
    mutants = generate_mutants("core/toy.py", SOURCE)
    assert len({mutant.source for mutant in mutants} | {SOURCE}) == len(mutants) + 1
    for mutant in mutants:
        compile(mutant.source, "toy", "exec")
        lines = zip(SOURCE.splitlines(), mutant.source.splitlines(), strict=True)
        assert [number for number, (before, after) in enumerate(lines, 1) if before != after] == [
            mutant.line
        ]


def test_mutant_key_is_stable_when_its_function_moves() -> None:
    def list_mutant_keys(source: str) -> list[str]:
        return [mutant.key for mutant in generate_mutants("core/toy.py", source)]

    moved = SOURCE.replace("LIMIT: int = 3\n", "LIMIT: int = 3\n\n\n")
    changed = SOURCE.replace("n + LIMIT", "n + n")
    assert list_mutant_keys(moved) == list_mutant_keys(SOURCE)
    assert len(set(list_mutant_keys(SOURCE)) - set(list_mutant_keys(changed))) == 1


TOY = """\
def double(n):
    return n * 2

def count_down(n):
    while n > 0:
        n = n - 1
    return n

def loose(n):
    return n * 2

def spare(n):
    return n + 1
"""
TESTS = """\
from toy import count_down, double, loose

def test_double():
    assert double(3) == 6

def test_loose():
    assert loose(0) == 0

def test_count_down():
    assert count_down(3) == 0
"""
SCRIPT = """\
import json, sys
from pathlib import Path
import pytest
from tests.mutants.forked import run_jobs_in_forked_processes as run_all
from tests.mutation import trial
from tests.mutation.mutants import generate_mutants

trial.TEST_CPU_S_MIN = 0.5
root = Path(sys.argv[1]).resolve()
mutants = generate_mutants("toy.py", (root / "toy.py").read_text())
found = {}

def body(tests, session):
    jobs = (session.make_mutant_job(tests, one, str(root / "toy.py")) for one in mutants)
    for done in run_all(jobs, 1):
        found[f"{done.key.function}: {done.key.change}"] = trial.parse_mutant_outcome(done)

session = trial.Session(trial.ReachProbes(root, mutants), root / "kept.json", body)
args = ["-q", "-p", "no:cacheprovider", "-c", str(root / "pytest.ini"), str(root)]
code = pytest.main(args, plugins=[session])
assert code == 0, code
print(json.dumps(found))
"""


def run_script(script: str, folder: Path) -> Any:
    run = subprocess.run(
        [sys.executable, "-c", script, str(folder)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    return json.loads(run.stdout.splitlines()[-1])


def test_mutation_run_tells_killed_hung_surviving_and_unreached_apart(tmp_path: Path) -> None:
    (tmp_path / "toy.py").write_text(TOY)
    (tmp_path / "test_toy.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = .\n")
    assert run_script(SCRIPT, tmp_path) == {
        "double: return n * 2  =>  return n / 2": ["killed", "test_toy.py::test_double"],
        "double: return n * 2  =>  return n * 3": ["killed", "test_toy.py::test_double"],
        "count_down: while n > 0:  =>  while n >= 0:": ["killed", "test_toy.py::test_count_down"],
        "count_down: while n > 0:  =>  while n > 1:": ["killed", "test_toy.py::test_count_down"],
        "count_down: n = n - 1  =>  n = None": ["killed", "test_toy.py::test_count_down"],
        "count_down: n = n - 1  =>  n = n + 1": ["timed out", "test_toy.py::test_count_down"],
        "count_down: n = n - 1  =>  n = n - 2": ["killed", "test_toy.py::test_count_down"],
        "loose: return n * 2  =>  return n / 2": ["survived", ""],
        "loose: return n * 2  =>  return n * 3": ["survived", ""],
        "spare: return n + 1  =>  return n - 1": ["not reached", ""],
        "spare: return n + 1  =>  return n + 2": ["not reached", ""],
    }


def test_module_level_mutant_is_tested_by_fresh_import(tmp_path: Path) -> None:
    (tmp_path / "toy_limit.py").write_text("LIMIT = 3\nLOOSE = 1\n")
    (tmp_path / "test_limit.py").write_text(
        "import toy_limit\n\ndef test_limit():\n    assert toy_limit.LIMIT < 4\n"
    )
    script = """\
import json, sys
from pathlib import Path
from tests.mutants.forked import run_jobs_in_forked_processes as run_all
from tests.mutation.fresh import make_fresh_import_job
from tests.mutation.mutants import generate_mutants
from tests.mutation.trial import parse_mutant_outcome

root = Path(sys.argv[1])
sys.path.insert(0, str(root))
path = root / "toy_limit.py"
mutants = generate_mutants("toy_limit.py", path.read_text())
jobs = (make_fresh_import_job(each, "toy_limit", path, [str(root)]) for each in mutants)
print(json.dumps([(done.key.change, parse_mutant_outcome(done)[0]) for done in run_all(jobs, 1)]))
"""
    assert run_script(script, tmp_path) == [
        ["LIMIT = 3  =>  LIMIT = None", "killed"],
        ["LIMIT = 3  =>  LIMIT = 4", "killed"],
        ["LOOSE = 1  =>  LOOSE = None", "survived"],
        ["LOOSE = 1  =>  LOOSE = 2", "survived"],
    ]


def test_mutation_configuration_names_existing_files() -> None:
    parts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pinfold"]["mutation"]
    named = [name for part in parts for names in part.values() for name in names]
    accepted = tomllib.loads((ROOT / "tests/mutation/accepted.toml").read_text())["accepted"]
    assert {ROOT / entry["module"] for entry in accepted} <= {
        path for part in parts for pattern in part["modules"] for path in ROOT.glob(pattern)
    }
    files = [name.rpartition("=")[2].partition("::")[0] for name in named]
    assert [name for name in files if not any(ROOT.glob(name))] == []
    assert isinstance(
        generate_mutants(
            "core/directory/records/holds.py",
            (ROOT / "core/directory/records/holds.py").read_text(),
        )[0],
        Mutant,
    )
