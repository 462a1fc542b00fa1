"""Probes that need no session: single queries to a directory or node, and TCP port checks."""

from __future__ import annotations

import os
import random
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from pinfold.core import answers, commands, requests
from pinfold.core.errors import PeerError, WorldError
from pinfold.core.ids import Peer
from pinfold.loops.leader import LeaderWire
from pinfold.system.clock import monotonic_ms
from pinfold.transport.channel import find_cipher
from pinfold.transport.envelope import StreamOffer, Welcome
from pinfold.transport.keys import KeyPair, make_client_identity, strip_public_key
from pinfold.transport.streams import CLIENT_STALL_S, Stream
from pinfold.transport.zmq import ClientWire

RESEND_MS: Final = 200
CONNECT_TIMEOUT_S: Final = 4.0
"""Long enough for TCP to repeat a lost connection request, after 1 s and after 3 s."""
T = TypeVar("T", answers.Told, requests.NodeStatus)


class NoAnswer(WorldError):
    """The server did not respond in time. The request had no effect."""

    exit_code = 4
    cause = ""
    """The report of a standby or the reason for a rejection, or "" if no server responded."""


def query_directory(
    endpoint: str,
    make_query: Callable[[Peer, str], commands.Query],
    timeout_ms: int,
    key: KeyPair | None = None,
    *,
    checks_owner: bool = False,
) -> answers.Told:
    """Send `make_query(client, token)` to a directory, and return the response.

    `key` is the caller's access key. With `checks_owner`, the probe refuses the servers that a
    client would refuse. Raises NoAnswer or CannotConnect.
    """
    return _query_with_retries(endpoint, make_query, answers.Told, timeout_ms, key, checks_owner)


def _query_with_retries(
    endpoint: str,
    make_query: Callable[[Peer, str], Any],
    response_type: type[T],
    timeout_ms: int,
    key: KeyPair | None,
    checks_owner: bool = False,
) -> T:
    """Send a query every `RESEND_MS` until a response arrives. Raises NoAnswer on timeout.

    `endpoint` may be several addresses, separated by commas.
    """
    client = Peer(make_client_identity(f"probe-{os.urandom(8).hex()}", key))
    deadline_ms = monotonic_ms() + timeout_ms
    resend_ms = 0
    reason = ""
    addresses = [Peer(address) for address in endpoint.split(",")]
    with ClientWire(client, key=key, checks_owner=checks_owner) as transport:
        wire = LeaderWire(transport, addresses, monotonic_ms)
        while monotonic_ms() < deadline_ms:
            if monotonic_ms() >= resend_ms:
                resend_ms = monotonic_ms() + RESEND_MS
                wire.send(addresses[0], make_query(client, "probe"))
            for _, message in wire.poll(max(0, min(resend_ms, deadline_ms) - monotonic_ms())):
                if isinstance(message, response_type) and message.token == "probe":
                    return message
            for problem in wire.take_problems():
                reason = f"{problem.kind}: {problem.detail}"
    reason = wire.standby or reason
    error = NoAnswer(
        f"no response from {endpoint} within {timeout_ms} ms ({reason or 'timed out'})"
    )
    error.cause = reason
    raise error


def fetch_status(
    endpoint: str,
    timeout_ms: int,
    key: KeyPair | None = None,
    key_or_role: str = "",
    *,
    checks_owner: bool = False,
) -> answers.StatusReport:
    """Return a directory's status report on itself and its nodes. Raises NoAnswer."""
    make_query = partial(commands.Status, key_or_role=key_or_role)
    response: Any = query_directory(
        endpoint, make_query, timeout_ms, key, checks_owner=checks_owner
    )
    if not isinstance(response.answer, answers.StatusReport):
        raise NoAnswer(f"{endpoint} refused the status query: {response.answer}")
    return response.answer


def fetch_node_status(
    endpoint: str, timeout_ms: int, key: KeyPair | None = None
) -> requests.NodeStatus:
    """Return a node's status report. Raises NoAnswer."""
    return _query_with_retries(endpoint, requests.NodeStat, requests.NodeStatus, timeout_ms, key)


def describe_stream_failure(node: str, timeout_ms: int, key: KeyPair | None = None) -> str:
    """Return why this host cannot open a stream at a node's TCP port, or "".

    An open port proves too little, because a mapping may lead to another service.
    """
    welcomes: list[Welcome] = []
    deadline_ms = monotonic_ms() + timeout_ms
    with ClientWire(make_client_identity(f"probe-{os.urandom(8).hex()}", key), key=key) as wire:
        wire.on_welcome = lambda _dialed, _name, welcome: welcomes.append(welcome)
        while wire.is_connecting(Peer(node)) and monotonic_ms() < deadline_ms:
            wire.poll(RESEND_MS)
        if not welcomes:
            return "the node does not complete a handshake"
        offer = welcomes[-1].streams
        if offer is None or not node.startswith("tcp://"):
            return ""  # a release without streams, or a node without a network
        if not offer.port.isdecimal() or (offer.is_encrypted and not find_cipher()):
            return "encrypted streams need the package cryptography on both hosts"
        host = strip_public_key(node).removeprefix("tcp://").rpartition(":")[0].strip("[]")
        try:
            _open_stream(host, offer, timeout_ms)
        except (OSError, PeerError) as error:
            return (
                f"port {offer.port}: {error}. Check the firewall, node.stream_port and "
                "node.advertise_stream_port"
            )
    return ""


def _open_stream(host: str, offer: StreamOffer, timeout_ms: int) -> None:
    deadline_ms = monotonic_ms() + timeout_ms

    def check_deadline() -> None:
        if monotonic_ms() >= deadline_ms:
            raise TimeoutError("it is open, but the node does not respond there")

    sock = socket.create_connection((host, int(offer.port)), timeout_ms / 1_000)
    with closing(Stream(sock, CLIENT_STALL_S)) as stream:
        stream.on_stall = check_deadline
        stream.authenticate_to_node(offer)


PORT_LOW: Final = 15_000
PORT_HIGH: Final = 32_767
"""The last port below Linux's default ephemeral range; used if the host's range is unknown."""
PORT_ATTEMPTS: Final = 64


class NoPort(WorldError):
    """No free port was found."""


def list_candidate_ports() -> range:
    """Return ports that the kernel does not assign to outgoing connections, if it leaves enough."""
    high = PORT_HIGH
    with suppress(OSError, ValueError, IndexError):
        ephemeral_low = int(
            Path("/proc/sys/net/ipv4/ip_local_port_range").read_text(encoding="ascii").split()[0]
        )
        high = ephemeral_low - 1 if ephemeral_low > PORT_LOW + 1_000 else PORT_HIGH
    return range(PORT_LOW, high + 1)


def find_free_port() -> int:
    """Return a loopback TCP port that is free now. Raises NoPort.

    Another process may take the port before the caller binds it; the caller should then retry.
    """
    candidates = list_candidate_ports()
    rng = random.SystemRandom()
    for _ in range(PORT_ATTEMPTS):
        port = rng.choice(candidates)
        if can_bind("127.0.0.1", port):
            return port
    raise NoPort("no free port on loopback")


def describe_connect_failure(endpoint: str) -> str:
    """Return the reason why this host cannot connect to a server, or "" if it can."""
    host, _, port = strip_public_key(endpoint).removeprefix("tcp://").rpartition(":")
    if not host or not port.isdigit():
        return ""  # not a TCP address, so there is no port to test
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=CONNECT_TIMEOUT_S).close()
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
