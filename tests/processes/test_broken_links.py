"""A real client avoids a node that only it cannot reach, and reports the link."""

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
CHUNK = [bytes(range(256)) * 1_024]


@pytest.fixture(name="cluster", scope="module")
def cluster_fixture():
    values = {"node.dram": "64MiB", "node.ssd": "0", "directory.node_lease": "60s"}
    with ChaosCluster(
        ClusterOptions(("n1", "n2"), values=SHORT_INTERVALS | values, stores=())
    ) as cluster:
        yield cluster


def store_prompt(cache, length=3, **options):
    names = [str(next(NUMBERS)) for _ in range(length)]
    keys = [pinfold.Key("t", "m", "1", pinfold.Layout(), name, 1) for name in names]
    results = cache.store_chain(keys, [CHUNK] * length, node="n1", **options)
    assert all(result.created for result in results)
    return keys


def load(cache, keys, **options):
    return [list(map(bytes, got.data)) for got in cache.load_prefix(keys, **options)]


def read_links(cluster):
    return list_broken_links(dict(cluster.status().counters))


def test_client_cut_off_from_a_node_misses_stores_again_and_hits(cluster, capsys, caplog):
    cache = cluster.connect("engine")
    other = cluster.connect("other")
    prompts = {run: store_prompt(cache, run=run) for run in (1, 3)}
    untouched = store_prompt(cache)
    assert other.find_prefix(prompts[1], request="held") == 3
    with cluster.partition("engine", "n1"):
        assert load(cache, untouched, timeout_ms=200) == []
        wait_until(lambda: read_links(cluster))
        assert cache.find_prefix(untouched) == 0
        assert cache.find_prefix(untouched, request="r") == 0
        assert other.find_prefix(untouched) == 3
        for run, keys in prompts.items():
            cache.store_chain(keys, [CHUNK] * 3, run=run)
            assert cache.find_prefix(keys) == 3
            assert load(cache, keys) == [CHUNK] * 3
        store_prompt(cache)
        assert "puts_started_again" not in cache.counters
        main(["--config", str(cluster.config_file), "status"])
        [line] = [each for each in capsys.readouterr().out.splitlines() if "broken link" in each]
        assert line.endswith(" <-> node n1")
        assert f"cannot reach the node at {cluster.member('n1').endpoint}" in caplog.text
    wait_until(lambda: cache.find_prefix(untouched) == 3 and not read_links(cluster))


def test_read_moves_to_another_copy_within_its_timeout(cluster):
    cache = cluster.connect("reader", node_attempt_ms=60_000)
    keys = store_prompt(cache, 24, copies=2)
    assert load(cache, keys) == [CHUNK] * 24
    for node in ("n1", "n2"):
        with cluster.partition("reader", node):
            assert load(cache, keys, timeout_ms=2_000) == [CHUNK] * 24


def test_put_rewrites_a_group_that_no_other_node_can_fetch(cluster):
    cache = cluster.connect("writer", node_attempt_ms=400)
    keys = store_prompt(cache, run=3)
    with cluster.partition("n1", ["writer", "n2"]):
        assert load(cache, keys, timeout_ms=200) == []
        wait_until(lambda: cache.find_prefix(keys) == 0, wait_s=15)
        cache.store_chain(keys, [CHUNK] * 3, run=3)
        assert load(cache, keys) == [CHUNK] * 3
        wait_until(lambda: "node n2 <-> node n1" in read_links(cluster))
