"""The folder of an LMDB store, before and beside LMDB: is there a store, whose is it, and who
writes in it.

pinfold.lock    the one writer (`locks.py`)
data.mdb        LMDB's data
lock.mdb        LMDB's readers
closed          a hash of the data, from a writer that has ended in good order
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import stat
from pathlib import Path
from typing import Final

import attrs

from pinfold.backends.base import (
    STORE_FORMAT,
    StoreBusy,
    StoreDamaged,
    StoreDenied,
    StoreError,
    StoreForeign,
    StoreFull,
    StoreIdentity,
    StoreMissing,
    StoreVersion,
)
from pinfold.backends.locks import LockHeld, WriterLock

LOCK_NAME: Final = "pinfold.lock"
DATA_NAME: Final = "data.mdb"
READERS_NAME: Final = "lock.mdb"
CLOSED_NAME: Final = "closed"
OURS: Final = frozenset((LOCK_NAME, DATA_NAME, READERS_NAME, CLOSED_NAME, "lost+found"))
"""What the folder of a new store may hold already: our own files, if an earlier creation was cut
short, and an empty disk's.
"""

RESTORE_PREFIXES: Final = (".restoring", "before-")
"""Folders that `pinfold restore` creates inside the store's folder."""

CLOSED_BYTES_MAX: Final = 2**31
"""Of a larger file no note is made: to read it takes seconds."""

NO_ROOM: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))
DENIED: Final = frozenset((errno.EACCES, errno.EPERM, errno.EROFS))


def from_os_error(error: OSError, path: Path, doing: str) -> StoreError:
    """The typed error for what the operating system said while `doing` something at `path`."""
    what = f"cannot {doing} {path}: {error.strerror}"
    if error.errno in NO_ROOM:
        return StoreFull(f"the disk is full: {what}")
    if error.errno in DENIED:
        return StoreDenied(what)
    if error.errno in (errno.ENOTDIR, errno.EEXIST):
        return StoreForeign(what)
    if error.errno == errno.ENOENT:
        return StoreMissing(what)
    return StoreError(what)


# ---- the one writer


def lock(folder: Path) -> WriterLock:
    """Raises StoreBusy, with the holder's process id, at once if it is held; StoreDenied,
    StoreFull.
    """
    path = folder / LOCK_NAME
    try:
        return WriterLock(path, 0o640)
    except LockHeld as held:
        whose = "this process" if str(held) == str(os.getpid()) else f"process {held}"
        raise StoreBusy(
            f"the store in {folder} is open for writing in {whose}; only one writer is allowed"
        ) from None
    except OSError as error:
        raise from_os_error(error, path, "lock") from error


def is_locked(folder: Path) -> bool:
    """Whether somebody writes in `folder` now. Raises StoreDenied."""
    path = folder / LOCK_NAME
    try:
        return WriterLock.is_held(path)
    except OSError as error:
        raise from_os_error(error, path, "open") from error


# ---- the folder


def prepare(folder: Path, *, create: bool) -> bool:
    """Make sure that there is a folder in which a store is or may be made. Returns whether there is
    data in it.

    Raises StoreMissing, StoreForeign, StoreDenied, StoreFull. Makes nothing but the folder itself.
    """
    try:
        if not _mode(folder):
            if not create:
                raise StoreMissing(f"there is no store in {folder}")
            folder.mkdir(mode=0o750, parents=True)
            sync_folder(folder.parent)
        if not stat.S_ISDIR(_mode(folder)):
            raise StoreForeign(f"{folder} is not a folder, so it holds no store")
        names = sorted(os.listdir(folder))
        data = folder / DATA_NAME
        if _mode(data) and not stat.S_ISREG(_mode(data)):
            raise StoreForeign(f"{data} is not a file, so {folder} holds no store")
        if _mode(data) and data.stat().st_size > 0:
            return True
    except OSError as error:
        raise from_os_error(error, folder, "use") from error
    foreign = [name for name in names if name not in OURS and not name.startswith(RESTORE_PREFIXES)]
    if foreign:
        shown = ", ".join(foreign[:3]) + (", ..." if len(foreign) > 3 else "")
        raise StoreForeign(
            f"{folder} holds other files ({shown}) and no store; use an empty folder"
        )
    if not create:
        raise StoreMissing(f"there is no store in {folder}")
    return False


def _mode(path: Path) -> int:
    """0: there is nothing.

    From Python 3.14 on, `Path.exists` says so also of what we may not look at.
    """
    try:
        return path.stat().st_mode
    except FileNotFoundError:
        return 0


def free_bytes(folder: Path) -> int:
    """Room that is left where `folder` is; very much if nobody can tell."""
    try:
        found = os.statvfs(folder)
    except OSError:
        return 1 << 62
    return found.f_bavail * found.f_frsize


def sync_folder(folder: Path) -> None:
    """Make the names in `folder` durable: a file that was synced can still be lost with its
    name.
    """
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


# ---- a good end


def note_closed(folder: Path) -> None:
    """Note what the data are like when their writer ends in good order.

    Without room for that the next one looks at all pages.
    """
    with contextlib.suppress(OSError):
        (folder / CLOSED_NAME).write_text(_digest(folder))


def is_as_closed(folder: Path) -> bool:
    """Whether the data are the same, to the byte.

    A writer changes them as it opens the store: if it dies of what it reads there, the next one
    looks at all pages.
    """
    try:
        noted = (folder / CLOSED_NAME).read_text(errors="replace")
        return bool(noted) and noted == _digest(folder)
    except OSError:
        return False


def _digest(folder: Path) -> str:
    with (folder / DATA_NAME).open("rb") as file:
        small = os.fstat(file.fileno()).st_size <= CLOSED_BYTES_MAX
        return hashlib.file_digest(file, "sha256").hexdigest() if small else ""


# ---- identity


def identity_bytes(identity: StoreIdentity) -> bytes:
    """Text, so that every later format, and a person, can read whose store it is."""
    return json.dumps({"pinfold": "store", **attrs.asdict(identity)}, sort_keys=True).encode()


def read_identity(body: bytes | None, path: Path) -> StoreIdentity:
    """Raises StoreDamaged, StoreVersion."""
    try:
        fields = json.loads(body or b"")
        if fields["format"] != STORE_FORMAT:
            raise StoreVersion(
                f"the store in {path} has format {fields['format']}; this pinfold reads format "
                f"{STORE_FORMAT}"
            )
        return StoreIdentity(
            **{field.name: fields[field.name] for field in attrs.fields(StoreIdentity)}
        )
    except (ValueError, KeyError, TypeError):
        raise StoreDamaged(f"the store in {path} is damaged: its identity cannot be read") from None


def expect(identity: StoreIdentity, path: Path, *, owner: str | None, shard: int | None) -> None:
    """Raises StoreForeign if the store is another's than the caller expects (None: it does not
    care).
    """
    if owner is not None and identity.owner != owner:
        raise StoreForeign(
            f"the store in {path} belongs to {identity.owner or 'an unnamed owner'}, not to {owner}"
        )
    if shard is not None and identity.shard != shard:
        raise StoreForeign(
            f"the store in {path} belongs to shard {identity.shard}, not to shard {shard}"
        )
