"""Exclusive write access to a folder, through flock(2) on a file that holds the writer's PID.

The kernel releases the lock when its process exits, so a killed writer needs no cleanup. Unlike an
fcntl lock, flock also excludes a second handle in the same process, through any path. A forked
child inherits the lock's descriptor and closes it immediately.
"""

from __future__ import annotations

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
    """An exclusive file lock, held from construction until `release` or process exit."""

    def __init__(self, path: Path, mode: int) -> None:
        """Acquire the lock without waiting. Raises LockHeld or OSError."""
        self._path = path
        self._descriptor = -1
        while not self.is_lock_file_still_in_place():
            self.release()
            self.created_file = not path.exists()
            self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mode)
            if not _try_flock(self._descriptor, exclusive=True):
                holder = os.pread(self._descriptor, 32, 0).decode("ascii", "replace").strip()
                self.release()
                raise LockHeld(holder or "unknown")
        with suppress(OSError):  # the process ID is only for messages, and the disk may be full
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, b"%d\n" % os.getpid(), 0)
        _locks.add(self)

    def is_lock_file_still_in_place(self) -> bool:
        """Return whether the path still names the locked file.

        If the file was deleted or its folder replaced, other writers would lock a different file.
        Raises OSError.
        """
        try:
            return self._descriptor >= 0 and os.path.samestat(
                os.fstat(self._descriptor), self._path.stat()
            )
        except FileNotFoundError:
            return False

    @staticmethod
    def is_held(path: Path) -> bool:
        """Return whether a writer holds the lock at `path`. Raises OSError."""
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            return not _try_flock(descriptor, exclusive=False)
        finally:
            os.close(descriptor)

    def release_and_remove(self) -> None:
        """Release the lock, and delete the lock file if this lock created it.

        Used when the folder turns out not to belong to the caller.
        """
        if self._descriptor >= 0 and self.created_file:
            with suppress(OSError):
                self._path.unlink()
        self.release()

    def release(self) -> None:
        """Close this process's descriptor of the lock file. Idempotent.

        After a call in a forked child, the parent still holds the lock through its own descriptor.
        """
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def __del__(self) -> None:
        self.release()


def lock_without_waiting(descriptor: int, *, exclusive: bool) -> None:
    """Call flock(2). Raises BlockingIOError if the file is locked."""
    import fcntl  # The simulator imports this module on Windows too.

    fcntl.flock(descriptor, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)


def _try_flock(descriptor: int, *, exclusive: bool) -> bool:
    """Try to lock the file, and return False after `LOCK_TRIES` attempts.

    The retries outlast a holder that is only probing the lock (`is_held`) or is just exiting.
    """
    for attempt in range(LOCK_TRIES):
        try:
            lock_without_waiting(descriptor, exclusive=exclusive)
            return True
        except BlockingIOError:
            if attempt < LOCK_TRIES - 1:
                time.sleep(LOCK_PAUSE_S)
    return False


_locks: Final[weakref.WeakSet[WriterLock]] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    """Close the lock descriptors that a forked child inherited (C89 in tests/cases).

    Otherwise a dead parent's folder would stay locked until the child exits.
    """
    for lock in _locks:
        lock.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
