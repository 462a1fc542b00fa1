"""A site keeps other sites out of its stores, gives new cells its limits, and removes cells."""

import os
import re
import shutil
import subprocess
from contextlib import ExitStack

import pytest

import pinfold
from pinfold.backends.base import StoreForeign
from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist
from pinfold.backends.tiers.filetier import published_file_name
from pinfold.cli.common import CliContext
from pinfold.cli.serve import _load_settings
from pinfold.core.ids import CopyId
from pinfold.core.limits import TenantLimits
from pinfold.loops.logs import make_log
from pinfold.processes.directory import DirectoryProcess
from pinfold.processes.probe import find_free_port
from pinfold.processes.site import derive_directory_settings
from pinfold.processes.site_limits import merge_limits
from pinfold.settings.keys import read_key
from pinfold.settings.stores import open_shared_store
from tests.support.etcd_server import NEEDS_ETCD, ON_OPEN_ETCD
from tests.support.kube import needs_programs
from tests.support.live_folders import read_files
from tests.support.processes import PINFOLD, SHORT_INTERVALS, make_cli_runner
from tests.support.seaweed import BUCKET, connect_s3, list_uploads, run_seaweed, start_upload
from tests.support.site import Site, stop

pytestmark = NEEDS_ETCD


@pytest.fixture
def cli(capfd):
    return make_cli_runner(capfd)


@pytest.fixture
def on_etcd(etcd, tmp_path):
    return "--etcd", etcd.urls[0], ON_OPEN_ETCD, "--set", f"etcd.prefix=/{tmp_path.name}"


def make_endpoints(cells):
    return "--endpoints=" + ",".join(f"{cell}=127.0.0.1:{find_free_port()}" for cell in cells)


@pytest.fixture
def make_site(tmp_path, cli, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:

        def make(name, cells, *flags):
            cli("site", name, make_endpoints(cells), "--dram=8MiB", "--ssd=8MiB", *flags)
            return stack.enter_context(Site(tmp_path / name))

        yield make


@pytest.mark.parametrize("is_from_earlier_release", [False, True])
def test_other_site_cannot_use_an_etcd_store(
    make_site, cli, etcd, on_etcd, tmp_path, is_from_earlier_release
):
    first, second = (make_site(name, "ab", "--tenants=chat", *on_etcd) for name in ("one", "two"))
    stop(first.start("directory", "--cell=a"))
    client = etcd.client(f"/{tmp_path.name}/a/0")
    if is_from_earlier_release:
        client.run_transaction([], [client.make_delete(b"k/site")])
    admin = read_key(first.folder / "admin.key").pair.public
    with (second.folder / "allowed").open("a") as allowed:
        allowed.write(f"{admin} admin\n")  # one operator runs both sites
    before = client.read_prefix_snapshot(b"").revision
    for command in [
        "keys remove client:chat",
        "keys list",
        "keys new two --role client:x",
        "backup copy --cell=a",
        "restore --from-nodes --cluster=abc --cell=a",
        "move-metadata --to lmdb --cell=a",
        "remove-cell a",
    ]:
        assert "belongs to another site" in cli(*second.config, *command.split(), code=2).err
    command = [PINFOLD, *second.config, "directory", "--cell=a"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, "belongs to another site" in done.stderr) == (2, True)
    assert client.read_prefix_snapshot(b"").revision == before
    assert "does not answer" in cli(*first.config, "keys", "remove", "client:chat", code=1).err
    # The documented way to hand a store to new keys.
    client.run_transaction([], [client.make_put(b"k/site", b"")])
    cli(*second.config, "backup", "copy", "--cell=a")


def test_metadata_folder_follows_key_rotation_but_refuses_another_site(make_site, cli):
    def open_store(site):
        settings = _load_settings(CliContext(file=site.config[1]), derive_directory_settings)
        DirectoryProcess(settings, make_log("directory"))._open_store().close()

    first, second = make_site("one", "a"), make_site("two", "a")
    open_store(first)
    for name in ("directory.key", "node.key"):
        old = read_key(first.folder / name).pair.public
        (first.folder / name).unlink()
        cli("site", "one")
        cli(*first.config, "keys", "remove", old, code=1)  # no directory runs to confirm it
        open_store(first)
    with pytest.raises(StoreForeign, match="another site"):
        open_store(second)
    for command in ("backup copy", "restore --from-nodes --cluster=abc"):
        assert "another site" in cli(*second.config, *command.split(), code=2).err


@pytest.mark.parametrize("store", ["lmdb", "memory", "etcd"])
def test_new_cell_starts_with_the_sites_limits(make_site, cli, on_etcd, tmp_path, store):
    site = make_site(
        "one", "a", *(on_etcd if store == "etcd" else [f"--set=directory.store={store}"])
    )
    site.start("directory")
    cli(*site.config, "limits", "chat", "--quota=64KiB")
    assert "65536" in (site.folder / "limits.json").read_text()
    site.connect().set_limits("train", priority="low")
    cli("site", "one", make_endpoints("b"))
    ignored = shutil.ignore_patterns("admin.key", "pinfold-data")
    with Site(shutil.copytree(site.folder, tmp_path / "host", ignore=ignored)) as host:
        directory = host.start("directory", "--cell=b")
        assert "low priority" in cli(*site.config, "limits", "--cell=b").out
        cli(*site.config, "limits", "train", "--clear", "--cell=b")
        stop(directory)
        host.start("directory", "--cell=b")
        host.start("node", "--name=n1", "--cell=b")
        assert "train" not in cli(*site.config, "limits", "--cell=b").out
        key = pinfold.Key("chat", "m", "r", pinfold.Layout(), "p", 1)
        with pytest.raises(pinfold.CallFailed, match="quota"):
            site.connect(home="b").put_cache(key, [bytes(2**17)])


def test_new_directory_with_the_admin_key_asks_the_other_cells(make_site, cli):
    site = make_site("one", "ab")
    site.start("directory", "--cell=a")
    cli(*site.config, "limits", "train", "--priority=low", "--cell=a")
    site.start("directory", "--cell=b")
    assert "low priority" in cli(*site.config, "limits", "--cell=b").out


def test_site_limits_are_those_of_most_cells():
    low, high = TenantLimits("t", priority="low"), TenantLimits("t", priority="high")
    assert merge_limits({"t": low}, []) == {"t": low}
    assert merge_limits({"t": low}, [[high], [low]]) == {"t": low}
    assert merge_limits({"t": low}, [[low], [high], [high]]) == {"t": high}
    assert merge_limits({}, [[], [low]]) == {"t": low}
    assert merge_limits({"t": low}, [[], []]) == {}


@pytest.mark.parametrize(
    "text", ["", "[]", '{"t": 1}', '{"t": {"records": -1}}', '{"t": {"x": 1}}']
)
def test_invalid_limits_file_is_refused(make_site, cli, text):
    site = make_site("one", "a")
    (site.folder / "limits.json").write_text(text)
    assert "limits.json" in cli("site", "one", make_endpoints("b"), code=2).err
    assert "b=" not in (site.folder / "cells").read_text()


def find_bytes(folder, sample):
    return [file for file, content in read_files(folder).items() if sample in content]


def test_removed_cell_leaves_no_data(make_site, cli, etcd, on_etcd, tmp_path):
    (tmp_path / "cold").mkdir()
    site = make_site("one", "ab", "--nodes=a/a1,b/b1", "--store=cold=cold", *on_etcd)
    samples = {cell: os.urandom(4_096) for cell in "ab"}
    servers = {}
    for cell in "ab":
        servers[cell] = [
            site.start("directory", f"--cell={cell}"),
            site.start("node", f"--name={cell}1"),
        ]
        cache = site.connect(home=cell)
        for tenant in ("chat", "search"):
            key = pinfold.Key(tenant, "m", "r", pinfold.Layout(), cell, 1)
            group = cache.put_cache(key, [samples[cell]], tier=pinfold.Tier.SSD).group
        cli(*site.config, "move", group.hex(), "cold", f"--cell={cell}")
    assert all(find_bytes(tmp_path / folder, samples["b"]) for folder in ("cold", "one"))
    cli(*site.config, "remove-cell", "b")
    assert not find_bytes(tmp_path, samples["b"])
    listed = cli(*site.config, "keys", "list").out + cli("site", "one").out
    assert not re.search(r"(?<![\w-])b1(?![\w-])", listed), "a random key may contain the name"
    client = etcd.client(f"/{tmp_path.name}/b/0")
    assert not SharedAllowlist(client).read()
    assert "stop the leader" in cli(*site.config, "remove-cell", "b", code=None).err
    for server in reversed(servers["b"]):
        stop(server)
    cli(*site.config, "remove-cell", "b")
    assert (list(client.read_prefix_snapshot(b"")), os.listdir(tmp_path / "cold/b")) == ([], [])
    for tenant in ("chat", "search"):
        key = pinfold.Key(tenant, "m", "r", pinfold.Layout(), "a", 1)
        assert bytes(site.connect().get_cache(key).data[0]) == samples["a"]
    for name, message in {"a": "one other cell", "b": "unknown cell", "..": "unknown cell"}.items():
        assert message in cli(*site.config, "remove-cell", name, code=2).err


def test_removal_fails_until_the_other_cells_drop_its_nodes(make_site, cli):
    site = make_site("one", "ab", "--nodes=a/a1,b/b1,b/b2")

    result = cli(*site.config, "remove-cell", "b", code=1)

    assert "cell b removed" in result.out
    assert "confirm it with `pinfold keys remove node:b1`" in result.err
    assert "node:b" not in cli(*site.config, "keys", "list").out
    site.start("directory")
    cli(*site.config, "keys", "remove", "node:b1")


def test_repeated_removal_fails_until_the_other_cells_drop_its_nodes(make_site, cli):
    site = make_site("one", "ab", "--nodes=a/a1,b/b1")
    removal = (*site.config, "remove-cell", "b", "--cluster=b")
    cli(*removal, code=1)

    assert "`pinfold keys remove node:b1`" in cli(*removal, code=1).err

    site.start("directory")
    cli(*removal)


def test_remaining_data_does_not_hide_an_unconfirmed_revocation(make_site, cli):
    fast = [f"--set={name}={value}" for name, value in SHORT_INTERVALS.items()]
    site = make_site("one", "ab", "--nodes=a/a1,b/b1,b/b2", *fast)
    site.start("directory", "--cell=b")
    site.start("node", "--name=b1")
    node = site.start("node", "--name=b2")
    key = pinfold.Key("chat", "m", "r", pinfold.Layout(), "p", 1)
    site.connect(home="b").put_cache(key, [b"kv"], tier=pinfold.Tier.SSD, node="b/b2")
    stop(node)

    result = cli(*site.config, "remove-cell", "b", code=1)

    assert "erase the disk of b2, which is down" in result.out
    assert "the revocation is not done" in result.err


def test_removal_fails_if_a_disk_keeps_data(make_site, cli, tmp_path):
    fast = [f"--set={name}={value}" for name, value in SHORT_INTERVALS.items()]
    site = make_site("one", "ab", "--nodes=a/a1,b/b1,b/b2", *fast)
    site.start("directory", "--cell=a")
    site.start("directory", "--cell=b")
    site.start("node", "--name=b1")
    node = site.start("node", "--name=b2")
    key = pinfold.Key("chat", "m", "r", pinfold.Layout(), "p", 1)
    sample = os.urandom(4_096)
    site.connect(home="b").put_cache(key, [sample], tier=pinfold.Tier.SSD, node="b/b2")
    stop(node)
    result = cli(*site.config, "remove-cell", "b", "--json", code=1)
    assert find_bytes(tmp_path, sample)
    assert "erase the disk of b2, which is down" in result.data["next"]
    assert "data may remain on the disk of b2" in result.err
    assert "b=" not in (site.folder / "cells").read_text()


def check_removal_of_stopped_cell(make_site, cli, location):
    site = make_site("one", "ab", f"--store=cold={location}")
    stores = {cell: open_shared_store(f"{location}/{cell}")._files for cell in "ab"}
    names = [published_file_name(CopyId(0, 1, 0)), "mark", "notes"]
    for cell, files in stores.items():
        for name in names:
            files.create("new", 1)
            files.write("new", 0, [memoryview(cell.encode())])
            files.rename("new", name)
    assert "pass --cluster b" in cli(*site.config, "remove-cell", "b", code=2).err
    assert sorted(stores["b"].walk()) == names
    cli(*site.config, "remove-cell", "b", "--cluster=b")
    assert [sorted(files.walk()) for files in stores.values()] == [names, ["notes"]]


def test_stopped_cell_loses_only_files_that_it_owns(make_site, cli, tmp_path):
    check_removal_of_stopped_cell(make_site, cli, tmp_path)


@pytest.mark.slow
@needs_programs("weed")
def test_stopped_cell_loses_only_objects_that_it_owns(make_site, cli, tmp_path):
    with run_seaweed(tmp_path):
        s3 = connect_s3()
        for cell in "ab":
            start_upload(s3, BUCKET, f"kv/{cell}/c0.2.0.blocks")
        check_removal_of_stopped_cell(make_site, cli, f"s3://{BUCKET}/kv")
        assert list_uploads(s3, BUCKET, "kv") == ["kv/a/c0.2.0.blocks"]

        s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
        s3.put_object(Bucket=BUCKET, Key="versioned/b/mark", Body=b"b")
        site = make_site("two", "ab", f"--store=cold=s3://{BUCKET}/versioned")
        result = cli(*site.config, "remove-cell", "b", "--cluster=b", code=1)
        assert f"cold: s3://{BUCKET}/versioned/b is or was versioned" in result.out
