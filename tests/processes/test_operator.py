"""Operator actions on real processes and files: rollback, restore, key changes, a full disk."""

import os
import resource
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import pinfold
from pinfold.backends.base import StoreCopied, StoreFull
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.backends.tier import TierIo
from pinfold.backends.tiers import fence
from pinfold.backends.tiers.filetier import published_file_name
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tiers.tierset import TierSet
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, DirectoryConfig
from pinfold.core.effects import Instance, ListStore, ReleaseInstance
from pinfold.core.ids import CopyId
from pinfold.loops.directory.loop import DirectoryLoop
from pinfold.loops.logs import make_log
from pinfold.processes.cluster import LocalCluster
from pinfold.settings.keys import make_key, read_allowlist
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.processes import (
    FAST,
    LONG_LEASE,
    PINFOLD,
    SHORT_LEASE,
    make_cli_runner,
    make_small_cluster,
)
from tests.support.waiting import wait_until


def make_cache_key(name):
    return pinfold.Key("t", "m", "1", pinfold.Layout(), str(name), 1)


def open_store(folder):
    return LmdbStore(folder, RECORD_TYPES, owner="directory/0", versions=FORMAT)


@pytest.fixture
def data_dir(tmp_path):
    """A metadata folder, with a backup next to it."""
    with open_store(tmp_path / "disk") as store:
        store.fence(1)
        store.commit([("meta", "meta", Directory.blank(store.identity.store_id).meta)])
        store.backup(tmp_path / "backup")
    return tmp_path / "disk"


def test_backup_copied_over_the_store_is_refused(data_dir):
    shutil.copyfile(data_dir.parent / "backup" / "data.mdb", data_dir / "data.mdb")
    with pytest.raises(StoreCopied):
        open_store(data_dir)


def test_restore_keeps_the_symlink_and_the_file_owner(data_dir, capfd):
    link = data_dir.with_name("link")
    owner = os.geteuid() or 65_534
    before = (data_dir / "data.mdb").read_bytes()
    link.symlink_to(data_dir)
    os.chown(data_dir / "data.mdb", owner, -1)
    make_cli_runner(capfd)("restore", str(data_dir.parent / "missing"), "--data", str(link), code=6)
    make_cli_runner(capfd)("restore", str(data_dir.parent / "backup"), "--data", str(link))
    assert link.readlink() == data_dir
    assert {file.name: file.stat().st_uid for file in data_dir.iterdir()} == {"data.mdb": owner}
    assert (data_dir.with_name("link.before-1") / "data.mdb").read_bytes() == before
    with open_store(link) as store:
        assert store.term > restoration.revision_upper_bound_for_time(1)


@pytest.mark.processes
def test_restore_works_on_a_mount_point(data_dir):
    if subprocess.run("unshare -rm true", shell=True, check=False).returncode:
        pytest.skip("user namespaces are unavailable")
    script = 'mount --bind disk disk && "$0" restore backup --data disk'
    subprocess.run(
        ["unshare", "-rm", "sh", "-c", script, PINFOLD], cwd=data_dir.parent, check=True, timeout=60
    )
    assert (data_dir / "before-1" / "data.mdb").exists()
    with open_store(data_dir) as store:
        assert store.term > restoration.revision_upper_bound_for_time(1)


def test_restore_starts_above_revision_given_by_after_option(data_dir, capfd):
    cli = make_cli_runner(capfd, ("restore", "--data", str(data_dir)))
    now_s = int(time.time())  # noqa: TID251  revisions follow the wall clock
    ahead = restoration.revision_upper_bound_for_time(now_s + 10**6)
    with open_store(data_dir) as store:
        store.fence(ahead)
    assert f"--after {ahead}" in cli(code=1).err
    cli("--after", str(ahead))
    with open_store(data_dir) as store:
        assert store.load()["meta"]["meta"].revision > ahead


@pytest.mark.processes
def test_late_node_keeps_its_groups_after_metadata_rollback(capfd):
    with make_small_cluster(directory__node_lease=SHORT_LEASE) as cluster:
        file = cluster.store_folder / "data.mdb"
        cluster.pause("directory")
        snapshot = file.read_bytes()
        cluster.resume("directory")
        with pinfold.connect(cluster.endpoint) as cache:
            newer = cache.put_cache(
                make_cache_key("newer"), [b"kv"], node="n2", tier=pinfold.Tier.SSD
            ).copy
        cluster.kill("n2")
        cluster.kill("directory")
        file.write_bytes(snapshot)
        cluster.restart("directory")
        cluster.wait_ready(["n1"])
        with pinfold.connect(cluster.endpoint) as cache:
            assert cache.put_cache(make_cache_key("next"), [b"kv"], node="n1").copy > newer
        cluster.start_again("n2")
        wait_until(
            lambda: "StoreRegressed" in cluster.member("directory").log_file.read_text(),
            "the rollback is detected",
        )
        assert cluster.member("directory").process.wait(30) == 5
        make_cli_runner(capfd)("--config", str(cluster.config_file), "restore")
        cluster.restart("directory")
        cluster.wait_ready()
        with pinfold.connect(cluster.endpoint) as cache:
            assert [
                bytes(cache.get_cache(make_cache_key(name)).data[0]) for name in ("newer", "next")
            ] == [b"kv", b"kv"]


def test_copied_local_cache_opens_with_stale_metadata(tmp_path):
    for name, part in (("first", "directory"), ("second", "ssd")):
        with pinfold.LocalCache("1MiB", "4MiB", tmp_path / "cache") as cache:
            cache.put_cache(make_cache_key(name), [name.encode()])
        shutil.copytree(tmp_path / "cache" / part, tmp_path / "copy" / part)
    # Each time the cache opens, it reserves revisions for the next half second.
    time.sleep(0.6)  # noqa: TID251  revisions follow the wall clock
    with pinfold.LocalCache("1MiB", "4MiB", tmp_path / "copy") as cache:
        assert [
            bytes(cache.get_cache(make_cache_key(name)).data[0]) for name in ("first", "second")
        ] == [b"first", b"second"]


@pytest.mark.processes
@pytest.mark.server_warns("until the metadata store is writable")
def test_directory_on_a_full_disk_serves_reads_and_recovers():
    def fail_put_and_read_trouble(cache):
        with pytest.raises(pinfold.CallFailed):
            cache.put_cache(make_cache_key(1), [b"kv"], timeout_ms=300)
        return cache.status().trouble

    def assert_read_only():
        with pinfold.connect(cluster.endpoint) as cache:
            assert "cannot write" in wait_until(
                lambda: fail_put_and_read_trouble(cache), "status reports the disk"
            )
            assert bytes(cache.get_cache(make_cache_key(0)).data[0]) == b"kv"

    with ChaosCluster(ClusterOptions(nodes=("n1",), values=FAST)) as cluster:
        with pinfold.connect(cluster.endpoint) as cache:
            cache.put_cache(make_cache_key(0), [b"kv"])
        resource.prlimit(
            cluster.member("directory").process.pid,
            resource.RLIMIT_FSIZE,
            (8_192, resource.RLIM_INFINITY),
        )
        assert_read_only()
        with cluster.fill_disk("directory"):
            cluster.kill("directory")
            cluster.restart("directory")
            assert_read_only()
        cluster.wait_ready()
        with pinfold.connect(cluster.endpoint) as cache:
            wait_until(lambda: not cache.status().trouble, "the directory recovers without a put")
            assert cache.put_cache(make_cache_key(1), [b"kv"]).created


def test_key_commands_keep_file_owner_mode_comments_and_symlink(tmp_path, capfd):
    cli = make_cli_runner(capfd, ("keys",))
    link = tmp_path / "allowed"
    file = tmp_path / "real"
    owner = os.geteuid() or 65_534
    first, second = "A" * 43, "B" * 42 + "A"
    file.write_text(
        f"\ufeff# engines\r\n{first}  client:a  # was client:a\r\n\r\n{second} admin # laptop\r\n"
    )
    link.symlink_to(file)
    os.chown(file, owner, -1)
    file.chmod(0o640)
    cli("remove", "admin", "--list", str(link), code=1)  # no directory confirms it
    cli("add", first, "--role", "client:b", "--list", str(link))
    third = cli("new", str(tmp_path), "--role", "node:n1", "--json").data["key"]
    kept = f"# engines\n{first}  client:b  # was client:a\n\n"
    assert file.read_text() == f"{kept}# revoked {second} admin\n{third} node:n1\n"
    assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (owner, 0o640)


def test_concurrent_key_commands_lose_no_change(tmp_path):
    roles = {f"node:n{number}" for number in range(16)}
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda role: make_key(tmp_path, role), roles))
    assert set(read_allowlist(tmp_path / "allowed").values()) == roles


@pytest.mark.processes
def test_delayed_deletion_spares_object_recovered_by_restore(capfd):
    values = {
        "node.dram": "8MiB",
        "node.ssd": "0",
        "directory.store": "memory",
        "directory.grace": "0",
        "directory.node_lease": LONG_LEASE,
        "node.heartbeat": "200ms",
        # If n2 has not freed its copy by the restart, the purge waits for its next inventory.
        "node.inventory": "1s",
    }

    def is_purge_waiting_only_for_n1():
        """The purge also waits for n2, until its inventory has arrived."""
        purge = ("evict", "--tenant", "other", "--timeout", "1s")
        result = make_cli_runner(capfd)("--endpoints", cluster.endpoint, *purge, code=None)
        assert result.code != 0, "the purge must not complete while n1 is paused"
        return result.code == 1 and "waits for n1: start it" in result.err

    with LocalCluster(ClusterOptions(nodes=("n1", "n2"), values=values)) as cluster:
        with pinfold.connect(cluster.endpoint) as cache:
            cache.put_cache(make_cache_key(0), [b"kv"], node="n2")
            cache.move_cache(make_cache_key(0), "shared")
            wait_until(
                lambda: (
                    [copy.node for copy in cache.describe(make_cache_key(0)).copies] == ["shared"]
                ),
                "only the store has a copy",
            )
            cluster.pause("n1")
            cache.evict_cache(make_cache_key(0))
            cache.status()  # the directory sends the Free order before it reads this query
        cluster.kill("directory")
        cluster.restart("directory")
        with pinfold.connect(cluster.endpoint) as cache:
            wait_until(lambda: cache.status().groups, "the object is adopted")
            wait_until(is_purge_waiting_only_for_n1, "n2 has reported")
            cluster.resume("n1")
            cluster.wait_ready()
            wait_until(
                lambda: (
                    "process.storage.release.REMOTE_SSD/us" in (cluster.figures()["node/n1"] or {})
                ),
                "n1 has run the delayed deletion",
            )
            assert bytes(cache.get_cache(make_cache_key(0)).data[0]) == b"kv"
            cache.evict_cache(make_cache_key(0), wait=True)
            wait_until(
                lambda: not list(cluster.data.glob("stores/shared/c*")),
                "the current term deletes the object",
            )


def test_fencing_shared_store_fails_while_deletion_is_in_progress(tmp_path):
    (tmp_path / "mark").touch()
    with fence.lock_fence(tmp_path, 0), pytest.raises(TierIo):
        fence.advance_fence(tmp_path, 0, 5)
    fence.advance_fence(tmp_path, 0, 5)
    with pytest.raises(TierIo, match="term 5 has fenced"):
        fence.advance_fence(tmp_path, 0, 4)


def test_store_fence_blocks_only_earlier_terms(tmp_path):
    instance = Instance(CopyId(0, 1, 0), pinfold.Tier.REMOTE_SSD, (), "shared")
    (file := tmp_path / published_file_name(instance.copy)).touch()
    steward, late = (TierSet({}, {"shared": RemoteDirectoryStore(tmp_path)}) for _ in range(2))
    assert steward.run(ListStore(1, "shared", fence=(0, 5))).objects == (instance.copy,)
    for term, stays in ((4, True), (5, False)):
        late.run(ReleaseInstance(2, instance, term))
        assert file.exists() == stays


def test_starting_on_full_disk_leaves_no_pending_commit(data_dir, monkeypatch):
    host = SimpleNamespace(clock_us=int)
    loop = DirectoryLoop(DirectoryConfig(), host, Mock(), None, make_log("directory"))
    with open_store(data_dir) as store:
        monkeypatch.setattr(LmdbStore, "fence", Mock(side_effect=StoreFull("the disk is full")))
        loop.start(store, even_if_full=True)
    assert (loop.unready_reason(), loop.driver.holding) == ("the disk is full", 0)
