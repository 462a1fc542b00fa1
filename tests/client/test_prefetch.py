"""Prefetching from SSD and shared stores, on full nodes."""

import asyncio
import os

import pytest

import pinfold
from pinfold import Key, Layout, Tier
from pinfold.core.commands import Move
from pinfold.core.ids import group_id
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.waiting import wait_until

CHUNK = os.urandom(64 << 10)


def store_test_chain(cache, name, chunks):
    chain = [Key("t", "m", "1", Layout(), f"{name}/{at}", 1) for at in range(chunks)]
    assert not [
        result
        for result in cache.store_chain(chain, [[CHUNK]] * chunks)
        if isinstance(result, Exception)
    ]
    return chain


def wait_for_tier(cache, chain, tier):
    wait_until(
        lambda: (
            [route.tier for route in cache.locate(chain, touch=False).routes] == [tier] * len(chain)
        ),
        f"in {tier.name}",
    )


@pytest.mark.parametrize("call", ["prefetch", "find_prefix"])
def test_first_read_after_a_prefetch_comes_from_dram(connection_type, tmp_path, call):
    with connection_type.open_local_cache("2MiB", "16MiB", tmp_path) as cache:
        chain = store_test_chain(cache, "old", 12)
        for name in "abcd":
            store_test_chain(cache, name, 10)
        wait_for_tier(cache, chain, Tier.SSD)
        assert getattr(cache, call)([*chain, Key("t", "m", "1", Layout(), "absent", 1)]) == 12
        wait_for_tier(cache, chain, Tier.DRAM)
        assert [(got.tier, bytes(got.data[0])) for got in cache.load_prefix(chain)] == [
            (Tier.DRAM, CHUNK)
        ] * 12


@pytest.mark.processes
def test_configured_shared_store_takes_spills_and_serves_long_chains(tmp_path):
    values = {"node.dram": "16MiB", "node.ssd": "0", "stores": f"nfs={tmp_path}"}
    with (
        LocalCluster(ClusterOptions(("n1",), values=values)) as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        prefetched = store_test_chain(cache, "a", 50)
        loaded = store_test_chain(cache, "b", 100)
        for first in range(0, 150, 50):
            batch = (prefetched + loaded)[first : first + 50]
            cache.batch([Move(group_id(key), "nfs") for key in batch])
            wait_for_tier(cache, batch, Tier.REMOTE_SSD)
        # Wait for the source copies to be freed, because a put would evict instead of waiting.
        wait_until(lambda: cache.status().nodes[0].used == 0, "the sources are freed")
        for number in range(3):
            store_test_chain(cache, number, 90)
        wait_until(lambda: dict(cache.status().counters).get("spills"), "the node has spilled")
        assert [line.used for line in cache.status().nodes if line.node == "shared"] == [0]

        async def prefetch():
            async with pinfold.connect_async(cluster.endpoint) as other:
                return await other.prefetch(prefetched)

        assert asyncio.run(prefetch()) == 50
        wait_for_tier(cache, prefetched, Tier.DRAM)
        assert cache.find_prefix(loaded, request="r") == 100
        assert [bytes(got.data[0]) == CHUNK for got in cache.load_prefix(loaded)] == [True] * 100
