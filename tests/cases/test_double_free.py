"""Holds and slots that are released twice."""

from itertools import permutations

from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.answers import BatchAnswer, Refused, Released
from pinfold.core.client.calls import GetGroup
from pinfold.core.effects import LoadBlocks, ReleaseInstance
from pinfold.core.events import InstanceReleased
from pinfold.core.ids import HoldId, MovePolicy, Role, Tier
from pinfold.core.node.allocator import allocate_slots
from pinfold.core.requests import Blocks, Read
from tests.cases.helpers import confirm_all_pending_frees, count_free_orders, count_freed_reports
from tests.support.client_harness import (
    ClientHarness,
    make_blocks,
    make_hold_id,
    make_pinned_response,
    make_put_op,
)
from tests.support.directory_harness import MANIFEST, N2, DirectoryHarness, group_id_of
from tests.support.node_harness import NodeHarness, make_copy_id, make_read, slot_numbers

C1, C2 = make_copy_id(1), make_copy_id(2)


def test_c05_second_release_leaves_other_pins_intact() -> None:
    """LMCache #5090 (also #3381).

    Reading a chunk dropped its pin, and closing the lookup dropped the pin again. The count of -1
    was clamped to zero with a warning. With a second holder, the extra release removed that
    holder's pin.

    In pinfold, each release names its hold. A second release is refused with `AlreadyDone`, and no
    count is ever clamped.

    Source: LMCache/LMCache issue #5090 (also #3381). Checks: HOLD-1; Holds.
    """
    world = DirectoryHarness()
    copy = world.put("G")
    other = world.open_session()
    first_pin, second_pin = world.pin("G"), world.pin("G", other)
    assert world.state.pinned == {copy: 2}
    assert isinstance(world.execute(commands.Unpin(first_pin)), Released)
    world.expect_refusal(commands.Unpin(first_pin), "AlreadyDone")
    assert world.state.pinned == {copy: 1}
    assert (
        str(second_pin) in world.expect_refusal(commands.Evict(group_id_of("G")), "Pinned").holder
    )
    assert isinstance(world.execute(commands.Unpin(second_pin), other), Released)
    world.expect_refusal(commands.Unpin(second_pin), "AlreadyDone", other)
    world.expect_refusal(commands.Unpin(HoldId(other, 1_000, 0)), "UnknownHold", other)
    assert world.state.pinned == {}
    ref = world.ref("G")
    assert isinstance(world.execute(commands.Unref(ref)), Released)
    world.expect_refusal(commands.Unref(ref), "AlreadyDone")
    assert world.state.referred == {}

    # A get releases its pin exactly once, even if it is cancelled just as its read completes.
    script = ClientHarness()
    put = make_put_op("g")
    script.call(1, GetGroup(put.spec.group, MovePolicy.WAIT))
    script.open_session()
    pin = script.take_command(commands.Pin)
    script.answer_command(pin, make_pinned_response(pin, put))
    script.step(make_blocks(script.take_message(Read), put))
    script.cancel(1)
    unpin = script.take_command(commands.Unpin)
    assert unpin.body == commands.Unpin(make_hold_id(pin))
    script.refuse_command(unpin, "AlreadyDone")
    script.advance(5_000)
    assert script.has_no_sent_message(commands.Unpin)


def test_c12_duplicate_release_in_a_batch_takes_effect_once() -> None:
    """vLLM #42571.

    With a sliding window, one physical block could appear twice in a request's list. Releasing the
    list lowered the block's count twice and put it on the free list twice, so two later owners
    shared it.

    In pinfold, such a list is a batch of releases by hold ID, and the duplicate is refused with
    `AlreadyDone`. A node releases a copy's slots once, even if `Free` is repeated during or after
    the release.

    Source: vllm-project/vllm issue #42571. Checks: HOLD-1, CAP-1, USE-1; Holds; Guards.
    """
    world = DirectoryHarness()
    world.put("G")
    world.put("H")
    pin_g, pin_h = world.pin("G"), world.pin("H")
    response = world.execute(
        commands.Batch((commands.Unpin(pin_g), commands.Unpin(pin_h), commands.Unpin(pin_g)))
    )
    assert isinstance(response, BatchAnswer)
    first, second, third = response.items
    assert isinstance(first, Released)
    assert isinstance(second, Released)
    assert isinstance(third, Refused)
    assert third.refusal.reason == "AlreadyDone"
    both = [world.pin("G"), world.pin("G")]
    assert sum(world.state.pinned.values()) == 2
    response = world.execute(commands.Batch(tuple(commands.Unpin(hold) for hold in both)))
    assert all(isinstance(item, Released) for item in response.items)
    assert world.state.pinned == {}

    node = NodeHarness()
    node.register()
    node.put(C1, "g")
    node.put(C2, "h")
    free_before = node.node.state.slots[Tier.DRAM].free_slots
    node.step(make_read(C1))
    for _ in range(2):
        node.send_order(orders.Free(C1))
    node.complete_io(node.oldest_operation(LoadBlocks))
    node.send_order(orders.Free(C1))  # repeated while the copy is being freed
    release = node.oldest_operation(ReleaseInstance)
    node.complete_all_io()
    node.expect_no_change(InstanceReleased(release.job, C1))
    node.send_order(orders.Free(C1))  # already freed: reports `Freed` again, frees no slots
    node.complete_all_io()
    assert node.node.state.slots[Tier.DRAM].free_slots == free_before + 2
    assert count_freed_reports(node, C1) == 2
    assert len(node.sent_responses(Blocks)) == 1
    allocation = allocate_slots(node.node.state.slots[Tier.DRAM], free_before + 2)
    assert allocation is not None
    kept = node.node.state.copies[C2].places[0].slots
    assert len({*slot_numbers(allocation[1]), *slot_numbers(kept)}) == free_before + 4


def test_c13_abort_during_move_frees_each_copy_once() -> None:
    """vLLM #33377.

    An aborted request whose transfer was still finishing went through the finish path twice, and
    its blocks were freed twice. The check relied on the request's record being gone, but the record
    was kept on purpose.

    The test runs all 24 orders of an abort, a late second abort, a completion and a duplicate
    completion. Each of the two copies gets exactly one `Free` order and is freed once, and no usage
    remains.

    Source: vllm-project/vllm PR #33377. Checks: COPY-3, ONCE-1; Migration; Fencing.
    """
    for order in permutations(("abort", "late", "done", "done again")):
        world = DirectoryHarness(grace_ms=0)
        copy = world.put("G")
        world.execute(commands.Ref(group_id_of("G"), "R"))
        move = world.start_move("G")
        for action in order:
            if action in ("abort", "late"):
                world.execute(
                    commands.Batch(
                        (commands.ReleaseRequest("R"), commands.Evict(group_id_of("G"), wait=True))
                    )
                )
            else:
                world.send_node_report(N2, reports.CopyDone(move, MANIFEST))
            world.tick(1)
        world.tick(1)
        for each_copy in (copy, move):
            assert world.role_of(each_copy) is Role.FREEING, (order, each_copy)
            assert count_free_orders(world, each_copy) == 1, (order, each_copy)
        assert confirm_all_pending_frees(world) == 2
        world.tick(1)
        assert world.state.used == {}, order
        assert world.state.groups == {}, order
        assert count_free_orders(world, copy) == count_free_orders(world, move) == 1
