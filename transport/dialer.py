"""Outgoing connections to servers: handshake, switch to a direct socket, and loss detection."""

from __future__ import annotations

import os
import threading
from hashlib import blake2b
from typing import Any

from pinfold.core.errors import PeerError
from pinfold.core.ids import Peer
from pinfold.transport.base import (
    CannotConnect,
    IdentityTaken,
    Limits,
    Shared,
    UnknownKey,
    WrongSource,
    WrongStore,
    WrongVersion,
    is_endpoint,
)
from pinfold.transport.codec import encode
from pinfold.transport.direct import Pipe, connect, connect_plain
from pinfold.transport.envelope import CONTROLS, VERSION, Envelope, Reject, Welcome
from pinfold.transport.keys import KeyPair, key_of, without_key
from pinfold.transport.links import Link, LinkState
from pinfold.transport.polled import monotonic_ms
from pinfold.transport.queues import Outbox, Shot, Total
from pinfold.transport.reactor import Connection, Reactor
from pinfold.transport.resolver import Lookup, Resolver
from pinfold.transport.sockets import Dealer


class Dialer(Reactor):
    """A transport that connects to servers. The subclass `ServerWire` also listens."""

    def __init__(self, name: str, store_id: str, limits: Limits, key: KeyPair | None) -> None:
        super().__init__(name if key is None else key.name(name), store_id, limits)
        self._key = key
        self.shared = Shared()
        self._route = b"pf" + os.urandom(16)
        self._nonces = 0
        self._links: dict[str, tuple[Link, Dealer]] = {}
        self._total = Total()
        # Links with queued messages that the next loop iteration will send.
        self._leaving: dict[str, tuple[Link, Dealer]] = {}

    def send(self, target: str, message: Any) -> None:
        """Queue one message for one peer, with the guarantees listed in `transport.base`.

        Raise `MisuseError` if the message cannot be serialized.
        """
        self._check()
        packed = self._pack(target, message, self.version_of(target))
        if packed is not None:
            if is_endpoint(target):
                self._send_link(Peer(target), *packed)
            else:
                self._send_seat(target, *packed)
            while self._total.bytes > self.limits.outboxes_bytes_max:
                peer, outbox = max(self._outboxes(), key=lambda each: each[1].bytes)
                self.counters.abandoned += outbox.clear()
                self._tell_unreachable(peer)

    def close(self) -> int:
        """Close the transport (see `base.PolledWire`). In a forked child, only mark it closed."""
        if self._closed or os.getpid() != self._process:
            self._closed = True
            return 0
        if threading.get_ident() != self._owner:
            self._closing = True
            self.wake()
            return 0
        self._send_posts()
        until_ms = monotonic_ms() + self.limits.linger_ms
        while self._waiting() and monotonic_ms() < until_ms:
            self._inbox.clear()
            self._news = self._woken = False  # otherwise the iterations would busy-poll
            self._turn(until_ms)
        left = self._end()
        for link, _ in list(self._links.values()):
            left += link.outbox.clear()
            self._drop_link(link)
        left += self._close_more()
        self.counters.abandoned += left
        return left

    def _leave(self) -> bool:
        """Send the queued messages of every peer.

        Return True if a socket was full and will not signal free space, so the caller must retry.
        """
        if self._leaving:
            leaving, self._leaving = self._leaving, {}
            for link, dealer in leaving.values():
                if link.state is LinkState.UP:
                    self._pump(link, dealer)
        return False

    def _chores(self, now_ms: int) -> None:
        self._assembler.sweep(now_ms)
        for link, dealer in list(self._links.values()):
            state = link.overdue(now_ms)
            if state is not None:
                self._lose(link, dealer, state)
                dealer.connect_anew()
            if (
                link.near is not None
                and link.near.connects
                and now_ms - link.near_ms >= self.limits.plain_ms
            ):
                self._go_far(link, dealer)
            elif link.near is not None and link.near.is_cut:
                link.near.over = True
                self._read_near(link, dealer, link.near)
            self._greet(link, dealer, now_ms)
            if link.lookup is not None and link.state is not LinkState.UP:
                link.lookup.refresh(now_ms)
                if link.lookup.address != dealer.address:
                    dealer.connect_to(link.lookup.address)
            if now_ms - link.used_ms >= self.limits.link_idle_ms and not link.outbox.messages:
                self._drop_link(link)

    def _resolved(self) -> None:
        """Make the timers run immediately after a DNS lookup. Called in the lookup's thread."""
        self._chore_ms = 0
        self.wake()

    def _waiting(self) -> bool:
        """Return whether any queued message could still be sent."""
        return any(link.outbox.messages for link, _ in self._links.values())

    def _outboxes(self) -> list[tuple[str, Outbox]]:
        return [(link.endpoint, link.outbox) for link, _ in self._links.values()]

    def version_of(self, target: str) -> int:
        return VERSION

    def _close_more(self) -> int:
        """Close the incoming connections, if any, and return the number of unsent messages."""
        return 0

    def _send_seat(self, identity: str, envelope: bytes, frames: list[Shot], size: int) -> None:
        self._refuse_unreachable(identity)  # a client has no incoming connections

    def _send_link(self, endpoint: Peer, envelope: bytes, frames: list[Shot], size: int) -> None:
        link, dealer = self._links.get(endpoint) or self._connect(endpoint)
        if link is None or dealer is None or not link.usable:
            self._refuse_unreachable(endpoint)
        elif not link.outbox.put(envelope, frames, size):
            self._refuse_full(endpoint)
        else:
            self._accept(size)
            if link.outbox.has_shots and link.state is LinkState.UP:
                self._pump(link, dealer)
            else:
                self._leaving[endpoint] = link, dealer
            link.outbox.own(len(frames))

    def _connect(self, endpoint: Peer) -> tuple[Link, Dealer] | tuple[None, None]:
        """Open a connection to a server.

        Return `(None, None)` if the endpoint is invalid or not allowed, or if all links are busy.
        """
        if len(self._links) >= self.limits.links_max:
            idle = [link for link, _ in self._links.values() if not link.outbox.messages]
            if not idle:
                return None, None
            self._drop_link(min(idle, key=lambda link: link.used_ms))
        why_not = self._why_not(endpoint)
        if why_not:
            self._note(endpoint, UnknownKey.__name__, why_not)
            return None, None
        resolve = Resolver.current.lookup_for(without_key(endpoint))
        try:
            dealer = Dealer(
                endpoint,
                self._route_to(endpoint),
                self.limits,
                self._key,
                later=resolve is not None,
            )
        except CannotConnect as error:
            self._note(endpoint, "CannotConnect", str(error))
            return None, None
        link = Link(endpoint, self.limits, self._total, monotonic_ms())
        self._links[endpoint] = link, dealer
        if resolve is not None:
            link.lookup = Lookup(resolve, self._resolved)
            link.lookup.refresh(link.used_ms)
        dealer.used = self._selector.used
        self._selector.listen(dealer.socket, lambda: self._read_link(link, dealer))
        self._selector.listen(dealer.monitor, lambda: self._read_monitor(link, dealer))
        return link, dealer

    def _why_not(self, endpoint: Peer) -> str:
        """Return why the access keys forbid connecting to a server, or "" if they allow it."""
        if self._key is None and key_of(endpoint):
            return "the endpoint requires authentication: set keys.file to an access key file"
        if self._key is not None and not key_of(endpoint):
            return (
                "an access key is configured, but the endpoint has no server key: use "
                "tcp://HOST:PORT#KEY"
            )
        return ""

    def _route_to(self, endpoint: Peer) -> bytes:
        """Return this process's ZeroMQ routing ID for a server.

        A peer that knows the ID can impersonate this process, so each server key gets its own ID.
        """
        return (
            b"pf"
            + blake2b(
                key_of(endpoint).encode(), key=self._route, digest_size=len(self._route) - 2
            ).digest()
        )

    def _drop_link(self, link: Link) -> None:
        _, dealer = self._links.pop(link.endpoint)
        self._leave_near(link)
        self._leaving.pop(link.endpoint, None)
        self._assembler.drop(link.endpoint)
        self._selector.forget(dealer.socket)
        self._selector.forget(dealer.monitor)
        dealer.close()

    def _lose(self, link: Link, dealer: Dealer, state: LinkState) -> None:
        given_up, news = link.lose(state)
        self._leave_near(link)
        self.counters.abandoned += given_up
        self._assembler.drop(link.endpoint)
        self._selector.want_room(dealer.socket, False)
        if news:
            self._tell_unreachable(link.endpoint)

    def _pump(self, link: Link, dealer: Dealer) -> None:
        link.used_ms = self._now_ms
        if link.near is None:
            link.outbox.pump(dealer.send)
            self._selector.want_room(dealer.socket, link.outbox.messages > 0)
        else:
            link.near.pump(link.outbox)
            self._selector.want_room(link.near.fd, link.near.is_full or link.outbox.messages > 0)

    def _go_near(self, link: Link, dealer: Dealer, name: str) -> None:
        """Switch to the server's direct Unix or TCP socket, if it offers a usable one.

        Only handshakes have been sent over ZeroMQ so far, so message order is preserved.
        """
        name, _, port = name.partition(" ")
        name, port = Resolver.current.direct_sockets(without_key(link.endpoint), name, port)
        route, most = self._route_to(link.endpoint), self.limits.frame_bytes_max
        pipe = connect(name, route, most) if name else None
        if pipe is None and port and not link.plain_fails:
            pipe = connect_plain(dealer.host, port, route, most)
        if pipe is not None:
            link.near, link.near_ms = pipe, self._now_ms
            self._selector.listen(pipe.fd, lambda: self._read_near(link, dealer, pipe))
            self._selector.want_room(pipe.fd, pipe.is_full)

    def _go_far(self, link: Link, dealer: Dealer) -> None:
        """Fall back to ZeroMQ after the direct socket failed to connect. No data was sent on it."""
        link.plain_fails = True
        self._leave_near(link)
        self._pump(link, dealer)

    def _leave_near(self, link: Link) -> None:
        if link.near is not None:
            self._selector.forget(link.near.fd)
            link.near.close()
            link.near = None
            self.shared = Shared(
                {
                    endpoint: memory
                    for endpoint, memory in self.shared.items()
                    if endpoint != link.endpoint
                }
            )

    def _read_near(self, link: Link, dealer: Dealer, pipe: Pipe) -> None:
        self._read(pipe, lambda frames: self._take(link.endpoint, frames))
        if pipe.memory is not None:
            self.shared, pipe.memory = Shared({**self.shared, link.endpoint: pipe.memory}), None
        if pipe.over and pipe.connects and link.near is pipe:
            self._go_far(link, dealer)
        elif pipe.over and link.near is pipe:
            link.plain_fails = pipe.is_plain and pipe.hopes
            self._lose(link, dealer, LinkState.SILENT)
            self._greet_anew(link, dealer)
        elif link.state is LinkState.UP and (pipe.is_full or link.outbox.has_shots):
            self._pump(link, dealer)

    def _read_monitor(self, link: Link, dealer: Dealer) -> None:
        for made in dealer.changes():
            if made:
                link.plain_fails = False  # the network or the server may have changed
                self._greet_anew(link, dealer)
            elif link.state is not LinkState.DOWN:
                self._lose(link, dealer, LinkState.DOWN)
        if dealer.refused:
            self._note(link.endpoint, UnknownKey.__name__, dealer.refused)
            self._drop_link(link)  # the next message opens a new link

    def _greet_anew(self, link: Link, dealer: Dealer) -> None:
        self._nonces += 1
        link.made(str(self._nonces), monotonic_ms())
        self._greet(link, dealer, monotonic_ms())

    def _greet(self, link: Link, dealer: Dealer, now_ms: int) -> None:
        hello = link.hello(self.name, now_ms)
        if hello is not None:
            dealer.send(bytes(encode(hello, self.name, store=self.store_id)[0]))

    def _read_link(self, link: Link, dealer: Dealer) -> None:
        self._read(dealer, lambda frames: self._take(link.endpoint, frames))
        if link.state is LinkState.UP and link.outbox.has_shots:
            self._pump(link, dealer)

    def _admit(self, connection: Connection, envelope: Envelope) -> Peer | None:
        """Return the sender of a message, or None for a control message, which is handled here.

        Raise `PeerError` if the server presents the wrong access key.
        """
        link, dealer = self._links[str(connection)]
        link.heard(self._now_ms)
        message = envelope.message
        if isinstance(message, Welcome):
            if key_of(envelope.source) != key_of(link.endpoint):
                raise WrongSource(f"{link.endpoint} identifies itself as {envelope.source}")
            before = link.state
            if link.welcomed(message.nonce, self._now_ms):
                # A server name that differs from the endpoint indicates a proxy or tunnel.
                if before is not LinkState.UP and envelope.source == link.endpoint:
                    self._go_near(link, dealer, message.near)
                link.name = envelope.source
                self.store_id = self.store_id or envelope.store
                if link.was_lost:
                    link.was_lost = False
                    self._tell_returned(link.endpoint)
                if link.outbox.messages:
                    self._pump(link, dealer)
        elif isinstance(message, Reject):
            state = link.rejected(message, self._now_ms)
            if state is not None:
                self._note(link.endpoint, message.reason, f"rejected by the peer: {message.detail}")
                self._lose(link, dealer, state)
                if message.reason == IdentityTaken.__name__:
                    self._fatal = IdentityTaken(f"{link.endpoint}: {message.detail}")
        elif type(message) not in CONTROLS:
            link.used_ms = self._now_ms
            return link.endpoint  # on an outgoing connection, the sender is the endpoint
        return None

    def _tell_returned(self, endpoint: Peer) -> None:
        """Report that a lost server is reachable again.

        The default does nothing, because a process that sends regularly notices by itself.
        """

    def _refuse(self, connection: Connection, error: PeerError) -> None:
        link, dealer = self._links[str(connection)]
        link.heard(self._now_ms)
        self._note(link.endpoint, type(error).__name__, str(error))
        if isinstance(error, WrongVersion | WrongStore):
            self._lose(link, dealer, LinkState.REJECTED)
