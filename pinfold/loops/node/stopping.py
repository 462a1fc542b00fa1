"""The time limits of a node's stop, which lasts for as long as its flush advances."""

from __future__ import annotations

from typing import Final, NamedTuple

STALL_MS: Final = 20_000
"""A stop ends once the disk has completed no write or deletion for this long. Failed writes are
retried until no copy has been written for this long.
"""
RETRY_MS: Final = 500
"""The least time between two retries of a flush."""
ACCEPT_WRITES_MS: Final = 20_000
"""How long a stopping node accepts writes. Each adds to the flush, which might then never end."""
REPORT_MS: Final = 3_000
"""The interval between the log lines of a long flush."""
UNFLUSHED: Final = "unflushed"
"""The counter of the groups that are only in memory. Only a stopping node has it."""


class StopResult(NamedTuple):
    """What a node's stop has cost."""

    lost_groups: int
    evicted_groups: int
    is_failure: bool
    """Whether groups were lost that a working disk would have taken."""


class StopTimer:
    """Times one stop, which takes at most `limit_ms`."""

    def __init__(self, now_ms: int, limit_ms: int) -> None:
        self._began_ms = now_ms
        self._limit_ms = limit_ms
        self._advanced_ms = now_ms
        self._reported_ms = now_ms
        self._copy_written_ms = now_ms
        self.retry_ms = now_ms
        """The earliest time of the next retry."""

    def has_reached_limit(self, now_ms: int) -> bool:
        return now_ms >= self._began_ms + self._limit_ms

    def on_copy_written(self, now_ms: int) -> None:
        self._copy_written_ms = now_ms

    def try_start_retry(self, now_ms: int) -> bool:
        """Only a written copy buys time: the deletion of a failed file may always succeed."""
        if now_ms >= self._copy_written_ms + STALL_MS:
            return False
        self.retry_ms = now_ms + RETRY_MS
        return True

    @property
    def deadline_ms(self) -> int:
        """When the stop ends, unless the flush advances before."""
        return min(self._began_ms + self._limit_ms, self._advanced_ms + STALL_MS)

    def accepts_writes(self, now_ms: int) -> bool:
        return now_ms < self._began_ms + ACCEPT_WRITES_MS

    def try_extend(self, last_write_ms: int) -> bool:
        """Take the time of the disk's last write, and return whether the flush has advanced."""
        has_advanced = last_write_ms > self._advanced_ms
        if has_advanced:
            self._advanced_ms = last_write_ms
        return has_advanced

    def take_report_turn(self, now_ms: int) -> bool:
        """Return whether a log line is due, and if so start the next interval."""
        is_due = now_ms >= self._reported_ms + REPORT_MS
        if is_due:
            self._reported_ms = now_ms
        return is_due
