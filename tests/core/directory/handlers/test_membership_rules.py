"""The exact messages, records and cleanup of `membership.py`."""

import pytest
from attrs import evolve

from pinfold.core import effects, orders
from pinfold.core.answers import DrainAccepted
from pinfold.core.commands import Drain
from pinfold.core.directory.handlers import membership
from pinfold.core.directory.state import (
    SELF_KEY,
    Lease,
    Mark,
    Node,
    NodeLink,
    OrderedScan,
    Restored,
    StoreSpec,
)
from pinfold.core.effects import Send
from pinfold.core.ids import AUTHORITATIVE, FREEING, INCOMING, NO_COPY, CopyId, Tier
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import Freed, Heartbeat, Register, Symptom, TierFill
from tests.support.bare_directory import NO_ALARM, NOW, add_group, add_node, make_context
from tests.support.directory_harness import N1, N2, N3, STORE
from tests.support.directory_scene import get_copy, get_role, make_scene

MEMORY = (TierFill(Tier.DRAM, 8),)
DISK = (TierFill(Tier.DRAM, 8), TierFill(Tier.SSD, 8))
REGISTER = Register(N1, "new", "node/new", 90, MEMORY, (STORE,), 7, copies_max=8, host="h")
HEARTBEAT = Heartbeat(N1, 3, 2, 5)
SEEN = orders.HeartbeatSeen(4, 2, 3, inventory=False)


def make_directory(n1=None, **config):
    """Return a step of shard 4 in term 2. Node n1 exists if its changed fields are given."""
    ctx = make_context(**config)
    ctx.state.meta = evolve(ctx.state.meta, shard=4, term=2)
    ctx.state.futile_visits[N3] = 1
    if n1 is not None:
        add_node(ctx, N1, **n1)
        ctx.state.links[N1] = NodeLink(5, 1, True)
        ctx.state.numbers[N1] = 5
        ctx.state.node_due[N1] = NOW + 70
    return ctx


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
    assert (state.links, state.numbers, state.futile_visits) == (
        {N1: NodeLink(0, NOW, False, MEMORY)},
        {},
        {},
    )
    assert state.node_due[N1] == state.alarm_at == NOW + 3_000


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_registration_waits_while_old_copies_are_processed(is_forgotten):
    ctx = make_directory({"alive": False, "boot": "forgotten" if is_forgotten else "new"})
    if not is_forgotten:
        ctx.state.expiring_nodes[N1] = NO_COPY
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
    state.shrunk[N1] = None
    record = evolve(state.nodes[N1], **change)
    membership.on_register(ctx, evolve(Register(N1, "boot", "node/n1", 100), **change))
    assert (state.nodes[N1], ctx.persist) == (record, [(effects.NODES, N1, record)] * bool(change))
    assert ctx.send == [Send(record.address, orders.Registered(4, 2, N1, "boot", 3, 3_000))]
    assert (group in state.routes, N1 in state.shrunk) == (
        "address" not in change,
        record.capacity == 1,
    )


def test_empty_node_without_capacity_is_not_overfull():
    ctx = make_directory()
    membership.on_register(ctx, evolve(REGISTER, capacity=0))
    assert ctx.state.shrunk == {}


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


def test_heartbeat_is_recorded_and_acknowledged():
    ctx = make_directory({})
    facts = (Freed(NO_COPY),)
    reported = {
        "tiers": DISK,
        "stuck": ("s",),
        "symptoms": (Symptom("p", "", "d"),),
        "demands": (("t", 1, 1),),
        "erased": 9,
    }
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, facts=facts, **reported))
    state = ctx.state
    assert (state.links[N1], state.node_due[N1]) == (NodeLink(5, 1, True, **reported), NOW + 3_000)
    assert ctx.send == [Send("node/n1", evolve(SEEN, heard=facts))]
    assert (state.futile_visits, state.alarm_at) == ({N3: 1}, NO_ALARM)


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
    ctx.state.links[N1] = NodeLink(link_seen, NOW - age_ms, True)
    ctx.state.numbers = {N1: issued} if issued else {}
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, term=term, number=number))
    link = NodeLink(number if term == 2 else 0, NOW if is_renewed else NOW - age_ms, True)
    assert (ctx.send[0].message.inventory, ctx.state.links[N1]) == (inventory, link)


@pytest.mark.parametrize("is_comparing", [False, True])
def test_unready_node_is_asked_for_an_inventory_unless_one_is_being_compared(is_comparing):
    ctx = make_directory({})
    ctx.state.links = {}
    ctx.state.comparing = {N1: None} if is_comparing else {}
    membership.apply_heartbeat(ctx, HEARTBEAT)
    assert ctx.send[0].message.inventory is not is_comparing


@pytest.mark.parametrize(("scan_ms", "delay"), [(10, 3_000), (4_000, 4_000)])
def test_heartbeat_postpones_only_its_own_running_scans(scan_ms, delay):
    ctx = make_directory({}, scan_ms=scan_ms)
    own, other = OrderedScan(N1, 1, 1, 7), OrderedScan(N2, 1, 1, 7)
    ctx.state.scans = {STORE: own, "s2": other, "s3": own}
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, listing=("s4", "s2", STORE)))
    assert ctx.state.scans == {STORE: evolve(own, due=NOW + delay), "s2": other, "s3": own}


def test_change_of_usable_capacity_wakes_background_work():
    ctx = make_directory({})
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, tiers=(TierFill(Tier.SSD, 8, short=1),)))
    assert (ctx.state.futile_visits, ctx.state.alarm_at) == ({}, NOW)


def test_heartbeat_is_told_only_of_replaced_peers():
    ctx = make_directory({})
    add_node(ctx, N2)
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, peers=((N3, 1), (N2, 3), (N2, 2))))
    assert ctx.send[:-1] == [Send("node/n1", orders.PeerGone(4, 2, N2, 2))]


def test_reads_count_as_uses_and_their_rate_decays_without_reads():
    ctx = make_directory({})
    group = add_group(ctx, "A")
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, reads=((NO_COPY, 9), (CopyId(0, 5, 0), 7))))
    assert (list(ctx.state.access), ctx.state.access[group].uses) == ([group], 7)
    ctx.now += 10
    membership.apply_heartbeat(ctx, HEARTBEAT)
    assert ctx.state.read_rates[N1].at == NOW + 10


@pytest.mark.parametrize(("has_unknown_copies", "erase"), [(False, 9), (True, 0)])
def test_node_without_unknown_copies_is_told_the_latest_erasure(has_unknown_copies, erase):
    ctx = make_directory({})
    ctx.state.erasures = {"a": 9, "b": 7}
    ctx.state.links[N1] = NodeLink(5, 1, True, has_unknown_copies=has_unknown_copies)
    membership.apply_heartbeat(ctx, HEARTBEAT)
    assert ctx.send[0].message == evolve(SEEN, erase=erase)


def test_node_is_told_which_of_its_stores_another_node_cannot_read():
    ctx = make_directory({"stores": (STORE, "s2")}, stores=(StoreSpec(STORE, 9),))
    symptoms = tuple(Symptom("store", name, "EIO", unreadable=True) for name in ("s2", "s3"))
    ctx.state.node_due[N2] = NOW
    ctx.state.links[N2] = NodeLink(symptoms=symptoms)
    membership.apply_heartbeat(ctx, HEARTBEAT)
    assert ctx.send[0].message == evolve(SEEN, suspects=("s2",))


def test_only_node_gets_the_tenant_limits_and_all_of_their_shares():
    ctx = make_directory({})
    limits = TenantLimits("t", 100)
    ctx.state.tenants["t"] = limits
    membership.apply_heartbeat(ctx, evolve(HEARTBEAT, demands=(("t", 1, 6),)))
    assert ctx.send[0].message == evolve(
        SEEN, limits=(limits,), shares=(("*", 10**6), ("t", 10**6))
    )
    assert ctx.state.throttled == {"t": 6}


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


def test_lease_expiry_clears_the_nodes_transient_state():
    ctx = make_directory({})
    state = ctx.state
    record = evolve(ctx.state.nodes[N1], alive=False)
    tables = (
        state.partial_inventories,
        state.comparing,
        state.freed_during_inventory,
        state.evicting_to_low,
        state.read_rates,
        state.node_due,
        state.node_leases,
    )
    for table in tables:
        table[N1] = table[N2] = Lease(1)
    membership.expire_node_lease(ctx, state.nodes[N1])
    assert [list(table) for table in tables] == [[N2]] * len(tables)
    assert ctx.persist == [(effects.NODES, N1, record), (effects.NODE_LEASES, N1, None)]
    assert (ctx.revision, state.links[N1], state.counters) == (51, NodeLink(0, NOW), {"lapses": 1})
    assert (state.expiring_nodes, state.alarm_at) == ({}, NO_ALARM)


@pytest.mark.parametrize(
    ("table", "value", "is_retired"),
    [
        ("copies_at", {}, True),
        ("copies_at", {NO_COPY: b""}, False),
        ("comparing", None, False),
        ("links", NodeLink(), False),
    ],
)
def test_draining_node_retires_only_if_known_to_be_empty(table, value, is_retired):
    ctx = make_directory({"draining": True})
    getattr(ctx.state, table)[N1] = value
    membership.expire_node_lease(ctx, ctx.state.nodes[N1])
    assert ctx.state.nodes[N1].retired is is_retired


def test_lease_expiry_ends_unfinished_copies_and_spills_but_not_other_moves():
    ctx, ids = make_scene(absent_limit_ms=70)
    membership.expire_node_lease(ctx, ctx.state.nodes[N1])
    roles = {
        "writing": None,
        "freeing": None,
        "spilling": FREEING,
        "moving": INCOMING,
        "owner": AUTHORITATIVE,
    }
    assert {name: get_role(ctx, ids[name]) for name in roles} == roles
    owner = get_copy(ctx, ids["owner"])
    assert (owner.absent, owner.due, owner.id in ctx.state.ordered) == (True, ctx.now + 70, False)
    assert ctx.state.counters["moves_aborted_node_lost"] == 1
    membership.expire_node_lease(ctx, ctx.state.nodes[N2])  # the target of two moves
    assert (get_role(ctx, ids["moving"]), ctx.state.counters["moves_aborted_node_lost"]) == (
        None,
        3,
    )


@pytest.mark.parametrize(("limit", "after"), [(2, "move_source"), (4, "writing"), (5, None)])
def test_copies_of_an_expired_node_are_processed_in_batches(limit, after):
    ctx, ids = make_scene(housekeeping_items=limit)
    copies = list(ctx.state.copies_at[N1])
    assert membership.find_expiring_nodes(ctx.state) == {}
    membership.expire_node_lease(ctx, ctx.state.nodes[N1])
    left = [copy.id for each in copies if (copy := get_copy(ctx, each)) and not copy.absent]
    assert (left, ctx.state.expiring_nodes) == (copies[limit:], {N1: ids[after]} if after else {})
    assert membership.find_expiring_nodes(ctx.state) == ({N1: NO_COPY} if after else {})
    assert not after or ctx.state.alarm_at == ctx.now


def test_deleted_node_leaves_no_record():
    ctx = make_directory({})
    state = ctx.state
    durable = {
        effects.NODES: state.nodes,
        effects.MARKS: state.marks,
        effects.RESTORED: state.restored,
    }
    tables = (
        *durable.values(),
        state.idle,
        state.links,
        state.numbers,
        state.shrunk,
        state.balanced_at,
        state.drain_after,
    )
    for table in tables:
        table[N1] = table[N2] = 1
    for _ in range(2):
        membership.delete_node_record(ctx, N1)
    assert [list(table) for table in tables] == [[N2]] * len(tables)
    assert ctx.persist == [(name, N1, None) for name in durable]
    assert (ctx.revision, state.counters) == (52, {"nodes_forgotten": 2})


@pytest.mark.parametrize("restore", [None, Restored(7)])
def test_forgotten_node_loses_its_copies_in_batches_and_then_its_record(restore):
    ctx, _ = make_scene(housekeeping_items=3)
    ctx.state.restored = {SELF_KEY: restore} if restore else {}
    for left in (2, 0):
        membership.forget_node(ctx, N1)
        assert (len(ctx.state.copies_at.get(N1, ())), N1 in ctx.state.nodes) == (left, True)
    membership.forget_node(ctx, N2)  # the target of two moves
    assert ctx.state.counters["moves_aborted_lost"] == 2
    ctx.persist.clear()
    membership.forget_node(ctx, N1)
    assert ctx.persist == [(effects.NODES, N1, None)] + [(effects.RESTORED, N1, restore)] * bool(
        restore
    )
    assert ctx.state.restored.get(N1) == restore


@pytest.mark.parametrize(
    ("n1", "body", "reason", "check"),
    [
        (None, Drain(N1), "UnknownNode", "known_node"),
        (None, Drain(N2, on=False), "UnknownNode", "known_node"),
        (None, Drain(STORE), "UnknownNode", "known_node"),
        (None, Drain(SELF_KEY), "UnknownNode", "known_node"),
        ({"boot": "forgotten"}, Drain(N1), "UnknownNode", "known_node"),
        ({}, Drain(N1, forget=True), "BadRequest", "node_stopped"),
        ({"alive": False}, Drain(N1, on=False, forget=True), "BadRequest", "node_stopped"),
    ],
)
def test_invalid_drain_names_the_failed_check(n1, body, reason, check):
    ctx = make_directory(n1, stores=(StoreSpec(STORE, 9),))
    ctx.state.marks = dict.fromkeys((SELF_KEY, N2, STORE), Mark("x"))
    refusal = membership.handle_drain(ctx, body)
    assert (refusal.reason, refusal.check, ctx.persist) == (reason, check, [])
    assert reason != "UnknownNode" or refusal.detail == repr(body.node)


@pytest.mark.parametrize(
    ("n1", "body", "change"),
    [
        ({}, Drain(N1), {"draining": True}),
        ({"alive": False}, Drain(N1), {"draining": True, "retired": True}),
        (
            {"alive": False},
            Drain(N1, forget=True),
            {"draining": True, "retired": True, "boot": "forgotten"},
        ),
        (
            {"alive": False, "draining": True, "retired": True},
            Drain(N1, on=False),
            {"draining": False, "retired": False},
        ),
    ],
)
def test_drain_is_recorded_once_and_restarts_background_work(n1, body, change):
    ctx = make_directory(n1)
    state = ctx.state
    record = evolve(ctx.state.nodes[N1], **change)
    state.drain_after[N1] = NO_COPY
    state.copies_at[N1] = {1: 1, 2: 2}
    state.marks[N1] = Mark("")
    for _ in range(1 if body.forget else 2):
        assert membership.handle_drain(ctx, body) == DrainAccepted(N1, 2, 51)
    assert (state.nodes[N1], ctx.persist) == (record, [(effects.NODES, N1, record)])
    assert (state.futile_visits, state.drain_after, state.alarm_at) == ({}, {}, NOW)


def test_node_known_only_by_its_mark_can_be_retired():
    ctx = make_directory()
    ctx.state.marks[N1] = Mark("x")
    assert membership.handle_drain(ctx, Drain(N1)) == DrainAccepted(N1, 0, 51)
    assert ctx.state.nodes[N1] == Node(
        N1, "", "", 50, 0, (), alive=False, draining=True, retired=True
    )
