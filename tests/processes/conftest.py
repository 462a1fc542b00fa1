"""Fixtures for the tests with real processes."""

import shutil

import pytest

from tests.support.etcd_server import EtcdServer


@pytest.fixture
def etcd(tmp_path_factory):
    if not shutil.which("etcd"):
        pytest.skip("needs etcd: apt install etcd-server")
    with EtcdServer(tmp_path_factory.mktemp("etcd")) as server:
        yield server
