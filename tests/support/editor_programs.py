"""Programs for which the playground's editor must print what `pinfold check` prints."""

import io
import re
import sys
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import patch

from pinfold.cli import main

LEARN = Path(__file__).resolve().parents[2] / "docs" / "learn"


def read_examples(page):
    text = (LEARN / page).read_text(encoding="utf-8")
    return re.findall(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


TWO_PHASE, TWO_PHASE_OPTIONS, LIFECYCLE = read_examples("own_machine.md")
RING = """
def successors(state):
    yield "next", (state + 1) % 3
    yield "leave", 3
def has_left(state):
    return state == 3
def is_nine(state):
    return state == 9
"""
COUNTER = f"initial = 0\n{RING}invariants = [lambda state: state < 4]\n"
DOOR = """
from transitions import Machine
initial = "a"
machine = Machine(states=["a", "b"], initial=initial, transitions=[["go", "a", "b"]])
invariants = [lambda model: model.state != "b"]
"""

PROGRAMS = {
    "machine_beside_initial": ("machine", DOOR),
    "machine_beside_successors": ("machine", f"{DOOR}{RING}other = Machine()"),
    "machine_with_another_name": ("door", DOOR.replace("machine =", "door =")),
    "two_machines": ("machine", "from transitions import Machine\na, b = Machine(), Machine()"),
    "unused_goal": ("initial", f"{COUNTER}goal = has_left"),
    "misspelled_options": ("initial", COUNTER + "check_option = {'sometimes': [is_nine]}"),
    "property_under_main": (
        "initial",
        f"{COUNTER}if __name__ == '__main__': check_machine(0, successors, eventually=[is_nine])",
    ),
    "warning": (
        "initial",
        f"{COUNTER}import sys\nprint('careful', file=sys.stderr)\nprint('loaded')",
    ),
    "safety": ("initial", TWO_PHASE),
    "unfair_stop": ("initial", TWO_PHASE.replace("if any(", "if all(") + TWO_PHASE_OPTIONS),
    "liveness_lesson": ("initial", read_examples("9_liveness.md")[0]),
    "lifecycle": ("group", LIFECYCLE),
    "example": ("initial", COUNTER + "check_options = {'sometimes': [has_left]}"),
    "vacuous": ("initial", COUNTER + "check_options = {'sometimes': [is_nine]}"),
    "cycle_from_several_states": (
        "successors",
        RING + "check_options = {'initial_states': [0, 1], 'eventually': [has_left], "
        "'fair': lambda label: label == 'next'}",
    ),
    "bad_option": ("initial", COUNTER + "check_options = {'eventually': 3}"),
    "no_successors": ("initial", "initial = 0\ninvariants = []"),
    "step_raises": ("initial", COUNTER.replace("% 3", "% (2 - state)")),
    "random": ("initial", "import random\n" + COUNTER.replace(", 3", ", random.randint(3, 3)")),
}
"""For each title, the name that the command line needs, and the code."""


def run_check_command(folder, code, name):
    """Return what `pinfold check lock.py:NAME` prints for this code, without the diagram."""
    (folder / "lock.py").write_text(code, encoding="utf-8")
    with (
        chdir(folder),
        patch.object(sys, "path", list(sys.path)),
        redirect_stdout(io.StringIO()) as stdout,
        redirect_stderr(io.StringIO()) as stderr,
    ):
        main(["check", f"lock.py:{name}"])
    transcript, _, _ = stdout.getvalue().partition("\nstateDiagram-v2")
    return {"stdout": transcript, "stderr": stderr.getvalue()}
