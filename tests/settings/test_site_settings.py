"""`pinfold site`, and the settings that each server derives from its folder."""

import re
import shutil
from pathlib import Path

import pytest

from pinfold.backends.base import StoreDenied, StoreForeign
from pinfold.cli.common import CliContext
from pinfold.cli.serve import _load_settings
from pinfold.loops.logs import make_log
from pinfold.processes.directory import DirectoryProcess
from pinfold.processes.probe import find_free_port
from pinfold.processes.site import derive_directory_settings, derive_node_settings
from pinfold.settings.keys import read_allowlist, read_key
from pinfold.settings.sources import ConfigError, load
from tests.support.processes import make_cli_runner

ENDPOINTS = "a=127.0.0.1:7400,a=127.0.0.1:7401,b=127.0.0.1:7402,b=127.0.0.1:7403"


@pytest.fixture
def cli(capfd):
    return make_cli_runner(capfd)


@pytest.fixture
def site(tmp_path, cli):
    """A site that was copied to another path after it was written."""
    flags = f"--endpoints {ENDPOINTS} --nodes a/n1,b/n2 --tenants chat --etcd http://127.0.0.1:1"
    cli("site", str(tmp_path / "new"), *flags.split(), "--store", "Cold-1=s3://cache/kv,1TiB")
    return shutil.move(tmp_path / "new", tmp_path / "site")


def derive(site, function, flags, cell=""):
    return _load_settings(CliContext(flags, file=f"{site}/pinfold.toml", cell=cell), function)


def read_files(folder):
    return {file.name: file.read_bytes() for file in Path(folder).iterdir()}


def test_cell_name_selects_the_prefixes(site):
    key = read_key(site / "directory.key").pair.public
    node = derive(site, derive_node_settings, {"node.name": "n2"})
    assert (node.etcd.prefix, node.stores["Cold-1"].path) == ("/pinfold/b", "s3://cache/kv/b")
    assert node.node.directories + node.node.standbys == tuple(
        f"tcp://127.0.0.1:{port}#{key}" for port in (7402, 7403)
    )
    assert (node.keys.file, node.node.bind) == (f"{site}/node-n2.key", "tcp://127.0.0.1:0")
    directory = derive(site, derive_directory_settings, {"directory.bind": ":7401"})
    assert (directory.site.cell, directory.etcd.prefix) == ("a", "/pinfold/a")
    assert directory.directory.advertise == "tcp://127.0.0.1:7401"
    assert directory.keys.file == f"{site}/directory.key"
    assert sorted(read_allowlist(site / "allowed").values()) == [
        "admin",
        "client:chat",
        "node:n1",
        "node:n2",
    ]


def test_existing_configuration_keeps_its_prefixes():
    flags = {"client.endpoints": ENDPOINTS, "stores": "cold=s3://cache/kv"}
    settings = CliContext(flags, cell="b").cell_settings
    assert (settings.etcd.prefix, settings.stores["cold"].path) == ("/pinfold", "s3://cache/kv")


@pytest.mark.parametrize(
    ("function", "flags", "cell", "message"),
    [
        (derive_directory_settings, {}, "a", "2 addresses .* pass --advertise"),
        (derive_directory_settings, {"directory.bind": "127.0.0.1:7402"}, "a", "in cell b, not"),
        (derive_node_settings, {"node.name": "n1"}, "b", "in cell a, not"),
        (derive_node_settings, {"node.name": "n9"}, "", "pass --cell a or b"),
    ],
)
def test_server_without_one_clear_cell_is_refused(site, function, flags, cell, message):
    with pytest.raises(ConfigError, match=message):
        derive(site, function, flags, cell)


def test_site_without_node_names_shares_one_key(tmp_path, cli):
    cli("site", str(tmp_path), "--set", "node.bind=:7401")
    node = derive(tmp_path, derive_node_settings, {"node.name": "any"})
    assert (node.keys.file, node.node.advertise) == (f"{tmp_path}/node.key", "tcp://127.0.0.1:7401")
    assert derive(tmp_path, derive_directory_settings, {}).site.cell == "c1"


def test_second_run_changes_only_what_it_names(site, cli):
    # Adding a cell queries the others, so keep off the default ports.
    cli(
        "site",
        str(site),
        "--endpoints",
        f"a=127.0.0.1:{find_free_port()},b=127.0.0.1:{find_free_port()}",
    )
    before = read_files(site)
    cli("site", str(site))
    assert read_files(site) == before
    cli("site", str(site), "--set", "stores.Cold-1.capacity=2TiB", "--endpoints", "c=:7404")
    node = derive(site, derive_node_settings, {"node.name": "n3"}, "c")
    assert (node.stores["Cold-1"].path, node.stores["Cold-1"].capacity_bytes) == (
        "s3://cache/kv/c",
        2**41,
    )
    assert (site / "cells").read_bytes().startswith(before["cells"])


def test_previous_directory_key_is_listed_until_removed(tmp_path, cli):
    site = tmp_path / "site"
    cells = ",".join(f"{name}=127.0.0.1:{find_free_port()}" for name in "abcd")
    cli("site", str(site), f"--endpoints={cells}")
    old = read_key(site / "directory.key").pair.public
    remove = ("--config", f"{site}/pinfold.toml", "keys", "remove", old)
    assert "only key" in cli(*remove, code=2).err
    (site / "directory.key").unlink()
    new = cli("site", str(site), "--json").data["key"]
    assert [(site / "cells").read_text().count(key) for key in (old, new)] == [4, 4]
    assert "does not answer" in cli(*remove, code=1).err
    assert [(site / "cells").read_text().count(key) for key in (old, new)] == [0, 4]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--endpoints a=:1,a=:2", "needs etcd"),
        ("--endpoints a=:1,b=:2 --nodes a/n1,b/n1", "two cells"),
        ("--endpoints a=:1 --nodes x/n1", "unknown cell"),
        ("--tenants a/b", "invalid role"),
        ("--nodes 3", "CELL/NAME"),
        ("--etcd local", "etcd.endpoints must be URLs"),
        ("--cell a", "omit --cell"),
        ("--set stores.cold=1", "stores.NAME.key"),
        ("--set stores.cold.capcity=1GiB", "did you mean 'capacity'"),
    ],
)
def test_bad_input_writes_nothing(tmp_path, cli, flags, message):
    assert message in cli("site", str(tmp_path), *flags.split(), code=2).err
    assert read_files(tmp_path) == {}


def test_cluster_folder_is_not_converted(tmp_path, cli):
    cli("keys", "cluster", str(tmp_path))
    before = read_files(tmp_path)
    assert "not written by" in cli("site", str(tmp_path), code=2).err
    assert read_files(tmp_path) == before


def test_backup_asks_for_the_cell(site, cli):
    config = ("--config", f"{site}/pinfold.toml")
    assert "pass --cell" in cli(*config, "backup", f"{site}/backup", code=2).err


def test_lmdb_store_refuses_another_cell(tmp_path):
    def open_as(cell):
        settings = load({"site.cell": cell, "directory.data": str(tmp_path)}).settings
        DirectoryProcess(settings, make_log("directory"))._open_store().close()

    for cell in ("", "a", "a", ""):
        open_as(cell)
    with pytest.raises(StoreForeign, match="belongs to cell a"):
        open_as("b")


def test_lmdb_store_with_an_unreadable_cell_name_is_not_claimed(tmp_path):
    settings = load({"site.cell": "b", "directory.data": str(tmp_path)}).settings
    process = DirectoryProcess(settings, make_log("directory"))
    process._open_store().close()
    cell_file = tmp_path / "cell"
    cell_file.unlink()
    cell_file.symlink_to(cell_file)  # unreadable even for root
    with pytest.raises(StoreDenied, match="which cell owns the store"):
        process._open_store().close()
    assert cell_file.is_symlink()


def test_key_command_fails_unless_every_cell_confirms(tmp_path, cli, monkeypatch):
    monkeypatch.setattr("pinfold.cli.allowlists.CONFIRM_MS", 50)
    cli("keys", "cluster", str(tmp_path))
    public = read_key(tmp_path / "directory.key").pair.public
    keys = f"--key={tmp_path}/directory.key", f"--endpoints=a=:1#{public},b=:2#{public}", "keys"
    for change in (("add", "A" * 43, "--role=admin"), ("remove", "node:n1")):
        assert "cell b: its directory does not answer" in cli(*keys, *change, code=1).err
    cli(*keys, "add", "A" * 43, "--role=client:a", "--cell=a")
    error = cli(*keys, "remove", "node:n2", "--cell=a", code=1).err
    assert "cell a: its directory does not answer at tcp://127.0.0.1:1:" in error
    assert "cell b" not in error


@pytest.mark.parametrize(
    ("flags", "port", "folder"),
    [
        ("--tenants chat", 0, "sockets"),
        ("--tenants chat,search --endpoints h1:7400", 7402, ""),
        ("--endpoints h1:8002 --set node.bind=:8001", 8003, ""),
        (
            "--tenants chat --endpoints h1:1 --set node.stream_port=0 --set node.socket_folder=",
            0,
            "",
        ),
    ],
)
def test_new_site_has_a_stream_port_and_a_socket_folder(tmp_path, cli, flags, port, folder):
    cli("site", str(tmp_path), *flags.split())
    node = load(file=tmp_path / "pinfold.toml").settings.node
    assert (node.stream_port, node.socket_folder) == (port, folder)


def test_existing_site_keeps_its_ports_and_sockets(tmp_path, cli):
    cli("site", str(tmp_path), "--tenants=chat", "--set=node.bind=:7401")
    file = tmp_path / "pinfold.toml"
    released = re.sub(r"(stream_port|socket_folder) = .*\n", "", file.read_text())
    file.write_text(released)
    cli("site", str(tmp_path))
    assert file.read_text() == released
