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


def make_node_stat_request(number: int) -> requests.NodeStat:
    return requests.NodeStat(Peer("a"), str(number))


def make_transport_and_peer_endpoint(**options: Any) -> tuple[InprocWire, Port]:
    """Return a transport with peers `a` and `b`, and the port of `a`."""
    wire = InprocWire(**options)
    wire.port("b")
    return wire, wire.port("a")


def do_counters_cover_all_sent_messages(wire: InprocWire) -> bool:
    """Return whether the counters account for every message that was sent or duplicated."""
    counters = wire.counters
    return (
        counters.sent + counters.duplicated
        == counters.delivered
        + counters.lost
        + counters.cut
        + counters.unreachable
        + counters.refused_full
        + wire.in_flight
    )


def deliver_messages_and_list_tokens(wire: InprocWire, now_ms: int = 10**9) -> list[int]:
    """Deliver all messages that are due by `now_ms`, and return their tokens."""
    return [int(delivery.message.token) for delivery in wire.deliver_until(now_ms)]


def test_transport_without_faults_delivers_at_once_and_in_order() -> None:
    wire, a = make_transport_and_peer_endpoint()
    for number in range(100):
        a.send("b", make_node_stat_request(number))
    assert wire.next_arrival_ms == 0
    assert deliver_messages_and_list_tokens(wire, 0) == list(range(100))
    assert wire.next_arrival_ms is None
    assert wire.deliver_next() is None


def test_message_arrives_only_after_its_delay() -> None:
    wire, a = make_transport_and_peer_endpoint(faults=Faults(delay_ms=(5, 5)), now_ms=100)
    a.send("b", make_node_stat_request(1))
    assert wire.deliver_until(104) == []
    (delivery,) = wire.deliver_until(105)
    assert (delivery.at_ms, delivery.source, delivery.target) == (105, "a", "b")
    a.send("b", make_node_stat_request(2))
    assert wire.deliver_next() is not None
    assert wire.now_ms == 110


def test_link_keeps_order_despite_random_delays() -> None:
    wire, a = make_transport_and_peer_endpoint(
        seed=3, faults=Faults(delay_ms=(0, 50), duplicate=0.0)
    )
    for number in range(200):
        a.send("b", make_node_stat_request(number))
    assert deliver_messages_and_list_tokens(wire) == list(range(200))


def test_wire_faults_occur_at_configured_rates() -> None:
    wire, a = make_transport_and_peer_endpoint(
        seed=1, faults=Faults(loss=0.2, duplicate=0.1, reorder=0.25, delay_ms=(1, 20))
    )
    for number in range(5_000):
        wire.now_ms = number
        a.send("b", make_node_stat_request(number))
    arrived = deliver_messages_and_list_tokens(wire)
    counters = wire.counters
    assert 900 < counters.lost < 1_100
    assert 330 < counters.duplicated < 470
    assert len(arrived) == 5_000 - counters.lost + counters.duplicated
    overtaken = sum(later < earlier for earlier, later in itertools.pairwise(arrived))
    assert overtaken > 500
    assert do_counters_cover_all_sent_messages(wire)


def test_each_link_has_own_faults_and_random_stream() -> None:
    def run_with_extra_traffic(extra: int) -> list[int]:
        wire, a = make_transport_and_peer_endpoint(seed=5, faults=Faults(loss=0.5))
        wire.port("c")
        wire.set_faults("a", "c", NO_FAULTS)
        for number in range(50):
            a.send("b", make_node_stat_request(number))
            for _ in range(extra):
                a.send("c", make_node_stat_request(number))
        deliveries = wire.deliver_until(0)
        assert sum(delivery.target == "c" for delivery in deliveries) == 50 * extra
        return [int(delivery.message.token) for delivery in deliveries if delivery.target == "b"]

    assert run_with_extra_traffic(0) == run_with_extra_traffic(3)


def test_one_way_partition_blocks_one_direction() -> None:
    wire, a = make_transport_and_peer_endpoint()
    b = wire.port("c")
    wire.partition_peers("a", "c", one_way=True)
    a.send("c", make_node_stat_request(1))
    b.send("a", make_node_stat_request(2))
    assert deliver_messages_and_list_tokens(wire) == [2]
    wire.heal_partition("c", "a")
    a.send("c", make_node_stat_request(3))
    assert deliver_messages_and_list_tokens(wire) == [3]
    assert (wire.counters.cut, do_counters_cover_all_sent_messages(wire)) == (1, True)


def test_partition_drops_new_and_in_flight_messages() -> None:
    wire, a = make_transport_and_peer_endpoint(faults=Faults(delay_ms=(5, 5)))
    wire.port("c")
    a.send("b", make_node_stat_request(1))
    wire.partition_peers("b", "a")
    a.send("b", make_node_stat_request(2))
    a.send("c", make_node_stat_request(3))
    assert deliver_messages_and_list_tokens(wire, 50) == [3]
    assert wire.counters.cut == 2
    assert a.unreachable() == []  # a partition is not reported to the sender
    wire.heal_partition("a", "b")
    a.send("b", make_node_stat_request(4))
    assert deliver_messages_and_list_tokens(wire, 100) == [4]
    wire.partition_peers("a", "b")
    wire.heal_all_partitions()
    a.send("b", make_node_stat_request(5))
    assert deliver_messages_and_list_tokens(wire, 200) == [5]
    assert do_counters_cover_all_sent_messages(wire)


def test_dropped_messages_do_not_advance_the_clock() -> None:
    wire, a = make_transport_and_peer_endpoint(faults=Faults(delay_ms=(5, 5)))
    a.send("b", make_node_stat_request(1))
    wire.set_faults("a", "b", Faults(delay_ms=(500, 500)))
    a.send("b", make_node_stat_request(2))
    wire.partition_peers("a", "b")
    assert wire.deliver_until(10) == []
    assert wire.now_ms == 10


def test_missing_peer_is_reported_unreachable_once() -> None:
    wire, a = make_transport_and_peer_endpoint()
    a.send("b", make_node_stat_request(0))
    wire.remove("b")
    for number in range(3):
        a.send("b", make_node_stat_request(number))
        a.send("nobody", make_node_stat_request(number))
    assert [event.peer for event in a.unreachable()] == ["b", "nobody"]
    assert a.unreachable() == []
    assert wire.deliver_until(0) == []
    wire.port("b")
    a.send("b", make_node_stat_request(9))
    assert deliver_messages_and_list_tokens(wire, 0) == [9]
    assert do_counters_cover_all_sent_messages(wire)


def test_duplicate_port_name_is_refused() -> None:
    wire, _ = make_transport_and_peer_endpoint()
    with pytest.raises(MisuseError, match="already has a port"):
        wire.port("a")


def test_full_transport_refuses_sends_and_reports_peer_unreachable() -> None:
    wire, a = make_transport_and_peer_endpoint(limits=Limits(in_flight_max=3))
    for number in range(5):
        a.send("b", make_node_stat_request(number))
    assert wire.counters.refused_full == 2
    assert [event.peer for event in a.unreachable()] == ["b"]
    assert deliver_messages_and_list_tokens(wire) == [0, 1, 2]
    assert do_counters_cover_all_sent_messages(wire)


def test_codec_mode_serializes_and_validates_messages() -> None:
    wire, a = make_transport_and_peer_endpoint(through_codec=True)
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


def test_invalid_fault_parameters_are_refused() -> None:
    for invalid in (
        {"loss": 1.1},
        {"duplicate": -0.1},
        {"delay_ms": (5, 1)},
        {"delay_ms": (-1, 1)},
        {"reorder_ms": -1},
    ):
        with pytest.raises(ValueError, match=r"probabilities|delays"):
            Faults(**invalid)  # type: ignore[arg-type]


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


def test_inproc_wire_is_independent_of_hash_seed() -> None:
    def run_with_hash_seed(hash_seed: str) -> str:
        env = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)}
        return subprocess.run(
            [sys.executable, "-c", SCRIPT],
            env=env,
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        ).stdout

    runs = {run_with_hash_seed(hash_seed) for hash_seed in ("0", "1", "4242")}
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
def test_wire_counts_every_message_and_time_is_monotonic(
    seed: int, faults: Faults, script: list[str]
) -> None:
    wire, a = make_transport_and_peer_endpoint(seed=seed, faults=faults)
    is_removed = False
    for action in script:
        before = wire.now_ms
        match action:
            case "send":
                a.send("b", make_node_stat_request(1))
            case "due":
                assert all(
                    delivery.at_ms <= before + 3 for delivery in wire.deliver_until(before + 3)
                )
            case "next":
                wire.deliver_next()
            case "cut":
                wire.partition_peers("a", "b")
            case "heal":
                wire.heal_partition("a", "b")
            case "remove" if not is_removed:
                wire.remove("b")
                is_removed = True
            case "back" if is_removed:
                wire.port("b")
                is_removed = False
        assert wire.now_ms >= before
        assert do_counters_cover_all_sent_messages(wire)
