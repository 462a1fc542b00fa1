import pytest

from tests.support.etcd_server import EtcdServer


@pytest.fixture(scope="module")
def etcd_server(tmp_path_factory):
    with EtcdServer(tmp_path_factory.mktemp("etcd")) as running:
        yield running
