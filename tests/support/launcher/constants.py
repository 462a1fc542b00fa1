"""Runs the `pinfold` command with other values for some constants, such as timeouts.

    python -P constants.py '{"MODULE:NAME": VALUE, ...}' ARGUMENT...

It imports nothing from the tests, so it also runs an earlier release.
"""

import json
import sys
from importlib import import_module

PROGRAM = [sys.executable, "-P", __file__]


def build_command(constants):
    """Return a command that takes the arguments of `pinfold`."""
    return [*PROGRAM, json.dumps(constants)]


def run(constants, arguments):
    for path, value in constants.items():
        module_name, name = path.split(":")
        module = import_module(module_name)
        current = getattr(module, name)  # a renamed constant must not go unnoticed
        setattr(module, name, current | value if isinstance(current, dict) else value)
    return import_module("pinfold.cli").main(arguments)


if __name__ == "__main__":
    sys.exit(run(json.loads(sys.argv[1]), sys.argv[2:]))
