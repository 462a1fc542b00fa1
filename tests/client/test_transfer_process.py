"""The transfer process of an engine's worker, against a real cluster."""

import logging
import mmap
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from pinfold.backends.tiers.slab import create_memfd
from pinfold.core.answers import Route
from pinfold.core.ids import CopyId, Tier
from pinfold.engines.lookups import KeyTemplate
from pinfold.engines.transfer import process as transfer_process
from pinfold.engines.transfer.batches import Batch, BatchMover
from pinfold.engines.transfer.framing import pack_route, unpack_route
from pinfold.engines.transfer.process import TransferProcess
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
SIZE = 1 << 20
TEMPLATE = KeyTemplate("t", ("m", "r"), "", "", 1)
PATIENT_S = 300
LOG = logging.getLogger("worker")


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(ClusterOptions(("n1",), values={"node.ssd": "0"})) as cluster:
        yield cluster


class Worker:
    """Has one row in each window."""

    def __init__(self, stack, endpoint, timeout_s=PATIENT_S, **options):
        descriptors = [create_memfd("test-window") for _ in range(2)]
        for descriptor in descriptors:
            stack.callback(os.close, descriptor)
            os.ftruncate(descriptor, SIZE)
        self.rows = [memoryview(mmap.mmap(descriptor, SIZE)) for descriptor in descriptors]
        options = {"endpoint": endpoint, "timeout": f"{PATIENT_S}s"} | options
        use_threads = partial(BatchMover, options, *self.rows)
        self.process = TransferProcess(options, descriptors, 2, timeout_s, use_threads, LOG)
        stack.enter_context(closing(self.process))
        self.threads = stack.enter_context(ThreadPoolExecutor(2))

    @property
    def pid(self):
        child = wait_until(lambda: self.process._current, "a process runs")
        return child.process.pid

    def move(self, chunk, *, is_load, size=SIZE, timeout_ms=0):
        rows = [(chunk, 0, (0, size), None, None, ())]
        return self.process.move(Batch(is_load, TEMPLATE, rows, timeout_ms))

    def store_and_load(self):
        chunk = os.urandom(8)
        self.rows[1][:] = content = os.urandom(SIZE)
        assert self.move(chunk, is_load=False).counts == {"stored": 1}
        assert self.move(chunk, is_load=True).counts == {"loaded": 1}
        assert self.rows[0] == content
        return chunk


@pytest.fixture
def make_worker(cluster):
    with ExitStack() as stack:
        yield partial(Worker, stack, cluster.endpoint)


def exists(pid):
    """A process that has exited exists until it is reaped."""
    return Path(f"/proc/{pid}").exists()


def replace_move(monkeypatch, expression):
    """Make the process evaluate this instead of moving a batch."""
    flag, program = transfer_process.PROGRAM
    imports = "import logging, time; from pinfold.engines.transfer.batches import BatchMover"
    replacement = f"BatchMover.move = lambda *_: {expression}"
    monkeypatch.setattr(transfer_process, "PROGRAM", (flag, f"{imports}; {replacement}; {program}"))


def test_process_shares_the_windows_and_reports_errors(make_worker):
    worker = make_worker()
    chunk = worker.store_and_load()
    pid = worker.pid
    assert "pinfold" in Path(f"/proc/{pid}/cmdline").read_text()
    assert "tcp://" not in Path(f"/proc/{pid}/cmdline").read_text()
    assert not worker.move(b"missing", is_load=True).is_complete
    with pytest.raises(RuntimeError, match=r"(?s)in the transfer process.*ValueError"):
        worker.move(chunk, is_load=True, size=SIZE // 2)
    worker.store_and_load()
    assert worker.pid == pid
    worker.process.close()
    assert not exists(pid)


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "suspended"])
def test_lost_call_returns_only_after_the_process_is_reaped(make_worker, monkeypatch, fault):
    """Only the first process must answer within a second."""
    watch = transfer_process._Child.watch
    limits_s = iter([1 if fault == signal.SIGSTOP else PATIENT_S, PATIENT_S])

    def watch_once_called(child, _):
        limit_s = next(limits_s)
        if limit_s == 1:
            wait_until(child._channels.empty, "both calls are in flight")
        return watch(child, limit_s)

    monkeypatch.setattr(transfer_process._Child, "watch", watch_once_called)
    worker = make_worker()
    pid = worker.pid
    channels = worker.process._current._channels
    os.kill(pid, signal.SIGSTOP)

    def call(is_load):
        return worker.move(b"lost", is_load=is_load), exists(pid)

    calls = [worker.threads.submit(call, is_load) for is_load in (True, False)]
    if fault == signal.SIGKILL:
        wait_until(channels.empty, "both calls are in flight")
        os.kill(pid, fault)
    assert [each.result() for each in calls] == [(None, False)] * 2
    worker.store_and_load()
    assert worker.pid != pid


def test_process_keeps_answering_while_a_node_hangs(make_worker, cluster, monkeypatch):
    heartbeats = []

    def count_heartbeats(child, _):
        child._control.settimeout(None)
        while received := child._control.recv(1):
            heartbeats.append(received)
        return "exited"

    monkeypatch.setattr(transfer_process._Child, "watch", count_heartbeats)
    worker = make_worker()
    chunk = worker.store_and_load()
    cluster.pause("n1")
    try:
        store = worker.threads.submit(worker.move, chunk + b"2", is_load=False)
        before = len(heartbeats)
        wait_until(lambda: len(heartbeats) > before + 4, "the heartbeats go on")
        assert not store.done()
    finally:
        cluster.resume("n1")
    assert store.result().is_complete


def test_process_whose_call_hangs_is_replaced(make_worker, monkeypatch, caplog):
    replace_move(monkeypatch, "time.sleep(900)")
    monkeypatch.setattr(transfer_process, "STUCK_S_MIN", 0)
    monkeypatch.setattr(transfer_process, "RESTART_PAUSE_S", PATIENT_S)
    worker = make_worker(timeout_s=0.01)
    assert worker.move(b"stuck", is_load=True) is None
    wait_until(lambda: "has not responded" in caplog.text, "the reason is logged")


def test_logs_of_the_process_reach_the_worker(make_worker, monkeypatch, caplog):
    replace_move(monkeypatch, "logging.getLogger('pinfold.x').warning('%d%%', 5)")
    make_worker().move(b"missing", is_load=True)
    assert ("pinfold.x", logging.WARNING, "5%") in caplog.record_tuples


def test_threads_take_over_if_the_process_cannot_start(make_worker, monkeypatch, caplog):
    monkeypatch.setattr("sys.executable", "/missing/python")
    make_worker().store_and_load()
    assert "cannot start the transfer process: [Errno 2]" in caplog.text


def test_invalid_option_is_raised_as_without_a_process(make_worker):
    with pytest.raises(ValueError, match="the option tier must be"):
        make_worker(tier="tape")


def test_route_of_a_cell_list_survives_packing():
    """A cell's tag makes its IDs larger than 64 bits."""
    copy = CopyId(*[2**130 + 5] * len(CopyId._fields))
    route = Route(os.urandom(16), copy, "main/n1", "tcp://host:1", Tier.SSD, 3, os.urandom(8), 1, 5)
    assert unpack_route(pack_route(route)) == route
