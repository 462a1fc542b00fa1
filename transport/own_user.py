"""The rule of a server without access keys: it serves only its own user and root, on its host."""

from __future__ import annotations

import os
import select
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.transport.base import CannotBind, UnknownKey
from pinfold.transport.local_sockets import read_peer_user
from pinfold.transport.tcp_owners import OwnerTable, open_owner_table

REMEDY: Final = (
    "use access keys (`pinfold up --keys` or `pinfold site`), or open the servers to anyone "
    "with --set keys.allow_unauthenticated=true"
)
ROOT: Final = 0
_USER_IDS: Final = 2**32 - 1
_DEFAULT_OVERFLOW_USER: Final = 65_534


def find_overflow_user() -> int | None:
    """Return the ID under which all users outside this user namespace appear, if there are any."""
    try:
        ranges = Path("/proc/self/uid_map").read_text("utf-8").splitlines()
    except FileNotFoundError:
        return None  # the kernel has no user namespaces
    if sum(int(line.split()[-1]) for line in ranges) == _USER_IDS:
        return None
    with suppress(OSError):
        return int(Path("/proc/sys/kernel/overflowuid").read_text("utf-8"))
    return _DEFAULT_OVERFLOW_USER


def has_hung_up(sock: socket.socket) -> bool:
    poller = select.poll()
    poller.register(sock, select.POLLRDHUP)
    return bool(poller.poll(0))


class OwnUserRule:
    """Checks the peers of a server at `bind`. Raises CannotBind if it cannot tell their users."""

    def __init__(self, bind: str) -> None:
        self._table: OwnerTable | None = None
        problem = f"without access keys, this server must know each peer's user, but {{}}: {REMEDY}"
        if os.geteuid() == find_overflow_user():
            raise CannotBind(problem.format("its user namespace shows strangers under its own ID"))
        try:
            self._table = open_owner_table()
        except OSError as error:
            if bind.startswith("tcp://"):
                raise CannotBind(problem.format(error.strerror)) from None

    def check_peer(self, sock: socket.socket) -> None:
        """Raise UnknownKey for another or an unknown user, or OSError if the peer has left."""
        if sock.family == socket.AF_UNIX:
            user: int | None = read_peer_user(sock)
        else:
            user = self._table.find_peer_owner(sock) if self._table else None
        if user in (os.geteuid(), ROOT):
            return
        if user is None and has_hung_up(sock):
            raise ConnectionResetError
        peer = "an unknown user" if user is None else f"user {user}"
        raise UnknownKey(
            f"this server has no access keys, so it serves only root and its own user on its "
            f"host, and not {peer}: {REMEDY}"
        )

    def close(self) -> None:
        if self._table is not None:
            self._table.close()
