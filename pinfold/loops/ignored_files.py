"""Warnings about files that a directory ignores, which reach `status` as names of counters."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from urllib.parse import quote, unquote

from pinfold.loops.logs import escape_unprintable

FILE_PREFIX: Final = "ignored_file."
PROBLEM_CHARS_MAX: Final = 500


def make_file_counters(problems: Iterable[str]) -> dict[str, int]:
    """Return a counter for each problem that is not empty."""
    return {
        FILE_PREFIX + quote(problem[:PROBLEM_CHARS_MAX], " :", errors="replace"): 1
        for problem in problems
        if problem
    }


def list_ignored_files(counters: Iterable[str]) -> list[str]:
    names = [name.removeprefix(FILE_PREFIX) for name in counters if name.startswith(FILE_PREFIX)]
    return sorted(escape_unprintable(unquote(name)) for name in names)
