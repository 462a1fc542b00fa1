"""The sockets on which a server accepts the connections that bypass ZeroMQ.

| Socket | Serves | If it fails to accept, as at the limit on open files |
|---|---|---|
| Abstract Unix socket | Peers in the same network namespace | It closes |
| Socket file | Peers in other containers | It pauses: peers would reject a new file |
| TCP socket | Other hosts | It closes |

Closing also rejects the peers in the accept queue. All peers use ZeroMQ until `resume`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from socket import create_server, socket
from typing import Any

from attrs import define

from pinfold.transport.direct import listen_tcp, listen_unix, unix_socket_name
from pinfold.transport.envelope import Welcome
from pinfold.transport.local_sockets import SocketFile, describe_own_socket
from pinfold.transport.socket_keeper import SocketKeeper
from pinfold.transport.sockets import Selector


class ListenState(Enum):
    ACCEPTING = auto()
    PAUSED = auto()
    """The socket is open, but not watched."""
    CLOSED = auto()
    """The socket is closed, and its address is free for others."""


@define(eq=False)
class ListeningSocket:
    socket: socket
    state: ListenState = ListenState.ACCEPTING
    address: Any = None
    """If `CLOSED`, where to listen again."""


class DirectListeners:
    """Passes each new connection to `on_accept`, and each failure to accept to `on_failure`.

    The constructor opens the abstract socket, and raises OSError.
    """

    def __init__(
        self,
        selector: Selector,
        on_accept: Callable[[socket], None],
        on_failure: Callable[[OSError], None],
    ) -> None:
        self._selector = selector
        self._on_accept = on_accept
        self._on_failure = on_failure
        self.unix = self._start(listen_unix())
        self._abstract_socket = describe_own_socket(unix_socket_name(self.unix.socket))
        self.tcp: ListeningSocket | None = None
        self._file: ListeningSocket | None = None
        self._socket_file: SocketFile | None = None
        self._keeper: SocketKeeper | None = None

    def listen_on_port(self, address: str, port: int) -> int:
        """Move the TCP socket to `port` on the host of `address`, and return the bound port.

        Raises OSError.
        """
        listener = listen_tcp(address, port)
        if self.tcp is not None:
            self._selector.unregister(self.tcp.socket.fileno())
            self.tcp.socket.close()
        self.tcp = self._start(listener)
        return int(listener.getsockname()[1])

    def listen_in_folder(self, folder: Path, report: Callable[[str, str], object]) -> str:
        """Also listen on a socket file, and return its path. Raises OSError."""
        self._keeper = SocketKeeper(folder, report)
        self._socket_file = self._keeper.first
        self._file = self._start(self._socket_file.listener)
        return self._socket_file.description.name

    @property
    def file_problem(self) -> str:
        """Why the socket file is gone for now, or ""."""
        return self._keeper.problem if self._keeper else ""

    def try_replace_file(self) -> bool:
        """Listen on the file that has replaced a deleted one. Return whether there is one."""
        replacement = self._keeper.take_replacement() if self._keeper else None
        if replacement is None:
            return False
        assert self._file is not None
        assert self._socket_file is not None
        if self._file.state is ListenState.ACCEPTING:
            self._selector.unregister(self._file.socket.fileno())
        self._socket_file.close()
        self._socket_file = replacement
        self._file = self._start(replacement.listener)
        return True

    def offer_unix_sockets(self, welcome: Welcome) -> None:
        """Name those that accept, with the socket file first."""
        if self.unix.state is ListenState.ACCEPTING:
            welcome.near = self._abstract_socket.name
            welcome.local_sockets = (self._abstract_socket,)
        if self._socket_file and self._file and self._file.state is ListenState.ACCEPTING:
            welcome.local_sockets = (self._socket_file.description, *welcome.local_sockets)

    def resume(self) -> None:
        """Accept again on the sockets that have failed, as far as they can be opened."""
        for each in self._file, self.unix, self.tcp:
            if each is None or each.state is ListenState.ACCEPTING:
                continue
            with suppress(OSError):
                if each.state is ListenState.CLOSED:
                    is_dual = each.address[0] == "::"
                    family = each.socket.family
                    each.socket = create_server(each.address, family=family, dualstack_ipv6=is_dual)
                    each.socket.setblocking(False)
                self._watch(each)

    def close(self) -> None:
        self.unix.socket.close()
        if self._keeper is not None:
            self._keeper.close()
        if self._socket_file is not None:
            self._socket_file.close()
        if self.tcp is not None:
            self.tcp.socket.close()

    def _start(self, listener: socket) -> ListeningSocket:
        listening = ListeningSocket(listener)
        self._watch(listening)
        return listening

    def _watch(self, listening: ListeningSocket) -> None:
        self._selector.register(listening.socket.fileno(), partial(self._accept, listening))
        listening.state = ListenState.ACCEPTING

    def _accept(self, listening: ListeningSocket) -> None:
        try:
            connection, _ = listening.socket.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return  # the peer has already disconnected
        except OSError as error:
            self._on_failure(error)
            self._suspend(listening)
            return
        self._on_accept(connection)

    def _suspend(self, listening: ListeningSocket) -> None:
        self._selector.unregister(listening.socket.fileno())
        if listening is self._file:
            listening.state = ListenState.PAUSED
        else:
            listening.state = ListenState.CLOSED
            listening.address = listening.socket.getsockname()
            listening.socket.close()
