"""A folder has one writer: a file in it is locked with flock(2) while he lives, and holds his
process id.

The kernel drops the flock with the process that has it, so a killed writer needs no clean-up.
Unlike fcntl locks it also holds between two handles of one process, through any path. A forked
child inherits it, and lets go of its end.
"""

from __future__ import annotations

import fcntl
import os
import time
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final

LOCK_TRIES: Final = 3
LOCK_PAUSE_S: Final = 0.02


class LockHeld(Exception):
    """Another writer holds the lock. The message is its process ID, or "unknown"."""


class WriterLock:
    """Held from its making to `let_go` or the end of the process, whichever comes first."""

    def __init__(self, path: Path, mode: int) -> None:
        """Raises LockHeld, at once; OSError."""
        self._path = path
        self._descriptor = -1
        while not self.is_at_its_path():
            self.let_go()
            self.made = not path.exists()
            """Whether the file was not there before."""
            self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mode)
            if not _flock(self._descriptor, fcntl.LOCK_EX):
                holder = os.pread(self._descriptor, 32, 0).decode("ascii", "replace").strip()
                self.let_go()
                raise LockHeld(holder or "unknown")
        with suppress(OSError):  # the process ID is only for messages, and the disk may be full
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, b"%d\n" % os.getpid(), 0)
        _locks.add(self)

    def is_at_its_path(self) -> bool:
        """False if the file was taken away, or another folder is there now: others would lock
        another one. Raises OSError.
        """
        try:
            return self._descriptor >= 0 and os.path.samestat(
                os.fstat(self._descriptor), self._path.stat()
            )
        except FileNotFoundError:
            return False

    @staticmethod
    def is_held(path: Path) -> bool:
        """Whether somebody writes there now. Raises OSError."""
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            return not _flock(descriptor, fcntl.LOCK_SH)
        finally:
            os.close(descriptor)

    def forget(self) -> None:
        """Let go, and take away a file that was not there before: this folder is not ours."""
        if self._descriptor >= 0 and self.made:
            with suppress(OSError):
                self._path.unlink()
        self.let_go()

    def let_go(self) -> None:
        """Close this process's end, once.

        In a forked child the parent still holds the lock through its own.
        """
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def __del__(self) -> None:
        self.let_go()


def _flock(descriptor: int, kind: int) -> bool:
    """Lock, or say no after LOCK_TRIES: a holder that only looks (`is_held`), or is just ending, is
    gone by then.
    """
    for attempt in range(LOCK_TRIES):
        try:
            fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
            return True
        except BlockingIOError:
            if attempt < LOCK_TRIES - 1:
                time.sleep(LOCK_PAUSE_S)
    return False


_locks: Final[weakref.WeakSet[WriterLock]] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    """A child may not keep alive what its parent opened (C89): with the lock inherited, a dead
    parent's folder would stay locked as long as the child lives.
    """
    for lock in _locks:
        lock.let_go()


os.register_at_fork(after_in_child=_after_fork_in_child)
