"""Lets a batch of reads wait for runs that a node on this host is promoting from SSD.

Such a run then comes through shared memory, for about half the CPU time of the socket. The wait
ends as soon as it is unlikely to pay, and the remaining reads go to the node as usual.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, Generic, TypeVar

from pinfold.client.calls import Request
from pinfold.client.runner import MemoryReader
from pinfold.client.shared_memory import LocalRun
from pinfold.core.client.calls import GotGroup
from pinfold.core.ids import Tier
from pinfold.system.clock import monotonic

T = TypeVar("T")
READ_BYTES_MIN: Final = 2**20
BYTES_AHEAD_RATIO_MAX: Final = 16
"""A batch waits for promotions of at most this multiple of its own size."""
TIMEOUT_SHARE: Final = 1 / 4
STALL_TIMEOUT_SHARE: Final = 1 / 8
"""The parts of the timeout for the whole wait, and for a wait without progress of the disk."""
LISTING_S_PER_BYTE: Final = 0.005 / 2**25
LISTING_S_MAX: Final = 0.02
"""The time for the node to list a run, because a lookup's response can overtake its prefetch.

It is a small part of what the read would take through the socket.
"""
PAUSE_S_MIN: Final = 0.002
POLLS_PER_WAIT: Final = 16


class PromotionWait(Generic[T]):
    """Fills the gaps in `results`, the outcome of a first `read_many` of `requests`.

    Call `advance` while `is_waiting`, each time after a pause of `pause_s`.
    """

    def __init__(
        self,
        reader: MemoryReader,
        requests: Sequence[Request[T]],
        results: list[T | None],
        timeout_ms: int,
    ) -> None:
        self._reader = reader
        self._requests = requests
        self._results = results
        self._patience_s = timeout_ms / 1_000 * TIMEOUT_SHARE
        self._stall_s = timeout_ms / 1_000 * STALL_TIMEOUT_SHARE
        self._started_s = monotonic()
        self.waited_ms = 0
        self.pause_s = PAUSE_S_MIN
        self._pieces = -1
        self._progressed_s = self._started_s
        self._pending = self._list_pending()
        self._size_bytes = sum([run.route.size_bytes for _, run in self._pending])
        if self._pending:  # a batch that crosses into the next run is not a short read
            self._size_bytes += sum(
                [got.route.size_bytes for got in results if isinstance(got, GotGroup)]
            )
        self.is_waiting = self._size_bytes >= READ_BYTES_MIN and self._plan_pause()

    def _list_pending(self) -> deque[tuple[int, LocalRun]]:
        pending = deque[tuple[int, LocalRun]]()
        for position, request in enumerate(self._requests):
            if self._results[position] is None:
                run = self._reader.find_local_run(request)
                if run is None:  # this request needs the whole timeout
                    return deque()
                pending.append((position, run))
        return pending

    def advance(self) -> None:
        """Read the chunks that have arrived, in order."""
        while self._pending:
            # Ask before reading, because a run leaves the list after it has become readable.
            self.is_waiting = self._plan_pause()
            position, _ = self._pending[0]
            self._results[position] = self._reader.read(self._requests[position])
            if self._results[position] is None:
                break
            self._pending.popleft()
        else:
            self.is_waiting = False
        self.waited_ms = int(min(monotonic() - self._started_s, self._patience_s) * 1_000)

    def _plan_pause(self) -> bool:
        """Set `pause_s`, and return whether the first missing chunk is worth that wait."""
        _, (route, promotions) = self._pending[0]
        now_s = monotonic()
        waited_s = now_s - self._started_s
        bytes_ahead = promotions.find_bytes_ahead(route.run)
        progress = promotions.read_progress()
        expected_s = bytes_ahead * progress.s_per_byte
        self.pause_s = max(PAUSE_S_MIN, expected_s / POLLS_PER_WAIT)
        if max(expected_s, waited_s + self.pause_s) > self._patience_s:
            return False
        if not bytes_ahead:
            listing_s = min(self._size_bytes * LISTING_S_PER_BYTE, LISTING_S_MAX)
            return route.tier is Tier.SSD and waited_s + self.pause_s <= listing_s
        if progress.pieces != self._pieces:
            self._pieces = progress.pieces
            self._progressed_s = now_s
        is_stalled = now_s - self._progressed_s > self._stall_s
        return not is_stalled and bytes_ahead <= self._size_bytes * BYTES_AHEAD_RATIO_MAX
