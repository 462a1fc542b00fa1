"""Remembers which servers reject a client's access key or version, to explain its failures."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import Peer
from pinfold.transport.base import Problem, UnknownKey, WrongVersion

_NO_RESPONSE: Final = ("DeadlineReached", "BreakerOpen", "Unreachable", "AttemptsUsed")
"""The reasons that a rejection can cause, because the state machine sees only silence."""


class Rejections:
    """The transport's problems that retries cannot fix. It belongs to the loop's thread."""

    def __init__(self, directories: Sequence[Peer]) -> None:
        self._directories = directories
        self._key_refusals: dict[str, Refusal] = {}
        """Each directory's refusal of the access key, since the last message from a directory."""
        self._rejected_by: set[str] = set()
        """Directories that have rejected this client since the last message from any server."""
        self._version_mismatches: dict[str, str] = {}
        """Version mismatch details by server, kept until that server sends a valid message."""

    def on_message(self, source: Peer) -> None:
        self._rejected_by.clear()
        self._version_mismatches.pop(source, None)
        if self._key_refusals and source in self._directories:
            self._key_refusals.clear()

    def on_problem(self, problem: Problem, *, has_reached_directory: bool) -> Refusal | None:
        """Return the refusal for all pending calls, once every directory has rejected the client.

        A version mismatch counts only if this client has never reached the directory. Once it has,
        nodes may still serve it even if the directory was replaced by another version.
        """
        peer = problem.peer
        is_wrong_version = problem.kind == WrongVersion.__name__
        if is_wrong_version:
            self._version_mismatches[peer] = f"{problem.kind} at {peer}: {problem.detail}"
        if peer not in self._directories:
            return None
        if problem.kind == UnknownKey.__name__:
            refusal = Refusal("Forbidden", problem.detail, check="key")
            self._key_refusals[peer] = refusal
        elif is_wrong_version and not has_reached_directory:
            refusal = Refusal("Unreachable", problem.detail, check="version")
        else:
            return None
        self._rejected_by.add(peer)
        if len(self._rejected_by) != len(self._directories):
            return None
        self._rejected_by.clear()
        return refusal

    def find_key_refusal(self) -> Refusal | None:
        """Return the refusal of this client's access key, if every directory has given one."""
        # While a directory's key is rotated, only some of its addresses refuse the client.
        if self._key_refusals and self._key_refusals.keys() >= set(self._directories):
            return self._key_refusals[self._directories[0]]
        return None

    def explain(self, refusal: Refusal) -> Refusal:
        """Return a call's refusal, with the rejection that may have caused it."""
        if refusal.reason not in _NO_RESPONSE:
            return refusal
        if key_refusal := self.find_key_refusal():
            return key_refusal
        if not self._version_mismatches:
            return refusal
        return evolve(refusal, detail="; ".join(self._version_mismatches.values()), check="version")
