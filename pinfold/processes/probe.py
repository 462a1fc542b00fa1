"""Probes that need no session: single queries to a directory or node, and TCP port checks."""

from __future__ import annotations

import os
import random
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

from pinfold.core import answers, commands, requests
from pinfold.core.errors import WorldError
from pinfold.core.ids import Peer
from pinfold.processes.serving import clock_ms
from pinfold.transport.keys import KeyPair, identity_of, without_key
from pinfold.transport.zmq import ClientWire

REPEAT_MS: Final = 200
REACH_S: Final = 1.0
T = TypeVar("T", answers.Told, requests.NodeStatus)


class NoAnswer(WorldError):
    """The endpoint did not respond in time. The request had no effect."""

    exit_code = 4


def ask(
    endpoint: str,
    question: Callable[[Peer, str], commands.Query],
    timeout_ms: int,
    key: KeyPair | None = None,
) -> answers.Told:
    """Send `make_query(client, token)` to a directory, and return the response.

    `key` is the caller's access key. Raises NoAnswer or CannotConnect.
    """
    return _asked(endpoint, question, answers.Told, timeout_ms, key)


def _asked(
    endpoint: str,
    question: Callable[[Peer, str], Any],
    kind: type[T],
    timeout_ms: int,
    key: KeyPair | None,
) -> T:
    """Send a query every `RESEND_MS` until a response arrives. Raises NoAnswer on timeout.

    `endpoint` may be several addresses, separated by commas.
    """
    client = Peer(identity_of(f"probe-{os.urandom(8).hex()}", key))
    until, again_ms = clock_ms() + timeout_ms, 0
    why = "timed out"
    with ClientWire(client, key=key) as wire:
        while clock_ms() < until:
            if clock_ms() >= again_ms:
                again_ms = clock_ms() + REPEAT_MS
                for address in endpoint.split(","):
                    wire.send(address, question(client, "probe"))
            for _, message in wire.poll(max(0, min(again_ms, until) - clock_ms())):
                if isinstance(message, kind) and message.token == "probe":
                    return message
            for problem in wire.take_problems():
                why = f"{problem.kind}: {problem.detail}"
    raise NoAnswer(f"no response from {endpoint} within {timeout_ms} ms ({why})")


def status(endpoint: str, timeout_ms: int, key: KeyPair | None = None) -> answers.StatusReport:
    """Return a directory's status report on itself and its nodes. Raises NoAnswer."""
    told: Any = ask(endpoint, commands.Status, timeout_ms, key)
    if not isinstance(told.answer, answers.StatusReport):
        raise NoAnswer(f"{endpoint} refused the status query: {told.answer}")
    return told.answer


def node_status(endpoint: str, timeout_ms: int, key: KeyPair | None = None) -> requests.NodeStatus:
    """Return a node's status report. Raises NoAnswer."""
    return _asked(endpoint, requests.NodeStat, requests.NodeStatus, timeout_ms, key)


PORT_LOW: Final = 15_000
PORT_HIGH: Final = 32_767
"""The last port below Linux's default ephemeral range; used if the host's range is unknown."""
PORT_TRIES: Final = 64


class NoPort(WorldError):
    """No free port was found."""


def free_port() -> int:
    """Return a loopback TCP port that is free now. Raises NoPort.

    Another process may take the port before the caller binds it; the caller should then retry.
    """
    high, chance = PORT_HIGH, random.SystemRandom()
    try:
        outgoing = int(
            Path("/proc/sys/net/ipv4/ip_local_port_range").read_text(encoding="ascii").split()[0]
        )
        high = outgoing - 1 if outgoing > PORT_LOW + 1_000 else PORT_HIGH
    except (OSError, ValueError, IndexError):
        high = PORT_HIGH
    for _ in range(PORT_TRIES):
        port = chance.randint(PORT_LOW, high)
        if can_bind("127.0.0.1", port):
            return port
    raise NoPort("no free port on loopback")


def why_unreached(endpoint: str) -> str:
    """Return the reason why this host cannot connect to a server, or "" if it can."""
    host, _, port = without_key(endpoint).removeprefix("tcp://").rpartition(":")
    if not host or not port.isdigit():
        return ""  # not a TCP address, so there is no port to test
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=REACH_S).close()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def can_bind(host: str, port: int) -> bool:
    """Return whether a server could listen on this host and port now."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, port))
            listener.listen()  # with SO_REUSEADDR, two sockets can bind but only one can listen
        except OSError:
            return False
    return True
