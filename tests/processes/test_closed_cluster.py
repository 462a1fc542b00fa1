"""Servers without access keys refuse other users, network addresses and protected data."""

import json
import shutil
import subprocess
from contextlib import contextmanager

import pytest

import pinfold
from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist
from pinfold.cli.doctor.etcd import probe_etcd
from pinfold.processes.probe import find_free_port
from pinfold.settings.sources import load
from tests.support.etcd_server import ON_OPEN_ETCD
from tests.support.live_folders import read_files
from tests.support.other_user import NEEDS_ROOT, OTHER_USER, read_secret_as
from tests.support.processes import PINFOLD, make_cli_runner
from tests.support.site import Site, stop
from tests.support.waiting import assert_is_prompt

pytestmark = pytest.mark.processes
SECRET_KEY = pinfold.Key("chat", "m", "r", pinfold.Layout(), "secret", 1)
OPEN = "--set=keys.allow_unauthenticated=true"
SIZES = "--dram=8MiB", "--ssd=8MiB"
REMOTE_ETCD = "--etcd=http://etcd.invalid:2379"


@pytest.fixture
def cli(capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


@contextmanager
def serve(*arguments):
    """Run a server, and yield its readiness line."""
    with subprocess.Popen([PINFOLD, *arguments, "--json"], stdout=subprocess.PIPE) as process:
        try:
            yield json.loads(process.stdout.readline())
        finally:
            process.terminate()


def expect_refusal(*arguments):
    """Start a server that must refuse to serve, and return its message."""
    with subprocess.Popen(
        [PINFOLD, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        ready_line = process.stdout.readline()
        if ready_line:
            process.kill()
        message = process.stderr.read()
    assert (ready_line, process.returncode) == ("", 2), message
    return message


def store_secret(endpoint, key=""):
    with pinfold.connect(endpoint, key=key) as cache:
        cache.put_cache(SECRET_KEY, [b"secret"], tier=pinfold.Tier.SSD)


def read_secret(endpoint, key=""):
    with pinfold.connect(endpoint, key=key) as cache:
        return bytes(cache.get_cache(SECRET_KEY).data[0])


@NEEDS_ROOT
def test_other_user_is_refused_until_the_operator_opens_the_cluster(cli):
    with serve("up", "--nodes=1", *SIZES, "--data=data") as up:
        store_secret(up["endpoint"])
        for server in (up["directory"], up["nodes"]["n1"]):
            with assert_is_prompt():
                error = read_secret_as(OTHER_USER, server["endpoint"])
            assert error.startswith("Forbidden")
            assert "keys.allow_unauthenticated" in error
        assert "allow_" not in cli("--config", up["config"], "status").out

    with serve("up", "--nodes=1", *SIZES, "--data=data", OPEN) as up:
        assert read_secret_as(OTHER_USER, up["endpoint"]) == "secret"
        for command in ("status", "doctor"):
            report = cli("--endpoints", up["endpoint"], command, code=None).out
            assert "keys.allow_unauthenticated is on" in report


def test_status_names_an_open_node_of_a_closed_directory(cli):
    with (
        serve("directory", "--bind=127.0.0.1:0") as directory,
        serve("node", "--name=n1", f"--endpoints={directory['endpoint']}", *SIZES, OPEN),
    ):
        report = cli("--endpoints", directory["endpoint"], "status").out
    assert "n1: keys.allow_unauthenticated is on" in report


@pytest.mark.parametrize(
    "command",
    [
        "up --nodes=1 --dram=8MiB --ssd=0 --bind=:7400",
        "directory --bind=:7400 --advertise=127.0.0.1:7400",
        "directory --bind=192.0.2.1:7400 --etcd=http://127.0.0.1:1",
        "node --name=n1 --bind=192.0.2.1:0 --dram=8MiB --ssd=8MiB",
    ],
)
def test_network_address_needs_keys(cli, tmp_path, command):
    assert "keys.allow_unauthenticated" in expect_refusal(*command.split())
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("layout", [(), ("--cells=1",)])
def test_up_keeps_the_keys_of_its_folder(cli, tmp_path, capfd, layout):
    start = "up", "--nodes=1", *SIZES, "--data=data", *layout
    admin = tmp_path / "data/keys/admin.key"
    with serve(*start, "--keys") as up:
        store_secret(up["endpoint"], admin)

    with serve(*start) as up:
        assert read_secret(up["endpoint"], admin) == b"secret"
        with pytest.raises(pinfold.CallFailed):
            read_secret(up["directory"]["endpoint"].partition("#")[0])

    with serve(*start, OPEN) as up:
        assert read_secret(up["endpoint"]) == b"secret"
    assert capfd.readouterr().err.count("keys.allow_unauthenticated is on") == 1


@pytest.fixture
def stopped_site(cli, tmp_path, request):
    """A site that holds the secret, in the folders `d` and `n`."""
    flags = getattr(request, "param", ())
    cli("site", "site", f"--endpoints=127.0.0.1:{find_free_port()}", *SIZES, *flags)
    with Site(tmp_path / "site") as site:
        servers = start_site(site)
        store_secret("@site/cells", "site/admin.key")
        for server in reversed(servers):
            stop(server)
        yield site


def start_site(site):
    return site.start("directory", "--data=../d"), site.start("node", "--name=n1", "--data=../n")


@pytest.mark.parametrize("stopped_site", [(), ("--set=directory.store=memory",)], indirect=True)
def test_site_data_is_not_served_without_its_keys(stopped_site, tmp_path):
    before = [read_files(tmp_path / name) for name in "dn"]

    assert "protected by access keys" in expect_refusal("directory", "--data=d")
    assert "keys.allow_unauthenticated" in expect_refusal("node", "--name=n1", "--data=n", *SIZES)

    assert [read_files(tmp_path / name) for name in "dn"] == before
    start_site(stopped_site)
    assert read_secret("@site/cells", "site/admin.key") == b"secret"


@pytest.mark.parametrize("source", ["backup", "records", "--from-nodes"])
def test_restored_data_still_needs_its_keys(stopped_site, cli, tmp_path, source):
    cli("backup", "copy", "--data=d")
    if source == "records":  # as in a backup of release 0.11
        (tmp_path / "copy/site").unlink()
    shutil.rmtree("d")
    cli("restore", source if source == "--from-nodes" else "copy", "--data=d", "--set=node.data=n")

    assert "protected by access keys" in expect_refusal(
        "directory", "--data=d", "--bind=127.0.0.1:0"
    )


@pytest.mark.parametrize("has_keys", [True, False])
def test_rebuilt_metadata_needs_keys_if_the_command_has_one(cli, has_keys):
    cli("keys", "cluster", "keys")
    key = ["--key=keys/directory.key"] if has_keys else []
    cli("restore", "--from-nodes", "--cluster=abc", "--data=d", *key)

    start = "directory", "--data=d", "--bind=127.0.0.1:0"
    if has_keys:
        assert "protected" in expect_refusal(*start)
    else:
        with serve(*start) as ready:
            assert ready["cluster"] == "abc"


def test_opening_the_data_once_does_not_open_it_for_good(stopped_site, tmp_path):
    (tmp_path / "d/site").unlink()  # as release 0.11 leaves the folder outside a site
    with (
        serve("directory", "--data=d", "--bind=127.0.0.1:0", OPEN) as directory,
        serve(
            "node", "--name=n1", "--data=n", f"--endpoints={directory['endpoint']}", *SIZES, OPEN
        ),
    ):
        assert read_secret(directory["endpoint"]) == b"secret"

    assert "protected" in expect_refusal("directory", "--data=d", "--bind=127.0.0.1:0")


def test_site_refuses_a_remote_etcd_without_credentials(cli, tmp_path):
    assert "etcd.allow_anonymous" in cli("site", "site", REMOTE_ETCD, code=2).err
    assert list(tmp_path.iterdir()) == []
    cli("site", "local", "--etcd=http://127.0.0.1:1,localhost:2,[::1]:3")
    cli("site", "login", REMOTE_ETCD, "--set=etcd.user=u", "--set=etcd.password_file=p")
    tls = "--set=etcd.cert_file=c", "--set=etcd.key_file=k"
    cli("site", "tls", "--etcd=https://etcd.invalid:1", *tls)
    cli("site", "open", REMOTE_ETCD, "--set=etcd.allow_anonymous=true")

    cli("site", "local", "--etcd=http://127.0.0.1:1,http://127.0.0.1.invalid:2", code=2)
    start = "--config=local/pinfold.toml", "directory", REMOTE_ETCD
    assert "etcd.allow_anonymous" in expect_refusal(*start)


def test_store_with_an_allowlist_needs_a_key(cli, etcd, tmp_path):
    flags = f"--endpoints=127.0.0.1:{find_free_port()}", f"--etcd={etcd.urls[0]}"
    cli("site", "site", *flags, ON_OPEN_ETCD)
    with Site(tmp_path / "site") as site:
        stop(site.start("directory"))
    client = etcd.client("/pinfold")
    before = client.read_prefix_snapshot(b"c1/0/c/term")

    start = "directory", f"--bind=127.0.0.1:{find_free_port()}", flags[1], "--cell=c1"
    assert "protected" in expect_refusal(
        *start, "--set=etcd.prefix=/pinfold/c1", "--endpoints=c1=:1"
    )

    assert client.read_prefix_snapshot(b"c1/0/c/term") == before != {}


def test_store_with_only_revoked_keys_needs_a_key(cli, etcd):
    SharedAllowlist(etcd.client("/pinfold/0")).revoke({"A" * 43: "admin"})
    start = "directory", f"--bind=127.0.0.1:{find_free_port()}", f"--etcd={etcd.urls[0]}"

    assert "protected" in expect_refusal(*start)

    with serve(*start, OPEN) as directory:
        report = cli("--endpoints", directory["endpoint"], "status", code=None).out
    assert "keys.allow_unauthenticated is on" in report


def test_open_etcd_fails_only_a_cluster_with_keys(etcd):
    values = {"etcd.endpoints": etcd.urls[0].replace("127.0.0.1", "0.0.0.0")}
    keys = {"keys.file": "directory.key"}
    consent = {"etcd.allow_anonymous": "true"}
    local = {"etcd.endpoints": etcd.urls[0]}
    for more, is_refused in (
        ({}, False),
        (keys, True),
        (keys | consent, False),
        (keys | local, True),
    ):
        probed = probe_etcd(load(values | more).settings)
        assert probed.members[0].accepts_anonymous_writes
        assert probed.store is not None
        assert probed.is_openness_refused is is_refused


def test_doctor_tries_an_anonymous_write(cli, etcd, tmp_path):
    def find_verdicts(url, *flags):
        report = cli(f"--set=etcd.endpoints={url}", *flags, "doctor", "--json", code=None).data
        return [
            each["verdict"] for each in report["findings"] if "anonymous writes" in each["sentence"]
        ]

    cli("keys", "cluster", "keys")
    keys = "--key=keys/directory.key"
    # A connection to this address stays on loopback, but the address is not a loopback one.
    remote = etcd.urls[0].replace("127.0.0.1", "0.0.0.0")
    before = etcd.client("/pinfold").read_prefix_snapshot(b"").revision

    assert find_verdicts(etcd.urls[0]) == ["warn"]
    assert find_verdicts(etcd.urls[0], keys) == ["fail"]
    assert find_verdicts(remote, keys) == ["fail"]
    assert find_verdicts(remote, keys, "--set=etcd.allow_anonymous=true") == ["warn"]
    assert etcd.client("/pinfold").read_prefix_snapshot(b"").revision == before
    login = [f"--set=etcd.{name}={value}" for name, value in etcd.enable_login(tmp_path).items()]
    assert find_verdicts(remote, keys, *login) == []


def test_status_shows_that_an_anonymous_etcd_is_allowed(cli, etcd, tmp_path):
    remote = etcd.urls[0].replace("127.0.0.1", "0.0.0.0")
    flags = f"--endpoints=127.0.0.1:{find_free_port()}", f"--etcd={remote}"
    cli("site", "site", *flags, "--set=etcd.allow_anonymous=true")
    with Site(tmp_path / "site") as site:
        site.start("directory")
        assert "etcd.allow_anonymous is on" in cli(*site.config, "status").out
