"""A command that waits exits with 0 only if its operation has finished."""

import pytest

import pinfold
from pinfold.cli.common import CliContext
from pinfold.processes.probe import find_free_port
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.processes import FAST, make_cli_runner, make_small_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
SHORT_WAIT = "--timeout=500ms"


def put_group(cache, name):
    key = pinfold.Key("t", "m", "1", pinfold.Layout(), name, 1)
    return cache.put_cache(key, [b"kv"], node="n1").group


@pytest.fixture
def cluster():
    with make_small_cluster("n1", "n2") as running:
        yield running


@pytest.fixture
def cache(cluster):
    with pinfold.connect(cluster.endpoint) as connection:
        yield connection


@pytest.fixture
def cli(cluster, capfd):
    return make_cli_runner(capfd, ("--endpoints", cluster.endpoint, "--json"))


def test_copy_that_outlasts_its_wait_exits_with_3(cluster, cache, cli):
    cluster.pause("n2")
    for command, outcome in ("move", "moving"), ("replicate", "copying"):
        awaited, accepted = [put_group(cache, command + each).hex() for each in "ab"]
        result = cli(command, awaited, "n2", SHORT_WAIT, code=3)
        assert (result.data["outcome"], "continues" in result.err) == (outcome, True)
        assert cli(command, accepted, "n2", "--no-wait").data["outcome"] == outcome
    cluster.resume("n2")


def test_eviction_that_outlasts_its_wait_exits_with_3(cache, cli, monkeypatch):
    def print_to_closed_pipe(*_):
        raise BrokenPipeError

    groups = [put_group(cache, name) for name in "abc"]
    pins = [cache.pin_cache(group) for group in groups]
    awaited, accepted, piped = [("evict", group.hex(), "--defer") for group in groups]
    result = cli(*awaited, SHORT_WAIT, code=3)
    assert (result.data["outcome"], "continues" in result.err) == ("waiting", True)
    assert bytes(cache.read(pins[0].route).data[0]) == b"kv"
    assert cli(*accepted, "--no-wait").data["outcome"] == "waiting"
    monkeypatch.setattr(CliContext, "print_result", print_to_closed_pipe)
    cli(*piped, SHORT_WAIT, code=3)


def test_eviction_that_skips_a_cell_exits_with_3(cluster, cache, capfd, monkeypatch):
    cells = f"--endpoints=a={cluster.endpoint},b=127.0.0.1:{find_free_port()}"
    cli = make_cli_runner(capfd, (cells, "--json", "--set=client.cell_wait=300ms"))
    monkeypatch.setenv("PINFOLD_CLIENT_HOME", "a")
    for wait in "--wait", "--no-wait":
        result = cli("evict", put_group(cache, wait).hex(), wait, code=3)
        assert result.data["skipped_cells"] == ["b"]
        assert "cell b is not responding" in result.err


def test_waiting_purge_names_the_deletion_that_fails(capfd):
    with ChaosCluster(ClusterOptions(("n1",), values=FAST, stores=())) as cluster:
        cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
        key = pinfold.Key("t", "m", "1", pinfold.Layout(), "p", 1)
        copy = cluster.connect().put_cache(key, [b"kv"], tier=pinfold.Tier.SSD).copy
        cause = f"n1 is stuck: release of {copy} in SSD failed"
        with cluster.write_protect_disk("n1"):
            wait_until(lambda: cause in cli("evict", "--tenant=t", SHORT_WAIT, code=1).err)
