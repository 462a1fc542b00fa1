"""Run the type checker, one of CI's checks, on a mutant that survived the tests."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.mutation.mutants import Mutant

REJECTED = "rejected by mypy"


def find_type_error(mutant: Mutant, root: Path, folder: Path) -> str:
    """Return mypy's first error in the mutant's module, or "". `folder` keeps mypy's cache.

    An expression that mypy only calls redundant or unreachable is no error here: the mutants
    `x or True` and `x and False` stand for wrong conditions, which tests must detect.
    """
    path = Path("pinfold") / mutant.module.removeprefix("pinfold/")
    shadow = folder / "shadow.py"
    shadow.write_text(mutant.source)
    command = [sys.executable, "-m", "mypy", "--cache-dir", folder / "mypy", path]
    command += ["--disable-error-code=redundant-expr", "--disable-error-code=unreachable"]
    run = subprocess.run(
        [*command, "--shadow-file", path, shadow],
        cwd=root,
        capture_output=True,
        text=True,
        check=False,
    )
    if run.returncode > 1:
        raise RuntimeError(f"mypy failed: {run.stdout}{run.stderr}")
    return next((line for line in run.stdout.splitlines() if line.startswith(f"{path}:")), "")
