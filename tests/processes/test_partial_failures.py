"""Partial failures of real processes affect only the failed component."""

import json
from itertools import count

import pytest

import pinfold
from pinfold.cli import main
from pinfold.loops.broken_links import list_broken_links
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.processes import SHORT_INTERVALS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
NUMBERS = count()
VALUES = SHORT_INTERVALS | {
    "node.dram": "16MiB",
    "node.ssd": "0",
    "node.fetch_timeout": "200ms",
}


@pytest.fixture(scope="module")
def running_cluster():
    with ChaosCluster(ClusterOptions(values=VALUES, stores=())) as cluster:
        yield cluster


@pytest.fixture(name="cluster")
def cluster_fixture(running_cluster):
    assert not running_cluster.ended()
    running_cluster.heal()
    wait_until(lambda: not any(line.symptoms for line in running_cluster.status().nodes))
    return running_cluster


def put_group(cache, size=1, **options):
    key = pinfold.Key("t", "m", "1", pinfold.Layout(), str(next(NUMBERS)), 1)
    cache.put_cache(key, [b"x" * size], **options)
    return key


def node_of(cache, key):
    return cache.locate_many([key])[0].node


def test_node_cut_off_from_directory_is_avoided_and_reported(cluster, capsys):
    cache = cluster.connect()
    config = ["--config", str(cluster.config_file)]
    with cluster.partition("directory", "n2", one_way=True):
        wait_until(
            lambda: (
                [line.node for line in cluster.status().nodes if line.alive and not line.ready]
                == ["n2"]
            )
        )
        assert "n2" not in {node_of(cache, put_group(cache, node="n2")) for _ in range(5)}
        assert "puts_started_again" not in cache.counters
        # The counter behind /readyz. The node detects the failure independently of the directory.
        wait_until(lambda: (cluster.figures()["node/n2"] or {}).get("process.ready") == 0)
        counters = wait_until(lambda: cluster.figures()["node/n2"])
        assert not list_broken_links(counters), "a directory that cannot commit is as silent"
        main([*config, "status", "--json"])
        assert "n2" in json.loads(capsys.readouterr().out)["unhealthy"]
        assert main([*config, "doctor", "--timeout=5s"]) == 1
        assert "n2: receives nothing from the directory" in capsys.readouterr().out


def test_put_takes_another_node_for_a_copy_that_cannot_be_fetched():
    values = VALUES | {"node.fetch_timeout": "60s"}
    with ChaosCluster(ClusterOptions(values=values, stores=())) as cluster:
        cache = cluster.connect()
        put_group(cache, 4 << 20, node="n3")  # makes n2 the preferred target
        put_group(cache, node="n1", copies=2)  # an open connection fails later than a new one
        with cluster.partition("n1", "n2"):
            for source in ("n1", "n2"):
                key = pinfold.Key("t", "m", "1", pinfold.Layout(), source, 1)
                [result] = cache.put_many([(key, [b"x"])], node=source, copies=2)
                assert not isinstance(result, pinfold.CallFailed)
                [route] = cache.locate_many([key])
                assert [each.node for each in route.replicas] == ["n3"]
            assert [line.node for line in cluster.status().nodes if line.symptoms] == ["n2"]


def test_drain_avoids_a_target_that_cannot_reach_the_source(cluster):
    cache = cluster.connect()
    for _ in range(30):  # makes n2 the preferred target
        put_group(cache, node="n3")
    key = put_group(cache, node="n1")
    with cluster.partition("n1", "n2"):
        cache.drain("n1")
        wait_until(lambda: node_of(cache, key) == "n3")
        assert "gets no response from node n1" in [
            symptom.detail for line in cluster.status().nodes for symptom in line.symptoms
        ]
    cache.drain("n1", on=False)


def test_puts_avoid_a_node_behind_a_slow_link(cluster):
    cache = cluster.connect("rack2")
    size = 64 << 10
    with cluster.limit_bandwidth("rack2", "n2", bytes_per_s=500_000):
        nodes = ["n1", "n3"] * 2 + ["n2"] * 4
        keys = [put_group(cache, size, node=node) for node in nodes]
        assert [node_of(cache, key) for key in keys] == nodes, "a named node is still used"
        assert node_of(cache, put_group(cache, size, parent=keys[-1])) != "n2"


@pytest.mark.parametrize("has_detector", [False, True])
def test_puts_avoid_all_nodes_that_the_client_cannot_reach(cluster, monkeypatch, has_detector):
    if not has_detector:  # as with a custom transport
        monkeypatch.setattr("pinfold.loops.client.loop.LinkDetector", lambda _: None)
    cache = cluster.connect("rack1", node_attempt_ms=200)
    with cluster.partition("rack1", ["n2", "n3"]):
        assert [node_of(cache, put_group(cache, node=node)) for node in ("n2", "n3")] == [
            "n1",
            "n1",
        ]
        restarts = cache.counters["puts_started_again"]
        assert {node_of(cache, put_group(cache, node=node)) for node in ("n2", "n3") * 5} == {"n1"}
        assert cache.counters["puts_started_again"] < restarts + 5
    wait_until(lambda: node_of(cache, put_group(cache, node="n2")) == "n2")


def test_connection_reconnects_to_a_redeployed_cluster():
    with ChaosCluster(ClusterOptions(nodes=("n1",), values=VALUES)) as old:
        cache = old.connect()
        key = put_group(cache)
        hold = cache.pin_cache(key).hold
        old.kill("directory")
        with (
            ChaosCluster(ClusterOptions(nodes=("n1",), values=VALUES, endpoint=old.endpoint)),
            cache,
        ):
            wait_until(lambda: hold in cache.lost_holds)
            with pytest.raises(pinfold.CallFailed, match="UnknownGroup"):
                cache.get_cache(key)  # the old node still runs
            assert cache.pin_cache(put_group(cache)).hold.session != hold.session
