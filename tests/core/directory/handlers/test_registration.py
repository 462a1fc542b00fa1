"""Node registration and fencing (see Fencing in protocol.md)."""

from __future__ import annotations

import pytest
from attrs import evolve

from pinfold.core import commands, effects, orders, reports
from pinfold.core.directory.handlers import membership
from pinfold.core.directory.state import SELF_KEY, Mark, Node, NodeLink, StoreSpec
from pinfold.core.effects import Send
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Peer, Reason, State, Tier
from pinfold.core.reports import Register, TierFill
from tests.support.bare_directory import NOW, add_group, add_node
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
)
from tests.support.directory_members import DISK, HEARTBEAT, make_directory
from tests.support.node_harness import NodeHarness

MEMORY = (TierFill(Tier.DRAM, 8),)
REGISTER = Register(N1, "new", "node/new", 90, MEMORY, (STORE,), 7, copies_max=8, host="h")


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
    assert world.is_absent(copy)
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
    assert not world.state.membership.links[N1].ready
    world.send_inventory(N1)
    assert world.state.membership.links[N1].ready


def test_other_nodes_are_notified_when_node_is_replaced(world: DirectoryHarness) -> None:
    """The peers then release the old incarnation's guards (see Guards in protocol.md)."""
    old = world.incarnation_of(N1)
    world.register(N1, "b2")
    assert list_notices_sent_to(world, orders.PeerGone, N2) == [orders.PeerGone(0, 1, N1, old)]
    assert list_notices_sent_to(world, orders.PeerGone, N1) == []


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


def test_new_term_requests_inventory_from_nodes(world: DirectoryHarness) -> None:
    world.restart()
    ready = world.step(reports.Heartbeat(N1, world.incarnation_of(N1), 1, 5))
    assert ready.send[-1].message == orders.HeartbeatSeen(0, 2, world.incarnation_of(N1), True)


def set_cluster(ctx, cluster):
    ctx.state.marks[SELF_KEY] = Mark(cluster)


@pytest.mark.parametrize(
    ("change", "is_valid"),
    [
        ({"node": ""}, False),
        ({"node": "abé"}, True),
        ({"node": "abcé"}, False),
        ({"node": "a\ud800"}, True),
        ({"node": STORE}, False),
        ({"host": "abcd"}, True),
        ({"host": "abcde"}, False),
        ({"capacity": -1}, False),
        ({"group_slots": -1}, False),
        ({"copies_max": -1}, False),
        ({"tiers": (TierFill(Tier.DRAM, -1),)}, False),
    ],
)
def test_registration_is_validated_field_by_field(change, is_valid):
    ctx = make_directory(name_chars_max=4, stores=(StoreSpec(STORE, 9),))
    membership.on_register(ctx, evolve(REGISTER, **change))
    assert ctx.state.counters == {"registrations" if is_valid else "refused_registrations": 1}


@pytest.mark.parametrize(
    ("n1", "over"),
    [
        (None, 0),
        ({"alive": False, "draining": True}, 3),
        ({"alive": False, "boot": "new"}, 0),
        ({"alive": False, "boot": ""}, 0),
    ],
)
def test_new_incarnation_is_recorded_and_announced(n1, over):
    ctx = make_directory(n1)
    add_node(ctx, N2)
    add_node(ctx, N3, alive=False)
    membership.on_register(ctx, evolve(REGISTER, over=over))
    record = Node(N1, "node/new", "new", 51, 90, (STORE,), True, bool(over), 7, 8, "h")
    assert (ctx.state.nodes[N1], ctx.persist) == (record, [(effects.NODES, N1, record)])
    assert ctx.send == [
        *[Send("node/n2", orders.PeerGone(4, 2, N1, 3))] * bool(n1),
        Send("node/new", orders.Registered(4, 2, N1, "new", 51, 3_000)),
    ]
    state = ctx.state
    assert (state.membership.links, state.membership.numbers, state.drains.futile_visits) == (
        {N1: NodeLink(0, NOW, False, MEMORY)},
        {},
        {},
    )
    assert state.leases.node_due[N1] == state.alarm_at == NOW + 3_000


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_registration_waits_while_old_copies_are_processed(is_forgotten):
    ctx = make_directory({"alive": False, "boot": "forgotten" if is_forgotten else "new"})
    if not is_forgotten:
        ctx.state.membership.expiring_nodes[N1] = NO_COPY
    membership.on_register(ctx, REGISTER)
    assert (ctx.send, ctx.persist, ctx.state.counters) == ([], [], {"registrations_put_off": 1})


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"address": "node/new"},
        {"capacity": 2},
        {"capacity": 1},
        {"stores": (STORE,)},
        {"group_slots": 7},
    ],
)
def test_repeated_registration_updates_only_what_changed(change):
    ctx = make_directory({})
    group = add_group(ctx, "A")
    state = ctx.state
    state.copies_at[N1] = {CopyId(0, 5, 0): group}
    state.routes[group] = None
    state.used[N1] = 2
    state.membership.shrunk[N1] = None
    record = evolve(state.nodes[N1], **change)
    membership.on_register(ctx, evolve(Register(N1, "boot", "node/n1", 100), **change))
    assert (state.nodes[N1], ctx.persist) == (record, [(effects.NODES, N1, record)] * bool(change))
    assert ctx.send == [Send(record.address, orders.Registered(4, 2, N1, "boot", 3, 3_000))]
    assert (group in state.routes, N1 in state.membership.shrunk) == (
        "address" not in change,
        record.capacity == 1,
    )


def test_empty_node_without_capacity_is_not_overfull():
    ctx = make_directory()
    membership.on_register(ctx, evolve(REGISTER, capacity=0))
    assert ctx.state.membership.shrunk == {}


@pytest.mark.parametrize(
    ("alive", "over", "late_ms", "lease"),
    [
        (True, 3, 0, ("node/n1", NOW + 70 - 3_000, 3_000, 70)),
        (True, 0, 71, ("node/n1", NOW + 70 - 3_000, 3_000, 0)),
        (False, 2, 0, ()),
    ],
)
def test_name_conflict_describes_the_holders_lease(alive, over, late_ms, lease):
    ctx = make_directory({"alive": alive})
    ctx.now += late_ms
    membership.on_register(ctx, evolve(REGISTER, over=over))
    assert ctx.send == [Send("node/new", orders.NameTaken(4, 2, N1, "new", 3, *lease))]
    assert (ctx.persist, ctx.state.counters) == ([], {"names_taken": 1})


@pytest.mark.parametrize(("cluster", "counters"), [("", {}), ("y", {"other_clusters": 1})])
def test_cluster_id_comes_with_the_marked_and_used_locations(cluster, counters):
    ctx = make_directory({"stores": ("s2",)})
    set_cluster(ctx, "x")
    ctx.state.marks |= {N1: Mark(""), STORE: Mark("x"), N2: Mark("x")}
    membership.on_register(ctx, evolve(REGISTER, stores=(STORE, "s2"), cluster=cluster))
    assert ctx.send == [
        Send("node/new", orders.OtherCluster(4, 2, N1, "new", "x", (STORE,), (N1, "s2")))
    ]
    assert (ctx.persist, ctx.state.counters) == ([], counters)


@pytest.mark.parametrize(
    ("known", "tiers", "written"),
    [
        ({}, MEMORY, {N1: "", STORE: "x"}),
        ({}, DISK, {N1: "x", STORE: "x"}),
        ({N1: "", STORE: "x"}, MEMORY, {}),
        ({N1: "", STORE: "x"}, DISK, {N1: "x"}),
        ({N1: "x", STORE: "x"}, MEMORY, {}),
    ],
)
def test_marks_are_written_once_and_never_cleared(known, tiers, written):
    ctx = make_directory({})
    set_cluster(ctx, "x")
    ctx.state.marks |= {name: Mark(cluster) for name, cluster in known.items()}
    membership.on_register(ctx, evolve(REGISTER, boot="boot", tiers=tiers, cluster="x"))
    assert ctx.persist[:-1] == [
        (effects.MARKS, name, Mark(cluster)) for name, cluster in written.items()
    ]


@pytest.mark.parametrize(
    ("n1", "incarnation", "address", "sent"),
    [
        (None, 3, "", []),
        (None, 3, "node/x", [Send("node/x", orders.RegisterAgain(4, 2, 3))]),
        ({}, 2, "", [Send("node/n1", orders.FencedOff(4, 2, 2, "boot"))]),
        ({}, 2, "node/x", [Send("node/x", orders.FencedOff(4, 2, 2, "boot"))]),
        ({}, 4, "", [Send("node/n1", orders.RegisterAgain(4, 2, 4))]),
        ({"alive": False}, 2, "", [Send("node/n1", orders.RegisterAgain(4, 2, 2))]),
        ({"alive": False}, 3, "", [Send("node/n1", orders.RegisterAgain(4, 2, 3))]),
    ],
)
def test_other_incarnation_is_fenced_only_if_a_live_one_replaced_it(n1, incarnation, address, sent):
    ctx = make_directory(n1)
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, incarnation=incarnation, address=address))
    assert (ctx.send, ctx.state.counters) == (sent, {"stale_reports": 1})
    assert membership.find_live_node(ctx, N1, incarnation) is None
