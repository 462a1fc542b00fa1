"""Moves and loads that stop halfway."""

from pinfold.core import commands as commands
from pinfold.core import orders, reports, requests
from pinfold.core.answers import (
    Awaited,
    Created,
    EvictAccepted,
    Exists,
    Explained,
    Joined,
    Located,
    MoveAccepted,
    Told,
)
from pinfold.core.client.calls import GetGroup
from pinfold.core.effects import StoreBlocks
from pinfold.core.ids import Reason, Role, State
from tests.cases.embedded_world import STORE, Cluster
from tests.cases.embedded_world import group_id_of as cluster_group_id
from tests.cases.helpers import (
    advance_and_complete_frees,
    confirm_all_pending_frees,
    make_fetch_response,
    make_small_node,
    used_slots,
)
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    N3,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.node_harness import block_content, make_copy_id, make_fetch, make_read

C1, C2 = make_copy_id(1), make_copy_id(2)
GROUP_NAMES = ("g1", "g2", "g3", "g4", "g5")


def test_c32_fetch_that_runs_out_of_space_serves_no_partial_data() -> None:
    """LMCache #3022.

    A batch load ran out of staging space after its first buffers, and returned them without having
    started the read. The caller took stale pool memory for a hit.

    In pinfold, a fetch into a full tier fails entirely, and its copy is unreadable. With space for
    three of five groups, three arrive verified and two fail. No reservation leaks, and all five can
    be read once there is space.

    Source: LMCache/LMCache issue #3022. Checks: COPY-1, REFUSE-1, CAP-1; Migration; Capacity.
    """
    for blocks_that_fit in range(3):
        node = make_small_node(4, fetch_chunk=1, fetches_bytes_max=1)
        node.send_order(make_fetch("G", C1, 3))
        for block in range(3):
            node.step(make_fetch_response(node, "G", block))
            if block == blocks_that_fit:
                node.fail_io(node.oldest_operation(StoreBlocks), Reason.NO_SPACE)
                break
            node.complete_io(node.oldest_operation(StoreBlocks))
        node.complete_all_io()
        assert node.items_reported_to_directory() == [reports.CopyFailed(C1, Reason.NO_SPACE)]
        node.expect_refusal(make_read(C1, 0), "StaleCopy")
        node.send_order(orders.Free(C1))
        node.complete_all_io()
        assert node.used_slots() == 0
        node.send_order(make_fetch("G", C2, 3))
        while node.items_reported_to_directory()[-1] != reports.CopyDone(
            C2, node.node.state.copies[C2].manifest
        ):
            node.step(make_fetch_response(node, "G"))
            node.complete_all_io()
        assert node.read(C2, 0, 1, 2).data == tuple(block_content("G", block) for block in range(3))

    cluster = Cluster("n1", slots=6, stores=100, directory={"high": 1_000})
    for name in GROUP_NAMES:
        cluster.put(name)
        moved = cluster.run_command(commands.Move(cluster_group_id(name), STORE))
        assert isinstance(moved, MoveAccepted)
        cluster.advance(1_000)
    assert cluster.used_slots() == 0
    cluster.connect_client("b", near="n1")
    for number, name in enumerate(GROUP_NAMES):
        cluster.start_call(
            "client/b", number, GetGroup(cluster_group_id(name), keep_pin=True), 3_000
        )
    cluster.advance(4_000)
    replies = [cluster.reply_to("client/b", number) for number in range(5)]
    outcomes = [
        cluster.verify_read(name, reply)
        for name, reply in zip(GROUP_NAMES, replies, strict=True)
        if reply is not None
    ]
    assert len(outcomes) == 5
    assert outcomes.count("") == 3
    assert cluster.used_slots() == 6
    for reply in replies:
        if reply is not None and hasattr(reply, "value"):
            cluster.run_command(commands.Unpin(reply.value.hold), "client/b")
    for name in GROUP_NAMES:
        assert cluster.get(name, "client/b", near="n1") == ""
    cluster.run_to_quiescence_and_check_consistency()


def is_locatable_and_pinnable(world: DirectoryHarness, name: str) -> bool:
    """Return whether `Locate` finds the group, and assert that a pin succeeds exactly then."""
    located = world.run_query(commands.Locate(CLIENT, "l", (group_id_of(name),), touch=False))
    explained = world.run_query(
        commands.Explain(CLIENT, "x", world.session, commands.Pin(group_id_of(name)))
    )
    assert isinstance(located, Located)
    assert isinstance(explained, Explained)
    assert bool(located.routes) == (explained.refusal is None)
    return bool(located.routes)


def test_c35_racing_writers_leave_no_unreadable_group() -> None:
    """Mooncake #1374 (and #727).

    Two processes wrote one key concurrently, and one or both failed at the commit. The directory
    then reported that the key existed, but reads returned nothing.

    In pinfold, the second writer joins the first. If the first fails, the second may write under a
    new copy ID, so a late report from the first concerns another copy. At every step, a group can
    be located exactly if it can be pinned.

    Source: kvcache-ai/Mooncake issue #1374 (also #727). Checks: COPY-1, OWN-1; Writes.
    """
    world = DirectoryHarness()
    other = world.open_session()
    assert not is_locatable_and_pinnable(world, "G")
    first = world.create("G")
    joined = world.execute(commands.Create(make_spec("G")), other)
    assert isinstance(joined, Joined)
    assert joined.copy == first.copy
    assert not is_locatable_and_pinnable(world, "G")
    assert used_slots(world, N1) == 1
    world.report_copy_failed(first.copy)
    assert not is_locatable_and_pinnable(world, "G")
    confirm_all_pending_frees(world)
    assert used_slots(world, N1) == 0
    assert not is_locatable_and_pinnable(world, "G")
    second = world.execute(commands.Create(make_spec("G"), N1), other)
    assert isinstance(second, Created)
    assert not is_locatable_and_pinnable(world, "G")
    # A late report about the failed write.
    world.send_node_report(first.node, reports.Sealed(first.copy, MANIFEST))
    assert not is_locatable_and_pinnable(world, "G")
    world.report_write_verified(second.copy)
    epoch = world.get_group("G").epoch
    assert is_locatable_and_pinnable(world, "G")
    world.report_write_verified(second.copy)  # a duplicate report
    world.send_node_report(first.node, reports.CopyFailed(first.copy, Reason.FAILED))
    assert world.get_group("G").epoch == epoch
    assert is_locatable_and_pinnable(world, "G")
    assert isinstance(world.execute(commands.Create(make_spec("G"))), Exists)
    world.report_copy_lost(second.copy)
    assert not is_locatable_and_pinnable(world, "G")


def test_c37_move_with_lost_source_allows_a_new_move() -> None:
    """Ray #31390 (fixed by #31464).

    A pull had created its destination when its only sources were lost. Restoring the spilled copy
    was refused because the object was already being created. The creation never ended, so the
    waiter hung.

    In pinfold, losing the source promotes a replica and ends the first move. The next move starts
    while the first one's target is still being freed. Without a replica, the wait ends by reporting
    the loss.

    Source: ray-project/ray issue #31390 (fix PR #31464). Checks: MOVE-1, ANSWER-1; Migration.
    """
    world = DirectoryHarness(N1, N2, N3, backoff_ms=0)
    copy = world.put("G")
    replica = world.add_replica("G", N3)
    first = world.start_move("G", N2)
    world.step(commands.Await(CLIENT, "w", "settled", group_id_of("G"), first, timeout_ms=5_000))
    loss_replies = world.report_copy_lost(copy).reply
    assert [
        reply.message.answer.outcome for reply in loss_replies if isinstance(reply.message, Told)
    ] == ["settled"]
    assert world.role_of(first) is Role.FREEING
    assert world.role_of(replica) is Role.AUTHORITATIVE
    second = world.start_move("G", N2)
    assert second != first
    world.report_copy_done(first)
    assert world.get_group("G").target == second
    world.report_copy_done(second)
    assert world.role_of(second) is Role.AUTHORITATIVE

    no_replica = DirectoryHarness(N1, N2)
    copy = no_replica.put("G")
    move = no_replica.start_move("G")
    no_replica.step(commands.Await(CLIENT, "w", "readable", group_id_of("G"), timeout_ms=60_000))
    no_replica.report_copy_lost(copy)
    no_replica.step(
        commands.Await(CLIENT, "w", "settled", group_id_of("G"), move, timeout_ms=60_000)
    )
    replies = []
    for _ in range(80):
        no_replica.now += 500
        no_replica.renew_leases()
        replies += no_replica.tick().reply
    (response,) = [reply.message.answer for reply in replies if isinstance(reply.message, Told)]
    assert isinstance(response, Awaited)
    assert (response.outcome, response.reason) == ("settled", Reason.LOST)
    assert isinstance(no_replica.execute(commands.Create(make_spec("G"), N1)), Created)

    node = make_small_node(4)
    node.send_order(make_fetch("G", C1))
    late = make_fetch_response(node, "G")
    node.send_order(orders.Free(C1))
    node.send_order(make_fetch("G", C2))
    node.step(make_fetch_response(node, "G"))
    node.complete_all_io()
    node.expect_no_change(late)
    assert node.items_reported_to_directory().count(reports.CopyFailed(C1, Reason.FAILED)) == 0
    assert node.read(C2).data == (block_content("G", 0), block_content("G", 1))
    assert isinstance(node.replies[-1][1], requests.Blocks)


def owner_nodes(world: DirectoryHarness, name: str) -> list[str]:
    copies = world.state.copies.get(group_id_of(name), ())
    return [copy.node for copy in copies if copy.role is Role.AUTHORITATIVE]


def test_c38_move_commits_before_source_is_freed() -> None:
    """Redis #6339 (#10517).

    Migration flags were stored on the nodes. The new owner crashed right after finalizing, before
    any other node knew. The old owner had released the slot, so the slot had no owner.

    In pinfold, the directory's commit decides ownership, and the source is freed only after that
    commit, a grace period and a second commit. If the new owner dies, the group has one owner or is
    known to have none, and reports from the previous incarnation are fenced. A replica serves reads
    meanwhile. A source copy that still exists is kept, and becomes authoritative again.

    Source: redis/redis issue #6339 (PR #10517). Checks: OWN-1, DUR-1, MOVE-2; Migration; Node
    leases and rejoining.
    """
    for grace_ms, with_replica in ((2_000, False), (2_000, True), (20_000, False)):
        world = DirectoryHarness(N1, N2, N3, grace_ms=grace_ms)
        successors = [N3] if with_replica else [N1] if grace_ms > world.config.node_lease_ms else []
        copy = world.put("G")
        if with_replica:
            world.add_replica("G", N3)
        move = world.move_and_commit("G")
        epoch = world.get_group("G").epoch
        world.restart()
        assert (owner_nodes(world, "G"), world.get_group("G").epoch) == ([N2], epoch)
        assert world.role_of(copy) is Role.RETIRING
        assert not world.sent_orders(orders.Free)
        for name in (N1, N2, N3):
            world.send_heartbeat(name)
            world.send_inventory(name)
        old_incarnation = world.incarnation_of(N2)
        world.expire_node_lease(N2)
        assert owner_nodes(world, "G") == [N2]
        if with_replica:
            world.execute(commands.Unpin(world.pin("G")))
        else:
            refusal = world.expect_refusal(commands.Pin(group_id_of("G")), "Unreadable")
            assert refusal.retry_after_ms > 0
        world.register(N2, boot="b2", ready=False)
        world.send_node_report(N2, reports.CopyDone(move, MANIFEST), incarnation=old_incarnation)
        world.send_inventory(N2, ())
        assert owner_nodes(world, "G") == successors
        assert (
            world.state.groups.get(group_id_of("G")) is None or world.get_group("G").epoch > epoch
        )
        world.send_node_report(N2, reports.CopyDone(move, MANIFEST))
        assert owner_nodes(world, "G") == successors
        advance_and_complete_frees(world, 4_000)
        assert (world.role_of(copy) is Role.AUTHORITATIVE) == (successors == [N1])
        if successors:
            assert isinstance(world.execute(commands.Evict(group_id_of("G"))), EvictAccepted)
        assert isinstance(world.execute(commands.Create(make_spec("G"), N1)), Created)
        assert world.is_in_state("G", State.WRITING)
