"""Lease expiry: which holders it affects, whose clock decides, and what happens to the data."""

from collections.abc import Callable
from typing import Any

from pinfold.core import commands as commands
from pinfold.core import orders, requests
from pinfold.core.client import Client
from pinfold.core.client.calls import Done, Failed, GetGroup, ReadRoute
from pinfold.core.client.state import Degradation
from pinfold.core.directory import Directory
from pinfold.core.effects import LoadBlocks, Ready, ReleaseInstance
from pinfold.core.ids import NodeName, Reason, SessionId
from pinfold.core.node import Node
from tests.cases.embedded_world import Cluster
from tests.cases.embedded_world import group_id_of as cluster_group_id
from tests.cases.helpers import make_fetch_response, make_small_node, occupied_slots
from tests.support.client_harness import (
    ClientHarness,
    make_blocks,
    make_config,
    make_pinned_response,
    make_put_op,
)
from tests.support.directory_harness import CLIENT, N1, N2, DirectoryHarness, group_id_of
from tests.support.node_harness import (
    READER,
    NodeHarness,
    block_content,
    make_copy_id,
    make_fetch,
    make_read,
    make_spec,
    manifest_of,
)
from tests.support.node_harness import STORE as NODE_STORE

C1, C2, C3, C4, C5 = (make_copy_id(number) for number in range(1, 6))
LEASE_MS = 4_000
NODES = (N1, N2)


def remaining_lease_ms(world: DirectoryHarness, session: SessionId) -> int:
    """Return the remaining time of a session's lease, on the directory's clock."""
    assert session in world.state.leases.session_due
    return world.state.leases.session_due[session] - world.state.meta.clock_ms


def test_c52_failovers_extend_a_lease_only_once() -> None:
    """etcd #13294, #17132 (fixed by #13491).

    Every failover reset leases to their full duration, so a dead owner's lease lasted as long as
    the leader kept changing. The checkpoint that should have prevented this was lost at the third
    failover.

    In pinfold, time counts only while a directory runs. The first failover after a holder's last
    renewal grants one full lease, because the renewal's age is unknown, and persists the deadline.
    Later failovers grant no more time, however many and short the terms are. A renewal restarts the
    full lease.

    Source: etcd-io/etcd issue #13294, #17132 (PR #13491). Checks: HOLD-2, DUR-1; Directory restart
    and restore.
    """
    world = DirectoryHarness(*NODES)
    world.put("G", N1)
    dead = world.open_session(lease_ms=LEASE_MS)
    world.pin("G", dead)
    renewed = world.open_session(lease_ms=LEASE_MS)
    deadlines: dict[SessionId | NodeName, set[int]] = {dead: set(), N1: set()}
    starts: list[int] = []
    while dead in world.state.sessions or world.state.nodes[N1].alive:
        for _ in range(3):
            world.now += 500
            world.send_request(commands.KeepAlive(CLIENT, "k", renewed))
            world.send_heartbeat(N2)
            world.tick()
        world.restart(pause_ms=3_600_000)  # downtime does not count against leases
        assert remaining_lease_ms(world, renewed) == LEASE_MS
        assert (
            world.state.leases.node_due[N2] - world.state.meta.clock_ms
            == world.config.node_lease_ms
        )
        for holder, deadline in (
            (dead, world.state.leases.session_due.get(dead)),
            (N1, world.state.leases.node_due.get(N1)),
        ):
            deadlines[holder] |= {deadline} if deadline is not None else set()
        starts.append(world.state.meta.clock_ms)
    assert deadlines == {dead: {starts[0] + LEASE_MS}, N1: {starts[0] + world.config.node_lease_ms}}
    assert [start - starts[0] for start in starts] == [0, 1_500, 3_000, LEASE_MS]
    assert world.state.holds == {}
    for _ in range(3):
        world.restart()
        assert dead not in world.state.sessions
        assert not world.state.nodes[N1].alive
        world.expect_refusal(commands.Pin(group_id_of("G")), "SessionEnded", dead)


def test_c52_lease_expires_despite_frequent_directory_restarts() -> None:
    """etcd #17132.

    A lease's progress was lost whenever a leader died before the next checkpoint. In this test,
    each term is shorter than the lease, and its ticks change only the time.
    """
    world = DirectoryHarness(*NODES)
    world.put("G", N1)
    dead = world.open_session(lease_ms=LEASE_MS)
    world.pin("G", dead)
    terms = 0
    while dead in world.state.sessions:
        world.restart()
        for _ in range(3):
            world.tick(500)
        terms += 1
        assert terms <= 1 + LEASE_MS // world.config.lease_save_ms
    # Each term lasts 1,500 ms, but the directory saves its clock only after the first 1,000 ms. So
    # each term uses up 1,000 ms of the lease.
    assert terms == LEASE_MS // world.config.lease_save_ms
    assert world.state.holds == {}


def test_c54_read_that_outlasts_its_lease_never_returns_wrong_data() -> None:
    """Mooncake #850 (fixed by #778).

    A short lease protected readers. A slow transfer outlived the lease, the object was evicted and
    its memory reused, and the reader returned another object's data as a success. A check after the
    copy narrows the window.

    In pinfold, a running read is a guard: its data stays until the read ends, regardless of lease,
    hold or record. Checksums are verified before data is returned, and a route to an earlier copy
    finds nothing.

    Source: kvcache-ai/Mooncake issue #850 (fix PR #778). Checks: USE-1, BYTES-1; Reads; Guards.
    """
    node = make_small_node(4)
    node.put(C1, "G")
    node.step(make_read(C1))
    load = node.oldest_operation(LoadBlocks)
    read_slots = occupied_slots(node, C1)
    node.tick(3_600_000)  # long enough for every lease to expire
    node.send_order(orders.Free(C1))
    node.put(C2, "H")
    assert not occupied_slots(node, C2) & read_slots
    node.reserve(C3, "I")
    assert occupied_slots(node, C3) == set()  # no space: the slots being read are not reused
    assert not node.pending_operations(ReleaseInstance)
    node.complete_io(load)
    assert node.sent_responses(requests.Blocks)[-1].data == (
        block_content("G", 0),
        block_content("G", 1),
    )

    # Even if the data is overwritten during the read, the reader gets an error instead.
    node = make_small_node(4)
    node.put(C1, "G")
    node.step(make_read(C1))
    node.corrupt_blocks(node.node.state.copies[C1].places[0].instance)
    node.complete_io(node.oldest_operation(LoadBlocks))
    (response,) = node.sent_responses(requests.NodeRefused) or [None]
    assert response is not None
    assert response.refusal.reason == "Corrupt"

    cluster = Cluster("n1", "n2")
    cluster.connect_client("b")
    first = cluster.put("G", node="n1").copy
    assert cluster.get("G", "client/b") == ""
    cluster.run_command(commands.Evict(cluster_group_id("G")))
    cluster.advance(1_000)
    # Put the group again on another node. The reader still has the old route.
    second = cluster.put("G", node="n2").copy
    assert cluster.get("G", "client/b") == ""
    assert second > first
    assert cluster.client_state_machine("client/b").state.counters["stale_routes"] == 1


def skip_telling_node_about_copy(node: NodeHarness) -> None:
    """Do nothing, so that the node does not know the copy."""


def put_copy_in_reserved_state(node: NodeHarness) -> None:
    node.reserve(C1, "G")


def put_copy_in_freeing_state(node: NodeHarness) -> None:
    node.put(C1, "G")
    node.step(make_read(C1, token="holds it"))
    node.send_order(orders.Free(C1))


def put_copy_in_failed_state(node: NodeHarness) -> None:
    node.send_order(make_fetch("G", C1, deadline_ms=1))
    node.tick(1)


CONDITIONS: dict[Callable[[NodeHarness], None], str] = {
    skip_telling_node_about_copy: "StaleCopy",
    put_copy_in_reserved_state: "NotVerified",
    put_copy_in_freeing_state: "Freeing",
    put_copy_in_failed_state: "StaleCopy",
}

READ_PATHS: dict[str, Any] = {
    "get": make_read(C1, 0, 1),
    "range get": make_read(C1, 1),
    "get by a node": requests.Read(make_fetch("G", C1).source_address, "t", C1, (0,)),
    "mapped get": requests.Acquire(READER, "t", "process:1/1", C1),
    "one-sided get": requests.Acquire(READER, "t", "peer:n2/1", C1, stay=True),
}


def test_c55_all_read_paths_give_the_same_refusal() -> None:
    """Mooncake #4239.

    The single read and one batch read checked the lease after the copy. The same-node fast path did
    not, and returned success for data that had been reclaimed.

    In pinfold, all read paths check the same conditions and give the same refusal: a client's read,
    a partial read, a node's fetch, a mapped read and a one-sided read. A spill of such a copy to a
    shared store fails too.

    Source: kvcache-ai/Mooncake issue #4239. Checks: BYTES-1, ROUTE-1; Reads; Guards.
    """
    for condition, verdict in CONDITIONS.items():
        verdicts = {}
        for path, request in READ_PATHS.items():
            node = make_small_node(8, stores=(NODE_STORE,))
            condition(node)
            node.expect_refusal(request, verdict)
            verdicts[path] = node.replies[-1][1].refusal.reason
            node.send_order(
                orders.Spill(C5, make_spec("G"), manifest_of("G"), C1, NODE_STORE, 1_000)
            )
            assert node.items_reported_to_directory()[-1].reason in (Reason.LOST, Reason.CORRUPT)
        assert set(verdicts.values()) == {verdict}

    # The client fails a refused read in the same way, whether it got the route from a pin, from its
    # route cache or from its caller.
    put = make_put_op("g")
    for route_source in ("pinned", "known route", "own route"):
        script = ClientHarness(route_attempts=1)
        script.call(1, GetGroup(put.spec.group, keep_pin=True))
        script.open_session()
        pin = script.take_command(commands.Pin)
        script.answer_command(pin, make_pinned_response(pin, put))
        if route_source != "pinned":
            script.step(make_blocks(script.take_message(requests.Read), put))
            route = script.client.state.routes[put.spec.group].route
            script.call(
                2, ReadRoute(route) if route_source == "own route" else GetGroup(put.spec.group)
            )
        script.refuse_node_request(script.take_message(requests.Read), "StaleCopy")
        assert isinstance(script.replies[1 if route_source == "pinned" else 2], Failed)


def test_c57_read_of_a_freed_copy_fails_with_recompute_action() -> None:
    """vLLM #21570 (in production: aws-do-eks #84, 8 of 42 requests served from released blocks).

    A producer freed held blocks after a timeout. A queued consumer read the freed memory without an
    error, and the client got a success.

    In pinfold, a read names a copy ID, and a node without that copy refuses the read. The call
    fails with the action "recompute". A client that renews its lease keeps its holds. A client that
    reads memory directly has a guard, which never times out.

    Source: vllm-project/vllm issue #21570 (field evidence: aws-samples/aws-do-eks PR #84). Checks:
    ROUTE-1, USE-1; Reads; Guards.
    """
    cluster = Cluster("n1", slots=4)
    cluster.connect_client("b", lease_ms=1_000, degradation=Degradation.RECOMPUTE, timeout_ms=500)
    cluster.connect_client("c", lease_ms=1_000, keep_session=True)
    cluster.put("G")
    held = cluster.call("client/b", GetGroup(cluster_group_id("G"), keep_pin=True))
    assert isinstance(held, Done)
    kept = cluster.call("client/c", GetGroup(cluster_group_id("G"), keep_pin=True))
    assert isinstance(kept, Done)
    cluster.wire.partition_peers("client/b", "directory/0")
    cluster.advance(3_000)
    # Only client/c has renewed its lease.
    assert [hold.session for hold in cluster.state.holds] == [kept.value.hold.session]
    assert cluster.run_command(commands.Evict(cluster_group_id("G"))) == "Pinned"
    cluster.run_command(commands.Unpin(kept.value.hold), "client/c")
    cluster.run_command(commands.Evict(cluster_group_id("G")))
    cluster.advance(1_000)
    cluster.put("H")
    cluster.put("I")  # reuses the slots of G
    late = cluster.call("client/b", ReadRoute(held.value.route))
    assert isinstance(late, Failed)
    assert (late.refusal.reason, late.action) == ("StaleCopy", "recompute")
    cluster.wire.heal_all_partitions()
    cluster.advance(5_000)
    again = cluster.call("client/b", GetGroup(cluster_group_id("G")))
    assert isinstance(again, Failed)
    assert again.action == "recompute"

    node = make_small_node(4)
    node.put(C1, "G")
    node.step(requests.Acquire(READER, "g", "peer:n2/1", C1))
    node.send_order(orders.Free(C1))
    node.tick(3_600_000)
    node.put(C2, "H")
    node.reserve(C3, "I")
    assert occupied_slots(node, C3) == set()
    assert tuple(
        node.stored_blocks(node.node.state.copies[C1].places[0].instance, make_spec("G"))
    ) == (block_content("G", 0), block_content("G", 1))
    assert NodeName("n1") == held.value.route.node


RecordedStep = tuple[Any, int, Ready]


def record_directory_trace() -> tuple[Callable[[], Any], list[RecordedStep], int]:
    world = DirectoryHarness(N1, N2)
    log: list[RecordedStep] = []
    step = world.step

    def record_step(event: Any) -> Ready:
        ready = step(event)
        log.append((event, world.now, ready))
        return ready

    world.step = record_step  # type: ignore[method-assign]
    base = world.directory.copy()
    world.put("G")
    world.start_move("G")
    world.advance(4_000, alive=False)
    return base.copy, log, world.now


def record_node_trace() -> tuple[Callable[[], Any], list[RecordedStep], int]:
    node = NodeHarness()
    node.now = 100_000
    log: list[RecordedStep] = []
    base = node.node.copy()
    step = node.step

    def record_step(event: Any) -> Ready:
        ready = step(event)
        log.append((event, node.now, ready))
        return ready

    node.step = record_step  # type: ignore[method-assign]
    node.register()
    node.put(C1, "G")
    node.send_order(make_fetch("H", C2, deadline_ms=2_000))
    for _ in range(5):
        node.tick(700)
    node.expect_no_change(make_fetch_response(node, "H"))
    return base.copy, log, node.now


def record_client_trace() -> tuple[Callable[[], Any], list[RecordedStep], int]:
    script = ClientHarness()
    script.now = 100_000
    script.client = Client(make_config())
    base = script.client.copy()
    log: list[RecordedStep] = []
    step = script.step

    def record_step(event: Any) -> Ready:
        ready = step(event)
        log.append((event, script.now, ready))
        return ready

    script.step = record_step  # type: ignore[method-assign]
    script.call(1, GetGroup(make_put_op("g").spec.group, keep_pin=True))
    script.open_session()
    script.advance(12_000)
    return base.copy, log, script.now


def test_c59_clock_offsets_do_not_change_behavior() -> None:
    """vLLM #47021.

    A peer's expiry time was an instant on its own clock and unknown to the reader, whose second
    conversation round read reused blocks. The fix sends the expiry time, and converts it with a
    measured offset and a margin.

    In pinfold, messages carry only durations, so there is nothing to convert. With its clock
    shifted by a minute either way, each state machine produces the same outputs. A forward jump of
    the clock counts as `max_step_ms`, and a backward jump as zero.

    Source: vllm-project/vllm PR #47021. Checks: DET-1; Fencing; Directory restart and restore.
    """
    for record_trace in (record_directory_trace, record_node_trace, record_client_trace):
        make_machine, log, _ = record_trace()
        assert len(log) > 10
        for offset in (-60_000, -1, 7, 60_000):
            machine = make_machine()
            if isinstance(machine, Directory):
                machine.state.last_now = (
                    None if machine.state.last_now is None else machine.state.last_now + offset
                )
            assert isinstance(machine, Directory | Node | Client)
            for event, now, ready in log:
                replayed = machine.step(event, now + offset)
                assert (replayed.send, replayed.transfer, replayed.reply) == (
                    ready.send,
                    ready.transfer,
                    ready.reply,
                )
                if ready.alarm is not None:
                    assert replayed.alarm == ready.alarm + offset

    world = DirectoryHarness(N1, N2)
    session = world.open_session(lease_ms=3_000)
    world.put("G")
    before = world.state.meta.clock_ms
    world.now += 3_600_000  # the clock jumps, or the process was paused for an hour
    world.tick()
    assert world.state.meta.clock_ms - before == world.config.max_step_ms
    world.now -= 7_200_000
    world.tick()
    assert world.state.meta.clock_ms - before == world.config.max_step_ms
    assert session in world.state.sessions
    assert all(node.alive for node in world.state.nodes.values())
    world.start_move("G")
    (fetch,) = world.sent_orders(orders.Fetch)
    assert 0 < fetch.deadline_ms <= world.config.move_ms
