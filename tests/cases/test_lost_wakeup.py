"""Lost wakeups: waiting for an event that never comes, or that came before the wait began."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import attrs
import zmq

from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.answers import Created, MoveAccepted
from pinfold.core.client.calls import Done, Failed
from pinfold.core.effects import CloneInstance, ReleaseInstance
from pinfold.core.ids import CopyId, Reason, Role, State, Tier
from pinfold.core.reports import Heartbeat, TierChanged
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.cases import zmq_world
from tests.cases.embedded_world import Cluster, make_put
from tests.cases.helpers import (
    confirm_all_pending_frees,
    count_freed_reports,
    make_small_node,
    used_slots,
)
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.node_harness import STORE as NODE_STORE
from tests.support.node_harness import NodeHarness, make_copy_id, manifest_of
from tests.support.node_harness import make_spec as make_node_spec
from tests.support.zmq_harness import (
    LONG_TIMEOUTS,
    make_guard_released_response,
    make_node_stat_request,
    send_and_flush,
    wait_for_unread_input,
)

C1, C5 = make_copy_id(1), make_copy_id(5)


MaintenanceTask = tuple[Callable[[DirectoryHarness], Any], Callable[[DirectoryHarness, Any], bool]]


def defer_eviction(world: DirectoryHarness) -> None:
    world.put("G")
    hold = world.pin("G")
    world.execute(commands.Evict(group_id_of("G"), wait=True))
    world.execute(commands.Unpin(hold))


def fill_node(world: DirectoryHarness) -> None:
    for number in range(10):
        world.put(f"g{number}", N1)
    world.execute(commands.Create(make_spec("more", 6), N1))


def start_move(world: DirectoryHarness, **options: Any) -> CopyId:
    world.put("G")
    return world.start_move("G", **options)


def complete_move(world: DirectoryHarness) -> CopyId:
    copy = world.put("G")
    world.move_and_commit("G")
    return copy


def add_waiter(world: DirectoryHarness) -> None:
    world.step(commands.Await(CLIENT, "w", "readable", group_id_of("none"), timeout_ms=1))


def make_copy_left_role_predicate(role: Role) -> Callable[[DirectoryHarness, Any], bool]:
    """Return a predicate that is true once a copy no longer has `role`."""
    return lambda world, copy: world.role_of(copy) is not role


MAINTENANCE_TASKS: dict[str, MaintenanceTask] = {
    "a session's lease": (
        lambda world: world.open_session(lease_ms=1_000),
        lambda world, session: session not in world.state.sessions,
    ),
    "a writer's deadline": (
        lambda world: world.execute(commands.Create(make_spec("G"), write_ms=1_000)).copy,
        make_copy_left_role_predicate(Role.INCOMING),
    ),
    "a move's deadline": (
        lambda world: start_move(world, deadline_ms=1_000),
        make_copy_left_role_predicate(Role.INCOMING),
    ),
    "a source's grace period": (complete_move, make_copy_left_role_predicate(Role.RETIRING)),
    "a deferred eviction": (
        defer_eviction,
        lambda world, _: not world.is_in_state("G", State.LOCAL),
    ),
    "a tier above its high watermark": (
        fill_node,
        lambda world, _: bool(world.sent_orders(orders.Free, N1)),
    ),
    "a waiter's deadline": (add_waiter, lambda world, _: not world.state.waits.waiters),
}

IDLE_TRAFFIC: dict[str, Callable[[DirectoryHarness], Any]] = {
    "nothing": lambda world: None,
    "queries": lambda world: world.send_request(
        commands.Locate(CLIENT, "l", (group_id_of("none"),))
    ),
    "heartbeats": lambda world: world.send_heartbeat(N1),
    "releases": lambda world: world.execute(commands.ReleaseRequest("none")),
}


def test_c67_maintenance_runs_without_new_requests() -> None:
    """sglang #20049.

    Write-through locks were dropped when acknowledgments were read, which happened only while new
    requests were admitted. A server that only decoded ran out of memory, although enough was
    reclaimable.

    In pinfold, time alone drives each maintenance task. The test sends only traffic that admits
    nothing, and only the ticks that the directory requests. A node handles a completion, and starts
    any follow-up I/O, in the completion's own step.

    Source: sgl-project/sglang PR #20049. Checks: LIVE-1; Bounded work.
    """
    for task, (begin, is_done) in MAINTENANCE_TASKS.items():
        for kind, step in IDLE_TRAFFIC.items():
            world = DirectoryHarness(N1, N2, capacity=10)
            subject = begin(world)
            for _ in range(40):
                if is_done(world, subject):
                    break
                step(world)
                alarm = world.ready.alarm
                assert alarm is not None
                world.now = max(world.now + 1, min(alarm, world.now + 500))
                if alarm <= world.now:
                    world.tick()
            assert is_done(world, subject), (task, kind)

    node = NodeHarness()
    node.register()
    for number in range(1, 5):
        node.put(make_copy_id(number), str(number))
    node.complete_io(node.oldest_operation(CloneInstance))
    assert node.items_reported_to_directory()[-1] == TierChanged(C1, Tier.SSD)
    assert C1 not in [copy for copy, _ in node.node.state.guard_counts]
    node.complete_io(node.oldest_operation(ReleaseInstance))
    # DRAM usage is still above the low watermark, so the node starts the next demotion.
    assert node.pending_operations(CloneInstance)
    node.complete_all_io()
    assert node.used_slots(Tier.DRAM) == 4


def test_c68_expired_moves_are_cleaned_up_even_when_nodes_are_full() -> None:
    """TensorRT-LLM #12313.

    The routine that started new transfers also cleaned up expired ones. Once cancelled requests
    filled the pool, nothing could start, so nothing was ever cleaned up. Health checks kept
    passing.

    In pinfold, time alone ends expired operations. A node also names each stuck operation in its
    heartbeat.

    Source: NVIDIA/TensorRT-LLM PR #12313. Checks: LIVE-1, ANSWER-1; Bounded work.
    """
    world = DirectoryHarness(N1, N2, capacity=2)
    for name in ("a", "b"):
        world.put(name, N1)
        world.ref(name)
        world.start_move(name, N2, deadline_ms=1_000)
    for _ in range(2):
        world.expect_refusal(commands.Create(make_spec("new")), "NoSpace")
    world.now += 500
    world.renew_leases()
    world.now += 700
    world.tick()
    world.tick()
    assert used_slots(world, N2) == 2
    assert confirm_all_pending_frees(world) == 2
    world.renew_leases()
    assert isinstance(world.execute(commands.Create(make_spec("new"), N2)), Created)

    node = NodeHarness()
    node.register()
    for number in range(1, 5):
        node.put(make_copy_id(number), str(number))
    assert node.pending_operations(CloneInstance)
    for _ in range(node.node.config.guard_stuck_ms // 500 + 4):
        node.tick(500)
    heartbeat = node.sent_messages(Heartbeat)[-1]
    assert any("move between tiers" in line and str(C1) in line for line in heartbeat.stuck)
    node.complete_all_io()
    node.tick(1_000)
    assert node.sent_messages(Heartbeat)[-1].stuck == ()


def test_c69_put_without_space_fails_instead_of_hanging() -> None:
    """LMCache #2942.

    With the cache disabled, the same memory was a staging buffer with nothing evictable. The
    allocator still looped waiting for an eviction, and the engine froze.

    In pinfold, both node and directory respond with `NO_SPACE` immediately. The client retries with
    exponential backoff until its deadline, and other clients are served meanwhile. The test repeats
    this with several capacities.

    Source: LMCache/LMCache issue #2942. Checks: ANSWER-1; Capacity; Bounded work.
    """
    for slots in (2, 3):
        for high in (1_000, 850):
            for store_slots in (0, 10):
                watermarks = {"high": high, "low": high - 50, "spill": bool(store_slots)}
                cluster = Cluster("n1", slots=slots, stores=store_slots, directory=watermarks)
                cluster.STEPS_MAX = 5_000  # type: ignore[misc]
                cluster.connect_client("b")
                held = cluster.put("G", keep_pin=True).hold
                assert held is not None
                began = cluster.now
                cluster.start_call("client/b", "put", make_put("H"), 1_500)
                cluster.advance(500)
                assert cluster.reply_to("client/b", "put") is None
                assert cluster.get("G") == ""
                cluster.advance(1_500)
                late = cluster.reply_to("client/b", "put")
                assert isinstance(late, Failed)
                assert late.refusal.reason == "NoSpace"
                assert cluster.now - began <= 2_500
                cluster.start_call("client/b", "again", make_put("H"), 20_000)
                cluster.advance(200)
                cluster.run_command(commands.Unpin(held))
                cluster.advance(6_000)
                assert isinstance(cluster.reply_to("client/b", "again"), Done), (
                    slots,
                    high,
                    store_slots,
                )
                if high == 1_000:  # with a lower high watermark, H is already evicted
                    assert cluster.get("H", near="n1") == ""
                cluster.run_to_quiescence_and_check_consistency()

    node = make_small_node(2)
    node.put(C1, "G")
    node.reserve(C5, "H")
    assert node.items_reported_to_directory()[-1] == reports.CopyFailed(C5, Reason.NO_SPACE)


def make_node_copying_to_shared_store() -> tuple[NodeHarness, list[CopyId]]:
    """Return a node that is copying three groups to the shared store, and the new copies' IDs."""
    node = make_small_node(8, stores=(NODE_STORE,))
    targets = []
    for number in (1, 2, 3):
        node.put(make_copy_id(number), str(number))
        target = make_copy_id(10 + number)
        node.send_order(
            orders.Spill(
                target,
                make_node_spec(str(number)),
                manifest_of(str(number)),
                make_copy_id(number),
                NODE_STORE,
                5_000,
            )
        )
        targets.append(target)
    return node, targets


def test_c73_freed_copy_stays_recorded_until_its_io_completes() -> None:
    """Dynamo #4171 (and #3730).

    A finished request's record was deleted immediately, although its offloads were still running.
    Their reports found no record and were skipped, so the operations never ended and their blocks
    leaked.

    In pinfold, a node keeps a freed copy until its I/O has succeeded or failed, and the directory
    keeps a record until its last copy is gone. A report about an unknown copy is counted, and a
    worker's death ends its moves.

    Source: ai-dynamo/dynamo PR #4171 (related issue #3730). Checks: USE-1, LIVE-1; Guards;
    Reconciliation.
    """
    node, _ = make_node_copying_to_shared_store()
    for number in (1, 2, 3):
        node.send_order(orders.Free(make_copy_id(number)))
    first, second, third = node.pending_operations(CloneInstance)
    assert not node.pending_operations(ReleaseInstance)
    node.complete_io(first)
    node.fail_io(second, Reason.FAILED)
    assert node.used_slots() == 6
    node.send_order(orders.FreeObject(third.target.copy, NODE_STORE))
    node.complete_io(third)
    node.complete_all_io()
    assert [count_freed_reports(node, make_copy_id(number)) for number in (1, 2, 3)] == [1, 1, 1]
    assert node.used_slots() == 0
    assert node.node.state.copies == {}

    world = DirectoryHarness(N1, N2, stores=10)
    for name in ("a", "b", "d"):
        world.put(name)
        world.execute(commands.Ref(group_id_of(name), "R"))
    moves = [world.execute(commands.Move(group_id_of(name), STORE)) for name in ("a", "b", "d")]
    assert all(isinstance(move, MoveAccepted) for move in moves)
    world.execute(commands.ReleaseRequest("R"))
    for name in ("a", "b", "d"):
        world.execute(commands.Evict(group_id_of(name)))
    world.tick(1_000)
    assert len(world.state.groups) == 3
    world.report_copy_done(moves[0].move)
    world.report_copy_failed(moves[1].move)
    assert world.get_counter("stale_facts") == 2
    world.send_node_report(N1, reports.CopyDone(CopyId(0, 1, 9), b"m" * 16))
    assert world.get_counter("stale_facts") == 3
    assert confirm_all_pending_frees(world) == 6
    world.tick()
    assert world.state.groups == {}
    assert world.state.used == {}

    dying_worker = DirectoryHarness(N1, N2)
    copy = dying_worker.put("G")
    move = dying_worker.start_move("G", N2)
    dying_worker.step(
        commands.Await(CLIENT, "w", "settled", group_id_of("G"), move, timeout_ms=60_000)
    )
    dying_worker.expire_node_lease(N2)
    assert dying_worker.state.waits.waiters == {}
    assert dying_worker.role_of(copy) is Role.AUTHORITATIVE


def test_c71_message_arriving_during_send_is_read() -> None:
    """pyzmq #199 (fixed by #1107, #1208).

    A socket's readiness descriptor is edge-triggered, and any send, receive or option read consumes
    the edge. If a send consumes the edge while a message is waiting, the loop sleeps with the
    message unread.

    In pinfold, the loop queries ZeroMQ itself before and after sleeping, and reads until the socket
    is empty. Messages that arrive during a send or an option read are handled without any further
    traffic.

    Source: zeromq/pyzmq issue #199 (fixes PR #1107, #1208). Checks: ANSWER-1; Bounded work.
    """
    with ExitStack() as stack:
        server = stack.enter_context(ServerWire(limits=LONG_TIMEOUTS))
        client = stack.enter_context(ClientWire("client/a", limits=LONG_TIMEOUTS))
        client.send(server.address, make_node_stat_request(0))
        zmq_world.poll_transports_until_condition(client, server, until=lambda received: received)
        for number in range(50):
            send_and_flush(client, server.address, make_node_stat_request(number))
            send_and_flush(server, "client/a", make_guard_released_response(number))
        wait_for_unread_input(server)
        for _ in range(5):
            # Reading this option also resets the edge-triggered FD.
            server._router.socket.getsockopt(zmq.EVENTS)
        assert (
            len(
                zmq_world.poll_transports_until_condition(
                    server, until=lambda received: len(received) == 50
                )
            )
            == 50
        )
        assert (
            len(
                zmq_world.poll_transports_until_condition(
                    client, until=lambda received: len(received) == 50
                )
            )
            == 50
        )
        small_batches = attrs.evolve(LONG_TIMEOUTS, poll_batch=3)
        slow = stack.enter_context(ServerWire(limits=small_batches))
        client.send(slow.address, make_node_stat_request(0))
        zmq_world.poll_transports_until_condition(client, slow, until=lambda received: received)
        for number in range(20):
            send_and_flush(client, slow.address, make_node_stat_request(number))
        client.poll(50)
        # The server must read all 20 messages in batches of three, although no new traffic wakes
        # it.
        assert (
            len(
                zmq_world.poll_transports_until_condition(
                    slow, until=lambda received: len(received) == 20
                )
            )
            == 20
        )
