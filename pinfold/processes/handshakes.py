"""What servers of every release say about themselves in the handshake, standbys included."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

from pinfold.core.ids import Peer
from pinfold.system.clock import monotonic_ms
from pinfold.transport.envelope import Welcome
from pinfold.transport.keys import KeyPair, make_client_identity, strip_public_key
from pinfold.transport.zmq import ClientWire

BATCH: Final = 32
"""How many servers are dialed at once. Each takes several file descriptors."""
POLL_MS: Final = 20


def fetch_welcomes(
    addresses: Sequence[str], timeout_ms: int, key: KeyPair | None
) -> dict[str, Welcome]:
    """Return the handshake response of each server that gives one, by the server's own name."""
    welcomes: dict[str, Welcome] = {}

    def keep_welcome(_dialed: Peer, name: Peer, welcome: Welcome) -> None:
        welcomes.setdefault(name, welcome)  # a later one may only announce addresses

    for start in range(0, len(addresses), BATCH):
        pending = [Peer(address) for address in addresses[start : start + BATCH]]
        deadline_ms = monotonic_ms() + timeout_ms
        identity = make_client_identity(f"probe-{os.urandom(8).hex()}", key)
        with ClientWire(identity, key=key) as wire:
            wire.on_welcome = keep_welcome
            while monotonic_ms() < deadline_ms:
                pending = [address for address in pending if wire.is_connecting(address)]
                if not pending:
                    break
                wire.poll(POLL_MS)
                refused = {problem.peer for problem in wire.take_problems()}
                pending = [address for address in pending if address not in refused]
    return welcomes


def fetch_directory_welcomes(
    addresses: Sequence[str], timeout_ms: int, key: KeyPair | None
) -> dict[str, Welcome | None]:
    """Like `fetch_welcomes`, and also ask the directories that those at `addresses` announce.

    An announced directory that does not respond has None.
    """
    welcomes = fetch_welcomes(addresses, timeout_ms, key)
    responding = set(map(strip_public_key, welcomes))
    announced = {name for welcome in welcomes.values() for name in welcome.directories}
    others = sorted(name for name in announced if strip_public_key(name) not in responding)
    unasked = [name for name in others if name not in addresses]
    return dict.fromkeys(others) | welcomes | fetch_welcomes(unasked, timeout_ms, key)
