"""`keys remove` retires a directory's key at running nodes, or names the servers that keep it."""

import shutil
from pathlib import Path

import pytest

import pinfold
from pinfold.processes.handshakes import fetch_welcomes
from pinfold.processes.probe import find_free_port
from pinfold.settings.keys import edit_allowlist, read_key, write_atomically
from tests.support.etcd_server import ON_OPEN_ETCD
from tests.support.processes import SHORT_INTERVALS, make_cli_runner
from tests.support.site import Site, stop
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
KEY = pinfold.Key("chat", "m", "r", pinfold.Layout(), "p", 1)
WITH_OLD_KEY = "--key=../old.key"


class RotatedSite(Site):
    """A site whose cell list has the directories' old and new keys."""

    def __init__(self, cli, *flags, directories=1):
        super().__init__(Path("site").absolute())
        self.cli = cli
        self.addresses = [f"127.0.0.1:{find_free_port()}" for _ in range(directories)]
        cells = ",".join(f"main={address}" for address in self.addresses)
        intervals = [f"--set={name}={value}" for name, value in SHORT_INTERVALS.items()]
        cli("site", "site", f"--endpoints={cells}", "--dram=8MiB", "--ssd=0", *intervals, *flags)
        shutil.copy("site/cells", "old-cells")
        shutil.move("site/directory.key", "old.key")
        cli("site", "site")
        shutil.copy("site/cells", "both-cells")
        self.old = read_key(Path("old.key")).pair
        self.new = read_key(Path("site/directory.key")).pair

    def start_node(self, *flags):
        self.node = self.start("node", "--name=n1", *flags)
        self.node_address = self.connect().status().nodes[0].address

    def is_obeyed(self, key):
        return bool(fetch_welcomes([self.node_address], 60_000, key))

    def remove(self, key, code=0):
        return self.cli(*self.config, "keys", "remove", key.public, code=code).err


@pytest.fixture
def cli(capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


@pytest.fixture
def site(cli):
    with RotatedSite(cli) as site:
        yield site


def test_node_drops_the_key_without_a_restart(site):
    directory = site.start("directory")
    site.start_node()
    assert site.is_obeyed(site.old)

    site.remove(site.old)

    assert (site.is_obeyed(site.old), site.is_obeyed(site.new)) == (False, True)
    site.remove(site.old)  # which is safe to repeat
    stop(directory)
    site.start("directory")
    site.connect(timeout_ms=60_000).put_cache(KEY, [b"kv"])


def test_node_with_an_outdated_cell_list_drops_the_key_again(site):
    site.start("directory")
    site.remove(site.old)

    site.start_node("--endpoints=@../both-cells")

    wait_until(lambda: not site.is_obeyed(site.old), "the node has dropped the key")


def test_directory_that_runs_with_the_key_fails_the_command(site):
    directory = site.start("directory", WITH_OLD_KEY)
    for _ in range(2):
        assert f"directory tcp://{site.addresses[0]} still runs" in site.remove(site.old, code=1)
    assert site.connect(timeout_ms=60_000).status().nodes == (), "new clients still reach it"

    stop(directory)

    assert "does not answer" in site.remove(site.old, code=1)
    assert site.old.public not in Path("site/cells").read_text()
    with pytest.raises(AssertionError, match="key is retired"):
        site.start("directory", WITH_OLD_KEY)


def test_success_removes_the_key_from_cells_after_a_restart_meanwhile(site, monkeypatch):
    site.start("directory")
    monkeypatch.setattr("pinfold.cli.keys.is_directory_key_in_use", lambda *_: True)

    site.remove(site.old)

    assert site.old.public not in Path("site/cells").read_text()


def test_node_that_lacks_the_new_key_fails_the_command(site, monkeypatch):
    directory = site.start("directory", WITH_OLD_KEY)
    site.start_node("--endpoints=@../old-cells")
    admin = read_key(Path("site/admin.key")).pair
    wait_until(lambda: site.is_obeyed(admin), "the node has the allowlist")
    stop(directory)
    site.start("directory")
    monkeypatch.setattr("pinfold.cli.revocation.SETTLE_MS", 0)

    wait_until(lambda: "node n1 still obeys the key" in site.remove(site.old, code=1))

    assert site.is_obeyed(site.old)


def test_old_key_cannot_retire_its_successor(site):
    assert "newest key" in site.remove(site.new, code=2)
    site.start("directory", WITH_OLD_KEY)
    site.start_node()
    witness = read_key(Path("site/admin.key")).pair
    assert site.is_obeyed(witness)

    with edit_allowlist(Path("site/allowed"), {site.new.public: "directory"}) as roles:
        del roles[witness.public]

    wait_until(lambda: not site.is_obeyed(witness), "the node has the changed list")
    assert site.is_obeyed(site.new)


def test_standby_with_the_key_fails_the_command(cli, etcd):
    with RotatedSite(cli, f"--etcd={etcd.urls[0]}", ON_OPEN_ETCD, directories=2) as site:
        first, second = (f"--advertise={address}" for address in site.addresses)
        leader = site.start("directory", first)
        standby = site.start("directory", second, WITH_OLD_KEY)
        site.start_node()
        # This host knows the standby only from the leader.
        cells = Path("site/cells").read_text().splitlines(keepends=True)
        write_atomically(Path("site/cells"), "".join(cells[::2]))

        assert f"directory tcp://{site.addresses[1]} still runs" in site.remove(site.old, code=1)

        stop(standby)
        with pytest.raises(AssertionError, match="key is retired"):
            site.start("directory", second, WITH_OLD_KEY, "--cell=main", "--data=fresh")
        site.start("directory", second, "--cell=main", f"--bind={site.addresses[1]}")
        wait_until(lambda: not site.remove(site.old, code=None), "the command succeeds")
        assert not site.is_obeyed(site.old)
        cache = site.connect(timeout_ms=60_000)
        cache.status()
        stop(leader)
        cache.put_cache(KEY, [b"kv"])
