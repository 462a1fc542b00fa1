"""The entry point of the `pinfold` command line.

It has no dependencies; the commands need the optional extras. `root` has the global options and
maps each command to its module. `common` has the helpers that all commands use.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

EXTRAS: Final = {
    "click": "cli",
    "zmq": "wire",
    "msgspec": "wire",
    "lmdb": "lmdb",
    "numpy": "tiers",
    "xxhash": "tiers",
    "prometheus_client": "metrics",
}
"""The extra that installs each library, by import name. The `server` extra includes them all."""

NON_SERVER_EXTRAS: Final = {
    "textual": "top",
    "coverage": "coverage",
    "tomlkit": "cli",
    "transitions": "cli",
}
"""The extra that installs each library that servers do not need."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command line, by default this process's, and return the exit code.

    docs/reference/errors.md lists the exit codes.
    """
    try:
        from pinfold.cli.root import run

        return run(arguments)
    except ImportError as error:
        library = (error.name or "").partition(".")[0]
        extra = "server" if library in EXTRAS else NON_SERVER_EXTRAS.get(library)
        if library == "click" and {"check", "learn", "simulate"} & set(arguments or sys.argv[1:]):
            extra = "cli"
        if extra is None and not hasattr(error, "exit_code"):
            raise
        message = str(error)
        if extra is not None:
            message = (
                f"this command needs {library}, which is not installed: pip install "
                f"'.[{extra}]' in a clone"
            )
        print(f"pinfold: {message}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("pinfold: interrupted", file=sys.stderr)
        return 1
