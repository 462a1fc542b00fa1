"""Sender checks in the node loop: orders must come from the directory, requests from their
client.
"""

import io
from typing import Any

import pytest
from attrs import evolve

from pinfold.core import events, orders, requests
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Peer, Reason
from pinfold.core.node.state import Copy
from pinfold.core.plain import INT_MAX
from pinfold.core.reports import Condition
from pinfold.loops.logs import RATE_LIMIT_COUNT, Log, make_log
from pinfold.loops.node import authorization
from pinfold.loops.node.loop import SILENCE_MS, NodeLoop
from pinfold.loops.roles import Roles
from pinfold.processes.node import NodeProcess
from pinfold.processes.serving import ProcessHost
from pinfold.settings.sources import load
from pinfold.transport.base import Counters
from pinfold.transport.keys import Allowlist
from tests.loops.test_roles import KEYS, PEERS
from tests.support.node_harness import make_spec

DIRECTORY = Peer("tcp://127.0.0.1:1")
NODE_ADDRESS = Peer("tcp://127.0.0.1:2")
UNKNOWN_PEER = Peer("client/stranger")
COPY = CopyId(0, 1, 0)


class RecordingWire(list[tuple[str, Any]]):
    """A fake transport that is also the list of its sent messages."""

    address = NODE_ADDRESS
    ready_fds = ()
    socket_problem = ""
    counters = Counters()
    unreachable_events: tuple[events.PeerUnreachable, ...] = ()
    arrived: tuple[tuple[Peer, Any], ...] = ()

    def __init__(self) -> None:
        self.counters = Counters()

    def send(self, target: str, message: Any) -> None:
        self.append((target, message))

    def offer_streams(self, streams):
        pass

    def wake(self):
        pass

    def unsent_bytes(self):
        return {}

    def poll(self, *_: Any) -> Any:
        arrived, self.arrived = self.arrived, ()
        return arrived

    def unreachable(self) -> Any:
        return self.unreachable_events

    connections = streams = None

    def take_problems(self) -> Any:
        return ()


class IdleExecutor:
    """A storage executor that is never given any work."""

    def fileno(self) -> int:
        return -1

    def poll(self) -> Any:
        return ()


@pytest.fixture(name="wire")
def recording_transport_fixture() -> RecordingWire:
    return RecordingWire()


@pytest.fixture(name="loop")
def loop_fixture(wire: Any) -> NodeLoop:
    """A node loop that is registered as incarnation 5."""
    process = NodeProcess(
        load({"node.name": "n", "node.directories": DIRECTORY}).settings,
        make_log("node", level="error"),
    )
    executor: Any = IdleExecutor()
    loop = process.make_loop(ProcessHost(), wire, executor)
    loop.step(events.Tick())
    loop._on_message(DIRECTORY, orders.Registered(0, 1, NodeName("n"), process.boot, 5, 1_000))
    assert loop.machine.state.link.registered
    loop.run_once()
    wire.clear()
    return loop


def test_node_accepts_orders_only_from_the_directory(loop: NodeLoop, wire: RecordingWire) -> None:
    order = orders.Order(0, 1, 5, 1, orders.Free(CopyId(0, 1, 0)))
    for source in (UNKNOWN_PEER, NODE_ADDRESS, Peer("tcp://127.0.0.1:3")):
        loop._on_message(source, order)
        loop._on_message(source, orders.FencedOff(0, 1, 5, "another boot"))
        loop._on_message(
            source, orders.Registered(0, 1, NodeName("n"), loop.machine.boot, 6, 1_000)
        )
    link = loop.machine.state.link
    assert (link.number, link.incarnation, loop.machine.state.fenced) == (0, 5, False)
    assert loop.stats.counts["dropped"] == 9
    loop._on_message(DIRECTORY, order)
    assert loop.machine.state.link.number == 1


def test_client_reads_take_priority_over_node_fetches(
    loop: NodeLoop, wire: RecordingWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Fetches by other nodes run last, and only a few per iteration, so a drain cannot stall
    readers.
    """
    copy = CopyId(0, 1, 0)
    node = Peer("tcp://127.0.0.1:3")
    stepped = list[Any]()
    monkeypatch.setattr(loop, "step", stepped.append)
    loop.machine.config = evolve(loop.machine.config, fetch_bytes=1)
    loop.machine.state.copies[copy] = Copy(copy, make_spec("a"), Condition.VERIFIED, ())
    fetches = [requests.Read(node, str(number), copy, (0,), patient=True) for number in range(2)]
    read = requests.Read(UNKNOWN_PEER, "r", copy, (0,))
    wire.arrived = (*[(node, fetch) for fetch in fetches], (UNKNOWN_PEER, read))
    loop.run_once()
    assert stepped == [read, fetches[0]]
    assert loop.next_wakeup_ms == 0
    loop.run_once()
    assert stepped == [read, *fetches]


def test_peer_unreachable_event_reaches_the_state_machine(
    loop: NodeLoop, wire: RecordingWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    wire.unreachable_events = (events.PeerUnreachable(NODE_ADDRESS),)
    stepped = []
    monkeypatch.setattr(loop, "step", stepped.append)
    loop.run_once()
    assert stepped[0] == wire.unreachable_events[0]


def test_unresponsive_directory_is_logged_repeatedly(
    loop: NodeLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = loop.now()
    log_stream = io.StringIO()
    loop.log = Log("node", stream=log_stream)
    monkeypatch.setattr(ProcessHost, "clock_us", lambda _: now * 1_000)
    for _ in range(21):
        now += SILENCE_MS // 10
        loop.run_once()
    assert (
        log_stream.getvalue().count(f"node.standbys  peer={DIRECTORY} advertise={NODE_ADDRESS}")
        == 2
    )
    loop._on_message(DIRECTORY, orders.HeartbeatSeen(0, 1, 5, False))
    for _ in range(9):
        now += SILENCE_MS // 10
        loop.run_once()
    assert log_stream.getvalue().count("is not responding") == 2
    now += 10 * SILENCE_MS
    loop.run_once()
    assert log_stream.getvalue().count("is not responding") == 2, "the node itself was stalled"


def test_disk_error_logging_is_rate_limited(loop: NodeLoop) -> None:
    log_stream = io.StringIO()
    loop.log = Log("node", stream=log_stream)
    for job in range(1_000):
        loop.step(events.WorkFailed(job, NO_COPY, Reason.FAILED, "Read-only file system"))
    assert log_stream.getvalue().count("Read-only file system") == RATE_LIMIT_COUNT


def test_node_drops_a_request_with_a_spoofed_client_id(loop: NodeLoop, wire: RecordingWire) -> None:
    wire.arrived = ((UNKNOWN_PEER, requests.NodeStat(Peer("client/a"), "t")),)
    loop.run_once()
    assert wire == []
    wire.arrived = ((Peer("client/a"), requests.NodeStat(Peer("client/a"), "t")),)
    loop.run_once()
    assert [target for target, _ in wire] == ["client/a"]


@pytest.mark.parametrize("times", [INT_MAX, -1])
def test_node_ignores_out_of_range_read_counts(
    loop: NodeLoop, wire: RecordingWire, times: int
) -> None:
    loop.machine.state.copies[COPY] = Copy(COPY, make_spec("a"), Condition.VERIFIED, ())
    wire.arrived = tuple(
        [(UNKNOWN_PEER, requests.HaveRead(UNKNOWN_PEER, ((COPY, count),))) for count in (3, times)]
    )
    loop.run_once()
    assert loop.machine.state.reads == {COPY: 3}
    assert loop.stats.flatten_metrics()["hits.DRAM"] == 3


def test_relayed_run_is_read_only_by_its_tenant(loop: NodeLoop) -> None:
    spec = make_spec("a")
    notice = orders.Relay(0, COPY, NodeName("cold"), spec, b"m")
    loop._on_message(UNKNOWN_PEER, notice)
    assert not loop.machine.state.relays
    loop._roles = Roles(Allowlist(lambda: {key.public: role for role, key in KEYS.items()}))
    client = PEERS["client:a"]
    for tenant, loads in (("b", 0), ("a", 1)):
        notice.spec = evolve(spec, key=evolve(spec.key, tenant=tenant))
        loop._on_message(DIRECTORY, notice)
        loop._on_message(client, requests.Read(client, "t", COPY, (0,)))
        assert len(loop.machine.state.ops) == loads


def test_node_accepts_blocks_only_from_the_fetch_source(loop: NodeLoop) -> None:
    state = loop.machine.state
    job: Any = type("Job", (), {"source_address": NODE_ADDRESS})()
    state.fetch_tokens["token"] = NO_COPY
    state.jobs[NO_COPY] = job
    blocks = requests.Blocks(NodeName("m"), "token", NO_COPY, (), (), "", (), 0, ())  # type: ignore[arg-type]
    assert not authorization._is_sender_allowed(loop.machine.state, UNKNOWN_PEER, blocks)
    assert authorization._is_sender_allowed(loop.machine.state, NODE_ADDRESS, blocks)


def test_fenced_node_exits_with_code_5(loop: NodeLoop, wire: RecordingWire) -> None:
    wire.arrived = ((DIRECTORY, orders.FencedOff(0, 1, 5, "another boot")),)
    assert loop.run_once() == 5
