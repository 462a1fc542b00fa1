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
    copy_if_borrowed,
    pack_part_header,
    parse_payload_frame,
)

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
def test_an_outbox_counts_right_keeps_order_and_stays_within_its_limits(
    script: list[Any], frames: int
) -> None:
    total = QueuedTotal()
    box, waiting, sent, number = Outbox(LIMITS, total), [], [], 0
    for word in script:
        if word == "clear":
            unfinished = len({shot[0] for shot in waiting})
            assert box.clear() == unfinished
            waiting = []
        elif word == "send":
            room = [2]

            def send(shot: OutgoingFrame, room: list[int] = room) -> bool:
                room[0] -= 1
                if room[0] >= 0:
                    sent.extend(
                        map(bytes, split_batch(shot)) if shot.startswith(PREFIX) else [shot]
                    )
                return room[0] >= 0

            before = len(sent)
            box.flush(send)
            assert sent[before:] == waiting[: len(sent) - before]
            waiting = waiting[len(sent) - before :]
        else:
            number += 1
            envelope, *parts = [bytes([number, part]) for part in range(frames + 1)]
            room_left = box.messages < 5 and box.bytes + word <= 64 * KIB
            assert box.put(envelope, parts, word) == room_left
            waiting += [envelope, *parts] if room_left else []
        assert box.messages == len({shot[0] for shot in waiting})
        assert 0 <= box.bytes <= 64 * KIB
        assert (box.bytes == 0) == (box.messages == 0)
        assert total.bytes == box.bytes


def test_an_outbox_is_bounded_in_bytes() -> None:
    box = Outbox(LIMITS, QueuedTotal())
    assert box.put(b"x", [], 40 * KIB)
    assert not box.put(b"x", [], 24 * KIB + 1)
    assert box.put(b"x", [], 24 * KIB)


def test_small_messages_leave_together_up_to_a_size_and_a_number() -> None:
    box, shots = Outbox(attrs.evolve(LIMITS, outbox_messages_max=99), QueuedTotal()), []
    for size in (40, 40, 40, 1, 1, 1, 200, 1):
        assert box.put(bytes(size), [], size)
    assert box.has_frames
    box.flush(lambda shot: shots.append([len(one) for one in split_batch(shot)]) or True)
    assert shots == [[40, 40], [40, 1, 1], [1], [200], [1]]
    assert box.put(b"x", [], 1)
    assert not box.has_frames  # the batch stays open for more messages


def test_a_part_label_is_recognised_and_nothing_else_is() -> None:
    assert parse_payload_frame(memoryview(pack_part_header(3, 2**40) + b"frame")) == (
        3,
        2**40,
        b"frame",
    )
    for head in (b"", b"PF and so on", b"XX" + pack_part_header(1, 1)[2:]):
        assert parse_payload_frame(memoryview(head)) is None
    for foreign in (pack_part_header(1, 1)[:-1], b"PP\x63" + pack_part_header(1, 1)[3:]):
        with pytest.raises(BadBytes):
            parse_payload_frame(memoryview(foreign))


def test_an_identity_has_one_connection_and_a_connection_one_identity() -> None:
    seats, alive = InboundTable(LIMITS, QueuedTotal()), {b"1", b"2", b"3"}
    admit = lambda identity, route: seats.admit_peer(identity, route, alive.__contains__)[0]  # noqa: E731
    assert admit("a", b"1") == ""
    assert admit("a", b"1") == ""
    assert admit("a", b"2") == "IdentityTaken"
    assert admit("b", b"1") == "WrongSource"
    alive.discard(b"1")
    assert admit("a", b"2") == ""
    seat = seats.find_by_identity("a")
    assert seat is not None
    assert seat.routing_id == b"2"
    assert seats.find_by_routing_id(b"1") is None
    seat.outbox.put(b"x", [], 1)
    assert seats.remove_link(seat) == 1
    assert seats.remove_link(seat) == 0
    assert len(seats) == 0


def test_seats_are_given_away_only_when_their_connection_is_gone() -> None:
    seats, alive = InboundTable(LIMITS, QueuedTotal()), {b"1", b"2", b"3", b"4"}
    for route in (b"1", b"2", b"3"):
        assert seats.admit_peer(route.decode(), route, alive.__contains__)[0] == ""
    assert seats.admit_peer("4", b"4", alive.__contains__)[0] == "WireBusy"
    alive.discard(b"2")
    assert seats.admit_peer("4", b"4", alive.__contains__)[0] == ""
    assert seats.find_by_identity("2") is None
    assert len(seats) == 3


def framed(*data: bytes) -> tuple[Envelope, list[bytes]]:
    """Return the envelope and the payload frames of a write of `data`."""
    message = requests.Write(Peer("a"), "t", CopyId(0, 1, 0), (), (), data)
    envelope, payload = encode_envelope(message, "a", store="", limits=LIMITS, number=9)
    return decode_envelope(envelope, limits=LIMITS), [
        bytes(copy_if_borrowed(shot)) for shot in build_payload_frames(payload, 9)
    ]


def add(assembler: Assembler, shot: bytes, connection: str = "c") -> Any:
    part = parse_payload_frame(memoryview(shot))
    assert part is not None
    return assembler.add_frame(connection, *part)


def test_a_message_is_assembled_from_its_frames_in_order() -> None:
    assembler = Assembler(LIMITS, Counters())
    envelope, shots = framed(b"a" * 2_000, b"b" * 600, b"c" * 10)
    assembler.begin_message("c", "a", envelope, 0)
    assert [add(assembler, shot) for shot in shots[:-1]] == [None, None]
    done = add(assembler, shots[-1])
    assert done is not None
    assert done[0] == "a"
    assert [bytes(view) for view in done[1].data] == [b"a" * 2_000, b"b" * 600, b"c" * 10]


def test_gaps_repetitions_wrong_sizes_and_strays_drop_the_message_and_are_counted() -> None:
    envelope, shots = framed(b"a" * 2_000, b"b" * 600)
    for shot in (shots[1], pack_part_header(1, 8) + shots[0][PART_HEADER_BYTES:]):
        counters = Counters()
        assembler = Assembler(LIMITS, counters)
        assembler.begin_message("c", "a", envelope, 0)
        assert add(assembler, shot) is None
        assert (counters.stray_parts, counters.incomplete) == (1, 1)
    counters = Counters()
    assembler = Assembler(LIMITS, counters)
    assembler.begin_message("c", "a", envelope, 0)
    with pytest.raises(BadBytes):
        add(assembler, shots[0] + b"another size")
    assert add(assembler, shots[0], "other") is None
    assembler.begin_message("c", "a", envelope, 0)
    assembler.begin_message("c", "a", envelope, 0)
    assert (counters.stray_parts, counters.incomplete) == (1, 2)


def test_incomplete_messages_are_bounded_in_bytes_and_in_time() -> None:
    counters = Counters()
    assembler = Assembler(LIMITS, counters)
    large, _ = framed(*[b"x" * 15_000] * 4)
    assembler.begin_message("c", "a", large, 0)
    with pytest.raises(Oversize, match="assembly_bytes_max"):
        assembler.begin_message("d", "a", large, 0)
    assembler.drop_expired(99)
    assert counters.incomplete == 0
    assembler.drop_expired(100)
    assert counters.incomplete == 1
    half, _ = framed(*[b"x" * 8 * KIB] * 4)
    assembler.begin_message("d", "a", half, 0)
    assembler.begin_message("e", "a", half, 0)
    with pytest.raises(Oversize, match="assembly_bytes_max"):
        assembler.begin_message("f", "a", framed(b"x" * KIB)[0], 0)


def link() -> Link:
    return Link(Peer("tcp://x"), LIMITS, QueuedTotal(), 0)


def test_a_link_greets_until_it_is_welcomed_and_believes_only_the_answer_to_its_last_greeting() -> (
    None
):
    it = link()
    assert it.is_usable
    assert it.take_due_hello("me", 0) is None
    it.on_connected("1", 5)
    assert it.take_due_hello("me", 5) == Hello("me", "1")
    assert it.take_due_hello("me", 14) is None
    assert it.take_due_hello("me", 15) == Hello("me", "1")
    it.on_connected("2", 20)
    assert not it.on_welcome("1", 25)
    assert not it.on_welcome("", 25)
    assert it.on_welcome("2", 25)
    assert it.state is LinkState.UP
    assert it.take_due_hello("me", 1_000) is None
    assert it.detect_timeout(1_000) is None


def test_a_server_that_falls_silent_is_greeted_and_given_up_only_if_it_does_not_answer() -> None:
    it = link()
    it.on_connected("1", 0)
    assert it.on_welcome("1", 0)
    it.on_activity(50)
    assert it.take_due_hello("me", 50 + LIMITS.heartbeat_ms - 1) is None
    # This process stalled for a long time. It sent no Hello, so the server has not failed to
    # respond.
    late = 50 + 10 * LIMITS.heartbeat_timeout_ms
    assert it.detect_timeout(late) is None
    assert it.take_due_hello("me", late) == Hello("me", "1")
    assert it.detect_timeout(late + LIMITS.heartbeat_timeout_ms - 1) is None
    it.on_activity(late + LIMITS.heartbeat_timeout_ms - 1)
    assert it.detect_timeout(late + LIMITS.heartbeat_timeout_ms) is None
    again = late + 2 * LIMITS.heartbeat_timeout_ms
    assert it.take_due_hello("me", again) == Hello("me", "1")
    # The Hello is repeated, because a full queue may have dropped the first.
    assert it.take_due_hello("me", again + LIMITS.heartbeat_ms) == Hello("me", "1")
    assert it.detect_timeout(again + LIMITS.heartbeat_timeout_ms) is LinkState.SILENT


@pytest.mark.parametrize(("greeted", "state"), [(False, LinkState.DOWN), (True, LinkState.SILENT)])
def test_a_link_that_hears_nothing_is_given_up_and_may_come_back(
    greeted: bool, state: LinkState
) -> None:
    it = link()
    if greeted:
        it.on_connected("1", 0)
    it.outbox.put(b"x", [], 1)
    assert it.detect_timeout(99) is None
    assert it.detect_timeout(100) is state
    assert it.mark_failed(state) == (1, True)
    assert not it.is_usable
    assert it.mark_failed(state) == (0, False)
    assert (it.take_due_hello("me", 100) is not None) == greeted
    it.on_connected("2", 200)
    assert it.on_welcome("2", 200)


def test_a_taken_identity_is_borne_for_a_while_and_other_rejections_are_not() -> None:
    it = link()
    it.on_connected("1", 0)
    taken = Reject("1", "IdentityTaken", "")
    # A rejection of an older handshake is ignored.
    assert it.on_reject(attrs.evolve(taken, nonce="0"), 1_000) is None
    assert it.on_reject(taken, 10) is None
    assert it.is_usable
    assert it.detect_timeout(150) is None
    assert it.on_reject(taken, 59) is None
    assert it.on_reject(taken, 60) is LinkState.REJECTED
    assert it.on_welcome("1", 70)
    assert it.on_reject(taken, 1_000) is None  # the grace period starts again
    assert it.on_reject(Reject("", "WrongStore", ""), 1_001) is LinkState.REJECTED
