"""Leader discovery among the addresses of one directory.

Only the leader responds, and the highest term identifies it. Every directory lists the others in
its handshake, so a peer needs only one address.

Peers keep the last 16 addresses only in memory, so a process that may start while one directory is
down needs several.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from pinfold.core.events import PeerReturned, PeerUnreachable
from pinfold.core.ids import Peer
from pinfold.core.reports import Heartbeat, Inventory, Register, Report
from pinfold.core.requests import NodeAnswer
from pinfold.transport.base import Problem, is_endpoint
from pinfold.transport.envelope import Welcome
from pinfold.transport.interface import Transport
from pinfold.transport.keys import strip_public_key

LEADER_TIMEOUT_MS: Final = 100
"""If the leader has not responded for this long, requests are sent to every address."""
GREET_MS: Final = 2_500
"""A node dials a standby that has answered no handshake for this long."""
LEARNED_MAX: Final = 16
"""How many announced addresses are kept. A stopped directory stays known, because it may return."""


class LeaderWire:
    """A transport wrapper that makes the `addresses` of a leader and its standbys act as one peer.

    Responses appear to come from the first address. While the leader is unknown, requests go to
    every address, and the protocol tolerates the resulting duplicates. `on_new_leader` is called
    with the address of each new leader, and `on_learned` when further addresses are announced.
    """

    def __init__(
        self,
        wire: Transport,
        addresses: Sequence[Peer],
        now_ms: Callable[[], int],
        on_new_leader: Callable[[Peer], object] = lambda _: None,
        on_learned: Callable[[], object] = lambda: None,
    ) -> None:
        self._wire = wire
        self._addresses = addresses
        self._now_ms = now_ms
        self._on_new_leader = on_new_leader
        self._configured = addresses
        self._on_learned = on_learned
        self._learned: list[Peer] = []
        self._names: dict[Peer, Peer] = {}
        """The name that the server at each configured address gives itself."""
        self._superseded: list[Peer] = []
        """Addresses whose server now has another key. ZeroMQ would redial them without backoff."""
        self._running: Sequence[Peer] = ()
        """The directories in the last announcement."""
        self._greet_ms: dict[Peer, int] = {}
        self.standby = ""
        """The last report of a standby about the leader."""
        self.counters = wire.counters
        self.ready_fds: tuple[int, ...] = ()
        if wire.connections is not None:
            wire.connections.on_welcome = self._learn_addresses
        self._leader = addresses[0]
        self._term = 0
        self._broadcast_from_ms: int | None = now_ms()
        self._down: set[Peer] = set()
        self._renewal: tuple[int, Heartbeat | Register] | None = None
        """The time at which to resend the node's last heartbeat or registration, and that message.

        Resending it to the standbys lets a new leader learn of the node before its next heartbeat.
        """

    @property
    def leader(self) -> Peer:
        """The address of the last known leader."""
        return self._leader

    def send(self, target: str, message: Any) -> None:
        if target not in self._configured:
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
        if isinstance(message, Heartbeat):
            self._greet_standbys(message, now)

    def _greet_standbys(self, heartbeat: Heartbeat, now: int) -> None:
        """Keep a connection to each standby, which thereby learns whom it could serve."""
        self._greet_ms = {address: ms for address, ms in self._greet_ms.items() if ms > now}
        for address in self._addresses:
            is_running = self._names.get(address, address) in self._running
            if is_running and address != self._leader and address not in self._greet_ms:
                self._wire.send(address, heartbeat)

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]:
        if self._broadcast_from_ms is not None and self._renewal is not None:
            timeout_ms = min(timeout_ms, LEADER_TIMEOUT_MS)
            due_ms, renewal = self._renewal
            if self._now_ms() >= due_ms:
                self._renewal = self._now_ms() + LEADER_TIMEOUT_MS, renewal
                self._send_to_standbys(renewal)
        received: list[tuple[Peer, Any]] = []
        for source, message in self._wire.poll(timeout_ms, fds):
            received += (
                self._on_directory_message(source, message)
                # A node may have taken over the address of a former directory.
                if source in self._addresses and not isinstance(message, NodeAnswer)
                else [(source, message)]
            )
        self.ready_fds = self._wire.ready_fds
        return received

    def wake(self) -> None:
        self._wire.wake()

    def close(self) -> int:
        return self._wire.close()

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

    def take_problems(self) -> list[Problem]:
        """Return the transport's problems, without those of standbys while the leader is up."""
        problems = self._wire.take_problems()
        if not self._term or self._leader in self._down:
            return problems
        return [
            each
            for each in problems
            if each.peer == self._leader or each.peer not in self._addresses
        ]

    def leave_cluster(self) -> bool:
        """Forget the old cluster's directories, if the transport can leave that cluster."""
        if has_left := self._wire.leave_cluster():
            self._addresses = self._configured
            self._learned = []
            self._leader = self._configured[0]
            self._term = 0
        return has_left

    def _learn_addresses(self, endpoint: Peer, name: Peer, welcome: Welcome) -> None:
        if endpoint not in self._addresses:
            return
        self.standby = welcome.standby or self.standby
        self._running = welcome.directories or self._running
        self._greet_ms[endpoint] = self._now_ms() + GREET_MS
        if endpoint in self._configured:
            self._names[endpoint] = name
            # Two connections to one server would displace each other, so keep the configured one.
            if name not in self._configured:
                self._disconnect(name)
                self._leader = endpoint if self._leader == name else self._leader
        self.add_addresses(filter(is_endpoint, welcome.directories))
        current = {strip_public_key(each): each for each in (*welcome.directories, endpoint)}
        self._superseded = [
            each for each in self._addresses if current.get(strip_public_key(each), each) != each
        ]

    def add_addresses(self, announced: Iterable[Peer]) -> None:
        """Also look for the leader at these addresses. Another thread may call this, repeatedly."""
        self._learned = list(dict.fromkeys([*announced, *self._learned]))[:LEARNED_MAX]
        known = {*self._configured, *self._names.values()}
        learned = [address for address in self._learned if address not in known]
        self._addresses = [*self._configured, *learned]
        if learned:
            self._on_learned()

    def _disconnect(self, address: Peer) -> None:
        if self._wire.connections is not None:
            self._wire.connections.disconnect(address)

    def _send_to_standbys(self, message: Any) -> None:
        for address in self._addresses:
            if address != self._leader:
                self._wire.send(address, message)

    def _on_directory_message(self, source: Peer, message: Any) -> list[tuple[Peer, Any]]:
        self._down.discard(source)
        if isinstance(message, PeerReturned):
            self._broadcast_from_ms = self._now_ms()
            return [(address, PeerReturned(address)) for address in reversed(self._configured)]
        term = getattr(message, "term", -1)
        if term >= self._term:
            if source != self._leader:
                self._on_new_leader(source)
            self._leader = source
            self._term = term
            self._broadcast_from_ms = None
            for address in self._superseded:
                if address != source:
                    self._disconnect(address)
        return [(self._addresses[0], message)]
