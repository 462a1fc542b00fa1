"""The engines and servers of a release, as a baseline for the benchmarks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from tempfile import TemporaryDirectory

from benchmarks.engine_load import Measurement, Servers, Workload
from benchmarks.peers import ROOT, NotInstalledError
from tests.compatibility.releases import COMMITS

VERSION = next(iter(COMMITS))
_PROGRAM = """
import json, os, sys
import pinfold
from benchmarks.engine_load import Workload, start_engines

assert pinfold.__file__.startswith(os.getcwd()), pinfold.__file__
system, workload, percents, seconds = json.loads(sys.argv[1])
with start_engines(system, Workload(*workload)) as engines:
    results = [engines.measure_mix(percent, seconds) for percent in percents]
print(json.dumps([[each.throughput, each.counts] for each in results]))
"""
_SERVERS_PROGRAM = """
import json, os, sys
import pinfold
from benchmarks.engine_load import TCP, start_servers

assert pinfold.__file__.startswith(os.getcwd()), pinfold.__file__
with start_servers(TCP, int(sys.argv[1])) as servers:
    print(json.dumps([servers.address, servers.pids]), flush=True)
    sys.stdin.read()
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


def find_released_tree(version: str) -> str:
    return os.path.realpath(_extract_release(version).name)


@contextmanager
def start_released_servers(version: str, capacity: int) -> Iterator[Servers]:
    """Like `start_servers` without access keys, with the code of a release."""
    tree = find_released_tree(version)
    with subprocess.Popen(
        [sys.executable, "-c", _SERVERS_PROGRAM, str(capacity)],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": tree},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        yield Servers(*json.loads(process.stdout.readline()))


def measure_released_mixes(
    system: str, workload: Workload, percents: Sequence[int], seconds: float
) -> list[Measurement]:
    tree = find_released_tree(VERSION)
    request = [system, [workload.size, workload.capacity, workload.run], percents, seconds]
    command = [sys.executable, "-c", _PROGRAM, json.dumps(request)]
    output = subprocess.check_output(command, cwd=tree, env=os.environ | {"PYTHONPATH": tree})
    return [
        Measurement(workload.size, throughput, Counter(counts), Counter())
        for throughput, counts in json.loads(output)
    ]
