"""Waits for input on all sockets of a transport."""

from __future__ import annotations

import select
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import zmq


class Selector:
    """Waits for ZeroMQ sockets and file descriptors, and calls the handlers of the ready ones.

    It uses epoll, because ZeroMQ's own poll queries every socket each time, which takes longer than
    handling a message. A ZeroMQ socket's descriptor is edge-triggered, so each socket that was used
    since the last wait is queried directly before waiting again.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[Any, Callable[[], None]] = {}
        self._sockets: dict[int, Any] = {}  # ZeroMQ sockets, by notification descriptor
        # Sockets whose readiness must be queried before the next wait: ZeroMQ sockets that were
        # used since their last query, and descriptors whose handler left input unprocessed.
        self._to_recheck: dict[Any, None] = {}
        self._wants_write: set[Any] = set()
        self._watched: tuple[int, ...] = ()

    def register(self, key: Any, handler: Callable[[], None]) -> None:
        """Call `handler` whenever `key`, a ZeroMQ socket or a file descriptor, is ready."""
        self._handlers[key] = handler
        if isinstance(key, int):
            self._epoll.register(key, select.EPOLLIN)
        else:
            fd = key.getsockopt(zmq.FD)
            self._sockets[fd] = key
            self._epoll.register(fd, select.EPOLLIN)
            self._to_recheck[key] = None

    def recheck_socket_before_next_wait(self, key: Any) -> None:
        """Check a socket's readiness again before the next wait, because epoll may not report it.

        Call this after sending on a ZeroMQ socket, or if a handler leaves input unprocessed.
        """
        self._to_recheck[key] = None

    def watch_descriptors(self, fds: tuple[int, ...]) -> None:
        """Watch the caller's descriptors for readability, replacing the previous set."""
        if fds != self._watched:
            for fd in self._watched:
                with suppress(OSError):  # the caller may have closed the descriptor
                    self._epoll.unregister(fd)
            for fd in fds:
                self._epoll.register(fd, select.EPOLLIN)
            self._watched = fds

    def set_write_interest(self, key: Any, wanted: bool) -> None:
        """Set whether a socket's handler is also called when the socket is writable."""
        if wanted != (key in self._wants_write):
            (self._wants_write.add if wanted else self._wants_write.discard)(key)
            if isinstance(key, int):
                self._update_event_mask(key)
            else:
                self._to_recheck[key] = None

    def _update_event_mask(self, fd: int) -> None:
        self._epoll.modify(fd, select.EPOLLIN | (select.EPOLLOUT if fd in self._wants_write else 0))

    def unregister(self, key: Any) -> None:
        fd = key if isinstance(key, int) else key.getsockopt(zmq.FD)
        self._epoll.unregister(fd)
        self._sockets.pop(fd, None)
        self._to_recheck.pop(key, None)
        self._wants_write.discard(key)
        del self._handlers[key]

    def close(self) -> None:
        self._epoll.close()

    def run_once(self, wait_ms: int) -> list[int]:
        """Wait for events, call the handlers, and return the readable watched descriptors."""
        ready = [socket for socket in list(self._to_recheck) if self._is_socket_ready(socket)]
        readable: list[int] = []
        for fd, _ in self._epoll.poll(0 if ready else wait_ms / 1_000):
            socket = self._sockets.get(fd)
            if socket is None:
                if fd not in ready:
                    (readable if fd in self._watched else ready).append(fd)
            elif socket not in ready and self._is_socket_ready(socket):
                ready.append(socket)
        for key in ready:
            handler = self._handlers.get(key)
            # The handler is missing if an earlier handler has closed this socket.
            if handler is not None:
                handler()
                if not isinstance(key, int) and key in self._handlers:
                    self._to_recheck[key] = None
        return readable

    def _is_socket_ready(self, socket: Any) -> bool:
        if isinstance(socket, int):
            del self._to_recheck[socket]
            return True
        events = socket.getsockopt(zmq.EVENTS)
        if events & (zmq.POLLIN | zmq.POLLOUT if socket in self._wants_write else zmq.POLLIN):
            return True
        self._to_recheck.pop(socket, None)
        return False
