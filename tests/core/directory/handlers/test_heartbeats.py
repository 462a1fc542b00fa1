"""What the directory records from a heartbeat, and what it responds."""

from __future__ import annotations

import pytest
from attrs import evolve

from pinfold.core import orders, reports
from pinfold.core.directory.handlers import membership
from pinfold.core.directory.state import NodeLink, OrderedScan, StoreSpec
from pinfold.core.effects import Send
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Peer, Tier
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import Freed, ReadDemand, Register, Symptom, TierFill
from tests.support.bare_directory import NO_ALARM, NOW, add_group, add_node
from tests.support.directory_harness import N1, N2, N3, STORE, DirectoryHarness
from tests.support.directory_members import DISK, HEARTBEAT, make_directory
from tests.support.staged_directory import StagedDirectory

SEEN = orders.HeartbeatSeen(4, 2, 3, inventory=False)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3)


def test_replaced_peer_notice_is_resent_while_heartbeats_list_that_peer(
    world: DirectoryHarness,
) -> None:
    """`PeerGone` may be lost, so each heartbeat lists the peer nodes that still have guards
    there.
    """
    old = world.incarnation_of(N1)
    current = world.register(N1, "b2")
    world.restart()
    term = world.state.meta.term
    for _ in range(2):
        peers = ((N1, old), (N1, current), (NodeName("n9"), 1))
        ready = world.step(reports.Heartbeat(N2, world.incarnation_of(N2), term, 0, peers=peers))
        gone = [send for send in ready.send if isinstance(send.message, orders.PeerGone)]
        assert [(send.target, send.message) for send in gone] == [
            ("node/n2", orders.PeerGone(0, term, N1, old))
        ]
    world.expire_node_lease(N1)
    ready = world.step(
        reports.Heartbeat(N2, world.incarnation_of(N2), term, 0, peers=((N1, current),))
    )
    assert not [send for send in ready.send if isinstance(send.message, orders.PeerGone)], (
        "a node whose lease expired may return"
    )


def test_node_with_unacknowledged_orders_gets_rate_limited_inventory_requests(
    world: DirectoryHarness,
) -> None:
    world.create("A", N1)  # sends an order that n1 never acknowledges
    asked = []
    for _ in range(9):
        world.now += world.config.repair_ms // 4
        asked.append(world.send_heartbeat(N1, 0).inventory)
    assert asked == [False, False, False, True, False, False, False, True, False]
    world.now += world.config.repair_ms // 4
    assert not world.send_heartbeat(N1).inventory, "n1 has acknowledged the order"


def test_acknowledgements_in_heartbeat_of_other_term_are_ignored(world: DirectoryHarness) -> None:
    world.create("A", N1)
    world.step(reports.Heartbeat(N1, world.incarnation_of(N1), 0, 1))
    assert world.state.membership.links[N1].seen == 0
    now = world.state.meta.clock_ms
    world.expire_node_lease(N1)
    link = world.state.membership.links[N1]
    assert (link.seen, link.ready) == (0, False)
    assert now < link.seen_at <= world.state.meta.clock_ms


def test_stale_heartbeats_and_name_conflicts_are_counted(world: DirectoryHarness) -> None:
    old = world.incarnation_of(N1)
    world.register(N1, "b2")
    world.send_heartbeat(N1, incarnation=old)
    world.send_heartbeat(N1, incarnation=old)
    world.step(Register(N1, "b1", Peer("node/n1"), 100, over=old))
    assert (
        world.get_counter("stale_reports"),
        world.get_counter("names_taken"),
        world.get_counter("lapses"),
    ) == (2, 1, 1)
    assert world.incarnation_of(N1) > old


def test_delayed_heartbeat_does_not_fence_rejoined_node(world: DirectoryHarness) -> None:
    """A delayed heartbeat from before a rejoin must not make the node think it was replaced."""
    old = world.incarnation_of(N1)
    world.expire_node_lease(N1)
    world.register(N1, "b1")
    notice = world.send_heartbeat(N1, 0, incarnation=old)
    assert notice == orders.FencedOff(0, 1, old, "b1")


def test_unacknowledged_order_triggers_inventory_and_resend(world: DirectoryHarness) -> None:
    created = world.create("A")
    assert not world.send_heartbeat(N1, 0).inventory
    world.now += 1_000
    assert world.send_heartbeat(N1, 0).inventory
    world.send_inventory(N1, [], number=0)
    assert [order.copy for order in world.sent_orders(orders.Reserve, N1)] == [created.copy] * 2


def test_heartbeat_is_recorded_and_acknowledged():
    ctx = make_directory({})
    facts = (Freed(NO_COPY),)
    reported = {
        "tiers": DISK,
        "stuck": ("s",),
        "symptoms": (Symptom("p", "", "d"),),
        "demands": (ReadDemand("t", 1, 1),),
        "erased": 9,
    }
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, facts=facts, **reported))
    state = ctx.state
    assert (state.membership.links[N1], state.leases.node_due[N1]) == (
        NodeLink(5, 1, True, **reported),
        NOW + 3_000,
    )
    assert ctx.send == [Send("node/n1", evolve(SEEN, heard=facts))]
    assert (state.drains.futile_visits, state.alarm_at) == ({N3: 1}, NO_ALARM)


def test_heartbeat_with_invalid_counts_is_only_counted():
    ctx = make_directory({})
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, tiers=(TierFill(Tier.DRAM, -1),)))
    assert (ctx.send, ctx.state.counters) == ([], {"refused_heartbeats": 1})


@pytest.mark.parametrize(
    ("term", "number", "link_seen", "issued", "age_ms", "inventory", "is_renewed"),
    [
        (2, 5, 5, 6, 1_000, True, True),
        (2, 5, 5, 6, 999, False, False),
        (2, 5, 5, 5, 1_000, False, False),
        (2, 5, 4, 6, 1_000, False, True),
        (2, 0, 0, 0, 1_000, False, False),
        (1, 5, 5, 6, 0, True, True),
        (1, 5, 0, 6, 1_000, True, False),
    ],
)
def test_order_unacknowledged_for_a_repair_interval_asks_for_an_inventory(
    term, number, link_seen, issued, age_ms, inventory, is_renewed
):
    ctx = make_directory({})
    ctx.state.membership.links[N1] = NodeLink(link_seen, NOW - age_ms, True)
    ctx.state.membership.numbers = {N1: issued} if issued else {}
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, term=term, number=number))
    link = NodeLink(number if term == 2 else 0, NOW if is_renewed else NOW - age_ms, True)
    assert (ctx.send[0].message.inventory, ctx.state.membership.links[N1]) == (inventory, link)


@pytest.mark.parametrize("is_comparing", [False, True])
def test_unready_node_is_asked_for_an_inventory_unless_one_is_being_compared(is_comparing):
    ctx = make_directory({})
    ctx.state.membership.links = {}
    ctx.state.inventories.comparing = {N1: None} if is_comparing else {}
    membership.apply_heartbeat(ctx, HEARTBEAT)
    assert ctx.send[0].message.inventory is not is_comparing


@pytest.mark.parametrize(("scan_ms", "delay"), [(10, 3_000), (4_000, 4_000)])
def test_heartbeat_postpones_only_its_own_running_scans(scan_ms, delay):
    ctx = make_directory({}, scan_ms=scan_ms)
    own, other = OrderedScan(N1, 1, 1, 7), OrderedScan(N2, 1, 1, 7)
    ctx.state.store_watch.scans = {STORE: own, "s2": other, "s3": own}
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, listing=("s4", "s2", STORE)))
    assert ctx.state.store_watch.scans == {
        STORE: evolve(own, due=NOW + delay),
        "s2": other,
        "s3": own,
    }


def test_change_of_usable_capacity_wakes_background_work():
    ctx = make_directory({})
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, tiers=(TierFill(Tier.SSD, 8, short=1),)))
    assert (ctx.state.drains.futile_visits, ctx.state.alarm_at) == ({}, NOW)


def test_heartbeat_is_told_only_of_replaced_peers():
    ctx = make_directory({})
    add_node(ctx, N2)
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, peers=((N3, 1), (N2, 3), (N2, 2))))
    assert ctx.send[:-1] == [Send("node/n1", orders.PeerGone(4, 2, N2, 2))]


def test_reads_count_as_uses_and_their_rate_decays_without_reads():
    ctx = make_directory({})
    group = add_group(ctx, "A")
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, reads=((NO_COPY, 9), (CopyId(0, 5, 0), 7))))
    assert (list(ctx.state.usage.access), ctx.state.usage.access[group].uses) == ([group], 7)
    ctx.now += 10
    membership.apply_heartbeat(ctx, HEARTBEAT)
    assert ctx.state.balancer.read_rates[N1].at == NOW + 10


@pytest.mark.parametrize(("has_unknown_copies", "erase"), [(False, 9), (True, 0)])
def test_node_without_unknown_copies_is_told_the_latest_erasure(has_unknown_copies, erase):
    ctx = make_directory({})
    ctx.state.purger.erasures = {"a": 9, "b": 7}
    ctx.state.membership.links[N1] = NodeLink(5, 1, True, has_unknown_copies=has_unknown_copies)
    membership.apply_heartbeat(ctx, HEARTBEAT)
    assert ctx.send[0].message == evolve(SEEN, erase=erase)


def test_node_is_told_which_of_its_stores_another_node_cannot_read():
    ctx = make_directory({"stores": (STORE, "s2")}, stores=(StoreSpec(STORE, 9),))
    symptoms = tuple(Symptom("store", name, "EIO", unreadable=True) for name in ("s2", "s3"))
    ctx.state.leases.node_due[N2] = NOW
    ctx.state.membership.links[N2] = NodeLink(symptoms=symptoms)
    membership.apply_heartbeat(ctx, HEARTBEAT)
    assert ctx.send[0].message == evolve(SEEN, suspects=("s2",))


def test_only_node_gets_the_tenant_limits_and_all_of_their_shares():
    ctx = make_directory({})
    limits = TenantLimits("t", 100)
    ctx.state.tenants["t"] = limits
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, demands=(ReadDemand("t", 1, 6),)))
    assert ctx.send[0].message == evolve(
        SEEN, limits=(limits,), shares=(("*", 10**6), ("t", 10**6))
    )
    assert ctx.state.pacer.throttled == {"t": 6}


@pytest.mark.parametrize("is_ready", [False, True])
def test_request_for_space_is_answered_with_its_count_once_the_inventory_is_known(is_ready):
    d = StagedDirectory(N1)
    d.fill("abc", slots=2)
    d.change_link(N1, ready=is_ready)
    sender = N1, d.incarnation_of(N1), d.state.meta.term, 0
    for _ in range(2):
        seen = d.step(reports.Heartbeat(*sender, evict=reports.SpaceRequest(7, 3))).send[-1].message
        if is_ready:
            grant = orders.SpaceGrant(7, 4, d.state.membership.numbers[N1])
            assert (seen.evicted, seen.evicted_groups, d.evicted()) == (grant, 2, "ab")
        else:
            assert (seen.evicted, d.evicted()) == (orders.NO_SPACE_GRANT, "")
