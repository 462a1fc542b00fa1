"""The engines and servers of a release, by default the last, as a baseline for the benchmarks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from functools import cache
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.engine_load import Measurement, Workload
from benchmarks.peers import ROOT, NotInstalledError
from tests.compatibility.releases import COMMITS

VERSION = next(iter(COMMITS))
_PREAMBLE = """
import json, os, sys
import pinfold

assert pinfold.__file__.startswith(os.getcwd()), pinfold.__file__
request = json.loads(sys.argv[1])
"""
_MIXES_PROGRAM = """
from benchmarks.engine_load import Workload, start_engines

system, workload, percents, seconds = request
with start_engines(system, Workload(*workload)) as engines:
    results = [engines.measure_mix(percent, seconds) for percent in percents]
print(json.dumps([[each.throughput, each.counts] for each in results]))
"""


@cache
def _extract_release(version: str) -> TemporaryDirectory[str]:
    command = ["git", "archive", COMMITS[version]]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise NotInstalledError(f"release {version} is missing: use a full clone")
    tree = TemporaryDirectory()
    subprocess.run(["tar", "-xC", tree.name], input=archive.stdout, check=True)
    return tree


def find_released_tree(version: str = VERSION) -> str:
    return os.path.realpath(_extract_release(version).name)


def run_in_tree(tree: str, program: str, request: object) -> Any:
    """Run a program with the code of `tree`. It reads `request`, and prints its result as JSON."""
    command = [sys.executable, "-c", _PREAMBLE + program, json.dumps(request)]
    output = subprocess.check_output(command, cwd=tree, env=os.environ | {"PYTHONPATH": tree})
    return json.loads(output)


def measure_released_mixes(
    system: str, workload: Workload, percents: Sequence[int], seconds: float
) -> list[Measurement]:
    tree = find_released_tree()
    request = [system, [workload.size, workload.capacity, workload.run], percents, seconds]
    return [
        Measurement(workload.size, throughput, Counter(counts), Counter())
        for throughput, counts in run_in_tree(tree, _MIXES_PROGRAM, request)
    ]
