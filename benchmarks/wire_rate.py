"""The ZeroMQ transport between two processes: 16 MiB groups against raw TCP, and small messages.

The transport and raw TCP both send the same 16 blocks of 1 MiB into the same buffer, with two
groups in flight and one response per group. The receiver reuses freed heap memory to avoid page
faults (`configure_malloc_to_reuse_frames`). No checksums are computed, because storage tiers do
that, not the transport.
"""

from __future__ import annotations

import multiprocessing
import os
import socket
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from time import perf_counter
from typing import Any

from benchmarks.measure import (
    MeasuredSystem,
    RunSize,
    SectionResult,
    TimedInterval,
    compare_systems,
)
from pinfold.core.ids import CopyId, NodeName, Peer
from pinfold.core.requests import LetGo, NodeStat, Write, Written
from pinfold.transport.buffers import configure_malloc_to_reuse_frames, copy_blocks
from pinfold.transport.keys import Allowlist, KeyPair
from pinfold.transport.zmq import ClientWire, ServerWire

MIB = 1 << 20
BLOCKS = 16
GROUPS_IN_FLIGHT = 2
MESSAGES_IN_FLIGHT = 64
RESPONSE_TIMEOUT_MS = 10_000
MESSAGES_PER_TRANSFER = 100
"""The number of small messages per timed interval, as a multiple of `RunSize.transfers`."""
COPY = CopyId(0, 1, 0)


def allocate_prefaulted(size: int) -> bytearray:
    """Return a buffer whose pages are faulted in, because a page fault costs more than a copy."""
    return bytearray(b"\1") * size


def serve_raw_tcp(listener: socket.socket, target: bytearray) -> None:
    connection, _ = listener.accept()
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    view = memoryview(target)
    with connection:
        while True:
            filled = 0
            while filled < len(target):
                count = connection.recv_into(view[filled : filled + MIB])
                if not count:
                    return
                filled += count
            connection.sendall(b"1")


def run_server(
    pipe: Connection, keys: tuple[KeyPair, str] | None = None, plain: bool = False
) -> None:
    """Run the transport's server, and the raw TCP server on request, until `pipe` delivers "end".

    `keys` is the server's key pair and the public key of the allowed client.
    """
    configure_malloc_to_reuse_frames()
    target = allocate_prefaulted(BLOCKS * MIB)
    server_key, client_key = keys or (None, "")
    allowlist = Allowlist(lambda: {client_key: "client:bench"})
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        ServerWire(key=server_key, allowlist=allowlist, plain=plain) as wire,
    ):
        pipe.send((wire.address, listener.getsockname()))
        while True:
            for source, message in wire.poll(1_000, fds=[pipe.fileno()]):
                if isinstance(message, Write):
                    copy_blocks(message.data, target)
                    wire.send(source, Written(NodeName("n"), message.token, COPY, message.blocks))
                else:
                    wire.send(source, LetGo(NodeName("n"), message.token, 0))
            if wire.ready_fds:
                if pipe.recv() == "end":
                    return
                serve_raw_tcp(listener, target)


def time_pipelined_requests(
    wire: ClientWire, send_request: Callable[[int], None], count: int, in_flight: int
) -> TimedInterval:
    """Time `count` requests, with up to `in_flight` of them awaiting a response."""
    started = perf_counter()
    sent = received = 0
    while received < count:
        while sent < count and sent - received < in_flight:
            send_request(sent)
            sent += 1
        responses = wire.poll(RESPONSE_TIMEOUT_MS)
        if not responses:
            raise TimeoutError(f"no response in {RESPONSE_TIMEOUT_MS} ms: {wire.take_problems()}")
        received += len(responses)
    return TimedInterval(count, perf_counter() - started)


def time_raw_tcp(pipe: Connection, address: Any, blocks: list[bytes], count: int) -> TimedInterval:
    pipe.send("raw")
    with socket.create_connection(address) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        started = perf_counter()
        for number in range(count + GROUPS_IN_FLIGHT):
            if number < count:
                for block in blocks:
                    connection.sendall(block)
            if number >= GROUPS_IN_FLIGHT:
                connection.recv(1)
        return TimedInterval(count, perf_counter() - started)


def run(size: RunSize) -> SectionResult:
    congestion = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    result = SectionResult(
        f"Between two processes over loopback TCP ({congestion}); a group is 16 blocks of 1 MiB."
    )
    context = multiprocessing.get_context("spawn")
    parent_pipe, child_pipe = context.Pipe()
    context.Process(target=run_server, args=(child_pipe,), daemon=True).start()
    server, raw_address = parent_pipe.recv()
    blocks = [os.urandom(MIB) for _ in range(BLOCKS)]
    indices, checksums = tuple(range(BLOCKS)), (0,) * BLOCKS
    with ClientWire("client/bench") as wire:

        def send_node_stat_request(number: int) -> None:
            wire.send(server, NodeStat(Peer("client/bench"), str(number)))

        def send_group(number: int) -> None:
            wire.send(
                server,
                Write(Peer("client/bench"), str(number), COPY, indices, checksums, tuple(blocks)),
            )

        groups = MeasuredSystem(
            "wire",
            "one message per block, copied into place",
            partial(time_pipelined_requests, wire, send_group, size.transfers, GROUPS_IN_FLIGHT),
        )
        raw = MeasuredSystem(
            "raw TCP",
            "received in place",
            partial(time_raw_tcp, parent_pipe, raw_address, blocks, size.transfers),
        )
        result.lines.append(compare_systems("groups", groups, raw, size.rounds))
        messages = size.transfers * MESSAGES_PER_TRANSFER
        for in_flight, count in ((MESSAGES_IN_FLIGHT, messages), (1, messages // 10)):
            small = MeasuredSystem(
                "wire",
                "answered",
                partial(time_pipelined_requests, wire, send_node_stat_request, count, in_flight),
            )
            result.lines.append(
                compare_systems(f"small messages, {in_flight} in flight", small, None, size.rounds)
            )
    parent_pipe.send("end")
    return result
