"""Loads of an engine in its own container, against a process in the node's namespaces."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.measure import FULL, RunSize, SectionResult, Table, format_figure, measure_in_turns
from tests.deploy.containers import REQUIREMENTS, ContainerNetwork, can_run_containers
from tests.deploy.deployments import (
    ENGINE_USER,
    SERVER_USER,
    Deployment,
    start_chart,
    start_compose,
)

RATIO_MIN = 0.75
"""Without shared memory, an engine would load at about half the rate."""
CHUNKS = 64
REPEATS = 8


def measure_ratio(start: Callable[..., Deployment], rounds: int) -> float:
    with TemporaryDirectory() as folder, ContainerNetwork(Path(folder)) as network:
        site = start(network, "512MiB")
        on_host = site.start_engine(site.node, SERVER_USER)
        contained = site.start_engine(site.engine, ENGINE_USER)
        on_host("store", "prompt", CHUNKS)
        assert "mapped" in on_host("list_slab_access"), "the baseline has no shared memory"
        contained("load", "prompt", CHUNKS)
        rates = measure_in_turns([contained, on_host], rounds, "load", "prompt", CHUNKS, REPEATS)
        return float(median(inside / outside for inside, outside in rates))


def run(size: RunSize) -> SectionResult:
    rounds = 15 if size is FULL else 3
    result = SectionResult(f"Loads of 2 MiB chunks; medians of {rounds} interleaved rounds.")
    if not can_run_containers():
        result.missing.append(f"this section {REQUIREMENTS}")
        return result
    ratios = {"Compose": measure_ratio(start_compose, rounds)}
    if shutil.which("helm"):
        ratios["Helm chart"] = measure_ratio(start_chart, rounds)
    else:
        result.missing.append("helm is missing: see CONTRIBUTING.md")
    title = "An engine in its own namespaces and as another user, relative to a host process"
    result.tables.append(
        Table(
            title, ("Settings", "Ratio"), [(name, format_figure(ratios[name])) for name in ratios]
        )
    )
    result.failures = [
        f"{name}: {ratio:.2f} of a host process, below {RATIO_MIN}"
        for name, ratio in ratios.items()
        if size is FULL and ratio < RATIO_MIN
    ]
    return result
