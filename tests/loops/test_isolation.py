"""Tests of tenant isolation on the real loops, in simulated time and with the default settings.

A node moves 1 MiB per millisecond.
"""

from collections import Counter
from itertools import count

import pytest
from attrs import evolve

from pinfold.backends.tiers.executor import InlineExecutor
from pinfold.core import commands as commands
from pinfold.core.client.calls import Ask, Do, Done, GetGroup, PutGroup
from pinfold.core.driver import Driver
from pinfold.core.effects import LoadBlocks, StoreBlocks
from pinfold.core.ids import Key, Layout, Tier, group_id
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.transport.inproc import Faults
from pinfold.verify.simulator import world as simulator
from pinfold.verify.simulator.config import DIRECTORY, ClusterShape

MIB = 2**20


class BlockingExecutor(InlineExecutor):
    """An executor that blocks the node's loop while it copies, as DRAM and socket copies do."""

    next_completion_ms = None

    def fileno(self):
        return -1

    def submit(self, work):
        if isinstance(work, LoadBlocks | StoreBlocks):
            self.member.pause(sum(work.spec.sizes[block] for block in work.blocks) // MIB)
        super().submit(work)


@pytest.fixture(autouse=True)
def _use_realistic_node_capacity(monkeypatch):
    tiers = (TierRoom(Tier.DRAM, 2**18),)
    monkeypatch.setattr(
        simulator,
        "make_node_config",
        lambda _, *own: NodeConfig(*own, (DIRECTORY,), tiers, group_slots=2**13),
    )
    monkeypatch.setattr(
        simulator, "SimExecutor", lambda *_: BlockingExecutor.without_payloads([Tier.DRAM])
    )


class SimulatedCluster(simulator.World):
    def __init__(self, nodes=2, **options):
        shape = ClusterShape(
            shipped=True, nodes=nodes, with_store=False, wire=Faults(delay_ms=(0, 1)), **options
        )
        super().__init__(shape, lambda _client, then, outcome: then(outcome), None)
        self.names = count()
        self.failures = Counter()
        self.start()
        for member in self.nodes():
            member.executor.member = member
        self.advance(500)

    def _make_driver(self, process, machine, **ports):
        return Driver(machine, **ports)

    def on_commit(self):
        return 1

    def start_call(self, client, op, on_done, timeout_ms=0):
        if client not in self.members:
            self.start_client(client)
        self.call(client, on_done, op, timeout_ms)

    def run_call(self, op, client="admin"):
        """Run one operation to completion, and return its result."""
        outcomes = []
        self.start_call(client, op, outcomes.append)
        while not outcomes:
            self.advance(5)
        return outcomes[0].value

    def set_limits(self, tenant, **limits):
        self.run_call(Do(commands.SetLimits(tenant, **limits)))
        self.advance(1_100)

    def make_put_op(self, tenant, mib, node=""):
        key = Key(tenant, "m", "r", Layout(), str(next(self.names)), mib)
        return PutGroup(commands.Spec(group_id(key), key, (MIB,) * mib), (0,) * mib, node=node)

    def store_groups(self, tenant, mib):
        """Store one group on each node, and return the group IDs."""
        return [
            self.run_call(self.make_put_op(tenant, mib, node)).group
            for node in self.shape.node_names
        ]

    def start_background_load(
        self, name, make_op, *, connections=1, depth=1, pause_ms=0, timeout_ms=0
    ):
        """Start closed-loop callers. Return a growing list of the latencies of successful calls."""
        latencies = []

        def issue_call(client):
            def on_call_ended(outcome, started_ms=self.now):
                if isinstance(outcome, Done):
                    latencies.append(self.now - started_ms)
                else:
                    self.failures[outcome.refusal.reason] += 1
                self.after(1 + self.rng.random_below(pause_ms + 1), lambda: issue_call(client))

            self.start_call(client, make_op(), on_call_ended, timeout_ms)

        for number in range(connections * depth):
            issue_call(f"{name}{number % connections}")
        return latencies

    def measure_rate(self, calls, seconds=10):
        """Return calls per second after a warm-up, and check that no fault is detected
        meanwhile.
        """
        self.advance(2_000)
        before = len(calls)
        # The admin client is idle, so its session may end.
        sessions = {
            each.id for each in self.directory.state.sessions.values() if each.client != "admin"
        }
        for _ in range(seconds):
            self.advance(1_000)
            assert all(
                link.ready and not link.symptoms
                for link in self.directory.state.membership.links.values()
            )
            assert not any(member.machine.state.breakers for member in self.clients())
        assert sessions <= set(self.directory.state.sessions)
        return (len(calls) - before) / seconds


def measure_reader_and_writer(seconds, connections, **limits):
    """Run a reader next to a bulk writer. Return the reader's p99 in ms and the writer's MiB/s."""
    cluster = SimulatedCluster()
    groups = cluster.store_groups("chat", 8)
    cluster.set_limits("train", **limits)
    reads = cluster.start_background_load(
        "reader", lambda: GetGroup(cluster.rng.pick(groups)), pause_ms=20
    )
    puts = cluster.start_background_load(
        "writer", lambda: cluster.make_put_op("train", 16), connections=connections, depth=4
    )
    rate = 16 * cluster.measure_rate(puts, seconds)
    assert not cluster.failures
    return sorted(reads)[len(reads) * 99 // 100], rate


def test_write_limit_is_enforced_and_protects_reader_p99():
    alone, _ = measure_reader_and_writer(3, 0)
    isolated, rate = measure_reader_and_writer(6, 3, write_bytes_per_s=400 * MIB, priority="low")
    disturbed, unlimited = measure_reader_and_writer(1, 3)
    print(
        f"p99: {alone} ms alone, {disturbed} ms at {unlimited:.0f} MiB/s, {isolated} ms at "
        f"{rate:.0f} MiB/s"
    )
    assert rate == pytest.approx(400, rel=0.1)
    assert isolated <= 1.5 * alone < disturbed


def test_low_priority_writer_barely_slows_reads_without_rate_limit():
    isolated, rate = measure_reader_and_writer(1, 3, priority="low")
    assert isolated <= 1.5 * measure_reader_and_writer(1, 0)[0]
    assert rate > 1_000


@pytest.mark.parametrize("memory", [False, True])
def test_new_limit_applies_at_once_and_survives_restart(memory):
    cluster = SimulatedCluster(memory=memory)
    cluster.set_limits("*", write_bytes_per_s=5 * MIB)
    puts = cluster.start_background_load(
        "writer", lambda: cluster.make_put_op("train", 1), connections=2, depth=4
    )
    assert cluster.measure_rate(puts, 4) == pytest.approx(5, rel=0.1)
    cluster.set_limits("train", write_bytes_per_s=20 * MIB)
    assert cluster.measure_rate(puts, 2) == pytest.approx(20, rel=0.1)
    cluster.store.sync()
    cluster.crash_directory()
    cluster.start_directory()
    cluster.advance(4_000)
    assert cluster.measure_rate(puts, 2) == pytest.approx(20, rel=0.1)


@pytest.mark.parametrize(
    ("nodes", "depth"), [([0], 4), ([0, 1, 2, 3], 8), ([0, 0, 0, 0, 1, 2], 8), ([0, 1, 2, 3], 1)]
)
def test_read_limit_is_enforced_across_nodes_and_connections(nodes, depth):
    cluster = SimulatedCluster(4)
    groups = cluster.store_groups("train", 1)
    cluster.set_limits("train", read_bytes_per_s=100 * MIB)
    reads = cluster.start_background_load(
        "reader", lambda: GetGroup(groups[cluster.rng.pick(nodes)]), connections=2, depth=depth
    )
    assert cluster.measure_rate(reads, 6) == pytest.approx(100, rel=0.1)
    assert cluster.directory.state.pacer.throttled["train"] > 0
    assert not cluster.failures


@pytest.mark.parametrize("limit", [{"read_bytes_per_s": 2 * MIB}, {"requests_per_s": 2}])
def test_throttled_reads_may_wait_longer_than_the_retry_interval(limit):
    cluster = SimulatedCluster(1)
    [group] = cluster.store_groups("train", 1)
    for client in ("reader0", "reader1"):
        cluster.run_call(GetGroup(group), client)  # caches the route
    cluster.set_limits("train", **limit)
    reads = cluster.start_background_load(
        "reader", lambda: GetGroup(group), connections=2, depth=20, timeout_ms=25_000
    )
    assert cluster.measure_rate(reads, 40) == pytest.approx(2, rel=0.1)
    assert not cluster.failures


def test_puts_that_would_time_out_use_no_bandwidth():
    cluster = SimulatedCluster()
    cluster.set_limits("train", write_bytes_per_s=10 * MIB)
    puts = cluster.start_background_load(
        "writer", lambda: cluster.make_put_op("train", 1), depth=50, timeout_ms=1_000
    )
    assert cluster.measure_rate(puts, 5) == pytest.approx(10, rel=0.1)
    assert set(cluster.failures) == {"RateLimited"}


@pytest.mark.parametrize(
    "op",
    [lambda group: Do(commands.Pin(group)), lambda group: Ask(commands.Locate("", "", (group,)))],
)
def test_request_limit_is_per_tenant_across_connections(op):
    cluster = SimulatedCluster(1)
    [own] = cluster.store_groups("train", 1)
    [other] = cluster.store_groups("chat", 1)
    cluster.set_limits("train", requests_per_s=20)
    calls = cluster.start_background_load("caller", lambda: op(own), connections=3, depth=10)
    others = cluster.start_background_load("other", lambda: op(other), pause_ms=200)
    assert cluster.measure_rate(calls, 15) == pytest.approx(20, rel=0.1)
    assert max(others) < 20
    assert not cluster.failures


def test_session_survives_long_throttling():
    cluster = SimulatedCluster(1)
    outcomes = []
    [group] = cluster.store_groups("train", 1)
    hold = cluster.run_call(Do(commands.Pin(group))).hold
    cluster.set_limits("train", requests_per_s=1)
    cluster.run_call(Do(commands.Batch((commands.Pin(group),) * 80)))
    cluster.start_call("admin", Do(commands.Pin(group)), outcomes.append, 100_000)
    cluster.start_call("admin", Do(commands.Unpin(hold)), str, 1_000)
    cluster.advance(75_000)
    assert not outcomes
    cluster.advance(10_000)
    assert outcomes[0].value.hold.session == hold.session
    assert len(cluster.directory.state.holds) == 81


@pytest.mark.parametrize("command", [commands.Move, commands.Replicate])
def test_requested_transfers_share_the_write_limit_with_puts(command):
    cluster = SimulatedCluster()
    source, target = cluster.shape.node_names
    groups = [cluster.run_call(cluster.make_put_op("t", 1, source)).group for _ in range(40)]
    cluster.set_limits("t", write_bytes_per_s=10 * MIB)
    puts = cluster.start_background_load("writer", lambda: cluster.make_put_op("t", 1))
    transfers = cluster.start_background_load("mover", lambda: Do(command(groups.pop(), target)))
    cluster.advance(4_000)
    assert (len(puts), len(transfers)) == pytest.approx((20, 20), abs=2)
    assert not cluster.failures


def test_refused_transfer_uses_no_bandwidth():
    cluster = SimulatedCluster()
    group = cluster.store_groups("t", 8)[0]
    node = cluster.shape.node_names[0]
    cluster.set_limits("t", write_bytes_per_s=10 * MIB)
    cluster.start_background_load("mover", lambda: Do(commands.Replicate(group, node)), pause_ms=99)
    puts = cluster.start_background_load("writer", lambda: cluster.make_put_op("t", 1))
    cluster.advance(2_000)
    assert (len(puts), set(cluster.failures)) == (pytest.approx(20, abs=2), {"AlreadyThere"})


def test_put_pays_once_for_each_copy():
    """The queue is longer than half the timeout, so a replica must not wait in it again."""
    cluster = SimulatedCluster()
    cluster.set_limits("t", write_bytes_per_s=10 * MIB)
    puts = cluster.start_background_load(
        "writer", lambda: evolve(cluster.make_put_op("t", 1), copies=2), depth=35
    )
    assert cluster.measure_rate(puts) == pytest.approx(5, rel=0.05)
    assert not cluster.failures
