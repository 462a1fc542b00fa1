"""A loopback TCP relay that stalls, delays and throttles connections.

Like a network that drops packets, a partition stalls data without resetting connections. TCP
delivers the data after the partition heals.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from threading import Lock, Thread
from typing import Final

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


class Relay:
    """A TCP relay that serves all of one process's relayed connections in one thread."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._listeners: dict[tuple[str, str, int], socket.socket] = {}
        self._busy_until: dict[tuple[str, str], float] = {}
        self._lock = Lock()
        self._loop = asyncio.SelectorEventLoop()
        self._thread = Thread(target=self._loop.run_forever, name="pinfold-relay", daemon=True)
        self._thread.start()

    def get_or_open_relay_port(self, source: str, target: str, port: int) -> int:
        """Return the relay port through which `source` reaches `port` of `target`."""
        with self._lock:
            if self._loop.is_closed():
                return port
            listener = self._listeners.get((source, target, port))
            if listener is None:
                listener = self._listeners[source, target, port] = socket.create_server((HOST, 0))
                listener.setblocking(False)
                asyncio.run_coroutine_threadsafe(
                    self._accept_connections(listener, source, target, port), self._loop
                )
            return int(listener.getsockname()[1])

    def close(self) -> None:
        with self._lock:
            asyncio.run_coroutine_threadsafe(self._cancel_all_tasks(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()
            for listener in self._listeners.values():
                listener.close()

    async def _cancel_all_tasks(self) -> None:
        for listener in self._listeners.values():
            self._loop.remove_reader(listener)
        # Let the tasks of just-accepted sockets start, so that they close them.
        await asyncio.sleep(POLL_S)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _accept_connections(
        self, listener: socket.socket, source: str, target: str, port: int
    ) -> None:
        async with asyncio.TaskGroup() as connections:
            while True:
                client_socket, _ = await self._loop.sock_accept(listener)
                connections.create_task(self._relay_connection(client_socket, source, target, port))

    async def _relay_connection(
        self, client_socket: socket.socket, source: str, target: str, port: int
    ) -> None:
        with suppress(OSError), client_socket, socket.socket() as server_socket:
            for sock in (client_socket, server_socket):
                sock.setblocking(False)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while self._rules.matching_rule_values("cut", source, target):
                # Give up if the connecting side's socket is no longer ESTABLISHED.
                if client_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != b"\x01":
                    return
                await asyncio.sleep(POLL_S)
            try:
                await self._loop.sock_connect(server_socket, (HOST, port))
            except OSError:
                await asyncio.sleep(REFUSAL_S)
                return
            async with asyncio.TaskGroup() as tasks:
                for reader, writer, path in (
                    (client_socket, server_socket, (source, target)),
                    (server_socket, client_socket, (target, source)),
                ):
                    chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)
                    tasks.create_task(self._read_chunks(reader, chunks))
                    tasks.create_task(self._forward_chunks(writer, chunks, (source, target), path))

    async def _read_chunks(
        self, sock: socket.socket, chunks: asyncio.Queue[tuple[float, bytes]]
    ) -> None:
        # Reuse one buffer, because allocating one per read would fragment the heap.
        buffer = memoryview(bytearray(CHUNK_BYTES))
        with suppress(OSError):
            while count := await self._loop.sock_recv_into(sock, buffer):
                await chunks.put((monotonic(), bytes(buffer[:count])))
        await chunks.put((monotonic(), b""))

    async def _forward_chunks(
        self,
        sock: socket.socket,
        chunks: asyncio.Queue[tuple[float, bytes]],
        connection: tuple[str, str],
        path: tuple[str, str],
    ) -> None:
        """Forward queued chunks to a socket, applying latency, partitions and bandwidth limits.

        `connection` is (connecting process, server), and `path` is (sender, receiver).
        """
        rules = self._rules
        while True:
            read_at, data = await chunks.get()
            while (  # noqa: ASYNC110
                remaining := read_at
                + sum(rules.matching_rule_values("latency", *path))
                - monotonic()
            ) > 0:
                await asyncio.sleep(min(remaining, POLL_S))
            # Poll, because another process changes the rules.
            while self._is_partitioned(connection, path):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            # A send error can be ignored here, because the task that reads from this socket also
            # sees the failure and passes it on.
            with suppress(OSError):
                await self._send_throttled(sock, memoryview(data), path)
                if not data:
                    sock.shutdown(socket.SHUT_WR)
            if not data:
                return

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
