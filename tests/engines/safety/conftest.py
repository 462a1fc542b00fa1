"""Engines that all safety cases share, because starting one takes longer than its cases."""

import os
from contextlib import ExitStack
from functools import cache
from unittest.mock import patch

import pytest

from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.helpers import ON_CPU, make_lora, make_model


@pytest.fixture(scope="package")
def initial(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("initial") / "model")


@pytest.fixture(scope="package")
def trained(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("trained") / "model", 8)


@pytest.fixture(scope="package")
def endpoint(tmp_path_factory):
    folder = tmp_path_factory.mktemp("safety") / "cluster"
    with LocalCluster(ClusterOptions(("n1",), folder, {"node.dram": "512MiB"})) as cluster:
        yield cluster.endpoint


@pytest.fixture(scope="package")
def get_engines(tmp_path_factory, endpoint, initial):
    """A function that returns a driver's two engines, with the initial weights."""

    @cache
    def start_pair(driver):
        folder = tmp_path_factory.mktemp(driver.__name__)
        lora = make_lora(folder / "lora", 1)
        return stack.enter_context(driver.start_pair(initial, endpoint, folder, lora))

    def restore_pair(driver):
        for engine in start_pair(driver):
            engine.restore_weights(initial)
        return start_pair(driver)

    with patch.dict(os.environ, ON_CPU), ExitStack() as stack:
        yield restore_pair
