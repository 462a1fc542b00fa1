"""The cost of encryption: the ZeroMQ transport with and without access keys.

Unix sockets are disabled, so the results apply to traffic between hosts.
"""

from __future__ import annotations

import multiprocessing
import os
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

from benchmarks.measure import Found, Side, Size, compare
from benchmarks.wire_rate import (
    BLOCKS,
    COPY,
    GROUPS_IN_FLIGHT,
    MESSAGES_A_TRANSFER,
    MESSAGES_IN_FLIGHT,
    MIB,
    serve,
    window,
)
from pinfold.core.ids import Peer
from pinfold.core.requests import NodeStat, Write
from pinfold.transport import zmq
from pinfold.transport.keys import KeyPair, make_client_identity
from pinfold.transport.sockets import generate_key_pair


class Asking:
    """A client connected to its own server, which runs in a separate process."""

    def __init__(self, stack: ExitStack, key: KeyPair | None, *, plain: bool = False) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipe, theirs = context.Pipe()
        context.Process(
            target=serve,
            args=(theirs, key and (generate_key_pair(), key.public), plain),
            daemon=True,
        ).start()
        self.server, _ = self.pipe.recv()
        self.name = Peer(make_client_identity("bench", key))
        self.wire = stack.enter_context(zmq.ClientWire(self.name, key=key))
        stack.callback(self.pipe.send, "end")
        self.blocks = tuple([os.urandom(MIB) for _ in range(BLOCKS)])

    def stat(self, number: int) -> None:
        self.wire.send(self.server, NodeStat(self.name, str(number)))

    def group(self, number: int) -> None:
        indices, checksums = tuple(range(BLOCKS)), (0,) * BLOCKS
        self.wire.send(
            self.server, Write(self.name, str(number), COPY, indices, checksums, self.blocks)
        )


def run(size: Size) -> Found:
    found = Found(
        "The transport with and without access keys, over loopback TCP; a group is 16 blocks "
        "of 1 MiB."
    )
    with ExitStack() as stack:
        # Disable Unix sockets, which are not encrypted.
        stack.enter_context(patch("pinfold.transport.dialer.connect_unix", return_value=None))
        locked, without = Asking(stack, generate_key_pair()), Asking(stack, None)
        trusting = Asking(stack, generate_key_pair(), plain=True)
        messages = size.transfers * MESSAGES_A_TRANSFER
        for what, count, in_flight in (
            (f"small messages, {MESSAGES_IN_FLIGHT} in flight", messages, MESSAGES_IN_FLIGHT),
            ("small messages, 1 in flight", messages // 10, 1),
            ("groups", size.transfers, GROUPS_IN_FLIGHT),
        ):

            def side(
                name: str,
                one: Asking,
                what: str = what,
                count: int = count,
                in_flight: int = in_flight,
            ) -> Side:
                return Side(
                    name,
                    "",
                    partial(
                        window,
                        one.wire,
                        one.group if what == "groups" else one.stat,
                        count,
                        in_flight,
                    ),
                )

            found.lines.append(
                compare(what, side("with keys", locked), side("without", without), size.rounds)
            )
            found.lines.append(
                compare(
                    f"{what}, keys.plain", side("", trusting), side("without", without), size.rounds
                )
            )
    return found
