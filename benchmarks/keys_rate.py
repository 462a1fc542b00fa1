"""The cost of encryption: the ZeroMQ transport with and without access keys.

Unix sockets are disabled, so the results apply to traffic between hosts.
"""

from __future__ import annotations

import multiprocessing
import os
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

from benchmarks.measure import MeasuredSystem, RunSize, SectionResult, compare_systems
from benchmarks.wire_rate import (
    BLOCKS,
    COPY,
    GROUPS_IN_FLIGHT,
    MESSAGES_IN_FLIGHT,
    MESSAGES_PER_TRANSFER,
    MIB,
    run_server,
    time_pipelined_requests,
)
from pinfold.core.ids import Peer
from pinfold.core.requests import NodeStat, Write
from pinfold.transport import zmq
from pinfold.transport.keys import KeyPair, make_client_identity
from pinfold.transport.sockets import generate_key_pair


class ClientServerPair:
    """A client connected to its own server, which runs in a separate process."""

    def __init__(self, stack: ExitStack, key: KeyPair | None, *, plain: bool = False) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipe, child_pipe = context.Pipe()
        context.Process(
            target=run_server,
            args=(child_pipe, key and (generate_key_pair(), key.public), plain),
            daemon=True,
        ).start()
        self.server, _ = self.pipe.recv()
        self.name = Peer(make_client_identity("bench", key))
        self.wire = stack.enter_context(zmq.ClientWire(self.name, key=key))
        stack.callback(self.pipe.send, "end")
        self.blocks = tuple([os.urandom(MIB) for _ in range(BLOCKS)])

    def send_node_stat_request(self, number: int) -> None:
        self.wire.send(self.server, NodeStat(self.name, str(number)))

    def send_group(self, number: int) -> None:
        indices, checksums = tuple(range(BLOCKS)), (0,) * BLOCKS
        self.wire.send(
            self.server, Write(self.name, str(number), COPY, indices, checksums, self.blocks)
        )


def run(size: RunSize) -> SectionResult:
    result = SectionResult(
        "The transport with and without access keys, over loopback TCP; a group is 16 blocks "
        "of 1 MiB."
    )
    with ExitStack() as stack:
        # Disable Unix sockets, which are not encrypted.
        stack.enter_context(patch("pinfold.transport.dialer.connect_unix", return_value=None))
        encrypted, keyless = (
            ClientServerPair(stack, generate_key_pair()),
            ClientServerPair(stack, None),
        )
        authenticated_only = ClientServerPair(stack, generate_key_pair(), plain=True)
        messages = size.transfers * MESSAGES_PER_TRANSFER
        for label, count, in_flight in (
            (f"small messages, {MESSAGES_IN_FLIGHT} in flight", messages, MESSAGES_IN_FLIGHT),
            ("small messages, 1 in flight", messages // 10, 1),
            ("groups", size.transfers, GROUPS_IN_FLIGHT),
        ):

            def make_request_benchmark(
                name: str,
                pair: ClientServerPair,
                label: str = label,
                count: int = count,
                in_flight: int = in_flight,
            ) -> MeasuredSystem:
                return MeasuredSystem(
                    name,
                    "",
                    partial(
                        time_pipelined_requests,
                        pair.wire,
                        pair.send_group if label == "groups" else pair.send_node_stat_request,
                        count,
                        in_flight,
                    ),
                )

            result.lines.append(
                compare_systems(
                    label,
                    make_request_benchmark("with keys", encrypted),
                    make_request_benchmark("without", keyless),
                    size.rounds,
                )
            )
            result.lines.append(
                compare_systems(
                    f"{label}, keys.plain",
                    make_request_benchmark("", authenticated_only),
                    make_request_benchmark("without", keyless),
                    size.rounds,
                )
            )
    return result
