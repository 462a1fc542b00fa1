"""`copies=N` lasts through losses, drains, eviction and rebuilds (REPL-1, REPL-2)."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands
from pinfold.core.answers import Refused, ReplicaAccepted
from pinfold.core.client import Client
from pinfold.core.client.replica_choice import choose_copy
from pinfold.core.client.rpc import StepContext, record_peer_failure_in_breaker
from pinfold.core.client.state import ClientConfig
from pinfold.core.commands import Explain, Replicate
from pinfold.core.directory.handlers import dry_run
from pinfold.core.directory.machine import apply_command
from pinfold.core.directory.policy import redundancy
from pinfold.core.directory.policy.redundancy import Repair
from pinfold.core.directory.records import replicas
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    AUTHORITATIVE,
    NO_COPY,
    REPLICA,
    RETIRING,
    GroupId,
    NodeName,
    Reason,
    Role,
    State,
    Tier,
)
from pinfold.core.reports import Part, Sealed
from pinfold.loops.stats import DirectoryStats
from tests.support.bare_directory import NOW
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
from tests.support.staged_directory import N4, StagedDirectory, summarize

ANY = NodeName("")

DELAY_MS = 7_000
"""The repair's wait for an absent copy, plus one repair interval."""


def replicate(d: StagedDirectory, copies: int, target: NodeName = ANY, **config: Any) -> Any:
    return redundancy.handle_replicate(
        d.context(**config), Replicate(d.ids["a"], target, 70, copies)
    )


def make_under_replicated(names: str, *nodes: NodeName, **config: Any) -> StagedDirectory:
    """Return a directory, two leases old, whose groups on n1 lack their second copy."""
    d = StagedDirectory(*nodes, **config)
    for name in names:
        d.add(name, copies=2)
    d.state.started_at = NOW - 6_000
    return d


def test_enough_copies_raise_the_promise_and_name_the_last_copy() -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2, N3)
    revision = d.state.meta.revision
    last = d.state.copies[a][2].id
    assert replicate(d, 2) == ReplicaAccepted(a, last, revision + 2, enough=True)
    assert replicate(d, 2) == ReplicaAccepted(a, last, revision + 3, enough=True)
    assert d.get_group("a").wanted_copies == 2


@pytest.mark.parametrize(("copies", "promised", "purpose"), [(2, 0, 2), (2, 3, 3), (3, 2, 3)])
def test_new_copy_carries_the_promise_and_is_joined(
    copies: int, promised: int, purpose: int
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", copies=promised)
    first = replicate(d, copies, N3)
    copy = d.get_copy(first.copy)
    assert (copy.node, copy.due, copy.id.purpose) == (N3, NOW + 70, purpose)
    assert replicate(d, copies) == ReplicaAccepted(a, copy.id, first.revision + 1)


@pytest.mark.parametrize(
    ("quota", "refusal"), [(0, None), (7, None), (6, None), (5, ("TooLarge", "quota", 0))]
)
def test_all_copies_must_fit_in_the_quota(quota: int, refusal: Any) -> None:
    d = StagedDirectory(N1, N2, N3, high=1_000)
    d.add("a", slots=2)
    assert summarize(replicate(d, 3, quotas=(("t", quota),))) == refusal


def test_node_that_cannot_reach_the_source_is_not_available() -> None:
    d = StagedDirectory(N1, N2, N3)
    d.add("a", N1, N2)
    d.fail(N3, Part.PEER, "node/n1")
    assert summarize(replicate(d, 3)) == ("NodeNotReady", "enough_nodes", 0)


def test_copy_without_room_is_refused_for_now() -> None:
    d = StagedDirectory(capacity=1)
    d.add("a")
    d.add("x", N2)
    d.pin("x")
    assert summarize(replicate(d, 2)) == ("NoSpace", "has_room", 20)


def test_unpinned_automatic_replica_yields_its_node() -> None:
    d = StagedDirectory(N1, N2, N3, N4)
    a = d.add("a")
    for node in (N2, N3, N4):
        accepted: Any = replicas.begin_replication(d.context(), Replicate(a, node), 1)
        d.report_copy_done(accepted.copy)
    d.pin("a", near=N2)
    for _ in range(2):
        assert summarize(replicate(d, 2)) == ("NoSpace", "has_room", 20)
        assert d.nodes_of("a", RETIRING) == [N3]


def test_dry_run_reports_the_refusal_that_drops_an_automatic_replica() -> None:
    d = StagedDirectory(N1, N2)
    a = d.add("a")
    accepted: Any = replicas.begin_replication(d.context(), Replicate(a, N2), 1)
    d.report_copy_done(accepted.copy)
    query = Explain(CLIENT, "q", d.session, Replicate(a, ANY, copies=2))
    explained = dry_run.handle_explain(d.context(), query, apply_command)
    assert d.nodes_of("a", REPLICA) == [N2]
    assert explained.refusal is not None
    assert explained.refusal == replicate(d, 2)


def test_refused_copies_of_a_batch_add_up_their_evictions() -> None:
    d = StagedDirectory(capacity=3)
    a = d.add("a", slots=2)
    d.fill("xyz", N2)
    ctx = d.context()
    for slots in (2, 3):
        refusal = redundancy.handle_replicate(ctx, Replicate(a, ANY, copies=2))
        assert (summarize(refusal), d.state.evictor.pressure) == (
            ("NoSpace", "has_room", 20),
            {(N2,): slots},
        )


@pytest.mark.parametrize(
    ("hosts", "cut_off", "target"),
    [
        ("abbb", N2, N3),
        ("abbb", N3, N4),
        ("aaba", N2, N3),
        ("aaab", N2, N4),
        ("aaaa", N2, N3),
        ("abab", N4, N2),
    ],
)
def test_copy_goes_to_another_host_and_beside_its_parent(
    hosts: str, cut_off: NodeName, target: NodeName
) -> None:
    d = StagedDirectory(N1, N2, N3, N4)
    d.add("x", N2, slots=9)
    d.add("a", parent=d.add("p", N1, N3))
    for node, host in zip((N1, N2, N3, N4), hosts, strict=True):
        d.change_node(node, host=host)
    d.fail(cut_off, Part.PEER, "node/n1")
    assert redundancy._choose_node_for_copy(d.context(), d.get_group("a"), N1) == target


def test_repair_starts_one_replica() -> None:
    d = make_under_replicated("a", N1, N2, N3)
    for counters in ({"repairs": 1}, {}):
        assert redundancy.repair_group(d.context(), d.get_group("a")) is Repair.PENDING
        assert d.state.counters == counters
    assert d.state.repairs.repairing == {d.ids["a"]: d.state.copies[d.ids["a"]][1].id}


@pytest.mark.parametrize(
    ("obstacle", "outcome"),
    [
        ("move", Repair.PENDING),
        ("client's replica", Repair.PENDING),
        ("failed repair", Repair.PENDING),
        ("leaving", Repair.IDLE),
        ("spilled", Repair.IDLE),
        ("absent", Repair.IDLE),
        ("no node", Repair.IDLE),
        ("other repair", Repair.BLOCKED),
        ("full node", Repair.BLOCKED),
    ],
)
def test_repair_outcome_names_its_obstacle(obstacle: str, outcome: Repair) -> None:
    d = make_under_replicated("a", capacity=1, stores=1, drain_moves_max=1)
    a = d.ids["a"]
    {
        "move": lambda: d.start_move("a"),
        "client's replica": lambda: d.execute(Replicate(a, N2)),
        "failed repair": lambda: d.state.repairs.repairing.update({a: NO_COPY}),
        "leaving": lambda: d.change_group("a", leaving=True),
        "spilled": lambda: (d.change_group("a", wanted_copies=1), d.move_and_commit("a", STORE)),
        "absent": lambda: d.change_copy("a", 0, absent=True),
        "no node": lambda: d.change_node(N2, draining=True),
        "other repair": lambda: d.state.repairs.repairing.update({GroupId(b"x"): NO_COPY}),
        "full node": lambda: d.add("x", N2),
    }[obstacle]()
    ctx = d.context()
    assert (redundancy.repair_group(ctx, d.get_group("a")), ctx.persist) == (outcome, [])


@pytest.mark.parametrize(
    ("quota", "situation", "outcome", "evicted"),
    [
        (3, "", Repair.PENDING, ""),
        (2, "", Repair.PENDING, "x"),
        (2, "held", Repair.IDLE, ""),
        (2, "evicting", Repair.PENDING, ""),
    ],
)
def test_repair_evicts_for_the_quota(
    quota: int, situation: str, outcome: Repair, evicted: str
) -> None:
    d = StagedDirectory(high=1_000)
    d.add("x")
    d.add("a", copies=2)
    if situation == "held":
        for name in "xa":
            d.pin(name)
    ctx = d.context(quotas=(("t", quota),))
    if situation == "evicting":
        d.state.evictor.quota_pressure["t"] = 0
    assert (redundancy.repair_group(ctx, d.get_group("a")), d.evicted()) == (outcome, evicted)
    assert d.incoming() == ({} if situation else {"a": N2})


def test_replica_takes_over_from_a_draining_owner() -> None:
    d = StagedDirectory(N1, N2, N3)
    d.add("a", N1, N2, copies=2)
    d.change_node(N1, draining=True)
    assert redundancy.repair_group(d.context(), d.get_group("a"), may_copy=False) is Repair.PENDING
    assert (d.nodes_of("a", AUTHORITATIVE), d.incoming()) == ([N2], {})


@pytest.mark.parametrize(
    ("copies", "drained", "retiring"),
    [(0, ANY, []), (2, ANY, [N3]), (3, ANY, []), (2, N1, [N1]), (3, N1, [])],
)
def test_surplus_replicas_are_dropped(
    copies: int, drained: NodeName, retiring: list[NodeName]
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2, N3, copies=copies)
    d.change_node(N1, draining=drained == N1)
    redundancy.drop_surplus_replicas(d.context(), a)
    assert d.nodes_of("a", RETIRING) == retiring


@pytest.mark.parametrize(
    ("age", "is_due", "repairs"), [(6_000, True, 2), (5_999, True, 0), (6_000, False, 0)]
)
def test_pass_starts_when_due_and_two_leases_into_the_term(
    age: int, is_due: bool, repairs: int
) -> None:
    d = make_under_replicated("abc", housekeeping_items=2)
    d.state.started_at = NOW - age
    redundancy.advance_repairs(d.context(), is_due)
    assert list(d.state.repairs.repairing) == sorted(d.ids.values())[:repairs]


def test_pass_continues_in_batches_until_its_end() -> None:
    d = make_under_replicated("abc", housekeeping_items=2)
    order = sorted(d.ids.values())
    for is_due, after in ((True, order[1]), (False, order[2]), (False, None)):
        redundancy.advance_repairs(d.context(), is_due)
        assert d.state.repairs.repair_after == after
    assert list(d.state.repairs.repairing) == order


def test_blocked_pass_skips_groups_only_once_per_interval() -> None:
    d = make_under_replicated("abc", drain_moves_max=1, housekeeping_items=2)
    order = sorted(d.ids.values())
    for is_due, after in ((True, order[1]), (False, order[1]), (True, order[2])):
        redundancy.advance_repairs(d.context(), is_due)
        assert (d.state.repairs.repair_after, list(d.state.repairs.repairing)) == (after, order[:1])


@pytest.mark.parametrize(("absent_ms", "incoming"), [(5_999, {}), (6_000, {"a": N3})])
def test_repair_waits_two_leases_for_an_absent_copy(absent_ms: int, incoming: Any) -> None:
    d = StagedDirectory(N1, N2, N3, absent_limit_ms=50_000)
    d.add("a", N1, N2, copies=2)
    d.state.started_at = 0
    d.change_copy("a", 1, absent=True, due=NOW - absent_ms + 50_000)
    redundancy.advance_repairs(d.context(), is_repair_due=True)
    assert d.incoming() == incoming


@pytest.mark.parametrize(("is_due", "remaining"), [(False, "bcd"), (True, "d")])
def test_failed_repair_keeps_its_slot_until_the_next_pass(is_due: bool, remaining: str) -> None:
    d = make_under_replicated("abcd")
    for name in "abcd":
        redundancy.repair_group(d.context(), d.get_group(name))
    done, failed, freed, _ = d.state.repairs.repairing.values()
    d.state.started_at = NOW
    d.report_copy_done(done)
    d.report_copy_failed(failed)
    d.report_copy_lost(freed)
    redundancy.advance_repairs(d.context(), is_due)
    assert list(d.state.repairs.repairing) == [d.ids[name] for name in remaining]


def test_finished_repair_starts_the_next_and_deleted_group_ends_its_repair() -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", copies=3)
    redundancy.repair_group(d.context(), d.get_group("a"))
    d.report_copy_done(d.state.repairs.repairing[a])
    d.state.repairs.repairing[GroupId(b"deleted")] = NO_COPY
    redundancy.advance_repairs(d.context(), is_repair_due=True)
    assert d.state.repairs.repairing == {a: d.state.copies[a][2].id}


def test_request_for_copies_of_an_unreadable_group_is_refused() -> None:
    d = StagedDirectory()
    d.ids["a"] = GroupId(b"unknown")
    assert summarize(replicate(d, 2)) == ("UnknownGroup", "known", 0)
    d.ids["a"] = d.create("a").group
    assert summarize(replicate(d, 2, N2)) == ("NotSealed", "legal", 20)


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


@pytest.mark.parametrize(
    ("case", "role"),
    [
        ("promised", REPLICA),
        ("in a store", REPLICA),
        ("not promised", RETIRING),
        ("spare copy", RETIRING),
        ("draining", RETIRING),
    ],
)
def test_move_onto_a_replica_keeps_the_source_only_for_a_promise(case, role):
    world = Cluster(N1, N2, N3, stores=50)
    source = world.put("A", N1)
    target = world.add_replica("A", N2)
    if case != "not promised":
        assert world.execute(Replicate(group_id_of("A"), ANY, copies=2)).enough
    if case == "in a store":
        source = world.move_and_commit("A", STORE)
    elif case == "spare copy":
        world.add_replica("A", N3)
    elif case == "draining":
        world.execute(commands.Drain(N1))
    epoch = world.get_group("A").epoch
    world.expect_refusal(commands.Move(group_id_of("A"), N2, False, epoch - 1), "StaleEpoch")
    assert world.execute(commands.Move(group_id_of("A"), N2, False, epoch)).epoch > epoch
    assert (world.role_of(source), world.role_of(target)) == (role, AUTHORITATIVE)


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


@pytest.mark.parametrize(
    ("refusing", "reason", "readable"),
    [
        ((N3,), Reason.NO_SPACE, {N2, "n4"}),
        (("n4",), Reason.NO_SPACE, {N2, N3}),
        ((N3, "n4"), Reason.NO_SPACE, {N2}),
        ((N3, "n4"), Reason.FAILED, {N1, N2}),
    ],
)
def test_drain_passes_over_nodes_that_keep_refusing_a_promised_copy(refusing, reason, readable):
    world = Cluster(N1, N2)
    world.put_copies("A")
    for name in N3, "n4":
        world.register(NodeName(name))
    world.execute(commands.Drain(N1))
    for _ in range(60):
        world.advance(500)
        for copy in world.state.copies[group_id_of("A")]:
            if copy.role is Role.INCOMING and copy.node in refusing:
                world.report_copy_failed(copy.id, reason)
                world.report_freed(copy.id)
            elif copy.role is Role.INCOMING:
                world.report_copy_done(copy.id)
    assert set(world.readable("A")) == readable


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
