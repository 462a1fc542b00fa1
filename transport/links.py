"""A connection to a server as its maker sees it: made, greeted, welcomed, lost. Without any socket.

    CONNECTING -made-> GREETING -Welcome-> UP          messages wait in the outbox until UP
        |                 |                 |
        `----- too late, lost or rejected --'--> DOWN | SILENT | REJECTED   messages are refused at once

Each state may still become UP: ZeroMQ tries to connect in every state, and greetings are repeated
while a connection exists. A server that has been silent for a while is greeted in UP too: the
kernel takes messages also for a process that stands still.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from pinfold.core.ids import Peer
from pinfold.transport.base import IdentityTaken, Limits
from pinfold.transport.direct import Pipe
from pinfold.transport.envelope import Hello, Reject
from pinfold.transport.queues import Outbox, Total
from pinfold.transport.resolver import Lookup


class LinkState(IntEnum):
    CONNECTING = 0
    GREETING = 1
    UP = 2
    SILENT = 3
    """Connected, but a greeting was not answered in time."""
    DOWN = 4
    REJECTED = 5


_USABLE: Final = (LinkState.CONNECTING, LinkState.GREETING, LinkState.UP)


class Link:
    """See the module. Times are in ms of the caller's clock."""

    def __init__(self, endpoint: Peer, limits: Limits, total: Total, now_ms: int) -> None:
        self.endpoint = endpoint
        # What the server calls itself; its endpoint may be another way to say the same.
        self.name = ""
        self.state = LinkState.CONNECTING
        self.outbox = Outbox(limits, total)
        self.used_ms = now_ms
        self.lookup: Lookup | None = None
        self.near: Pipe | None = None
        """The short way; then nothing but greetings goes over ZeroMQ's connection."""
        self.near_ms = 0
        """Since when."""
        self.plain_fails = False
        """The port beside ZeroMQ's can't be reached."""
        self._limits = limits
        self.was_lost = False
        """It has been told so since the last welcome."""
        self._nonce = ""  # of the greeting on the present connection; "" without one
        self._greet_ms = 0
        self._overdue_ms: int | None = now_ms + limits.connect_ms  # None while no answer is awaited
        self._taken_ms: int | None = None  # since when the identity has been taken

    @property
    def usable(self) -> bool:
        """Whether messages are taken."""
        return self.state in _USABLE

    def made(self, nonce: str, now_ms: int) -> None:
        """There is a connection, an earlier one is over; greet next."""
        self._nonce = nonce
        self._greet_ms = now_ms
        self._overdue_ms = now_ms + self._limits.connect_ms
        self.state = LinkState.GREETING

    def hello(self, identity: str, now_ms: int) -> Hello | None:
        """The greeting, when it is time for one (again)."""
        if not self._nonce or now_ms < self._greet_ms:
            return None
        limits, again_ms = self._limits, self._limits.connect_ms
        if self.state is LinkState.GREETING:
            again_ms = limits.greet_again_ms
        elif self.state is LinkState.UP:
            again_ms = limits.heartbeat_ms
            if self._overdue_ms is None:
                self._overdue_ms = now_ms + limits.heartbeat_timeout_ms
        self._greet_ms = now_ms + again_ms
        return Hello(identity, self._nonce)

    def heard(self, now_ms: int) -> None:
        """The peer has said something: if it was welcoming, it need not be greeted for a while."""
        if self.state is LinkState.UP:
            self._greet_ms = now_ms + self._limits.heartbeat_ms
            self._overdue_ms = None

    def welcomed(self, nonce: str, now_ms: int) -> bool:
        """Whether the answer is one to the present greeting; then the link is UP."""
        if nonce != self._nonce or not nonce:
            return False
        self.state = LinkState.UP
        self._taken_ms = None
        self.heard(now_ms)
        return True

    def rejected(self, reject: Reject, now_ms: int) -> LinkState | None:
        """The state that the lost link gets; None to go on greeting, because the identity may soon
        be free.
        """
        if reject.nonce not in ("", self._nonce):
            return None
        if reject.reason != IdentityTaken.__name__:
            return LinkState.REJECTED
        if self._taken_ms is None:
            self._taken_ms = now_ms
        until_ms = self._taken_ms + self._limits.clash_patience_ms
        if now_ms >= until_ms:
            return LinkState.REJECTED
        self.state = LinkState.GREETING
        self._overdue_ms = until_ms + self._limits.connect_ms
        return None

    def overdue(self, now_ms: int) -> LinkState | None:
        """The state that the lost link gets if nothing came in time; None if it is not lost."""
        if self._overdue_ms is None or now_ms < self._overdue_ms:
            return None
        if self.state is LinkState.CONNECTING:
            return LinkState.DOWN
        return LinkState.SILENT if self.usable else None

    def lose(self, state: LinkState) -> tuple[int, bool]:
        """Nothing can be carried now: `(number of messages given up, whether that is news)`."""
        given_up = self.outbox.clear()
        news = self.usable or given_up > 0
        if state is LinkState.DOWN:
            self._nonce = ""
        self.state, self.was_lost = state, True
        return given_up, news
