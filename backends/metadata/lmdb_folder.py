"""The folder of an LMDB store: creation, identity, writer lock and clean-close marker.

pinfold.lock    the writer lock (`locks.py`)
data.mdb        LMDB's data
lock.mdb        LMDB's reader table
closed          a hash of the data file, written when a writer closes cleanly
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
CELL_NAME: Final = "cell"
SITE_NAME: Final = "site"
ALLOWED_NAMES: Final = frozenset(
    (
        LOCK_NAME,
        DATA_NAME,
        READERS_NAME,
        CLOSED_NAME,
        CELL_NAME,
        SITE_NAME,
        "lost+found",
        ".DS_Store",
    )
)
"""Names that may already exist in the folder of a new store.

These are the store's own files, left by an interrupted creation, an empty disk's lost+found,
and the file that macOS's Finder leaves in every folder that it shows.
"""

RESTORE_PREFIXES: Final = (".restoring", "before-")
"""Folders that `pinfold restore` creates inside the store's folder."""

CLOSED_BYTES_MAX: Final = 2**31
"""The largest data file that is hashed on a clean close. Larger ones would take seconds."""

NO_SPACE_ERRNOS: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))
DENIED_ERRNOS: Final = frozenset((errno.EACCES, errno.EPERM, errno.EROFS))


def translate_os_error(error: OSError, path: Path, action: str) -> StoreError:
    message = f"cannot {action} {path}: {error.strerror}"
    if error.errno in NO_SPACE_ERRNOS:
        return StoreFull(f"the disk is full: {message}")
    if error.errno in DENIED_ERRNOS:
        return StoreDenied(message)
    if error.errno in (errno.ENOTDIR, errno.EEXIST):
        return StoreForeign(message)
    if error.errno == errno.ENOENT:
        return StoreMissing(message)
    return StoreError(message)


def lock_folder(folder: Path) -> WriterLock:
    """Acquire the folder's writer lock without waiting.

    Raises StoreBusy (with the holder's process ID), StoreDenied or StoreFull.
    """
    path = folder / LOCK_NAME
    try:
        return WriterLock(path, 0o640)
    except LockHeld as held:
        holder = "this process" if str(held) == str(os.getpid()) else f"process {held}"
        raise StoreBusy(
            f"the store in {folder} is open for writing in {holder}; only one writer is allowed"
        ) from None
    except OSError as error:
        raise translate_os_error(error, path, "lock") from error


def is_locked(folder: Path) -> bool:
    """Return whether a writer holds the lock of `folder`. Raises StoreDenied."""
    path = folder / LOCK_NAME
    try:
        return WriterLock.is_held(path)
    except OSError as error:
        raise translate_os_error(error, path, "open") from error


def prepare_folder(folder: Path, *, create: bool) -> bool:
    """Ensure that `folder` holds a store or can hold a new one, and return whether it has data.

    Creates nothing but the folder itself. Raises StoreMissing, StoreForeign, StoreDenied or
    StoreFull.
    """
    try:
        if not _file_mode(folder):
            if not create:
                raise StoreMissing(f"there is no store in {folder}")
            folder.mkdir(mode=0o750, parents=True)
            sync_folder(folder.parent)
        if not stat.S_ISDIR(_file_mode(folder)):
            raise StoreForeign(f"{folder} is not a folder, so it holds no store")
        names = sorted(os.listdir(folder))
        data = folder / DATA_NAME
        if _file_mode(data) and not stat.S_ISREG(_file_mode(data)):
            raise StoreForeign(f"{data} is not a file, so {folder} holds no store")
        if _file_mode(data) and data.stat().st_size > 0:
            return True
    except OSError as error:
        raise translate_os_error(error, folder, "use") from error
    foreign = [
        name
        for name in names
        if name not in ALLOWED_NAMES and not name.startswith(RESTORE_PREFIXES)
    ]
    if foreign:
        shown = ", ".join(foreign[:3]) + (", ..." if len(foreign) > 3 else "")
        raise StoreForeign(
            f"{folder} holds other files ({shown}) and no store; use an empty folder"
        )
    if not create:
        raise StoreMissing(f"there is no store in {folder}")
    return False


def _file_mode(path: Path) -> int:
    """Return the file mode of `path`, or 0 if it does not exist.

    `Path.exists` is unsuitable: since Python 3.14, it also returns False if access is denied.
    """
    try:
        return path.stat().st_mode
    except FileNotFoundError:
        return 0


def get_available_disk_bytes(folder: Path) -> int:
    """Return the free bytes on the file system of `folder`, or a huge number if unknown."""
    try:
        stats = os.statvfs(folder)
    except OSError:
        return 1 << 62
    return stats.f_bavail * stats.f_frsize


def sync_folder(folder: Path) -> None:
    """Make the entries of `folder` durable. Otherwise a crash can lose even a synced file."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def record_clean_close(folder: Path) -> None:
    """Record the hash of the data file when its writer closes cleanly.

    If this fails, for example on a full disk, the next open verifies all pages.
    """
    with contextlib.suppress(OSError):
        (folder / CLOSED_NAME).write_text(_hash_data_file(folder))


def is_unchanged_since_close(folder: Path) -> bool:
    """Return whether the data file is byte-identical to its state at the last clean close.

    Opening the store for writing always modifies the file. So after any crash, including one caused
    by corrupt data, this returns False and the next open verifies all pages.
    """
    try:
        recorded = (folder / CLOSED_NAME).read_text(errors="replace")
        return bool(recorded) and recorded == _hash_data_file(folder)
    except OSError:
        return False


def _hash_data_file(folder: Path) -> str:
    with (folder / DATA_NAME).open("rb") as file:
        is_small = os.fstat(file.fileno()).st_size <= CLOSED_BYTES_MAX
        return hashlib.file_digest(file, "sha256").hexdigest() if is_small else ""


def encode_identity(identity: StoreIdentity) -> bytes:
    """Encode a store's identity as JSON, so that later formats and operators can read it."""
    return json.dumps({"pinfold": "store", **attrs.asdict(identity)}, sort_keys=True).encode()


def decode_identity(body: bytes | None, path: Path) -> StoreIdentity:
    """Decode a store's identity. Raises StoreDamaged or StoreVersion."""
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


def check_identity(
    identity: StoreIdentity, path: Path, *, owner: str | None, shard: int | None
) -> None:
    """Raise StoreForeign unless the store has the expected owner. None accepts any."""
    if owner is not None and not identity.is_owned_by(owner, shard):
        raise StoreForeign(
            f"the store in {path} belongs to {identity.owner or 'an unnamed owner'}, not to {owner}"
        )
