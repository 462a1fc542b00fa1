"""Decides which peers a server admits: by access key, or without keys by their user.

It sends nothing and closes no connection. `listener.py` acts on its decisions.
"""

from __future__ import annotations

from collections.abc import Callable
from socket import socket

from pinfold.transport.base import Limits, UnknownKey, WrongSource, is_endpoint
from pinfold.transport.envelope import KeysAsked, KeysTold
from pinfold.transport.keys import NO_ALLOWLIST, REVOKED, Allowlist, public_key_of
from pinfold.transport.own_user import OwnUserRule


class PeerAdmission:
    """Keeps a server's allowlist current, and checks peers against it or against `user_rule`."""

    def __init__(self, allowlist: Allowlist, user_rule: OwnUserRule | None, limits: Limits) -> None:
        self._allowlist = allowlist
        self.user_rule = user_rule
        """None if the server has access keys, or serves all users."""
        self._limits = limits
        self.next_refresh_ms = 0

    def authorize_key(self, key: str, waited_ms: int, refresh: Callable[[], None]) -> bool | None:
        """Return whether an access key is on the allowlist. `refresh` reloads a local list.

        Return None to postpone the decision until the directory has sent its list.
        """
        if key not in self._allowlist.roles:  # the key may have been added since the last refresh
            self.next_refresh_ms = 0
            if self._allowlist.upstream is None:
                refresh()
            elif waited_ms < self._limits.guests_wait_ms:
                return None
        return key in self._allowlist.roles

    def explain_unknown_key(self, subject: str) -> str:
        return f"{subject} is not on the allowlist" if self._allowlist.version else NO_ALLOWLIST

    def check_sender_key(self, key: str, source: str) -> None:
        """Check that a new sender owns the key in its name, and that the key is on the allowlist.

        Only a server may use an address as its name, because this process will connect to that
        address. Raise `UnknownKey` or `WrongSource` on failure.
        """
        if key not in self._allowlist.roles:
            raise UnknownKey(f"key {key} {REVOKED}")
        if public_key_of(source) != key or (
            is_endpoint(source) and not self._allowlist.is_server(source)
        ):
            raise WrongSource(f"key {key} may not identify as {source}")

    def is_user_admitted(self, connection: socket) -> bool:
        if self.user_rule is None:
            return True
        try:
            self.user_rule.check_peer(connection)
        except (UnknownKey, OSError):
            return False
        return True

    def reload(self, now_ms: int) -> bool:
        """Reload a local allowlist, and return whether it has changed. Raises WorldError."""
        self.next_refresh_ms = now_ms + (self._limits.guests_ms if self._allowlist.version else 0)
        return self._allowlist.reload()

    def make_request(self) -> KeysAsked:
        """Return a node's request for its directory's allowlist."""
        return KeysAsked(self._allowlist.version, self._allowlist.list_earlier_keys())

    def answer_request(self, source: str, request: KeysAsked) -> KeysTold | None:
        """Return the allowlist, unless the sender is no node or has nothing to learn."""
        allowlist = self._allowlist
        if not allowlist.role_of(source).startswith("node:"):
            return None
        retired = allowlist.select_revoked(request.earlier_keys)
        if retired or request.version != allowlist.version:
            return KeysTold(allowlist.entries, retired)
        return None

    def apply_response(self, response: KeysTold) -> bool:
        """Adopt the directory's allowlist, and return whether anything has changed."""
        has_retired = self._allowlist.retire_directory_keys(response.retired_keys)
        return self._allowlist.replace_roles(dict(response.roles)) or has_retired

    def close(self) -> None:
        if self.user_rule is not None:
            self.user_rule.close()
