"""Metadata backups taken while the directory runs, and `pinfold restore` from an old backup."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import pinfold
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core import effects
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, Purged
from pinfold.processes.cluster import ClusterError, ClusterOptions, LocalCluster
from pinfold.processes.probe import find_free_port
from pinfold.verify.promises.records import is_absent
from tests.support.directory_harness import N1, DirectoryHarness, group_id_of
from tests.support.live_folders import read_files
from tests.support.processes import PINFOLD, Cli, make_cli_runner, make_small_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


def test_restore_drops_sessions_and_never_reuses_ids() -> None:
    """Sessions and node registrations are dropped, and revisions and incarnations move ahead."""
    world = DirectoryHarness(N1)
    first = world.put("A")
    tables = world.store.load()
    for boot in "b2", "b3":
        world.register(N1, boot)
    late = world.put("B")
    last_incarnation = world.incarnation_of(N1)

    world.directory = Directory(world.config, Directory.load(tables))
    world.directory.restore(world.now, restoration.revision_upper_bound_for_time(1), adopt=False)
    state = world.state
    assert (dict(state.sessions), dict(state.holds), dict(state.answers)) == ({}, {}, {})
    assert state.meta.revision > late.revision
    assert state.nodes[N1].incarnation > last_incarnation
    assert not state.nodes[N1].alive
    [copy] = state.copies[group_id_of("A")]
    assert (copy.id, is_absent(state, copy)) == (first, True)


@pytest.fixture(name="cluster")
def cluster_fixture() -> Iterator[LocalCluster]:
    with make_small_cluster() as running:
        running.wait_ready()
        yield running


class StoredGroups:
    """Writes groups with distinct contents through the CLI, and checks them later."""

    def __init__(self, cli: Cli, folder: Path) -> None:
        self.cli = cli
        self._file = folder / "bytes"
        self._bytes: dict[str, bytes] = {}

    def put(self, name: str, node: str, *flags: str) -> str:
        self._file.write_bytes(name.encode() * 999)
        (written,) = self.cli(
            "put", str(self._file), "--tenant", name, "--node", node, *flags, "--json"
        ).data["groups"]
        self._bytes[written["group"]] = self._file.read_bytes()
        return str(written["group"])

    def list_unreadable_groups(self) -> list[str]:
        """Return the groups that are unreadable or have the wrong contents."""
        return [group for group in self._bytes if not self._is_intact(group)]

    def _is_intact(self, group: str) -> bool:
        read = self.cli("get", group, "--near", "n2", "--output", str(self._file), code=None)
        return read.code == 0 and self._file.read_bytes() == self._bytes[group]


def kill_directory_and_delete_metadata(cluster: LocalCluster) -> None:
    """Kill the directory and delete its metadata."""
    cluster.kill("directory")
    shutil.rmtree(cluster.store_folder)


@pytest.mark.parametrize("backed_up", [True, False], ids=["from a backup", "from the nodes alone"])
def test_restore_recovers_all_groups_after_metadata_loss(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str], tmp_path: Path, backed_up: bool
) -> None:
    cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
    groups = StoredGroups(cli, tmp_path)
    backup = tmp_path / "copy"
    groups.put("old on a disk", "n1", "--tier", "ssd")
    if backed_up:
        assert cli("backup", str(backup), "--json").data == {"backup": str(backup), "groups": 1}
    groups.put("on a disk", "n1", "--tier", "ssd")
    groups.put("in memory", "n2")
    cli("move", groups.put("in the store", "n1"), "shared")
    cli("replicate", groups.put("in two places", "n1", "--tier", "ssd"), "n2")
    assert "stop it first" in cli("restore", str(backup), code=None).err
    kill_directory_and_delete_metadata(cluster)
    cluster.kill("n1")
    restored = cli("restore", *([str(backup)] if backed_up else ["--from-nodes"]), "--json").data
    assert (restored["groups"], restored["kept"]) == (0, "")
    cluster.restart("directory")
    cluster.restart("n1")
    cluster.wait_ready()
    wait_until(
        lambda: cli("ls", "--json").out.count('"group"') == 5, "all five groups are recovered"
    )
    assert groups.list_unreadable_groups() == []
    groups.put("after it all", "n1")
    assert groups.list_unreadable_groups() == []


def test_restore_and_doctor_explain_metadata_of_another_cluster(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    cli = make_cli_runner(capfd, ("--set", f"node.data={tmp_path / 'none'}"))
    data = tmp_path / "directory"
    for version in (5, FORMAT):
        with LmdbStore(
            data, RECORD_TYPES, owner="directory/0", shard=0, store_id="c1", versions=version
        ) as store:
            store.fence(1)
            store.commit([(effects.META, effects.META, Directory.blank("c1").meta)])
        result = cli("restore", "--from-nodes", "--data", str(data), code=None)
        if version == FORMAT:
            # The metadata may belong to a new cluster, while the disks belong to the lost one.
            assert "Pass --cluster ID" in result.err
        else:
            assert result.code == 0
            assert (
                "run that release, or rebuild them with `pinfold restore --from-nodes`"
                in cli("doctor", "--set", f"directory.data={data}.before-1", code=1).out
            )
            shutil.rmtree(data)


def test_restore_with_free_newer_flag_drops_groups_newer_than_backup(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
    groups = StoredGroups(cli, tmp_path)
    backup = tmp_path / "copy"
    groups.put("old", "n1")
    cli("backup", str(backup))
    new = groups.put("new", "n1")
    kill_directory_and_delete_metadata(cluster)
    cli("restore", str(backup), "--free-newer")
    cluster.restart("directory")
    cluster.wait_ready()
    assert groups.list_unreadable_groups() == [new]


@pytest.mark.parametrize(
    ("store", "source"),
    [
        ("lmdb", "backup"),
        pytest.param("lmdb", "backup --free-newer", marks=pytest.mark.slow),
        pytest.param("memory", "--from-nodes", marks=pytest.mark.slow),
    ],
)
def test_restore_keeps_a_purge_for_a_node_that_was_down(
    capfd, tmp_path, monkeypatch, store, source
):
    def has_purged_bytes():
        return any(b"purged" * 9 in each for each in read_files(cluster.data / "n1").values())

    monkeypatch.chdir(tmp_path)
    with make_small_cluster(directory__store=store) as cluster:
        cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
        groups = StoredGroups(cli, tmp_path)
        purged, _ = [groups.put(name, "n1", "--tier", "ssd") for name in ("purged", "other")]
        cli("backup", "backup", code=None)
        cli("limits", "other", "--requests=700")
        cluster_id = cli("status", "--json").data["store_id"]
        cluster.terminate("n1")
        cli("drain", "n1")
        cli("evict", "--tenant=purged", code=1)
        cluster.terminate("directory")
        assert has_purged_bytes()

        restored = cli("restore", *source.split(), f"--cluster={cluster_id}", "--json")

        assert restored.data["has_kept_purges_and_limits"]
        cluster.restart("directory")
        cluster.restart("n1")
        cluster.wait_ready()
        wait_until(lambda: not has_purged_bytes(), "the node deletes the purged group")
        wait_until(lambda: groups.list_unreadable_groups() == [purged], "only the other one hits")
        assert "700 requests/s" in cli("limits", "other").out


def test_restore_takes_purges_only_from_its_own_cluster_and_stays_above_them(capfd, tmp_path):
    def restore(cluster, *flags, code=0):
        arguments = "restore", "--from-nodes", f"--cluster={cluster}", f"--data={data}", *flags
        return make_cli_runner(capfd)(*arguments, code=code)

    def read_purges():
        with LmdbStore(data, RECORD_TYPES, readonly=True, versions=FORMAT) as store:
            return store.load()[effects.PURGES]

    data = tmp_path / "directory"
    purged = Purged("t", "", last=2**50 + 2**49, gone=True)  # from a clock in the future
    with LmdbStore(
        data, RECORD_TYPES, owner="directory/0", shard=0, store_id="c1", versions=FORMAT
    ) as store:
        store.fence(1)
        meta = Directory.blank("c1").meta
        store.commit([(effects.META, effects.META, meta), (effects.PURGES, "p", purged)])
    assert f"pass --after {purged.last}" in restore("c1", code=1).err
    assert "repeat" not in restore("c1", f"--after={purged.last}").out
    assert read_purges() == {"p": purged}
    assert "repeat its latest purges and limits" in restore("c2").out
    assert read_purges() == {}


def test_directory_refuses_a_copied_metadata_folder(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """A copied metadata folder may be stale, so the directory must not free data based on it."""
    cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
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


@pytest.mark.slow
def test_node_that_joined_a_blank_directory_joins_after_the_restore(
    capfd: pytest.CaptureFixture[str],
) -> None:
    """The directory restarts without its metadata, as a new cluster, and n1 restarts meanwhile."""
    values = {"node.dram": "8MiB", "node.ssd": "0"}
    keys = [pinfold.Key("t", "m", "r", pinfold.Layout(), name, 1) for name in ("kept", "stray")]
    with LocalCluster(ClusterOptions(("n1", "n2"), stores=(), values=values)) as cluster:
        with pinfold.connect(cluster.endpoint) as cache:
            cache.put_cache(keys[0], [b"kept"], node="n2")
            cluster_id = cache.status().store_id
        kill_directory_and_delete_metadata(cluster)
        cluster.kill("n1")
        cluster.restart("directory")
        cluster.restart("n1")
        with pinfold.connect(cluster.endpoint) as cache:
            cache.put_cache(keys[1], [b"stray"])
        cluster.terminate("directory")
        cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
        cli("restore", "--from-nodes", "--cluster", cluster_id)
        cluster.restart("directory")
        cluster.wait_ready(["n1", "n2"])
        with pinfold.connect(cluster.endpoint) as cache:
            assert (cache.status().groups, bytes(cache.get_cache(keys[0]).data[0])) == (1, b"kept")
            cache.put_cache(keys[1], [b"again"], node="n1")
            assert cache.get_cache(keys[1]).route.node == "n1"


def test_node_keeps_its_cache_when_another_restored_cluster_takes_a_standby_address(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    own, former = (f"127.0.0.1:{find_free_port()}" for _ in range(2))
    key = pinfold.Key("t", "m", "r", pinfold.Layout(), "held", 1)
    log = tmp_path / "log"
    make_cli_runner(capfd)("restore", "--from-nodes", "--cluster=other", f"--data={tmp_path}/b")
    with ExitStack() as stack:

        def start(arguments):
            command = [PINFOLD, *arguments.split()]
            errors = stack.enter_context(log.open("a"))
            process = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=errors)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert b"ready" in process.stdout.readline()

        start(f"directory --bind {own} --data a")
        start(f"node --name n1 --endpoints {own} --standbys {former} --dram 8MiB --ssd 0")
        cache = stack.enter_context(pinfold.connect(own))
        cache.put_cache(key, [b"kv"], keep_pin=True)
        start(f"directory --bind {former} --data b")
        node = cache.status().nodes[0].address
        wait_until(
            lambda: dict(cache.stat(node).counters).get("wire.problem_WrongStore"),
            "the other cluster rejects the node",
        )
        cache.stat(node)  # the loop iteration that handled the rejection has ended
        assert "dropping the cache" not in log.read_text()
        assert bytes(cache.get_cache(key).data[0]) == b"kv"
