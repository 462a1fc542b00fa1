"""The node process: ownership of its data folders, startup and shutdown."""

from __future__ import annotations

import io
import os
import resource
import signal
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from pinfold.backends.tier import ByteTier, TierCorrupt, TierIo, TierLost, TierRefused
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core import orders
from pinfold.core.effects import Instance, ReleaseInstance
from pinfold.core.ids import CopyId, NodeName, Peer, Tier
from pinfold.core.node.tiering import list_memory_only_copies
from pinfold.core.reports import Condition
from pinfold.loops import node as node_loop
from pinfold.loops.logs import make_log
from pinfold.loops.node import NodeLoop
from pinfold.processes import node
from pinfold.processes.node import NodeProcess
from pinfold.processes.serving import ProcessHost, raise_open_file_limit
from pinfold.settings.sources import load
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance
from tests.support.node_harness import NodeWorld
from tests.support.processes import until

put = TierConformance.put
N1, POOL = NodeName("n1"), NodeName("pool")


class Mute:
    """A stub for both the transport and the storage executor: records sends and completes
    nothing.
    """

    address = Peer("node/n1")
    ready_fds = ()

    def __init__(self) -> None:
        self.said = list[Any]()

    def send(self, target: str, message: object) -> None:
        self.said.append(message)

    def poll(self, *_: object) -> tuple[()]:
        return ()

    unreachable = take_problems = submit = poll


@contextmanager
def opened(folder: Path, **more: str) -> Iterator[tuple[NodeLoop, ByteTier, ByteTier]]:
    """Yield the loop, SSD tier and shared store of a node that has not registered yet."""
    log = make_log("node", level="debug", form="human")
    log.stream = io.StringIO()
    flags = {
        "node.name": "n1",
        "node.data": str(folder / "n1"),
        "stores": f"pool={folder / 'pool'}",
        **more,
    }
    process = NodeProcess(load(flags).settings, log)
    with ExitStack() as stack:
        tiers, stores = process._open_tiers(stack)
        nobody: Any = Mute()
        host: Any = ProcessHost()
        yield process.make_loop(host, nobody, nobody), tiers[Tier.SSD], stores[POOL]


def test_a_disk_and_a_store_of_ones_own_take_the_place_of_ours(tmp_path: Path) -> None:
    flags = {"node.name": "n1", "node.data": str(tmp_path), "stores": f"pool={tmp_path / 'pool'}"}
    made: dict[Path, Any] = {tmp_path / "ssd": MemoryTier(), tmp_path / "pool": MemoryTier()}
    process = NodeProcess(
        load(flags).settings,
        make_log("node"),
        open_disk=made.__getitem__,
        open_store=made.__getitem__,
    )
    with ExitStack() as stack:
        tiers, stores = process._open_tiers(stack)
        assert [tiers[Tier.SSD], stores[POOL]] == list(made.values())


def join(loop: NodeLoop, cluster: str, *marked: NodeName) -> None:
    """Deliver the directory's cluster ID, after a stale response that the node must ignore.

    `marked` names the node and stores whose folders the directory expects to have a mark.
    """
    (directory,) = loop.machine.config.directories
    for boot, name in (("an earlier one", "c0"), (loop.machine.boot, cluster)):
        loop._on_message(directory, orders.OtherCluster(0, 1, N1, boot, name, marked, marked))


def test_new_folders_are_marked_and_known_again(tmp_path: Path) -> None:
    with opened(tmp_path) as (loop, _, _):
        join(loop, "c1")
    assert (tmp_path / "n1" / "ssd" / "mark").read_text() == "c1 n1\n"
    assert (tmp_path / "pool" / "mark").read_text() == "c1 pool\n"
    with opened(tmp_path) as (loop, disk, store):
        join(loop, "c1", N1, POOL)
        assert (disk.copies(), store.copies()) == ((), ())


def test_a_node_does_not_join_without_its_disk_or_with_anothers_folder(tmp_path: Path) -> None:
    with opened(tmp_path) as (loop, _, _), pytest.raises(TierIo, match="has no ownership marker"):
        join(loop, "c1", N1)
    with opened(tmp_path) as (loop, _, _):
        join(loop, "c1")
    (tmp_path / "n1" / "ssd" / "mark").unlink()
    with (
        opened(tmp_path) as (loop, _, _),
        pytest.raises(TierRefused, match="is marked 'c1 pool', expected 'c2 pool'"),
    ):
        join(loop, "c2")


def test_nothing_is_deleted_before_it_is_known_whose_it_is(tmp_path: Path) -> None:
    """Damaged files are deleted, but only after the disk is known to belong to this node."""
    one, two = make_sample(1), make_sample(2)
    with opened(tmp_path) as (loop, disk, _):
        join(loop, "c1")
        put(disk, one)
        put(disk, two)
    damaged = tmp_path / "n1" / "ssd" / f"{one.copy}.blocks"
    damaged.write_bytes(bytes(5_000))
    with opened(tmp_path) as (loop, disk, _):
        loop.start()
        with pytest.raises(TierIo, match="until the owner of"):
            disk.release(two.instance)
        with pytest.raises(TierRefused, match="is marked 'c1 n1', expected 'c2 n1'"):
            join(loop, "c2")
        assert damaged.exists()
    with opened(tmp_path) as (loop, disk, _):
        loop.start()
        join(loop, "c1", N1)
        assert disk.copies() == (two.copy,)


def test_a_disk_that_is_mounted_after_the_node_has_looked_at_it_is_no_empty_one(
    tmp_path: Path,
) -> None:
    """The node scanned the empty mount point, and must not report the disk as empty."""
    with opened(tmp_path) as (loop, disk, _):
        join(loop, "c1")
        put(disk, make_sample(1))
    (tmp_path / "n1").rename(tmp_path / "away")
    with opened(tmp_path) as (loop, _, _):
        loop.start()
        (tmp_path / "n1").rename(tmp_path / "mount point")
        (tmp_path / "away").rename(tmp_path / "n1")
        with pytest.raises(TierIo, match="a disk was mounted there"):
            join(loop, "c1", N1)


def test_a_disk_that_comes_empty_with_a_new_machine_is_marked_and_a_store_is_not(
    tmp_path: Path,
) -> None:
    with opened(tmp_path, **{"node.ephemeral": "true"}) as (loop, disk, store):
        join(loop, "c1", N1, POOL)
        assert disk.copies() == ()
        with pytest.raises(TierIo):
            store.copies()


def test_a_node_joins_without_a_store_that_is_away_and_takes_it_for_failed(tmp_path: Path) -> None:
    with opened(tmp_path) as (loop, disk, store):
        join(loop, "c1", POOL)
        assert disk.copies() == ()
        with pytest.raises(TierIo, match="mount it"):
            store.copies()
        (tmp_path / "pool" / "mark").write_text("c1 pool\n")
        assert store.copies() == ()


def test_a_disk_that_goes_while_it_is_used_has_lost_nothing(tmp_path: Path) -> None:
    one = make_sample(1)
    with opened(tmp_path) as (loop, disk, _):
        join(loop, "c1")
        put(disk, one)
        (tmp_path / "n1" / "ssd").rename(tmp_path / "away")
        with pytest.raises(TierIo, match="has no ownership marker"):
            disk.load(one.instance, one.spec, one.blocks)


def test_what_lies_on_a_disk_is_left_alone_and_closed_to_others(tmp_path: Path) -> None:
    """A subfolder with the name of a block file is not deleted, and does not stop the node."""
    strange = tmp_path / "n1" / "ssd" / "c0.9.0.part"
    with opened(tmp_path) as (loop, disk, _):
        join(loop, "c1")
        put(disk, make_sample(1))
    strange.mkdir()
    with opened(tmp_path) as (loop, disk, _):
        loop.start()
        join(loop, "c1", N1)
    assert strange.is_dir()
    assert [
        path.name
        for path in strange.parent.iterdir()
        if path != strange and path.stat().st_mode & 0o077
    ] == []


class Busy:
    """A storage executor with a worker that never finishes."""

    pending = 1

    def close(self) -> bool:
        return False


def test_a_disk_stays_open_for_a_worker_that_still_writes(tmp_path: Path) -> None:
    log = make_log("node", level="error")
    process = NodeProcess(load({"node.name": "n1", "node.data": str(tmp_path)}).settings, log)
    with ExitStack() as stack:
        tiers, _ = process._open_tiers(stack)
        process._close_executor(Busy())  # type: ignore[arg-type]
    assert tiers[Tier.SSD].copies() == ()
    tiers[Tier.SSD].close()


def test_a_node_registers_before_it_compares_the_bytes_on_its_disk(tmp_path: Path) -> None:
    """Verifying a large disk first could take so long that the directory gives the node up.

    The first read detects corruption instead.
    """
    one = make_sample(1)
    with opened(tmp_path) as (loop, disk, _):
        join(loop, "c1")
        put(disk, one)
    file = tmp_path / "n1" / "ssd" / f"{one.copy}.blocks"
    raw = file.read_bytes()
    file.write_bytes(raw[:-1] + bytes([raw[-1] ^ 1]))
    with opened(tmp_path) as (loop, disk, _):
        loop.start()
        assert [told.condition for told in loop.machine.inventory()] == [Condition.VERIFIED]
        join(loop, "c1", N1)
        with pytest.raises(TierCorrupt):
            disk.load(one.instance, one.spec, one.blocks)


def test_what_could_not_be_read_at_the_start_is_read_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node, "READ_RETRY_S", 0.01)
    one = make_sample(1)
    with opened(tmp_path) as (loop, disk, _):
        join(loop, "c1")
        put(disk, one)
    with opened(tmp_path) as (loop, disk, _):
        with monkeypatch.context() as patch:
            patch.setattr(Files, "read", failing)
            loop.start()
            (told,) = loop.machine.inventory()
            assert (told.copy, told.condition) == (one.copy, Condition.RESERVED)
        until(lambda: loop._found, "the disk is readable again")
        assert [found.copy for found in loop._found] == [one.copy]


def failing(_: Files, name: str, *where: int) -> bytes:
    raise TierIo(f"reading {name}: the disk fails")


class Host:
    """A host that has received SIGTERM. Its clock advances 1 ms on each reading."""

    stop_reason, fds = "SIGTERM", ()

    def __init__(self) -> None:
        self.now = 0

    def clock_us(self) -> int:
        self.now += 1_000
        return self.now

    def on_readable(self, ready: object) -> None:
        pass


class Late:
    """A storage executor that completes its operations only after `after` polls."""

    def __init__(self, world: NodeWorld, after: int) -> None:
        self.world, self.after, self.waiting = world, after, list[Any]()

    def fileno(self) -> int:
        return -1

    def submit(self, work: Any) -> None:
        self.waiting.append(work)

    def poll(self) -> list[Any]:
        self.after -= 1
        done, self.waiting = ([], self.waiting) if self.after > 0 else (self.waiting, [])
        return [self.world.perform(work) for work in done]


@pytest.mark.parametrize(("after", "lost"), [(10, 0), (10_000, 1)])
def test_a_node_that_is_asked_to_end_writes_its_memory_down_as_far_as_its_time_allows(
    after: int, lost: int
) -> None:
    world, nobody, host = NodeWorld(), Mute(), Host()
    world.register()
    world.put(CopyId(0, 1, 0), "1")
    ports: Any = host, nobody, Late(world, after)
    log, limits = make_log("node", level="error"), node_loop.Limits(stop_ms=500)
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
    assert nobody.said[-1].last  # the final heartbeat frees the node's name


def test_a_node_that_has_ended_has_no_workers_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = ThreadedExecutor.__init__

    def with_a_worker(self, *arguments, **options):  # workers start on the first submit
        create(self, *arguments, **options)
        self.submit(ReleaseInstance(10**9, Instance(CopyId(0, 1, 0), Tier.SSD)))

    monkeypatch.setattr(ThreadedExecutor, "__init__", with_a_worker)
    reader, writer = os.pipe()
    os.close(writer)  # simulates the exit of the parent process
    flags = {
        "node.name": "n1",
        "node.data": str(tmp_path),
        "node.directories": "tcp://127.0.0.1:1",
        "node.bind": "tcp://127.0.0.1:0",
    }
    before = set(threading.enumerate())
    assert (
        NodeProcess(load(flags).settings, make_log("node", level="error"), parent_fd=reader).run()
        == 0
    )
    os.close(reader)
    assert set(threading.enumerate()) <= before


def test_a_process_takes_all_descriptors_that_it_may_have() -> None:
    before = usual, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (usual // 2, most))
    try:
        raise_open_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (most, most)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_a_node_ends_with_its_device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a new process can use the device again. Memory-only copies are flushed to SSD first."""
    hbm = pytest.importorskip("pinfold.backends.tiers.hbm", exc_type=TierRefused)

    def fail(*_: object) -> None:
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
    one = make_sample(1, (100,), slots=(0,), tier=Tier.HBM)
    with ExitStack() as stack:
        tiers, _ = process._open_tiers(stack)
        monkeypatch.setattr(hbm.CpuCopyEngine, "copy", fail)
        for _ in range(2):
            with pytest.raises(TierLost, match="the device has failed: CUDA error"):
                tiers[Tier.HBM].write(one.instance, one.spec, (0,), one.checksums, one.data)
    assert process._host.is_stopping()
    assert process._device_is_lost
    assert log.stream.getvalue().count("device lost") == 1


def test_one_signal_to_a_node_that_ends_for_another_reason_does_not_cut_its_end_short() -> None:
    """A node that is already stopping must be able to finish flushing its memory-only copies."""
    with ProcessHost() as host:
        host.stop_reason = "device lost"
        os.kill(os.getpid(), signal.SIGTERM)
        assert host.stop_reason == "SIGTERM"
