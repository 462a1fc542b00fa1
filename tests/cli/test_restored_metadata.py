"""What `backup` and `restore` carry along with the records of a stopped directory."""

from pathlib import Path

import pytest

from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core.directory import Directory
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, Purged
from pinfold.core.effects import META, PURGES
from pinfold.processes.access import NODE_MARKER_NAME
from pinfold.settings.key_history import extend_key_history, read_key_history
from pinfold.settings.keys import make_key
from tests.support.processes import make_cli_runner

DATA = Path("data")
REBUILD = "restore", "--from-nodes", "--cluster=c1", "--data=data"
FUTURE = 2**50 + 2**49


@pytest.fixture
def cli(capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


def create_store(*writes):
    options = {"owner": "directory/0", "shard": 0, "store_id": "c1", "versions": FORMAT}
    with LmdbStore(DATA, RECORD_TYPES, **options) as store:
        store.fence(1)
        store.commit(list(writes))


@pytest.mark.parametrize("revoked", [None, {}, {"k": "admin"}])
def test_backup_takes_the_key_history_to_a_new_host(cli, revoked):
    cli(*REBUILD)
    if revoked is not None:
        extend_key_history(DATA, revoked)
    cli("backup", "copy", "--data=data")
    cli("restore", "copy", "--data=new")
    assert read_key_history(Path("new")) == revoked


def test_restore_keeps_later_revocations(cli):
    cli(*REBUILD)
    cli("backup", "copy", "--data=data")
    extend_key_history(Path("copy"), {"earlier": "admin"})
    extend_key_history(DATA, {"later": "admin"})
    cli("restore", "copy", "--data=data")
    assert read_key_history(DATA) == {"earlier": "admin", "later": "admin"}


@pytest.mark.parametrize("evidence", ["none", "key", "disk"])
def test_only_a_rebuild_takes_the_hosts_keys_for_the_clusters(cli, evidence):
    cli(*REBUILD)
    cli("backup", "copy", "--data=data")
    Path("node").mkdir()
    flags = ["--set=node.data=node"]
    if evidence == "key":
        flags.append(f"--key={make_key(Path.cwd(), 'directory')}")
    if evidence == "disk":
        Path("node", NODE_MARKER_NAME).touch()
    cli("restore", "copy", "--data=data", *flags)
    assert read_key_history(DATA) is None
    cli(*REBUILD, *flags)
    assert read_key_history(DATA) == (None if evidence == "none" else {})


def test_restore_stays_above_the_latest_purge(cli):
    purges = [(PURGES, str(last), Purged("t", "", last=last, gone=True)) for last in (1, FUTURE)]
    create_store((META, META, Directory.blank("c1").meta), *purges)
    assert f"pass --after {FUTURE}" in cli(*REBUILD, code=1).err


def test_store_without_records_has_no_purges_to_keep(cli):
    create_store()
    assert cli(*REBUILD, "--json").data["has_kept_purges_and_limits"] is False
    assert cli(*REBUILD, "--json").data["has_kept_purges_and_limits"] is True


@pytest.mark.parametrize("flags", [(), ("--free-newer",)])
def test_restore_reports_whether_newer_data_will_be_deleted(cli, flags):
    cli(*REBUILD)
    cli("backup", "copy", "--data=data")
    printed = cli("restore", "copy", "--data=data", *flags).out
    assert ("all other data on nodes and shared stores will be deleted" in printed) is bool(flags)
