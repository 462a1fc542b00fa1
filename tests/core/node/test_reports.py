"""What a node reports: heartbeats, facts, inventories and its status."""

import pytest
from attrs import evolve

from pinfold.core import orders, requests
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
    VERIFIED,
    add_copy,
    add_reservation,
    assert_refused,
    handle,
    make_context,
    starts_inventory,
    take_outputs,
)
from tests.support.node_harness import (
    C9,
    DIRECTORY,
    READER,
    NodeHarness,
    make_config,
    make_read,
    make_spec,
    manifest_of,
)
from tests.support.node_links import EMPTY, INVENTORY, SEEN, SENDING, check_link_change, make_linked

HEARTBEAT = Heartbeat("n1", 3, 2, 5, EMPTY, address="node/n1")
OTHER = CopyId(1, 1, 0)


def test_heartbeats_and_inventories_are_periodic() -> None:
    world = NodeHarness()
    world.register()
    world.put(C1, "a")
    world.sent.clear()
    for _ in range(60):
        world.tick(1_000)
    heartbeats = world.sent_messages(Heartbeat)
    assert len(heartbeats) == 60
    assert (heartbeats[-1].number, heartbeats[-1].tiers[0].used) == (1, 2)
    assert [entry.copy for entry in world.sent_messages(Inventory)[-1].entries] == [C1]
    assert len(world.sent_messages(Inventory)) == 1


def test_inventory_is_paged_and_repeats_copy_failure_reports() -> None:
    world = NodeHarness(make_config(inventory_part=2))
    world.register()
    world.put(C1, "a")
    world.reserve(C2, "b")
    world.reserve(C3, "c", 5)
    world.step(make_read(C1))
    world.send_order(orders.Free(C1))
    world.sent.clear()
    world.step(orders.HeartbeatSeen(0, 1, 1, inventory=True))
    first, second = world.sent_messages(Inventory)
    assert [
        (entry.copy, entry.condition, entry.slots) for entry in first.entries + second.entries
    ] == [(C1, Condition.FREEING, 2), (C2, Condition.RESERVED, 2), (C3, Condition.RESERVED, 0)]
    assert (first.snapshot, first.part, first.parts) == (second.snapshot, 0, 2)
    assert first.number == 4
    assert world.items_reported_to_directory() == [CopyFailed(C3, Reason.NO_SPACE)]
    world.expect_no_change(orders.HeartbeatSeen(0, 1, 1, inventory=False))
    world.expect_no_change(orders.HeartbeatSeen(0, 1, 9, inventory=True))
    world.expect_no_change(orders.HeartbeatSeen(0, 0, 1, inventory=True))


def test_node_describes_requested_copies_up_to_message_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = NodeHarness()
    world.register()
    for copy, name in (C1, "a"), (C2, "b"), (C3, "c"):
        world.put(copy, name)
    world.send_order(orders.Identify((C1, C3)))
    inventory = world.sent_messages(Inventory)[-1]
    assert [entry.spec for entry in inventory.entries] == [make_spec("a"), None, make_spec("c")]
    assert inventory.number == world.order_number, (
        "the inventory must be taken after the Identify order"
    )
    monkeypatch.setattr(registration, "SPEC_CHARS_MAX", 1)
    world.send_order(orders.Identify((C1, C3)))
    assert [entry.spec for entry in world.sent_messages(Inventory)[-1].entries] == [
        make_spec("a"),
        None,
        None,
    ]


def test_heartbeats_repeat_node_report_until_acknowledged() -> None:
    world = NodeHarness(make_config(unheard_max=2))
    world.register()
    world.put(C1, "a")
    sealed = Sealed(C1, manifest_of("a"))
    for _ in range(2):
        world.tick(1_000)
        assert world.sent_messages(Heartbeat)[-1].facts == (sealed,)
    world.expect_no_change(orders.HeartbeatSeen(0, 1, 1, False))
    world.expect_no_change(orders.HeartbeatSeen(0, 0, 1, False, (sealed,)))
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    # A late acknowledgment of the `Sealed` fact does not cover the newer `Freed` fact.
    world.step(orders.HeartbeatSeen(0, 1, 1, False, (sealed,)))
    world.tick(1_000)
    assert world.sent_messages(Heartbeat)[-1].facts == (Freed(C1),)
    world.step(orders.HeartbeatSeen(0, 1, 1, False, (Freed(C1),)))
    world.tick(1_000)
    assert world.sent_messages(Heartbeat)[-1].facts == ()
    for copy in (C1, C2, C3):
        world.send_order(orders.Free(copy))
    world.tick(1_000)
    assert world.sent_messages(Heartbeat)[-1].facts == (Freed(C2), Freed(C3)), (
        "the oldest fact must be left to the next inventory"
    )


def test_node_lists_its_copies_in_pages() -> None:
    world = NodeHarness(make_config(inventory_part=2))
    world.register()
    for copy in (C3, C1, C2):
        world.reserve(copy, str(copy))
    world.step(requests.ListCopies(READER, "page", NO_COPY))
    world.step(requests.ListCopies(READER, "page", C2, 1))
    first, second = world.sent_responses(requests.CopiesListed)
    assert ([entry.copy for entry in first.entries], first.more) == ([C1, C2], True)
    assert ([entry.copy for entry in second.entries], second.more) == ([C3], False)
    world.expect_refusal(requests.ListCopies(READER, "page", NO_COPY, 0), "BadRequest")


def make_entry(copy, spec=None):
    return InventoryEntry(copy, Condition.VERIFIED, MANIFEST, DRAM, 2, spec)


def flush(ctx):
    registration.flush_reports(ctx)
    return [send.message for send in ctx._sends]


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
    assert (starts_inventory(ctx), ctx.no_op) == (is_due, not is_due)


def test_acknowledgement_removes_only_the_identical_fact():
    ctx = make_context()
    ctx.state.unacked_facts = {C1: Freed(C1), C2: Freed(C2)}
    check_link_change(ctx, evolve(SEEN, heard=(Freed(C3), Sealed(C1, MANIFEST), Freed(C2))), [])
    assert (ctx.state.unacked_facts, ctx.is_inventory_due) == ({C1: Freed(C1)}, False)


def test_only_the_latest_lasting_facts_await_acknowledgement():
    ctx = make_context(unheard_max=2)
    for fact in (Sealed(C1, MANIFEST), Freed(C2), Freed(C1), Freed(C3), TierChanged(C4, SSD)):
        ctx.queue_report_to_directory(fact)
    assert len(take_outputs(ctx)) == 5
    assert list(ctx.state.unacked_facts.values()) == [Freed(C1), Freed(C3)]


@pytest.mark.parametrize("incarnation", [0, 1])
def test_facts_before_the_first_registration_are_discarded(incarnation):
    ctx = make_linked({"incarnation": incarnation})
    ctx.queue_report_to_directory(Freed(C1))
    assert (take_outputs(ctx), ctx.has_facts) == ([Freed(C1)] * incarnation, bool(incarnation))


def test_heartbeat_takes_the_facts_reads_and_peers():
    ctx = make_context(heartbeat_ms=70, guard_stuck_ms=10, stuck_max=1)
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
            peers=(("n2", 0), ("n2", 1), ("n2", 2)),
            facts=(Freed(OTHER), Freed(C1)),
            reads=((C1, 4), (OTHER, 5), (C2, 6)),
            shared=(0, 0, 2),
            chunks_read=15,
        )
    ]
    assert (state.reads, state.shared_reads, state.link.heartbeat_at) == ({}, {}, NOW + 70)


def test_unregistered_link_gets_no_heartbeat_or_inventory():
    ctx = make_linked({"registered": False})
    ctx.heartbeat_due = True
    ctx.request_inventory()
    assert flush(ctx) == []
    assert Node(ctx.config, "b1", ctx.state.copy()).end(NOW).send == ()
    ready = Node(ctx.config, "b1", make_context().state).end(NOW)
    assert (ready.send, ready.alarm) == ((Send(DIRECTORY, evolve(HEARTBEAT, last=True)),), None)


def test_heartbeat_precedes_facts_and_facts_precede_the_inventory():
    ctx = make_context(inventory_ms=70)
    add_copy(ctx, C1, {}, condition=Condition.RESERVED, manifest=b"", failed=Reason.NO_SPACE)
    ctx.heartbeat_due = True
    ctx.request_inventory()
    heartbeat, report, inventory = flush(ctx)
    assert (heartbeat, report.facts) == (HEARTBEAT, (CopyFailed(C1, Reason.NO_SPACE),))
    assert inventory == evolve(
        INVENTORY, entries=(InventoryEntry(C1, Condition.RESERVED, b"", HBM, 0),)
    )
    link = ctx.state.link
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
    link = ctx.state.link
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
        ),
    )
    order = orders.Identify((C1, C5, C2, C3), page=True)
    check_link_change(ctx, order, [page], number=6, inventory_at=NOW + 70, sending=None)
    assert not ctx.is_inventory_due


def test_inventory_entry_has_the_readable_tier_and_all_slots():
    ctx = make_context()
    add_copy(ctx, C1, {SSD: RELEASING, DRAM: VERIFIED})
    add_copy(ctx, OTHER)
    node = Node(ctx.config, "b1", ctx.state)
    assert node.inventory() == [evolve(make_entry(C1), slots=4), make_entry(OTHER)]


@pytest.mark.parametrize(
    ("after", "limit", "page", "more"),
    [
        (NO_COPY, 1, [C1], True),
        (NO_COPY, 9, [C1, C2], True),
        (C1, 2, [C2, C3], True),
        (C3, 1, [OTHER], False),
    ],
)
def test_copy_listing_is_paged(after, limit, page, more):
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


def test_fenced_node_sends_no_final_heartbeat():
    ctx = make_context()
    ctx.state.fenced = True
    assert Node(ctx.config, "b1", ctx.state).end(NOW).send == ()
