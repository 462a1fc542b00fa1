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
    """Has `burst` bytes ready at each call, unless the caller waits for all. None is a stall."""

    def __init__(self, data, *bursts):
        self.rest = memoryview(data)
        self.bursts = list(bursts)

    def recvmsg_into(self, views, _, flags):
        (view,) = views
        burst = self.bursts.pop(0) if len(self.bursts) > 1 else self.bursts[0]
        if burst is None:
            raise BlockingIOError
        size = min(len(view), len(self.rest), len(view) if flags & socket.MSG_WAITALL else burst)
        view[:size] = self.rest[:size]
        self.rest = self.rest[size:]
        return size, [], 0, None


def make_channel(data, *bursts):
    with socket.socket() as unused:
        channel = Channel(unused, 1)
    channel.socket = ArrivingSocket(data, *bursts)
    return channel


@pytest.mark.parametrize(
    ("bursts", "sizes"),
    [
        ([4 * MIB], [4 * MIB, 2 * MIB + 4]),
        ([64 * KIB], [MIB] * 6 + [4]),
        ([None, None, 3 * MIB], [MIB, 3 * MIB, 2 * MIB + 4]),
    ],
)
def test_piece_is_what_has_arrived_and_at_least_one_mib(bursts, sizes):
    channel = make_channel(DATA + b"next", *bursts)
    pieces = list(map(bytes, channel.receive_plain_pieces(memoryview(bytearray(len(DATA))))))
    assert list(map(len, pieces)) == sizes
    assert b"".join(pieces) == DATA
    assert channel.receive(4) == b"next"


def test_checksum_covers_every_piece():
    pieces = make_channel(DATA, 3 * MIB - 1).receive_plain_pieces
    checksums = fill_and_compute_checksums("xxh3", [memoryview(bytearray(len(DATA)))], None, pieces)
    assert checksums == (xxhash.xxh3_64_intdigest(DATA) & MASK_63,)


def test_peer_that_closes_inside_a_block_is_an_error():
    with pytest.raises(ConnectionResetError):
        list(make_channel(DATA[:-1], MIB).receive_plain_pieces(memoryview(bytearray(len(DATA)))))


@pytest.mark.parametrize(("wait_s", "is_contended"), [(0, False), (1, True)])
def test_waits_for_the_gil_between_pieces_are_noticed(monkeypatch, wait_s, is_contended):
    monkeypatch.setattr(gil, "_Contention", type("Fresh", (), {"slow_pieces": 0, "until_s": 0}))
    monkeypatch.setattr(gil, "perf_counter", count(1, wait_s).__next__)
    monkeypatch.setattr(gil, "thread_time", float)
    channel = make_channel(DATA, MIB)
    list(channel.receive_plain_pieces(memoryview(bytearray(len(DATA)))))
    assert channel.gil.is_contended == is_contended
