"""Who a peer is, by its key: the names that bear one, and the list of those who may come.

    tcp://10.0.0.1:7400#KEY      client/HOST:PID:7f3a#KEY

With keys each peer's name ends with the public half of its key. A wire takes a name only from a
connection that has proved to own that half, so whoever sees from whom a message is has the key too,
and asks the `Guests` what its owner may do. Without keys no name has one, and everybody may come.

The directory reads the list from a file, and its nodes ask it for that again and again, so it is
kept in one place. A node that can't reach its directory goes on with what it was told last. ZeroMQ
asks whether a key may come when a connection begins, never again: so the wire closes the
connections of a key that was withdrawn.
"""

from __future__ import annotations

import os
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Final

from attrs import define, field

from pinfold.core.ids import Peer

KEY_CHARS: Final = 43
"""32 bytes, in the letters that may stand in an address."""

DIRECTORY: Final = "directory"
"""The role of a directory's key. Nodes know it from the address that they were given, and from
nowhere else.
"""


def text_of(raw: bytes) -> str:
    return urlsafe_b64encode(raw).decode().rstrip("=")


def raw_of(key: str) -> bytes:
    """The 32 bytes of a key. Raises ValueError."""
    raw = urlsafe_b64decode(f"{key}=")
    if len(raw) != 32 or text_of(raw) != key:
        raise ValueError(f"{key!r} is not a valid access key")
    return raw


def key_of(peer: str) -> str:
    """The key in a peer's name; "" if there is none."""
    _, mark, key = peer.rpartition("#")
    return key if mark and len(key) == KEY_CHARS else ""


def without_key(peer: str) -> str:
    return peer[: -KEY_CHARS - 1] if key_of(peer) else peer


@define(frozen=True)
class KeyPair:
    """A process's own key. `public` is told to everybody, `secret` to nobody."""

    public: str
    secret: str = field(repr=False)

    def name(self, peer: str) -> str:
        """The name of this peer, with its key."""
        return f"{without_key(peer)}#{self.public}"


def identity_of(token: str, key: KeyPair | None) -> str:
    """The name of a client that connects with this key, or without one.

    It tells people where its process is.
    """
    name = f"client/{os.uname().nodename}:{os.getpid()}:{token}"
    return name if key is None else key.name(name)


class Guests:
    """The role of each key that may come to a server. See the module.

    `read` gives the list when it has changed, and None when it has not; a server without it asks
    the first of its `directories`.
    """

    def __init__(
        self,
        read: Callable[[], Mapping[str, str] | None] | None = None,
        directories: Sequence[str] = (),
    ) -> None:
        self._read = read
        self._fixed = {key_of(directory): DIRECTORY for directory in directories}
        self.teller = Peer(directories[0]) if directories else None
        """Who is asked for the list."""
        self.roles: dict[str, str] = dict(self._fixed)
        self.version = ""
        """Names this state of the list."""
        self.look()

    def look(self) -> bool:
        """Read the list again.

        Whether it has changed. Raises what `read` raises; then the last one counts.
        """
        found = self._read() if self._read is not None else None
        return found is not None and self.take(found)

    def take(self, roles: Mapping[str, str]) -> bool:
        """This is the list from now on. Whether it is another one."""
        lines = sorted(roles.items())
        version = blake2b(repr(lines).encode(), digest_size=16).hexdigest()
        if version == self.version:
            return False
        self.version = version
        self.roles = dict(lines) | self._fixed
        return True

    def is_server(self, peer: str) -> bool:
        """Whether others connect to it."""
        return self.role_of(peer).partition(":")[0] in (DIRECTORY, "node")

    def role_of(self, peer: str) -> str:
        """What the owner of a peer's key is; "" if it may not come."""
        return self.roles.get(key_of(peer), "")
