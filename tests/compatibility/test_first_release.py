"""Tests that the data, settings and programs of release 0.1 (49e3df2) still work.

`record_first.py` recorded the fixture.
"""

import subprocess
import sys
from pathlib import Path

import pytest

import pinfold
from pinfold import first_release
from pinfold.cli import main
from pinfold.core.ids import group_id
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings.sources import load
from tests.compatibility.record_first import GROUPS
from tests.support.processes import until


@pytest.fixture
def data(tmp_path):
    subprocess.run(
        ["tar", "-xf", Path(__file__).with_name("49e3df2.tar.gz"), "-C", tmp_path], check=True
    )
    return tmp_path


def contents(data):
    return {
        path: path.is_file() and path.read_bytes()
        for path in data.rglob("*")
        if path.name != "lock.mdb"
    }


@pytest.mark.processes
@pytest.mark.parametrize(
    "folders",
    [["", ""], ["directory", "n1", "stores/shared"]],
    ids=["whole, twice", "host by host"],
)
def test_migrated_groups_are_readable_and_distinct(data, folders):
    for folder in folders:
        assert main(["migrate", "--data", str(data / folder)]) == 0
    options = ClusterOptions(("n1",), data, {"node.dram": "8MiB"})
    with (
        LocalCluster(options) as cluster,
        pinfold.connect(cluster.endpoint, optimistic_reads=True) as cache,
    ):
        until(lambda: cache.status().groups == len(GROUPS), "all groups are recovered")
        for key, blocks in GROUPS:
            assert list(map(bytes, cache.get_cache(key, layout=key.layout).data)) == blocks
            assert not cache.put_cache(key, blocks).created
        assert cache.describe(GROUPS[1][0]).spec.parent == group_id(GROUPS[0][0])
        with pytest.raises(first_release.CannotMigrate, match="stop the cluster"):
            first_release.migrate(data)


@pytest.mark.parametrize("offset", [40, -1], ids=["header", "data"])
def test_a_failed_migration_changes_nothing(data, offset):
    file = max(data.glob("n1/ssd/*.blocks"))
    damaged = bytearray(file.read_bytes())
    damaged[offset] ^= 1
    file.write_bytes(damaged)
    before = contents(data)
    with pytest.raises(first_release.CannotMigrate, match=f"{file.name} is corrupt"):
        first_release.migrate(data)
    assert contents(data) == before


def test_groups_whose_keys_would_be_equal_are_not_merged(data, monkeypatch):
    monkeypatch.setattr(first_release, "group_id", lambda key: bytes(16))
    with pytest.raises(first_release.CannotMigrate, match="two groups"):
        first_release.migrate(data)


def test_its_embedding_example_runs(data):
    done = subprocess.run(
        [sys.executable, data / "embed.py"], capture_output=True, text=True, check=False
    )
    assert "every invariant holds" in done.stdout, done.stderr
    assert "pinfold.core.state is deprecated" in done.stderr


def test_its_settings_are_accepted():
    settings = load(
        {"node.group_slots": "16", "blocks.bytes": "8KiB", "directory.placement": "cost"}
    ).settings
    assert settings.node_config("node").group_slots == 32
    assert settings.directory_config().placement == "cost"
