"""The `pinfold` command line.

The entry point has no dependencies; the commands need the optional extras.
"""

from pinfold.cli.entry import EXTRAS, main

__all__ = ["EXTRAS", "main"]
