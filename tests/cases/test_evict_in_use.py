"""Eviction of data that is in use."""

from pinfold.core import commands as commands
from pinfold.core import orders, requests
from pinfold.core.answers import BatchAnswer, EvictAccepted, Exists, Refused, Released
from pinfold.core.effects import CloneInstance, LoadBlocks, ReleaseInstance
from pinfold.core.ids import Reason, Tier
from pinfold.core.node.state import TierRoom
from tests.cases.helpers import count_freed_reports
from tests.support.directory_harness import DirectoryHarness, group_id_of, make_spec
from tests.support.node_harness import (
    NodeHarness,
    block_content,
    make_config,
    make_copy_id,
    make_read,
)

F = "F"
G = "G"
H = "H"
C1, C2, C3, C4 = (make_copy_id(number) for number in range(1, 5))


def put_three_groups_and_pin_one(world: DirectoryHarness) -> None:
    """Put the groups F, G and H, and pin G."""
    for name in (F, G, H):
        world.put(name)
    world.pin(G)


def describe_outcome(response: object) -> str:
    """Return a refusal's reason, or the type name of any other response."""
    return response.refusal.reason if isinstance(response, Refused) else type(response).__name__


def test_c16_batched_eviction_skips_groups_in_use() -> None:
    """LMCache #3130.

    A single eviction respected reference counts, but the batched form returned memory straight to
    the allocator. A reader that still held a chunk saw it reused.

    In pinfold, a batch runs its items one by one through the code for single commands, with the
    same responses and the same final records. If a node is ordered to free a copy during a read,
    the data stays until the read ends.

    Source: LMCache/LMCache PR #3130. Checks: USE-1, HOLD-1; Holds; Guards.
    """
    batched = DirectoryHarness()
    single = DirectoryHarness()
    put_three_groups_and_pin_one(batched)
    put_three_groups_and_pin_one(single)
    response = batched.execute(
        commands.Batch(tuple(commands.Evict(group_id_of(name)) for name in (F, G, H)))
    )
    assert isinstance(response, BatchAnswer)
    one_by_one = [single.execute(commands.Evict(group_id_of(name))) for name in (F, G, H)]
    assert [describe_outcome(item) for item in response.items] == [
        "EvictAccepted",
        "Pinned",
        "EvictAccepted",
    ]
    assert [describe_outcome(item) for item in one_by_one] == [
        describe_outcome(item) for item in response.items
    ]
    assert batched.state.copies == single.state.copies
    assert {group.id: group.state for group in batched.state.groups.values()} == {
        group.id: group.state for group in single.state.groups.values()
    }

    node = NodeHarness(make_config(dram=4, ssd=4, group_slots=2))
    node.register()
    node.put(C1, G)
    node.put(C2, F)
    node.complete_all_io()
    node.step(make_read(C1, token="slow"))
    load = node.oldest_operation(LoadBlocks)
    for copy in (C1, C2):
        node.send_order(orders.Free(copy))
    node.expect_refusal(make_read(C1, token="late"), "Freeing")
    while node.pending_operations(CloneInstance):  # the read began a promotion and a demotion
        node.complete_io(node.oldest_operation(CloneInstance))
    while node.pending_operations(ReleaseInstance):
        node.complete_io(node.oldest_operation(ReleaseInstance))
    assert (count_freed_reports(node, C1), count_freed_reports(node, C2)) == (0, 1)
    node.put(C3, H)
    node.put(C4, "I")
    node.complete_io(load)
    assert node.sent_responses(requests.Blocks)[-1].data == (
        block_content(G, 0),
        block_content(G, 1),
    )
    node.complete_all_io()
    assert count_freed_reports(node, C1) == 1


def test_c17_queued_promotion_prevents_reuse_of_source_slots() -> None:
    """sglang #27444.

    A promotion only queued its copy, and locked the destination but not the source. Host memory
    pressure could reuse the source pages before the queued copy read them, so another request's
    data arrived.

    This test decides when the device runs a queued copy. Until then, the source's slots are not
    reused, even after a `Free` order. They are released after the completion, whether the copy
    succeeded or failed.

    Source: sgl-project/sglang PR #27444. Checks: USE-1, MOVE-2; Guards; Tiering within a node.
    """
    for result in ("done", "failed"):
        for free_ordered in (False, True):
            node = NodeHarness(
                make_config(tiers=(TierRoom(Tier.HBM, 4), TierRoom(Tier.DRAM, 8)), group_slots=2)
            )
            node.register()
            node.put(C1, G, tier=Tier.DRAM)
            node.read(C1)
            clone = node.oldest_operation(CloneInstance)
            assert (clone.source.tier, clone.target.tier) == (Tier.DRAM, Tier.HBM)
            source = set(clone.source.slots)
            if free_ordered:
                node.send_order(orders.Free(C1))
            assert not node.pending_operations(ReleaseInstance)
            for number in range(2, 5):
                node.put(make_copy_id(number), str(number), tier=Tier.DRAM)
                (place,) = node.node.state.copies[make_copy_id(number)].places
                assert place.instance.tier is not Tier.DRAM or not source & set(place.slots)
            assert not node.pending_operations(ReleaseInstance)
            if result == "done":
                node.complete_io(clone)
            else:
                node.fail_io(clone, Reason.FAILED)
            if not free_ordered:
                assert node.read(C1).data == (block_content(G, 0), block_content(G, 1))
                node.send_order(orders.Free(C1))
            node.complete_all_io()
            assert count_freed_reports(node, C1) == 1
            assert node.used_slots(Tier.DRAM) + node.used_slots(Tier.HBM) == 6


def test_c19_new_group_is_pinned_from_creation() -> None:
    """Ray #7235.

    An object could be evicted between its creation and the separate call that pinned it. The fix
    kept the creator's own hold until the pin was confirmed.

    In pinfold, the responses `Created` and `Exists` both carry a pin. Losing the response to a
    later pin is harmless: a retry with the same sequence number returns the same hold.

    Source: ray-project/ray PR #7235. Checks: HOLD-1, ONCE-1; Holds.
    """
    world = DirectoryHarness(capacity=2)
    created = world.create(G)
    world.expect_refusal(commands.Evict(group_id_of(G)), "NotSealed")
    world.report_write_verified(created.copy)
    world.expect_refusal(commands.Evict(group_id_of(G)), "Pinned")
    world.expect_refusal(commands.Create(make_spec(H, 5)), "TooLarge")
    for name in (F, H, "I"):
        # Fill the nodes with three more groups.
        world.execute(commands.Create(make_spec(name)))
    world.expect_refusal(commands.Create(make_spec("J")), "NoSpace")
    world.advance(1_000)
    assert world.role_of(created.copy) is not None

    command = world.next_command(commands.Pin(group_id_of(G)))
    first = world.send_command(command)
    # A retry with the same sequence number, as after a lost response.
    repeated = world.send_command(command)
    assert first == repeated
    world.sequences[world.session] = command.sequence
    assert world.state.pinned[created.copy] == 2
    assert isinstance(world.execute(commands.Unpin(created.hold)), Released)
    assert world.state.pinned[created.copy] == 1
    world.expect_refusal(commands.Evict(group_id_of(G)), "Pinned")

    other = world.open_session()
    exists = world.execute(commands.Create(make_spec(G)), other)
    assert isinstance(exists, Exists)
    world.execute(commands.Unpin(first.answer.hold))
    world.expect_refusal(commands.Evict(group_id_of(G)), "Pinned")
    world.execute(commands.Unpin(exists.hold), other)
    assert isinstance(world.execute(commands.Evict(group_id_of(G))), EvictAccepted)
