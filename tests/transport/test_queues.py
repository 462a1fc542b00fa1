"""Tests of the transport's data structures, without sockets.

They cover outboxes, the table of inbound connections, message assembly and link states.
"""

from typing import Any

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core import requests
from pinfold.core.ids import CopyId, Peer
from pinfold.transport.base import KIB, BadBytes, Counters, Limits, Oversize
from pinfold.transport.codec import decode_envelope, encode_envelope, split_batch
from pinfold.transport.envelope import PREFIX, Envelope, Hello, Reject
from pinfold.transport.links import Link, LinkState
from pinfold.transport.queues import (
    PART_HEADER_BYTES,
    Assembler,
    InboundTable,
    Outbox,
    OutgoingFrame,
    QueuedTotal,
    build_payload_frames,
    copy_if_in_caller_buffer,
    pack_payload_frame_header,
    parse_payload_frame,
)
from pinfold.transport.releases import RELEASE

LIMITS = Limits(
    head_bytes_max=4 * KIB,
    frame_bytes_max=16 * KIB,
    message_bytes_max=64 * KIB,
    outbox_bytes_max=64 * KIB,
    assembly_bytes_max=64 * KIB,
    frame_bytes=1 * KIB,
    small_block_bytes=512,
    outbox_messages_max=5,
    clients_max=3,
    assembly_ms=100,
    connect_ms=100,
    greet_again_ms=10,
    clash_patience_ms=50,
    parcel_bytes=100,
    parcel_messages_max=3,
)


@given(
    st.lists(st.one_of(st.integers(1, 20_000), st.just("send"), st.just("clear")), max_size=40),
    st.integers(0, 2),
)
def test_outbox_keeps_counts_order_and_limits(script: list[Any], frames: int) -> None:
    total = QueuedTotal()
    outbox = Outbox(LIMITS, total)
    waiting = []
    sent = []
    number = 0
    for action in script:
        if action == "clear":
            unfinished = len({frame[0] for frame in waiting})
            assert outbox.clear() == unfinished
            waiting = []
        elif action == "send":
            budget = [2]

            def send_frame(frame: OutgoingFrame, budget: list[int] = budget) -> bool:
                budget[0] -= 1
                if budget[0] >= 0:
                    sent.extend(
                        map(bytes, split_batch(frame)) if frame.startswith(PREFIX) else [frame]
                    )
                return budget[0] >= 0

            before = len(sent)
            outbox.flush(send_frame)
            assert sent[before:] == waiting[: len(sent) - before]
            waiting = waiting[len(sent) - before :]
        else:
            number += 1
            envelope, *parts = [bytes([number, part]) for part in range(frames + 1)]
            fits = outbox.messages < 5 and outbox.bytes + action <= 64 * KIB
            assert outbox.put(envelope, parts, action) == fits
            waiting += [envelope, *parts] if fits else []
        assert outbox.messages == len({frame[0] for frame in waiting})
        assert 0 <= outbox.bytes <= 64 * KIB
        assert (outbox.bytes == 0) == (outbox.messages == 0)
        assert total.bytes == outbox.bytes


def test_outbox_is_bounded_in_bytes() -> None:
    outbox = Outbox(LIMITS, QueuedTotal())
    assert outbox.put(b"x", [], 40 * KIB)
    assert not outbox.put(b"x", [], 24 * KIB + 1)
    assert outbox.put(b"x", [], 24 * KIB)


def test_outbox_batches_up_to_size_and_count_limits() -> None:
    outbox = Outbox(attrs.evolve(LIMITS, outbox_messages_max=99), QueuedTotal())
    frames = []
    for size in (40, 40, 40, 1, 1, 1, 200, 1):
        assert outbox.put(bytes(size), [], size)
    assert outbox.has_frames
    outbox.flush(
        lambda frame: frames.append([len(message) for message in split_batch(frame)]) or True
    )
    assert frames == [[40, 40], [40, 1, 1], [1], [200], [1]]
    assert outbox.put(b"x", [], 1)
    assert not outbox.has_frames  # the batch stays open for more messages


def test_only_valid_payload_frames_are_parsed() -> None:
    assert parse_payload_frame(memoryview(pack_payload_frame_header(3, 2**40) + b"frame")) == (
        3,
        2**40,
        b"frame",
    )
    for head in (b"", b"PF and so on", b"XX" + pack_payload_frame_header(1, 1)[2:]):
        assert parse_payload_frame(memoryview(head)) is None
    for malformed in (
        pack_payload_frame_header(1, 1)[:-1],
        b"PP\x63" + pack_payload_frame_header(1, 1)[3:],
    ):
        with pytest.raises(BadBytes):
            parse_payload_frame(memoryview(malformed))


def test_identities_and_connections_map_one_to_one() -> None:
    table = InboundTable(LIMITS, QueuedTotal())
    alive = {b"1", b"2", b"3"}

    def admit_connection(identity, routing_id):
        return table.admit_peer(identity, routing_id, alive.__contains__)[0]

    assert admit_connection("a", b"1") == ""
    assert admit_connection("a", b"1") == ""
    assert admit_connection("a", b"2") == "IdentityTaken"
    assert admit_connection("b", b"1") == "WrongSource"
    alive.discard(b"1")
    assert admit_connection("a", b"2") == ""
    inbound = table.find_by_identity("a")
    assert inbound is not None
    assert inbound.routing_id == b"2"
    assert table.find_by_routing_id(b"1") is None
    inbound.outbox.put(b"x", [], 1)
    assert table.remove_link(inbound) == 1
    assert table.remove_link(inbound) == 0
    assert len(table) == 0


def test_full_inbound_table_evicts_only_dead_connections() -> None:
    table = InboundTable(LIMITS, QueuedTotal())
    alive = {b"1", b"2", b"3", b"4"}
    for routing_id in (b"1", b"2", b"3"):
        assert table.admit_peer(routing_id.decode(), routing_id, alive.__contains__)[0] == ""
    assert table.admit_peer("4", b"4", alive.__contains__)[0] == "WireBusy"
    alive.discard(b"2")
    assert table.admit_peer("4", b"4", alive.__contains__)[0] == ""
    assert table.find_by_identity("2") is None
    assert len(table) == 3


def make_frames(*data: bytes) -> tuple[Envelope, list[bytes]]:
    """Return the envelope and the payload frames of a write of `data`."""
    message = requests.Write(Peer("a"), "t", CopyId(0, 1, 0), (), (), data)
    envelope, payload = encode_envelope(message, "a", store="", limits=LIMITS, number=9)
    return decode_envelope(envelope, limits=LIMITS), [
        bytes(copy_if_in_caller_buffer(frame)) for frame in build_payload_frames(payload, 9)
    ]


def add_payload_frame(assembler: Assembler, frame: bytes, connection: str = "c") -> Any:
    part = parse_payload_frame(memoryview(frame))
    assert part is not None
    return assembler.add_frame(connection, *part)


def test_message_is_assembled_from_frames_in_order() -> None:
    assembler = Assembler(LIMITS, Counters())
    envelope, frames = make_frames(b"a" * 2_000, b"b" * 600, b"c" * 10)
    assembler.begin_message("c", "a", envelope, 0)
    assert [add_payload_frame(assembler, frame) for frame in frames[:-1]] == [None, None]
    done = add_payload_frame(assembler, frames[-1])
    assert done is not None
    assert done[0] == "a"
    assert [bytes(view) for view in done[1].data] == [b"a" * 2_000, b"b" * 600, b"c" * 10]


def test_assembler_drops_and_counts_broken_sequences() -> None:
    envelope, frames = make_frames(b"a" * 2_000, b"b" * 600)
    for frame in (frames[1], pack_payload_frame_header(1, 8) + frames[0][PART_HEADER_BYTES:]):
        counters = Counters()
        assembler = Assembler(LIMITS, counters)
        assembler.begin_message("c", "a", envelope, 0)
        assert add_payload_frame(assembler, frame) is None
        assert (counters.stray_parts, counters.incomplete) == (1, 1)
    counters = Counters()
    assembler = Assembler(LIMITS, counters)
    assembler.begin_message("c", "a", envelope, 0)
    with pytest.raises(BadBytes):
        add_payload_frame(assembler, frames[0] + b"another size")
    assert add_payload_frame(assembler, frames[0], "other") is None
    assembler.begin_message("c", "a", envelope, 0)
    assembler.begin_message("c", "a", envelope, 0)
    assert (counters.stray_parts, counters.incomplete) == (1, 2)


def test_partial_messages_are_bounded_in_bytes_and_time() -> None:
    counters = Counters()
    assembler = Assembler(LIMITS, counters)
    large, _ = make_frames(*[b"x" * 15_000] * 4)
    assembler.begin_message("c", "a", large, 0)
    with pytest.raises(Oversize, match="assembly_bytes_max"):
        assembler.begin_message("d", "a", large, 0)
    assembler.drop_expired_messages(99)
    assert counters.incomplete == 0
    assembler.drop_expired_messages(100)
    assert counters.incomplete == 1
    half, _ = make_frames(*[b"x" * 8 * KIB] * 4)
    assembler.begin_message("d", "a", half, 0)
    assembler.begin_message("e", "a", half, 0)
    with pytest.raises(Oversize, match="assembly_bytes_max"):
        assembler.begin_message("f", "a", make_frames(b"x" * KIB)[0], 0)


def make_link_to_server() -> Link:
    return Link(Peer("tcp://x"), LIMITS, QueuedTotal(), 0)


def test_link_repeats_hello_until_matching_welcome() -> None:
    link = make_link_to_server()
    assert link.is_usable
    assert link.take_hello_message_if_due("me", 0) is None
    link.on_connected("1", 5)
    assert link.take_hello_message_if_due("me", 5) == Hello("me", "1", RELEASE)
    assert link.take_hello_message_if_due("me", 14) is None
    assert link.take_hello_message_if_due("me", 15) == Hello("me", "1", RELEASE)
    link.on_connected("2", 20)
    assert not link.on_welcome("1", 25)
    assert not link.on_welcome("", 25)
    assert link.on_welcome("2", 25)
    assert link.state is LinkState.UP
    assert link.take_hello_message_if_due("me", 1_000) is None
    assert link.detect_timeout(1_000) is None


def test_silent_server_times_out_only_after_an_unanswered_hello() -> None:
    link = make_link_to_server()
    link.on_connected("1", 0)
    assert link.on_welcome("1", 0)
    link.on_activity(50)
    assert link.take_hello_message_if_due("me", 50 + LIMITS.heartbeat_ms - 1) is None
    # Simulate a long stall of this process. The link sent no Hello during the stall, so the
    # server's silence does not count as a timeout.
    late = 50 + 10 * LIMITS.heartbeat_timeout_ms
    assert link.detect_timeout(late) is None
    assert link.take_hello_message_if_due("me", late) == Hello("me", "1", RELEASE)
    assert link.detect_timeout(late + LIMITS.heartbeat_timeout_ms - 1) is None
    link.on_activity(late + LIMITS.heartbeat_timeout_ms - 1)
    assert link.detect_timeout(late + LIMITS.heartbeat_timeout_ms) is None
    again = late + 2 * LIMITS.heartbeat_timeout_ms
    assert link.take_hello_message_if_due("me", again) == Hello("me", "1", RELEASE)
    # The Hello is repeated, because a full queue may have dropped the first.
    assert link.take_hello_message_if_due("me", again + LIMITS.heartbeat_ms) == Hello(
        "me", "1", RELEASE
    )
    assert link.detect_timeout(again + LIMITS.heartbeat_timeout_ms) is LinkState.SILENT


@pytest.mark.parametrize(
    ("connected", "state"), [(False, LinkState.DOWN), (True, LinkState.SILENT)]
)
def test_unresponsive_link_times_out_and_can_recover(connected: bool, state: LinkState) -> None:
    link = make_link_to_server()
    if connected:
        link.on_connected("1", 0)
    link.outbox.put(b"x", [], 1)
    assert link.detect_timeout(99) is None
    assert link.detect_timeout(100) is state
    assert link.mark_failed(state) == (1, True)
    assert not link.is_usable
    assert link.mark_failed(state) == (0, False)
    assert (link.take_hello_message_if_due("me", 100) is not None) == connected
    link.on_connected("2", 200)
    assert link.on_welcome("2", 200)


def test_link_briefly_tolerates_only_duplicate_identity_rejections() -> None:
    link = make_link_to_server()
    link.on_connected("1", 0)
    taken = Reject("1", "IdentityTaken", "")
    # A rejection of an older handshake is ignored.
    assert link.on_reject(attrs.evolve(taken, nonce="0"), 1_000) is None
    assert link.on_reject(taken, 10) is None
    assert link.is_usable
    assert link.detect_timeout(150) is None
    assert link.on_reject(taken, 59) is None
    assert link.on_reject(taken, 60) is LinkState.REJECTED
    assert link.on_welcome("1", 70)
    assert link.on_reject(taken, 1_000) is None  # the grace period starts again
    assert link.on_reject(Reject("", "WrongStore", ""), 1_001) is LinkState.REJECTED
