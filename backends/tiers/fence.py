"""Fencing of deletions in a shared store.

Rebuilt metadata has no record of the deletions that were in flight, and adopts every object that it
finds. So a term writes its number to `fence.SHARD` before it lists the store, and deletions ordered
by earlier terms are skipped. A lock on the ownership marker makes checking and deleting one step: a
node that stalls in between delays the adoption, and one that dies does not.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, Protocol, runtime_checkable

from pinfold.backends.tier import TierIo
from pinfold.backends.tiers.files import FILE_MODE, MARK_NAME, mapping
from pinfold.core.effects import Instance

PREFIX: Final = "fence."


@runtime_checkable
class FencedStore(Protocol):
    """Optional methods of a shared store. Both raise TierError."""

    def fence(self, shard: int, term: int) -> None:
        """Once this returns, no `release_in` of an earlier term deletes an object that the shard
        can adopt.
        """

    def release_in(self, term: int, instance: Instance) -> None:
        """As `release`, unless a later term has fenced the store."""


@contextmanager
def held(folder: Path, shard: int, kind: int = fcntl.LOCK_SH) -> Iterator[int]:
    """Yield the fencing term, which cannot change meanwhile.

    Raises TierError instead of waiting for the lock.
    """
    with mapping(f"locking the deletion fence of {folder}"), ExitStack() as stack:
        try:
            fcntl.flock(stack.enter_context((folder / MARK_NAME).open("r+b")), kind | fcntl.LOCK_NB)
        except OSError as error:
            # Unclaimed, or a file system without locks.
            if error.errno not in (errno.ENOENT, errno.ENOSYS, errno.EOPNOTSUPP):
                raise
        try:
            text = (folder / f"{PREFIX}{shard}").read_bytes().strip()
        except FileNotFoundError:
            text = b""
        yield int(text) if text.isdigit() else 0


def superseded(store: Path | str, current: int, term: int) -> TierIo:
    return TierIo(
        f"term {current} has fenced {store}; if term {term} still runs, run `pinfold restore "
        "--from-nodes`"
    )


def advance(folder: Path, shard: int, term: int) -> None:
    with held(folder, shard) as current:
        if current == term:
            return
    with held(folder, shard, fcntl.LOCK_EX) as current:
        if current > term:
            raise superseded(folder, current, term)
        fd = os.open(folder / f"{PREFIX}{shard}", os.O_WRONLY | os.O_CREAT, FILE_MODE)
        try:
            # In place, so that it needs no space on a full store.
            os.pwrite(fd, b"%20d\n" % term, 0)
            os.fsync(fd)
        finally:
            os.close(fd)
