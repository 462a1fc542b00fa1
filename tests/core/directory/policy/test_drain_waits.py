"""A drain of n1 beside the full node n2, and a node or store with space that takes no group."""

import pytest

from pinfold.core import commands, reports
from pinfold.core.directory.policy import draining
from pinfold.core.ids import NodeName, Role, State
from pinfold.core.reports import Part, SpaceRequest, Symptom
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE, DirectoryHarness

LIMIT_MS = 6_000
MOVE_MS = 2_000
CUT_OFF = {"symptoms": (Symptom(Part.PEER, "node/n1", ""),)}
FAULTS = {
    "cannot fetch from n1": CUT_OFF,
    "is degraded: disk is slow": {"symptoms": (Symptom(Part.DISK, "", "disk is slow"),)},
    "is degraded: hears nothing": {"symptoms": (Symptom(Part.INBOUND, "", "hears nothing"),)},
    "cannot write to its disk": {"memory_slots": 1},
    "is stopping": {"evict": SpaceRequest(1, 1)},
}
GROUPS = "a", "b", "x", "y"


class Cell(DirectoryHarness):
    faulty_node = N3

    def __init__(self, fault, **n3):
        self.fill()
        self.register(N3, **n3)
        self.set_fault(fault)

    def fill(self, **more):
        self.fault = {}
        config = {"absent_limit_ms": LIMIT_MS, "move_ms": MOVE_MS, "high": 800, "low": 800}
        super().__init__(N1, N2, capacity=5, **config, **more)
        for name in GROUPS:
            self.put(name, N1 if name < "x" else N2, blocks=2)

    def set_fault(self, fault):
        self.fault = fault
        self.send_heartbeat(self.faulty_node)

    def send_heartbeat(self, name, **more):
        if name != self.faulty_node or not self.fault:
            return super().send_heartbeat(name, **more)
        number = self.state.membership.numbers.get(name, 0)
        term = self.state.meta.term
        return self.step(
            reports.Heartbeat(name, self.incarnation_of(name), term, number, **self.fault)
        )

    def drain(self, for_ms=1_000):
        self.execute(commands.Drain(N1))
        self.advance(for_ms)

    def ask(self, **more):
        return self.send_request(commands.Await(CLIENT, "w", "drained", node=N1, **more))

    def has_evicted(self):
        return not all(self.is_in_state(name, State.LOCAL, blocks=2) for name in GROUPS[2:]) or any(
            self.get_group(name, blocks=2).reason for name in GROUPS[:2]
        )

    def list_targets(self):
        return sorted(self.state.coming)


@pytest.mark.parametrize("cause", FAULTS)
def test_drain_waits_for_a_hindered_node_and_names_the_cause(cause):
    cell = Cell(FAULTS[cause])
    cell.drain(LIMIT_MS - 1_000)
    assert (cell.has_evicted(), cell.list_targets()) == (False, [])
    awaited = cell.ask(timeout_ms=0)
    assert (awaited.missing_nodes, awaited.wait_causes) == ((N3,), (cause,))
    line, *_ = cell.send_request(commands.Status(CLIENT, "s")).nodes
    assert (line.awaited_nodes, line.wait_causes) == ((N3,), (cause,))
    cell.fault = {}
    cell.register(N3, "repaired")
    cell.tick()
    assert (cell.has_evicted(), cell.list_targets()) == (False, [N3])


@pytest.mark.parametrize("cause", FAULTS)
def test_wait_ends_after_the_limit(cause):
    cell = Cell(FAULTS[cause])
    cell.drain(LIMIT_MS + 2_000)
    assert cell.has_evicted()
    assert cell.ask(timeout_ms=0).missing_nodes == ()


def test_node_that_never_sends_an_inventory_is_awaited_until_the_limit():
    cell = Cell({}, ready=False)
    cell.drain(LIMIT_MS - 1_000)
    assert cell.ask(timeout_ms=0).wait_causes == ("has not reported its copies yet",)
    cell.advance(3_000)
    assert cell.has_evicted()


def test_symptom_that_comes_and_goes_does_not_extend_the_wait():
    cell = Cell(CUT_OFF)
    cell.drain(LIMIT_MS - 2_000)
    cell.set_fault({})
    cell.advance(1_000)
    cell.set_fault(CUT_OFF)
    for copy in list(cell.state.copies_at[N3]):
        cell.report_copy_failed(copy)
        cell.report_freed(copy)
    assert not cell.has_evicted()
    cell.advance(3_000)
    assert cell.has_evicted()


def test_node_that_has_taken_a_group_is_awaited_again():
    cell = Cell(CUT_OFF)
    cell.drain(LIMIT_MS - 2_000)
    cell.set_fault({})
    cell.advance(1_000)
    taken, failed = cell.state.copies_at[N3]
    cell.report_copy_done(taken)
    cell.set_fault(CUT_OFF)
    cell.report_copy_failed(failed)
    cell.advance(LIMIT_MS - 1_000)
    assert cell.ask(timeout_ms=0).missing_nodes == (N3,)
    assert cell.list_targets() == []


def test_earlier_wait_does_not_shorten_a_later_one():
    cell = Cell(CUT_OFF)
    cell.drain()
    cell.set_fault({})
    cell.advance(2 * LIMIT_MS)  # the moves time out, and are repeated
    cell.set_fault(CUT_OFF)
    cell.advance(LIMIT_MS - 1_000)
    assert not cell.has_evicted()


@pytest.mark.parametrize("cause", FAULTS)
def test_caller_that_is_short_of_time_ends_the_wait(cause):
    cell = Cell(FAULTS[cause])
    cell.drain()
    cell.step(commands.Await(CLIENT, "w", "drained", node=N1, timeout_ms=2_000, left_ms=30_000))
    cell.tick()
    assert cell.has_evicted()


@pytest.mark.parametrize("n3", [{"capacity": 1}, {"group_slots": 1}])
@pytest.mark.parametrize("is_only_target", [False, True])
@pytest.mark.parametrize("is_down", [False, True])
def test_drain_does_not_wait_for_a_node_that_is_too_small(n3, is_only_target, is_down):
    cell = Cell(CUT_OFF, **n3)
    if is_down:
        cell.expire_node_lease(N3)
    if is_only_target:
        cell.execute(commands.Drain(N2))
    cell.drain()
    assert cell.has_evicted()


@pytest.mark.parametrize("full_nodes", [0, 30])
def test_drain_does_not_wait_if_another_target_has_space(full_nodes):
    """Placement samples only a few nodes of a large cell."""
    cell = Cell(CUT_OFF)
    for number in range(full_nodes):
        name = NodeName(f"full{number}")
        cell.register(name, capacity=3)
        cell.put(name, name, blocks=2)
    spare = NodeName("spare")
    cell.register(spare)
    cell.put("last placed", N3)
    cell.drain(500)
    assert (cell.has_evicted(), cell.list_targets()) == (False, [spare])


def test_drain_names_its_only_target_while_it_retries():
    cell = Cell(CUT_OFF)
    cell.execute(commands.Drain(N2))
    cell.drain(500)
    assert cell.list_targets() == [N3]
    assert cell.ask(timeout_ms=0).wait_causes == ("cannot fetch from n1",)


STORE_FAILS = {"symptoms": (Symptom(Part.STORE, STORE, f"store {STORE} refuses writes"),)}


class CellWithStore(Cell):
    faulty_node = N1

    def __init__(self, fault, slots=4):
        self.fill(stores=slots, spill=False)
        self.set_fault(fault)


def test_drain_waits_for_a_failing_store_and_names_the_cause():
    cell = CellWithStore(STORE_FAILS)
    cell.drain(LIMIT_MS - 1_000)
    assert (cell.has_evicted(), cell.list_targets()) == (False, [])
    awaited = cell.ask(timeout_ms=0)
    assert (awaited.missing_nodes, awaited.wait_causes) == ((STORE,), ("refuses writes",))
    line, *_ = cell.send_request(commands.Status(CLIENT, "s")).nodes
    assert (line.awaited_nodes, line.awaits_store) == ((STORE,), True)
    cell.set_fault({})
    cell.advance(1_000)
    assert (cell.has_evicted(), cell.list_targets()) == (False, [STORE])


def test_drain_names_its_only_store_while_it_retries():
    cell = CellWithStore(STORE_FAILS, slots=100)
    cell.execute(commands.Drain(N2))
    cell.drain(500)
    assert cell.list_targets() == [STORE]
    awaited = cell.ask(timeout_ms=0)
    assert (awaited.missing_nodes, awaited.awaits_store) == ((STORE,), True)


def fail_moves_for(cell, duration_ms):
    for _ in range(duration_ms // 500):
        for copies in list(cell.state.copies.values()):
            for copy in copies:
                if copy.role is Role.INCOMING:
                    cell.report_copy_failed(copy.id)
                elif copy.role is Role.FREEING:
                    cell.report_freed(copy.id)
        cell.advance(500)


def test_drain_into_its_only_store_evicts_after_the_limit():
    cell = CellWithStore(STORE_FAILS, slots=100)
    cell.execute(commands.Drain(N2))
    cell.drain(500)
    fail_moves_for(cell, LIMIT_MS - 1_500)
    assert len(cell.state.copies_at[N1]) == 2
    fail_moves_for(cell, LIMIT_MS)
    assert N1 not in cell.state.copies_at


def test_drain_names_an_unreachable_target_after_the_limit():
    cell = Cell(CUT_OFF)
    cell.execute(commands.Drain(N2))
    cell.drain(500)
    causes = set()
    for _ in range(3 * LIMIT_MS // 500):
        fail_moves_for(cell, 500)
        causes.add(cell.ask(timeout_ms=0).wait_causes)
    assert causes == {("cannot fetch from n1",)}


def test_awaited_store_is_named_before_awaited_nodes():
    cell = CellWithStore(STORE_FAILS)
    cell.register(NodeName("a1"), ready=False)
    cell.drain()
    awaited = cell.ask(timeout_ms=0)
    assert (awaited.missing_nodes, awaited.awaits_store) == ((STORE, "a1"), True)
    assert cell.send_request(commands.Status(CLIENT, "s")).nodes[1].awaits_store


def test_wait_for_a_store_ends_after_the_limit():
    cell = CellWithStore(STORE_FAILS)
    cell.drain(LIMIT_MS + 2_000)
    assert cell.has_evicted()


def test_caller_that_is_short_of_time_does_not_wait_for_a_store():
    cell = CellWithStore(STORE_FAILS)
    cell.drain()
    cell.step(commands.Await(CLIENT, "w", "drained", node=N1, timeout_ms=2_000, left_ms=30_000))
    cell.tick()
    assert cell.has_evicted()


@pytest.mark.parametrize("is_only_target", [False, True])
@pytest.mark.parametrize(("slots", "waits"), [(1, False), (2, True)])
def test_drain_waits_only_for_a_store_with_space(is_only_target, slots, waits):
    cell = CellWithStore(STORE_FAILS, slots)
    if is_only_target:
        cell.expire_node_lease(N2)
        cell.execute(commands.Drain(N2))
    cell.drain()
    assert bool(cell.get_group("a", blocks=2).reason) is not waits


def test_drain_waits_while_its_failed_moves_fill_the_store():
    cell = CellWithStore({})
    cell.drain(500)
    failed = list(cell.state.copies_at[STORE])
    for copy in failed:
        cell.report_copy_failed(copy)
    cell.advance(2_000)
    assert (cell.has_evicted(), cell.ask(timeout_ms=0).wait_causes) == (
        False,
        ("is freeing space",),
    )
    for copy in failed:
        cell.report_freed(copy)
    cell.advance(1_000)
    assert (cell.has_evicted(), cell.list_targets()) == (False, [STORE])


def start_waiting_drain_of_promised_copies():
    """n1 and n2 have the copies of three groups, and n3 is down."""
    world = DirectoryHarness(N1, N2, N3)
    world.expire_node_lease(N3)
    for name in "abc":
        world.put(name, N1)
        world.add_replica(name, N2)
        world.execute(commands.Replicate(world.get_group(name).id, NodeName(""), copies=2))
    world.put("single", N1)
    world.execute(commands.Drain(N1))
    world.advance(1_000)
    assert world.send_request(commands.Await(CLIENT, "w", "drained", node=N1)).missing_nodes
    return world


def test_waiting_drain_does_not_rescan_after_each_put(monkeypatch):
    world = start_waiting_drain_of_promised_copies()
    visits = []
    monkeypatch.setattr(draining, "_needs_target", lambda *_: not visits.append(1))
    world.put("new", N2)
    world.execute(commands.Unpin(world.pin("new")))
    world.tick()
    assert not visits
    world.advance(1_000)
    assert visits


def test_waiting_drain_continues_once_one_of_its_moves_ends():
    world = start_waiting_drain_of_promised_copies()
    world.report_copy_done(world.get_group("single").target)
    assert draining.has_drain_work(world.state, world.config, world.state.nodes[N1])


@pytest.mark.parametrize(("want", "resumes"), [("drained", True), ("gone", False)])
def test_only_the_time_limit_of_a_wait_for_a_drain_resumes_it(want, resumes):
    world = start_waiting_drain_of_promised_copies()
    group = world.get_group("a").id
    world.step(commands.Await(CLIENT, "w", want, group, node=N1, timeout_ms=500, left_ms=1_000))
    assert draining.has_drain_work(world.state, world.config, world.state.nodes[N1]) is resumes


class PartitionedCell(CellWithStore):
    """n1 reaches neither the store nor n2."""

    def send_heartbeat(self, name, **more):
        self.faulty_node = name
        self.fault = STORE_FAILS if name == N1 else CUT_OFF
        return super().send_heartbeat(name, **more)


def test_drain_that_reaches_neither_store_nor_node_keeps_its_groups_after_the_limit():
    cell = PartitionedCell(STORE_FAILS, slots=100)
    cell.renew_leases()
    cell.drain(500)
    fail_moves_for(cell, 2 * LIMIT_MS)
    assert len(cell.state.copies_at[N1]) == 2
    assert cell.ask(timeout_ms=0).missing_nodes == (STORE, N2)
