"""The effect of one slow client or transfer on all others."""

from pinfold.core import commands as commands
from pinfold.core import orders, reports, requests
from pinfold.core.answers import MoveAccepted
from pinfold.core.effects import StoreBlocks
from pinfold.core.ids import Role, State, Tier
from pinfold.core.reports import Heartbeat
from tests.cases.helpers import (
    confirm_all_pending_frees,
    count_freed_reports,
    expire_session,
    make_fetch_response,
    make_small_node,
    used_slots,
)
from tests.support.directory_harness import CLIENT, N1, N2, DirectoryHarness, group_id_of, make_spec
from tests.support.node_harness import READER, make_copy_id, make_fetch, make_read, manifest_of

C1 = make_copy_id(1)
C2 = make_copy_id(2)
C3 = make_copy_id(3)


def test_c86_stalled_pin_is_named_in_refusal_and_causes_no_busy_polling() -> None:
    """memcached #1239.

    A client that had stopped reading kept its reference to a large item. The page mover retried the
    busy item continuously, which saturated a core.

    In pinfold, the refusal names the hold. Eviction picks other groups, and retries at a bounded
    rate or as soon as the hold ends. The hold ends with its holder's lease. A failed move is
    retried with exponential backoff.

    Source: memcached/memcached issue #1239. Checks: LIVE-1, HOLD-2; Holds; Bounded work.
    """
    world = DirectoryHarness(N1, capacity=10, backoff_ms=100, high=850, low=800)
    for number in range(10):
        world.put(f"g{number}", N1)
    slow = world.open_session(lease_ms=3_000)
    holds = [world.pin(f"g{number}", slow) for number in range(9)]
    world.register(N2)
    refusal = world.expect_refusal(commands.Move(group_id_of("g0"), N2), "Pinned")
    assert str(holds[0]) in refusal.holder
    assert refusal.retry_after_ms > 0
    world.execute(commands.Drain(N2))
    world.expect_refusal(commands.Create(make_spec("more", 5)), "NoSpace")
    ticks = 0
    until = world.now + 1_000
    while world.now < until and ticks < 200:
        world.tick()
        ticks += 1
        alarm = world.ready.alarm
        assert alarm is not None
        world.now = max(world.now, min(alarm, until))
    assert ticks <= 60, "the directory is busy polling"
    assert world.role_of(world.state.copies[group_id_of("g0")][0].id) is Role.AUTHORITATIVE
    assert not world.is_in_state("g9", State.LOCAL)  # an unpinned group was evicted instead
    world.execute(commands.Drain(N2, on=False))
    world.renew_leases()
    expire_session(world, slow, world.session)
    assert all(hold not in world.state.holds for hold in holds)
    assert isinstance(
        world.execute(commands.Move(group_id_of("g0"), N2)), MoveAccepted
    ) or not world.is_in_state("g0", State.LOCAL)

    failing_moves = DirectoryHarness(N1, N2, backoff_ms=100)
    failing_moves.put("G")
    waits = []
    for _ in range(5):
        failing_moves.report_copy_failed(failing_moves.start_move("G"))
        confirm_all_pending_frees(failing_moves)
        refusal = failing_moves.expect_refusal(commands.Move(group_id_of("G"), N2), "MoveTooSoon")
        waits.append(refusal.retry_after_ms)
        failing_moves.advance(refusal.retry_after_ms + 500)
    assert waits == sorted(waits)
    assert waits[-1] >= 8 * waits[0]

    node = make_small_node(4)
    node.put(C1, "G")
    node.step(requests.Acquire(READER, "g", "process:9/1", C1))
    node.send_order(orders.Free(C1))
    for _ in range(80):
        node.tick(500)
    assert any("process:9/1" in line for line in node.sent_messages(Heartbeat)[-1].stuck)


def test_c87_node_stays_responsive_during_large_fetch() -> None:
    """Redis #3396.

    A huge key was moved as one message. The receiver was busy for so long that it missed its
    heartbeats and was declared dead during the move.

    In pinfold, a group is fetched in pieces of `fetch_chunk` blocks, each requested after the
    previous one is stored. In between, the node sends heartbeats and serves requests. If the node
    is still declared dead, the move ends and its partial copy is freed.

    Source: redis/redis issue #3396. Checks: MOVE-1, LIVE-1; Migration; Bounded work.
    """
    node = make_small_node(80, fetch_chunk=4, fetches_bytes_max=1, group_slots=64)
    node.put(C2, "small")
    node.send_order(make_fetch("huge", C1, 40, deadline_ms=120_000))
    heartbeats = len(node.sent_messages(Heartbeat))
    pieces = 0
    while not node.items_reported_to_directory() or node.items_reported_to_directory()[
        -1
    ] != reports.CopyDone(C1, manifest_of("huge", 40)):
        request = node.sent_messages(requests.Read)[-1]
        assert 1 <= len(request.blocks) <= 4
        node.step(make_fetch_response(node, "huge"))
        for operation in node.pending_operations(StoreBlocks):
            assert len(operation.blocks) <= 4
            node.tick(300)
            node.step_and_complete_io(make_read(C2))
            node.step(requests.NodeStat(READER, "s"))
            node.complete_io(operation)
        pieces += 1
        if not node.pending_operations(StoreBlocks):
            node.complete_all_io()
    assert pieces == 10
    assert len(node.sent_messages(Heartbeat)) >= heartbeats + 2
    assert len(node.sent_responses(requests.NodeStatus)) == pieces

    world = DirectoryHarness(N1, N2)
    copy = world.put("G")
    move = world.start_move("G")
    world.expire_node_lease(N2)
    assert world.is_in_state("G", State.LOCAL)
    assert world.role_of(copy) is Role.AUTHORITATIVE
    assert world.role_of(move) is None
    world.register(N2, ready=False)
    partial = reports.InventoryEntry(move, reports.Condition.RESERVED, b"", Tier.DRAM, 1)
    world.send_inventory(N2, [partial])
    assert orders.Free(move) in world.sent_orders(orders.Free, N2)
    assert used_slots(world, N2) == 0
    assert world.send_request(commands.Status(CLIENT, "s")).groups == 1

    interrupted = make_small_node(80, fetch_chunk=4, fetches_bytes_max=1, group_slots=64)
    interrupted.send_order(make_fetch("huge", C3, 40))
    interrupted.step(make_fetch_response(interrupted, "huge"))
    interrupted.send_order(orders.Free(C3))
    interrupted.complete_all_io()
    assert count_freed_reports(interrupted, C3) == 1
    assert interrupted.used_slots() == 0
