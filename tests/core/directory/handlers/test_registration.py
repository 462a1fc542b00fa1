"""Node registration, fencing, lease expiry and rejoining.

See Fencing and "Node leases and rejoining" in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.ids import NodeName, Peer, Reason, Role, State
from pinfold.core.reports import Register
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)
from tests.support.node_harness import NodeHarness


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3)


def list_notices_sent_to(world: DirectoryHarness, kind: type, name: NodeName) -> list[object]:
    return [
        message
        for target, message in world.sent
        if isinstance(message, kind) and target == f"node/{name}"
    ]


def test_repeated_registration_of_same_process_is_idempotent(world: DirectoryHarness) -> None:
    first = world.incarnation_of(N1)
    world.put("A")
    assert world.register(N1, "b1") == first
    assert world.is_in_state("A", State.LOCAL)
    world.restart()
    assert world.register(N1, "b1") == first


def test_new_boot_gets_higher_incarnation_and_loses_old_copies(world: DirectoryHarness) -> None:
    copy = world.put("A")
    writing = world.create("B")
    first = world.incarnation_of(N1)
    world.register(N1, "b2", ready=False)
    assert world.incarnation_of(N1) > first
    assert world.get_copy(copy).absent
    assert world.role_of(writing.copy) is None
    world.send_inventory(N1, [])
    assert world.role_of(copy) is None
    assert world.get_group("A").reason is Reason.LOST


def test_node_gets_copies_only_after_first_full_inventory(world: DirectoryHarness) -> None:
    world = DirectoryHarness(N1)
    world.register(N2, ready=False)
    assert world.create("A", N2).node == N1
    world.put("B")
    assert (
        world.expect_refusal(commands.Move(group_id_of("B"), N2), "NodeNotReady").detail
        == "n2 has not sent its inventory"
    )
    world.send_inventory(N2)
    assert world.create("C", N2).node == N2


def test_inventory_of_older_term_does_not_make_node_ready(world: DirectoryHarness) -> None:
    world.restart()
    world.send_inventory(N1, term=1)
    assert not world.state.links[N1].ready
    world.send_inventory(N1)
    assert world.state.links[N1].ready


def test_other_nodes_are_notified_when_node_is_replaced(world: DirectoryHarness) -> None:
    """The peers then release the old incarnation's guards (see Guards in protocol.md)."""
    old = world.incarnation_of(N1)
    world.register(N1, "b2")
    assert list_notices_sent_to(world, orders.PeerGone, N2) == [orders.PeerGone(0, 1, N1, old)]
    assert list_notices_sent_to(world, orders.PeerGone, N1) == []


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


@pytest.mark.parametrize(
    "event",
    [
        Register(NodeName(""), "b", Peer("node/x"), 1),
        Register(NodeName("n" * 256), "b", Peer("node/x"), 1),
        Register(NodeName("\u00f6" * 128), "b", Peer("node/x"), 1),
        Register(NodeName("n4"), "b", Peer("node/x"), -1),
        Register(NodeName("n4"), "b", Peer("node/x"), 1, group_slots=-1),
        Register(STORE, "b", Peer("node/x"), 1),
    ],
)
def test_invalid_registration_changes_nothing(event: Register) -> None:
    world = DirectoryHarness(stores=1)
    world.expect_no_change(event)
    assert world.get_counter("refused_registrations") == 1


@pytest.mark.parametrize("name", ["n" * 255, "n" + "\u00f6" * 127])
def test_registration_with_boundary_values_is_accepted(world: DirectoryHarness, name: str) -> None:
    """The name has 255 bytes, and the capacity is zero."""
    before = world.get_counter("registrations")
    world.register(NodeName(name), "b1", capacity=0, group_slots=0)
    assert world.state.nodes[NodeName(name)].alive
    assert (
        world.get_counter("registrations") - before,
        world.get_counter("refused_registrations"),
    ) == (1, 0)
    assert world.create("A").node in (N1, N2, N3)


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
    assert world.state.links[N1].seen == 0
    now = world.state.meta.clock_ms
    world.expire_node_lease(N1)
    link = world.state.links[N1]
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


def test_same_boot_can_update_address_and_capacity(world: DirectoryHarness) -> None:
    world.step(Register(N1, "b1", Peer("node/elsewhere"), 7))
    world.restart()
    node = world.state.nodes[N1]
    assert (node.address, node.capacity, node.incarnation) == (
        "node/elsewhere",
        7,
        world.incarnation_of(N1),
    )


def test_node_may_rejoin_with_less_capacity_than_its_copies_use(world: DirectoryHarness) -> None:
    world.put("A", blocks=4)
    world.register(N1, "b1", capacity=2)
    assert world.create("B", N1).node != N1
    world.restart()
    world.tick(1)
    assert world.state.used[N1] == 4


@pytest.mark.parametrize("fact", ["sealed", "done", "freed", "inventory", "heartbeat"])
def test_reports_from_old_incarnation_are_fenced_off(world: DirectoryHarness, fact: str) -> None:
    """The report has no effect, and its sender receives `FencedOff` (FENCE-1)."""
    old = world.incarnation_of(N1)
    copy = world.put("A")
    world.register(N1, "b2", ready=False)
    created = world.create("B", N2)
    before = world.state.copy()
    if fact == "inventory":
        world.send_inventory(N1, [], incarnation=old)
    elif fact == "heartbeat":
        world.send_heartbeat(N1, 0, incarnation=old)
    else:
        facts = {
            "sealed": reports.Sealed(created.copy, MANIFEST),
            "done": reports.CopyDone(copy, MANIFEST),
            "freed": reports.Freed(copy),
        }
        world.send_node_report(N1, facts[fact], incarnation=old)
    world.assert_unchanged(before)
    notice = world.ready.send[-1].message
    assert notice == orders.FencedOff(0, 1, old, "b2")


def test_delayed_heartbeat_does_not_fence_rejoined_node(world: DirectoryHarness) -> None:
    """A delayed heartbeat from before a rejoin must not make the node think it was replaced."""
    old = world.incarnation_of(N1)
    world.expire_node_lease(N1)
    world.register(N1, "b1")
    notice = world.send_heartbeat(N1, 0, incarnation=old)
    assert notice == orders.FencedOff(0, 1, old, "b1")


def test_report_about_copy_on_other_node_is_ignored(world: DirectoryHarness) -> None:
    copy = world.put("A")
    before = world.state.copy()
    world.send_node_report(N2, reports.CopyLost(copy, Reason.LOST))
    world.send_node_report(N2, reports.Freed(copy))
    world.assert_unchanged(before)


def test_unknown_node_without_address_gets_no_response(world: DirectoryHarness) -> None:
    world.step(reports.Heartbeat(NodeName("n9"), 5, 1, 0))
    assert world.ready.send == ()


def test_node_registers_again_if_fenced_but_not_replaced() -> None:
    node = NodeHarness(boot="b1")
    node.register()
    node.step(orders.FencedOff(0, 1, node.incarnation, "b1"))
    assert not node.node.state.fenced
    assert isinstance(node.sent[-1][1], Register)
    node.step(orders.Registered(0, 1, N1, "b1", 2, 10_000))
    node.step(orders.FencedOff(0, 1, 2, "b2"))
    assert node.node.state.fenced


def test_lease_expiry_drops_unfinished_copies_and_marks_rest_unreachable(
    world: DirectoryHarness,
) -> None:
    """INCOMING and FREEING copies leave the record, and the other copies become absent."""
    kept = world.put("A")
    pin = world.pin("A")
    writing = world.create("B")
    freeing = world.put("C")
    world.execute(commands.Evict(group_id_of("C")))
    source = world.put("D", N2)
    move = world.start_move("D", N1)
    world.expire_node_lease(N1)
    assert world.get_copy(kept).absent
    assert world.role_of(kept) is Role.AUTHORITATIVE
    assert [world.role_of(copy) for copy in (writing.copy, freeing, move)] == [None, None, None]
    assert world.is_in_state("D", State.LOCAL)
    assert world.role_of(source) is Role.AUTHORITATIVE
    assert pin in world.state.holds
    assert not world.state.holds[pin].lost
    assert world.state.used == {N1: 1, N2: 1}


def test_absent_copy_cannot_be_read_held_or_moved(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.expire_node_lease(N1)
    world.expect_refusal(commands.Pin(group_id_of("A")), "Unreadable")
    world.expect_refusal(commands.Pin(group_id_of("A"), copy), "Unreadable")
    world.expect_refusal(commands.Ref(group_id_of("A")), "Unreadable")
    assert (
        world.expect_refusal(commands.Move(group_id_of("A"), N2), "Unreadable").check
        == "authority_present"
    )
    assert world.run_query(commands.Locate(CLIENT, "l", (group_id_of("A"),))).routes == ()


def test_expired_node_must_register_again_before_reporting(world: DirectoryHarness) -> None:
    copy = world.put("A")
    incarnation = world.incarnation_of(N1)
    world.expire_node_lease(N1)
    assert world.send_heartbeat(N1, 0, incarnation) == orders.RegisterAgain(0, 1, incarnation)
    before = world.state.copy()
    world.send_node_report(N1, reports.CopyLost(copy, Reason.LOST))
    world.assert_unchanged(before)


def test_expired_node_receives_no_orders(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.pin("A")
    world.expire_node_lease(N1)
    count = len(world.sent_orders(orders.Free))
    world.execute(commands.ReleaseRequest(""))
    world.send_request(commands.CloseSession(CLIENT, "c", world.session))
    world.session = world.open_session()
    world.execute(commands.Evict(group_id_of("A")))
    assert world.role_of(copy) is None, "an absent, unheld copy is removed immediately"
    assert len(world.sent_orders(orders.Free)) == count


def test_rejoining_node_restores_copies_at_new_epoch(world: DirectoryHarness) -> None:
    copy = world.put("A")
    replica = world.add_replica("A", N2)
    epoch = world.get_group("A").epoch
    first = world.incarnation_of(N1)
    world.expire_node_lease(N1)
    world.expire_node_lease(N2)
    world.register(N2)
    assert world.get_group("A").epoch == epoch, "restoring a replica must not raise the epoch"
    assert not world.get_copy(replica).absent
    world.register(N1)
    assert world.incarnation_of(N1) > first
    assert not world.get_copy(copy).absent
    assert world.get_copy(copy).incarnation == world.incarnation_of(N1)
    assert world.get_group("A").epoch > epoch
    world.pin("A")


def test_rejoining_node_does_not_revive_removed_copies(world: DirectoryHarness) -> None:
    """An evicted group and an incomplete copy stay removed (see "Brief outage" in why.md)."""
    evicted = world.put("A")
    source = world.put("B", N2)
    move = world.start_move("B", N1)
    world.expire_node_lease(N1)
    world.execute(commands.Evict(group_id_of("A")))
    world.tick()
    world.register(N1, ready=False)
    world.send_inventory(N1, [make_inventory_entry(evicted), make_inventory_entry(move)])
    assert group_id_of("A") not in world.state.groups
    assert world.role_of(move) is None
    assert world.role_of(source) is Role.AUTHORITATIVE
    assert [order.copy for order in world.sent_orders(orders.Free, N1)] == [evicted, move]


def test_new_boot_restores_its_verified_copies(world: DirectoryHarness) -> None:
    copy = world.put("A")
    missing = world.put("B")
    world.register(N1, "b2", ready=False)
    world.send_inventory(N1, [make_inventory_entry(copy)])
    assert not world.get_copy(copy).absent
    assert world.role_of(missing) is None


def test_returning_copy_with_wrong_manifest_is_freed(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.expire_node_lease(N1)
    world.register(N1, ready=False)
    world.send_inventory(N1, [make_inventory_entry(copy, manifest=OTHER_MANIFEST)])
    assert world.role_of(copy) is None
    assert orders.Free(copy) in world.sent_orders(orders.Free, N1)


def test_absent_copies_are_dropped_after_timeout(world: DirectoryHarness) -> None:
    world = DirectoryHarness(N1, N2, absent_limit_ms=5_000)
    copy = world.put("A")
    hold = world.pin("A")
    world.expire_node_lease(N1)
    world.advance(4_500)
    assert world.role_of(copy) is Role.AUTHORITATIVE
    world.advance(1_000)
    assert world.role_of(copy) is None
    world.expect_refusal(commands.Unpin(hold), "HoldLost")
    world.register(N1, ready=False)
    world.send_inventory(N1, [make_inventory_entry(copy)])
    assert world.role_of(copy) is None
    assert world.sent_orders(orders.Free, N1) == [orders.Free(copy)]


def test_replica_is_promoted_when_owner_stays_absent_too_long(world: DirectoryHarness) -> None:
    world = DirectoryHarness(N1, N2, absent_limit_ms=2_000)
    world.put("A")
    replica = world.add_replica("A")
    world.ref("A")
    world.expire_node_lease(N1)
    world.pin("A")
    world.advance(2_500)
    assert world.role_of(replica) is Role.AUTHORITATIVE
    assert world.is_in_state("A", State.LOCAL)
    assert not any(hold.lost for hold in world.state.holds.values())


def test_new_incarnation_resets_order_numbers(world: DirectoryHarness) -> None:
    """Otherwise every heartbeat until the next order would trigger a full inventory."""
    for name in "ABC":
        world.put(name)
    world.register(N1, "b2")
    asked = []
    for _ in range(4):
        world.now += 900
        world.send_heartbeat(N2)
        notice = world.send_heartbeat(N1, 0)
        asked.append(notice.inventory)
    assert not any(asked)


def test_unacknowledged_order_triggers_inventory_and_resend(world: DirectoryHarness) -> None:
    created = world.create("A")
    assert not world.send_heartbeat(N1, 0).inventory
    world.now += 1_000
    assert world.send_heartbeat(N1, 0).inventory
    world.send_inventory(N1, [], number=0)
    assert [order.copy for order in world.sent_orders(orders.Reserve, N1)] == [created.copy] * 2


def test_new_term_requests_inventory_from_nodes(world: DirectoryHarness) -> None:
    world.restart()
    ready = world.step(reports.Heartbeat(N1, world.incarnation_of(N1), 1, 5))
    assert ready.send[-1].message == orders.HeartbeatSeen(0, 2, world.incarnation_of(N1), True)


def test_node_leases_have_full_length_after_restart(world: DirectoryHarness) -> None:
    world.advance(2_500, alive=False)
    world.restart(pause_ms=60_000)
    world.advance(2_500, alive=False)
    assert all(node.alive for node in world.state.nodes.values())
    world.advance(1_000, alive=False)
    assert not any(node.alive for node in world.state.nodes.values())


def test_brief_return_restarts_the_time_until_a_node_is_forgotten() -> None:
    world = DirectoryHarness(node_forget_ms=5_000)
    world.send_heartbeat(N1, last=True)
    world.advance(4_500)
    world.register(N1)
    world.send_heartbeat(N1, last=True)
    world.advance(4_500)
    assert N1 in world.state.nodes
    world.advance(3_000)
    assert N1 not in world.state.nodes


@pytest.mark.parametrize("spill", [False, True])
def test_request_for_space_ends_with_its_node(spill: bool) -> None:
    """The copies that are not yet recorded as absent must be neither evicted nor spilled."""
    world = DirectoryHarness(N1, capacity=6, stores=9, spill=spill, housekeeping_items=1)
    names = "abcdef"
    for name in names:
        world.put(name)
    refused = world.execute(commands.Create(make_spec("g"), N1))
    assert refused.refusal.reason == "NoSpace"
    world.send_heartbeat(N1, last=True)
    world.tick()
    assert [world.get_group(name).state for name in names] == [State.LOCAL] * len(names)
