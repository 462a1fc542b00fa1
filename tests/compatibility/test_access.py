"""Access keys across an upgrade and a rollback."""

import shutil
from pathlib import Path

import pytest

import pinfold
from pinfold.processes.probe import find_free_port
from pinfold.settings.keys import read_key
from pinfold.transport.releases import RELEASE
from tests.compatibility.releases import (
    COMMITS,
    ROOT,
    for_last_release,
    run_python,
    run_server,
    start_python,
)
from tests.support.kube import needs_programs
from tests.support.processes import make_cli_runner

KEY = pinfold.Key("chat", "m", "r", pinfold.Layout(), "p", 1)
SIZES = "--dram=8MiB", "--ssd=8MiB"
CONFIG = "--config=site/pinfold.toml"
REMOVE = CONFIG, "keys", "remove", "client:chat"


@pytest.fixture
def cli(capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


def create_site(tree):
    flags = f"--endpoints=127.0.0.1:{find_free_port()}", "--tenants=chat,other", *SIZES
    run_python(tree, "-m", "pinfold", "site", "site", *flags)


def read_as(role):
    with pinfold.connect("@site/cells", key=f"site/{role}.key") as cache:
        try:
            return bytes(cache.get_cache(KEY).data[0])
        except pinfold.CallFailed as failed:
            return failed.refusal.reason


@for_last_release
def test_site_with_a_revoked_key_rolls_back(old, cli):
    create_site(old)
    shutil.copy("site/allowed", "older")
    with run_server(ROOT, CONFIG, "directory"), run_server(ROOT, CONFIG, "node", "--name=n1"):
        with pinfold.connect("@site/cells", key="site/client-chat.key") as cache:
            cache.put_cache(KEY, [b"kv"], tier=pinfold.Tier.SSD)
        cli(*REMOVE)

    with run_server(old, CONFIG, "directory"), run_server(old, CONFIG, "node", "--name=n1"):
        assert (read_as("admin"), read_as("client-chat")) == (b"kv", "Forbidden")
        run_python(old, "-m", "pinfold", "keys", "new", "site", "--role=client:third")

    shutil.copy("older", "site/allowed")
    with run_server(ROOT, CONFIG, "directory"):
        assert read_as("client-chat") == "Forbidden"


@for_last_release
@pytest.mark.parametrize("is_directory_old", [True, False])
def test_revocation_works_during_an_upgrade(old, cli, is_directory_old):
    create_site(old)
    directory, node = (old, ROOT) if is_directory_old else (ROOT, old)
    with run_server(directory, CONFIG, "directory"), run_server(node, CONFIG, "node", "--name=n1"):
        cli(*REMOVE)
        assert read_as("client-chat") == "Forbidden"


@for_last_release
@pytest.mark.parametrize(
    ("old_server", "remedy"), [("node", "upgrade it"), ("directory", "still obeys the key")]
)
def test_directory_key_is_retired_only_after_the_upgrade(old, cli, old_server, remedy):
    create_site(old)
    retired = read_key(Path("site/directory.key")).pair.public
    Path("site/directory.key").unlink()
    cli("site", "site")
    trees = {"directory": ROOT, "node": ROOT} | {old_server: old}
    node = CONFIG, "node", "--name=n1"
    with run_server(trees["directory"], CONFIG, "directory"):
        with run_server(trees["node"], *node):
            assert remedy in cli(CONFIG, "keys", "remove", retired, code=1).err
        with run_server(ROOT, *node):
            cli(CONFIG, "keys", "remove", retired)


@for_last_release
def test_status_names_the_release_of_an_earlier_node(old, cli):
    create_site(old)
    with run_server(ROOT, CONFIG, "directory"), run_server(old, CONFIG, "node", "--name=n1"):
        releases = cli(CONFIG, "status", "--json").data["releases"]
    assert [each["release"] for each in releases] == [str(RELEASE), next(iter(COMMITS))]


@for_last_release
@needs_programs("etcd")
@pytest.mark.parametrize("is_first_old", [True, False])
def test_folder_with_a_local_etcd_upgrades_and_rolls_back(old, cli, is_first_old):
    start = "up", "--nodes=1", *SIZES, "--data=data", "--keys", "--etcd=local"
    first, second = (old, ROOT) if is_first_old else (ROOT, old)
    for number, tree in enumerate((first, second, first)):
        with (
            run_server(tree, *start) as up,
            pinfold.connect(up["endpoint"], key="data/keys/admin.key", timeout_ms=60_000) as cache,
        ):
            if number == 0:
                cache.put_cache(KEY, [b"kv"], tier=pinfold.Tier.SSD)
            assert bytes(cache.get_cache(KEY).data[0]) == b"kv"


@for_last_release
def test_earlier_directory_confirms_only_an_equal_allowlist(old, cli, monkeypatch):
    monkeypatch.setattr("pinfold.cli.revocation.SETTLE_MS", 0)
    create_site(old)
    shutil.copy("site/allowed", "older")
    with run_server(old, CONFIG, "directory", "--set=keys.list=older"):
        assert "has another allowlist" in cli(*REMOVE, code=1).err


@for_last_release
def test_data_that_had_keys_needs_them_after_the_upgrade(old, cli):
    start = "up", "--nodes=1", *SIZES, "--data=data"
    with run_server(old, *start, "--keys"):
        pass

    keyless = "-m", "pinfold", "directory", "--data=data/directory", "--bind=127.0.0.1:0"
    with start_python(ROOT, *keyless) as directory:
        if ready_line := directory.stdout.readline():
            directory.kill()
    assert (ready_line, directory.returncode) == ("", 2)
    with run_server(ROOT, *start) as upgraded:
        assert upgraded["keys"]
