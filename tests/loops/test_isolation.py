"""Tests of tenant isolation on the real loops, in simulated time and with the default settings.

A node moves 1 MiB per millisecond.
"""

from collections import Counter
from itertools import count

import pytest

from pinfold.backends.tiers.executor import InlineExecutor
from pinfold.core import commands as c
from pinfold.core.client.calls import Ask, Do, Done, GetGroup, PutGroup
from pinfold.core.driver import Driver
from pinfold.core.effects import LoadBlocks, StoreBlocks
from pinfold.core.ids import Key, Layout, Tier, group_id
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.transport.inproc import Faults
from pinfold.verify.simulator import world as simulator
from pinfold.verify.simulator.config import DIRECTORY, ClusterShape

MIB = 2**20


class Copying(InlineExecutor):
    """An executor that blocks the node's loop while it copies, as DRAM and socket copies do."""

    next_ms = None

    def fileno(self):
        return -1

    def submit(self, work):
        if isinstance(work, LoadBlocks | StoreBlocks):
            self.member.pause(sum(work.spec.sizes[block] for block in work.blocks) // MIB)
        super().submit(work)


@pytest.fixture(autouse=True)
def _real_sizes(monkeypatch):
    tiers = (TierRoom(Tier.DRAM, 2**18),)
    monkeypatch.setattr(
        simulator,
        "make_node_config",
        lambda _, *own: NodeConfig(*own, (DIRECTORY,), tiers, group_slots=2**13),
    )
    monkeypatch.setattr(simulator, "SimExecutor", lambda *_: Copying.without_payloads([Tier.DRAM]))


class Cluster(simulator.World):
    def __init__(self, nodes=2, **more):
        shape = ClusterShape(
            shipped=True, nodes=nodes, with_store=False, wire=Faults(delay_ms=(0, 1)), **more
        )
        super().__init__(shape, lambda _client, then, outcome: then(outcome), None)
        self.names, self.failures = count(), Counter()
        self.start()
        for member in self.nodes():
            member.executor.member = member
        self.advance(500)

    def _make_driver(self, process, machine, **ports):
        return Driver(machine, **ports)

    def on_commit(self):
        return 1

    def begin(self, client, op, then, timeout_ms=0):
        if client not in self.members:
            self.start_client(client)
        self.call(client, then, op, timeout_ms)

    def do(self, op, client="admin"):
        """Run one operation to completion, and return its result."""
        outcomes = []
        self.begin(client, op, outcomes.append)
        while not outcomes:
            self.advance(5)
        return outcomes[0].value

    def limit(self, tenant, **limits):
        self.do(Do(c.SetLimits(tenant, **limits)))
        self.advance(1_100)

    def put(self, tenant, mib, node=""):
        key = Key(tenant, "m", "r", Layout(), str(next(self.names)), mib)
        return PutGroup(c.Spec(group_id(key), key, (MIB,) * mib), (0,) * mib, node=node)

    def stored(self, tenant, mib):
        """Store one group on each node, and return the group IDs."""
        return [self.do(self.put(tenant, mib, node)).group for node in self.shape.names]

    def load(self, name, make, *, connections=1, depth=1, pause_ms=0, timeout_ms=0):
        """Start closed-loop callers. Return a growing list of the latencies of successful calls."""
        latencies = []

        def call(client):
            def ended(outcome, begun=self.now):
                if isinstance(outcome, Done):
                    latencies.append(self.now - begun)
                else:
                    self.failures[outcome.refusal.reason] += 1
                self.after(1 + self.rng.below(pause_ms + 1), lambda: call(client))

            self.begin(client, make(), ended, timeout_ms)

        for number in range(connections * depth):
            call(f"{name}{number % connections}")
        return latencies

    def rate(self, calls, seconds=10):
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
                link.ready and not link.symptoms for link in self.directory.state.links.values()
            )
            assert not any(member.machine.state.breakers for member in self.clients())
        assert sessions <= set(self.directory.state.sessions)
        return (len(calls) - before) / seconds


def beside_a_writer(seconds, connections, **limits):
    """Run a reader next to a bulk writer. Return the reader's p99 in ms and the writer's MiB/s."""
    cluster = Cluster()
    groups = cluster.stored("chat", 8)
    cluster.limit("train", **limits)
    reads = cluster.load("reader", lambda: GetGroup(cluster.rng.pick(groups)), pause_ms=20)
    puts = cluster.load(
        "writer", lambda: cluster.put("train", 16), connections=connections, depth=4
    )
    rate = 16 * cluster.rate(puts, seconds)
    assert not cluster.failures
    return sorted(reads)[len(reads) * 99 // 100], rate


def test_a_bulk_writer_keeps_its_limit_and_a_reader_its_p99():
    alone, _ = beside_a_writer(3, 0)
    isolated, rate = beside_a_writer(6, 3, write_bytes_per_s=400 * MIB, priority="low")
    disturbed, unlimited = beside_a_writer(1, 3)
    print(
        f"p99: {alone} ms alone, {disturbed} ms at {unlimited:.0f} MiB/s, {isolated} ms at "
        f"{rate:.0f} MiB/s"
    )
    assert rate == pytest.approx(400, rel=0.1)
    assert isolated <= 1.5 * alone < disturbed


def test_low_priority_alone_protects_reads_and_leaves_the_rest_to_the_writer():
    isolated, rate = beside_a_writer(1, 3, priority="low")
    assert isolated <= 1.5 * beside_a_writer(1, 0)[0]
    assert rate > 1_000


@pytest.mark.parametrize("memory", [False, True])
def test_a_changed_limit_applies_at_once_and_survives_a_restart(memory):
    cluster = Cluster(memory=memory)
    cluster.limit("*", write_bytes_per_s=5 * MIB)
    puts = cluster.load("writer", lambda: cluster.put("train", 1), connections=2, depth=4)
    assert cluster.rate(puts, 4) == pytest.approx(5, rel=0.1)
    cluster.limit("train", write_bytes_per_s=20 * MIB)
    assert cluster.rate(puts, 2) == pytest.approx(20, rel=0.1)
    cluster.store.sync()
    cluster.crash_directory()
    cluster.start_directory()
    cluster.advance(4_000)
    assert cluster.rate(puts, 2) == pytest.approx(20, rel=0.1)


@pytest.mark.parametrize(
    ("nodes", "depth"), [([0], 4), ([0, 1, 2, 3], 8), ([0, 0, 0, 0, 1, 2], 8), ([0, 1, 2, 3], 1)]
)
def test_a_read_limit_holds_across_nodes_and_connections(nodes, depth):
    cluster = Cluster(4)
    groups = cluster.stored("train", 1)
    cluster.limit("train", read_bytes_per_s=100 * MIB)
    reads = cluster.load(
        "reader", lambda: GetGroup(groups[cluster.rng.pick(nodes)]), connections=2, depth=depth
    )
    assert cluster.rate(reads, 6) == pytest.approx(100, rel=0.1)
    assert cluster.directory.state.throttled["train"] > 0
    assert not cluster.failures


@pytest.mark.parametrize("limit", [{"read_bytes_per_s": 2 * MIB}, {"requests_per_s": 2}])
def test_reads_wait_in_order_for_longer_than_any_retry_interval(limit):
    cluster = Cluster(1)
    [group] = cluster.stored("train", 1)
    for client in ("reader0", "reader1"):
        cluster.do(GetGroup(group), client)  # caches the route
    cluster.limit("train", **limit)
    reads = cluster.load(
        "reader", lambda: GetGroup(group), connections=2, depth=20, timeout_ms=25_000
    )
    assert cluster.rate(reads, 40) == pytest.approx(2, rel=0.1)
    assert not cluster.failures


def test_puts_that_would_time_out_use_no_bandwidth():
    cluster = Cluster()
    cluster.limit("train", write_bytes_per_s=10 * MIB)
    puts = cluster.load("writer", lambda: cluster.put("train", 1), depth=50, timeout_ms=1_000)
    assert cluster.rate(puts, 5) == pytest.approx(10, rel=0.1)
    assert set(cluster.failures) == {"RateLimited"}


@pytest.mark.parametrize(
    "op", [lambda group: Do(c.Pin(group)), lambda group: Ask(c.Locate("", "", (group,)))]
)
def test_the_request_rate_holds_across_connections_and_spares_other_tenants(op):
    cluster = Cluster(1)
    [own], [other] = cluster.stored("train", 1), cluster.stored("chat", 1)
    cluster.limit("train", requests_per_s=20)
    calls = cluster.load("caller", lambda: op(own), connections=3, depth=10)
    others = cluster.load("other", lambda: op(other), pause_ms=200)
    assert cluster.rate(calls, 15) == pytest.approx(20, rel=0.1)
    assert max(others) < 20
    assert not cluster.failures


def test_a_session_outlasts_a_long_throttle():
    cluster, outcomes = Cluster(1), []
    [group] = cluster.stored("train", 1)
    hold = cluster.do(Do(c.Pin(group))).hold
    cluster.limit("train", requests_per_s=1)
    cluster.do(Do(c.Batch((c.Pin(group),) * 80)))
    cluster.begin("admin", Do(c.Pin(group)), outcomes.append, 100_000)
    cluster.begin("admin", Do(c.Unpin(hold)), str, 1_000)
    cluster.advance(75_000)
    assert not outcomes
    cluster.advance(10_000)
    assert outcomes[0].value.hold.session == hold.session
    assert len(cluster.directory.state.holds) == 81
