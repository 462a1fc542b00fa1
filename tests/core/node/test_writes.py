"""A node's order fencing, space reservation and writes.

Storage I/O completes only when a test completes it.
"""

from typing import Any

import pytest

from pinfold.core import orders, reports, requests
from pinfold.core.effects import StoreBlocks, VerifyInstance
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, NodeName, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import TierRoom
from pinfold.core.reports import Condition, CopyFailed, Freed, Sealed
from tests.support.node_harness import (
    READER,
    WRITER,
    NodeHarness,
    block_content,
    checksums_of,
    iter_tier_instances_of_copy,
    make_config,
    make_copy_id,
    make_fetch,
    make_read,
    make_write,
    manifest_of,
)

C1 = make_copy_id(1)
C2 = make_copy_id(2)
C3 = make_copy_id(3)
C9 = make_copy_id(9)


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


def make_end_write_request(name: str, copy: Any = C1, token: str = "end") -> requests.EndWrite:
    return requests.EndWrite(WRITER, token, copy, manifest_of(name))


def test_copy_is_readable_only_after_sealing(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.expect_refusal(make_read(C1), "NotVerified")
    world.step_and_complete_io(make_write(C1, "a"))
    world.expect_refusal(make_read(C1), "NotVerified")
    world.step_and_complete_io(make_end_write_request("a"))
    assert world.items_reported_to_directory() == [Sealed(C1, manifest_of("a"))]
    assert world.sent_responses(requests.WriteEnded) == [
        requests.WriteEnded(NodeName("n1"), "end", C1, manifest_of("a"))
    ]
    assert world.read(C1).data == (block_content("a", 0), block_content("a", 1))
    assert world.read(C1, 1).checksums == checksums_of("a")[1:]


@pytest.mark.parametrize(
    ("term", "incarnation", "number"), [(1, 1, 1), (1, 1, 0), (0, 1, 9), (1, 0, 9), (1, 2, 9)]
)
def test_stale_or_foreign_order_is_dropped(
    world: NodeHarness, term: int, incarnation: int, number: int
) -> None:
    world.reserve(C1, "a")
    world.expect_no_change(orders.Order(0, term, incarnation, number, orders.Free(C1)))


def test_order_before_registration_has_no_effect() -> None:
    world = NodeHarness()
    world.expect_no_change(orders.Order(0, 0, 0, 1, orders.Free(C1)))
    world.expect_no_change(orders.Order(7, 1, 1, 1, orders.Free(C1)))


def test_node_resets_order_numbers_and_sends_inventory_in_new_term(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.sent.clear()
    world.step(orders.Order(0, 2, 1, 1, orders.Free(C3)))
    inventory = world.sent_messages(reports.Inventory)[-1]
    assert (inventory.term, inventory.number) == (2, 1)
    assert [entry.copy for entry in inventory.entries] == [C1]
    world.expect_no_change(orders.Order(0, 1, 1, 99, orders.Free(C1)))


def test_repeated_reservation_uses_no_extra_slots(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.reserve(C1, "a")
    assert world.used_slots() == 2


def test_group_is_never_split_across_tiers(world: NodeHarness) -> None:
    for number, blocks in ((1, 4), (2, 3)):
        world.reserve(make_copy_id(number), str(number), blocks)
    world.reserve(C3, "c", 2)  # only one DRAM slot is left, and a group is never split
    assert (world.used_slots(Tier.DRAM), world.used_slots(Tier.SSD)) == (7, 2)


def test_reservation_without_space_fails_permanently(world: NodeHarness) -> None:
    for number in range(1, 5):
        world.reserve(make_copy_id(number), str(number), 4)
    world.sent.clear()
    world.reserve(C9, "late", 4)
    assert world.items_reported_to_directory() == [CopyFailed(C9, Reason.NO_SPACE)]
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    world.reserve(C9, "late", 4)
    assert world.items_reported_to_directory() == [
        CopyFailed(C9, Reason.NO_SPACE),
        Freed(C1),
        CopyFailed(C9, Reason.NO_SPACE),
    ]
    world.send_order(orders.Free(C9))
    assert C9 not in world.node.state.copies


def test_write_to_copy_without_space_is_refused(world: NodeHarness) -> None:
    """The directory grants the write before the node finds that it has no space."""
    world.reserve(C9, "large", 5)
    world.expect_refusal(make_write(C9, "large", range(5)), "StaleCopy", "not_failed")
    world.expect_refusal(make_end_write_request("large", copy=C9), "StaleCopy", "not_failed")


def test_inventory_distinguishes_unallocated_copy_from_unreadable_file() -> None:
    """An inventory lists a copy that got no space under HBM, to distinguish it from an unreadable
    SSD file.
    """
    world = NodeHarness(make_config(tiers=(TierRoom(Tier.SSD, 8, slab=False),)))
    world.register()
    world.reserve(C9, "large", 5)
    (found,) = world.node.inventory()
    assert (found.condition, found.slots, found.tier) == (Condition.RESERVED, 0, Tier.HBM)


def test_group_above_size_limit_gets_no_space(world: NodeHarness) -> None:
    world.reserve(C1, "a", 5)
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.NO_SPACE)]


def test_reservations_within_capacity_always_fit() -> None:
    """Groups of up to four slots all fit if their total is the node's declared capacity (CAP-1).

    They fit even in the worst order, and during a move between tiers.
    """
    config = make_config(dram=8, ssd=8)
    assert config.capacity == 16 - 4
    for sizes in ((1, 1, 1, 3, 3, 3), (3, 3, 3, 3), (1, 4, 4, 3), (4, 4, 4), (2, 3, 3, 4)):
        world = NodeHarness(config)
        world.register()
        for number, size in enumerate(sizes, 1):
            world.reserve(make_copy_id(number), "g", size)
            world.step_and_complete_io(make_write(make_copy_id(number), "g", range(size)))
            world.step_and_complete_io(
                requests.EndWrite(WRITER, "end", make_copy_id(number), manifest_of("g", size))
            )
        world.complete_all_io()
        assert world.used_slots(Tier.DRAM) + world.used_slots(Tier.SSD) == config.capacity
        assert sum(sizes) == config.capacity
        assert not [
            fact for fact in world.items_reported_to_directory() if isinstance(fact, CopyFailed)
        ]


def test_invalid_writes_are_refused_without_effect(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    good = make_write(C1, "a")
    foreign_write = requests.Write(READER, "t", C1, good.blocks, good.checksums, good.data)
    world.expect_refusal(foreign_write, "BadRequest")
    world.expect_refusal(make_write(C2, "a"), "StaleCopy")
    world.expect_refusal(make_write(C1, "a", (0, 2)), "BadRequest")
    world.expect_refusal(make_write(C1, "a", (0, 0)), "BadRequest")
    world.expect_refusal(make_write(C1, "a", ()), "BadRequest")
    world.expect_refusal(requests.Write(WRITER, "t", C1, (0, 1), (1,), ()), "BadRequest")
    world.expect_refusal(requests.Write(WRITER, "t", C1, (0, 1), (1, 2), (b"x",)), "BadRequest")
    world.expect_refusal(requests.EndWrite(READER, "t", C1, manifest_of("a")), "BadRequest")
    world.expect_refusal(make_end_write_request("a"), "Incomplete")
    world.expect_refusal(requests.AbortWrite(READER, "t", C1), "BadRequest")
    world.expect_refusal(requests.AbortWrite(WRITER, "t", C2), "StaleCopy")


def test_writes_to_one_block_never_overlap(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a", (0,), token="first"))
    world.expect_refusal(make_write(C1, "b", (0,), token="second"), "Overloaded")
    assert not world.expect_no_change(make_write(C1, "a", (0,), token="first")).reply
    world.complete_all_io()
    assert [response.token for response in world.sent_responses(requests.Written)] == ["first"]


def test_write_retried_after_sealing_is_acknowledged(world: NodeHarness) -> None:
    """The first response was lost, and the write has since been sealed with its other blocks."""
    world.put(C1, "a")
    world.step(make_write(C1, "a", (0,), token="again"))
    assert world.sent_responses(requests.Written)[-1] == requests.Written(
        world.node.config.name, "again", C1, (0,)
    )
    world.expect_refusal(make_write(C1, "b", (0,)), "BadRequest", "write_not_ended")
    world.expect_refusal(
        evolve(make_write(C1, "a", (0,)), client=READER), "BadRequest", "write_not_ended"
    )


def test_sealing_waits_for_running_writes(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a", (0,)))
    world.step(make_write(C1, "a", (1,)))
    world.step(make_end_write_request("a"))
    world.expect_refusal(make_write(C1, "a", (0,), token="late"), "Overloaded")
    assert not world.expect_no_change(make_end_write_request("a")).reply
    world.complete_io(world.pending_operations(StoreBlocks)[1])
    assert not world.pending_operations(VerifyInstance)
    world.complete_all_io()
    assert len(world.sent_responses(requests.WriteEnded)) == 1


def test_wrong_manifest_is_refused_and_rewrite_is_allowed(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step_and_complete_io(make_write(C1, "b"))
    world.expect_refusal(make_end_write_request("a"), "ManifestMismatch")
    world.step_and_complete_io(make_write(C1, "a", token="again"))
    world.step_and_complete_io(make_end_write_request("a"))
    assert world.read(C1).data[0] == block_content("a", 0)


def test_sealing_detects_corrupt_stored_data(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step_and_complete_io(make_write(C1, "a"))
    world.corrupt_blocks(next(iter_tier_instances_of_copy(world, C1)))
    world.step(make_end_write_request("a"))
    world.complete_io(world.oldest_operation(VerifyInstance))
    assert world.sent_responses(requests.NodeRefused)[-1].refusal.reason == "ManifestMismatch"
    assert world.node.state.copies[C1].condition is Condition.RESERVED


def test_repeated_end_write_is_idempotent(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.step(make_end_write_request("a", token="again"))
    assert world.items_reported_to_directory() == [Sealed(C1, manifest_of("a"))] * 2
    assert [response.token for response in world.sent_responses(requests.WriteEnded)][-1] == "again"
    world.expect_refusal(make_end_write_request("b"), "ManifestMismatch")
    world.expect_refusal(make_write(C1, "b"), "BadRequest")
    world.expect_refusal(requests.AbortWrite(WRITER, "t", C1), "BadRequest")


def test_failed_block_write_is_refused_and_not_counted(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a"))
    world.fail_io(world.oldest_operation(StoreBlocks))
    assert world.sent_responses(requests.NodeRefused)[-1].refusal.reason == "TierFailed"
    world.expect_refusal(make_end_write_request("a"), "Incomplete")


def test_failed_rewrite_invalidates_the_stored_block(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step_and_complete_io(make_write(C1, "a"))
    world.step(make_write(C1, "a", (0,), token="again"))
    world.fail_io(world.oldest_operation(StoreBlocks))
    world.expect_refusal(make_end_write_request("a"), "Incomplete")


def test_aborted_write_keeps_its_slots_until_freed(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a"))
    world.step(make_end_write_request("a"))
    world.step(requests.AbortWrite(WRITER, "abort", C1))
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.CANCELLED)]
    world.complete_all_io()
    reasons = [response.refusal.reason for response in world.sent_responses(requests.NodeRefused)]
    assert reasons == ["Cancelled", "Cancelled"]  # the pending `EndWrite` and the write in flight
    world.expect_refusal(make_write(C1, "a", token="late"), "StaleCopy")
    world.expect_refusal(make_end_write_request("a", token="late"), "StaleCopy")
    world.step(requests.AbortWrite(WRITER, "again", C1))
    assert len(world.sent_responses(requests.WriteAborted)) == 2
    assert world.used_slots() == 2
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    assert world.used_slots() == 0


def test_cloned_node_state_machine_is_independent(world: NodeHarness) -> None:
    world.put(C1, "a")
    other = world.node.copy()
    before = world.node.state.copy()
    other.step(make_read(C1), world.now)
    other.step(orders.Order(0, 1, 1, 99, orders.Free(C1)), world.now)
    assert world.node.state == before
    assert other.state != before


def test_same_events_give_same_node_outputs() -> None:
    """The node's state machine is deterministic (DET-1)."""

    def run_scenario() -> list[Any]:
        world = NodeHarness()
        world.register()
        for number in range(1, 5):
            world.put(make_copy_id(number), str(number))
        world.complete_all_io()
        world.send_order(orders.Free(C1))
        world.complete_all_io()
        return [world.sent, world.replies, world.node.state]

    assert run_scenario() == run_scenario()


def test_unknown_event_type_raises_type_error(world: NodeHarness) -> None:
    with pytest.raises(TypeError, match="cannot handle str"):
        Node(world.node.config, "b").step("hello", 0)  # type: ignore[arg-type]


def test_node_status_lists_guards_and_jobs(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.send_order(make_fetch("b", C2))
    world.step(make_read(C1))
    world.step(requests.NodeStat(READER, "stat"))
    status = world.sent_responses(requests.NodeStatus)[-1]
    assert status.copies == 2
    assert status.jobs == ("fetch c0.2.0 from c0.9.0",)
    assert [line.split(" ")[0] for line in status.guards] == ["LOAD"]
    assert world.sent_responses(requests.NodeRefused) == []
    assert NO_COPY not in world.node.state.copies
