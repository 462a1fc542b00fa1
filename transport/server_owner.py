"""The rule of a client without access keys: it uses no server of another user on its host."""

from __future__ import annotations

import errno
import os
import socket
from contextlib import suppress
from typing import Final

from pinfold.transport.base import UnknownKey
from pinfold.transport.local_sockets import read_peer_user
from pinfold.transport.own_user import ROOT, find_overflow_user, has_hung_up
from pinfold.transport.tcp_owners import NO_DESCRIPTOR, OwnerTable, ProcNet, open_owner_table

OPT_OUT_VARIABLE: Final = "PINFOLD_KEYS_ALLOW_UNAUTHENTICATED"
REMEDY: Final = (
    "use access keys (`pinfold up --keys` or `pinfold site`), or trust that user with a prefix to "
    f"the client's command, as in `{OPT_OUT_VARIABLE}=true vllm serve ...`"
)
DISTRUSTED: Final = "it has no access key, and does not trust this server's user"
"""What a server records about a client that has refused it."""


def _list_trusted_users() -> set[int]:
    """Return this process's user, root, and the user who has run `sudo`."""
    users = {os.geteuid(), ROOT}
    invoker = os.environ.get("SUDO_UID", "")
    if invoker.isdecimal():
        users.add(int(invoker))
    return users


def _has_local_peer(sock: socket.socket) -> bool:
    """Return whether the peer's address is one of this host's. Raises OSError."""
    host, _, *scope = sock.getpeername()
    with socket.socket(sock.family) as probe:
        try:
            probe.bind((host, 0, *scope))
        except OSError as error:
            return error.errno != errno.EADDRNOTAVAIL
    return True


class ServerOwnerRule:
    """Checks the servers of a client. Raises OSError if no file descriptor is left."""

    def __init__(self) -> None:
        self._overflow_user: int | None = None
        self._table: OwnerTable | None = None
        try:
            self._overflow_user = find_overflow_user()
            self._table = open_owner_table()
        except OSError as error:
            if error.errno in NO_DESCRIPTOR:
                raise

    def check_server(self, sock: socket.socket) -> None:
        """Raise UnknownKey for another user's server, or OSError if the server has left.

        A server on another host, or in another namespace, has no owner that this host could name.
        """
        if sock.family == socket.AF_UNIX:
            user: int | None = read_peer_user(sock)
        else:
            user = self._find_tcp_owner(sock)
        if user not in (None, self._overflow_user, *_list_trusted_users()):
            raise UnknownKey(
                f"the server belongs to user {user}, who could read and forge this client's data: "
                f"{REMEDY}"
            )

    def _find_tcp_owner(self, sock: socket.socket) -> int | None:
        """Return None only for a server that is elsewhere. One on this host must not hide."""
        if self._table is None:
            return None
        user = self._table.find_peer_owner(sock)
        if user is None and _has_local_peer(sock):
            # sock_diag misses a socket that is bound to a device.
            with suppress(FileNotFoundError, PermissionError):
                tables = ProcNet()
                user = tables.find_peer_owner(sock)
                if user is None and tables.lists_peer(sock):
                    raise ConnectionResetError  # the server has closed it, but data is under way
        if user is None and has_hung_up(sock):
            raise ConnectionResetError
        return user

    def close(self) -> None:
        if self._table is not None:
            self._table.close()
            self._table = None
