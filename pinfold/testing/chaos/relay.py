"""A loopback TCP relay that stalls, delays and throttles connections.

Like a network that drops packets, a partition stalls data without resetting connections. TCP
delivers the data after the partition heals. The end of a stream and a reset are passed on in order
with the data.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from threading import Lock, Thread
from typing import Final

from attrs import define, field

from pinfold.system.clock import monotonic
from pinfold.testing.chaos.rules import POLL_S, Rules

HOST: Final = "127.0.0.1"
CHUNK_BYTES: Final = 128 << 10
CHUNKS_MAX: Final = 64
"""Chunks in flight in one direction of a connection. Beyond that, the sender feels backpressure."""
REFUSAL_S: Final = 0.1
"""How long the relay waits before closing a connection whose server is down.

The client's connect to the relay has already succeeded, so after an immediate close it would
reconnect without any backoff.
"""
SLICE_S: Final = 0.05
"""The granularity of a bandwidth limit: the bytes allowed in this many seconds are sent in one
burst.
"""
Route = tuple[str, str, int]
"""The connecting process, the server, and the server's port."""
TCP_ESTABLISHED: Final = 1
TCP_CLOSE: Final = 7
END: Final = b""
RESET: Final = None
NO_LINGER: Final = struct.pack("ii", 1, 0)
"""Makes `close` reset the connection."""


@define
class _Direction:
    """One direction of a connection. `path` names its sender and its receiver."""

    sender: socket.socket
    receiver: socket.socket
    path: tuple[str, str]
    chunks: asyncio.Queue[tuple[float, bytes | None]] = field(
        factory=lambda: asyncio.Queue(CHUNKS_MAX)
    )
    has_ended: asyncio.Event = field(factory=asyncio.Event)
    is_rejected: bool = False
    """Whether the receiver has answered data with a reset."""


def _read_tcp_state(sock: socket.socket) -> int:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]


def _open_listener(port: int) -> socket.socket:
    listener = socket.create_server((HOST, port))
    listener.setblocking(False)
    return listener


class Relay:
    """A TCP relay that serves all of one process's relayed connections in one thread."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._listeners: dict[Route, socket.socket] = {}
        self._refusing: set[Route] = set()
        """The routes whose socket only keeps its port, and does not listen."""
        self._connections: set[asyncio.Task[None]] = set()
        self._busy_until: dict[tuple[str, str], float] = {}
        self._is_closing = False
        self._lock = Lock()
        self._loop = asyncio.SelectorEventLoop()
        self._thread = Thread(target=self._loop.run_forever, name="pinfold-relay", daemon=True)
        self._thread.start()

    def get_or_open_relay_port(self, source: str, target: str, port: int) -> int:
        """Return the relay port through which `source` reaches `port` of `target`."""
        with self._lock:
            if self._loop.is_closed():
                return port
            route = source, target, port
            if route not in self._listeners:
                self._listeners[route] = _open_listener(0)
                self._loop.call_soon_threadsafe(self._start_accepting, route)
            return int(self._listeners[route].getsockname()[1])

    def set_refusing(self, route: Route, is_refusing: bool) -> None:
        """Refuse new connections to an open relay port, as a server that is down does."""
        with self._lock:
            if is_refusing != (route in self._refusing):
                asyncio.run_coroutine_threadsafe(self._toggle_refusing(route), self._loop).result()

    async def _toggle_refusing(self, route: Route) -> None:
        old = self._listeners[route]
        address = old.getsockname()
        if route in self._refusing:
            self._refusing.remove(route)
            old.listen()
            self._start_accepting(route)
            return
        self._refusing.add(route)
        self._loop.remove_reader(old)
        idle = self._listeners[route] = socket.socket()
        idle.setblocking(False)
        idle.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        old.close()
        idle.bind(address)

    def close(self) -> None:
        with self._lock:
            asyncio.run_coroutine_threadsafe(self._cancel_all_tasks(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()
            for listener in self._listeners.values():
                listener.close()

    async def _cancel_all_tasks(self) -> None:
        self._is_closing = True
        for listener in self._listeners.values():
            self._loop.remove_reader(listener)
        # Let the tasks of just-accepted sockets start, so that they close them.
        await asyncio.sleep(POLL_S)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start_accepting(self, route: Route) -> None:
        if route not in self._refusing and not self._is_closing:
            self._loop.add_reader(self._listeners[route], self._accept_connection, route)

    def _accept_connection(self, route: Route) -> None:
        try:
            client_socket, _ = self._listeners[route].accept()
        except BlockingIOError:
            return
        except OSError:  # no descriptor is free
            self._loop.remove_reader(self._listeners[route])
            self._loop.call_later(POLL_S, self._start_accepting, route)
            return
        task = self._loop.create_task(self._relay_connection(client_socket, *route))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _relay_connection(
        self, client_socket: socket.socket, source: str, target: str, port: int
    ) -> None:
        with suppress(OSError), client_socket, socket.socket() as server_socket:
            for sock in (client_socket, server_socket):
                sock.setblocking(False)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while self._rules.matching_rule_values("cut", source, target):
                if _read_tcp_state(client_socket) != TCP_ESTABLISHED:  # the client has given up
                    return
                await asyncio.sleep(POLL_S)
            try:
                await self._loop.sock_connect(server_socket, (HOST, port))
            except OSError:
                await asyncio.sleep(REFUSAL_S)
                client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
                return
            up = _Direction(client_socket, server_socket, (source, target))
            down = _Direction(server_socket, client_socket, (target, source))
            try:
                async with asyncio.TaskGroup() as tasks:
                    for direction, opposite in (up, down), (down, up):
                        tasks.create_task(self._read_chunks(direction, opposite))
                        tasks.create_task(self._forward_chunks(direction, opposite, up.path))
            except* ConnectionResetError:
                for sock in (client_socket, server_socket):
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)

    async def _read_chunks(self, direction: _Direction, opposite: _Direction) -> None:
        """Queue the sender's data, and then `END`, `RESET` or both."""
        chunks = direction.chunks
        # Reuse one buffer, because allocating one per read would fragment the heap.
        buffer = memoryview(bytearray(CHUNK_BYTES))
        with suppress(OSError):
            while count := await self._loop.sock_recv_into(direction.sender, buffer):
                await chunks.put((monotonic(), bytes(buffer[:count])))
            await chunks.put((monotonic(), END))
            # Only data for it shows whether the sender has closed its socket, or just this half.
            await opposite.has_ended.wait()
            if not opposite.is_rejected:
                return
        await chunks.put((monotonic(), RESET))

    async def _forward_chunks(
        self, direction: _Direction, opposite: _Direction, connection: tuple[str, str]
    ) -> None:
        """Forward queued chunks, applying latency, partitions and bandwidth limits.

        `connection` is (connecting process, server). Raises ConnectionResetError for a `RESET`.
        """
        while True:
            read_at, data = await direction.chunks.get()
            await self._wait_for_arrival(read_at, connection, direction.path)
            if data is None:  # `RESET`
                raise ConnectionResetError
            if not direction.is_rejected:
                await self._deliver(direction, data)
            if data == END:
                await opposite.has_ended.wait()
                if not opposite.is_rejected:
                    return

    async def _wait_for_arrival(
        self, read_at: float, connection: tuple[str, str], path: tuple[str, str]
    ) -> None:
        while (  # noqa: ASYNC110
            remaining := read_at
            + sum(self._rules.matching_rule_values("latency", *path))
            - monotonic()
        ) > 0:
            await asyncio.sleep(min(remaining, POLL_S))
        # Poll, because another process changes the rules.
        while self._is_partitioned(connection, path):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def _deliver(self, direction: _Direction, data: bytes) -> None:
        receiver = direction.receiver
        try:
            if data == END:
                receiver.shutdown(socket.SHUT_WR)
            else:
                await self._send_throttled(receiver, memoryview(data), direction.path)
                # On loopback, a closed socket has answered with a reset by now.
                direction.is_rejected = _read_tcp_state(receiver) == TCP_CLOSE
        except OSError:
            direction.is_rejected = True
        if direction.is_rejected or data == END:
            direction.has_ended.set()

    def _is_partitioned(self, connection: tuple[str, str], path: tuple[str, str]) -> bool:
        """Return whether a partition blocks this direction of a connection.

        A one-way partition normally blocks new and existing connections to its target. A client
        accepts no connections, so a partition toward a client blocks the responses sent to it
        instead.
        """
        rules = self._rules
        return bool(
            rules.matching_rule_values("cut", *connection)
            or (path[1] not in rules.listening_ports and rules.matching_rule_values("cut", *path))
        )

    async def _send_throttled(
        self, sock: socket.socket, data: memoryview, path: tuple[str, str]
    ) -> None:
        while data:
            size = len(data)
            if rates := self._rules.matching_rule_values("bandwidth", *path):
                size = min(size, int(min(rates) * SLICE_S) + 1)
                now = monotonic()
                until = self._busy_until[path] = max(
                    now, self._busy_until.get(path, 0)
                ) + size / min(rates)
                await asyncio.sleep(until - now)
            await self._loop.sock_sendall(sock, data[:size])
            data = data[size:]
