"""Incoming connections: the handshake, authentication, direct sockets, and responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from pinfold.core.errors import PeerError, WorldError
from pinfold.core.ids import Peer
from pinfold.transport.base import (
    LIMITS,
    CannotBind,
    CannotConnect,
    Limits,
    Oversize,
    UnknownKey,
    WrongSource,
    WrongStore,
    WrongVersion,
    is_endpoint,
)
from pinfold.transport.codec import encode
from pinfold.transport.dialer import Dialer
from pinfold.transport.direct import Pipe, listen, listen_plain, name_of
from pinfold.transport.envelope import (
    CONTROLS,
    VERSION,
    Control,
    Envelope,
    Hello,
    KeysAsked,
    KeysTold,
    Probe,
    Reject,
    Welcome,
    WriteRun,
)
from pinfold.transport.keys import Guests, KeyPair, key_of, without_key
from pinfold.transport.links import LinkState
from pinfold.transport.polled import monotonic_ms
from pinfold.transport.queues import PART_BYTES, Outbox, Seat, Seats, Shot
from pinfold.transport.reactor import Connection
from pinfold.transport.sockets import NoRoute, Router

_ANYWHERE: Final = ("tcp://0.0.0.0:", "tcp://[::]:")


class Listener(Dialer):
    """A transport that accepts connections at `bind`.

    Peers know it as `address`, which is `advertise`, or else the bound address. Port 0 selects a
    free port. The default is loopback, and listening on all interfaces requires a reachable
    `advertise`.

    `memory` is the descriptor of memory to share with same-host peers that `can_read` approves, or
    -1 for none. With a `key`, only peers on the `allowlist` are admitted, and traffic between hosts
    is encrypted. If `plain` is set, only handshakes are encrypted.

    Raises `CannotBind` if it cannot listen.
    """

    def __init__(
        self,
        bind: str = "tcp://127.0.0.1:0",
        *,
        advertise: str = "",
        store_id: str = "",
        limits: Limits = LIMITS,
        memory: int = -1,
        may_read: Callable[[str], bool] = bool,
        key: KeyPair | None = None,
        guests: Guests | None = None,
        plain: bool = False,
    ) -> None:
        self._memory = memory
        self._may_read = may_read
        self._guests = guests or Guests()
        self._guests_ms = 0
        self._router = Router(bind, limits, key, self._may_come)
        if not advertise and (
            without_key(self._router.address).startswith(_ANYWHERE)
            or not is_endpoint(self._router.address)
        ):
            self._router.close()
            raise CannotBind(
                f"cannot derive an advertised address from {bind}: pass --advertise tcp://HOST:PORT"
            )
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
        self._plain = (
            listen_plain(without_key(self._router.address)) if plain or key is None else None
        )
        if self._plain is not None:
            self._near_name += f" {self._plain.getsockname()[1]}"
            self._selector.listen(self._plain.fileno(), lambda: self._accept_near(self._plain))
        self._coming: dict[int, tuple[Pipe, int]] = {}
        """Direct sockets whose peer has not identified itself yet, with their accept times."""
        self._selector.listen(self._listener.fileno(), lambda: self._accept_near(self._listener))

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

    def version_of(self, target: str) -> int:
        seat = self._seats.of(target)
        return VERSION if seat is None else seat.outbox.version

    def _pump_seat(self, seat: Seat) -> None:
        try:
            if seat.near is None:
                seat.outbox.pump(lambda shot: self._router.send(seat.route, shot, seat.untaken))
            else:
                seat.near.pump(seat.outbox)
                self._selector.want_room(
                    seat.near.fd, seat.near.is_full or seat.outbox.messages > 0
                )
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
        for pipe in (
            *[seat.near for seat in self._seats.all()],
            *[pipe for pipe, _ in self._coming.values()],
        ):
            if pipe is not None:
                pipe.close()
        self._listener.close()
        if self._plain is not None:
            self._plain.close()
        self._router.close()
        return left

    def _may_come(self, key: str, address: str, since_ms: int) -> bool | None:
        """Check a key against the allowlist. Return None while a refresh is pending."""
        if key not in self._guests.roles:  # the key may have been added since the last refresh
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
        """Check that a new sender owns the key in its name, and that the key is on the allowlist.

        Only a server may use an address as its name, because this process will connect to that
        address. Raise `UnknownKey` or `WrongSource` on failure.
        """
        key = self._router.last_key()
        if key not in self._guests.roles:
            raise UnknownKey(f"key {key} has been revoked")
        if key_of(source) != key or (is_endpoint(source) and not self._guests.is_server(source)):
            raise WrongSource(f"key {key} may not identify as {source}")

    def _renew_guests(self, now_ms: int) -> None:
        """Reload the allowlist or request it from the directory, and disconnect revoked keys."""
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
            dealer.send(
                bytes(encode(KeysAsked(self._guests.version), self.name, store=self.store_id)[0])
            )

    def _part(self) -> None:
        """Close the incoming and outgoing connections of revoked keys."""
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

    def _chores(self, now_ms: int) -> None:
        super()._chores(now_ms)
        if self._key is not None and now_ms >= self._guests_ms:
            self._renew_guests(now_ms)
        self._answer_gate()
        why = self._router.why_full()
        if why:
            self._note(
                self.name,
                CannotConnect.__name__,
                f"this server cannot accept more connections: {why}",
            )
        self.counters.hung_up += self._router.hang_up(now_ms - self.limits.stranger_ms)
        for pipe, since_ms in list(self._coming.values()):
            if now_ms - since_ms >= self.limits.stranger_ms:
                self._end_near(pipe)

    def _accept_near(self, listener: Any) -> None:
        try:
            near = listener.accept()[0]
        except (BlockingIOError, ConnectionAbortedError):
            return  # the peer has already disconnected
        except OSError as error:
            # Closing the listener also rejects the peers in its accept queue. They and all later
            # peers use ZeroMQ.
            self._note(
                self.name,
                CannotConnect.__name__,
                f"the direct socket failed; same-host peers now use ZeroMQ: {error}",
            )
            self._near_name = ""
            self._selector.forget(listener.fileno())
            listener.close()
            return
        pipe = Pipe(near, len(self._route))
        pipe.socket.setblocking(False)
        self._coming[pipe.fd] = pipe, self._now_ms
        self._selector.listen(pipe.fd, lambda: self._seat_near(pipe))

    def _seat_near(self, pipe: Pipe) -> None:
        """Attach a direct socket to the admitted peer whose routing ID is its first frame.

        The routing ID authenticates the socket, because no other peer knows the ID.
        """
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
            return  # handling the input has closed the socket
        if pipe.over:
            self._leave_seat(seat, pipe)
        elif pipe.is_full or seat.outbox.messages:
            self._pump_seat(seat)

    def _leave_seat(self, seat: Seat, pipe: Pipe) -> None:
        """Close a peer's direct socket, drop its queued messages and report it unreachable.

        Later messages use ZeroMQ, until the peer opens another direct socket.
        """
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
                self._refuse(
                    route,
                    Oversize(
                        f"a message of {size} bytes exceeds the limit of {most} before the "
                        "handshake"
                    ),
                )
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
        is_handshake = type(message) in CONTROLS and type(message) is not WriteRun
        if (seat is None or seat.identity != source or is_handshake) and not self._greeted(
            connection, envelope
        ):
            return None
        if not is_endpoint(source) or source in self._links:
            return source
        # If this process also has a link to the sending server, identify the server by that link's
        # endpoint, which may differ from the server's own name.
        return next(
            (link.endpoint for link, _ in self._links.values() if link.name == source), source
        )

    def _greeted(self, route: bytes, envelope: Envelope) -> bool:
        """Handle a control message, or a first message that acts as an implicit handshake.

        Return True if the message should be delivered. Raise `WrongSource` or `UnknownKey` if the
        sender fails authentication.
        """
        source, message = envelope.source, envelope.message
        if isinstance(message, Probe | Welcome | Reject | KeysTold):
            return False
        if (
            route.startswith(b"\0")
            and self._seats.of(source) is not None
            and self._seats.at(route) is None
        ):
            # ZeroMQ generated this routing ID for the remains of a connection that the peer has
            # since replaced.
            return False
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
            if message.version != self._guests.version and self._guests.role_of(source).startswith(
                "node:"
            ):
                self._say(route, KeysTold(tuple(self._guests.roles.items())))
            return False
        return True

    def _refuse(self, connection: Connection, error: PeerError) -> None:
        if isinstance(connection, str):
            super()._refuse(connection, error)
            return
        seat = self._seats.at(connection)
        self._note(
            seat.identity if seat else f"connection {connection.hex()}",
            type(error).__name__,
            str(error),
        )
        if isinstance(error, WrongVersion | WrongStore | UnknownKey):
            self._reject(connection, Reject("", type(error).__name__, str(error)))

    def _connected(self, route: bytes) -> bool:
        return self._say(route, Probe())

    def _reject(self, route: bytes, reject: Reject) -> None:
        self.counters.rejections += 1
        self._say(route, reject)

    def _say(self, route: bytes, control: Control) -> bool:
        """Send a control message on one connection. Return False if the connection is gone.

        The message is dropped if the socket is full, which is safe because handshakes are retried.
        """
        seat = self._seats.at(route)
        version = self._version if seat is None else seat.outbox.version
        try:
            self._router.send(
                route, bytes(encode(control, self.name, store=self.store_id, version=version)[0])
            )
        except NoRoute:
            return False
        return True
