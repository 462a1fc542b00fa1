"""A node's problems that its directory need not know, but `status` and `doctor` must.

Each is a counter of the node, whose name describes it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from urllib.parse import quote, unquote

from pinfold.loops.ignored_files import PROBLEM_CHARS_MAX
from pinfold.loops.logs import escape_unprintable

PROBLEM_PREFIX: Final = "node_problem."


def make_problem_counters(problems: Iterable[str]) -> dict[str, int]:
    """Return a counter for each problem that is not empty."""
    names = [quote(each[:PROBLEM_CHARS_MAX], " :", errors="replace") for each in problems if each]
    return {PROBLEM_PREFIX + name: 1 for name in names}


def list_node_problems(counters: Iterable[str]) -> list[str]:
    names = [name for name in counters if name.startswith(PROBLEM_PREFIX)]
    return sorted(escape_unprintable(unquote(name.removeprefix(PROBLEM_PREFIX))) for name in names)
