"""The exact messages and timers of `registration.py`, each on a state built by hand."""

import pytest
from attrs import evolve

from pinfold.core import events, orders
from pinfold.core.effects import Reply, Send
from pinfold.core.ids import NO_COPY, CopyId, Reason
from pinfold.core.node import Node, registration
from pinfold.core.node.state import CopyJob, Guard, OpKind, PartialInventory, TierRoom
from pinfold.core.reports import (
    Condition,
    CopyFailed,
    Freed,
    Heartbeat,
    Inventory,
    InventoryEntry,
    Register,
    Sealed,
    TierChanged,
    TierFill,
)
from pinfold.core.requests import CopiesListed, ListCopies, NodeStat, NodeStatus
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    HBM,
    MANIFEST,
    NOW,
    RELEASING,
    SPEC,
    SSD,
    TWO_SHARDS,
    VERIFIED,
    add_copy,
    add_reservation,
    assert_ignored,
    assert_refused,
    change_link,
    handle,
    make_context,
    take_outputs,
)
from tests.support.node_harness import C9, DIRECTORY, READER, STORE, make_config

EMPTY = (TierFill(DRAM, 8), TierFill(SSD, 8))
REGISTER = Register("n1", "b1", "node/n1", 12, EMPTY, (STORE,), 4, copies_max=1_000_000)
HEARTBEAT = Heartbeat("n1", 3, 2, 5, EMPTY, address="node/n1")
INVENTORY = Inventory("n1", 3, 2, 5, 1, 0, 1, (), run_slots=1, can_relay=True)
SENDING = PartialInventory(INVENTORY, (NO_COPY, NO_COPY), frozenset())
REGISTERED = orders.Registered(0, 2, "n1", "b1", 3, 1_000)
TAKEN = orders.NameTaken(0, 2, "n1", "b1", 7, "node/old", heard_ms=50, lease_ms=30, left_ms=9)
OTHER_CLUSTER = orders.OtherCluster(0, 2, "n1", "b1", "x")
SEEN = orders.HeartbeatSeen(0, 2, 3, inventory=False)
NEW = {"registered": False, "incarnation": 0, "register_tries": 4}
RETRYING = {"registered": False, "register_at": NOW + 200, "register_tries": 1}
OTHER = CopyId(1, 1, 0)


def make_linked(link, **config):
    ctx = make_context(**config)
    change_link(ctx, **link)
    return ctx


def check_link_change(ctx, event, outputs, **fields):
    expected = evolve(ctx.state.links[0], **fields)
    assert (handle(ctx, event), ctx.state.links[0]) == (outputs, expected)
    assert (ctx.no_op, ctx.state.fenced) == (False, False)


def make_entry(copy, spec=None):
    return InventoryEntry(copy, Condition.VERIFIED, MANIFEST, DRAM, 2, spec)


def flush(ctx):
    registration.flush_reports(ctx)
    return [send.message for send in ctx._sends]


@pytest.mark.parametrize(
    ("link", "event"),
    [
        ({}, REGISTERED),
        ({}, evolve(REGISTERED, term=1, incarnation=4)),
        ({}, evolve(REGISTERED, term=3, incarnation=2)),
        *[
            (NEW, evolve(event, **change))
            for event in (REGISTERED, TAKEN, OTHER_CLUSTER)
            for change in ({"shard": 1}, {"node": "n2"}, {"boot": "b2"})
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
            for change in ({"shard": 1}, {"incarnation": 2}, {"incarnation": 4}, {"term": 1})
        ],
        ({"registered": False}, orders.RegisterAgain(0, 2, 3)),
        ({}, orders.FencedOff(0, 2, 2, "b2")),
        ({"sending": SENDING}, evolve(SEEN, inventory=True)),
        *[
            ({}, orders.Order(*stamp, orders.Free(C1)))
            for stamp in [(1, 2, 3, 6), (0, 1, 3, 6), (0, 2, 4, 6), (0, 2, 3, 5)]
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
    assert ctx.inventories_due == {0: None}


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


def test_cluster_id_is_adopted_unless_a_shard_has_another():
    ctx = make_linked(NEW, directories=TWO_SHARDS, host="h")
    change_link(ctx, 1, cluster="x")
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
    link = ctx.state.links[0]
    assert (link.register_at, link.register_tries) == (NOW + delay, tries + 1)


@pytest.mark.parametrize(
    ("copies", "age_ms", "is_due"),
    [
        (999, -1, True),
        (1_000, 199, False),
        (1_000, 200, True),
        (2_000, 399, False),
        (2_999, 400, True),
    ],
)
def test_inventory_is_not_repeated_while_the_last_is_in_flight(copies, age_ms, is_due):
    ctx = make_linked({"inventory_at": NOW - age_ms + 60_000})
    ctx.state.copies = dict.fromkeys(range(copies))
    handle(ctx, evolve(SEEN, inventory=True))
    assert (ctx.inventories_due, ctx.no_op) == ({0: None} if is_due else {}, not is_due)


@pytest.mark.parametrize(
    ("event", "number"),
    [(evolve(SEEN, term=3), 0), (orders.Order(0, 3, 3, 1, orders.Scan("other")), 1)],
)
def test_new_term_restarts_order_numbers_and_the_inventory(event, number):
    ctx = make_linked({"sending": SENDING})
    check_link_change(ctx, event, [], term=3, number=number)
    assert ctx.inventories_due == {0: None}


def test_acknowledgement_removes_only_the_identical_fact():
    ctx = make_context()
    ctx.state.unacked_facts = {C1: Freed(C1), C2: Freed(C2)}
    check_link_change(ctx, evolve(SEEN, heard=(Freed(C3), Sealed(C1, MANIFEST), Freed(C2))), [])
    assert (ctx.state.unacked_facts, ctx.inventories_due) == ({C1: Freed(C1)}, {})


def test_only_the_latest_lasting_facts_await_acknowledgement():
    ctx = make_context(unheard_max=2)
    for fact in (Sealed(C1, MANIFEST), Freed(C2), Freed(C1), Freed(C3), TierChanged(C4, SSD)):
        ctx.queue_report_to_directory(fact, 0)
    assert len(take_outputs(ctx)) == 5
    assert list(ctx.state.unacked_facts.values()) == [Freed(C1), Freed(C3)]


@pytest.mark.parametrize("incarnation", [0, 1])
def test_facts_before_the_first_registration_are_discarded(incarnation):
    ctx = make_linked({"incarnation": incarnation})
    ctx.queue_report_to_directory(Freed(C1), 0)
    assert (take_outputs(ctx), ctx.has_facts) == ([Freed(C1)] * incarnation, bool(incarnation))


@pytest.mark.parametrize("sending", [None, SENDING])
@pytest.mark.parametrize("is_due", [False, True])
def test_link_timers_of_every_shard_fire_at_their_time(is_due, sending):
    at = NOW if is_due else NOW + 1
    ctx = make_linked(
        {**NEW, "register_at": at, "heartbeat_at": 0, "inventory_at": 0}, directories=TWO_SHARDS
    )
    change_link(ctx, 1, heartbeat_at=at, inventory_at=at, sending=sending)
    ctx.state.shortfall[SSD] = 1
    registration.run_directory_link_timers(ctx)
    sent = [(send.target, type(send.message)) for send in take_outputs(ctx)]
    assert sent == list(zip(TWO_SHARDS, (Register, Heartbeat), strict=True)) * is_due
    assert ctx.inventories_due == ({1: sending} if is_due else {})
    assert ctx.state.shortfall == ({} if is_due and not sending else {SSD: 1})


def test_heartbeat_takes_only_its_own_shards_facts_reads_and_peers():
    ctx = make_context(directories=TWO_SHARDS, heartbeat_ms=70, guard_stuck_ms=10, stuck_max=1)
    state = ctx.state
    state.unacked_facts = {OTHER: Freed(OTHER), C1: Freed(C1)}
    state.reads = {C1: 4, OTHER: 5, C2: 6}
    state.shared_reads = {C2: 2}
    for number, copy in enumerate((C1, OTHER, C2)):
        state.guards[number] = Guard(
            number, copy, DRAM, f"peer:n2/{number}", READER, "g", False, False, NOW - 9 - number
        )
    stuck = ("guard 1 on c1.1.0 by peer:n2/1 for 10 ms",)
    ctx.heartbeat_due = True
    assert flush(ctx) == [
        evolve(
            HEARTBEAT,
            stuck=stuck,
            peers=(("n2", 0), ("n2", 2)),
            facts=(Freed(C1),),
            reads=((C1, 4), (C2, 6)),
            shared=(0, 2),
            chunks_read=10,
        ),
        evolve(
            HEARTBEAT,
            stuck=stuck,
            peers=(("n2", 1),),
            facts=(Freed(OTHER),),
            reads=((OTHER, 5),),
            chunks_read=5,
        ),
    ]
    assert (state.reads, state.shared_reads, state.links[0].heartbeat_at) == ({}, {}, NOW + 70)


def test_unregistered_link_gets_no_heartbeat_or_inventory():
    ctx = make_linked({"registered": False}, directories=TWO_SHARDS)
    ctx.heartbeat_due = True
    ctx.inventories_due = {0: None}
    assert flush(ctx) == [HEARTBEAT]
    ready = Node(ctx.config, "b1", ctx.state).end(NOW)
    assert (ready.send, ready.alarm) == ((Send(TWO_SHARDS[1], evolve(HEARTBEAT, last=True)),), None)


def test_heartbeat_precedes_facts_and_facts_precede_the_inventory():
    ctx = make_context(inventory_ms=70)
    add_copy(ctx, C1, {}, condition=Condition.RESERVED, manifest=b"", failed=Reason.NO_SPACE)
    ctx.heartbeat_due = True
    ctx.inventories_due = {0: None}
    heartbeat, report, inventory = flush(ctx)
    assert (heartbeat, report.facts) == (HEARTBEAT, (CopyFailed(C1, Reason.NO_SPACE),))
    assert inventory == evolve(
        INVENTORY, entries=(InventoryEntry(C1, Condition.RESERVED, b"", HBM, 0),)
    )
    link = ctx.state.links[0]
    assert (link.snapshot, link.inventory_at, link.sending) == (1, NOW + 70, None)


def test_inventory_pauses_after_two_parts():
    ctx = make_linked({"snapshot": 6}, dram=32, inventory_part=2)
    for copy in (C1, C2, C3, C4, C5):
        add_copy(ctx, copy)
    handle(ctx, orders.Identify((C2,)))
    first = evolve(INVENTORY, number=6, snapshot=7, parts=3, run_slots=2)
    assert flush(ctx) == [
        evolve(first, entries=(make_entry(C1), make_entry(C2, SPEC))),
        evolve(first, part=1, entries=(make_entry(C3), make_entry(C4))),
    ]
    link = ctx.state.links[0]
    assert link.inventory_at == NOW + 8
    assert link.sending == PartialInventory(evolve(first, part=2), (C4, C5), frozenset({C2}))


@pytest.mark.parametrize(("extra_chars", "second_spec"), [(0, None), (1, SPEC)])
def test_identify_page_describes_verified_copies_up_to_the_size_limit(
    monkeypatch, extra_chars, second_spec
):
    monkeypatch.setattr(registration, "SPEC_CHARS_MAX", len(repr(SPEC)) + extra_chars)
    ctx = make_linked({"sending": SENDING}, inventory_ms=70)
    add_reservation(ctx, C1, SSD)
    for copy in (C2, C3, C4):
        add_copy(ctx, copy)
    entries = (
        InventoryEntry(C1, Condition.RESERVED, b"", SSD, 2),
        make_entry(C2, SPEC),
        make_entry(C3, second_spec),
    )
    page = Send(
        DIRECTORY,
        evolve(
            INVENTORY,
            number=6,
            snapshot=0,
            entries=entries,
            page=True,
            run_slots=0,
            can_relay=False,
        ),
    )
    order = orders.Identify((C1, C5, C2, C3), page=True)
    check_link_change(ctx, order, [page], number=6, inventory_at=NOW + 70, sending=None)
    assert ctx.inventories_due == {}


def test_inventory_entry_has_the_readable_tier_and_all_slots():
    ctx = make_context(directories=TWO_SHARDS)
    add_copy(ctx, C1, {SSD: RELEASING, DRAM: VERIFIED})
    add_copy(ctx, OTHER)
    node = Node(ctx.config, "b1", ctx.state)
    assert (node.inventory(), node.inventory(1)) == (
        [evolve(make_entry(C1), slots=4)],
        [make_entry(OTHER)],
    )


@pytest.mark.parametrize(
    ("after", "limit", "page", "more"),
    [
        (NO_COPY, 1, [C1], True),
        (NO_COPY, 9, [C1, C2], True),
        (C1, 2, [C2, C3], False),
        (CopyId(1, 0, 0), 1, [OTHER], False),
    ],
)
def test_copy_listing_is_paged_per_shard(after, limit, page, more):
    ctx = make_context(inventory_part=2)
    for copy in (C1, C2, C3, OTHER):
        add_copy(ctx, copy)
    listed = CopiesListed("n1", "t", tuple(map(make_entry, page)), more)
    assert handle(ctx, ListCopies(READER, "t", after, limit)) == [Reply(READER, listed)]
    assert_refused(ctx, ListCopies(READER, "t", after, 0), "BadRequest", "limit_positive")


def test_status_describes_the_link_guards_and_jobs():
    ctx = make_context()
    add_copy(ctx, C1, {})
    ctx.state.guards[7] = Guard(7, C1, DRAM, "process:1", READER, "g", False, False, NOW)
    ctx.begin_storage_op(OpKind.LOAD, C1, SSD)
    ctx.state.jobs = {C2: CopyJob(C2, MANIFEST, 0, C9, token="t"), C3: CopyJob(C3, MANIFEST, 0, C1)}
    guards = ("guard 7 on c0.1.0 in DRAM by process:1", "LOAD 1 on c0.1.0 in SSD")
    jobs = ("fetch c0.2.0 from c0.9.0", "clone c0.3.0 from c0.1.0")
    status = NodeStatus("n1", "t", "b1", 3, 2, 5, EMPTY, 1, guards, jobs)
    assert handle(ctx, NodeStat(READER, "t")) == [Reply(READER, status)]


@pytest.mark.parametrize(("surplus", "overhead"), [({}, 6), ({C3: SSD}, 6 + 4)])
def test_advertised_usage_scales_shortfall_and_adds_overhead(surplus, overhead):
    """The capacity is 12 of 16 slots, so 8 missing slots count as 6, and 3 round up to 3."""
    ctx = make_context(tiers=(TierRoom(DRAM, 8), TierRoom(SSD, 8, False, header_slots=3)))
    add_copy(ctx, C1, SSD)
    add_copy(ctx, C2, SSD)
    ctx.state.surplus.update(surplus)
    ctx.state.shortfall = {SSD: 3}
    ctx.state.lost_tiers = (DRAM,)
    assert ctx.get_advertised_tier_usage() == (
        TierFill(DRAM, 8, short=6),
        TierFill(SSD, 8, 4, 0, 3, overhead),
    )


@pytest.mark.parametrize(("slots", "overfull"), [((0, 1), SSD), ((1, 9), SSD), ((1, 0), DRAM)])
def test_largest_tier_with_surplus_files_has_no_overhead(slots, overfull):
    ctx = make_context(dram=slots[0], ssd=slots[1])
    ctx.state.surplus[C1] = overfull
    ctx.state.shortfall[overfull] = 1
    assert [(fill.short, fill.overhead) for fill in ctx.get_advertised_tier_usage()] == [
        (int(tier is overfull), 0) for tier in (DRAM, SSD)
    ]


def test_new_node_has_no_stamp_and_registers_on_its_first_tick():
    node = Node(make_config(), "b1")
    (reply,) = node.step(NodeStat(READER, "t"), 0).reply
    assert reply.message == NodeStatus("n1", "t", "b1", 0, 0, 0, EMPTY, 0, (), ())
    ready = node.step(events.Tick(), 0)
    assert (ready.send, ready.alarm) == ((Send(DIRECTORY, REGISTER),), 200)
