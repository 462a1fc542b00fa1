"""A node's registration, and rejoining with the same or a new boot ID."""

import pytest
from attrs import evolve

from pinfold.core import events, orders, reports
from pinfold.core.effects import Send
from pinfold.core.ids import NodeName
from pinfold.core.node import Node, registration
from pinfold.core.reports import Condition, Freed, Heartbeat, Inventory, Register
from pinfold.core.requests import NodeStat, NodeStatus
from tests.support.bare_node import (
    C1,
    NOW,
    SSD,
    assert_ignored,
    handle,
    starts_inventory,
    take_outputs,
)
from tests.support.node_harness import (
    DIRECTORY,
    READER,
    STORE,
    NodeHarness,
    make_config,
    make_copy_id,
    manifest_of,
)
from tests.support.node_links import EMPTY, SEEN, SENDING, check_link_change, make_linked

N1 = NodeName("n1")
REGISTER = Register("n1", "b1", "node/n1", 12, EMPTY, (STORE,), 4, copies_max=1_000_000)
REGISTERED = orders.Registered(0, 2, "n1", "b1", 3, 1_000)
TAKEN = orders.NameTaken(0, 2, "n1", "b1", 7, "node/old", heard_ms=50, lease_ms=30, left_ms=9)
OTHER_CLUSTER = orders.OtherCluster(0, 2, "n1", "b1", "x")
NEW = {"registered": False, "incarnation": 0, "register_tries": 4}
RETRYING = {"registered": False, "register_at": NOW + 200, "register_tries": 1}


def make_registered_response(
    incarnation: int = 1, term: int = 1, boot: str = "b1", shard: int = 0
) -> orders.Registered:
    return orders.Registered(shard, term, N1, boot, incarnation, 10_000)


def test_registration_is_retried_with_backoff() -> None:
    world = NodeHarness()
    world.tick()
    assert world.sent_messages(Register) == [
        Register(
            N1,
            "b1",
            "node/n1",
            12,
            world.usage_by_tier(),
            (NodeName("s1"),),
            4,
            copies_max=1_000_000,
        )
    ]
    alarms = []
    for _ in range(7):
        alarm = world.ready.alarm
        assert alarm is not None
        alarms.append(alarm - world.now)
        world.expect_no_change(events.Tick())  # an early tick has no effect
        world.tick(alarm - world.now)
    assert alarms == [200, 400, 800, 1_600, 3_200, 5_000, 5_000]
    assert len(world.sent_messages(Register)) == 8
    world.step(make_registered_response())
    assert world.sent_messages(Inventory) == [Inventory(N1, 1, 1, 0, 1, 0, 1, (), run_slots=1)]
    assert world.ready.alarm == world.now + 1_000


def test_stale_registration_response_is_dropped() -> None:
    world = NodeHarness()
    world.tick()
    world.expect_no_change(make_registered_response(boot="b0"))
    world.step(make_registered_response(incarnation=5, term=2))
    world.expect_no_change(make_registered_response(incarnation=5, term=2))
    world.expect_no_change(make_registered_response(incarnation=4, term=3))
    world.expect_no_change(make_registered_response(incarnation=6, term=1))


def test_node_rejoins_after_lease_expiry_with_its_copies() -> None:
    world = NodeHarness()
    world.register()
    world.put(C1, "a")
    world.expect_no_change(orders.RegisterAgain(0, 1, 9))
    world.sent.clear()
    world.step(orders.RegisterAgain(0, 1, 1))
    assert world.sent_messages(Register)[0].boot == "b1"
    world.expect_no_change(orders.RegisterAgain(0, 1, 1))
    world.incarnation = 2
    world.order_number = 0
    world.step(make_registered_response(incarnation=2))
    inventory = world.sent_messages(Inventory)[-1]
    assert (inventory.incarnation, inventory.number) == (2, 0)
    assert [(entry.copy, entry.condition, entry.manifest) for entry in inventory.entries] == [
        (C1, Condition.VERIFIED, manifest_of("a"))
    ]
    world.expect_no_change(orders.Order(0, 1, 1, 50, orders.Free(C1)))
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    assert world.items_reported_to_directory() == [Freed(C1)]


def test_node_joins_a_directory_whose_store_was_created_as_a_shard() -> None:
    world = NodeHarness()
    world.tick()
    world.step(make_registered_response(incarnation=8, term=4, shard=1))
    copy = make_copy_id(1, shard=1)
    world.step(orders.Order(1, 4, 8, 1, orders.Free(copy)))
    assert world.sent[-1] == (DIRECTORY, reports.Report(N1, 8, (Freed(copy),)))


@pytest.mark.parametrize("directories", [(), ("a", "b")])
def test_node_needs_exactly_one_directory(directories) -> None:
    with pytest.raises(ValueError, match="a node belongs to one directory"):
        NodeHarness(make_config(directories=directories))


def list_sent_cluster_ids(world: NodeHarness) -> list[str]:
    """Return the cluster ID in each `Register` of the last step."""
    return [send.message.cluster for send in world.ready.send if isinstance(send.message, Register)]


def test_node_reregisters_with_the_cluster_id() -> None:
    world = NodeHarness()
    world.tick()
    assert list_sent_cluster_ids(world) == [""]
    notice = orders.OtherCluster(0, 1, N1, "b1", "c1")
    world.expect_no_change(evolve(notice, boot="b0"))
    world.expect_no_change(evolve(notice, node=NodeName("n9")))
    world.step(notice)
    assert list_sent_cluster_ids(world) == ["c1"]
    world.expect_no_change(notice)
    world.step(orders.Registered(0, 1, N1, "b1", 1, 3_000))
    world.expect_no_change(evolve(notice, cluster="c2"))
    assert not world.node.state.fenced


def test_node_fences_itself_on_meeting_another_cluster() -> None:
    """The node's memory has the first cluster's data, and another cluster's directory responds."""
    world = NodeHarness()
    world.tick()
    world.step(orders.OtherCluster(0, 1, N1, "b1", "c1"))
    world.step(orders.OtherCluster(0, 1, N1, "b1", "c2"))
    assert world.node.state.fenced
    assert list_sent_cluster_ids(world) == []


@pytest.mark.parametrize(
    ("link", "event"),
    [
        ({}, REGISTERED),
        ({}, evolve(REGISTERED, term=1, incarnation=4)),
        ({}, evolve(REGISTERED, term=3, incarnation=2)),
        *[
            (NEW, evolve(event, **change))
            for event in (REGISTERED, TAKEN, OTHER_CLUSTER)
            for change in ({"node": "n2"}, {"boot": "b2"})
        ],
        ({}, TAKEN),
        ({**NEW, "over": 8}, TAKEN),
        ({**NEW, "incarnation": 7}, TAKEN),
        ({}, OTHER_CLUSTER),
        ({**NEW, "cluster": "x"}, OTHER_CLUSTER),
        ({}, SEEN),
        *[
            ({}, evolve(event, **change))
            for event in (
                evolve(SEEN, inventory=True),
                orders.RegisterAgain(0, 2, 3),
                orders.FencedOff(0, 2, 3, "b1"),
            )
            for change in ({"incarnation": 2}, {"incarnation": 4}, {"term": 1})
        ],
        ({"registered": False}, orders.RegisterAgain(0, 2, 3)),
        ({}, orders.FencedOff(0, 2, 2, "b2")),
        ({"sending": SENDING}, evolve(SEEN, inventory=True)),
        *[
            ({}, orders.Order(*stamp, orders.Free(C1)))
            for stamp in [(0, 1, 3, 6), (0, 2, 4, 6), (0, 2, 3, 5)]
        ],
        (NEW, orders.Order(0, 2, 0, 6, orders.Free(C1))),
    ],
)
def test_outdated_or_misdirected_directory_message_is_ignored(link, event):
    assert_ignored(make_linked(link), event)


@pytest.mark.parametrize(
    "event", [TAKEN, OTHER_CLUSTER, orders.FencedOff(0, 2, 3), orders.Free(C1)]
)
def test_fenced_node_ignores_its_directory(event):
    ctx = make_linked({"registered": False})
    ctx.state.fenced = True
    assert_ignored(ctx, event)


@pytest.mark.parametrize(
    ("registered", "term", "incarnation", "number"),
    [(False, 2, 3, 5), (True, 3, 3, 0), (True, 2, 4, 0)],
)
def test_registration_starts_heartbeats_and_an_inventory(registered, term, incarnation, number):
    ctx = make_linked({"registered": registered, "register_tries": 4}, heartbeat_ms=70)
    stamp = {"term": term, "incarnation": incarnation}
    fields = {"registered": True, "register_tries": 0, "heartbeat_at": NOW + 70, "number": number}
    check_link_change(ctx, evolve(REGISTERED, **stamp), [], **stamp, **fields)
    assert starts_inventory(ctx)


def test_first_name_conflict_asks_to_replace_the_holder():
    request = Send(DIRECTORY, evolve(REGISTER, over=7))
    check_link_change(make_linked(NEW), TAKEN, [request], over=7, holder_alive_ms=80, **RETRYING)


@pytest.mark.parametrize("alive_ms", [0, 51])
def test_repeated_name_conflict_waits_for_the_holders_lease(alive_ms):
    ctx = make_linked({**NEW, "over": 7, "holder_alive_ms": alive_ms})
    check_link_change(ctx, TAKEN, [], register_at=NOW + 9 + 200, register_tries=0)


@pytest.mark.parametrize(
    ("link", "is_fenced"),
    [
        ({"incarnation": 6}, True),
        ({"over": 7, "holder_alive_ms": 50}, True),
        ({"over": 7, "holder_alive_ms": 1}, True),
        ({"over": 6, "holder_alive_ms": 50}, False),
    ],
)
def test_replaced_node_or_one_with_a_live_namesake_is_fenced(link, is_fenced):
    ctx = make_linked({**NEW, **link})
    handle(ctx, TAKEN)
    assert ctx.state.fenced is is_fenced


def test_cluster_id_is_adopted_only_once():
    ctx = make_linked(NEW, host="h")
    request = Send(DIRECTORY, evolve(REGISTER, cluster="x", host="h"))
    check_link_change(ctx, OTHER_CLUSTER, [request], cluster="x", **RETRYING)
    assert (handle(ctx, evolve(OTHER_CLUSTER, cluster="y")), ctx.state.fenced) == ([], True)


@pytest.mark.parametrize("event", [orders.RegisterAgain(0, 2, 3), orders.FencedOff(0, 3, 3, "b1")])
def test_node_registers_again_at_once_with_the_initial_delay(event):
    ctx = make_linked({"register_tries": 4})
    check_link_change(ctx, event, [Send(DIRECTORY, REGISTER)], **RETRYING)


@pytest.mark.parametrize(
    ("tries", "limit", "delay"), [(2, 99, 12), (2, 11, 11), (25, 2**40, 3 * 2**20)]
)
def test_registration_delay_doubles_up_to_its_limit(tries, limit, delay):
    link = {**NEW, "register_tries": tries, "register_at": NOW}
    ctx = make_linked(link, register_ms=3, register_ms_max=limit)
    registration.run_directory_link_timers(ctx)
    link = ctx.state.link
    assert (link.register_at, link.register_tries) == (NOW + delay, tries + 1)


@pytest.mark.parametrize(
    ("event", "number"),
    [(evolve(SEEN, term=3), 0), (orders.Order(0, 3, 3, 1, orders.Scan("other")), 1)],
)
def test_new_term_restarts_order_numbers_and_the_inventory(event, number):
    ctx = make_linked({"sending": SENDING})
    check_link_change(ctx, event, [], term=3, number=number)
    assert starts_inventory(ctx)


@pytest.mark.parametrize("sending", [None, SENDING])
@pytest.mark.parametrize("is_due", [False, True])
def test_link_timers_fire_at_their_time(is_due, sending):
    at = NOW if is_due else NOW + 1
    new = make_linked({**NEW, "register_at": at, "heartbeat_at": 0, "inventory_at": 0})
    ctx = make_linked({"heartbeat_at": at, "inventory_at": at, "sending": sending})
    ctx.state.shortfall[SSD] = 1
    for each, kind in (new, Register), (ctx, Heartbeat):
        registration.run_directory_link_timers(each)
        sent = [(send.target, type(send.message)) for send in take_outputs(each)]
        assert sent == [(DIRECTORY, kind)] * is_due
    assert (new.is_inventory_due, ctx.is_inventory_due) == (False, is_due)
    assert ctx.inventory_to_continue == (sending if is_due else None)
    assert ctx.state.shortfall == ({} if is_due and not sending else {SSD: 1})


def test_new_node_has_no_stamp_and_registers_on_its_first_tick():
    node = Node(make_config(), "b1")
    (reply,) = node.step(NodeStat(READER, "t"), 0).reply
    assert reply.message == NodeStatus("n1", "t", "b1", 0, 0, 0, EMPTY, 0, (), ())
    ready = node.step(events.Tick(), 0)
    assert (ready.send, ready.alarm) == ((Send(DIRECTORY, REGISTER),), 200)
