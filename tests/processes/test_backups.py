"""Metadata backups taken while the directory runs, and `pinfold restore` from an old backup."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core import effects
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.processes.cluster import ClusterError, LocalCluster
from tests.support.directory_harness import N1, World, id_of
from tests.support.processes import Cli, in_process, small, until


def test_after_a_restore_nobody_goes_on_from_what_is_forgotten() -> None:
    """Sessions and node registrations are dropped, and revisions and incarnations move ahead."""
    world = World(N1)
    first = world.put("A")
    tables = world.store.load()
    for boot in "b2", "b3":
        world.register(N1, boot)
    late = world.put("B")
    told = world.incarnation(N1)

    world.directory = Directory(world.config, Directory.load(tables))
    world.directory.restore(world.now, restoration.beyond(1), adopt=False)
    state = world.state
    assert (dict(state.sessions), dict(state.holds), dict(state.answers)) == ({}, {}, {})
    assert state.meta.revision > late.revision
    assert state.nodes[N1].incarnation > told
    assert not state.nodes[N1].alive
    [copy] = state.copies[id_of("A")]
    assert (copy.id, copy.absent) == (first, True)


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with small() as running:
        running.wait_ready()
        yield running


class Shelf:
    """Writes groups with distinct contents through the CLI, and checks them later."""

    def __init__(self, cli: Cli, folder: Path) -> None:
        self.cli = cli
        self._file = folder / "bytes"
        self._bytes: dict[str, bytes] = {}

    def put(self, name: str, node: str, *more: str) -> str:
        self._file.write_bytes(name.encode() * 999)
        (written,) = self.cli(
            "put", str(self._file), "--tenant", name, "--node", node, *more, "--json"
        ).data["groups"]
        self._bytes[written["group"]] = self._file.read_bytes()
        return str(written["group"])

    def lacks(self) -> list[str]:
        """Return the groups that are unreadable or have the wrong contents."""
        return [group for group in self._bytes if not self._is_right(group)]

    def _is_right(self, group: str) -> bool:
        read = self.cli("get", group, "--near", "n2", "--output", str(self._file), code=None)
        return read.code == 0 and self._file.read_bytes() == self._bytes[group]


def lose(cluster: LocalCluster) -> None:
    """Kill the directory and delete its metadata."""
    cluster.kill("directory")
    shutil.rmtree(cluster.store_folder)


@pytest.mark.parametrize("backed_up", [True, False], ids=["from a backup", "from the nodes alone"])
def test_lost_metadata_cost_nothing_that_nodes_and_stores_have(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str], tmp_path: Path, backed_up: bool
) -> None:
    cli = in_process(capfd, ("--config", str(cluster.config_file)))
    shelf, copy = Shelf(cli, tmp_path), tmp_path / "copy"
    shelf.put("old on a disk", "n1", "--tier", "ssd")
    if backed_up:
        assert cli("backup", str(copy), "--json").data == {"backup": str(copy), "groups": 1}
    shelf.put("on a disk", "n1", "--tier", "ssd")
    shelf.put("in memory", "n2")
    cli("move", shelf.put("in the store", "n1"), "shared")
    cli("replicate", shelf.put("in two places", "n1", "--tier", "ssd"), "n2")
    assert "stop it first" in cli("restore", str(copy), code=None).err
    lose(cluster)
    cluster.kill("n1")
    restored = cli("restore", *([str(copy)] if backed_up else ["--from-nodes"]), "--json").data
    assert (restored["groups"], restored["kept"]) == (0, "")
    cluster.restart("directory")
    cluster.restart("n1")
    cluster.wait_ready()
    until(lambda: cli("ls", "--json").out.count('"group"') == 5, "all five groups are recovered")
    assert shelf.lacks() == []
    shelf.put("after it all", "n1")
    assert shelf.lacks() == []


def test_metadata_of_another_version_say_whose_they_are(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    cli, data = (
        in_process(capfd, ("--set", f"node.data={tmp_path / 'none'}")),
        tmp_path / "directory",
    )
    for version in (5, FORMAT):
        with LmdbStore(
            data, RECORD_TYPES, owner="directory/0", shard=0, store_id="c1", versions=version
        ) as store:
            store.fence(1)
            store.commit([(effects.META, effects.META, Directory.blank("c1").meta)])
        said = cli("restore", "--from-nodes", "--data", str(data), code=None)
        if version == FORMAT:
            # The metadata may belong to a new cluster, while the disks belong to the lost one.
            assert "Pass --cluster ID" in said.err
        else:
            assert said.code == 0
            assert (
                "run that release, or rebuild them with `pinfold restore --from-nodes`"
                in cli("doctor", "--set", f"directory.data={data}.before-1", code=1).out
            )
            shutil.rmtree(data)


def test_what_is_newer_than_the_backup_can_be_let_go(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    cli = in_process(capfd, ("--config", str(cluster.config_file)))
    shelf, copy = Shelf(cli, tmp_path), tmp_path / "copy"
    shelf.put("old", "n1")
    cli("backup", str(copy))
    new = shelf.put("new", "n1")
    lose(cluster)
    cli("restore", str(copy), "--free-newer")
    cluster.restart("directory")
    cluster.wait_ready()
    assert shelf.lacks() == [new]


def test_a_copy_in_the_place_of_the_metadata_is_noticed_before_anything_is_freed(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """A copied metadata folder may be stale, so the directory must not free data based on it."""
    cli = in_process(capfd, ("--config", str(cluster.config_file)))
    cluster.terminate("directory")
    shutil.copytree(cluster.store_folder, tmp_path / "copy")
    shutil.rmtree(cluster.store_folder)
    shutil.move(tmp_path / "copy", cluster.store_folder)
    with pytest.raises(
        ClusterError, match="is a copy and may be out of date; run `pinfold restore`"
    ):
        cluster.restart("directory")
    assert "is a copy and may be out of date" in cli("doctor", "--timeout=200ms", code=1).out
    assert cli("restore", "--json").data["kept"].endswith(".before-1")
    findings = cli("doctor", "--timeout=200ms", code=None).out
    assert re.search(r"1 in .*; the newest is .*before-1, 0.0 hours old, at revision \d+", findings)
    cluster.restart("directory")
    cluster.wait_ready()
