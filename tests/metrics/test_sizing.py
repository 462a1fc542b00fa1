"""The figures for sizing: idle time at eviction, and bytes written to SSD."""

import pytest

import pinfold
from pinfold.core import commands
from pinfold.loops.stats import DirectoryStats, merge_counters
from pinfold.metrics.endpoint import MetricsEndpoint
from pinfold.testing import ChaosCluster, ClusterOptions
from pinfold.transport.base import Counters
from tests.support.directory_harness import CLIENT, N1, DirectoryHarness, group_id_of
from tests.support.live_folders import read_files
from tests.support.processes import FAST
from tests.support.waiting import wait_until

BLOCK_BYTES = 8_192


def scrape(samples, name):
    """Return the values of one metric, by bucket or else by the last word of their name."""
    with MetricsEndpoint("127.0.0.1:0", lambda: samples) as endpoint:
        series = [each for family in endpoint.collect() for each in family.samples]
    return {
        each.labels.get("le", each.name.rpartition("_")[2]): each.value
        for each in series
        if each.name.startswith(f"pinfold_{name}")
    }


def test_idle_time_counts_from_the_last_use_of_victims():
    world = DirectoryHarness(N1, eviction="lru")
    for name in "victim", "unwanted":
        world.put(name, N1)
    world.advance(8_000)
    world.send_request(commands.Locate(CLIENT, "use", (group_id_of("victim"),)))
    world.execute(commands.Evict(group_id_of("unwanted")))
    world.advance(4_000)
    world.register(N1, capacity=1)
    world.tick()
    assert world.get_counter("evictions") == 1
    counters = DirectoryStats().collect_metrics(world.state, world.directory.config, 0)
    idle = scrape({"directory": merge_counters(counters, Counters())}, "eviction_idle_seconds")
    assert [idle[key] for key in ("3", "10", "604800", "count", "sum")] == [0, 1, 1, 1, 4]


@pytest.mark.processes
def test_ssd_bytes_are_those_that_reached_the_disk():
    """Direct puts and demotions count. Puts to memory and refused writes do not."""
    with ChaosCluster(ClusterOptions(("n1",), stores=(), values=FAST)) as cluster:
        cache = cluster.connect()

        def put(name, **options):
            key = pinfold.Key("t", "m", "1", pinfold.Layout(), name, 2)
            cache.put_many([(key, [b"k" * BLOCK_BYTES] * 2)], **options)

        def count_bytes_on_disk():
            files = read_files(cluster.data / "n1" / "ssd")
            return 2 * BLOCK_BYTES * sum(".blocks" in file.name for file in files)

        def is_counted():
            written = scrape(cluster.figures(), "ssd_written_bytes_total")
            return written == {"total": count_bytes_on_disk()}

        put("direct", tier=pinfold.Tier.SSD)
        for number in range(20):
            put(f"demoted{number}")
        assert count_bytes_on_disk() > 2 * BLOCK_BYTES
        wait_until(is_counted)
        with cluster.write_protect_disk("n1"):
            put("refused", tier=pinfold.Tier.SSD, timeout_ms=1_000)
        wait_until(is_counted)
