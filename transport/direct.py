"""The short way between two processes on one machine: a Unix socket beside ZeroMQ's connection.

ZeroMQ hands each message to a thread of its own on either side, which costs more than a small
message itself. So a server names a socket in its `Welcome`. Whoever can connect to it is on this
machine; it says the routing id that only its ZeroMQ connection knows, and from then on everything
goes here, in the same pieces and the same order. A peer elsewhere finds no such socket, and whoever
uses another address than the server's own (a proxy, a tunnel) does not look for it.

    server: listen() -> name ... accept() -> Pipe, its first frame is the routing id      client: connect(name, route) -> Pipe

Peers on other machines do the same over TCP, at a port that the server names (`listen_plain`),
unless all has to be encrypted. Who can't reach it, behind a firewall, say, goes on with ZeroMQ; and
so does who finds it cut later, when both have greeted anew.

A server may also let its peers on this machine read some of its memory (`hand_over`), if they are
processes of the same user.
"""

from __future__ import annotations

import mmap
import os
import socket
import struct
from contextlib import suppress
from typing import Any, Final

from pinfold.transport.base import KIB, LIMITS, MIB
from pinfold.transport.buffers import SPOTS
from pinfold.transport.codec import Block
from pinfold.transport.queues import PART_BYTES, Lent, Outbox, Shot
from pinfold.transport.regions import REGIONS_MAX

_HEAD: Final = 4
"""Each piece follows its length."""
_EMPTY: Final = bytes(_HEAD)
"""A piece that comes with a descriptor. Any other empty one is a word that makes no sense."""
_READ_BYTES: Final = 64 * KIB
_BUFFER_BYTES: Final = 4 * MIB
"""What the kernel may hold each way."""
_IOV_MAX: Final = 256
_REPEATS_MAX: Final = 2
"""A way is cut when the kernel has repeated itself in vain so often in a row: between near machines
that takes 0.6 s.
"""
_KEPT: Final = (
    (socket.TCP_KEEPIDLE, 30),
    (socket.TCP_KEEPINTVL, 10),
    (socket.TCP_USER_TIMEOUT, LIMITS.untaken_ms),
)
"""As ZeroMQ's connections are: a firewall forgets those that are silent."""


def listen() -> socket.socket:
    """A socket under a name of its own. It has no file, and goes with the process."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    listener.bind(b"\0pinfold/" + os.urandom(16).hex().encode())
    listener.listen(128)
    return listener


def listen_plain(address: str) -> socket.socket | None:
    """A free port beside a server's `tcp://HOST:PORT`.

    None where there is no such way: all goes by ZeroMQ then.
    """
    kind, _, place = address.partition("://")
    if kind != "tcp":
        return None
    try:
        host = place.rpartition(":")[0].strip("[]")
        listener = socket.create_server(
            (host, 0), family=_family(host), backlog=128, dualstack_ipv6=host == "::"
        )
    except OSError:
        return None
    listener.setblocking(False)
    return listener


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def name_of(listener: socket.socket) -> str:
    return bytes(listener.getsockname())[1:].decode()


def connect(name: str, route: bytes, frame_bytes_max: int) -> Pipe | None:
    """None: nobody listens under this name on this machine, or he has no time now, or this process
    has no descriptor left.
    """
    try:
        near = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    except OSError:
        return None
    try:
        near.connect(b"\0" + name.encode())
    except OSError:
        near.close()
        return None
    pipe = Pipe(near, frame_bytes_max)
    pipe.hopes = True
    pipe.begin(route)
    return pipe


def connect_plain(host: str, port: str, route: bytes, frame_bytes_max: int) -> Pipe | None:
    """As `connect`, to another machine.

    The connection is made while all waits in its outbox (`Pipe.connects`).
    """
    try:
        far = socket.socket(_family(host), socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        with suppress(BlockingIOError):
            far.connect((host, int(port)))
    except (OSError, ValueError):
        return None
    pipe = Pipe(far, frame_bytes_max)
    pipe.hopes = True
    pipe.begin(route)
    return pipe


def _advance(parts: list[Any], count: int) -> None:
    """Remove the first `count` bytes from a list of flat buffers."""
    at = 0
    while at < len(parts) and count >= len(parts[at]):
        count -= len(parts[at])
        at += 1
    del parts[:at]
    if count:
        parts[0] = memoryview(parts[0])[count:]


_CREDENTIALS: Final = struct.Struct("3i")
"""Of the process at the other end: its id, its user, its group."""


class Pipe:
    """One connection, as its ends are in `sockets.py`.

    `over`: it is broken, or the other end has closed it.
    """

    def __init__(self, near: socket.socket, frame_bytes_max: int) -> None:
        self.is_plain = near.family != socket.AF_UNIX
        """It goes to another machine, unencrypted."""
        if not self.is_plain:
            near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        else:  # the kernel finds out by itself what this way needs
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            near.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEPT:
                near.setsockopt(socket.IPPROTO_TCP, option, value)
        self.socket = near
        self.fd = near.fileno()
        self.frame_bytes_max = frame_bytes_max + PART_BYTES
        self.over = False
        self.connects = False
        """Nothing has left yet, for there is no connection."""
        self.hopes = False
        """Nothing has come from the server yet. The first bytes may bring a descriptor of its
        memory.
        """
        self.memory: mmap.mmap | None = None
        self.is_raw = False
        """The bytes of a run come next, for `read_into`, and not pieces."""
        self.descriptors: list[int] = []
        """Received from a peer that may share memory, and not yet used."""
        self.unsent = 0
        self._shares = False
        self._attached: list[int] = []  # descriptors that leave with the next byte
        self._rest: list[Block] = []  # what the kernel has not taken yet: `unsent` bytes
        self._read = memoryview(b"")  # what has come and was not given out
        # A piece that comes in several reads, and how much of it is there.
        self._large: memoryview | None = None
        self._filled = 0

    # ---- out

    @property
    def is_full(self) -> bool:
        return bool(self._rest)

    @property
    def is_cut(self) -> bool:
        """Whether the other machine does not even confirm what was sent.

        It does for a process that stands still.
        """
        if not self.is_plain or self.connects:
            return False
        _, _, repeats, probes = self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
        return max(repeats, probes) >= _REPEATS_MAX

    def begin(self, route: bytes) -> None:
        """Say who we are, as soon as there is a connection."""
        self.connects = True
        self.stream(route, [], [])

    def stream(self, piece: bytes, raw: list[Block], descriptors: list[int]) -> None:
        """On an idle pipe, send a piece with descriptors, then `raw`.

        Its buffers are in use until they have left, or `own`.
        """
        self._rest, self._attached = [len(piece).to_bytes(_HEAD, "big"), piece, *raw], descriptors
        self.unsent = sum(map(len, self._rest))
        self._send_rest()

    def own(self) -> None:
        """Copy what has not left yet."""
        self._rest = [b"".join(self._rest)]

    def pump(self, outbox: Outbox) -> None:
        """Send what there is room for: first the rest of the last piece, which has left its
        outbox.
        """
        if self._send_rest() and not self.connects:
            outbox.pump(self.send)

    def send(self, shot: Shot) -> bool:
        """One piece; False when there is no room for it now. What is sent to a broken pipe is
        lost.
        """
        if not self._send_rest():
            return False
        parts = [
            len(shot).to_bytes(_HEAD, "big"),
            *(shot.parts if isinstance(shot, Lent) else (shot,)),
        ]
        try:
            sent = self.socket.sendmsg(parts)
        except BlockingIOError:
            return False
        except OSError:
            self.over = True
            return True
        if sent < _HEAD + len(shot):
            _advance(parts, sent)
            self._rest, self.unsent = parts, _HEAD + len(shot) - sent
            if isinstance(shot, Lent):
                self.own()
        return True

    def hand_over(self, descriptor: int) -> None:
        """Before anything else is sent, let the other end read the memory behind `descriptor`, if
        it is of our user.
        """
        near = self.socket
        size = _CREDENTIALS.size
        _, user, _ = _CREDENTIALS.unpack(
            near.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
        )
        if user == os.geteuid():
            with suppress(OSError):  # it is read by messages then
                socket.send_fds(near, [_EMPTY], [descriptor])
                self._shares = True

    def _send_rest(self) -> bool:
        """Whether there is nothing left of the last piece."""
        while self._rest:
            try:
                parts = self._rest[:_IOV_MAX]
                sent = (
                    socket.send_fds(self.socket, parts, self._attached)
                    if self._attached
                    else self.socket.sendmsg(parts)
                )
            except BlockingIOError:
                return False
            except OSError:
                self.over, self._rest, self.unsent = True, [], 0
            else:
                _advance(self._rest, sent)
                self.connects, self._attached, self.unsent = False, [], self.unsent - sent
        return True

    # ---- in

    def receive(self) -> list[memoryview] | None:
        """One piece; None when there is none."""
        if self.is_raw:
            return None
        piece = self._next()
        while piece is None and self._fill():
            piece = self._next()
        return None if piece is None else [piece]

    def waits(self) -> bool:
        """Whether another piece may be there."""
        return len(self._read) >= _HEAD and not self.is_raw

    def read_into(self, views: list[memoryview]) -> int:
        """Fill `views` with the raw bytes that have arrived, and remove what is filled from the
        list. Returns the byte count.
        """
        total = 0
        _advance(views, 0)
        while views and not self.over:
            if self._read:
                count = min(len(views[0]), len(self._read))
                views[0][:count], self._read = self._read[:count], self._read[count:]
            else:
                try:
                    count = os.readv(self.fd, views[:_IOV_MAX])
                except BlockingIOError:
                    break
                except OSError:
                    count = 0
                self.over = not count
            _advance(views, count)
            total += count
        return total

    def _next(self) -> memoryview | None:
        if self._large is not None:
            if self._filled < len(self._large):
                return None
            piece, self._large = self._large.toreadonly(), None
            return piece
        if len(self._read) < _HEAD:
            return None
        size = int.from_bytes(self._read[:_HEAD], "big")
        if size > self.frame_bytes_max:
            self.over = True
        elif len(self._read) >= _HEAD + size:
            piece, self._read = self._read[_HEAD : _HEAD + size], self._read[_HEAD + size :]
            return piece
        else:
            self._large, self._filled = SPOTS.take(size), len(self._read) - _HEAD
            self._large[: self._filled] = self._read[_HEAD:]
            self._read = memoryview(b"")
        return None

    def _fill(self) -> bool:
        """Read what has come. Whether that was anything."""
        if self.over:
            return False
        try:
            if self._large is not None:
                count = self.socket.recv_into(self._large[self._filled :])
                self._filled += count
            elif self.hopes:
                data = self._receive_first()
                count = len(data)
                self._read = memoryview(data.removeprefix(_EMPTY))
            else:
                data = (
                    self._receive_descriptors() if self._shares else self.socket.recv(_READ_BYTES)
                )
                count = len(data)
                self._read = memoryview(bytes(self._read) + data if self._read else data)
        except BlockingIOError:
            return False
        except OSError:
            count = 0
        self.over = not count
        return not self.over

    def _receive_descriptors(self) -> bytes:
        data, descriptors, _, _ = socket.recv_fds(self.socket, _READ_BYTES, REGIONS_MAX)
        self.descriptors += descriptors
        return data if len(self.descriptors) <= 2 * REGIONS_MAX else b""

    def _receive_first(self) -> bytes:
        data, descriptors, _, _ = socket.recv_fds(self.socket, _READ_BYTES, 1)
        self.hopes = False
        for descriptor in descriptors:
            with suppress(OSError, ValueError):
                self.memory = mmap.mmap(descriptor, 0, mmap.MAP_SHARED, mmap.PROT_READ)
            os.close(descriptor)
        return data

    def close(self) -> None:
        self.over, self._rest, self.unsent, self._read = True, [], 0, memoryview(b"")
        while self.descriptors:
            os.close(self.descriptors.pop())
        self.socket.close()
