"""Exit codes of the command line, and the text of docs/reference/errors.md."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Final

from pinfold.core.errors import REFUSALS, PinfoldError, RefusalError, Retry

MEANINGS: Final = {
    0: "Success.",
    1: "The operation failed or was refused.",
    2: "Usage or configuration error.",
    3: (
        "The outcome is unknown, or the operation continues. For a check: a limit was reached "
        "before it completed."
    ),
    4: "The cluster is unreachable. The operation had no effect.",
    5: "Fenced or stale: a newer process or decision has taken over.",
    6: "Not found, or already exists.",
    11: "`pinfold check`: deadlock.",
    12: "`pinfold check`, `simulate`, `history check`: an invariant is violated.",
    13: "`pinfold check`, `simulate`: quiescence is unreachable, or liveness is violated.",
}

MODULES: Final = (
    "pinfold.core.errors",
    "pinfold.loops.client.future",
    "pinfold.settings.errors",
    "pinfold.settings.keys",
    "pinfold.backends.base",
    "pinfold.backends.tier",
    "pinfold.transport.base",
    "pinfold.core.driver",
    "pinfold.embed.endpoint",
    "pinfold.processes.probe",
    "pinfold.processes.cluster",
    "pinfold.metrics.endpoint",
    "pinfold.verify.machine_states",
)
"""Modules that define the exceptions that users can see."""

RETRIES: Final = {Retry.NEVER: "no", Retry.SAME_ID: "resend", Retry.AFTER: "later"}


def format_errors_page() -> str:
    """Return the text of docs/reference/errors.md."""
    lines = [
        "# Errors and exit codes",
        "",
        "## Exit codes",
        "",
        "| Code | Meaning |",
        "|---|---|",
        *(f"| {code} | {meaning} |" for code, meaning in MEANINGS.items()),
        "",
        (
            "`DeadlineReached` exits with 4 if the call certainly had no effect. Any failure "
            "with an unknown outcome exits with 3,"
        ),
        "unless its own code is 4 or 5. A traceback from the command line is a bug in pinfold.",
        "",
        "## Refusals",
        "",
        (
            "A failed call raises `CallFailed`, whose `refusal.reason` is one of the following. "
            "Under Retry, *resend* means that the"
        ),
        (
            "same request, with the same sequence number, can be sent again, and *later* that a "
            "new request may succeed."
        ),
        (
            "For a bug report, `refusal.row` and `refusal.check` name the transition and the "
            "failed check."
        ),
        "",
        "| Reason | Exit code | Effect | Retry | Meaning |",
        "|---|---|---|---|---|",
    ]
    for reason, info in sorted(REFUSALS.items()):
        effect = "none" if info.definite else "unknown"
        lines.append(
            f"| `{reason}` | {info.exit_code} | {effect} | {RETRIES[info.retry]} | {info.meaning} |"
        )
    lines += [
        "",
        "## Exceptions",
        "",
        "| Exception | Base class | Exit code | Meaning |",
        "|---|---|---|---|",
    ]
    for module in MODULES:
        for name, cls in vars(import_module(module)).items():
            if isinstance(cls, type) and issubclass(cls, PinfoldError) and cls.__module__ == module:
                code = "by reason" if issubclass(cls, RefusalError) else cls.exit_code
                lines.append(
                    f"| `{name}` | `{cls.__bases__[0].__name__}` | {code} | "
                    f"{' '.join(str(cls.__doc__).split())} |"
                )
    return "\n".join([*lines, ""])


if __name__ == "__main__":
    sys.stdout.write(format_errors_page())
