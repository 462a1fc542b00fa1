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
from pinfold.loops.node import SILENCE_MS, NodeLoop
from pinfold.processes.node import NodeProcess
from pinfold.processes.serving import ProcessHost
from pinfold.settings.sources import load
from pinfold.transport.base import Counters
from tests.support.node_harness import spec_of

DIRECTORY, OWN, STRANGER = (
    Peer("tcp://127.0.0.1:1"),
    Peer("tcp://127.0.0.1:2"),
    Peer("client/stranger"),
)
COPY = CopyId(0, 1, 0)


class Sent(list[tuple[str, Any]]):
    """A fake transport that is also the list of its sent messages."""

    address = OWN
    ready_fds = ()
    counters = Counters()
    away: tuple[events.PeerUnreachable, ...] = ()
    arrived: tuple[tuple[Peer, Any], ...] = ()

    def __init__(self) -> None:
        self.counters = Counters()

    def send(self, target: str, message: Any) -> None:
        self.append((target, message))

    def unsent_bytes(self):
        return {}

    def poll(self, *_: Any) -> Any:
        arrived, self.arrived = self.arrived, ()
        return arrived

    def unreachable(self) -> Any:
        return self.away

    def take_problems(self) -> Any:
        return ()


class Idle:
    """A storage executor that is never given any work."""

    def fileno(self) -> int:
        return -1

    def poll(self) -> Any:
        return ()


@pytest.fixture(name="wire")
def wire_fixture() -> Sent:
    return Sent()


@pytest.fixture(name="loop")
def loop_fixture(wire: Any) -> NodeLoop:
    """A node loop that is registered as incarnation 5."""
    process = NodeProcess(
        load({"node.name": "n", "node.directories": DIRECTORY}).settings,
        make_log("node", level="error"),
    )
    work: Any = Idle()
    loop = process.make_loop(ProcessHost(), wire, work)
    loop.step(events.Tick())
    loop._on_message(DIRECTORY, orders.Registered(0, 1, NodeName("n"), process.boot, 5, 1_000))
    assert loop.machine.state.links[0].registered
    loop.run_once()
    wire.clear()
    return loop


def test_an_order_is_taken_from_the_directory_only(loop: NodeLoop, wire: Sent) -> None:
    order = orders.Order(0, 1, 5, 1, orders.Free(CopyId(0, 1, 0)))
    for source in (STRANGER, OWN, Peer("tcp://127.0.0.1:3")):
        loop._on_message(source, order)
        loop._on_message(source, orders.FencedOff(0, 1, 5, "another boot"))
        loop._on_message(
            source, orders.Registered(0, 1, NodeName("n"), loop.machine.boot, 6, 1_000)
        )
    link = loop.machine.state.links[0]
    assert (link.number, link.incarnation, loop.machine.state.fenced) == (0, 5, False)
    assert loop.stats.counts["dropped"] == 9
    loop._on_message(DIRECTORY, order)
    assert loop.machine.state.links[0].number == 1


def test_who_fetches_reads_after_everybody_else_and_little_in_a_turn(
    loop: NodeLoop, wire: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Fetches by other nodes run last, and only a few per iteration, so a drain cannot stall
    readers.
    """
    copy, node, stepped = CopyId(0, 1, 0), Peer("tcp://127.0.0.1:3"), list[Any]()
    monkeypatch.setattr(loop, "step", stepped.append)
    loop.machine.config = evolve(loop.machine.config, fetch_bytes=1)
    loop.machine.state.copies[copy] = Copy(copy, spec_of("a"), Condition.VERIFIED, ())
    fetches = [requests.Read(node, str(number), copy, (0,), patient=True) for number in range(2)]
    read = requests.Read(STRANGER, "r", copy, (0,))
    wire.arrived = (*[(node, fetch) for fetch in fetches], (STRANGER, read))
    loop.run_once()
    assert stepped == [read, fetches[0]]
    assert loop.next_wakeup_ms == 0
    loop.run_once()
    assert stepped == [read, *fetches]


def test_what_the_wire_says_of_peers_that_are_away_reaches_the_machine(
    loop: NodeLoop, wire: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    wire.away, stepped = (events.PeerUnreachable(OWN),), []
    monkeypatch.setattr(loop, "step", stepped.append)
    loop.run_once()
    assert stepped[0] == wire.away[0]


def test_a_directory_that_does_not_answer_is_named_again_and_again(
    loop: NodeLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, said = loop.now(), io.StringIO()
    loop.log = Log("node", stream=said)
    monkeypatch.setattr(ProcessHost, "clock_us", lambda _: now * 1_000)
    for _ in range(21):
        now += SILENCE_MS // 10
        loop.run_once()
    assert said.getvalue().count(f"node.standbys  peer={DIRECTORY} advertise={OWN}") == 2
    loop._on_message(DIRECTORY, orders.HeartbeatSeen(0, 1, 5, False))
    for _ in range(9):
        now += SILENCE_MS // 10
        loop.run_once()
    assert said.getvalue().count("is not responding") == 2
    now += 10 * SILENCE_MS
    loop.run_once()
    assert said.getvalue().count("is not responding") == 2, "the node itself was stalled"


def test_a_disk_that_refuses_everything_does_not_fill_another_one_with_logs(loop: NodeLoop) -> None:
    said = io.StringIO()
    loop.log = Log("node", stream=said)
    for job in range(1_000):
        loop.step(events.WorkFailed(job, NO_COPY, Reason.FAILED, "Read-only file system"))
    assert said.getvalue().count("Read-only file system") == RATE_LIMIT_COUNT


def test_nobody_asks_a_node_for_another_client(loop: NodeLoop, wire: Sent) -> None:
    wire.arrived = ((STRANGER, requests.NodeStat(Peer("client/a"), "t")),)
    loop.run_once()
    assert wire == []
    wire.arrived = ((Peer("client/a"), requests.NodeStat(Peer("client/a"), "t")),)
    loop.run_once()
    assert [target for target, _ in wire] == ["client/a"]


@pytest.mark.parametrize("times", [INT_MAX, -1])
def test_nobody_keeps_a_node_from_its_heartbeats(loop: NodeLoop, wire: Sent, times: int) -> None:
    loop.machine.state.copies[COPY] = Copy(COPY, spec_of("a"), Condition.VERIFIED, ())
    wire.arrived = tuple(
        [(STRANGER, requests.HaveRead(STRANGER, ((COPY, told),))) for told in (3, times)]
    )
    loop.run_once()
    assert loop.machine.state.reads == {COPY: 3}
    assert loop.stats.flatten()["hits.DRAM"] == 3


def test_blocks_come_from_the_node_that_was_asked(loop: NodeLoop) -> None:
    state = loop.machine.state
    asked: Any = type("Job", (), {"source_address": OWN})()
    state.fetch_tokens["token"], state.jobs[NO_COPY] = NO_COPY, asked
    blocks = requests.Blocks(NodeName("m"), "token", NO_COPY, (), (), "", (), 0, ())  # type: ignore[arg-type]
    assert not loop._is_sender_allowed(STRANGER, blocks)
    assert loop._is_sender_allowed(OWN, blocks)


def test_a_node_whose_name_another_one_has_now_ends_with_5(loop: NodeLoop, wire: Sent) -> None:
    wire.arrived = ((DIRECTORY, orders.FencedOff(0, 1, 5, "another boot")),)
    assert loop.run_once() == 5
