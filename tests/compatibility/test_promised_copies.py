"""Release 5e679a6 opens the records of groups with `copies=2`, and preserves that number."""

import pytest

from benchmarks.failover import BLOCK, await_standby, make_cache_key, run_cli
from tests.compatibility.test_standbys import make_cluster, release_fixture  # noqa: F401
from tests.support.etcd_server import NEEDS_ETCD
from tests.support.waiting import wait_until

pytestmark = [*NEEDS_ETCD, pytest.mark.slow]


def test_copies_are_repaired_after_a_term_of_the_old_release(release):
    keys = [make_cache_key(number) for number in range(6)]
    with make_cluster(release, ("new", "old", "gone"), {"directory2", "old"}, set()) as cluster:
        await_standby(cluster)
        cache = cluster.connect(timeout_ms=30_000)

        def run(*args):
            result = run_cli("--config", cluster.config_file, *args)
            return result.stdout + result.stderr

        for number, key in enumerate(keys):
            cache.put_cache(key, [BLOCK], node=("gone", "old")[number % 2], copies=2)
        assert cluster.terminate("directory") == 0
        cluster.wait_ready()
        assert cluster.leader() == "directory2"
        cluster.terminate("gone")
        wait_until(lambda: not all(line.alive for line in cache.status().nodes))
        assert all(bytes(cache.get_cache(key).data[0]) == BLOCK for key in keys)
        assert "upgrade the directory" in run("drain", "gone", "--forget")
        cache.drain("gone", on=False)
        cluster.restart("directory")
        await_standby(cluster)
        assert cluster.terminate("directory2") == 0
        wait_until(lambda: cache.status().under_replicated >= 3)
        cache.purge("nobody")
        status = run("status")
        assert "the purge of nobody waits for gone: start it" in status
        assert run("drain", "gone", "--forget").startswith("gone forgotten")
        wait_until(lambda: not (cache.status().under_replicated or cache.status().purges))
        for key in keys:
            assert {copy.node for copy in cache.describe(key).copies} == {"new", "old"}
