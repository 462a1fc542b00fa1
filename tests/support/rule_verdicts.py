"""Calls one rule of a checker on a step that a test has staged."""

from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.effects import Ready
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Tick
from pinfold.verify.promises.step import Step

CONFIG = DirectoryConfig()


def find_violation(rule, *arguments):
    """Return the message with which a rule rejects its arguments, or "" if it accepts them."""
    try:
        rule(*arguments)
    except InvariantViolation as violation:
        return str(violation)
    return ""


def make_step(before, after, event=None, answer=None, **outputs):
    """Return a step of the directory, which is a tick by default."""
    return Step(CONFIG, before, after, event or Tick(), "", Ready(**outputs), answer=answer)
