"""The node process: ownership of its data folders, startup and shutdown."""

from __future__ import annotations

import io
import os
import resource
import signal
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from zmq.utils import garbage

from pinfold.backends.tier import ByteTier, TierCorrupt, TierIo, TierLost, TierRefused
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core import orders
from pinfold.core.effects import Instance, ReleaseInstance
from pinfold.core.ids import CopyId, NodeName, Peer, Tier
from pinfold.core.node.flushing import list_memory_only_copies
from pinfold.core.reports import Condition
from pinfold.loops.logs import make_log
from pinfold.loops.node import loop as node_loop
from pinfold.loops.node.loop import NodeLoop
from pinfold.processes import node
from pinfold.processes.node import NodeProcess
from pinfold.processes.serving import ProcessHost, raise_open_file_limit
from pinfold.settings.sources import load
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance
from tests.support.measuring import list_running_threads
from tests.support.node_harness import NodeHarness
from tests.support.waiting import wait_until

put_sample = TierConformance.put
N1 = NodeName("n1")
POOL = NodeName("pool")


class NullPorts:
    """A stub for both the transport and the storage executor: records sends and completes
    nothing.
    """

    address = Peer("node/n1")
    connections = streams = counters = None
    ready_fds = ()

    def __init__(self) -> None:
        self.sent = list[Any]()

    def send(self, target: str, message: object) -> None:
        self.sent.append(message)

    def poll(self, *_: object) -> tuple[()]:
        return ()

    unreachable = take_problems = submit = wake = offer_streams = poll


@contextmanager
def open_unregistered_node(
    folder: Path, **settings: str
) -> Iterator[tuple[NodeLoop, ByteTier, ByteTier]]:
    """Yield the loop, SSD tier and shared store of a node that has not registered yet."""
    log = make_log("node", level="debug", form="human")
    log.stream = io.StringIO()
    flags = {
        "node.name": "n1",
        "node.data": str(folder / "n1"),
        "stores": f"pool={folder / 'pool'}",
        **settings,
    }
    process = NodeProcess(load(flags).settings, log)
    with ExitStack() as stack:
        tiers, stores = process._open_tiers(stack)
        ports: Any = NullPorts()
        host: Any = ProcessHost()
        yield process.make_loop(host, ports, ports), tiers[Tier.SSD], stores[POOL]


def test_node_accepts_a_custom_disk_tier_and_store(tmp_path: Path) -> None:
    flags = {"node.name": "n1", "node.data": str(tmp_path), "stores": f"pool={tmp_path / 'pool'}"}
    custom: dict[Path, Any] = {tmp_path / "ssd": MemoryTier(), tmp_path / "pool": MemoryTier()}
    process = NodeProcess(
        load(flags).settings,
        make_log("node"),
        open_disk=custom.__getitem__,
        open_store=custom.__getitem__,
    )
    with ExitStack() as stack:
        tiers, stores = process._open_tiers(stack)
        assert [tiers[Tier.SSD], stores[POOL]] == list(custom.values())


def join_cluster(loop: NodeLoop, cluster: str, *marked: NodeName) -> None:
    """Send the node a stale response that it must ignore, and then the directory's cluster ID.

    `marked` names the node and the stores whose folders the directory expects to contain a mark
    file.
    """
    (directory,) = loop.machine.config.directories
    for boot, name in (("an earlier one", "c0"), (loop.machine.boot, cluster)):
        loop._on_message(directory, orders.OtherCluster(0, 1, N1, boot, name, marked, marked))


def test_new_data_folders_get_cluster_id_marker_and_reopen(tmp_path: Path) -> None:
    with open_unregistered_node(tmp_path) as (loop, _, _):
        join_cluster(loop, "c1")
    assert (tmp_path / "n1" / "ssd" / "mark").read_text() == "c1 n1\n"
    assert (tmp_path / "pool" / "mark").read_text() == "c1 pool\n"
    with open_unregistered_node(tmp_path) as (loop, disk, store):
        join_cluster(loop, "c1", N1, POOL)
        assert (disk.copies(), store.copies()) == ((), ())


def test_node_refuses_a_missing_or_foreign_data_folder(tmp_path: Path) -> None:
    with (
        open_unregistered_node(tmp_path) as (loop, _, _),
        pytest.raises(TierIo, match="has no ownership marker"),
    ):
        join_cluster(loop, "c1", N1)
    with open_unregistered_node(tmp_path) as (loop, _, _):
        join_cluster(loop, "c1")
    (tmp_path / "n1" / "ssd" / "mark").unlink()
    with (
        open_unregistered_node(tmp_path) as (loop, _, _),
        pytest.raises(TierRefused, match="is marked 'c1 pool', expected 'c2 pool'"),
    ):
        join_cluster(loop, "c2")


def test_node_deletes_no_file_until_the_disk_is_known_to_be_its_own(tmp_path: Path) -> None:
    """Damaged files are deleted, but only after the disk is known to belong to this node."""
    first, second = make_sample(1), make_sample(2)
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        join_cluster(loop, "c1")
        put_sample(disk, first)
        put_sample(disk, second)
    damaged = tmp_path / "n1" / "ssd" / f"{first.copy}.blocks"
    damaged.write_bytes(bytes(5_000))
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        loop.start()
        with pytest.raises(TierIo, match="until the owner of"):
            disk.release(second.instance)
        with pytest.raises(TierRefused, match="is marked 'c1 n1', expected 'c2 n1'"):
            join_cluster(loop, "c2")
        assert damaged.exists()
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        loop.start()
        join_cluster(loop, "c1", N1)
        assert disk.copies() == (second.copy,)


def test_node_detects_a_disk_mounted_after_its_scan(tmp_path: Path) -> None:
    """The node scanned the empty mount point, and must not report the disk as empty."""
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        join_cluster(loop, "c1")
        put_sample(disk, make_sample(1))
    (tmp_path / "n1").rename(tmp_path / "away")
    with open_unregistered_node(tmp_path) as (loop, _, _):
        loop.start()
        (tmp_path / "n1").rename(tmp_path / "mount point")
        (tmp_path / "away").rename(tmp_path / "n1")
        with pytest.raises(TierIo, match="a disk was mounted there"):
            join_cluster(loop, "c1", N1)


def test_ephemeral_node_claims_empty_disk_but_not_empty_shared_store(tmp_path: Path) -> None:
    with open_unregistered_node(tmp_path, **{"node.ephemeral": "true"}) as (loop, disk, store):
        join_cluster(loop, "c1", N1, POOL)
        assert disk.copies() == ()
        with pytest.raises(TierIo):
            store.copies()


def test_node_joins_while_a_shared_store_is_unmounted(tmp_path: Path) -> None:
    with open_unregistered_node(tmp_path) as (loop, disk, store):
        join_cluster(loop, "c1", POOL)
        assert disk.copies() == ()
        with pytest.raises(TierIo, match="mount it"):
            store.copies()
        (tmp_path / "pool" / "mark").write_text("c1 pool\n")
        assert store.copies() == ()


def test_unmounted_disk_gives_io_error_not_data_loss(tmp_path: Path) -> None:
    sample = make_sample(1)
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        join_cluster(loop, "c1")
        put_sample(disk, sample)
        (tmp_path / "n1" / "ssd").rename(tmp_path / "away")
        with pytest.raises(TierIo, match="has no ownership marker"):
            disk.load(sample.instance, sample.spec, sample.blocks)


def test_node_keeps_unrelated_files_and_makes_its_own_files_private(tmp_path: Path) -> None:
    """A subfolder with the name of a block file is not deleted, and does not stop the node."""
    foreign = tmp_path / "n1" / "ssd" / "c0.9.0.part"
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        join_cluster(loop, "c1")
        put_sample(disk, make_sample(1))
    foreign.mkdir()
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        loop.start()
        join_cluster(loop, "c1", N1)
    assert foreign.is_dir()
    assert [
        path.name
        for path in foreign.parent.iterdir()
        if path != foreign and path.stat().st_mode & 0o077
    ] == []


class StuckExecutor:
    """A storage executor with a worker that never finishes."""

    pending = 1

    def close(self) -> bool:
        return False


def test_ssd_tier_stays_open_while_an_io_thread_is_running(tmp_path: Path) -> None:
    log = make_log("node", level="error")
    process = NodeProcess(load({"node.name": "n1", "node.data": str(tmp_path)}).settings, log)
    with ExitStack() as stack:
        tiers, _ = process._open_tiers(stack)
        process._close_executor(StuckExecutor())  # type: ignore[arg-type]
    assert tiers[Tier.SSD].copies() == ()
    tiers[Tier.SSD].close()


def test_node_registers_before_verifying_disk_contents(tmp_path: Path) -> None:
    """Verifying a large disk first could take so long that the directory declares the node's copies
    lost.

    Corruption is detected by the first read instead.
    """
    sample = make_sample(1)
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        join_cluster(loop, "c1")
        put_sample(disk, sample)
    file = tmp_path / "n1" / "ssd" / f"{sample.copy}.blocks"
    raw = file.read_bytes()
    file.write_bytes(raw[:-1] + bytes([raw[-1] ^ 1]))
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        loop.start()
        assert [entry.condition for entry in loop.machine.inventory()] == [Condition.VERIFIED]
        join_cluster(loop, "c1", N1)
        with pytest.raises(TierCorrupt):
            disk.load(sample.instance, sample.spec, sample.blocks)


def test_file_unreadable_at_node_startup_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node, "READ_RETRY_S", 0.01)
    sample = make_sample(1)
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        join_cluster(loop, "c1")
        put_sample(disk, sample)
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        with monkeypatch.context() as patch:
            patch.setattr(Files, "read", fail_read)
            loop.start()
            (entry,) = loop.machine.inventory()
            assert (entry.copy, entry.condition) == (sample.copy, Condition.RESERVED)
        wait_until(lambda: loop._recovery._found, "the disk is readable again")
        assert [found.copy for found in loop._recovery._found] == [sample.copy]


@pytest.mark.parametrize("error", [TierCorrupt, TierLost])
def test_unreadable_file_that_proves_damaged_is_freed_after_joining(tmp_path, monkeypatch, error):
    """Otherwise it would block every purge after a restore."""

    def find_damage(copy, **_):
        raise error(f"{copy} is damaged")

    monkeypatch.setattr(node, "READ_RETRY_S", 0.01)
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        join_cluster(loop, "c1")
        put_sample(disk, make_sample(1))
    with open_unregistered_node(tmp_path) as (loop, disk, _):
        with monkeypatch.context() as patch:
            patch.setattr(Files, "read", fail_read)
            loop.start()
            monkeypatch.setattr(disk, "find", find_damage)
        wait_until(lambda: loop._recovery._found, "the file is read again")
        loop._recovery.report_retried_copies(loop.step, loop.log)
        assert [entry.condition for entry in loop.machine.inventory()] == [Condition.RESERVED]
        join_cluster(loop, "c1", N1)
        loop.step(orders.Registered(0, 1, N1, loop.machine.boot, 1, 3_000))
        loop._recovery.report_retried_copies(loop.step, loop.log)
        assert [entry.condition for entry in loop.machine.inventory()] == [Condition.FREEING]


def fail_read(_: Files, name: str, *where: int) -> bytes:
    raise TierIo(f"reading {name}: the disk fails")


class HostAfterSigterm:
    """A host that has received SIGTERM. Its clock advances 1 ms on each reading."""

    stop_reason = "SIGTERM"
    fds = ()

    def __init__(self) -> None:
        self.now = 0

    def clock_us(self) -> int:
        self.now += 1_000
        return self.now

    def on_readable(self, ready: object) -> None:
        pass


class DelayedExecutor:
    """A storage executor that completes its operations only after `after` polls."""

    def __init__(self, world: NodeHarness, after: int) -> None:
        self.world = world
        self.after = after
        self.waiting = list[Any]()

    def fileno(self) -> int:
        return -1

    def submit(self, operation: Any) -> None:
        self.waiting.append(operation)

    def poll(self) -> list[Any]:
        self.after -= 1
        done, self.waiting = ([], self.waiting) if self.after > 0 else (self.waiting, [])
        return [self.world.perform_io(operation) for operation in done]


@pytest.mark.parametrize(("after", "lost"), [(10, 0), (10_000, 1)])
def test_stopping_node_flushes_memory_within_its_time_limit(after: int, lost: int) -> None:
    world = NodeHarness()
    wire = NullPorts()
    host = HostAfterSigterm()
    world.register()
    world.put(CopyId(0, 1, 0), "1")
    ports: Any = host, wire, DelayedExecutor(world, after)
    log = make_log("node", level="error")
    limits = node_loop.Limits(stop_ms=500)
    loop = NodeLoop(
        world.node,
        *ports,
        log,
        folders={},
        found=deque(),
        retry_unreadable=lambda _: None,
        limits=limits,
    )
    assert 0 in (loop.run_once() for _ in range(1_000))
    assert len(list_memory_only_copies(world.node.state)) == lost
    # The final heartbeat lets another process register under the node's name.
    assert wire.sent[-1].last


@pytest.mark.own_process
def test_stopped_node_leaves_no_io_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create = ThreadedExecutor.__init__

    # Workers start on the first submit.
    def init_and_start_worker_thread(self, *arguments, **options):
        create(self, *arguments, **options)
        self.submit(ReleaseInstance(10**9, Instance(CopyId(0, 1, 0), Tier.SSD)))

    monkeypatch.setattr(ThreadedExecutor, "__init__", init_and_start_worker_thread)
    reader, writer = os.pipe()
    os.close(writer)  # simulates the exit of the parent process
    flags = {
        "node.name": "n1",
        "node.data": str(tmp_path),
        "node.directories": "tcp://127.0.0.1:1",
        "node.bind": "tcp://127.0.0.1:0",
    }
    if not garbage.gc.is_alive():
        garbage.gc.start()  # pyzmq's thread lasts as long as the process
    before = list_running_threads()
    assert (
        NodeProcess(load(flags).settings, make_log("node", level="error"), parent_fd=reader).run()
        == 0
    )
    os.close(reader)
    assert list_running_threads() <= before


def test_open_file_limit_is_raised_to_the_hard_limit() -> None:
    before = soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft // 2, hard))
    try:
        raise_open_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_node_stops_when_its_gpu_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a new process can use the device again. Memory-only copies are flushed to SSD first."""
    hbm = pytest.importorskip("pinfold.backends.tiers.hbm", exc_type=TierRefused)

    def fail_copy(*_: object) -> None:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")

    flags = {
        "node.name": "n1",
        "node.data": str(tmp_path),
        "node.hbm": "64KiB",
        "node.device": "cpu",
    }
    log = make_log("node", level="debug", form="human")
    log.stream = io.StringIO()
    process = NodeProcess(load(flags).settings, log)
    sample = make_sample(1, (100,), slots=(0,), tier=Tier.HBM)
    with ExitStack() as stack:
        tiers, _ = process._open_tiers(stack)
        monkeypatch.setattr(hbm.CpuCopyEngine, "copy", fail_copy)
        for _ in range(2):
            with pytest.raises(TierLost, match="the device has failed: CUDA error"):
                tiers[Tier.HBM].write(
                    sample.instance, sample.spec, (0,), sample.checksums, sample.data
                )
    assert process._host.is_stopping()
    assert process._device_is_lost
    assert log.stream.getvalue().count("device lost") == 1


def test_first_signal_does_not_abort_a_shutdown_in_progress() -> None:
    """A node that is already stopping must be able to finish flushing its memory-only copies."""
    with ProcessHost() as host:
        host.stop_reason = "device lost"
        os.kill(os.getpid(), signal.SIGTERM)
        assert host.stop_reason == "SIGTERM"
