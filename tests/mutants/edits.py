"""The format of test-only mutants: a source edit and its killer (specs/mutants.md).

Optional fields:

- `also`: Further edits, each with `file`, `line` and `without`.
- `hint`: Worlds or seeds to try first. A stale hint only costs time, and the runner prints a new
  one.
- `breaks`: Protocol rules, rows of the design rationale and invariants.
- `in_servers`: The edit also applies in the processes that the test starts.

An entry with only `name` and `test` stands for a shipped mutant.

Killers:

- `FILE::TEST`: A pytest test. A test that ends its process has failed, and so has one that exceeds
  its time limit only with the edit. Its subprocesses import the original code.
- `checkers`: Any world of `make explore` or seed of `make swarm` that reaches the edit. The edit
  must be in one file.
- `world NAME`, `swarm SEED`: One world or seed.
- `workload NAME`: 12 seeds of a dense simulator workload in `tests/mutants/workloads.py`.
- `mixed`, `calls`, `brief swarm`: Short runs of that simulator profile, from seed 0.
- `proof CONTRACT`: One obligation of `make prove`.
"""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path

from attrs import frozen

ROOT = Path(__file__).resolve().parents[2]
FILES = tuple(sorted(Path(__file__).parent.glob("*.toml")))


@frozen
class Edit:
    """`line` occurs once in `file` and is replaced by `without`. `test` must then fail.

    An entry without a `file` names a mutant of `pinfold.verify.mutants`.
    """

    name: str
    test: str
    file: str = ""
    line: str = ""
    without: str = ""
    also: Sequence[dict[str, str]] = ()
    hint: Sequence[str] = ()
    loses: str = ""
    breaks: str = ""
    in_servers: bool = False

    @property
    def is_killed_by_pytest(self) -> bool:
        return "::" in self.test

    def make_sources(self) -> dict[str, str]:
        """Return the edited files. Raise `ValueError` unless each fragment occurs exactly once."""
        sources: dict[str, str] = {}
        first = {"file": self.file, "line": self.line, "without": self.without}
        if not self.file:
            return sources
        for part in (first, *self.also):
            file = part["file"]
            line = part["line"]
            source = sources.get(file) or (ROOT / file).read_text(encoding="utf-8")
            if source.count(line) != 1:
                raise ValueError(
                    f"{self.name}: {line!r} occurs {source.count(line)} times, not once, in {file}"
                )
            sources[file] = source.replace(line, part["without"])
        return sources


def load_edits(files: Sequence[Path] = FILES) -> dict[str, Edit]:
    """Return the entries of these files by name."""
    edits: dict[str, Edit] = {}
    for file in files:
        for entry in tomllib.loads(file.read_text(encoding="utf-8"))["guard"]:
            if entry["name"] in edits:
                raise ValueError(f"two mutants are named {entry['name']}")
            edits[entry["name"]] = Edit(**entry)
    return edits
