"""The clients that a server has recently turned away, which reach `status` as counters."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from pinfold.loops.logs import escape_unprintable
from pinfold.transport.base import Problem, UnknownKey, WrongStore, WrongVersion, is_endpoint
from pinfold.transport.keys import NO_ALLOWLIST, REVOKED, strip_public_key

REFUSED_PREFIX: Final = "refused_client."
RECENT_MS: Final = 600_000
ENTRIES_MAX: Final = 8
TEXT_CHARS_MAX: Final = 300
_KINDS: Final = (UnknownKey.__name__, WrongStore.__name__, WrongVersion.__name__)


class RefusedClient(NamedTuple):
    age_s: int
    text: str
    """The client, as far as the server knows it, and the reason."""


class RefusedClients:
    """The time of the last refusal for each client and reason, oldest first."""

    def __init__(self) -> None:
        self._last_ms: dict[str, int] = {}

    def record(self, problem: Problem, now_ms: int) -> None:
        """Keep a problem of the transport, if it is the refusal of a client."""
        if problem.kind not in _KINDS or is_endpoint(problem.peer):
            return
        if problem.detail == NO_ALLOWLIST:  # the client's next attempt succeeds
            return
        if problem.detail.endswith(REVOKED):  # its next connection is listed, with key and host
            return
        reason = problem.detail.partition(": ")[0]  # the remedy is for the client
        if problem.peer.startswith("connection "):  # each attempt has another name
            text = reason
        else:
            text = f"{strip_public_key(problem.peer)}: {reason}"
        text = text[:TEXT_CHARS_MAX]
        self._last_ms.pop(text, None)
        self._last_ms[text] = now_ms
        if len(self._last_ms) > ENTRIES_MAX:
            del self._last_ms[next(iter(self._last_ms))]

    def collect_counters(self, now_ms: int) -> dict[str, int]:
        """Return a counter for each recent refusal, whose value is its age in seconds."""
        return {
            REFUSED_PREFIX + quote(text, " :,", errors="replace"): (now_ms - last_ms) // 1_000
            for text, last_ms in self._last_ms.items()
            if now_ms - last_ms < RECENT_MS
        }


def list_refused_clients(counters: Mapping[str, int]) -> list[RefusedClient]:
    """Return the refusals in a server's counters, the latest first."""
    return sorted(
        RefusedClient(age_s, escape_unprintable(unquote(name.removeprefix(REFUSED_PREFIX))))
        for name, age_s in counters.items()
        if name.startswith(REFUSED_PREFIX)
    )
