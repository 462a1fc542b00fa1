"""A restart that omits the size of a disk or a store deletes nothing."""

import sys
from contextlib import suppress

import pytest
from attrs import evolve

import pinfold
from pinfold.processes.cluster import ClusterError, ClusterOptions, LocalCluster
from pinfold.settings.sources import load
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.server_warns("fatal error")]
KEYS = [pinfold.Key("t", "m", "1", pinfold.Layout(), str(number), 1) for number in range(8)]
SMALL_DEFAULTS = """
import sys
from pinfold.cli import main
from pinfold.settings.specs import SPECS_BY_PATH, STORE_SCHEMA

for spec in SPECS_BY_PATH["node.ssd"], STORE_SCHEMA["capacity"]:
    object.__setattr__(spec, "default", 2**20)
sys.exit(main(sys.argv[1:]))
"""


class SmallCluster(LocalCluster):
    """Its disks and stores have a default size of 1 MiB."""

    def _build_base_command(self, _member):
        return [sys.executable, "-c", SMALL_DEFAULTS]


def count_files(folder):
    return len([path for path in folder.rglob("*.blocks*") if path.is_file()])


def test_node_refuses_a_default_below_its_disks_contents(tmp_path):
    options = ClusterOptions(("n1",), tmp_path, {"node.dram": "4MiB"}, stores=())
    sized = evolve(options, values={"node.dram": "4MiB", "node.ssd": "8MiB"})
    with LocalCluster(sized) as cluster, pinfold.connect(cluster.endpoint) as cache:
        cache.put_many([(key, [bytes(200_000)]) for key in KEYS])
    with pytest.raises(ClusterError, match=r"more than the default of node\.ssd: pass --ssd"):
        SmallCluster(options).start()
    assert count_files(tmp_path / "n1") == len(KEYS)


@pytest.mark.parametrize("metadata", ["lmdb", "memory"])
def test_directory_refuses_a_default_below_its_stores_contents(tmp_path, metadata):
    values = {"node.dram": "4MiB", "node.ssd": "0", "directory.store": metadata}
    options = ClusterOptions(("n1",), tmp_path, values)
    with (
        LocalCluster(evolve(options, store_capacity="8MiB")) as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        for key in KEYS:
            cache.put_cache(key, [bytes(200_000)])
            cache.move_cache(key, "shared")
            cache.await_settled(key)
    cluster = SmallCluster(evolve(options, start_ms=3_000))
    with suppress(ClusterError), cluster:
        wait_until(lambda: not cluster.directory.alive, "the directory has exited")
    assert cluster.directory.exit_code == 1
    assert "set stores.shared.capacity" in cluster.directory.read_log_tail()
    assert count_files(tmp_path / "stores") == len(KEYS)


def test_local_cluster_sets_a_stores_capacity_only_if_it_has_been_chosen(tmp_path):
    def write_settings(options):
        cluster = LocalCluster(options)
        cluster.data = tmp_path
        cluster._write_config("")
        return load(file=cluster.config_file).settings

    options = ClusterOptions(data=tmp_path)
    assert "stores.shared.capacity" in write_settings(options).default_sizes
    sized = write_settings(evolve(options, store_capacity="8MiB"))
    assert sized.stores["shared"].capacity_bytes == 8 * 2**20
