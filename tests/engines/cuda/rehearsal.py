"""Runs parts of `make gpu` on a CPU or on the stand-in."""

import json
import subprocess
import sys

from tests.engines.helpers import ROOT


def rehearse(folder, *arguments):
    """Require a pass that is marked as a rehearsal, and return the figures by part."""
    command = [sys.executable, "-m", "benchmarks.gpu", f"--out={folder}", f"--checkpoints={folder}"]
    subprocess.run([*command, *arguments], cwd=ROOT, check=True)
    summary = json.loads((folder / "figures.json").read_text())
    assert "must not be published" in summary["caveat"]
    return summary["parts"]
