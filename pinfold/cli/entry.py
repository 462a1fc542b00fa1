"""The `pinfold` command line. This entry point has no dependencies; the commands need the extras.

`root` has the global options and maps each command to its module. `shared` has the helpers that all
commands use.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

from pinfold.platforms import require_linux

EXTRAS: Final = {
    "click": "cli",
    "zmq": "wire",
    "msgspec": "wire",
    "lmdb": "lmdb",
    "numpy": "tiers",
    "xxhash": "tiers",
    "prometheus_client": "metrics",
}
"""Libraries by import name, and the extra that brings each; `server` brings all."""

APART: Final = {"textual": "top"}
"""The same, of what a server does not need."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command line (that of the process by default); the exit code
    (docs/reference/errors.md).
    """
    try:
        require_linux("the command line")
        from pinfold.cli.root import run

        return run(arguments)
    except ImportError as error:
        library = (error.name or "").partition(".")[0]
        extra = "server" if library in EXTRAS else APART.get(library)
        if extra is None and not hasattr(error, "exit_code"):
            raise
        sentence = str(error)
        if extra is not None:
            sentence = (
                f"this command needs {library}, which is not installed: pip install "
                f"'pinfold[{extra}]'"
            )
        print(f"pinfold: {sentence}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("pinfold: interrupted", file=sys.stderr)
        return 1
