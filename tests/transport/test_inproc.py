"""Tests of the in-process transport: configured faults, determinism and message accounting."""

import itertools
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core import orders, requests
from pinfold.core.ids import CopyId, Peer
from pinfold.transport.base import Limits, MisuseError
from pinfold.transport.inproc import NO_FAULTS, Faults, InprocWire, Port

ROOT = Path(__file__).resolve().parents[2]


def stat(number: int) -> requests.NodeStat:
    return requests.NodeStat(Peer("a"), str(number))


def pair(**options: Any) -> tuple[InprocWire, Port]:
    """Return a transport with peers `a` and `b`, and the port of `a`."""
    wire = InprocWire(**options)
    wire.port("b")
    return wire, wire.port("a")


def balanced(wire: InprocWire) -> bool:
    """Return whether the counters account for every message that was sent or duplicated."""
    c = wire.counters
    return (
        c.sent + c.duplicated
        == c.delivered + c.lost + c.cut + c.unreachable + c.refused_full + wire.in_flight
    )


def tokens(wire: InprocWire, now_ms: int = 10**9) -> list[int]:
    """Deliver all messages that are due by `now_ms`, and return their tokens."""
    return [int(delivery.message.token) for delivery in wire.deliver_until(now_ms)]


def test_a_perfect_wire_delivers_everything_at_once_and_in_order() -> None:
    wire, a = pair()
    for number in range(100):
        a.send("b", stat(number))
    assert wire.next_arrival_ms == 0
    assert tokens(wire, 0) == list(range(100))
    assert wire.next_arrival_ms is None
    assert wire.deliver_next() is None


def test_nothing_arrives_before_its_time() -> None:
    wire, a = pair(faults=Faults(delay_ms=(5, 5)), now_ms=100)
    a.send("b", stat(1))
    assert wire.deliver_until(104) == []
    (delivery,) = wire.deliver_until(105)
    assert (delivery.at_ms, delivery.source, delivery.target) == (105, "a", "b")
    a.send("b", stat(2))
    assert wire.deliver_next() is not None
    assert wire.now_ms == 110


def test_without_reordering_a_link_keeps_its_order_whatever_the_delays() -> None:
    wire, a = pair(seed=3, faults=Faults(delay_ms=(0, 50), duplicate=0.0))
    for number in range(200):
        a.send("b", stat(number))
    assert tokens(wire) == list(range(200))


def test_faults_are_as_frequent_as_they_were_asked_to_be() -> None:
    wire, a = pair(seed=1, faults=Faults(loss=0.2, duplicate=0.1, reorder=0.25, delay_ms=(1, 20)))
    for number in range(5_000):
        wire.now_ms = number
        a.send("b", stat(number))
    arrived = tokens(wire)
    counters = wire.counters
    assert 900 < counters.lost < 1_100
    assert 330 < counters.duplicated < 470
    assert len(arrived) == 5_000 - counters.lost + counters.duplicated
    overtaken = sum(later < earlier for earlier, later in itertools.pairwise(arrived))
    assert overtaken > 500
    assert balanced(wire)


def test_each_link_and_direction_has_its_own_faults_and_its_own_luck() -> None:
    def run(extra: int) -> list[int]:
        wire, a = pair(seed=5, faults=Faults(loss=0.5))
        wire.port("c")
        wire.set_faults("a", "c", NO_FAULTS)
        for number in range(50):
            a.send("b", stat(number))
            for _ in range(extra):
                a.send("c", stat(number))
        got = wire.deliver_until(0)
        assert sum(delivery.target == "c" for delivery in got) == 50 * extra
        return [int(delivery.message.token) for delivery in got if delivery.target == "b"]

    assert run(0) == run(3)


def test_a_partition_may_be_one_way() -> None:
    wire, a = pair()
    b = wire.port("c")
    wire.cut("a", "c", one_way=True)
    a.send("c", stat(1))
    b.send("a", stat(2))
    assert tokens(wire) == [2]
    wire.heal("c", "a")
    a.send("c", stat(3))
    assert tokens(wire) == [3]
    assert (wire.counters.cut, balanced(wire)) == (1, True)


def test_a_partition_loses_what_is_sent_and_what_is_on_its_way_until_it_heals() -> None:
    wire, a = pair(faults=Faults(delay_ms=(5, 5)))
    wire.port("c")
    a.send("b", stat(1))
    wire.cut("b", "a")
    a.send("b", stat(2))
    a.send("c", stat(3))
    assert tokens(wire, 50) == [3]
    assert wire.counters.cut == 2
    assert a.unreachable() == []  # a partition is not reported to the sender
    wire.heal("a", "b")
    a.send("b", stat(4))
    assert tokens(wire, 100) == [4]
    wire.cut("a", "b")
    wire.heal_all()
    a.send("b", stat(5))
    assert tokens(wire, 200) == [5]
    assert balanced(wire)


def test_time_does_not_run_ahead_over_messages_that_a_partition_ate() -> None:
    wire, a = pair(faults=Faults(delay_ms=(5, 5)))
    a.send("b", stat(1))
    wire.set_faults("a", "b", Faults(delay_ms=(500, 500)))
    a.send("b", stat(2))
    wire.cut("a", "b")
    assert wire.deliver_until(10) == []
    assert wire.now_ms == 10


def test_a_peer_that_is_not_there_is_told_to_be_unreachable_once() -> None:
    wire, a = pair()
    a.send("b", stat(0))
    wire.remove("b")
    for number in range(3):
        a.send("b", stat(number))
        a.send("nobody", stat(number))
    assert [event.peer for event in a.unreachable()] == ["b", "nobody"]
    assert a.unreachable() == []
    assert wire.deliver_until(0) == []
    wire.port("b")
    a.send("b", stat(9))
    assert tokens(wire, 0) == [9]
    assert balanced(wire)


def test_two_peers_of_one_name_are_refused() -> None:
    wire, _ = pair()
    with pytest.raises(MisuseError, match="already has a port"):
        wire.port("a")


def test_the_wire_is_bounded_and_says_so() -> None:
    wire, a = pair(limits=Limits(in_flight_max=3))
    for number in range(5):
        a.send("b", stat(number))
    assert wire.counters.refused_full == 2
    assert [event.peer for event in a.unreachable()] == ["b"]
    assert tokens(wire) == [0, 1, 2]
    assert balanced(wire)


def test_pump_runs_conversations_and_stops_those_without_end() -> None:
    wire = InprocWire(faults=Faults(delay_ms=(2, 2)))
    ports: dict[str, Port] = {}
    heard: list[tuple[str, int, int]] = []

    def handler(name: str, other: str, until: int) -> Any:
        def handle(source: str, message: Any) -> None:
            number = int(message.token)
            heard.append((source, number, wire.now_ms))
            if number < until:
                ports[name].send(other, stat(number + 1))

        return handle

    ports["a"] = wire.port("a", handler("a", "b", 4))
    ports["b"] = wire.port("b", handler("b", "a", 4))
    ports["a"].send("b", stat(1))
    assert wire.dispatch_until(5) == 2
    assert wire.dispatch_until(100) == 2
    assert heard == [("a", 1, 2), ("b", 2, 4), ("a", 3, 6), ("b", 4, 8)]
    wire.set_all_faults(NO_FAULTS)
    wire.remove("b")
    ports["b"] = wire.port("b", handler("b", "a", 10**9))
    wire.remove("a")
    ports["a"] = wire.port("a", handler("a", "b", 10**9))
    ports["a"].send("b", stat(1))
    with pytest.raises(MisuseError, match="no quiescence"):
        wire.dispatch_until(100, deliveries_max=50)


def test_through_the_codec_bytes_arrive_as_views_and_what_cannot_travel_is_refused() -> None:
    wire, a = pair(through_codec=True)
    write = requests.Write(
        Peer("a"), "t", CopyId(0, 1, 0), (0, 1), (7, 8), (b"abc", bytearray(b"de"))
    )
    a.send("b", write)
    a.send("b", orders.Order(0, 1, 1, 1, orders.Free(CopyId(0, 1, 0))))
    first, second = wire.deliver_until(0)
    assert first.message is not write
    assert [bytes(view) for view in first.message.data] == [b"abc", b"de"]
    assert isinstance(second.message.body, orders.Free)
    with pytest.raises(MisuseError):
        a.send("b", object())


def test_faults_that_make_no_sense_are_refused() -> None:
    for wrong in (
        {"loss": 1.1},
        {"duplicate": -0.1},
        {"delay_ms": (5, 1)},
        {"delay_ms": (-1, 1)},
        {"reorder_ms": -1},
    ):
        with pytest.raises(ValueError, match=r"probabilities|delays"):
            Faults(**wrong)  # type: ignore[arg-type]


SCRIPT = """
from pinfold.core.requests import NodeStat
from pinfold.transport.inproc import Faults, InprocWire
wire = InprocWire(seed=11, faults=Faults(loss=0.2, duplicate=0.2, reorder=0.3, delay_ms=(0, 30)))
names = ["directory/0", "node/n1", "node/n2", "client/x"]
ports = {name: wire.port(name) for name in names}
for number in range(400):
    wire.now_ms = number
    source, target = names[number % 4], names[(number * 7 + 1) % 4]
    ports[source].send(target, NodeStat(source, str(number)))
for d in wire.deliver_until(10_000):
    print(d.at_ms, d.source, d.target, d.message.token)
print(wire.counters)
"""


GOLDEN = ["1 directory/0 node/n1 0", "5 node/n1 directory/0 1", "14 client/x node/n2 3"]


def test_the_same_seed_gives_the_same_run_under_any_hash_seed() -> None:
    def run(hash_seed: str) -> str:
        env = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)}
        return subprocess.run(
            [sys.executable, "-c", SCRIPT],
            env=env,
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        ).stdout

    runs = {run(hash_seed) for hash_seed in ("0", "1", "4242")}
    assert len(runs) == 1
    # Golden output: other Python versions and later versions of this transport must draw the same
    # random numbers.
    assert runs.pop().splitlines()[:3] == GOLDEN


@given(
    st.integers(0, 99),
    st.builds(
        Faults,
        loss=st.floats(0, 1),
        duplicate=st.floats(0, 1),
        reorder=st.floats(0, 1),
        delay_ms=st.just((0, 9)),
    ),
    st.lists(
        st.sampled_from(["send", "due", "next", "cut", "heal", "remove", "back"]), max_size=60
    ),
)
def test_every_message_is_accounted_for_and_time_never_goes_back(
    seed: int, faults: Faults, script: list[str]
) -> None:
    wire, a = pair(seed=seed, faults=faults)
    gone = False
    for word in script:
        before = wire.now_ms
        match word:
            case "send":
                a.send("b", stat(1))
            case "due":
                assert all(
                    delivery.at_ms <= before + 3 for delivery in wire.deliver_until(before + 3)
                )
            case "next":
                wire.deliver_next()
            case "cut":
                wire.cut("a", "b")
            case "heal":
                wire.heal("a", "b")
            case "remove" if not gone:
                wire.remove("b")
                gone = True
            case "back" if gone:
                wire.port("b")
                gone = False
        assert wire.now_ms >= before
        assert balanced(wire)
