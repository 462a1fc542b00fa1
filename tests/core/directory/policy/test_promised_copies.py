"""`copies=N` lasts through losses, drains, eviction and rebuilds (REPL-1, REPL-2)."""

import pytest

from pinfold.core import commands
from pinfold.core.answers import Refused
from pinfold.core.client import Client
from pinfold.core.client.replica_choice import choose_copy
from pinfold.core.client.rpc import StepContext, record_peer_failure_in_breaker
from pinfold.core.client.state import ClientConfig
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName, Role, State, Tier
from pinfold.core.reports import Sealed
from pinfold.loops.stats import DirectoryStats
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)

DELAY_MS = 7_000
"""The repair's wait for an absent copy, plus one repair interval."""


class Cluster(DirectoryHarness):
    def put_copies(self, name, node=N1, copies=2):
        """Put a group as a client does."""
        created = self.execute(commands.Create(make_spec(name), node, pin=False))
        self.send_node_report(created.node, Sealed(created.copy, MANIFEST))
        while True:
            answer = self.execute(
                commands.Replicate(group_id_of(name), NodeName(""), copies=copies)
            )
            if isinstance(answer, Refused) or answer.enough:
                return answer
            self.report_copy_done(answer.copy)

    def run(self, ms, check=lambda: None):
        """Advance the clock, and carry out every order."""
        for _ in range(ms // 500):
            self.advance(500)
            while pending := [
                copy
                for copies in self.state.copies.values()
                for copy in copies
                if copy.role in (Role.INCOMING, Role.FREEING)
            ]:
                done = (
                    self.report_copy_done if pending[0].role is Role.INCOMING else self.report_freed
                )
                done(pending[0].id)
                self.tick()
                check()

    def readable(self, name):
        return {
            copy.node: copy.id
            for copy in self.state.copies.get(group_id_of(name), ())
            if copy.role in (Role.AUTHORITATIVE, Role.REPLICA) and not copy.absent
        }

    def count_short(self):
        count = self.run_query(commands.Status(CLIENT, "s")).under_replicated
        assert (
            DirectoryStats().collect_metrics(self.state, self.config, 0)["under_replicated"]
            == count
        )
        return count


@pytest.mark.parametrize("lost", [N1, N2], ids=["owner", "replica"])
def test_lost_copy_is_repaired(lost):
    world = Cluster(N1, N2)
    world.put_copies("A")
    world.put("single")
    world.report_copy_lost(world.readable("A")[lost])
    world.restart()
    for name in (N1, N2):
        world.register(name)
    assert world.count_short() == 1
    world.run(DELAY_MS)
    assert (len(world.readable("A")), len(world.readable("single")), world.count_short()) == (
        2,
        1,
        0,
    )


@pytest.mark.parametrize("dead", [N1, N2], ids=["owner", "replica"])
def test_dead_nodes_copy_is_replaced_and_the_surplus_dropped_on_return(dead):
    world = Cluster(N1, N2, N3)
    world.put_copies("A")
    pin = world.pin("A", copy=world.readable("A")[dead])
    world.expire_node_lease(dead)
    world.run(4_000)
    assert (world.count_short(), world.get_counter("repairs")) == (1, 0), "it may be restarting"
    world.run(3_000)
    assert set(world.readable("A")) == {N1, N2, N3} - {dead}
    world.register(dead)
    world.run(1_000)
    assert len(world.state.copies[group_id_of("A")]) == 2
    assert not world.state.holds[pin].lost


def test_repair_waits_for_enough_nodes():
    world = Cluster(N1, N2)
    assert world.put_copies("refused", copies=3).refusal.reason == "NodeNotReady"
    world.put_copies("A")
    world.expire_node_lease(N1)
    world.run(DELAY_MS)
    assert world.count_short() == 1
    assert world.ready.alarm > world.now
    world.register(N3)
    world.run(1_500)
    assert (set(world.readable("A")), world.count_short()) == ({N2, N3}, 0)


def test_failed_repair_is_retried_once_per_interval():
    world = Cluster(N1, N2)
    world.put_copies("A")
    world.report_copy_lost(world.readable("A")[N2])
    world.execute(commands.Drain(N1))
    for _ in range(10):
        world.tick(10)
        for copy in world.state.copies[group_id_of("A")]:
            if copy.role is Role.INCOMING:
                world.report_copy_failed(copy.id)
    assert world.get_counter("repairs") == 1
    world.run(1_500)
    assert N2 in world.readable("A")


def test_rolling_drain_never_reduces_copies():
    world = Cluster(N1, N2, N3, drain_moves_max=2)
    for name in "ABCD":
        world.put_copies(name)
    world.ref("A")

    def check():
        assert [name for name in "ABCD" if len(world.readable(name)) < 2] == []

    for node in (N1, N2, N3):
        world.execute(commands.Drain(node))
        world.run(1_500, check)
        assert node not in world.state.copies_at
        world.execute(commands.Drain(node, on=False))
    assert len(world.state.group_of) == 8


@pytest.mark.parametrize("drained", [N1, N2], ids=["owner", "replica"])
def test_drain_with_too_few_nodes_ends_and_is_repaired_later(drained):
    world = Cluster(N1, N2)
    world.put_copies("A")
    world.execute(commands.Drain(drained))
    world.run(1_500)
    assert (set(world.readable("A")), world.count_short()) == ({N1, N2} - {drained}, 1)
    world.execute(commands.Drain(drained, on=False))
    world.run(DELAY_MS)
    assert world.count_short() == 0


def test_drain_drops_nothing_before_the_inventories_of_a_new_term():
    world = Cluster(N1, N2, N3)
    world.put_copies("A")
    world.put("single")
    world.execute(commands.Drain(N1))
    world.restart()
    world.run(1_500)
    assert (len(world.readable("A")), len(world.readable("single"))) == (2, 1)


@pytest.mark.parametrize("limit", ["capacity", "quota"])
def test_eviction_takes_whole_groups_and_spares_held_ones(limit):
    """Only the replicas' node, or the quota, runs out of space."""
    world = Cluster(N1, N2, high=1000, low=1000, eviction="lru")
    for name in "ABCD":
        world.put_copies(name)
    world.ref("A")
    world.send_request(commands.Locate(CLIENT, "l", tuple(map(group_id_of, "BCD"))))
    if limit == "capacity":
        world.register(N2, capacity=2)
    else:
        world.execute(commands.SetLimits("t", quota_bytes=4 * 4096, records=100))
    world.run(1_000)
    assert [len(world.readable(name)) for name in "ABCD"] == [2, 0, 0, 2]


@pytest.mark.parametrize("limit", ["capacity", "quota"])
def test_repair_in_a_full_cache_evicts_the_coldest_group(limit):
    world = Cluster(N1, N2, high=1000, low=1000, eviction="lru")
    world.put_copies("A")
    world.report_copy_lost(world.readable("A")[N2])
    world.put("cold", N2)
    world.put("warm", N2)
    world.ref("A")
    if limit == "capacity":
        world.register(N2, capacity=2)
    else:
        world.execute(commands.SetLimits("t", quota_bytes=3 * 4096, records=100))
    world.run(DELAY_MS + 1_000)
    assert [len(world.readable(name)) for name in ("A", "cold", "warm")] == [2, 0, 1]


@pytest.mark.parametrize("full", [N1, N2], ids=["owner", "replica"])
def test_full_node_spills_the_group_and_the_store_suffices(full):
    world = Cluster(N1, N2, stores=100, spill=True, eviction="lru")
    for name in "ABCD":
        world.put_copies(name)
    world.register(full, capacity=4)
    world.run(DELAY_MS)
    assert set(world.readable("A")) == {STORE, N1, N2} - {N1, full}
    assert [len(world.readable(name)) for name in "BCD"] == [2, 2, 2]
    assert world.count_short() == 0
    world.register(N3)
    world.move_and_commit("A", N3)
    world.run(2_000)
    assert len(world.readable("A")) == 2


def test_rebuild_recovers_the_promise_from_a_replica():
    world = Cluster(N1, N2, N3)
    world.put_copies("A")
    replica = world.readable("A")[N2]
    world.restore({})
    world.register(N3)
    world.register(N2, ready=False)
    world.send_inventory(N2, [evolve(make_inventory_entry(replica), spec=make_spec("A"))])
    world.run(DELAY_MS)
    assert set(world.readable("A")) == {N2, N3}


def test_promise_ends_with_the_content():
    world = Cluster(N1, N2)
    world.put_copies("A")
    assert world.execute(commands.Replicate(group_id_of("A"), NodeName(""), copies=1)).enough
    assert world.get_group("A").wanted_copies == 2
    world.execute(commands.Evict(group_id_of("A")))
    world.put("A")
    assert (world.get_group("A").wanted_copies, world.count_short()) == (1, 0)


@pytest.mark.parametrize("cause", ["absent limit", "restart"])
def test_group_survives_while_an_absent_copy_can_return(cause):
    world = Cluster(N1, N2, absent_limit_ms=5_000)
    world.put_copies("A")
    ref = world.ref("A")
    if cause == "absent limit":
        world.expire_node_lease(N1)
        world.send_heartbeat(N2)
        world.advance(2_000)
    world.send_heartbeat(N2, last=True)
    if cause == "restart":
        world.register(N1, "b2", ready=False)
        world.send_inventory(N1, [])
    world.advance(4_000)
    assert [copy.node for copy in world.state.copies.get(group_id_of("A"), ())] == [N2]
    world.register(N2)
    assert world.is_in_state("A", State.LOCAL)
    assert (set(world.readable("A")), world.state.holds[ref].lost) == ({N2}, False)


def test_cold_copy_on_ssd_is_offered_as_a_fallback():
    """Otherwise reads fail until the lease of the main copy's dead node expires."""
    cluster = Cluster(N1, N2)
    cluster.put_copies("g")
    cluster.state.hints[cluster.readable("g")[N2]] = Tier.SSD
    lookup = commands.Locate(CLIENT, "t", (group_id_of("g"),))
    [route] = cluster.run_query(lookup).routes
    assert [(replica.node, replica.is_fallback) for replica in route.replicas] == [(N2, True)]
    client = Client(ClientConfig(CLIENT, ("directory/0",), "boot"))
    ctx = StepContext(client.state, client.config, 0)
    assert {choose_copy(ctx, route).node for _ in range(20)} == {N1}
    record_peer_failure_in_breaker(ctx, route.address)
    assert choose_copy(ctx, route).node == N2
