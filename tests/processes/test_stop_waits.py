"""How long a supervisor waits for a server that it has asked to stop."""

import io
import signal
import subprocess
from types import SimpleNamespace

import pytest

from pinfold.cli.serve import _follow_flushes, _report_node_stop
from pinfold.loops.logs import Log
from pinfold.loops.node.stopping import StopResult
from pinfold.processes import cluster as cluster_module
from pinfold.processes import stopping
from pinfold.settings.sources import load
from pinfold.system.progress import watch_progress
from tests.support.processes import make_small_cluster


class StoppingProcess:
    """Exits at `exits_s`, in virtual time."""

    def __init__(self, exits_s):
        self.exits_s = exits_s
        self.now_s = 0

    def wait(self, timeout_s):
        self.now_s = min(self.now_s + timeout_s, self.exits_s)
        if self.now_s < self.exits_s:
            raise subprocess.TimeoutExpired("node", timeout_s)


@pytest.mark.parametrize(
    ("flushes_s", "exits_s", "ends_s", "reports_s"),
    [(0, 2, 2, []), (0, 60, 5, []), (7, 60, 11, [3, 6]), (60, 10, 10, [3, 6, 9])],
)
def test_wait_lasts_while_the_node_flushes(monkeypatch, flushes_s, exits_s, ends_s, reports_s):
    process = StoppingProcess(exits_s)
    monkeypatch.setattr(stopping, "monotonic", lambda: process.now_s)
    reported_s = []
    with watch_progress(lambda: reported_s.append(process.now_s)):
        stopping.wait_while_flushing(process, 5_000, lambda: process.now_s < flushes_s)
    assert (process.now_s, reported_s) == (ends_s, reports_s)


@pytest.mark.processes
def test_cluster_reports_a_flush_and_kills_a_server_that_does_not_stop(monkeypatch):
    reports = []
    with make_small_cluster("n1") as cluster:
        send_signal = cluster._send_signal

        def drop_sigterm(member, number):
            if number != signal.SIGTERM:
                send_signal(member, number)

        monkeypatch.setattr(cluster, "_send_signal", drop_sigterm)
        monkeypatch.setattr(cluster_module, "fetch_unflushed_count", lambda *_: 7)
        monkeypatch.setattr(cluster_module, "wait_while_flushing", lambda _, __, poll: poll())
        cluster.on_flush = lambda *report: reports.append(report)
        directory = cluster.directory.process
        assert cluster.terminate("n1") == -signal.SIGKILL
    assert directory.returncode == -signal.SIGKILL
    assert reports == [("n1", 7)]


def test_up_logs_each_flush_and_kills_the_running_nodes_at_a_second_signal():
    killed = []
    running = SimpleNamespace(process=SimpleNamespace(kill=lambda: killed.append("n2")))
    cluster = SimpleNamespace(nodes={"n1": SimpleNamespace(process=None), "n2": running})
    host = SimpleNamespace()
    log = io.StringIO()
    _follow_flushes({"c1": cluster}, host, Log("up", stream=log))

    cluster.on_flush("n2", 7)
    host.on_second_signal()

    assert {"flushing", "cell=c1", "node=n2", "groups_left=7"} <= set(log.getvalue().split())
    assert killed == ["n2"]


@pytest.mark.parametrize(
    ("result", "code", "values", "is_failure", "text"),
    [
        (StopResult(3, 2, is_failure=True), 1, {}, True, "lost_groups=3 evicted_groups=2"),
        (StopResult(3, 0, is_failure=False), 0, {}, False, "warning up: a node has stopped"),
        (None, 1, {}, True, "exit_code=1"),
        (None, 0, {}, False, "exit_code=0"),
        (None, -9, {"node.ssd": "0"}, False, "exit_code=-9"),
        (None, -9, {"node.ephemeral": "true"}, False, "exit_code=-9"),
    ],
)
def test_up_reports_the_stop_of_a_node(tmp_path, result, code, values, is_failure, text):
    ready_file = tmp_path / "n1.ready"
    node = SimpleNamespace(name="n1", ready_file=ready_file, exit_code=code, log_file="n1.log")
    log = Log("up", stream=io.StringIO())
    assert not _report_node_stop(node, load(values).settings, log), "it was never ready"
    ready_file.touch()
    if result:
        stopping.save_stop_result(ready_file, result)
    assert _report_node_stop(node, load(values).settings, log) is is_failure
    assert text in log.stream.getvalue()
