"""Verification of a node's files, after a restart and periodically."""

import pytest
from attrs import evolve

from pinfold.backends.tier import Found
from pinfold.core import events, orders, requests
from pinfold.core.effects import Instance, LoadBlocks, ReleaseInstance
from pinfold.core.ids import NO_COPY, CopyId, Reason, Tier, manifest_hash
from pinfold.core.node import io
from pinfold.core.node.state import OpKind, TierRoom
from pinfold.core.reports import Condition, CopyLost, Freed, Inventory
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    NOW,
    SPEC,
    SSD,
    add_copy,
    make_context,
    take_outputs,
)
from tests.support.node_harness import (
    READER,
    NodeHarness,
    make_config,
    make_read,
    make_spec,
    manifest_of,
)
from tests.support.node_io import make_readable


@pytest.mark.parametrize(
    ("scrub_ms", "due", "next_due", "starts"),
    [
        (50, 0, NOW + 50, False),
        (50, NOW, NOW + 50, True),
        (50, NOW + 1, NOW + 1, False),
        (0, 5, 5, False),
    ],
)
def test_scrub_pass_starts_one_interval_after_the_first_tick(scrub_ms, due, next_due, starts):
    ctx = make_readable({"scrub_ms": scrub_ms, "read_back_ms": 7}, stages=SSD)
    ctx.state.scrub_at = due
    io.scrub_next_copy(ctx)
    assert take_outputs(ctx) == [LoadBlocks(1, Instance(C1, SSD), SPEC, (0, 1))] * starts
    assert (ctx.state.scrub_at, ctx.state.scrub_read_at) == (next_due, NOW + 7 if starts else 0)


@pytest.mark.parametrize(
    ("queued", "last", "queue", "remaining"),
    [
        ([C5], C4, [C5, C3], (C3, C4)),
        ([C5], C2, [C5], None),
        ([C5, C1], C4, [C5, C1], (C1, C4)),
    ],
)
def test_running_scrub_pass_queues_its_next_batch_of_files(
    monkeypatch, queued, last, queue, remaining
):
    monkeypatch.setattr(io, "SCRUB_BATCH", 2)
    ctx = make_context()
    for copy, tier in [(C1, SSD), (C2, DRAM), (C3, SSD), (C4, SSD)]:
        add_copy(ctx, copy, tier)
    state = ctx.state
    state.scrub_queue = dict.fromkeys(queued, True)
    state.scrub_pass = (C1, last)
    state.scrub_at = NOW
    state.scrub_read_at = NOW + 1
    io.scrub_next_copy(ctx)
    assert (state.scrub_queue, state.scrub_pass) == (dict.fromkeys(queue, True), remaining)
    assert take_outputs(ctx) == []


def test_run_is_scrubbed_in_parts(monkeypatch):
    ctx = make_context()
    copy = add_copy(ctx, C1, SSD, blocks=5)
    ctx.set_copy_record(evolve(copy, spec=evolve(copy.spec, members=(copy.spec.group,) * 5)))
    add_copy(ctx, C2, SSD, blocks=3)
    monkeypatch.setattr(io, "SCRUB_BYTES", 2 * max(copy.spec.sizes))
    ctx.state.scrub_queue = {C1: True, C2: True}
    for _ in range(5):
        ctx.state.scrub_read_at = 0
        ctx.state.ops.clear()
        io.scrub_next_copy(ctx)
    assert [load.blocks for load in take_outputs(ctx)] == [(0, 1), (2, 3), (4,), (0, 1, 2)]


def test_scrub_pass_without_files_still_pauses_between_batches(monkeypatch):
    monkeypatch.setattr(io, "SCRUB_BATCH", 1)
    ctx = make_readable({"read_back_ms": 7})
    ctx.state.scrub_pass = (NO_COPY, C4)
    io.scrub_next_copy(ctx)
    assert (ctx.state.scrub_pass, ctx.state.scrub_read_at) == ((C1, C4), NOW + 7)


@pytest.mark.parametrize(
    ("batch", "kind", "client", "left"),
    [
        (4, OpKind.LOAD, READER, [C5]),
        (4, OpKind.STORE, "", [C5]),
        (3, OpKind.STORE, "", [C4, C5]),
        (4, OpKind.LOAD, "", [C1, C2, C3, C4, C5]),
    ],
)
def test_scrub_reads_one_copy_that_still_needs_it(monkeypatch, batch, kind, client, left):
    monkeypatch.setattr(io, "SCRUB_BATCH", batch)
    ctx = make_context()
    add_copy(ctx, C2, SSD, condition=Condition.FREEING)
    add_copy(ctx, C3, SSD)
    add_copy(ctx, C4, SSD, checksums=())
    add_copy(ctx, C5, SSD)
    ctx.begin_storage_op(kind, C5, SSD, client=client)
    ctx.state.scrub_queue = {C1: True, C2: True, C3: False, C4: False, C5: True}
    ctx.state.scrub_read_at = NOW
    io.scrub_next_copy(ctx)
    assert list(ctx.state.scrub_queue) == left
    assert take_outputs(ctx) == [LoadBlocks(2, Instance(C4, SSD), SPEC, (0, 1))] * (C4 not in left)


@pytest.mark.parametrize("queued", [1_023, 1_024])
def test_scrub_pass_waits_while_a_whole_batch_is_queued(queued):
    ctx = make_readable(stages=SSD)
    ctx.state.scrub_queue = dict.fromkeys(range(queued))
    ctx.state.scrub_read_at = NOW + 1
    ctx.state.scrub_pass = (NO_COPY, C1)
    io.scrub_next_copy(ctx)
    assert len(ctx.state.scrub_queue) == 1_024


def test_restarted_node_keeps_recovered_copies() -> None:
    old = NodeHarness()
    old.register()
    old.put(C1, "a", tier=Tier.SSD)
    old.put(C2, "b")
    world = NodeHarness(boot="b2")
    world.bytes = {key: data for key, data in old.bytes.items() if key[0] is Tier.SSD}
    found = events.InstanceFound(C1, make_spec("a"), manifest_of("a"), Tier.SSD)
    world.step(found)
    world.expect_no_change(found)
    world.incarnation = 2
    world.register()
    assert [entry.copy for entry in world.sent_messages(Inventory)[-1].entries] == [C1]
    assert world.read(C1).data == old.read(C1).data
    world.expect_refusal(make_read(C2), "StaleCopy")
    world.expect_no_change(events.InstanceFound(C3, make_spec("c"), manifest_of("c"), Tier.SSD))


def test_first_read_detects_corrupt_recovered_copy() -> None:
    world = NodeHarness()
    world.step(events.InstanceFound(C1, make_spec("a"), manifest_of("a"), Tier.SSD))
    world.register()
    world.step_and_complete_io(make_read(C1, 0))
    assert world.replies[-1][1].refusal.reason == "Corrupt"
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)


def make_header_scan_event(copy: CopyId, name: str) -> events.InstanceFound:
    """Return the event of a recovery scan that has read only the file's header."""
    return events.InstanceFound(copy, make_spec(name), manifest_of(name), Tier.SSD, compared=False)


def make_restarted_node() -> NodeHarness:
    """Return a restarted node whose disk has C1, C2 and C3, none of them scanned yet."""
    old = NodeHarness()
    old.register()
    for copy, name in ((C1, "a"), (C2, "b"), (C3, "c")):
        old.put(copy, name, tier=Tier.SSD)
    world = NodeHarness(make_config(promote=False), boot="b2")
    world.bytes = {key: data for key, data in old.bytes.items() if key[0] is Tier.SSD}
    world.incarnation = 2
    return world


def test_recovered_copies_are_scrubbed_one_at_a_time() -> None:
    world = make_restarted_node()
    for copy, name in ((C1, "a"), (C2, "b"), (C3, "c")):
        world.step(make_header_scan_event(copy, name))
    world.register()
    assert [load.instance.copy for load in world.pending_operations(LoadBlocks)] == [C1]
    world.tick(100)
    assert len(world.pending_operations(LoadBlocks)) == 1, "only one copy may be scrubbed at a time"
    world.complete_all_io()
    assert world.read(C2).data, "a copy must be readable before its scrub; the read verifies it"
    world.tick(100)
    assert [load.instance.copy for load in world.pending_operations(LoadBlocks)] == [C3]
    world.complete_all_io()
    world.tick(100)
    assert world.pending_operations(LoadBlocks) == []
    assert world.items_reported_to_directory() == []
    assert [reply for _, reply in world.replies if isinstance(reply, requests.Blocks)] == [
        world.replies[-1][1]
    ]


def test_large_recovered_copy_allows_partial_reads() -> None:
    """The background check of the whole copy runs concurrently with the partial read."""
    world = NodeHarness(make_config(tiers=(TierRoom(Tier.SSD, 4_096, slab=False),)))
    spec = evolve(make_spec("a"), sizes=(1 << 20, 1 << 20))
    large = Found(C1, spec, manifest_hash(spec.checksum, spec.sizes, (1, 2)), (1, 2))
    world.step(large.event(Tier.SSD, compared=False))
    world.register()
    world.step(make_read(C1, 1))
    assert [load.blocks for load in world.pending_operations(LoadBlocks)] == [(0, 1), (1,)]


def test_scrub_finds_corruption_without_a_read() -> None:
    world = NodeHarness()
    world.step(make_header_scan_event(C1, "a"))
    world.register()
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)
    assert world.replies == []


def test_periodic_scrub_verifies_all_ssd_copies() -> None:
    """Copies that were verified before are scrubbed too, because disks corrupt data over time."""
    world = NodeHarness(make_config(promote=False))
    world.register()
    world.put(C1, "a", tier=Tier.SSD)
    world.put(C2, "b")
    world.tick(world.node.config.scrub_ms // 2)
    assert world.pending_operations(LoadBlocks) == []
    world.bytes[world.storage_keys(world.node.state.copies[C1].places[0].instance, 2)[0]] = (
        b"rotten"
    )
    world.tick(world.node.config.scrub_ms)
    assert [load.instance.copy for load in world.pending_operations(LoadBlocks)] == [C1], (
        "copies in memory must not be scrubbed"
    )
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)


def test_unreadable_file_is_not_served_until_recovered() -> None:
    world = make_restarted_node()
    world.step(events.InstanceUnread(C1, Tier.SSD))
    world.expect_no_change(events.InstanceUnread(C1, Tier.SSD))
    world.register()
    world.expect_no_change(events.InstanceUnread(C2, Tier.SSD))
    entries = world.sent_messages(Inventory)[-1].entries
    assert [(entry.copy, entry.condition) for entry in entries] == [(C1, Condition.RESERVED)]
    world.expect_refusal(make_read(C1), "NotVerified")
    world.step(make_header_scan_event(C1, "a"))
    entries = world.sent_messages(Inventory)[-1].entries
    assert [(entry.copy, entry.condition, entry.slots) for entry in entries] == [
        (C1, Condition.VERIFIED, 2)
    ]
    assert world.read(C1).data


def test_unreadable_file_can_be_freed() -> None:
    world = make_restarted_node()
    world.step(events.InstanceUnread(C1, Tier.SSD))
    world.register()
    world.send_order(orders.Free(C1))
    world.expect_no_change(make_header_scan_event(C1, "a"))
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == Freed(C1)
    world.expect_no_change(make_header_scan_event(C1, "a"))


def test_duplicate_of_recovered_copy_is_released() -> None:
    world = NodeHarness(make_config(ssd=2))
    world.step(events.InstanceFound(C1, make_spec("a"), manifest_of("a"), Tier.SSD))
    world.step(events.InstanceFound(C1, make_spec("a"), manifest_of("a"), Tier.DRAM))
    assert len(world.pending_operations(ReleaseInstance)) == 1
    world.complete_all_io()
    assert list(world.node.state.copies) == [C1]
    assert len(world.node.state.copies[C1].places) == 1
