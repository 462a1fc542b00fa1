"""Rereading of a file that an operator may change while the process runs.

A copy truncates its target before it writes, and a full disk leaves it that way. A new version
therefore applies only once it is stable, and never if it is missing, empty or malformed.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from pinfold.core.errors import WorldError
from pinfold.system.clock import monotonic_ns

SETTLE_NS: Final = 400_000_000
"""A file is stable this long after its last write."""


class ChangeLog(Protocol):
    """A server's log or a standard logger."""

    def info(self, message: str, /) -> None: ...

    def warning(self, message: str, /) -> None: ...


class _Stamp(NamedTuple):
    """Identifies a version of a file. All fields are 0 if the file is missing."""

    inode: int = 0
    size: int = 0
    written_ns: int = 0
    changed_ns: int = 0


class WatchedFile:
    """Follows a file whose current version the caller reads after creating this object.

    `subject` names the contents in messages. One thread at a time may call `poll`.
    """

    def __init__(self, path: Path, subject: str, log: ChangeLog | None = None) -> None:
        self.path = path
        self.problem = ""
        """Why the version on disk is ignored, or "" if it is not."""
        self._subject = subject
        self._log = log
        self._seen = self._read_stamp()
        self._is_handled = True
        self._seen_at_ns = monotonic_ns()

    @property
    def is_settling(self) -> bool:
        """Whether the last poll saw a new version that may still apply."""
        return not self._is_handled and monotonic_ns() < self._seen_at_ns + SETTLE_NS

    def poll(self, read: Callable[[], str], apply: Callable[[str], str]) -> None:
        """Apply the file's text, if it has changed and is stable.

        `apply` describes the change for the log, or returns "" if there was none. Both functions
        raise ValueError for a malformed version. After other failures, the next poll tries again.
        """
        if not self._has_stable_change():
            return
        try:
            text = read()
            if self._read_stamp() != self._seen:
                return  # another write began during the read
            if not text.strip():
                raise ValueError("the file is empty")
            if "\0" in text:
                raise ValueError("the file contains zero bytes, as after a crash during a write")
            change = apply(text)
        except ValueError as error:
            self._is_handled = True
            self.report_problem(str(error))
        except OSError as error:
            self.report_problem(error.strerror or str(error))
        except WorldError as error:
            self.report_problem(str(error))
        else:
            if self._log is not None and (change or self.problem):
                self._log.info(f"reloaded the {self._subject} {self.path}: {change or 'no change'}")
            self._is_handled = True
            self.problem = ""

    def report_problem(self, cause: str) -> None:
        """Record why the version on disk is ignored, and log each new cause once."""
        problem = f"keeping the previous {self._subject}: {self.path}: {cause}"
        if self._log is not None and problem != self.problem:
            self._log.warning(problem)
        self.problem = problem

    def _has_stable_change(self) -> bool:
        stamp = self._read_stamp()
        now_ns = monotonic_ns()
        if stamp != self._seen:
            self._seen = stamp
            self._seen_at_ns = now_ns
            self._is_handled = False
        # The time between the last write and a rename also counts. This host's wall clock does
        # not, because a file server's may differ.
        quiet_ns = max(0, stamp.changed_ns - stamp.written_ns) + now_ns - self._seen_at_ns
        return not self._is_handled and quiet_ns >= SETTLE_NS

    def _read_stamp(self) -> _Stamp:
        try:
            stat = self.path.stat()
        except OSError:
            return _Stamp()
        return _Stamp(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
