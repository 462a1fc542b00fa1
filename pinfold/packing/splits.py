"""Release 0.5's form of `Refusal.split`: digits in `holder`.

Messages have both forms, so a peer of either release finds its own. Stored records have only the
digits, which keeps their format.
"""

from __future__ import annotations

from itertools import groupby
from typing import Final

from attrs import evolve

from pinfold.core.errors import Refusal, Split, SplitPart
from pinfold.core.runs import MIXED_REUSE, TOO_LONG

CACHED: Final = "1"
NEW: Final = "0"
OTHER_NEW: Final = "2"
"""Alternates with `NEW` where two parts of new chunks meet."""
LENGTH_DIGITS_MAX: Final = 18


def add_digits(refusal: Refusal) -> Refusal:
    """Put a split into `holder`: the greatest length, or else a digit per chunk."""
    split = refusal.split
    if split is None or refusal.reason != "SplitRun":
        return refusal
    digits = ""
    for position, part in enumerate(split.parts):
        if part.is_cached:
            digits += CACHED * part.chunks
        elif refusal.check == MIXED_REUSE and position % 2:
            digits += OTHER_NEW * part.chunks
        else:
            digits += NEW * part.chunks
    return evolve(refusal, holder=digits or str(split.longest))


def replace_with_digits(refusal: Refusal) -> Refusal:
    return evolve(add_digits(refusal), split=None) if refusal.reason == "SplitRun" else refusal


def remove_digits(refusal: Refusal) -> Refusal:
    """Return a decoded refusal with only the typed form of its split."""
    if refusal.reason != "SplitRun" or not refusal.holder.isdecimal():
        return refusal
    return evolve(refusal, holder="", split=refusal.split or _parse_digits(refusal))


def _parse_digits(refusal: Refusal) -> Split:
    if refusal.check == TOO_LONG:
        return Split(longest=int(refusal.holder[:LENGTH_DIGITS_MAX]))
    parts = [SplitPart(len(list(part)), digit == CACHED) for digit, part in groupby(refusal.holder)]
    return Split(parts=tuple(parts))
