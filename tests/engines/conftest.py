"""Fixtures shared by the engine tests."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

import pinfold
from pinfold.processes.cells import LocalCells
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.helpers import ON_CPU, make_model
from tests.engines.patches import LONG_LOOKUP_TIMEOUTS
from tests.engines.seed_share import is_left_out


def pytest_collection_modifyitems(config, items):
    left_out = [item for item in items if is_left_out(item, pinfold.__version__)]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]


@pytest.fixture(scope="module", autouse=True)
def cpu_only_environment():
    with patch.dict(os.environ, ON_CPU):
        yield


@pytest.fixture(autouse=True)
def _lower_thresholds(low_lookup_thresholds):
    pass


@pytest.fixture(name="model", scope="module")
def model_fixture(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("model") / "llama")


@pytest.fixture(scope="module")
def module_cluster(tmp_path_factory):
    with LocalCluster(
        ClusterOptions(("n1", "n2"), tmp_path_factory.mktemp("shared") / "cluster")
    ) as cluster:
        yield cluster


@pytest.fixture
def empty_tenant_options(module_cluster):
    """Adapter options for an empty tenant of a cluster with default settings."""
    return {"endpoint": module_cluster.endpoint, "tenant": os.urandom(8).hex()}


@pytest.fixture
def unreachable_endpoint():
    """An endpoint that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"tcp://127.0.0.1:{bound.getsockname()[1]}"


@pytest.fixture(name="cluster")
def cluster_fixture(tmp_path: Path) -> Iterator[LocalCluster]:
    values = {"node.dram": "256MiB", "node.ssd": "1GiB"}
    with LocalCluster(ClusterOptions(("n1", "n2"), tmp_path / "cluster", values)) as cluster:
        yield cluster


@pytest.fixture
def long_lookup_timeouts(monkeypatch):
    for name, value in LONG_LOOKUP_TIMEOUTS.items():
        monkeypatch.setattr(name, value)


@pytest.fixture
def two_cells(monkeypatch):
    """The cells `c1` and `c2`. A busy host must not make a lookup skip one."""
    connect = partial(pinfold.connect, cell_wait_ms=2_000)
    monkeypatch.setattr("pinfold.engines.chunks.connect", connect)
    values = {"node.dram": "32MiB", "node.ssd": "0B"}
    with LocalCells(2, ClusterOptions(("n1",), values=values, stores=())) as cells:
        yield cells
