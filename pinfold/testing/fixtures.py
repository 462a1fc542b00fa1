"""pytest fixtures for chaos tests.

Enable them with `pytest_plugins = ["pinfold.testing.fixtures"]`.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator

import pytest

from pinfold.processes.cluster import ClusterOptions
from pinfold.testing.chaos.cluster import ChaosCluster, list_running_clusters


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the report of each running cluster to a failure. A fixture never sees the exception."""
    report = yield
    if report.failed:
        for cluster in list_running_clusters():
            report.sections.append(("chaos cluster", cluster.format_report()))
    return report


@pytest.fixture
def chaos_options() -> ClusterOptions:
    """The configuration of `chaos_cluster`. Override or parametrize this fixture to change it."""
    return ClusterOptions(values={"node.dram": "64MiB", "node.ssd": "64MiB"})


@pytest.fixture
def chaos_shared_memory() -> bool:
    """Whether `chaos_cluster` uses shared memory, and so refuses network faults."""
    return False


@pytest.fixture
def chaos_cluster(
    chaos_options: ClusterOptions, chaos_shared_memory: bool
) -> Iterator[ChaosCluster]:
    """A running `ChaosCluster`.

    By default it has a directory, the nodes n1, n2 and n3, and a shared store named `shared`.
    """
    with ChaosCluster(chaos_options, shared_memory=chaos_shared_memory) as cluster:
        yield cluster
