"""What a server's process does around its loop: for its collector, its log and its parent."""

import io
import os
import socket
import sys
from contextlib import ExitStack

import pytest

from pinfold.loops.directory.loop import DirectoryLoop
from pinfold.loops.logs import Log
from pinfold.loops.node.loop import NodeLoop
from pinfold.loops.node.stopping import StopResult
from pinfold.processes import node
from pinfold.processes.directory import DirectoryProcess
from pinfold.processes.node import NodeProcess
from pinfold.processes.stopping import get_stop_result_file, load_stop_result
from pinfold.settings.sources import load
from pinfold.system.cycles import CycleCollector
from pinfold.testing.samples import make_sample
from pinfold.transport.zmq import ServerWire
from tests.processes.test_node_process import join_cluster, open_unregistered_node, put_sample

RESULT = StopResult(3, 2, is_failure=False)


class LoopReachedError(Exception):
    """Ends a server in its first iteration, with the collector's count of records."""


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def log():
    return Log("server", stream=io.StringIO())


@pytest.fixture
def node_settings(stack, tmp_path, monkeypatch):
    monkeypatch.setattr(ServerWire, "send", lambda *_: None)  # or `close` would linger
    silent_directory = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    values = {
        "node.name": "n1",
        "node.data": str(tmp_path / "n1"),
        "node.dram": "4MiB",
        "node.bind": "tcp://127.0.0.1:0",
        "node.directories": f"tcp://127.0.0.1:{silent_directory.getsockname()[1]}",
    }
    return load(values).settings


def read_collectors_record_count(monkeypatch, process):
    def end_run(collector):
        raise LoopReachedError(collector.count_records())

    monkeypatch.setattr(CycleCollector, "collect_if_due", end_run)
    with pytest.raises(LoopReachedError) as reached:
        process.run()
    return reached.value.args[0]


def test_node_tells_its_log_and_its_collector_the_number_of_copies(
    monkeypatch, tmp_path, node_settings, log
):
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        join_cluster(loop, "c1")
        put_sample(disk, make_sample(1))
    assert read_collectors_record_count(monkeypatch, NodeProcess(node_settings, log)) == 1
    (line,) = [line for line in log.stream.getvalue().splitlines() if ": serving" in line]
    assert "copies=1" in line.split()


def test_directory_tells_its_collector_the_number_of_records(monkeypatch, tmp_path, log):
    monkeypatch.setattr(DirectoryLoop, "count_records", lambda _: 7)
    values = {"directory.data": str(tmp_path), "directory.bind": "tcp://127.0.0.1:0"}
    process = DirectoryProcess(load(values).settings, log)
    assert read_collectors_record_count(monkeypatch, process) == 7


@pytest.mark.parametrize(("has_parent", "result"), [(True, RESULT), (True, None), (False, RESULT)])
def test_node_saves_a_stop_result_only_for_a_parent(
    monkeypatch, stack, tmp_path, node_settings, log, has_parent, result
):
    def stop_at_once(loop):
        loop.stop_result = result
        return 0

    monkeypatch.setattr(NodeLoop, "run_once", stop_at_once)
    pipe = os.pipe()
    for fd in pipe:
        stack.callback(os.close, fd)
    ready_file = tmp_path / "n1.ready"
    parent_fd = pipe[0] if has_parent else -1

    NodeProcess(node_settings, log, ready_file=str(ready_file), parent_fd=parent_fd).run()

    if has_parent and result:
        assert load_stop_result(ready_file) == result
    else:
        assert not get_stop_result_file(ready_file).exists()


def test_node_frees_its_old_records_before_it_rejoins(monkeypatch, node_settings, log):
    steps = []
    codes = iter([node.REJOIN, 0])
    monkeypatch.setattr(sys, "setswitchinterval", lambda _: None)
    monkeypatch.setattr(NodeProcess, "run", lambda _: steps.append("run") or next(codes))
    monkeypatch.setattr(node, "collect_all_cycles", lambda: steps.append("collect"))
    assert node.main(node_settings, log) == 0
    assert steps == ["run", "collect", "run"]
