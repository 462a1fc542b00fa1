"""Drains in full clusters, each compared with the same drain without another node's outage."""

import random

import pytest
from attrs import evolve, frozen

from pinfold.core import commands
from pinfold.core.client import calls
from pinfold.core.client.state import ClientConfig
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.ids import SLOT_BYTES, Key, Layout, Peer, Tier, group_id
from pinfold.core.node.state import TierRoom
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig

CLIENT = Peer("client/a")
STEP_MS = 250
SPOT_MS = 90_000
SEEDS = [*range(8), *[pytest.param(seed, marks=pytest.mark.nightly) for seed in range(8, 100)]]


@frozen
class Case:
    """n1 is drained. The last node has the outage, and all others are full."""

    slots: dict
    blocks: int
    fill: float
    outage_ms: int


def draw_case(seed):
    rng = random.Random(seed)
    names = [f"n{number}" for number in range(1, rng.randint(3, 4) + 1)]
    return Case(
        slots={name: rng.randint(24, 60) for name in names},
        blocks=rng.choice([2, 3, 4]),
        fill=rng.choice([0, 0, 0.3, 0.6, 0.8]),
        outage_ms=rng.choice([1_000, 5_000, 12_000]),
    )


class Cluster(EmbeddedCluster):
    def __init__(self, case):
        self.case = case
        *_, self.last = case.slots
        directory = DirectoryConfig(checks=False)
        super().__init__(EmbeddedConfig(tuple(case.slots), directory=directory, checks=False))
        self.add_client(ClientConfig(CLIENT, (DIRECTORY,), "boot"))
        self.advance(STEP_MS)
        self.groups = []
        # The drained node has the newest groups, so a drain that ends early saves too few.
        for name, slots in reversed(case.slots.items()):
            share = case.fill if name == self.last else 0.98
            for _ in range(int(share * slots) // case.blocks):
                self.put(name)

    def node_config(self, name):
        tiers = (TierRoom(Tier.DRAM, self.case.slots[name]),)
        return evolve(super().node_config(name), tiers=tiers)

    def put(self, node, **more):
        blocks = self.case.blocks
        key = Key("t", "m", "1", Layout(), str(len(self.groups)), blocks)
        spec = commands.Spec(group_id(key), key, (4_096,) * blocks)
        done = self.call(CLIENT, calls.PutGroup(spec, (0,) * blocks, (), node=node, **more))
        assert isinstance(done, calls.Done), done
        self.groups.append(spec.group)

    def stop_last_node(self):
        """End its lease. It returns with its data, or as a new process if it has none."""
        member = self.members.pop(f"node/{self.last}")
        while self.state.nodes[self.last].alive:
            self.advance(STEP_MS)
        return member

    def resume_last_node(self, member):
        self.members[f"node/{self.last}"] = member
        if not self.case.fill:
            self.restart_node(self.last)

    def start_drain(self):
        self.call(CLIENT, calls.Do(commands.Drain("n1")))

    def wait_for_drain(self, limit_ms, *, is_hurried=False):
        deadline = self.now + limit_ms
        while self.now < deadline:
            left_ms = deadline - self.now if is_hurried else 0
            query = commands.Await("", "", "drained", node="n1", timeout_ms=2_000, left_ms=left_ms)
            if self.call(CLIENT, calls.Ask(query)).value.outcome == "drained":
                return True
        return False

    def find_hits(self):
        query = commands.Locate("", "", tuple(self.groups), prefix=False, touch=False)
        return {route.group for route in self.call(CLIENT, calls.Ask(query)).value.routes}


@pytest.mark.parametrize("seed", SEEDS)
def test_outage_of_a_node_with_space_costs_a_drain_no_groups(seed):
    case = draw_case(seed)
    control = Cluster(case)
    control.start_drain()
    assert control.wait_for_drain(SPOT_MS)

    cluster = Cluster(case)
    member = cluster.stop_last_node()
    cluster.start_drain()
    cluster.advance(case.outage_ms)
    cluster.resume_last_node(member)
    assert cluster.wait_for_drain(SPOT_MS)
    cluster.advance(2_000)
    # The order of the moves differs, and with it the last group that fits a node.
    assert len(cluster.find_hits()) >= len(control.find_hits()) - 1


@pytest.mark.parametrize("seed", SEEDS)
def test_drain_with_little_time_saves_as_much_as_one_that_awaits_no_node(seed):
    control = Cluster(draw_case(seed))
    control.stop_last_node()
    control.call(CLIENT, calls.Do(commands.Drain(control.last)))
    control.start_drain()
    assert control.wait_for_drain(SPOT_MS)

    cluster = Cluster(draw_case(seed))
    cluster.stop_last_node()
    cluster.start_drain()
    assert cluster.wait_for_drain(SPOT_MS - 50_000) is False or not has_space(cluster)
    assert cluster.wait_for_drain(SPOT_MS, is_hurried=True)
    # The wait changes the order of the moves, with which a target may keep one more group.
    assert cluster.find_hits() >= control.find_hits()


def has_space(cluster):
    case = cluster.case
    slots = case.slots[cluster.last]
    return int(case.fill * slots) + case.blocks <= 0.98 * slots


def test_drain_does_not_wait_for_a_full_node():
    cluster = Cluster(Case({"n1": 24, "n2": 24, "n3": 24}, blocks=2, fill=0.98, outage_ms=0))
    cluster.stop_last_node()
    cluster.start_drain()
    assert cluster.wait_for_drain(20_000)


def test_drain_of_a_large_node_waits_only_while_its_transfer_would_fit(monkeypatch):
    monkeypatch.setattr("pinfold.core.directory.policy.drain_waits.BYTES_PER_MS", 1)
    cluster = Cluster(Case({"n1": 24, "n2": 24, "n3": 24}, blocks=2, fill=0, outage_ms=0))
    cluster.stop_last_node()
    cluster.start_drain()
    started = cluster.now
    assert cluster.wait_for_drain(SPOT_MS, is_hurried=True)
    assert cluster.now - started < 20_000


def test_drain_does_not_wait_to_drop_a_replica_that_was_not_promised():
    cluster = Cluster(Case({"n1": 2, "n2": 24, "n3": 24}, blocks=2, fill=0, outage_ms=0))
    assert "n1" not in cluster.state.copies_at
    cluster.case.slots["n1"] = 24
    cluster.restart_node("n1")
    cluster.advance(5_000)
    cluster.call(CLIENT, calls.Do(commands.Replicate(cluster.groups[-1], "n1")))
    cluster.advance(STEP_MS)
    assert len(cluster.state.copies_at["n1"]) == 1
    hits = cluster.find_hits()
    cluster.stop_last_node()
    cluster.start_drain()
    assert cluster.wait_for_drain(20_000)
    assert cluster.find_hits() == hits


def ask_for_result(cluster):
    assert cluster.wait_for_drain(SPOT_MS)
    return cluster.call(CLIENT, calls.Ask(commands.Await("", "", "drained", node="n1"))).value


@pytest.mark.parametrize("seed", SEEDS)
def test_drain_counts_the_groups_that_no_longer_hit(seed):
    cluster = Cluster(draw_case(seed))
    cluster.advance(2_000)
    before = cluster.find_hits()
    cluster.start_drain()
    result = ask_for_result(cluster)
    cluster.advance(2_000)
    lost = before - cluster.find_hits()
    assert (result.evicted_groups, result.is_count_complete) == (len(lost), True)


@pytest.mark.parametrize("copies", [1, 2])
def test_drain_counts_a_targets_evictions_down_to_its_low_watermark(copies):
    cluster = Cluster(Case({"n1": 24, "n2": 500, "n3": 500}, blocks=1, fill=0.98, outage_ms=0))
    for _ in range(10):
        cluster.put("n1", copies=copies)
    cluster.advance(2_000)
    before = cluster.find_hits()
    cluster.start_drain()
    result = ask_for_result(cluster)
    cluster.advance(2_000)
    assert result.evicted_groups == len(before - cluster.find_hits()) > 0


def test_count_omits_evictions_for_puts_while_the_drain_waits():
    cluster = Cluster(Case({"n1": 24, "n2": 24, "n3": 60}, blocks=2, fill=0, outage_ms=0))
    member = cluster.stop_last_node()
    saved = {cluster.state.group_of[copy] for copy in cluster.state.copies_at["n1"]}
    cluster.start_drain()
    for _ in range(30):
        cluster.put("n2")
        cluster.advance(STEP_MS)
    cluster.resume_last_node(member)
    assert ask_for_result(cluster).evicted_groups == 0
    assert saved <= cluster.find_hits()


def test_count_is_incomplete_after_a_failover_until_the_next_drain():
    cluster = Cluster(Case({"n1": 24, "n2": 24}, blocks=2, fill=0.98, outage_ms=0))
    cluster.start_drain()
    assert ask_for_result(cluster).evicted_groups > 0
    cluster.crash_directory()
    cluster.start_directory()
    cluster.start_drain()
    assert not ask_for_result(cluster).is_count_complete
    cluster.call(CLIENT, calls.Do(commands.Drain("n1", on=False)))
    cluster.start_drain()
    result = ask_for_result(cluster)
    assert (result.evicted_groups, result.is_count_complete) == (0, True)


def make_cluster_at_quota(quota_slots, copies, blocks=1):
    """Return a cluster with plenty of space, whose tenant has filled its quota."""
    cluster = Cluster(Case({"n1": 400, "n2": 400}, blocks=1_000, fill=0, outage_ms=0))
    cluster.case = evolve(cluster.case, blocks=blocks)
    cluster.call(CLIENT, calls.Do(commands.SetLimits("t", quota_bytes=quota_slots * SLOT_BYTES)))
    for _ in range(quota_slots // (copies * blocks)):
        cluster.put("n1", copies=copies)
    cluster.case.slots["n3"] = 400
    cluster.start_node("n3")
    cluster.advance(12_000)
    return cluster


@pytest.mark.parametrize(("quota_slots", "blocks"), [(20, 1), (21, 2), (120, 1)])
def test_drain_counts_the_evictions_for_a_quota(quota_slots, blocks):
    cluster = make_cluster_at_quota(quota_slots, copies=2, blocks=blocks)
    before = cluster.find_hits()
    cluster.start_drain()
    result = ask_for_result(cluster)
    cluster.advance(2_000)
    assert result.evicted_groups == len(before - cluster.find_hits()) > 0
    for _ in range(quota_slots // 4):
        cluster.put("n2", copies=2)
    assert ask_for_result(cluster).evicted_groups == result.evicted_groups


def test_drain_counts_the_evictions_for_a_pinned_source():
    cluster = make_cluster_at_quota(20, copies=1)
    before = cluster.find_hits()
    pins = [cluster.call(CLIENT, calls.Do(commands.Pin(each))) for each in cluster.groups[-3:]]
    cluster.start_drain()
    cluster.advance(2_000)
    for pin in pins:
        cluster.call(CLIENT, calls.Do(commands.Unpin(pin.value.hold)))
    assert ask_for_result(cluster).evicted_groups == len(before - cluster.find_hits()) > 0
