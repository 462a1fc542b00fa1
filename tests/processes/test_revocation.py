"""`keys remove` succeeds only once a key has lost its access, and the key never gets it back."""

import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import pinfold
from pinfold.backends.metadata.etcd_allowlist import ALLOWED, SharedAllowlist
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.processes.handshakes import fetch_welcomes
from pinfold.processes.probe import find_free_port
from pinfold.settings import key_history
from pinfold.settings.cells import parse_cell_endpoints
from pinfold.settings.keys import make_key, read_key, write_atomically
from tests.support.etcd_server import ON_OPEN_ETCD
from tests.support.processes import FAST, LONG_LEASE, SHORT_LEASE, make_cli_runner, suspend
from tests.support.site import Site, stop
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
DIRECTORY_FILES = ("pinfold.toml", "cells", "directory.key", "allowed")
OPERATOR = "--config=operator/pinfold.toml"
REMOVE = "keys", "remove", "client:chat"
KEY = pinfold.Key("chat", "m", "r", pinfold.Layout(), "p", 1)


@pytest.fixture
def cli(capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


@pytest.fixture
def fail(cli, monkeypatch):
    """Run a command that must fail, without its whole wait for a confirmation."""

    def run(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr("pinfold.cli.revocation.SETTLE_MS", 0)
            return cli(*arguments, code=1).err

    return run


@pytest.fixture
def make_hosts(cli, tmp_path):
    """Create a site, and return its operator's folder and a directory's, as in the guide."""
    with ExitStack() as stack:

        def make(*flags, directories=1):
            cells = ",".join(f"main=127.0.0.1:{find_free_port()}" for _ in range(directories))
            sizes = "--dram=8MiB", "--ssd=0"
            cli("site", "operator", f"--endpoints={cells}", "--tenants=chat", *sizes, *flags)
            Path("host").mkdir()
            for name in DIRECTORY_FILES:
                shutil.copy(f"operator/{name}", "host")
            shutil.copy("operator/allowed", "older")
            return [stack.enter_context(Site(tmp_path / name)) for name in ("operator", "host")]

        yield make


def is_admitted(key="operator/client-chat.key", endpoint="@operator/cells"):
    with pinfold.connect(endpoint, key=key) as cache:
        try:
            cache.locate([KEY])
        except pinfold.CallFailed as failed:
            if failed.refusal.reason != "Forbidden":
                raise
            return False
    return True


def copy_allowlist(source):
    write_atomically(Path("host/allowed"), Path(source).read_text())


def apply_older_allowlist(endpoint="@operator/cells"):
    """Give the directory the list from before the revocation, and wait until it has read that."""
    folder = Path("keys")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    shutil.copy("older", folder / "allowed")
    witness = make_key(folder, "client:witness")
    copy_allowlist(folder / "allowed")
    wait_until(lambda: is_admitted(witness, endpoint), "the directory has applied the older list")


def test_revocation_is_done_once_the_directory_has_the_file(make_hosts, cli, fail):
    _, host = make_hosts()
    error = fail(OPERATOR, *REMOVE)
    assert "does not answer" in error
    assert "update the Secret" in error
    host.start("directory")
    assert "copy the changed file `allowed`" in fail(OPERATOR, *REMOVE)
    assert is_admitted()

    copy_allowlist("operator/allowed")
    cli("keys", "add", "A" * 43, "--role=admin", OPERATOR)  # the lists need not be equal

    assert "client:chat" in cli(OPERATOR, *REMOVE).out
    assert not is_admitted()


def test_key_that_only_the_directory_lists_keeps_its_role_unrevoked(make_hosts, cli, fail):
    _, host = make_hosts()
    fail(OPERATOR, *REMOVE)
    copy_allowlist("operator/allowed")
    make_key(Path("host"), "client:chat")
    host.start("directory")

    assert "has another allowlist" in fail(OPERATOR, *REMOVE)


def test_deleted_line_is_no_revocation(make_hosts, cli, fail):
    _, host = make_hosts()
    host.start("directory")
    lines = Path("older").read_text().splitlines(keepends=True)
    write_atomically(Path("host/allowed"), "".join(each for each in lines if "chat" not in each))
    wait_until(lambda: not is_admitted(), "the key is refused")

    assert "has another allowlist" in fail(OPERATOR, *REMOVE)

    copy_allowlist("older")
    wait_until(is_admitted, "the key works again")


@pytest.mark.parametrize("store", ["lmdb", "memory"])
def test_revoked_key_outlasts_an_older_file_and_a_restart(make_hosts, cli, store):
    _, host = make_hosts(f"--set=directory.store={store}")
    directory = host.start("directory")
    cli(*host.config, *REMOVE)  # this host has no admin's key
    apply_older_allowlist()
    assert not is_admitted()
    assert "ignored the revoked key" in host.read_log()

    directory.kill()
    directory.wait()
    host.start("directory")

    assert not is_admitted()


@pytest.mark.parametrize("backup", ["before", "after"])
def test_revoked_key_outlasts_a_restore(make_hosts, cli, backup):
    _, host = make_hosts()
    data = "--data=d"
    directory = host.start("directory", "--data=../d")
    cli("backup", "before", data)
    cli(*host.config, *REMOVE)
    cli("backup", "after", data)
    stop(directory)
    copy_allowlist("older")
    if backup == "after":
        shutil.rmtree("d")  # as on a new host

    cli("restore", backup, data)
    host.start("directory", "--data=../d")

    assert not is_admitted()
    assert is_admitted("operator/admin.key")


def test_revoked_key_cannot_be_added_again(make_hosts, cli, fail):
    make_hosts()
    fail(OPERATOR, *REMOVE)
    public = read_key(Path("operator/client-chat.key")).pair.public

    assert "revoked" in cli(OPERATOR, "keys", "add", public, "--role=admin", code=2).err
    with open("operator/allowed", "a") as file:
        file.write(f"{public} admin\n")
    assert public not in cli(OPERATOR, "keys", "list").out


def test_last_admin_key_can_be_revoked(make_hosts, cli):
    operator, _ = make_hosts()
    operator.start("directory")
    operator.start("node", "--name=n1")

    cli(OPERATOR, "keys", "remove", "admin")

    assert not is_admitted("operator/admin.key")
    report = cli(OPERATOR, "doctor", "--timeout=1s", code=1).out
    assert "rejected the access key" in report
    assert "raise --timeout" not in report


def test_read_only_allowlist_names_the_secret(make_hosts, cli, fail, monkeypatch):
    _, host = make_hosts()
    host.start("directory")

    def refuse(*_):
        raise OSError(30, "Read-only file system")

    with monkeypatch.context() as patch:
        patch.setattr("pinfold.settings.keys.replace_text", refuse)
        assert "update the Secret" in fail(*host.config, *REMOVE)
    fail(OPERATOR, *REMOVE)
    copy_allowlist("operator/allowed")
    monkeypatch.setattr("pinfold.settings.keys.replace_text", refuse)

    cli(*host.config, *REMOVE)
    assert not is_admitted()


def test_revocation_counts_as_recorded_only_once_the_disk_has_it(tmp_path):
    folder = tmp_path / "data"
    history = key_history.KeyHistory(folder)
    folder.write_text("a file, so that no write succeeds")
    history.add({"k": "client:a"})
    assert (history.revoked, history.recorded) == ({"k": "client:a"}, {})

    folder.unlink()
    history.add({})

    assert key_history.KeyHistory(folder).revoked == history.recorded == {"k": "client:a"}


@pytest.mark.server_warns("refused a message")
@pytest.mark.parametrize(
    "flag",
    ["--config={data}/pinfold.toml", "--list={data}/keys/allowed", "--key={data}/keys/node-n1.key"],
)
def test_revocation_is_confirmed_by_a_local_cluster(cli, flag):
    with LocalCluster(ClusterOptions(nodes=("n1", "n2"), keys=True, values=FAST)) as cluster:
        key = make_key(cluster.keys_folder, "client:chat")
        with pinfold.connect(cluster.endpoint, key=key) as cache:
            cache.put_cache(KEY, [b"kv"])
            route = cache.pin_cache(KEY).route

            cli(*REMOVE, flag.format(data=cluster.data))

            with pytest.raises(pinfold.CallFailed):
                cache.read(route, timeout_ms=500)


READER = """
import sys, pinfold

key = pinfold.Key("chat", "m", "r", pinfold.Layout(), "p", 1)
with pinfold.connect("@operator/cells", key="operator/client-chat.key") as cache:
    cache.put_cache(key, [b"kv"])
    while "memfd" not in open("/proc/self/maps").read():
        cache.get_cache(key)
"""


@pytest.mark.parametrize("is_in_container", [False, True])
def test_node_that_gave_its_memory_to_a_container_must_restart(
    make_hosts, cli, fail, is_in_container
):
    prefix = ["unshare", "--map-current-user", "--mount"] if is_in_container else []
    if subprocess.run(["env", *prefix, "true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    operator, _ = make_hosts()
    operator.start("directory")
    node = operator.start("node", "--name=n1")
    cli("keys", "new", "operator", "--role=client:chat", "--name=unused")
    subprocess.run([*prefix, sys.executable, "-c", READER], check=True)
    cli(OPERATOR, "keys", "remove", read_key(Path("operator/unused.key")).pair.public)

    if is_in_container:
        assert "node n1 has given its shared memory" in cli(OPERATOR, *REMOVE, code=1).err
        assert not is_admitted()
        stop(node)
        operator.start("node", "--name=n1")
    cli(OPERATOR, *REMOVE)


def test_silent_node_keeps_a_revocation_open_until_its_process_ends(make_hosts, cli, monkeypatch):
    operator, _ = make_hosts(f"--set=directory.node_lease={SHORT_LEASE}")
    operator.start("directory")
    node = operator.start("node", "--name=n1")
    suspend(node)
    with monkeypatch.context() as patch:
        patch.setattr("pinfold.cli.revocation.NODE_TIMEOUT_MS", 50)
        assert "node n1 does not answer" in cli(OPERATOR, *REMOVE, code=1).err

    node.kill()
    node.wait()
    admin = operator.connect()
    wait_until(lambda: not admin.status().nodes[0].alive, "its lease has expired")

    cli(OPERATOR, *REMOVE)


def test_node_with_a_lease_must_confirm_even_if_its_port_refuses(make_hosts, fail):
    """To the command, a killed node looks like one behind a firewall that rejects."""
    operator, _ = make_hosts(f"--set=directory.node_lease={LONG_LEASE}")
    operator.start("directory")
    node = operator.start("node", "--name=n1")
    node.kill()
    node.wait()

    wait_until(lambda: "node n1 has a lease, but refuses" in fail(OPERATOR, *REMOVE))


def test_running_node_stops_accepting_its_own_revoked_key(make_hosts, cli):
    operator, _ = make_hosts()
    operator.start("directory")
    operator.start("node", "--name=n1")
    address = operator.connect().status().nodes[0].address
    key = read_key(Path("operator/node.key")).pair
    assert fetch_welcomes([address], 60_000, key)

    cli(OPERATOR, "keys", "remove", "node:*")

    assert not fetch_welcomes([address], 60_000, key)


@pytest.mark.parametrize("is_named_by_role", [True, False])
def test_key_that_only_the_directory_lists_is_revoked(make_hosts, cli, fail, is_named_by_role):
    _, host = make_hosts()
    host.start("directory")
    public = read_key(Path("operator/client-chat.key")).pair.public
    lines = Path("older").read_text().splitlines(keepends=True)
    Path("operator/allowed").write_text("".join(each for each in lines if public not in each))
    remove = OPERATOR, "keys", "remove", "client:chat" if is_named_by_role else public

    assert "copy the changed file `allowed`" in fail(*remove)
    copy_allowlist("operator/allowed")
    cli(*remove)

    apply_older_allowlist()
    assert not is_admitted()
    assert "is not on the allowlist" in fail(OPERATOR, "keys", "remove", "client:other")


def test_site_warns_of_a_revoked_key_file(make_hosts, cli, fail):
    make_hosts()
    assert cli("site", "operator", "--tenants=chat").err == ""
    fail(OPERATOR, *REMOVE)

    assert "client-chat.key is revoked: delete it" in cli("site", "operator", "--tenants=chat").err

    Path("operator/client-chat.key").unlink()
    assert cli("site", "operator", "--tenants=chat").err == ""


def test_stopped_node_is_not_asked(make_hosts, cli):
    """Its host may be gone, so that its port no longer refuses connections."""
    operator, _ = make_hosts()
    operator.start("directory")
    port = find_free_port()
    stop(operator.start("node", "--name=n1", f"--bind=127.0.0.1:{port}"))
    admin = operator.connect()
    wait_until(lambda: admin.status().nodes[0].stopped, "the directory knows of the stop")

    with socket.create_server(("127.0.0.1", port)):
        cli(OPERATOR, *REMOVE)


def test_node_with_an_older_allowlist_keeps_a_revocation_open(make_hosts, cli, fail):
    operator, _ = make_hosts()
    operator.start("directory")
    operator.start("node", "--name=n1")
    cli(OPERATOR, "keys", "remove", "node:*")  # which cuts the node off

    wait_until(lambda: "node n1 has not received the allowlist" in fail(OPERATOR, *REMOVE))


def test_revoked_key_outlasts_older_files_and_a_failover(make_hosts, cli, fail, etcd):
    operator, host = make_hosts(f"--etcd={etcd.urls[0]}", ON_OPEN_ETCD, directories=2)
    first, second = parse_cell_endpoints(["@host/cells"])["main"]
    leader = operator.start("directory", f"--advertise={first}")
    cli(OPERATOR, *REMOVE)
    assert not is_admitted(endpoint=first)
    write_atomically(Path("operator/allowed"), Path("older").read_text())
    host.start("directory", f"--advertise={second}")

    stop(leader)
    apply_older_allowlist(second)

    assert not is_admitted(endpoint=second)


def test_directory_revokes_again_what_etcd_has_lost(make_hosts, cli, etcd):
    _, host = make_hosts(f"--etcd={etcd.urls[0]}", ON_OPEN_ETCD)
    directory = host.start("directory")
    client = etcd.client("/pinfold/main/0")
    older = client.read_prefix_snapshot(ALLOWED)[ALLOWED].value
    cli(OPERATOR, *REMOVE)
    directory.kill()  # a confirmed revocation is already on its disk
    directory.wait()
    # As a snapshot of etcd would leave it.
    deletion = client.make_delete(b"k/revoked/", b"k/revoked0")
    client.run_transaction([], [deletion, client.make_put(ALLOWED, older)])

    host.start("directory")

    assert not is_admitted()
    assert b"client:chat" not in client.read_prefix_snapshot(ALLOWED)[ALLOWED].value


def test_revoked_key_moves_with_the_metadata(make_hosts, cli, etcd):
    _, host = make_hosts(ON_OPEN_ETCD)
    on_etcd = f"--etcd={etcd.urls[0]}"
    directory = host.start("directory", "--data=../first")
    cli(*host.config, *REMOVE)
    stop(directory)
    copy_allowlist("older")

    move = *host.config, "move-metadata", "--cell=main", on_etcd
    cli(*move, "--to=etcd", "--data=first")
    directory = host.start("directory", "--data=../second", on_etcd)
    assert not is_admitted()
    stop(directory)
    cli(*move, "--to=lmdb", "--data=third")
    host.start("directory", "--data=../third")

    assert not is_admitted()


def test_more_keys_than_fit_a_transaction_are_revoked(etcd):
    client = etcd.client()
    roles = {f"key{number}": "admin" for number in range(300)}
    SharedAllowlist(client).update(lambda _: roles | {"kept": "admin"})

    SharedAllowlist(client).revoke(roles)

    SharedAllowlist(client).update(lambda current: current | roles)
    assert SharedAllowlist(client).read() == {"kept": "admin"}
