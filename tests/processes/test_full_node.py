"""Transfers to a full node, and what `status` and the log report about a node."""

import pytest

import pinfold
from tests.support.processes import make_cli_runner, make_small_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


def make_key(name):
    return pinfold.Key("t", "m", "r", pinfold.Layout(), str(name), 1)


def test_transfers_to_a_full_node_wait_for_eviction():
    block = [bytes(160 << 10)]  # a node has space for one
    with (
        make_small_cluster(node__ssd="0", node__group="160KiB") as cluster,
        pinfold.connect(cluster.endpoint, timeout_ms=30_000) as cache,
    ):
        cache.put_cache(make_key("cold"), block, node="n2")
        cache.put_cache(moved := make_key("moved"), block, node="n1")
        cache.await_settled(moved, cache.move_cache(moved, "n2").move)
        pinned = cache.pin_cache(moved)
        assert pinned.route.node == "n2"
        cache.put_cache(copied := make_key("copied"), block, node="n1")
        with pytest.raises(pinfold.CallFailed, match=r"NoSpace|DeadlineReached"):
            cache.replicate(copied, "n2", timeout_ms=300)
        cache.unpin_cache(pinned.hold)
        assert cache.replicate(copied, "n2").copy


def test_status_counts_all_files_and_a_stop_is_no_expiry(capfd):
    with make_small_cluster("n1") as cluster, pinfold.connect(cluster.endpoint) as cache:
        cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
        for name in "ab":
            cache.put_cache(make_key(name), [bytes(16 << 10)], tier=pinfold.Tier.SSD)

        def read_and_check_promotion():
            cache.get_cache(make_key("a"))
            return [fill.used for fill in cache.status().nodes[0].tiers] == [4, 4]

        wait_until(read_and_check_promotion, "one group is in DRAM")
        sizes = [file.stat().st_size for file in (cluster.data / "n1").rglob("*.blocks")]
        assert cli("status", "--json").data["ssd_file_bytes"] == {"n1": sum(sizes)}
        assert "SSD 40" in cli("status").out
        cluster.member("n1").process.terminate()
        log = cluster.directory.log_file
        wait_until(lambda: "node stopped" in log.read_text(), "the stop is logged")
        assert "lease expired" not in log.read_text()
