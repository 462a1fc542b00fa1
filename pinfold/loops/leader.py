"""Leader discovery among the addresses of one directory.

Only the leader listens, and the highest term identifies it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from pinfold.core.events import PeerReturned, PeerUnreachable
from pinfold.core.ids import Peer
from pinfold.core.reports import Heartbeat, Inventory, Register, Report
from pinfold.transport.base import PolledWire

LEADER_TIMEOUT_MS: Final = 100
"""If the leader has not responded for this long, requests are sent to every address."""


class LeaderWire:
    """A transport wrapper that makes the `addresses` of a leader and its standbys act as one peer.

    Responses appear to come from the first address. While the leader is unknown, requests go to
    every address, and the protocol tolerates the resulting duplicates. `on_new_leader` is called
    with the address of each new leader.
    """

    def __init__(
        self,
        wire: PolledWire,
        addresses: Sequence[Peer],
        now_ms: Callable[[], int],
        on_new_leader: Callable[[Peer], object] = str,
    ) -> None:
        self._wire, self._addresses, self._now_ms, self._on_new_leader = (
            wire,
            addresses,
            now_ms,
            on_new_leader,
        )
        self._leader, self._term = addresses[0], 0
        self._broadcast_from_ms: int | None = now_ms()
        self._down: set[Peer] = set()
        self._renewal: tuple[int, Heartbeat | Register] | None = None
        """The time at which to resend the node's last heartbeat or registration, and that message.

        Resending it to the standbys lets a new leader learn of the node before its next heartbeat.
        """

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wire, name)

    def send(self, target: str, message: Any) -> None:
        if target not in self._addresses:
            self._wire.send(target, message)
            return
        self._wire.send(self._leader, message)
        # These messages get no response, so do not start the timeout for the leader. Losing one in
        # a failover is harmless, because a new leader requests an inventory.
        if isinstance(message, Report | Inventory):
            return
        now = self._now_ms()
        if isinstance(message, Heartbeat | Register):
            self._renewal = now + LEADER_TIMEOUT_MS, message
        if self._broadcast_from_ms is None:
            self._broadcast_from_ms = now + LEADER_TIMEOUT_MS
        elif now >= self._broadcast_from_ms:
            self._send_to_standbys(message)

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]:
        if self._broadcast_from_ms is not None and self._renewal is not None:
            timeout_ms, (due_ms, renewal) = min(timeout_ms, LEADER_TIMEOUT_MS), self._renewal
            if self._now_ms() >= due_ms:
                self._renewal = self._now_ms() + LEADER_TIMEOUT_MS, renewal
                self._send_to_standbys(renewal)
        received: list[tuple[Peer, Any]] = []
        for source, message in self._wire.poll(timeout_ms, fds):
            received += (
                self._on_directory_message(source, message)
                if source in self._addresses
                else [(source, message)]
            )
        return received

    def unreachable(self) -> list[PeerUnreachable]:
        """Return the unreachable peers, including the directory only if all its addresses are."""
        events = self._wire.unreachable()
        lost = {each.peer for each in events if each.peer in self._addresses}
        self._down |= lost
        if self._leader in lost:
            self._broadcast_from_ms = self._now_ms()
        return (
            events
            if self._down.issuperset(self._addresses)
            else [each for each in events if each.peer not in lost]
        )

    def _send_to_standbys(self, message: Any) -> None:
        for address in self._addresses:
            if address != self._leader:
                self._wire.send(address, message)

    def _on_directory_message(self, source: Peer, message: Any) -> list[tuple[Peer, Any]]:
        self._down.discard(source)
        if isinstance(message, PeerReturned):
            self._broadcast_from_ms = self._now_ms()
            return [(address, PeerReturned(address)) for address in reversed(self._addresses)]
        term = getattr(message, "term", -1)
        if term >= self._term:
            if source != self._leader:
                self._on_new_leader(source)
            self._leader, self._term, self._broadcast_from_ms = source, term, None
        return [(self._addresses[0], message)]
