"""A cluster as users start it: new interpreters, the default settings, keys and real time."""

import os
import time
from pathlib import Path

import pytest

import pinfold
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.system import clock
from pinfold.transport.base import MIB
from tests.support.processes import retry_until_served

pytestmark = pytest.mark.processes


def test_real_servers_store_move_and_recover_a_chunk():
    key = pinfold.Key("t", "m", "1", pinfold.Layout(), "chunk", 1)
    block = os.urandom(4 * MIB)
    with LocalCluster(ClusterOptions(("n1", "n2"), keys=True)) as cluster:
        assert time.monotonic() <= clock.monotonic()
        assert b"\0-m\0pinfold\0" in Path(f"/proc/{cluster.directory.pid}/cmdline").read_bytes()
        access = cluster.keys_folder / "admin.key"
        with pinfold.connect(cluster.endpoint, key=access, timeout_ms=60_000) as cache:
            cache.put_cache(key, [block], node="n1")
            cache.await_settled(key, cache.move_cache(key, "n2").move)
            cluster.restart("directory")
            cluster.restart("n2")
            cluster.wait_ready()
            got = retry_until_served(lambda: cache.get_cache(key), "the chunk is back")
            assert (got.route.node, got.data[0]) == ("n2", block)
