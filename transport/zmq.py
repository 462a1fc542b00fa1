"""The real wire, over ZeroMQ.

    server = ServerWire("tcp://127.0.0.1:0")       # `server.address` is its peer name
    client = ClientWire("client/7f3a")             # listens nowhere
    client.send(server.address, message)           # over a connection of its own, made when first needed
    [(source, message)] = server.poll(1000)
    server.send(source, answer)                    # to an identity: back over the connection that it has made

A server is named by its address. A peer that sends to it, client or server, makes one connection to it, greets (`Hello`) and is
welcomed or rejected; nothing else leaves before that. A client is named by its identity. Only one connection at a time may speak
for it: while that one is connected, a second one is refused (`IdentityTaken`). A server that comes back at its address knows
nobody, and takes any message for a greeting, because its envelope says the same.

With a key (`keys`), all of ZeroMQ's connections are encrypted, and a name counts only from the owner of the key in it.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any, Final

from ..core.errors import PeerError, WorldError
from ..core.events import PeerReturned
from ..core.ids import Peer
from .base import (
    LIMITS,
    BadBytes,
    CannotBind,
    CannotConnect,
    IdentityTaken,
    Limits,
    MisuseError,
    Oversize,
    Shared,
    UnknownKey,
    WireClosed,
    WrongSource,
    WrongStore,
    WrongVersion,
    is_endpoint,
)
from .codec import encode, open_envelope, open_parcel, wrong_version
from .envelope import CONTROLS, MAGIC, VERSION, Control, Envelope, Hello, KeysAsked, KeysTold, Probe, Reject, Welcome
from .keys import Guests, KeyPair, key_of, without_key
from .links import Link, LinkState
from .near import Pipe, connect, connect_plain, listen, listen_plain, name_of
from .polled import PolledBase, monotonic_ms
from .queues import PART_BYTES, Assembler, Outbox, Seat, Seats, Shot, Total, unpack_part
from .sockets import Dealer, NoRoute, Router, Selector

_ANYWHERE: Final = ("tcp://0.0.0.0:", "tcp://[::]:")
_CHORE_MS: Final = 50
_RETRY_MS: Final = 1
"""A ROUTER can't say when one peer's pipe has room again, so a backlog is tried this often."""

Connection = str | bytes
"""The endpoint of a link that we have made, or the route of a peer that has connected to us."""


class _ZmqWire(PolledBase):
    """A wire that connects to servers. `ServerWire` also listens."""

    def __init__(self, name: str, store_id: str, limits: Limits, key: KeyPair | None) -> None:
        super().__init__(name if key is None else key.name(name), store_id, limits)
        self._key = key
        self.ready_fds: tuple[int, ...] = ()
        """Those of the last poll's `fds` that can be read."""
        self.shared = Shared()
        self._route = b"pf" + os.urandom(16)
        self._nonces = 0
        self._version = VERSION  # of the parcel that is being read
        self._links: dict[str, tuple[Link, Dealer]] = {}
        self._assembler = Assembler(limits, self.counters)
        self._total = Total()
        self._inbox: list[tuple[Peer, Any]] = []
        self._leaving: dict[str, tuple[Link, Dealer]] = {}  # links for which something has been gathered
        self._selector = Selector()
        self._now_ms = self._chore_ms = 0
        self._fatal: IdentityTaken | None = None
        self._selector.listen(self._wake_fd, self._send_posts)

    # ---- the interface (base.PolledWire) ------------------------------------------------------------------

    def send(self, target: str, message: Any) -> None:
        """Take one message for one peer; see `transport.base` for the duties. Raises `MisuseError` for what can't travel."""
        self._check()
        packed = self._pack(target, message, self._version_of(target))
        if packed is not None:
            if is_endpoint(target):
                self._send_link(Peer(target), *packed)
            else:
                self._send_seat(target, *packed)
            while self._total.bytes > self.limits.outboxes_bytes_max:
                peer, outbox = max(self._outboxes(), key=lambda each: each[1].bytes)
                self.counters.abandoned += outbox.clear()
                self._tell_unreachable(peer)

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]:
        """As `base.PolledWire.poll`. Raises `IdentityTaken` once that is certain, and `WireClosed`."""
        self._check()
        self._selector.watch(tuple(fds))
        self._now_ms = monotonic_ms()
        until_ms = self._now_ms + timeout_ms
        while True:
            self._turn(until_ms)
            if self._closing:
                self.close()
                raise WireClosed("the transport was closed by another thread")
            if self._fatal is not None:
                raise self._fatal
            if self._inbox or self._news or self._woken or self.ready_fds or self._now_ms >= until_ms:
                break
        self._news = self._woken = False
        inbox, self._inbox = self._inbox, []
        self.counters.received += len(inbox)
        return inbox

    def close(self) -> int:
        """As `base.PolledWire.close`. In a forked child it only forgets the wire."""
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
            self._news = self._woken = False  # or the turns would not wait
            self._turn(until_ms)
        left = self._end()
        for link, _ in list(self._links.values()):
            left += link.outbox.clear()
            self._drop_link(link)
        left += self._close_more()
        self.counters.abandoned += left
        return left

    # ---- the loop -----------------------------------------------------------------------------------------

    def _turn(self, until_ms: int) -> None:
        """One round: let go what was sent, wait for anything, handle what is ready, each for a bounded time, then the timers. In
        this order: if this process has stood still, what its peers have said meanwhile is heard before they count as silent."""
        retry = self._leave()
        wait_ms = 0
        if not (self._inbox or self._news or self._woken):
            wait_ms = min(until_ms, self._chore_ms, self._now_ms + _RETRY_MS if retry else until_ms) - self._now_ms
        self.ready_fds = tuple(self._selector.turn(max(0, wait_ms)))
        self._now_ms = monotonic_ms()
        if self._now_ms >= self._chore_ms:
            self._chore_ms = self._now_ms + _CHORE_MS
            self._chores(self._now_ms)

    def _leave(self) -> bool:
        """Send what has been gathered for each peer. Whether some of it found no room, and nobody will tell when there is."""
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
            if link.near is not None and link.near.connects and now_ms - link.near_ms >= self.limits.plain_ms:
                self._go_far(link, dealer)
            elif link.near is not None and link.near.is_cut:
                link.near.over = True
                self._read_near(link, dealer, link.near)
            self._greet(link, dealer, now_ms)
            if now_ms - link.used_ms >= self.limits.link_idle_ms and not link.outbox.messages:
                self._drop_link(link)

    def _waiting(self) -> bool:
        """Whether anything is queued that could still leave."""
        return any(link.outbox.messages for link, _ in self._links.values())

    def _outboxes(self) -> list[tuple[str, Outbox]]:
        return [(link.endpoint, link.outbox) for link, _ in self._links.values()]

    def _version_of(self, target: str) -> int:
        return VERSION

    def _close_more(self) -> int:
        return 0

    def _send_seat(self, identity: str, envelope: bytes, frames: list[Shot], size: int) -> None:
        self._refuse_unreachable(identity)  # a client has no connections but its own

    # ---- connections to servers ---------------------------------------------------------------------------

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
        """A new connection; None when the endpoint is no address, or when all links are in use."""
        if len(self._links) >= self.limits.links_max:
            idle = [link for link, _ in self._links.values() if not link.outbox.messages]
            if not idle:
                return None, None
            self._drop_link(min(idle, key=lambda link: link.used_ms))
        why_not = self._why_not(endpoint)
        if why_not:
            self._note(endpoint, UnknownKey.__name__, why_not)
            return None, None
        try:
            dealer = Dealer(endpoint, self._route_to(endpoint), self.limits, self._key)
        except CannotConnect as error:
            self._note(endpoint, "CannotConnect", str(error))
            return None, None
        link = Link(endpoint, self.limits, self._total, monotonic_ms())
        self._links[endpoint] = link, dealer
        dealer.used = self._selector.used
        self._selector.listen(dealer.socket, lambda: self._read_link(link, dealer))
        self._selector.listen(dealer.monitor, lambda: self._read_monitor(link, dealer))
        return link, dealer

    def _why_not(self, endpoint: Peer) -> str:
        """Why we don't speak to a server; "" if we do."""
        if self._key is None and key_of(endpoint):
            return "the endpoint requires authentication: set keys.file to an access key file"
        if self._key is not None and not key_of(endpoint):
            return "an access key is configured, but the endpoint has no server key: use tcp://HOST:PORT#KEY"
        return ""

    def _route_to(self, endpoint: Peer) -> bytes:
        """Our routing id there. Whoever knows it speaks for us, so servers with other keys know others."""
        return b"pf" + blake2b(key_of(endpoint).encode(), key=self._route, digest_size=len(self._route) - 2).digest()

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
        """Take the short way, if there is one. Nothing but greetings has gone the other way yet, so all stays in order."""
        name, _, port = name.partition(" ")
        route, most = self._route_to(link.endpoint), self.limits.frame_bytes_max
        pipe = connect(name, route, most) if name else None
        if pipe is None and port and not link.plain_fails:
            pipe = connect_plain(dealer.host, port, route, most)
        if pipe is not None:
            link.near, link.near_ms = pipe, self._now_ms
            self._selector.listen(pipe.fd, lambda: self._read_near(link, dealer, pipe))
            self._selector.want_room(pipe.fd, pipe.is_full)

    def _go_far(self, link: Link, dealer: Dealer) -> None:
        """There is no other way than ZeroMQ's. Nothing has left yet."""
        link.plain_fails = True
        self._leave_near(link)
        self._pump(link, dealer)

    def _leave_near(self, link: Link) -> None:
        if link.near is not None:
            self._selector.forget(link.near.fd)
            link.near.close()
            link.near = None
            self.shared = Shared({endpoint: memory for endpoint, memory in self.shared.items() if endpoint != link.endpoint})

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
                link.plain_fails = False  # the network, or the server, is another one now
                self._greet_anew(link, dealer)
            elif link.state is not LinkState.DOWN:
                self._lose(link, dealer, LinkState.DOWN)
        if dealer.refused:
            self._note(link.endpoint, UnknownKey.__name__, dealer.refused)
            self._drop_link(link)  # the next message makes a new one

    def _greet_anew(self, link: Link, dealer: Dealer) -> None:
        self._nonces += 1
        link.made(str(self._nonces), monotonic_ms())
        self._greet(link, dealer, monotonic_ms())

    def _greet(self, link: Link, dealer: Dealer, now_ms: int) -> None:
        hello = link.hello(self.name, now_ms)
        if hello is not None:
            dealer.send(bytes(encode(hello, self.name, store=self.store_id)[0]))

    # ---- what arrives -------------------------------------------------------------------------------------

    def _read(self, ends: Dealer | Router | Pipe, take: Callable[[Any], None]) -> None:
        """Take what has come at one socket, for a bounded time."""
        self._now_ms = monotonic_ms()
        until_ms = self._now_ms + self.limits.turn_ms
        for _ in range(self.limits.poll_batch):
            got = ends.receive()
            if got is None:
                break
            take(got)
            if not ends.waits():
                break
            self._now_ms = monotonic_ms()
            if self._now_ms > until_ms:
                break
        if isinstance(ends, Pipe) and ends.waits():
            self._selector.used(ends.fd)  # the kernel has nothing more to tell of what was read already

    def _read_link(self, link: Link, dealer: Dealer) -> None:
        self._read(dealer, lambda frames: self._take(link.endpoint, frames))
        if link.state is LinkState.UP and link.outbox.has_shots:
            self._pump(link, dealer)

    def _take(self, connection: Connection, frames: list[memoryview]) -> None:
        """One ZeroMQ message. An envelope that is refused does not take the others of its parcel with it."""
        self.counters.bytes_received += sum(map(len, frames))
        self._version = VERSION
        try:
            if len(frames) != 1:
                raise BadBytes("unexpected multipart message")
            part = unpack_part(frames[0])
            if part is not None:
                done = self._assembler.add(connection, *part)
                if done is not None:
                    self._inbox.append((Peer(done[0]), done[1]))
                return
            envelopes = open_parcel(frames[0], limits=self.limits)
            self._version = frames[0][len(MAGIC)]
        except PeerError as error:
            self._refuse(connection, error)
            return
        for data in envelopes:
            try:
                self._open(connection, open_envelope(data, limits=self.limits))
            except PeerError as error:
                self._refuse(connection, error)

    def _open(self, connection: Connection, envelope: Envelope) -> None:
        if self._version != VERSION and is_endpoint(envelope.source):  # only clients may be older
            raise wrong_version(self._version)
        if self.store_id and envelope.store not in ("", self.store_id):
            raise WrongStore(
                f"the peer belongs to store {envelope.store}, expected {self.store_id}: check the address. If the directory has "
                "lost its metadata, stop it and run `pinfold restore` with a backup or --from-nodes"
            )
        source = self._admit(connection, envelope)
        if source is None:
            return
        if envelope.groups:
            self._assembler.begin(connection, source, envelope, self._now_ms)
        else:
            self._inbox.append((source, envelope.message))

    def _admit(self, connection: Connection, envelope: Envelope) -> Peer | None:
        """From whom a message is; None for a word between wires, which is heard here. Raises `PeerError`."""
        link, dealer = self._links[str(connection)]
        link.heard(self._now_ms)
        message = envelope.message
        if isinstance(message, Welcome):
            if key_of(envelope.source) != key_of(link.endpoint):
                raise WrongSource(f"{link.endpoint} identifies itself as {envelope.source}")
            before = link.state
            if link.welcomed(message.nonce, self._now_ms):
                if before is not LinkState.UP and envelope.source == link.endpoint:  # else there is a proxy or tunnel between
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
            return link.endpoint  # who made the connection knows who is at its other end
        return None

    def _tell_returned(self, endpoint: Peer) -> None:
        """Who speaks to it often finds out by himself."""

    def _refuse(self, connection: Connection, error: PeerError) -> None:
        link, dealer = self._links[str(connection)]
        link.heard(self._now_ms)
        self._note(link.endpoint, type(error).__name__, str(error))
        if isinstance(error, WrongVersion | WrongStore):
            self._lose(link, dealer, LinkState.REJECTED)


class ClientWire(_ZmqWire):
    """A peer that nobody connects to: it is answered over the connections that it made. `identity` is its peer name; with a
    `key` it ends with that (`KeyPair.name`). Its `poll` also gives `PeerReturned` of a server that was unreachable."""

    def __init__(self, identity: str, *, store_id: str = "", limits: Limits = LIMITS, key: KeyPair | None = None) -> None:
        if not identity or is_endpoint(identity):
            raise MisuseError(f"{identity!r} is not a valid client identity")
        super().__init__(identity, store_id, limits, key)

    def _tell_returned(self, endpoint: Peer) -> None:
        self._inbox.append((endpoint, PeerReturned(endpoint)))


class ServerWire(_ZmqWire):
    """A peer that listens at `bind` and is known to others as `address`: `advertise`, or where it really listens.

    Port 0 chooses a free one. Loopback is the default; listening on all interfaces needs an `advertise` that others can reach.
    `memory`: a descriptor of what peers on this machine may read, if they `may_read` it; -1: nothing. With a `key` only `guests`
    come; what is said to them is encrypted between machines, unless `plain` lets all but the greetings go as they are.
    Raises `CannotBind`.
    """

    def __init__(
        self, bind: str = "tcp://127.0.0.1:0", *, advertise: str = "", store_id: str = "", limits: Limits = LIMITS,
        memory: int = -1, may_read: Callable[[str], bool] = bool, key: KeyPair | None = None, guests: Guests | None = None,
        plain: bool = False,
    ) -> None:  # fmt: skip
        self._memory = memory
        self._may_read = may_read
        self._guests = guests or Guests()
        self._guests_ms = 0
        self._router = Router(bind, limits, key, self._may_come)
        if not advertise and (without_key(self._router.address).startswith(_ANYWHERE) or not is_endpoint(self._router.address)):
            self._router.close()
            raise CannotBind(f"cannot derive an advertised address from {bind}: pass --advertise tcp://HOST:PORT")
        super().__init__(advertise or self._router.address, store_id, limits, key)
        self.address = Peer(self.name)
        self._seats = Seats(limits, self._total)
        self._backlog: dict[str, Seat] = {}
        self._router.used = self._selector.used
        self._selector.listen(self._router.socket, self._read_router)
        self._selector.listen(self._router.monitor, lambda: self._router.accepted(monotonic_ms()))
        if self._router.gate is not None:
            self._selector.listen(self._router.gate.socket, self._answer_gate)
        try:
            self._listener = listen()
        except OSError as error:
            self._router.close()
            raise CannotBind(f"cannot create the socket for same-host peers: {error}") from error
        self._near_name = name_of(self._listener)
        self._plain = listen_plain(without_key(self._router.address)) if plain or key is None else None
        if self._plain is not None:
            self._near_name += f" {self._plain.getsockname()[1]}"
            self._selector.listen(self._plain.fileno(), lambda: self._accept_near(self._plain))
        self._coming: dict[int, tuple[Pipe, int]] = {}
        """Whoever has come the short way and not said who he is, and since when."""
        self._selector.listen(self._listener.fileno(), lambda: self._accept_near(self._listener))

    # ---- to clients ---------------------------------------------------------------------------------------

    def _send_seat(self, identity: str, envelope: bytes, frames: list[Shot], size: int) -> None:
        seat = self._seats.of(identity)
        if seat is None:
            self._refuse_unreachable(identity)
        elif not seat.outbox.put(envelope, frames, size):
            self._refuse_full(identity)
        else:
            self._accept(size)
            self._backlog[identity] = seat
            if seat.outbox.has_shots:
                self._pump_seat(seat)

    def _version_of(self, target: str) -> int:
        seat = self._seats.of(target)
        return VERSION if seat is None else seat.outbox.version

    def _pump_seat(self, seat: Seat) -> None:
        try:
            if seat.near is None:
                seat.outbox.pump(lambda shot: self._router.send(seat.route, shot, seat.untaken))
            else:
                seat.near.pump(seat.outbox)
                self._selector.want_room(seat.near.fd, seat.near.is_full or seat.outbox.messages > 0)
        except NoRoute:
            self.counters.abandoned += self._seats.leave(seat)
            self._assembler.drop(seat.route)
            self._tell_unreachable(seat.identity)
        if seat.outbox.messages and seat.near is None:
            self._backlog[seat.identity] = seat
        else:
            self._backlog.pop(seat.identity, None)

    def _leave(self) -> bool:
        super()._leave()
        for seat in list(self._backlog.values()):
            self._pump_seat(seat)
        return bool(self._backlog)

    def _waiting(self) -> bool:
        return bool(self._backlog) or super()._waiting()

    def _outboxes(self) -> list[tuple[str, Outbox]]:
        return super()._outboxes() + [(seat.identity, seat.outbox) for seat in self._seats.all()]

    def _close_more(self) -> int:
        left = sum(seat.outbox.clear() for seat in self._seats.all())
        for pipe in (*[seat.near for seat in self._seats.all()], *[pipe for pipe, _ in self._coming.values()]):
            if pipe is not None:
                pipe.close()
        self._listener.close()
        if self._plain is not None:
            self._plain.close()
        self._router.close()
        return left

    # ---- who may come -------------------------------------------------------------------------------------

    def _may_come(self, key: str, address: str, since_ms: int) -> bool | None:
        if key not in self._guests.roles:  # it may have been put on the list just now
            self._guests_ms = 0
            if self._guests.teller is None:
                self._renew_guests(self._now_ms)
            elif self._now_ms - since_ms < self.limits.guests_wait_ms:
                return None
        if key not in self._guests.roles:
            self.counters.rejections += 1
            self._note(address, UnknownKey.__name__, f"key {key} is not on the allowlist")
            return False
        return True

    def _answer_gate(self) -> None:
        if self._router.gate is not None:
            self._selector.used(self._router.gate.socket)
            self._router.gate.answer(self._now_ms)

    def _prove(self, source: str) -> None:
        """Whoever speaks for the first time on a connection owns the key in his name, and it may come. Only servers are named by
        an address: we connect to it. Raises `UnknownKey`, `WrongSource`."""
        key = self._router.last_key()
        if key not in self._guests.roles:
            raise UnknownKey(f"key {key} has been revoked")
        if key_of(source) != key or (is_endpoint(source) and not self._guests.is_server(source)):
            raise WrongSource(f"key {key} may not identify as {source}")

    def _renew_guests(self, now_ms: int) -> None:
        """Keep the list up to date: read it, or ask the directory for it. Who is no longer on it is cut off."""
        self._guests_ms = now_ms + (self.limits.guests_ms if self._guests.version else 0)
        try:
            changed = self._guests.look()
        except WorldError as error:
            self._note(self.name, type(error).__name__, str(error))
        else:
            if changed:
                self._part()
        teller = self._guests.teller
        if teller in self._links:
            dealer = self._links[teller][1]
            dealer.send(bytes(encode(KeysAsked(self._guests.version), self.name, store=self.store_id)[0]))

    def _part(self) -> None:
        """Close what is open to and from keys that were withdrawn."""
        for seat in self._seats.all():
            if not self._guests.role_of(seat.identity):
                self._note(seat.identity, UnknownKey.__name__, "its key has been revoked")
                self.counters.abandoned += self._seats.leave(seat)
                self._router.estrange(seat.route)
                self._assembler.drop(seat.route)
                self._backlog.pop(seat.identity, None)
                if seat.near is not None:
                    self._end_near(seat.near)
        for link, dealer in list(self._links.values()):
            if not self._guests.role_of(link.endpoint):
                self._lose(link, dealer, LinkState.DOWN)
                self._drop_link(link)

    def _why_not(self, endpoint: Peer) -> str:
        why_not = super()._why_not(endpoint)
        if not why_not and self._key is not None and not self._guests.role_of(endpoint):
            return "its key is not on the allowlist"
        return why_not

    # ---- from anybody -------------------------------------------------------------------------------------

    def _chores(self, now_ms: int) -> None:
        super()._chores(now_ms)
        if self._key is not None and now_ms >= self._guests_ms:
            self._renew_guests(now_ms)
        self._answer_gate()
        why = self._router.why_full()
        if why:
            self._note(self.name, CannotConnect.__name__, f"this server cannot accept more connections: {why}")
        self.counters.hung_up += self._router.hang_up(now_ms - self.limits.stranger_ms)
        for pipe, since_ms in list(self._coming.values()):
            if now_ms - since_ms >= self.limits.stranger_ms:
                self._end_near(pipe)

    def _accept_near(self, listener: Any) -> None:
        try:
            near = listener.accept()[0]
        except (BlockingIOError, ConnectionAbortedError):
            return  # gone again
        except OSError as error:
            # Who waits at the door is turned away with it, and goes by ZeroMQ, as all others from now on.
            self._note(self.name, CannotConnect.__name__, f"the direct socket failed; same-host peers now use ZeroMQ: {error}")
            self._near_name = ""
            self._selector.forget(listener.fileno())
            listener.close()
            return
        pipe = Pipe(near, len(self._route))
        pipe.socket.setblocking(False)
        self._coming[pipe.fd] = pipe, self._now_ms
        self._selector.listen(pipe.fd, lambda: self._seat_near(pipe))

    def _seat_near(self, pipe: Pipe) -> None:
        """Its first word is the routing id of a connection that has greeted. That is known to nobody else."""
        said = pipe.receive()
        if said is None and not pipe.over:
            return
        seat = None if said is None else self._seats.at(bytes(said[0]))
        if seat is None or seat.near is not None:
            self._end_near(pipe)
            return
        del self._coming[pipe.fd]
        pipe.frame_bytes_max = self.limits.frame_bytes_max + PART_BYTES
        if self._memory >= 0 and self._may_read(seat.identity):
            pipe.hand_over(self._memory)
        seat.near = pipe
        self._selector.forget(pipe.fd)
        self._selector.listen(pipe.fd, lambda: self._read_seat(seat, pipe))
        self._read_seat(seat, pipe)

    def _end_near(self, pipe: Pipe) -> None:
        self._coming.pop(pipe.fd, None)
        self._selector.forget(pipe.fd)
        pipe.close()

    def _read_seat(self, seat: Seat, pipe: Pipe) -> None:
        self._read(pipe, lambda frames: self._take(seat.route, frames))
        if seat.near is not pipe:
            return  # what was read has closed it
        if pipe.over:
            self._leave_seat(seat, pipe)
        elif pipe.is_full or seat.outbox.messages:
            self._pump_seat(seat)

    def _leave_seat(self, seat: Seat, pipe: Pipe) -> None:
        """The short way to a peer is over. What is sent from now on goes by ZeroMQ, until there is another."""
        seat.near = None
        self._end_near(pipe)
        self.counters.abandoned += seat.outbox.clear()
        self._assembler.drop(seat.route)
        self._tell_unreachable(seat.identity)

    def _read_router(self) -> None:
        self._read(self._router, self._take_from_anybody)

    def _take_from_anybody(self, got: tuple[bytes, list[memoryview]]) -> None:
        route, frames = got
        if self._seats.at(route) is None:
            size = sum(map(len, frames))
            if size > self.limits.stranger_bytes_max:
                most = self.limits.stranger_bytes_max
                self._refuse(route, Oversize(f"a message of {size} bytes exceeds the limit of {most} before the handshake"))
                return
        self._take(route, frames)

    def _admit(self, connection: Connection, envelope: Envelope) -> Peer | None:
        if isinstance(connection, str):
            if isinstance(envelope.message, KeysTold) and connection == self._guests.teller:
                if self._guests.take(dict(envelope.message.roles)):
                    self._part()
                    self._answer_gate()
                return None
            return super()._admit(connection, envelope)
        source, message = envelope.source, envelope.message
        seat = self._seats.at(connection)
        if (seat is None or seat.identity != source or type(message) in CONTROLS) and not self._greeted(connection, envelope):
            return None
        if not is_endpoint(source) or source in self._links:
            return source
        # A server that we have connected to is known by the endpoint that we were given for it, whatever it calls itself.
        return next((link.endpoint for link, _ in self._links.values() if link.name == source), source)

    def _greeted(self, route: bytes, envelope: Envelope) -> bool:
        """Hear a word between wires, or a message that stands for a greeting: True if it is let in. Raises `WrongSource`."""
        source, message = envelope.source, envelope.message
        if isinstance(message, Probe | Welcome | Reject | KeysTold):
            return False
        if route.startswith(b"\0") and self._seats.of(source) is not None and self._seats.at(route) is None:
            return False  # ZeroMQ has made this route up: for what is left of a connection that its peer has made anew
        if self._key is not None:
            self._prove(source)
        nonce = message.nonce if isinstance(message, Hello) else ""
        if isinstance(message, Hello) and message.identity != source:
            raise WrongSource(f"{source} sent a handshake as {message.identity}")
        reason, detail = self._seats.admit(source, route, self._connected)
        if reason:
            self._note(source, reason, detail)
            self._reject(route, Reject(nonce, reason, detail))
            return False
        self._router.greeted(route, self._now_ms)
        seat = self._seats.at(route)
        if seat is not None:
            seat.outbox.version = self._version
        if isinstance(message, Hello):
            self.counters.greetings += 1
            if seat is not None:
                if seat.near is not None and seat.nonce != nonce:
                    self._leave_seat(seat, seat.near)
                seat.nonce = nonce
            self._say(route, Welcome(nonce, self._near_name))
            return False
        if isinstance(message, KeysAsked):
            if message.version != self._guests.version and self._guests.role_of(source).startswith("node:"):
                self._say(route, KeysTold(tuple(self._guests.roles.items())))
            return False
        return True

    def _refuse(self, connection: Connection, error: PeerError) -> None:
        if isinstance(connection, str):
            super()._refuse(connection, error)
            return
        seat = self._seats.at(connection)
        self._note(seat.identity if seat else f"connection {connection.hex()}", type(error).__name__, str(error))
        if isinstance(error, WrongVersion | WrongStore | UnknownKey):
            self._reject(connection, Reject("", type(error).__name__, str(error)))

    def _connected(self, route: bytes) -> bool:
        return self._say(route, Probe())

    def _reject(self, route: bytes, reject: Reject) -> None:
        self.counters.rejections += 1
        self._say(route, reject)

    def _say(self, route: bytes, control: Control) -> bool:
        """Say something to one connection; False when it is gone. Without room it is lost: greetings are repeated anyway."""
        seat = self._seats.at(route)
        version = self._version if seat is None else seat.outbox.version
        try:
            self._router.send(route, bytes(encode(control, self.name, store=self.store_id, version=version)[0]))
        except NoRoute:
            return False
        return True
