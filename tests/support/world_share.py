"""Model-check the share of the fast worlds that follows from the commit: `make explore-share`."""

import subprocess
import sys
from collections.abc import Sequence

from pinfold.verify.checker.world_file import list_fast_worlds

SHARES = 5


def select_share(worlds: Sequence[str], commit: str) -> Sequence[str]:
    return worlds[int(commit, 16) % SHARES :: SHARES]


if __name__ == "__main__":
    head = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True)
    options = [f"--world={name}" for name in select_share(list_fast_worlds(), head)]
    sys.exit(subprocess.call([sys.executable, "-m", "pinfold", "check", *options, *sys.argv[1:]]))
