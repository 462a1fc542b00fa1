"""The `pinfold` command line. This entry point has no dependencies; the commands need the
extras.
"""

from pinfold.cli.entry import EXTRAS, main

__all__ = ["EXTRAS", "main"]
