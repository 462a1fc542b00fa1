"""Cells of one site do not share a store, and key commands reach all of them or fail."""

import shutil
import subprocess
from contextlib import ExitStack

import pytest
from attrs import evolve

import pinfold
from pinfold.backends.base import StoreForeign
from pinfold.backends.metadata.cell_name import claim_etcd_store
from pinfold.backends.metadata.election import Election
from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist
from pinfold.processes.probe import find_free_port
from tests.support.etcd_server import NEEDS_ETCD
from tests.support.processes import PINFOLD, make_cli_runner, retry_until_served
from tests.support.waiting import wait_until

pytestmark = NEEDS_ETCD


def test_etcd_store_refuses_another_cell(etcd):
    client = etcd.client()
    claim_etcd_store(client, "a", [])
    claim_etcd_store(client, "a", [])
    for other in ("b", ""):
        with pytest.raises(StoreForeign, match="belongs to cell a"):
            claim_etcd_store(client, other, [])


def test_unnamed_store_is_claimed_only_by_its_own_cell(etcd):
    client = etcd.client()
    Election(client, "10.0.0.1:7400", 3).step(candidate=True)
    with pytest.raises(StoreForeign, match=r"used by 10\.0\.0\.1:7400"):
        claim_etcd_store(client, "b", ["10.0.0.3:7400"])
    claim_etcd_store(client, "a", ["10.0.0.1:7400", "10.0.0.2:7400"])


def test_key_commands_change_every_cell_in_etcd(etcd, tmp_path, capfd):
    cli = make_cli_runner(capfd)
    endpoints = f"a=127.0.0.1:{find_free_port()},b=127.0.0.1:{find_free_port()}"
    cli("site", str(tmp_path), "--endpoints", endpoints, "--etcd", etcd.urls[0])

    def list_roles():
        lists = [SharedAllowlist(etcd.client(f"/pinfold/{cell}/0")).read() for cell in "ab"]
        return [sorted(each.values()) for each in lists]

    cli("keys", "new", str(tmp_path), "--role", "client:x")
    cli("site", str(tmp_path), "--tenants", "y")
    assert list_roles() == 2 * [["admin", "client:x", "client:y", "node:*"]]
    (tmp_path / "allowed").unlink()
    remove = f"--config={tmp_path}/pinfold.toml", "--cell=a", "keys", "remove", "client:x"
    assert "cell b: its directory does not answer" in cli(*remove, code=1).err
    assert list_roles() == 2 * [["admin", "client:y", "node:*"]]


def test_revocation_fails_while_a_cell_has_an_old_file(tmp_path, capfd, monkeypatch):
    cli = make_cli_runner(capfd)
    site = tmp_path / "site"
    copy = tmp_path / "other-host"
    endpoints = f"a=127.0.0.1:{find_free_port()},b=127.0.0.1:{find_free_port()}"
    cli("site", str(site), "--endpoints", endpoints, "--tenants", "x")
    cli("keys", "new", str(site), "--role", "client:y")
    shutil.copytree(site, copy)
    with ExitStack() as stack:
        for cell, folder in (("a", site), ("b", copy)):
            command = [PINFOLD, "--config", folder / "pinfold.toml", "directory", "--cell", cell]
            process = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert b"ready" in process.stdout.readline()
        remove = ("--config", f"{site}/pinfold.toml", "keys", "remove")
        with monkeypatch.context() as patch:
            patch.setattr("pinfold.cli.revocation.SETTLE_MS", 1_000)  # cell b never confirms
            error = cli(*remove, "client:x", code=1).err
        assert ("cell a" in error, "cell b: its directory has another" in error) == (False, True)
        (copy / "allowed").unlink()
        (copy / "allowed").symlink_to(site / "allowed")
        cli(*remove, "client:y")


def test_client_keeps_its_pin_while_the_directory_key_is_rotated(tmp_path, capfd):
    cli = make_cli_runner(capfd)
    config = tmp_path / "pinfold.toml"
    flags = f"--endpoints 127.0.0.1:{find_free_port()} --nodes n1 --dram 8MiB --ssd 8MiB"
    old = cli("site", str(tmp_path), *flags.split(), "--json").data["key"]
    key = pinfold.Key("t", "m", "r", pinfold.Layout(), "p", 1)
    with ExitStack() as stack:

        def start(*arguments):
            command = [PINFOLD, "--config", config, *arguments]
            process = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert b"ready" in process.stdout.readline()
            return process

        directory = start("directory")
        cache = stack.enter_context(
            pinfold.connect(f"@{tmp_path}/cells", key=tmp_path / "admin.key")
        )
        (tmp_path / "directory.key").unlink()
        cache.status()
        cli("site", str(tmp_path))
        (cell,) = cache._loop.router.cells.values()
        wait_until(lambda: len(cell.listed) == 2, "the client has read both keys")
        start("node", "--name", "n1")
        hold = cache.put_cache(key, [b"kv"], keep_pin=True).hold
        directory.terminate()
        directory.wait()
        start("directory")
        cli("--config", str(config), "keys", "remove", old)
        cache.set_cells(f"@{tmp_path}/cells")
        retry_until_served(cache.status, "the directory responds again")
        cache.put_cache(evolve(key, prefix="q"), [b"kv"])
        assert [line.hold.sequence for line in cache.describe(key).holds] == [hold.sequence]
        cache.unpin_cache(hold)
        assert not cache.describe(key).holds


def test_revocation_ignores_a_partial_endpoint_list(etcd, tmp_path, capfd, monkeypatch):
    cli = make_cli_runner(capfd)
    prefix = f"/{tmp_path.name}"
    flags = f"--endpoints a=:1,b=:2 --etcd {etcd.urls[0]} --set etcd.prefix={prefix}"
    cli("site", str(tmp_path), *flags.split())
    cli("keys", "new", str(tmp_path), "--role", "client:x")
    monkeypatch.setenv("PINFOLD_CLIENT_ENDPOINTS", "a=127.0.0.1:1")
    cli("--config", f"{tmp_path}/pinfold.toml", "keys", "remove", "client:x", code=1)
    for cell in "ab":
        roles = SharedAllowlist(etcd.client(f"{prefix}/{cell}/0")).read()
        assert sorted(roles.values()) == ["admin", "node:*"]


def test_doctor_accepts_the_port_of_a_running_cell(tmp_path, capfd):
    cli = make_cli_runner(capfd)
    port = find_free_port()
    cli("site", str(tmp_path), "--endpoints", f"127.0.0.1:{port}", "--dram", "8MiB")
    config = ("--config", f"{tmp_path}/pinfold.toml", "--timeout=20s")
    command = [PINFOLD, *config, "directory"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as process:
        try:
            assert b"ready" in process.stdout.readline()
            # The cell has no node, which fails another check.
            assert "\nok    port" not in cli(*config, "doctor", code=1).out
            report = cli(*config, "--set", f"directory.bind=:{port}", "doctor", code=1).out
            assert "in use by the running directory" in report
        finally:
            process.kill()
