"""The findings of `pinfold doctor`, and the result of a probe that has failed."""

from __future__ import annotations

from typing import Final

from attrs import evolve, frozen

OK: Final = "ok"
WARN: Final = "warn"
FAIL: Final = "fail"


@frozen
class Finding:
    """The result of one check.

    `what` names the subject, `verdict` is `ok`, `warn` or `fail`, and `sentence` is the message.
    """

    what: str
    verdict: str
    sentence: str


@frozen
class ProbeFailure:
    """Why a probe has no result."""

    message: str


def label_with_cell(findings: list[Finding], cell: str | None) -> list[Finding]:
    """Start each message with the name of `cell`, unless that is None."""
    if cell is None:
        return findings
    return [evolve(each, sentence=f"cell {cell}: {each.sentence}") for each in findings]
