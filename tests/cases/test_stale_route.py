"""Stale routes: locations that no longer have the data."""

from typing import Any

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import orders, reports, requests
from pinfold.core.answers import BatchAnswer, DrainAccepted, EvictAccepted, Refused
from pinfold.core.client.calls import Failed, GetGroup
from pinfold.core.effects import LoadBlocks
from pinfold.core.ids import CopyId, Reason, Role
from pinfold.core.reports import CopyLost
from tests.cases.embedded_world import Cluster, is_readable
from tests.cases.embedded_world import group_id_of as cluster_group_id
from tests.cases.helpers import (
    advance_and_complete_frees,
    confirm_all_pending_frees,
    make_small_node,
)
from tests.support.client_harness import COPY, ClientHarness, make_hold_id, make_put_op, make_route
from tests.support.directory_harness import MANIFEST, N1, N2, N3, DirectoryHarness, group_id_of
from tests.support.node_harness import make_copy_id, make_read

C1 = make_copy_id(1)
READER_COUNT = 50


def test_c43_reads_of_lost_copy_fail_fast_and_its_route_is_removed() -> None:
    """Mooncake #1570 (also sglang #31315).

    A node's local quota removed files without reporting it. Reads went to missing files, the entry
    outlived its last copy, and each request for it waited for the full timeout.

    In pinfold, a node removes no copy on its own, and reports a loss in the step that discovers it.
    Fifty readers of a lost copy all fail immediately, without a timeout, and the next reader causes
    no read at all.

    Source: kvcache-ai/Mooncake issue #1570 (also sgl-project/sglang PR #31315). Checks: ROUTE-1,
    COPY-2; Reads; Reconciliation.
    """
    cluster = Cluster("n1")
    copy = cluster.put("G").copy
    tier = cluster.memory_tier("n1")
    loads = []
    real_load = tier.load

    def record_load(instance: Any, *args: Any) -> Any:
        loads.append(instance.copy)
        return real_load(instance, *args)

    tier.load = record_load  # type: ignore[method-assign]
    for number in range(READER_COUNT):
        cluster.connect_client(f"c{number}")
    tier.lose(copy)
    before = cluster.now
    for number in range(READER_COUNT):
        cluster.start_call(f"client/c{number}", 1, GetGroup(cluster_group_id("G")))
    cluster.settle()
    replies = [cluster.reply_to(f"client/c{number}", 1) for number in range(READER_COUNT)]
    assert all(isinstance(reply, Failed) and reply.definite for reply in replies)
    assert cluster.now == before
    assert 1 <= len(loads) <= READER_COUNT
    load_count = len(loads)
    assert not is_readable(cluster, "G")
    assert cluster.get("G") in ("Unreadable", "UnknownGroup")
    assert len(loads) == load_count
    cluster.run_to_quiescence_and_check_consistency()
    assert cluster.used_slots() == 0
    cluster.put("G")
    assert cluster.get("G") == ""

    node = make_small_node(4)
    node.put(C1, "G")
    node.step(make_read(C1))
    node.fail_io(node.oldest_operation(LoadBlocks), Reason.LOST)
    assert node.items_reported_to_directory()[-1] == CopyLost(C1, Reason.LOST)
    assert node.sent_responses(requests.NodeRefused)[-1].refusal.reason == "StaleCopy"
    node.expect_refusal(make_read(C1), "Freeing")
    node.complete_all_io()
    node.expect_refusal(make_read(C1), "StaleCopy")


def test_c44_stale_inventory_never_overrides_newer_state() -> None:
    """Dynamo #7072.

    After a gap, a router pulled a full dump whose entries had synthetic sequence numbers starting
    at zero. It took them for its position in the stream, so the next real event looked like another
    gap, forever.

    In pinfold, an inventory carries the number of the last order that the node received. A missing
    copy counts as lost only if it was ordered up to that number. A late or partial inventory never
    lowers the acknowledged number. A client's routes carry a revision.

    Source: ai-dynamo/dynamo PR #7072. Checks: INV-1, LIN-1; Reads; Reconciliation.
    """
    world = DirectoryHarness(N1, N2)
    first = world.put("G1")
    later = world.create("G2")  # a second order to the node
    number = world.state.membership.numbers[later.node]
    node = later.node
    world.send_inventory(
        node,
        [entry for entry in world.expected_inventory(node) if entry.copy != later.copy],
        number=number - 1,
    )
    assert world.role_of(later.copy) is Role.INCOMING  # ordered after the inventory was taken
    sent = len(world.sent_orders(orders.Reserve))
    world.send_inventory(
        node, [entry for entry in world.expected_inventory(node) if entry.copy != later.copy]
    )
    assert world.role_of(later.copy) is None  # missing, although the node had received the order
    assert len(world.sent_orders(orders.Reserve)) == sent
    assert world.role_of(first) is Role.AUTHORITATIVE

    # The last part of an older inventory arrives late. It is not merged into the newer inventory,
    # and the copies missing from it do not count as lost.
    copy = world.put("G3", N1)
    numbers = world.state.membership.numbers[N1]
    all_entries = tuple(world.expected_inventory(N1))
    term = world.state.meta.term
    incarnation = world.incarnation_of(N1)
    world.step(reports.Inventory(N1, incarnation, term, numbers, 900, 0, 2, ()))
    world.step(reports.Inventory(N1, incarnation, term, numbers, 901, 0, 1, all_entries))
    world.step(reports.Inventory(N1, incarnation, term, numbers, 900, 1, 2, ()))
    assert world.role_of(copy) is Role.AUTHORITATIVE
    assert world.state.membership.links[N1].seen == numbers
    world.send_inventory(N1, all_entries, number=numbers - 1)
    assert world.state.membership.links[N1].seen == numbers
    # The response to the heartbeat does not request another inventory.
    assert world.send_heartbeat(N1) == orders.HeartbeatSeen(0, term, incarnation, False)

    # A client keeps the route from the newer response, even if an older response arrives later.
    script = ClientHarness(batch_max=1)
    put = make_put_op("g")
    for call in (1, 2):
        script.call(call, GetGroup(put.spec.group, keep_pin=True))
    script.open_session()
    pins = [script.take_command(commands.Pin), script.take_command(commands.Pin)]
    old, new = CopyId(0, 61, 0), CopyId(0, 100, 0)
    script.answer_command(
        pins[1],
        answers.Pinned(put.spec.group, make_route(put, copy=new), make_hold_id(pins[1]), 100),
    )
    script.answer_command(
        pins[0],
        answers.Pinned(put.spec.group, make_route(put, copy=old), make_hold_id(pins[0]), 61),
    )
    assert script.client.state.routes[put.spec.group].route.copy == new
    assert old != COPY != new


def test_c45_refused_batch_item_or_drain_does_not_block_other_work() -> None:
    """Dynamo #14652.

    One missing block in a batch of deletes aborted the remaining deletes, which left stale
    locations. Removing a worker held a lock during a slow cleanup, which blocked all registrations.

    In pinfold, each item of a batch gets its own response, and each fact of a report is handled
    independently. A node is drained in bounded batches, and another node can register in between.

    Source: ai-dynamo/dynamo PR #14652. Checks: ONCE-1, ANSWER-1; Limits; Bounded work.
    """
    world = DirectoryHarness(N1, N2, N3)
    copies = {name: world.put(name) for name in ("G1", "G3")}
    replica = world.add_replica("G1", N2)
    batch = commands.Batch(tuple(commands.Evict(group_id_of(name)) for name in ("G1", "G2", "G3")))
    command = world.next_command(batch)
    response = world.send_command(command)
    assert isinstance(response.answer, BatchAnswer)
    first, absent, third = response.answer.items
    assert isinstance(first, EvictAccepted)
    assert isinstance(absent, Refused)
    assert absent.refusal.reason == "UnknownGroup"
    assert isinstance(third, EvictAccepted)
    assert world.send_command(command) == response
    world.sequences[world.session] = command.sequence
    again = world.execute(batch)
    assert [item.refusal.reason for item in again.items] == [
        "AlreadyEvicting",
        "UnknownGroup",
        "AlreadyEvicting",
    ]
    assert world.role_of(replica) is Role.FREEING
    unknown_copy = CopyId(0, 1, 7)
    world.send_node_report(
        N1, *(reports.Freed(copy) for copy in (copies["G1"], unknown_copy, copies["G3"]))
    )
    assert [world.role_of(copy) for copy in copies.values()] == [None, None]
    assert world.role_of(replica) is Role.FREEING  # the replica's own node has not reported yet
    confirm_all_pending_frees(world)

    busy = DirectoryHarness(N1, N2, drain_moves_max=4)
    for number in range(20):
        busy.put(f"g{number}")
    assert isinstance(busy.execute(commands.Drain(N1)), DrainAccepted)
    busy.tick()
    assert sum(1 for group in busy.state.groups.values() if group.source != group.target) <= 4
    busy.register(N3)
    assert busy.state.nodes[N3].alive
    for _ in range(20):
        for copy, group in list(busy.state.group_of.items()):
            if busy.state.groups[group].target == copy:
                busy.report_copy_done(copy, MANIFEST)
        advance_and_complete_frees(busy, 1_000)
    assert busy.state.copies_at.get(N1) is None
