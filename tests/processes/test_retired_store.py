"""The guide's steps for retiring a shared store."""

import pytest

import pinfold
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.processes import FAST, make_cli_runner

pytestmark = pytest.mark.processes


def test_removed_store_is_named_until_it_is_forgotten(tmp_path, capfd):
    def make_cluster(*stores):
        return LocalCluster(ClusterOptions(("n1",), tmp_path, FAST, stores))

    key = pinfold.Key("chat", "model", "r1", pinfold.Layout(), "prompt", blocks=1)
    with make_cluster("cold") as cluster, pinfold.connect(cluster.endpoint) as cache:
        cache.put_cache(key, [b"kv"])
        cache.await_settled(key, cache.move_cache(key, "cold").move)
    with make_cluster() as cluster:
        cli = make_cli_runner(capfd, ("--endpoints", cluster.endpoint))
        assert (
            "cold: the shared store has left the settings" in cli("status", "--check", code=1).out
        )
        other = cli("evict", "--tenant=other", code=1).out
        assert other.startswith("other  purged, except in the removed store cold\n")

        assert "the store's objects remain" in cli("drain", "cold", "--forget", "--wait").out

        assert "cold" not in cli("status", "--check").out + cli("evict", "--tenant=chat").out
    assert list((tmp_path / "stores" / "cold").glob("*.blocks"))
