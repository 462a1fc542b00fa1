"""Direct Unix and TCP sockets, which bypass ZeroMQ after the handshake.

ZeroMQ passes each message through an I/O thread on both sides, which costs more than sending a
small message. A server therefore advertises a Unix socket in its `Welcome`. A peer that can connect
to this socket is on the same host. The peer identifies itself with the secret routing ID of its
ZeroMQ connection, and all further traffic uses the direct socket, with the same frames in the same
order. A peer on another host cannot reach the socket. A peer that uses another address than the
server's own (a proxy or tunnel) does not try.

    server: listen_unix(), unix_socket_name(), accept() -> Pipe
    client: connect_unix(name, routing_id) -> Pipe, whose first frame is the routing ID

Peers on other hosts do the same over TCP, at a port that the server advertises (`listen_tcp`),
unless all traffic must be encrypted. A peer that cannot reach the port, for example because of a
firewall, keeps using ZeroMQ. If the path fails later, the peer falls back to ZeroMQ after a new
handshake.

A server can also share memory, read-only, with processes of the same user on its host
(`Pipe.share_memory`).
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
"""Size of the length prefix of each frame."""
_EMPTY: Final = bytes(_HEAD)
"""An empty frame, which carries a file descriptor. Any other empty frame is invalid."""
_READ_BYTES: Final = 64 * KIB
_BUFFER_BYTES: Final = 4 * MIB
"""Size of the kernel's socket buffer in each direction."""
_IOV_MAX: Final = 256
_REPEATS_MAX: Final = 2
"""Consecutive unanswered TCP retransmissions after which the path counts as broken.

Between nearby hosts, this takes 0.6 s.
"""
_KEPT: Final = (
    (socket.TCP_KEEPIDLE, 30),
    (socket.TCP_KEEPINTVL, 10),
    (socket.TCP_USER_TIMEOUT, LIMITS.untaken_ms),
)
"""The same keepalive options as for ZeroMQ, because firewalls drop idle connections."""


def listen() -> socket.socket:
    """Listen on a Unix socket with a random abstract name, which disappears with the process."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    listener.bind(b"\0pinfold/" + os.urandom(16).hex().encode())
    listener.listen(128)
    return listener


def listen_plain(address: str) -> socket.socket | None:
    """Listen on a free TCP port of the host in a server's `tcp://HOST:PORT` address.

    Return None if that is impossible. Peers on other hosts then use only ZeroMQ.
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
    """Connect to a server's Unix socket.

    Return None if no server on this host listens under `name`, if its accept queue is full, or if
    this process has no file descriptor left.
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
    """Start connecting to a server's direct TCP port. Return None on immediate failure.

    Messages stay in the outbox until the connection is established (`Pipe.is_connecting`).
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
"""Layout of `SO_PEERCRED`: the peer's process ID, user ID and group ID."""


class Pipe:
    """A direct socket connection, with an interface like that of the sockets in `sockets.py`.

    `is_closed` is true once the connection has failed or either end has closed it.
    """

    def __init__(self, near: socket.socket, frame_bytes_max: int) -> None:
        self.is_plain = near.family != socket.AF_UNIX
        """Whether this is an unencrypted TCP connection instead of a Unix socket."""
        if not self.is_plain:
            near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        else:  # the kernel tunes TCP buffer sizes automatically
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            near.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEPT:
                near.setsockopt(socket.IPPROTO_TCP, option, value)
        self.socket = near
        self.fd = near.fileno()
        self.frame_bytes_max = frame_bytes_max + PART_BYTES
        self.over = False
        self.connects = False
        """Whether the connection is still being established, so that no byte has been sent."""
        self.hopes = False
        """Whether the server has sent nothing yet.

        Its first bytes may carry the descriptor of its shared memory.
        """
        self.memory: mmap.mmap | None = None
        self.is_raw = False
        """Whether the next bytes are the raw payload of a `WriteRun`, for `read_into`."""
        self.descriptors: list[int] = []
        """Unused file descriptors received from a peer that may share memory."""
        self.unsent = 0
        self._shares = False
        self._attached: list[int] = []  # descriptors to send with the next byte
        self._rest: list[Block] = []  # the `unsent` bytes, not yet taken by the kernel
        self._read = memoryview(b"")  # received, but not yet returned
        # A frame that spans several reads, and the number of its bytes received so far.
        self._large: memoryview | None = None
        self._filled = 0

    @property
    def is_full(self) -> bool:
        return bool(self._rest)

    @property
    def is_cut(self) -> bool:
        """Whether the remote host has stopped acknowledging TCP segments.

        A stalled process does not cause this, because its kernel still acknowledges them.
        """
        if not self.is_plain or self.connects:
            return False
        _, _, repeats, probes = self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
        return max(repeats, probes) >= _REPEATS_MAX

    def begin(self, route: bytes) -> None:
        """Identify this peer by its routing ID as soon as the connection is established."""
        self.connects = True
        self.stream(route, [], [])

    def stream(self, piece: bytes, raw: list[Block], descriptors: list[int]) -> None:
        """Send a frame with file descriptors, followed by `raw` bytes. The pipe must be idle.

        The buffers in `raw` stay in use until they are sent or `copy_unsent` is called.
        """
        self._rest, self._attached = [len(piece).to_bytes(_HEAD, "big"), piece, *raw], descriptors
        self.unsent = sum(map(len, self._rest))
        self._send_rest()

    def own(self) -> None:
        """Copy the unsent bytes, so that the caller can reuse its buffers."""
        self._rest = [b"".join(self._rest)]

    def pump(self, outbox: Outbox) -> None:
        """Send as much as the socket accepts: the rest of the last frame, then the outbox."""
        if self._send_rest() and not self.connects:
            outbox.pump(self.send)

    def send(self, shot: Shot) -> bool:
        """Send one frame. Return False if the socket is full. A broken pipe discards the frame."""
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
        """Let the peer read the memory behind `descriptor`, if the peer runs as the same user.

        Call this before sending anything else.
        """
        near = self.socket
        size = _CREDENTIALS.size
        _, user, _ = _CREDENTIALS.unpack(
            near.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
        )
        if user == os.geteuid():
            with suppress(OSError):  # on failure, the peer reads through messages
                socket.send_fds(near, [_EMPTY], [descriptor])
                self._shares = True

    def _send_rest(self) -> bool:
        """Continue sending the last frame, and return whether it has been sent completely."""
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

    def receive(self) -> list[memoryview] | None:
        """Return the next frame in a list, or None if no complete frame has arrived."""
        if self.is_raw:
            return None
        piece = self._next()
        while piece is None and self._fill():
            piece = self._next()
        return None if piece is None else [piece]

    def waits(self) -> bool:
        """Return whether the read buffer may hold another frame."""
        return len(self._read) >= _HEAD and not self.is_raw

    def read_into(self, views: list[memoryview]) -> int:
        """Fill `views` with the raw bytes that have arrived, and return the byte count.

        The filled part is removed from the list.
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
        """Read from the socket, and return whether any bytes arrived."""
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
