"""Capacity counters that drift from the actual usage."""

from collections.abc import Callable

from pinfold.core import commands as commands
from pinfold.core import orders
from pinfold.core.answers import Created, Exists, Joined, MoveAccepted, ReplicaAccepted
from pinfold.core.audit import audit_cluster
from pinfold.core.client.calls import CancelCall, GetGroup
from pinfold.core.effects import CloneInstance, StoreBlocks
from pinfold.core.ids import CopyId, NodeName, Tier
from pinfold.core.reports import Freed
from pinfold.core.requests import Read
from tests.cases.embedded_world import Cluster, make_put
from tests.cases.embedded_world import group_id_of as cluster_group_id
from tests.cases.helpers import (
    advance_and_complete_frees,
    make_fetch_response,
    make_small_node,
    used_slots,
)
from tests.support.client_harness import ClientHarness, make_blocks, make_pinned_response
from tests.support.client_harness import make_put_op as make_client_put
from tests.support.directory_harness import (
    N1,
    N2,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)
from tests.support.node_harness import NodeHarness, make_copy_id, make_fetch

NODE1, NODE2 = NodeName("n1"), NodeName("n2")


def remove_by_eviction(cluster: Cluster) -> None:
    cluster.put("G", node="n1")
    cluster.run_command(commands.Evict(cluster_group_id("G")))


def remove_by_move(cluster: Cluster) -> None:
    cluster.put("G", node="n1")
    assert isinstance(
        cluster.run_command(commands.Move(cluster_group_id("G"), NODE2)), MoveAccepted
    )
    cluster.advance(1_000)
    assert (cluster.used_slots("n1"), cluster.used_slots("n2")) == (0, 2)
    cluster.run_command(commands.Evict(cluster_group_id("G")))


def remove_by_drain(cluster: Cluster) -> None:
    cluster.put("G", node="n1")
    cluster.run_command(commands.Drain(NODE1))
    cluster.advance(3_000)
    assert cluster.used_slots("n1") == 0
    cluster.run_command(commands.Drain(NODE1, on=False))
    cluster.run_command(commands.Evict(cluster_group_id("G")))


def put_and_evict_twice(cluster: Cluster) -> None:
    for _ in range(2):
        cluster.put("G", node="n1")
        cluster.run_command(commands.Evict(cluster_group_id("G")))


def remove_by_corruption(cluster: Cluster) -> None:
    copy = cluster.put("G", node="n1").copy
    cluster.memory_tier("n1").corrupt(copy)
    assert cluster.get("G") != ""


def remove_by_node_restart(cluster: Cluster) -> None:
    cluster.put("G", node="n1")
    cluster.restart_node("n1")
    cluster.advance(1_000)


def remove_by_cancelled_put(cluster: Cluster) -> None:
    cluster.start_call("client/a", "put", make_put("G", node="n1"))
    cluster.wire.deliver_next(cluster.now)
    cluster.tell("client/a", CancelCall("put"))
    cluster.members["client/a"].replies.clear()


def remove_by_failed_move(cluster: Cluster) -> None:
    cluster.put("G", node="n2")
    cluster.wire.partition_peers("node/n1", "node/n2")
    cluster.run_command(commands.Move(cluster_group_id("G"), NODE1, deadline_ms=500))
    cluster.advance(1_000)
    cluster.wire.heal_all_partitions()
    cluster.run_command(commands.Evict(cluster_group_id("G")))


def remove_by_dropping_replica(cluster: Cluster) -> None:
    cluster.put("G", node="n2")
    accepted = cluster.run_command(commands.Replicate(cluster_group_id("G"), NODE1))
    assert isinstance(accepted, ReplicaAccepted)
    cluster.advance(500)
    assert cluster.used_slots("n1") == 2
    cluster.run_command(commands.DropReplica(cluster_group_id("G"), accepted.copy))
    cluster.advance(1_000)
    assert cluster.used_slots("n1") == 0
    cluster.run_command(commands.Evict(cluster_group_id("G")))


def remove_by_writer_crash(cluster: Cluster) -> None:
    cluster.connect_client("dies", lease_ms=500)
    assert isinstance(
        cluster.run_command(commands.Create(make_put("G").spec, NODE1), "client/dies"), Created
    )
    cluster.remove_client("client/dies")
    cluster.advance(1_000)


REMOVALS: tuple[Callable[[Cluster], None], ...] = (
    remove_by_eviction,
    remove_by_move,
    remove_by_drain,
    put_and_evict_twice,
    remove_by_corruption,
    remove_by_node_restart,
    remove_by_cancelled_put,
    remove_by_failed_move,
    remove_by_dropping_replica,
    remove_by_writer_crash,
)


def test_c62_every_kind_of_removal_returns_capacity() -> None:
    """LMCache #4546 (#4547).

    Only the tier's own eviction lowered its usage counter. Deleting, moving, clearing and removing
    after a read did not, so an empty disk eventually refused every write without an error.

    In pinfold, the directory derives usage from its list of copies, and a node from its allocator.
    The test removes a group in ten ways over fifty rounds, and both counts are zero after each
    round.

    Source: LMCache/LMCache issue #4546 (PR #4547). Checks: CAP-1; Capacity.
    """
    cluster = Cluster(
        "n1", "n2", slots=4, directory={"absent_limit_ms": 1_000, "backoff_ms": 0, "high": 1_000}
    )
    for number in range(50):
        remove = REMOVALS[number % len(REMOVALS)]
        remove(cluster)
        cluster.run_to_quiescence_and_check_consistency()
        assert (cluster.used_slots("n1"), cluster.used_slots("n2")) == (0, 0), remove
    for name in ("H", "I"):
        cluster.put(name, node="n1")
    assert cluster.used_slots("n1") == 4


def test_c63_repeated_put_reserves_no_capacity() -> None:
    """LMCache #4655.

    Duplicates were suppressed only while the first write was pending. A later put of a resident key
    reserved space again for the same file, so other keys were refused.

    In pinfold, a create first looks the group up. It joins a write in progress or pins an existing
    group, and reserves nothing in either case. A create with the same ID but other block sizes is
    refused.

    Source: LMCache/LMCache issue #4655. Checks: CAP-1, ONCE-1; Writes; Capacity.
    """
    world = DirectoryHarness(N1, capacity=2)
    other = world.open_session()
    created = world.create("a")
    assert isinstance(world.execute(commands.Create(make_spec("a")), other), Joined)
    assert used_slots(world, N1) == 1
    world.report_write_verified(created.copy)
    for session in (world.session, other):
        again = world.execute(commands.Create(make_spec("a")), session)
        assert isinstance(again, Exists)
        assert again.route.copy == created.copy
        assert used_slots(world, N1) == 1
    mismatched = commands.Spec(group_id_of("a"), make_spec("a").key, (100,))
    world.expect_refusal(commands.Create(mismatched), "LayoutMismatch")
    world.create("b")
    assert used_slots(world, N1) == 2
    world.expect_refusal(commands.Create(make_spec("d")), "NoSpace")
    assert used_slots(world, N1) == 2

    two_nodes = DirectoryHarness(N1, N2, capacity=2)
    two_nodes.put("a")
    two_nodes.add_replica("a", N2)
    two_nodes.expect_refusal(commands.Replicate(group_id_of("a"), N2), "AlreadyThere")
    two_nodes.expect_refusal(commands.Move(group_id_of("a"), N1), "AlreadyThere")
    assert (used_slots(two_nodes, N1), used_slots(two_nodes, N2)) == (1, 1)


STAGES = ("asked", "queued", "half", "checking", "done")


def fetch_up_to_stage(node: NodeHarness, copy: CopyId, stage: str) -> None:
    name = f"g{copy.revision}"
    node.send_order(make_fetch(name, copy))
    if stage == "asked":
        return
    node.step(
        make_fetch_response(node, name, 0)
        if stage in ("queued", "half")
        else make_fetch_response(node, name)
    )
    if stage == "half":
        node.complete_io(node.pending_operations(StoreBlocks)[-1])
    elif stage in ("checking", "done"):
        node.complete_io(node.pending_operations(StoreBlocks)[-1])
        if stage == "done":
            node.complete_io(list(node.operations.values())[-1])


def test_c65_aborted_operation_stops_counting_against_in_flight_limit() -> None:
    """sglang #30053.

    Prefetch raised a counter for each request, and one of several abort paths did not lower it. At
    its limit, the counter disabled prefetch until the process restarted.

    In pinfold, operations in flight are counted from their records. The test aborts a node's copy
    jobs and a client's calls in every stage, and as many are admitted afterward as before.

    Source: sgl-project/sglang PR #30053. Checks: CAP-1; Limits.
    """
    node = make_small_node(40, jobs_max=len(STAGES))
    for first in (1, 11, 21):
        for number, stage in enumerate(STAGES):
            fetch_up_to_stage(node, make_copy_id(first + number), stage)
        assert len(node.node.state.jobs) == len(STAGES) - 1
        fetch_up_to_stage(node, make_copy_id(first + 8), "asked")
        node.send_order(make_fetch("one too many", make_copy_id(first + 9)))
        assert [list(queue) for queue in node.node.state.queued_jobs if queue] == [
            [make_copy_id(first + 9)]
        ]
        for number in range(10):
            node.send_order(orders.Free(make_copy_id(first + number)))
        node.complete_all_io()
        assert node.node.state.jobs == node.node.state.fetch_tokens == {}
        assert not any(node.node.state.queued_jobs)
        assert node.used_slots() == 0

    put = make_client_put("g")
    for stage in ("opening", "pinning", "reading", "pausing", "done"):
        script = ClientHarness(calls_max=1)
        script.call(1, GetGroup(put.spec.group, keep_pin=True))
        if stage != "opening":
            script.open_session()
            pin = script.take_command(commands.Pin)
            if stage != "pinning":
                script.answer_command(pin, make_pinned_response(pin, put))
                if stage == "pausing":
                    script.refuse_node_request(script.take_message(Read), "TierFailed")
                elif stage == "done":
                    script.step(make_blocks(script.take_message(Read), put))
        script.call(2, GetGroup(put.spec.group))
        assert (2 in script.replies) is (stage != "done")
        script.cancel(1)
        script.cancel(2)
        script.call(3, GetGroup(put.spec.group))
        assert 3 not in script.replies, stage


def test_c66_each_slot_is_counted_exactly_once() -> None:
    """sglang #35270.

    Entries that shared physical pages were summed one by one, so free plus evictable pages exceeded
    the pool. The idle self-check then terminated a healthy server.

    In pinfold, a slot has one user at a time. A copy that is moving between tiers occupies and
    reports slots in both. Two copies of a group count separately, each on its own node. An audit
    reports a discrepancy, and the service repairs it and keeps running.

    Source: sgl-project/sglang issue #35270. Checks: CAP-1, USE-1; Capacity; Tiering within a node.
    """
    node = NodeHarness()
    node.register()
    for number in range(1, 5):
        node.put(make_copy_id(number), str(number))
    while True:
        slots = node.node.state.slots
        listed = sum(item.slots for item in node.node.inventory())
        assert listed == sum(tier.used for tier in slots.values())
        slab = slots[Tier.DRAM]
        assert sum([page.bit_count() for page in slab.free_bitmap]) + slab.used == slab.capacity
        if not node.operations:
            break
        assert node.pending_operations(CloneInstance) or len(node.operations) == len(
            node.node.state.moves
        )
        node.complete_io(next(iter(node.operations.values())))
    assert node.used_slots(Tier.SSD) > 0

    world = DirectoryHarness(N1, N2)
    copy = world.put("G")
    replica = world.add_replica("G", N2)
    world.execute(commands.DropReplica(group_id_of("G"), replica))
    advance_and_complete_frees(world)
    assert (used_slots(world, N1), used_slots(world, N2)) == (1, 0)
    stray = CopyId(0, 1, 5)
    found = audit_cluster(
        world.state,
        {N1: [*world.expected_inventory(N1), make_inventory_entry(stray)]},
        world.config,
    )
    assert [finding.kind for finding in found] == ["orphan_copy"]
    world.send_inventory(N1, [*world.expected_inventory(N1), make_inventory_entry(stray)])
    assert orders.Free(stray) in world.sent_orders(orders.Free, N1)
    world.send_node_report(N1, Freed(stray))
    assert world.role_of(copy) is not None
    world.execute(commands.Unpin(world.pin("G")))
