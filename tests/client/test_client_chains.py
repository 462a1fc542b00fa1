"""The chain calls (`store_chain`, `find_prefix`, `load_prefix`), as an engine uses them."""

import pytest

import pinfold
from pinfold.core.ids import group_id
from pinfold.engines.chunks import Chunks
from pinfold.processes.cluster import ClusterOptions, LocalCluster

SIZE = 256 << 10
DATA = [[bytes([at]) * SIZE] for at in range(6)]


def make_chain(name, length=6):
    return [pinfold.Key("t", "m", "r", pinfold.Layout(), f"{name}/{at}", 1) for at in range(length)]


@pytest.fixture(scope="module")
def cluster_endpoint():
    with LocalCluster(
        ClusterOptions(stores=(), values={"node.dram": "16MiB", "node.ssd": "0"})
    ) as cluster:
        yield cluster.endpoint


def test_prefix_lookup_and_load_stop_at_the_first_gap(connection_type):
    keys = make_chain("local")
    with connection_type.open_local_cache(dram="8MiB") as cache:
        assert cache.find_prefix(keys) == cache.find_prefix([]) == 0
        cache.store_chain(keys, DATA[:2])
        cache.store_chain(keys, DATA[3:], start=3)
        assert cache.find_prefix(make_chain("local", 5_000), request="r") == 2
        assert [bytes(got.data[0]) for got in cache.load_prefix(keys)] == [DATA[0][0], DATA[1][0]]
        assert cache.status().holds == 5
        cache.release_request("r")
        assert cache.status().holds == 0
        with pytest.raises(ValueError, match="6 chunks from position 1 do not fit"):
            cache.store_chain(keys, DATA, start=1)


@pytest.mark.processes
def test_chain_is_stored_and_loaded(connection_type, cluster_endpoint):
    keys = make_chain(f"stored by {connection_type.__name__}")
    buffers = [bytearray(SIZE) for _ in DATA]
    with connection_type.connect(cluster_endpoint) as cache:
        cache.store_chain(keys, DATA, priority=2)
        spec = cache.describe(keys[1]).spec
        assert (spec.parent, spec.priority) == (group_id(keys[0]), 2)
        assert cache.find_prefix(keys) == len(cache.load_prefix(keys, buffers)) == 6
    assert buffers == [blocks[0] for blocks in DATA]


@pytest.mark.processes
def test_put_many_places_a_batch_on_one_node(connection_type, cluster_endpoint):
    keys = make_chain(f"batch of {connection_type.__name__}")
    with connection_type.connect(cluster_endpoint) as cache:
        cache.put_many(zip(keys, DATA, strict=True))
        assert len({route.node for route in cache.locate_many(keys)}) == 1


@pytest.mark.processes
def test_each_chunk_has_previous_lookup_key_as_parent(cluster_endpoint):
    keys = make_chain("engine")
    engine = Chunks(cluster_endpoint)
    try:
        assert engine.has_local_node() is True
        engine.find(keys, 0)
        assert all(engine.store([pair]) == [True] for pair in zip(keys, DATA, strict=True))
    finally:
        engine.close()
    with pinfold.connect(cluster_endpoint) as cache:
        assert [cache.describe(key).spec.parent for key in keys] == [
            None,
            *map(group_id, keys[:-1]),
        ]
