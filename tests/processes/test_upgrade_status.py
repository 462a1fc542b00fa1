"""`pinfold status` shows each server's release, and the clients that were recently refused."""

from pathlib import Path

import pytest

import pinfold
from pinfold.cli.upgrade_status import (
    RecentRefusal,
    ServerRelease,
    format_recent_refusals,
    format_releases,
)
from pinfold.processes.handshakes import fetch_welcomes
from pinfold.processes.probe import find_free_port
from pinfold.settings.keys import make_key, read_key
from pinfold.transport.releases import RELEASE
from tests.support.etcd_server import ON_OPEN_ETCD
from tests.support.other_user import NEEDS_ROOT, OTHER_USER, read_secret_as
from tests.support.processes import LONG_LEASE, make_cli_runner, make_small_cluster, suspend
from tests.support.site import Site
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
SIZES = "--dram=8MiB", "--ssd=0", f"--set=directory.node_lease={LONG_LEASE}"


@pytest.fixture
def cli(capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path / "site") as site:
        yield site


def test_releases_cover_nodes_and_unlisted_standbys(cli, site, etcd):
    leader, standby = sorted(f"127.0.0.1:{find_free_port()}" for _ in range(2))
    cli("site", "site", f"--endpoints=a={leader}", f"--etcd={etcd.urls[0]}", ON_OPEN_ETCD, *SIZES)
    site.start("directory")
    site.start("directory", "--cell=a", f"--bind={standby}", f"--advertise={standby}")
    node = site.start("node", "--name=n1")

    def list_releases():
        releases = cli(*site.config, "status", "--json").data["releases"]
        return {each["name"]: each["release"] for each in releases}

    expected = dict.fromkeys([leader, standby, "a/n1"], str(RELEASE))
    wait_until(lambda: list_releases() == expected, "the leader knows the standby")
    assert f"release      {RELEASE} on all 3 servers" in cli(*site.config, "status").out
    suspend(node)
    assert list_releases() == expected | {"a/n1": "unknown"}


def test_refused_keys_are_shown_only_to_admins(cli, site):
    cli("site", "site", f"--endpoints=a=127.0.0.1:{find_free_port()}", "--tenants=chat", *SIZES)
    site.start("directory")
    site.start("node", "--name=n1")
    assert cli(*site.config, "status", "--json").data["recent_refusals"] == []
    file = make_key(Path("elsewhere"), "client:chat")
    stranger = read_key(file).pair

    with pinfold.connect("@site/cells", key=file) as cache, pytest.raises(pinfold.CallFailed):
        cache.status()
    assert not fetch_welcomes([site.connect().status().nodes[0].address], 60_000, stranger)

    def list_servers():
        refusals = cli(*site.config, "status", "--json").data["recent_refusals"]
        return {each["server"] for each in refusals if stranger.public in each["detail"]}

    wait_until(lambda: list_servers() == {"directory/a", "node/a/n1"}, "both report it")
    assert stranger.public in cli(*site.config, "status", "--check").out
    for_tenant = cli(*site.config, "--key=site/client-chat.key", "status", "--json").out
    assert stranger.public not in for_tenant


@NEEDS_ROOT
@pytest.mark.server_warns("refused a message")
def test_engine_of_another_user_is_shown(cli):
    with make_small_cluster("n1") as cluster:
        assert read_secret_as(OTHER_USER, cluster.endpoint).startswith("Forbidden")
        status = cli("--endpoints", cluster.endpoint, "status").out
    (line,) = [each for each in status.splitlines() if each.startswith("refused ")]
    assert line.endswith(f"and not user {OTHER_USER}")


def test_lines_name_servers_of_different_releases_and_count_further_refusals():
    releases = [ServerRelease("node", "n1", "0.13"), ServerRelease("node", "n2", "0.12")]
    assert format_releases(releases) == [
        "release      0.12 on node n2",
        "release      0.13 on node n1",
    ]
    lines = format_recent_refusals([RecentRefusal("directory", 3, "why")] * 7)
    assert lines == 5 * ["refused      3 s ago at directory: why"] + [
        "refused      2 more, which --json lists"
    ]
