"""Lost wakeups: waiting for an event that never comes, or that came before the wait began."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import attrs
import zmq

from pinfold.core import commands as c
from pinfold.core import orders, reports
from pinfold.core.answers import Created, MoveAccepted
from pinfold.core.client.calls import Done, Failed
from pinfold.core.effects import CloneInstance, ReleaseInstance
from pinfold.core.ids import CopyId, Reason, Role, State, Tier
from pinfold.core.reports import Heartbeat, TierChanged
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.cases import zmq_world
from tests.cases.embedded_world import Cluster, put_of
from tests.cases.helpers import free_all, freed_of, small_node, used
from tests.support.directory_harness import CLIENT, N1, N2, STORE, World, id_of, spec_of
from tests.support.node_harness import STORE as NODE_STORE
from tests.support.node_harness import NodeWorld, copy_id, manifest_of
from tests.support.node_harness import spec_of as node_spec
from tests.support.zmq_harness import PATIENT, let_go, say, stat

C1, C5 = copy_id(1), copy_id(5)


Duty = tuple[Callable[[World], Any], Callable[[World, Any], bool]]


def leaving(world: World) -> None:
    world.put("G")
    hold = world.pin("G")
    world.do(c.Evict(id_of("G"), wait=True))
    world.do(c.Unpin(hold))


def full(world: World) -> None:
    for number in range(10):
        world.put(f"g{number}", N1)
    world.do(c.Create(spec_of("more", 6), N1))


def moving(world: World, **how: Any) -> CopyId:
    world.put("G")
    return world.move("G", **how)


def moved(world: World) -> CopyId:
    copy = world.put("G")
    world.moved("G")
    return copy


def waiting(world: World) -> None:
    world.step(c.Await(CLIENT, "w", "readable", id_of("none"), timeout_ms=1))


def is_not(role: Role) -> Callable[[World, Any], bool]:
    """Return a predicate that is true once a copy no longer has `role`."""
    return lambda world, copy: world.role(copy) is not role


DUTIES: dict[str, Duty] = {
    "a session's lease": (
        lambda world: world.open(lease_ms=1_000),
        lambda world, session: session not in world.state.sessions,
    ),
    "a writer's deadline": (
        lambda world: world.do(c.Create(spec_of("G"), write_ms=1_000)).copy,
        is_not(Role.INCOMING),
    ),
    "a move's deadline": (lambda world: moving(world, deadline_ms=1_000), is_not(Role.INCOMING)),
    "a source's grace period": (moved, is_not(Role.RETIRING)),
    "a deferred eviction": (leaving, lambda world, _: not world.is_in("G", State.LOCAL)),
    "a tier above its high watermark": (full, lambda world, _: bool(world.orders(orders.Free, N1))),
    "a waiter's deadline": (waiting, lambda world, _: not world.state.waiters),
}

KINDS: dict[str, Callable[[World], Any]] = {
    "nothing": lambda world: None,
    "queries": lambda world: world.ask(c.Locate(CLIENT, "l", (id_of("none"),))),
    "heartbeats": lambda world: world.beat(N1),
    "releases": lambda world: world.do(c.ReleaseRequest("none")),
}


def test_c67_lost_wakeup_no_duty_of_the_house_depends_on_new_work() -> None:
    """sglang #20049.

    Write-through locks were dropped when acknowledgments were read, which happened only while new
    requests were admitted. A server that only decoded ran out of memory, although enough was
    reclaimable.

    In pinfold, time alone drives each maintenance task. The test sends only traffic that admits
    nothing, and only the ticks that the directory requests. A node handles a completion, and starts
    any follow-up I/O, in the completion's own step.
    """
    for duty, (begin, ended) in DUTIES.items():
        for kind, step in KINDS.items():
            world = World(N1, N2, capacity=10)
            waited = begin(world)
            for _ in range(40):
                if ended(world, waited):
                    break
                step(world)
                due = world.ready.alarm
                assert due is not None
                world.now = max(world.now + 1, min(due, world.now + 500))
                if due <= world.now:
                    world.tick()
            assert ended(world, waited), (duty, kind)

    node = NodeWorld()
    node.register()
    for number in range(1, 5):
        node.put(copy_id(number), str(number))
    node.complete(node.work(CloneInstance))
    assert node.facts()[-1] == TierChanged(C1, Tier.SSD)
    assert C1 not in [copy for copy, _ in node.node.state.guard_counts]
    node.complete(node.work(ReleaseInstance))
    assert node.running(CloneInstance)  # still above the low watermark, so the next demotion starts
    node.complete_all()
    assert node.used(Tier.DRAM) == 4


def test_c68_lost_wakeup_what_has_timed_out_is_cleared_away_although_nothing_can_be_admitted() -> (
    None
):
    """TensorRT-LLM #12313.

    The routine that started new transfers also cleaned up expired ones. Once cancelled requests
    filled the pool, nothing could start, so nothing was ever cleaned up. Health checks kept
    passing.

    In pinfold, time alone ends expired operations. A node also names each stuck operation in its
    heartbeat.
    """
    world = World(N1, N2, capacity=2)
    for name in ("a", "b"):
        world.put(name, N1)
        world.ref(name)
        world.move(name, N2, deadline_ms=1_000)
    for _ in range(2):
        world.refused(c.Create(spec_of("new")), "NoSpace")
    world.now += 500
    world.renew()
    world.now += 700
    world.tick()
    world.tick()
    assert used(world, N2) == 2
    assert free_all(world) == 2
    world.renew()
    assert isinstance(world.do(c.Create(spec_of("new"), N2)), Created)

    node = NodeWorld()
    node.register()
    for number in range(1, 5):
        node.put(copy_id(number), str(number))
    assert node.running(CloneInstance)
    for _ in range(node.node.config.guard_stuck_ms // 500 + 4):
        node.tick(500)
    beat = node.messages(Heartbeat)[-1]
    assert any("move between tiers" in line and str(C1) in line for line in beat.stuck)
    node.complete_all()
    node.tick(1_000)
    assert node.messages(Heartbeat)[-1].stuck == ()


def test_c69_lost_wakeup_nobody_waits_for_room_that_can_t_come() -> None:
    """LMCache #2942.

    With the cache disabled, the same memory was a staging buffer with nothing evictable. The
    allocator still looped waiting for an eviction, and the engine froze.

    In pinfold, both node and directory respond with `NO_SPACE` immediately. The client retries with
    exponential backoff until its deadline, and other clients are served meanwhile. The test repeats
    this with several capacities.
    """
    for slots in (2, 3):
        for high in (1_000, 850):
            for spare in (0, 10):
                marks = {"high": high, "low": high - 50, "spill": bool(spare)}
                cluster = Cluster("n1", slots=slots, stores=spare, directory=marks)
                cluster.STEPS_MAX = 5_000  # type: ignore[misc]
                cluster.client("b")
                held = cluster.put("G", keep_pin=True).hold
                assert held is not None
                began = cluster.now
                cluster.begin("client/b", "put", put_of("H"), 1_500)
                cluster.advance(500)
                assert cluster.reply("client/b", "put") is None
                assert cluster.get("G") == ""
                cluster.advance(1_500)
                late = cluster.reply("client/b", "put")
                assert isinstance(late, Failed)
                assert late.refusal.reason == "NoSpace"
                assert cluster.now - began <= 2_500
                cluster.begin("client/b", "again", put_of("H"), 20_000)
                cluster.advance(200)
                cluster.do(c.Unpin(held))
                cluster.advance(6_000)
                assert isinstance(cluster.reply("client/b", "again"), Done), (slots, high, spare)
                if high == 1_000:  # a lower watermark would have evicted the group
                    assert cluster.get("H", near="n1") == ""
                cluster.rest()

    node = small_node(2)
    node.put(C1, "G")
    node.reserve(C5, "H")
    assert node.facts()[-1] == reports.CopyFailed(C5, Reason.NO_SPACE)


def spilling() -> tuple[NodeWorld, list[CopyId]]:
    """Return a node that is spilling three groups to the shared store, and the targets' copy
    IDs.
    """
    node = small_node(8, stores=(NODE_STORE,))
    targets = []
    for number in (1, 2, 3):
        node.put(copy_id(number), str(number))
        target = copy_id(10 + number)
        node.order(
            orders.Spill(
                target,
                node_spec(str(number)),
                manifest_of(str(number)),
                copy_id(number),
                NODE_STORE,
                5_000,
            )
        )
        targets.append(target)
    return node, targets


def test_c73_lost_wakeup_a_record_stays_until_the_last_report_about_it_has_come() -> None:
    """Dynamo #4171 (and #3730).

    A finished request's record was deleted immediately, although its offloads were still running.
    Their reports found no record and were skipped, so the operations never ended and their blocks
    leaked.

    In pinfold, a node keeps a freed copy until its I/O has succeeded or failed, and the directory
    keeps a record until its last copy is gone. A report about an unknown copy is counted, and a
    worker's death ends its moves.
    """
    node, _ = spilling()
    for number in (1, 2, 3):
        node.order(orders.Free(copy_id(number)))
    one, two, three = node.running(CloneInstance)
    assert not node.running(ReleaseInstance)
    node.complete(one)
    node.fail(two, Reason.FAILED)
    assert node.used() == 6
    node.order(orders.FreeObject(three.target.copy, NODE_STORE))
    node.complete(three)
    node.complete_all()
    assert [freed_of(node, copy_id(number)) for number in (1, 2, 3)] == [1, 1, 1]
    assert node.used() == 0
    assert node.node.state.copies == {}

    world = World(N1, N2, stores=10)
    for name in ("a", "b", "d"):
        world.put(name)
        world.do(c.Ref(id_of(name), "R"))
    moves = [world.do(c.Move(id_of(name), STORE)) for name in ("a", "b", "d")]
    assert all(isinstance(move, MoveAccepted) for move in moves)
    world.do(c.ReleaseRequest("R"))
    for name in ("a", "b", "d"):
        world.do(c.Evict(id_of(name)))
    world.tick(1_000)
    assert len(world.state.groups) == 3
    world.done(moves[0].move)
    world.failed(moves[1].move)
    assert world.counter("stale_facts") == 2
    world.report(N1, reports.CopyDone(CopyId(0, 1, 9), b"m" * 16))
    assert world.counter("stale_facts") == 3
    assert free_all(world) == 6
    world.tick()
    assert world.state.groups == {}
    assert world.state.used == {}

    dies = World(N1, N2)
    copy = dies.put("G")
    move = dies.move("G", N2)
    dies.step(c.Await(CLIENT, "w", "settled", id_of("G"), move, timeout_ms=60_000))
    dies.lapse(N2)
    assert dies.state.waiters == {}
    assert dies.role(copy) is Role.AUTHORITATIVE


def test_c71_lost_wakeup_a_message_that_comes_while_we_send_is_read_without_another_word() -> None:
    """pyzmq #199 (fixed by #1107, #1208).

    A socket's readiness descriptor is edge-triggered, and any send, receive or option read consumes
    the edge. If a send consumes the edge while a message is waiting, the loop sleeps with the
    message unread.

    In pinfold, the loop queries ZeroMQ itself before and after sleeping, and reads until the socket
    is empty. Messages that arrive during a send or an option read are handled without any further
    traffic.
    """
    with ExitStack() as stack:
        server = stack.enter_context(ServerWire(limits=PATIENT))
        client = stack.enter_context(ClientWire("client/a", limits=PATIENT))
        client.send(server.address, stat(0))
        zmq_world.run(client, server, until=lambda got: got)
        for number in range(50):
            say(client, server.address, stat(number))
            say(server, "client/a", let_go(number))
        time.sleep(0.1)
        for _ in range(5):
            server._router.socket.getsockopt(zmq.EVENTS)  # also consumes the edge
        assert len(zmq_world.run(server, until=lambda got: len(got) == 50)) == 50
        assert len(zmq_world.run(client, until=lambda got: len(got) == 50)) == 50
        many = attrs.evolve(PATIENT, poll_batch=3)
        slow = stack.enter_context(ServerWire(limits=many))
        client.send(slow.address, stat(0))
        zmq_world.run(client, slow, until=lambda got: got)
        for number in range(20):
            say(client, slow.address, stat(number))
        client.poll(50)
        # The messages are read in several batches, without another wakeup.
        assert len(zmq_world.run(slow, until=lambda got: len(got) == 20)) == 20
