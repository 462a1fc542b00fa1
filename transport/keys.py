"""Access keys: peer names that embed a public key, and the allowlist.

    tcp://10.0.0.1:7400#KEY      client/HOST:PID:7f3a#KEY

With authentication, each peer's name ends in its public key. The transport accepts a name only from
a connection that has proved ownership of that key. The receiver of a message can therefore take the
key from the sender's name, and look up its role in the `Allowlist`. Without authentication, names
have no key, and a server checks only its peers' users (`own_user.py`).

The directory reads the allowlist from a file and its nodes poll the directory, so the list is
maintained in one place. A node that cannot reach its directory keeps the last list it received.
ZeroMQ checks a key only when a connection opens, so the transport itself closes the connections of
a revoked key.

A node trusts the directory keys in its configured addresses, until a directory retires them. A key
can retire only those that are listed before it, so a leaked old key cannot retire its successor.
"""

from __future__ import annotations

import os
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Final

from attrs import define, field

from pinfold.core.ids import Peer

KEY_CHARS: Final = 43
"""Length of a 32-byte key in unpadded URL-safe Base64, which can appear in an address."""

DIRECTORY: Final = "directory"
"""The role of a directory's access key.

A node grants this role only to a key that appears in one of its configured directory addresses.
"""

NO_ALLOWLIST: Final = "keys cannot be checked until the directory has sent the allowlist"
REVOKED: Final = "has been revoked"
"""The end of what a server records about the open connections of a revoked key."""


def encode_key(raw: bytes) -> str:
    return urlsafe_b64encode(raw).decode().rstrip("=")


def decode_key(key: str) -> bytes:
    """Decode a key into its 32 bytes. Raise ValueError if it is invalid."""
    raw = urlsafe_b64decode(f"{key}=")
    if len(raw) != 32 or encode_key(raw) != key:
        raise ValueError(f"{key[:80]!r} is not a valid access key")
    return raw


def public_key_of(peer: str) -> str:
    """Return the public key in a peer's name, or "" if the name has none."""
    _, separator, key = peer.rpartition("#")
    return key if separator and len(key) == KEY_CHARS else ""


def strip_public_key(peer: str) -> str:
    return peer[: -KEY_CHARS - 1] if public_key_of(peer) else peer


@define(frozen=True)
class KeyPair:
    """A process's access key. `public` is part of its peer name, and `secret` is never sent."""

    public: str
    secret: str = field(repr=False)

    def make_peer_name(self, peer: str) -> str:
        return f"{strip_public_key(peer)}#{self.public}"


def make_client_identity(token: str, key: KeyPair | None) -> str:
    """Return a client's peer name, which shows operators its host and process ID.

    The name ends in the public key, unless `key` is None.
    """
    name = f"client/{os.uname().nodename}:{os.getpid()}:{token}"
    return name if key is None else key.make_peer_name(name)


def hash_roles(roles: Mapping[str, str]) -> str:
    return blake2b(repr(sorted(roles.items())).encode(), digest_size=16).hexdigest()


class Allowlist:
    """The access keys that a server admits, with the role of each.

    `read` is a function that returns the list if it has changed, and otherwise None. A node has no
    such function, and requests the list from the first of its `directories`. A directory passes
    its `own_key`, with which a key command on its host confirms a revocation, and
    `get_revoked`, which returns the keys that are revoked for good.
    """

    def __init__(
        self,
        read: Callable[[], Mapping[str, str] | None] | None = None,
        directories: Sequence[str] = (),
        own_key: str = "",
        get_revoked: Callable[[], Container[str]] = tuple,
    ) -> None:
        self._read = read
        self._get_revoked = get_revoked
        self._directory_roles = {public_key_of(directory): DIRECTORY for directory in directories}
        if own_key:
            self._directory_roles[own_key] = DIRECTORY
        self.upstream = Peer(directories[0]) if directories else None
        """The directory from which the list is requested, or None if there is none."""
        self.roles: dict[str, str] = dict(self._directory_roles)
        self.entries: tuple[tuple[str, str], ...] = ()
        """The current list, sorted, and without the keys of directories."""
        self.version = ""
        """A hash of the current list, or "" until a list is loaded."""
        self.reload()

    def reload(self) -> bool:
        """Read the list again, and return whether it has changed.

        Errors of `read` propagate, and leave the previous list in effect.
        """
        roles = self._read() if self._read is not None else None
        return roles is not None and self.replace_roles(roles)

    def replace_roles(self, roles: Mapping[str, str]) -> bool:
        """Replace the list, and return whether it has changed."""
        version = hash_roles(roles)
        if version == self.version:
            return False
        self.version = version
        self.entries = tuple(sorted(roles.items()))
        self.roles = dict(self.entries) | self._directory_roles
        return True

    def list_earlier_keys(self) -> tuple[str, ...]:
        """Return the trusted directory keys that are listed before that of `upstream`."""
        keys = tuple(self._directory_roles)
        current = public_key_of(self.upstream or "")
        return keys[: keys.index(current)] if current in keys else ()

    def select_revoked(self, keys: Iterable[str]) -> tuple[str, ...]:
        revoked = self._get_revoked()
        return tuple([key for key in keys if key in revoked])

    def retire_directory_keys(self, keys: Container[str]) -> bool:
        """Stop trusting those of `keys` that `upstream` may retire. Return whether any were."""
        retired = [key for key in self.list_earlier_keys() if key in keys]
        for key in retired:
            del self._directory_roles[key]
            del self.roles[key]
        return bool(retired)

    def is_server(self, peer: str) -> bool:
        return self.role_of(peer).partition(":")[0] in (DIRECTORY, "node")

    def role_of(self, peer: str) -> str:
        """Return the role of a peer's key, or "" if the key is not on the allowlist."""
        return self.roles.get(public_key_of(peer), "")
