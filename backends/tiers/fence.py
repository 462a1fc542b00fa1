"""Fencing of deletions in a shared store.

A directory whose metadata was rebuilt does not know which deletions were in flight, and adopts
every object that it finds. So a new term writes its number to the file `fence.SHARD` before it
lists the store, and nodes skip deletions ordered by earlier terms. A lock on the store's mark makes
that check and the deletion atomic. A node that stalls while it has the lock delays the adoption; a
node that crashes does not.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, Protocol, runtime_checkable

from pinfold.backends.locks import lock_without_waiting
from pinfold.backends.tier import TierIo
from pinfold.backends.tiers.files import FILE_MODE, MARK_NAME, translate_os_errors
from pinfold.core.effects import Instance

FENCE_PREFIX: Final = "fence."


@runtime_checkable
class FencedStore(Protocol):
    """Optional fencing methods of a shared store. Both may raise TierError."""

    def fence(self, shard: int, term: int) -> None:
        """Block deletions that were ordered in terms before `term`.

        Once this returns, no `release_in` of an earlier term deletes an object that the
        shard's directory can adopt.
        """

    def release_in(self, term: int, instance: Instance) -> None:
        """Release `instance` on behalf of `term`, unless a later term has fenced the store."""


@contextmanager
def lock_fence(folder: Path, shard: int, *, exclusive: bool = False) -> Iterator[int]:
    """Lock the deletion fence, and yield the oldest term that may delete (0 if unset).

    The term cannot change while the lock is held. Raises TierError instead of waiting for the lock.
    """
    with translate_os_errors(f"locking the deletion fence of {folder}"), ExitStack() as stack:
        try:
            mark = stack.enter_context((folder / MARK_NAME).open("r+b"))
            lock_without_waiting(mark.fileno(), exclusive=exclusive)
        except OSError as error:
            # Continue without a lock if the folder has no mark yet or its file system has no locks.
            if error.errno not in (errno.ENOENT, errno.ENOSYS, errno.EOPNOTSUPP):
                raise
        try:
            text = (folder / f"{FENCE_PREFIX}{shard}").read_bytes().strip()
        except FileNotFoundError:
            text = b""
        yield int(text) if text.isdigit() else 0


def make_superseded_error(store: Path | str, current: int, term: int) -> TierIo:
    return TierIo(
        f"term {current} has fenced {store}; if term {term} still runs, run `pinfold restore "
        "--from-nodes`"
    )


def advance_fence(folder: Path, shard: int, term: int) -> None:
    with lock_fence(folder, shard) as current:
        if current == term:
            return
    with lock_fence(folder, shard, exclusive=True) as current:
        if current > term:
            raise make_superseded_error(folder, current, term)
        fd = os.open(folder / f"{FENCE_PREFIX}{shard}", os.O_WRONLY | os.O_CREAT, FILE_MODE)
        try:
            # Overwrite in place, which needs no free space on a full store.
            os.pwrite(fd, b"%20d\n" % term, 0)
            os.fsync(fd)
        finally:
            os.close(fd)
