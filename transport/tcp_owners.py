"""Two ways to ask Linux which user owns the other end of a TCP connection within this host.

Only an established socket that a process still holds has an owner. The kernel lists a closed one
under user 0 and inode 0, which must not pass for root.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Final, NamedTuple, Protocol

PROC_NET = Path("/proc/net")
NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)
_ESTABLISHED: Final = 1

# From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_ALL_STATES: Final = 2**32 - 1
_NO_COOKIE: Final = b"\xff" * 8
_HEADER: Final = struct.Struct("=IHHII")
"""`nlmsghdr`: length, type, flags, sequence number and port ID."""
_REQUEST: Final = struct.Struct("=BBxxI")
"""The start of `inet_diag_req_v2`: family, protocol and states."""
_SOCKET_ID: Final = struct.Struct("!HH16s16s4x8s")
"""`inet_diag_sockid`: the local and the remote port, the same two addresses, and a cookie."""
_RESPONSE: Final = struct.Struct("=xBxx48x12xII")
"""The state, user and inode in `inet_diag_msg`."""


class OwnerTable(Protocol):
    def find_peer_owner(self, sock: socket.socket) -> int | None:
        """Return the user ID at the other end, or None if it is unknown. Raises OSError."""

    def close(self) -> None: ...


class SockDiag:
    """Looks up one socket, in a time that does not depend on their number. Raises OSError."""

    def __init__(self) -> None:
        self._netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)
        self._netlink.setblocking(False)  # the kernel queues its response during the send

    def find_peer_owner(self, sock: socket.socket) -> int | None:
        peer_host, peer_port = sock.getpeername()[:2]
        own_host, own_port = sock.getsockname()[:2]
        request = _REQUEST.pack(sock.family, socket.IPPROTO_TCP, _ALL_STATES) + _SOCKET_ID.pack(
            peer_port,
            own_port,
            ip_address(peer_host).packed,
            ip_address(own_host).packed,
            _NO_COOKIE,
        )
        size = _HEADER.size + len(request)
        self._netlink.send(_HEADER.pack(size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0) + request)
        response = self._netlink.recv(8192)
        _, kind, *_ = _HEADER.unpack_from(response)
        if kind != _SOCK_DIAG_BY_FAMILY:  # an error, such as that no socket matches
            return None
        # Without a connected socket at that port, the kernel reports one that listens there.
        state, user, inode = _RESPONSE.unpack_from(response, _HEADER.size)
        return int(user) if state == _ESTABLISHED and inode else None

    def close(self) -> None:
        self._netlink.close()


class _Row(NamedTuple):
    local: str
    remote: str
    is_established: bool
    user: int
    inode: int


class ProcNet:
    """Reads the tables in /proc/net, for kernels without sock_diag, such as gVisor's.

    A read takes as long as the host has sockets, so it answers for all connections that existed by
    then. They are kept by inode, because another user's connection can have the same ports later.
    """

    _MAPPED_PREFIX: Final = "".join(
        f"{word:08X}" for word in memoryview(IPv6Address("::ffff:0:0").packed[:12]).cast("I")
    )
    """How the IPv6 table starts an IPv4 address."""
    _READS_MAX: Final = 2
    """A read can skip a row while other sockets close."""

    def __init__(self) -> None:
        self._peer_owners: dict[int, int | None] = {}

    def find_peer_owner(self, sock: socket.socket) -> int | None:
        sock.getpeername()  # raises after a reset, which also removes the socket from the tables
        inode = os.fstat(sock.fileno()).st_ino
        for _ in range(self._READS_MAX):
            if inode not in self._peer_owners:
                self._read_tables()
        return self._peer_owners.get(inode)

    def lists_peer(self, sock: socket.socket) -> bool:
        """Return whether the other end is in this network namespace, even without an owner."""
        inode = os.fstat(sock.fileno()).st_ino
        rows = self._read_all_rows()
        mirrored = {(row.remote, row.local) for row in rows if row.inode == inode}
        return any((row.local, row.remote) in mirrored for row in rows)

    def _read_all_rows(self) -> list[_Row]:
        rows = self._read_rows("tcp")
        with suppress(FileNotFoundError):  # IPv6 is disabled
            rows += self._read_rows("tcp6")
        return rows

    def _read_tables(self) -> None:
        held = [row for row in self._read_all_rows() if row.inode]
        owners = {(row.local, row.remote): row.user for row in held if row.is_established}
        self._peer_owners = {}
        for row in held:
            if not row.is_established:
                self._peer_owners[row.inode] = None
            elif (row.remote, row.local) in owners:
                self._peer_owners[row.inode] = owners[row.remote, row.local]

    def _read_rows(self, table: str) -> list[_Row]:
        rows = []
        for line in (PROC_NET / table).read_text("utf-8").splitlines()[1:]:
            _, local, remote, state, _, _, _, user, _, inode, *_ = line.split()
            rows.append(
                _Row(
                    local.removeprefix(self._MAPPED_PREFIX),
                    remote.removeprefix(self._MAPPED_PREFIX),
                    int(state, 16) == _ESTABLISHED,
                    int(user),
                    int(inode),
                )
            )
        return rows

    def close(self) -> None:
        self._peer_owners = {}


def _try_table(open_table: Callable[[], OwnerTable], own: socket.socket) -> OwnerTable | None:
    """Return a table if it knows the user of a connection to this process.

    Raises OSError without a free descriptor, which says nothing about the kernel.
    """
    try:
        with ExitStack() as on_failure:
            table = on_failure.enter_context(closing(open_table()))
            if table.find_peer_owner(own) == os.geteuid():
                on_failure.pop_all()
                return table
    except OSError as error:
        if error.errno in NO_DESCRIPTOR:
            raise
    return None


def open_owner_table() -> OwnerTable:
    """Return the first table that names this process's user for a connection to itself.

    Raises OSError if none does.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as own:
        # `create_connection` imports a codec, which fails if the process has dropped privileges.
        own.connect(listener.getsockname())
        with listener.accept()[0] as accepted:
            for open_table in (SockDiag, ProcNet):
                if table := _try_table(open_table, accepted):
                    return table
    raise OSError(errno.ENOSYS, "the kernel has neither sock_diag nor /proc/net/tcp")
