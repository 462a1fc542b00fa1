"""A reader of a plain stream hashes the bytes as they arrive."""

import os
import socket
from itertools import count

import pytest
import xxhash

from pinfold.backends.checksums import MASK_63, fill_and_compute_checksums
from pinfold.system import gil
from pinfold.transport.base import KIB, MIB
from pinfold.transport.channel import Channel

DATA = os.urandom(MIB) * 6 + b"tail"


class ArrivingSocket:
    """Has the next of `bursts` ready for each call that does not wait. The last one repeats."""

    def __init__(self, data, *bursts):
        self.rest = memoryview(data)
        self.bursts = list(bursts)

    def recv_into(self, view, _, flags):
        assert flags == socket.MSG_DONTWAIT
        burst = self.bursts.pop(0) if len(self.bursts) > 1 else self.bursts[0]
        if not burst:
            raise BlockingIOError
        return self.recvmsg_into([view[:burst]])[0]

    def recvmsg_into(self, views, *_):
        (view,) = views
        size = min(len(view), len(self.rest))
        view[:size] = self.rest[:size]
        self.rest = self.rest[size:]
        return size, [], 0, None


def make_channel(data, *bursts):
    with socket.socket() as unused:
        channel = Channel(unused, 1)
    channel.socket = ArrivingSocket(data, *bursts)
    return channel


def receive_block(channel):
    """Return the checksum of a block of the size of `DATA`, and the sizes of its pieces."""
    block = memoryview(bytearray(len(DATA)))
    sizes = []

    def receive_piece(view):
        sizes.append(channel.receive_plain_piece(view))
        return sizes[-1]

    (checksum,) = fill_and_compute_checksums("xxh3", [block], None, receive_piece)
    assert block == DATA
    return checksum, sizes


@pytest.mark.parametrize(
    ("bursts", "sizes"),
    [
        ([4 * MIB], [4 * MIB, 2 * MIB + 4]),
        ([64 * KIB], [MIB] * 6 + [4]),
        ([0, 3 * MIB], [MIB, 3 * MIB, 2 * MIB + 4]),
    ],
)
def test_piece_is_what_has_arrived_and_at_least_one_mib(bursts, sizes):
    channel = make_channel(DATA + b"next", *bursts)
    assert receive_block(channel) == (xxhash.xxh3_64_intdigest(DATA) & MASK_63, sizes)
    assert channel.receive(4) == b"next"


def test_peer_that_closes_inside_a_block_is_an_error():
    with pytest.raises(ConnectionResetError):
        receive_block(make_channel(DATA[:-1], MIB))


@pytest.mark.parametrize(("wait_s", "is_contended"), [(0, False), (1, True)])
def test_waits_for_the_gil_in_a_receive_are_noticed(monkeypatch, wait_s, is_contended):
    monkeypatch.setattr(gil, "_Contention", type("Fresh", (), {"slow_pieces": 0, "until_s": 0}))
    monkeypatch.setattr(gil, "perf_counter", count(1, wait_s).__next__)
    monkeypatch.setattr(gil, "thread_time", float)
    channel = make_channel(DATA, MIB)
    receive_block(channel)
    assert channel.gil.is_contended == is_contended
