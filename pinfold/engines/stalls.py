"""The rule for a source of loads that has timed out."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from threading import Lock


class Stalls:
    """The sources whose loads fail at once, because one of them has just timed out.

    Lookups still find a hung node's chunks, and each queued load would wait for its own timeout.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._until_s: dict[str, float] = {}
        self._all_until_s = -inf
        self._last_timeout: str | None = None
        """The source of the last fetch, if that has timed out."""

    def record_timeout(
        self, source: str, now_s: float, until_s: float, *, aliases: Iterable[str] = ()
    ) -> None:
        """Stall a source, and the other names under which its chunks may be requested next."""
        with self._lock:
            self._until_s = {name: end_s for name, end_s in self._until_s.items() if end_s > now_s}
            self._until_s |= dict.fromkeys([source, *aliases], until_s)
            # The fault may be this host's link, and the sources would then time out one by one.
            if self._last_timeout not in (None, source):
                self._all_until_s = until_s
            self._last_timeout = source

    def record_success(self, source: str) -> None:
        with self._lock:
            self._until_s.pop(source, None)
            self._all_until_s = -inf
            self._last_timeout = None

    def is_stalled(self, source: str, now_s: float) -> bool:
        return now_s < max(self._all_until_s, self._until_s.get(source, -inf))
