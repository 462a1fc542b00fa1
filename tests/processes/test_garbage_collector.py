"""Servers make no reference cycles of their own, and collect those of other code."""

from __future__ import annotations

import gc
import platform
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import pytest

from pinfold.backends.tier import TierFull
from pinfold.backends.tiers.blobs import BlobTier
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.tierset import TierSet
from pinfold.core.driver import Driver
from pinfold.core.effects import CloneInstance, Instance
from pinfold.core.ids import Peer, Reason, Tier
from pinfold.loops.logs import make_log
from pinfold.processes.serving import ProcessHost, run_server
from pinfold.system import cycles
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance
from pinfold.transport.zmq import ClientWire, ServerWire
from pinfold.verify.simulator.process import SimProcess
from pinfold.verify.simulator.run import PROFILES, Run, build_action_table_for_profile
from tests.support.measuring import capture_reference_cycles
from tests.support.simulated_runs import generate_steps, run_steps
from tests.support.zmq_harness import make_guard_released_response, make_node_stat_request

pytestmark = pytest.mark.own_process


def exclude_objects_reachable_from_roots(objects: list[Any], roots: tuple[type, ...]) -> list[Any]:
    """Return the objects in `found` that no instance of `roots` can reach.

    The simulator's dead processes form cycles of their own, which do not count.
    """
    unreached = {id(item): item for item in objects}
    pending = [item for item in objects if isinstance(item, roots)]
    while pending:
        item = pending.pop()
        if unreached.pop(id(item), None) is not None:
            pending += gc.get_referents(item)
    return list(unreached.values())


@pytest.mark.parametrize("profile", ["calm", "storm"])
def test_directory_node_and_client_loops_create_no_cycles(profile: str) -> None:
    with capture_reference_cycles() as found:
        run = run_steps(
            1, generate_steps(1, 100, build_action_table_for_profile(1, PROFILES[profile]))
        )
    assert isinstance(run, Run)
    assert exclude_objects_reachable_from_roots(found, (SimProcess,)) == []


def test_injected_reference_cycle_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    flush: Callable[[Driver], None] = Driver.flush

    def flush_with_cycle(driver: Driver) -> None:
        cycle: list[Any] = []
        cycle.append(cycle)
        flush(driver)

    monkeypatch.setattr(Driver, "flush", flush_with_cycle)
    with capture_reference_cycles() as found:
        run_steps(1, generate_steps(1, 5, build_action_table_for_profile(1, PROFILES["calm"])))
    assert exclude_objects_reachable_from_roots(found, (SimProcess,))


def test_transport_creates_no_reference_cycles() -> None:
    with (
        ServerWire() as server,
        ClientWire("client/x") as client,
        capture_reference_cycles() as found,
    ):
        for number in range(50):
            client.send(server.address, make_node_stat_request(number))
            answered = False
            while not answered:
                for source, _ in server.poll(1):
                    server.send(Peer(source), make_guard_released_response(number))
                answered = bool(client.poll(1))
    assert found == []


def test_server_runs_with_garbage_collection_disabled() -> None:
    assert run_server(make_log("test"), lambda: int(gc.isenabled())) == 0


class FullStore(dict):
    delete = staticmethod(bool)

    def put(self, _key, _value):
        raise TierFull("no space")


def test_refused_spill_creates_no_cycles() -> None:
    TierConformance.put(memory := MemoryTier(), sample := make_sample(1))
    tiers = TierSet({sample.instance.tier: memory}, {"cold": BlobTier(FullStore())})
    target = Instance(sample.copy, Tier.REMOTE_SSD, (), "cold")
    clone = CloneInstance(1, sample.instance, target, sample.spec, sample.manifest)
    with capture_reference_cycles() as found:
        assert tiers.run(clone).reason is Reason.NO_SPACE
    assert found == []


def test_failed_parallel_requests_create_no_cycles() -> None:
    pytest.importorskip("obstore")
    from pinfold.backends.tiers.objects import map_in_parallel

    with capture_reference_cycles() as found:
        try:
            list(map_in_parallel(lambda number: 1 / number, [1, 0, 0]))
        except ZeroDivisionError:
            found.append("raised")
    assert found == ["raised"]


class Cycle:
    def __init__(self):
        self.itself = self


class Server:
    """A collector whose clock, memory and records the test sets."""

    def __init__(self, monkeypatch, private_mib=100, records=800):
        self.now_s = 0
        self.private_mib = private_mib
        self.records = records
        self.cycles = WeakSet()
        self.kept = []
        monkeypatch.setattr(cycles, "perf_counter", lambda: self.now_s)
        monkeypatch.setattr(cycles, "read_private_bytes", lambda: self.private_mib << 20)
        gc.disable()
        self.host = ProcessHost()
        self.host.collector.count_records = lambda: self.records
        self.iterate(0)

    def iterate(self, after_s=1, new_objects=0):
        self.now_s += after_s
        self.kept += [[] for _ in range(new_objects)]
        self.host.on_readable(())

    def freeze_a_cycle(self):
        self.cycles.add(_in_use := Cycle())
        self.iterate(new_objects=cycles.OBJECTS_MAX)


@pytest.mark.parametrize(
    ("after_s", "new_objects", "left"), [(0.1, 0, 1), (1, 0, 0), (0, 3_000, 0), (1, 60_000, 1)]
)
def test_recent_cycle_is_collected_by_time_or_count(monkeypatch, after_s, new_objects, left):
    server = Server(monkeypatch)
    server.cycles.add(Cycle())
    server.iterate(after_s, new_objects)
    assert len(server.cycles) == left
    assert len(gc.get_objects()) < cycles.OBJECTS_MAX, "the next pause would be long"


def test_cycle_that_outlives_a_collection_is_collected_later(monkeypatch):
    server = Server(monkeypatch)
    server.cycles.add(in_use := Cycle())
    server.iterate()
    del in_use
    server.iterate()
    assert not server.cycles


@pytest.mark.parametrize(("mib", "records", "left"), [(124, 800, 1), (125, 900, 0), (125, 901, 1)])
def test_only_unexplained_growth_starts_a_full_collection(monkeypatch, mib, records, left):
    server = Server(monkeypatch)
    server.freeze_a_cycle()
    server.private_mib = mib
    server.records = records
    server.iterate()
    assert len(server.cycles) == left
    server.freeze_a_cycle()
    server.iterate()
    assert len(server.cycles) == left + 1, "the level has not followed the memory"


def test_program_with_automatic_collection_is_left_alone() -> None:
    gc.unfreeze()
    gc.enable()
    ProcessHost().on_readable(())
    assert len(gc.get_objects()) > cycles.OBJECTS_MAX


def test_private_memory_counts_a_buffer() -> None:
    before = cycles.read_private_bytes()
    buffer = b"x" * (64 << 20)
    assert 0.9 < (cycles.read_private_bytes() - before) / len(buffer) < 1.1


def test_first_iteration_visits_no_object_and_sets_the_level(monkeypatch):
    gc.collect()
    gc.disable()
    earlier = WeakSet([Cycle()])
    server = Server(monkeypatch, private_mib=10, records=0)
    assert len(earlier) == 1

    server.private_mib += cycles.GROWTH_BYTES_MIN >> 20
    server.iterate()

    assert not earlier
    assert len(gc.get_objects()) < cycles.OBJECTS_MAX, "the next pause would be long"


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc returns such memory")
def test_full_collection_returns_free_memory_to_the_system() -> None:
    buffers = [b"x" * (32_000 + number) for number in range(2_000)]
    before = cycles.read_private_bytes()
    buffers = buffers[::100]  # these keep the heap from shrinking at its end
    cycles.collect_all_cycles()
    assert before - cycles.read_private_bytes() > 32 << 20
