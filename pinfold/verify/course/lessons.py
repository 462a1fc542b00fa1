"""The lessons of the course (`docs/learn/`): for each, a bug and a small world that detects it.

A lesson is an edit of the production code, which the learner makes. `pinfold learn N` then checks
the lesson's world against the edited code and prints the shortest counterexample.
`check_broken_copy` makes the edit in a temporary copy, and leaves the learner's files unchanged.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from functools import partial
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from attrs import define

from pinfold.core.errors import WorldError
from pinfold.verify.checker.search import Explorable, Outcome, explore
from pinfold.verify.checker.state_view import step_in_words
from pinfold.verify.checker.world import World
from pinfold.verify.checker.world_file import load_world, parse_world
from pinfold.verify.course.toy_machine import ShelfWorld

ROWS: Final = "core/directory/records/transitions.py"
SHELF: Final = "shelf"
"""The world of lessons 1 and 6, which is defined in Python (`toy_machine.py`)."""

READER: Final = "moved_while_read"
OWN: Final = {
    READER: """
about = "A group moves from a node to a shared store while a client reads it."
setup = ["create g at n1", "write g", "unpin g"]
[nodes.n1]
dram = 1
[stores]
s1 = 1
[groups.g]
[clients]
a = ["pin g", "unpin g"]
b = ["move g to s1 pinned"]
"""
}
"""Worlds that only the course uses, in the format of `specs/worlds`."""

STEPS_MAX: Final = 10
SECONDS_MAX: Final = 5.0
"""Limits on each lesson's counterexample, so that it is quick to find and short to read."""


@define(frozen=True)
class Lesson:
    """A bug for the learner to introduce.

    `file`, relative to the package's folder, contains `right` exactly once. When `wrong` replaces
    it, the first of `worlds` finds a violation and the others do not.
    """

    name: str
    title: str
    file: str
    right: str
    wrong: str
    worlds: tuple[str, ...]


@define
class Seen:
    """The result of checking one world against the current code.

    `story` is the shortest counterexample, one line per step. `what` describes the violation.
    """

    world: str
    outcome: str
    invariant: str
    what: str
    story: list[str]
    states: int
    seconds: float

    @property
    def fine(self) -> bool:
        return self.outcome == Outcome.FINE.name


def _yes(check: str, asks: str) -> tuple[str, str]:
    """Return the source of a precondition, and of a version that always passes."""
    head = f"def {check}(g: Group, c: Copy, k: Known) -> bool:\n    return "
    return f"{head}{asks}\n", f"{head}True\n"


def _evicts(state: str) -> tuple[str, str]:
    head = (
        "def evict(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:\n"
        '    """`others` counts the copies that stay in the list (the absent ones without pins leave at once)."""\n'
    )
    return f"{head}    state = EVICTING if k.others else EVICTED\n", f"{head}    state = {state}\n"


def _retires(otherwise: str) -> tuple[str, str]:
    """Return the source that retires a move's old owner, and a faulty version of it."""
    head = (
        "def authority_retires(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | "
        "None:\n    return "
    )
    return (
        f"{head}in_role(o, RETIRING, k.grace_due) if o.role is AUTHORITATIVE else o\n",
        f"{head}{otherwise}\n",
    )


LESSONS: Final = (
    Lesson(
        "0_protocol", "the protocol and its invariants", ROWS, *_retires("o"), ("lost_messages",)
    ),
    Lesson(
        "1_machine",
        "deterministic state machines",
        "verify/course/toy_machine.py",
        'event.what == "end" and record.place is Place.WRITING and record.writer == who:',
        'event.what == "end" and record.place is Place.WRITING:',
        (SHELF,),
    ),
    Lesson(
        "2_life",
        "lifecycle and two-phase deletion",
        ROWS,
        *_evicts("EVICTED"),
        ("lapse_forgotten",),
    ),
    Lesson(
        "3_holds",
        "pins, references and leases",
        ROWS,
        *_yes("unpinned", "k.readable_pins == 0"),
        ("held_group",),
    ),
    Lesson(
        "4_moves",
        "migration and the commit point",
        ROWS,
        *_retires("in_role(o, FREEING) if o.role is AUTHORITATIVE else o"),
        (READER,),
    ),
    Lesson(
        "5_late",
        "fencing stale messages",
        "core/directory/handlers/membership.py",
        "    if node is None or not node.alive or node.incarnation != incarnation:\n"
        "        return None\n    return node\n",
        "    if node is None:\n        return None\n    return node\n",
        ("lapse_forgotten",),
    ),
    Lesson(
        "6_crashes",
        "durability and crash recovery",
        "core/driver.py",
        "        self._commit([write for ready in held for write in ready.persist])\n"
        "        for ready in held:\n            self._run(ready.send, ready.transfer, "
        "ready.reply)\n",
        "        for ready in held:\n            self._run(ready.send, ready.transfer, "
        "ready.reply)\n"
        "        self._commit([write for ready in held for write in ready.persist])\n",
        (SHELF,),
    ),
    Lesson(
        "7_proof",
        "the limits of model checking",
        ROWS,
        *_yes("unreferenced", "k.refs == 0"),
        ("held_group", "lost_messages"),
    ),
)


def package() -> Path:
    return Path(str(files("pinfold")))


def standing(lesson: Lesson) -> tuple[str, int]:
    """Return the status of a lesson's code, and the line of its edit (0 if unknown).

    The status is "whole" (original), "broken" (the lesson's edit) or "changed" (another edit).
    """
    text = (package() / lesson.file).read_text(encoding="utf-8")
    if lesson.wrong in text and lesson.right not in text.replace(lesson.wrong, ""):
        word, begins = "broken", text.index(lesson.wrong)
    elif text.count(lesson.right) == 1:
        word, begins = "whole", text.index(lesson.right)
    else:
        return "changed", 0
    pairs = enumerate(zip(lesson.right, lesson.wrong, strict=False))
    same = next((at for at, (one, other) in pairs if one != other), len(lesson.right))
    return word, text.count("\n", 0, begins + same) + 1


def explored(name: str) -> Seen:
    """Model-check a world against the current code."""
    world: Explorable
    if name == SHELF:
        world, told = ShelfWorld(), ShelfWorld().told
    else:
        whole = World(parse_world(name, OWN[name]) if name in OWN else load_world(name))
        world, told = whole.packed, partial(step_in_words, whole.cast)
    found = explore(world)
    story = [told(label) for _, label in found.path]
    return Seen(
        name,
        found.outcome.name,
        found.invariant,
        found.what,
        story,
        found.states,
        round(found.seconds, 3),
    )


_APART: Final = """
import json, sys
from attrs import asdict
from pinfold.verify.course.lessons import explored
print(json.dumps([asdict(explored(world)) for world in sys.argv[1:]]))
"""


def broken_apart(lesson: Lesson) -> list[Seen]:
    """Check a lesson's worlds against a temporary copy of the package that has the lesson's bug.

    Raises `WorldError` if the lesson's file is already modified or the copy fails to run.
    """
    if standing(lesson)[0] != "whole":
        raise WorldError(
            f"{lesson.file} is already modified: restore it first (`git checkout {lesson.file}`)"
        )
    with TemporaryDirectory(prefix="pinfold-learn-") as folder:
        shutil.copytree(package(), Path(folder, "pinfold"))
        edited = Path(folder, "pinfold", lesson.file)
        edited.write_text(
            edited.read_text(encoding="utf-8").replace(lesson.right, lesson.wrong), encoding="utf-8"
        )
        run = subprocess.run(
            [sys.executable, "-c", _APART, *lesson.worlds],
            cwd=folder,
            env={**os.environ, "PYTHONPATH": folder},
            capture_output=True,
            text=True,
            check=False,
        )
    if run.returncode:
        raise WorldError(f"the broken copy does not run: {run.stderr.strip().splitlines()[-1]}")
    return [Seen(**told) for told in json.loads(run.stdout)]
