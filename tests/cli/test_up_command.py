"""What `pinfold up` logs and returns at its stop, with stand-in processes and virtual time."""

from contextlib import AbstractContextManager
from types import SimpleNamespace

import pytest

from pinfold.cli import serve
from pinfold.loops.node.stopping import StopResult
from pinfold.processes.cluster import ClusterProcess
from pinfold.processes.stopping import save_stop_result
from tests.support.processes import make_cli_runner

FAILED_FLUSH = "a node has not flushed its groups to SSD"


class Host(AbstractContextManager):
    """Receives SIGTERM after two minutes."""

    now_s = 0
    clock_reads = 0

    def __exit__(self, *_):
        pass

    @property
    def stop_reason(self):
        return "SIGTERM" if self.now_s >= 120 else ""

    def wait(self, timeout_ms):
        self.now_s += timeout_ms / 1_000

    def read_clock(self):
        self.clock_reads += 1
        assert self.clock_reads < 10_000, "the command polls without a pause"
        return self.now_s


class Cluster(AbstractContextManager):
    """The flushes of the `failing` nodes fail, and the `crashing` ones exit after each start."""

    endpoint = config_file = "unused"
    options = SimpleNamespace(keys=False)

    def __init__(self, data, failing=(), crashing=()):
        self.data = data
        self.directories = {"directory": ClusterProcess("directory", (), data)}
        self.nodes = {name: ClusterProcess(name, (), data) for name in ("n1", "n2")}
        self.failing = failing
        self.crashing = crashing

    def __enter__(self):
        for node in self.nodes.values():
            node.ready_file.parent.mkdir(parents=True, exist_ok=True)
            node.ready_file.touch()
        return self

    def __exit__(self, *_):
        for name in self.nodes.keys() - self.crashing:
            result = StopResult(0, 0, is_failure=name in self.failing)
            save_stop_result(self.nodes[name].ready_file, result)

    def ended(self):
        return [self.nodes[name] for name in self.crashing]

    def start_again(self, _name):
        pass


@pytest.fixture
def up(capfd, monkeypatch):
    """Return a function that runs the command on a cluster, and gives its log."""
    host = Host()
    monkeypatch.setattr(serve, "ProcessHost", lambda _: host)
    monkeypatch.setattr(serve, "monotonic", host.read_clock)

    def up(cluster, *flags, code):
        class Cells:
            def __init__(self, *_):
                self.cells = {"c1": cluster}

            def __getattr__(self, name):
                return getattr(cluster, name)

            __enter__ = cluster.__enter__
            __exit__ = cluster.__exit__

        monkeypatch.setattr("pinfold.processes.cluster.ServiceCluster", lambda *_: cluster)
        monkeypatch.setattr("pinfold.processes.cells.ServiceCells", Cells)
        return make_cli_runner(capfd)("up", "--dram=8MiB", *flags, code=code).err

    return up


@pytest.mark.parametrize("failing", [(), ("n2",)])
def test_one_failed_flush_fails_the_command(up, tmp_path, failing):
    log = up(Cluster(tmp_path, failing), f"--data={tmp_path}", code=len(failing))
    assert "reason=SIGTERM" in log
    assert log.count(FAILED_FLUSH) == len(failing)


def test_flush_into_a_temporary_folder_is_not_reported(up, tmp_path):
    assert FAILED_FLUSH not in up(Cluster(tmp_path, failing=["n2"]), code=0)


def test_failed_flush_names_its_cell(up, tmp_path):
    log = up(Cluster(tmp_path, failing=["n2"]), f"--data={tmp_path}", "--cells=1", code=1)
    (line,) = [line for line in log.splitlines() if FAILED_FLUSH in line]
    assert {"cell=c1", "node=n2"} <= set(line.split())


def test_node_that_keeps_exiting_fails_the_command_and_is_reported_once(up, tmp_path):
    log = up(Cluster(tmp_path, crashing=["n2"]), f"--data={tmp_path}", code=1)
    assert "a cluster process keeps exiting" in log
    assert FAILED_FLUSH not in log
    assert "up: stopping" not in log
