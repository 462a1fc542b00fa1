"""The search for a world or seed that kills a listed mutant (tests/mutation/checkers.py)."""

from __future__ import annotations

import builtins
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutation.differences import HITS, add_probes, locate_change
from tests.mutation.inputs import ROOT

SOURCE = """
LIMIT = 3
def clamp(number, log):
    if number < 0:
        return 0
    log.append(number)
    if number > LIMIT:
        return LIMIT
    return number
"""


@pytest.mark.parametrize(
    ("old", "new", "number", "differences"),
    [
        ("> LIMIT", ">= LIMIT", 3, 1),
        ("> LIMIT", ">= LIMIT", 2, 0),
        ("> LIMIT", ">= LIMIT", -1, None),
        ("    log.append(number)\n", "", 2, 1),
        ("    log.append(number)\n", "", -1, None),
        ("log.append(number)", "log.append(abs(number))", 2, 0),
    ],
)
def test_probe_counts_differences_without_side_effects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, new: str, number: int, differences
) -> None:
    monkeypatch.setattr(builtins, "_probe", None, raising=False)
    (path := tmp_path / "clamp.py").write_text(SOURCE)
    change = locate_change(path, SOURCE.replace(old, new))
    names = {}
    log = []
    exec(add_probes(path, {"key": change}), names)  # noqa: S102
    assert names["clamp"](number, log) == max(0, number)
    assert log == [number] * (number >= 0)
    assert (change.function, HITS.pop("key", [None])[0]) == ("clamp", differences)


CAMPAIGN = """
import json
from tests.mutation.checkers import Campaign
from tests.mutation.inputs import ROOT
from tests.mutation.mutants import Mutant

file = "core/directory/handlers/pinning.py"
source = (ROOT / file).read_text()
start = source.index("def handle_pin(")
body = source.index(":\\n    ", source.index(") ->", start)) + 2
statements = {
    "violates": "from pinfold.core.errors import InvariantViolation as V; raise V('PIN-0', '')",
    "crashes": "[][0]",
    "spins": "while True: pass",
    "same": "pass",
}
mutants = [
    Mutant(file, "", f"{source[:body]}    {statement}\\n{source[body:]}", key)
    for key, statement in statements.items()
]
campaign = Campaign(["world move"], seconds=5, states=200)
campaign.run(mutants, lambda text: None)
print(json.dumps({k: [v.outcome, v.timed_out] for k, v in campaign.verdicts.items()}))
"""


@pytest.mark.slow
def test_only_a_violation_is_a_kill() -> None:
    command = [sys.executable, "-c", CAMPAIGN]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True)
    assert json.loads(done.stdout) == {
        "violates": ["killed", []],
        "crashes": ["crashed", []],
        "spins": ["survived", ["world move"]],
        "same": ["survived", []],
    }
