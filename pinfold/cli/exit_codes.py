"""The exit codes of the command line, and the page that lists them (`python -m pinfold.cli.exit_codes > docs/exit_codes.md`)."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Final

from ..core.errors import REFUSALS, PinfoldError, Retry

MEANINGS: Final = {
    0: "Success.",
    1: "The operation failed or was refused.",
    2: "Usage or configuration error.",
    3: "The outcome is unknown. For a check: a limit was reached before it completed.",
    4: "The cluster is unreachable. The operation had no effect.",
    5: "Fenced or stale: a newer process or decision has taken over.",
    6: "Not found, or already exists.",
    11: "`pinfold check`: deadlock.",
    12: "`pinfold check`, `simulate`, `history check`: an invariant is violated.",
    13: "`pinfold check`, `simulate`: quiescence is unreachable (liveness).",
}

MODULES: Final = (
    "pinfold.backends.base", "pinfold.transport.base", "pinfold.core.driver", "pinfold.settings.sources",
    "pinfold.processes.probe", "pinfold.processes.cluster", "pinfold.loops.client",
)  # fmt: skip
"""Where errors of the world are declared."""

RETRIES: Final = {Retry.NEVER: "no", Retry.SAME_ID: "the same number", Retry.AFTER: "later"}


def _errors(kind: type[PinfoldError] = PinfoldError) -> list[type[PinfoldError]]:
    found = [kind] if "exit_code" in vars(kind) and kind is not PinfoldError else []
    for child in kind.__subclasses__():
        found += _errors(child)
    return sorted(set(found), key=lambda each: (each.exit_code, each.__name__))


def page() -> str:
    """The whole page, in Markdown."""
    for module in MODULES:
        import_module(module)
    lines = [
        "# Exit codes",
        "",
        "Made by `python -m pinfold.cli.exit_codes` from `core/errors.py`; a test compares.",
        "",
        "| code | meaning |",
        "|---|---|",
        *(f"| {code} | {meaning} |" for code, meaning in MEANINGS.items()),
        "",
        "`DeadlineReached` is 4 where surely nothing has happened. An answer after which nobody can tell whether it happened",
        "is 3, unless its own code is 4 or 5.",
        "",
        "## Answers",
        "",
        "| answer | code | surely did not happen | try again | meaning |",
        "|---|---|---|---|---|",
    ]
    for reason, info in sorted(REFUSALS.items(), key=lambda item: (item[1].exit_code, item[0])):
        definite = "yes" if info.definite else "not known"
        lines.append(f"| `{reason}` | {info.exit_code} | {definite} | {RETRIES[info.retry]} | {info.meaning} |")
    lines += ["", "## Errors of the world, and of settings", "", "| error | code | raised when |", "|---|---|---|"]
    for kind in _errors():
        if kind.__module__ in MODULES:
            first = " ".join((kind.__doc__ or "").split()).partition(". ")[0]
            first = first.removeprefix("Raised when ").removeprefix("Raised ")
            lines.append(f"| `{kind.__name__}` | {kind.exit_code} | {first.rstrip('.')} |")
    lines += ["", "Every other error of the world is 1. A traceback is a bug of ours.", ""]
    return "\n".join(lines)


if __name__ == "__main__":
    sys.stdout.write(page())
