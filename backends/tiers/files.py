"""The system calls of a file tier on one folder, with OS errors translated into tier errors.

This layer is separate so that a test can record the calls, kill the process between two of them, or
compute what a power loss at any point would leave on disk. Names are plain file names inside the
folder. Every call is complete when it returns: short reads and writes are continued.
"""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Final

from pinfold.backends.locks import LockHeld, WriterLock
from pinfold.backends.tier import TierCorrupt, TierError, TierFull, TierIo, TierLost, TierRefused
from pinfold.system.file_calls import (
    advise_against_readahead,
    allocate_range,
    call_fallocate,
    sync_deletions,
)

NO_SPACE_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
MARK_NAME: Final = "mark"
"""The name of the mark: a one-line file that names the folder's cluster, and its node or store."""

IOV_MAX: Final = 512
"""The maximum number of buffers per system call. The kernel's limit is 1024."""

READAHEAD_BYTES_MIN: Final = 256 * 2**10

FILE_MODE: Final = 0o600
FOLDER_MODE: Final = 0o700
"""Owner-only permissions, because the cached data reveals users' prompts."""


_may_read_ahead: Final = ContextVar("may_read_ahead", default=True)


@contextmanager
def disable_readahead() -> Iterator[None]:
    """Keep the kernel from reading more than this thread requests from the files that it opens."""
    token = _may_read_ahead.set(False)
    try:
        yield
    finally:
        _may_read_ahead.reset(token)


def to_tier_error(error: OSError, action: str, *, definite: bool = True) -> TierError:
    message = f"{action}: {error.strerror or error}"
    if error.errno in NO_SPACE_ERRNOS:
        return TierFull(message)
    if error.errno == errno.ENOENT:
        return TierLost(message)
    return TierIo(message, definite=definite)


@contextmanager
def translate_os_errors(action: str, *, definite: bool = True) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise to_tier_error(error, action, definite=definite) from error


def skip_bytes(views: list[memoryview], count: int) -> list[memoryview]:
    """Return what remains of `views` after a system call has transferred `count` bytes."""
    for index, view in enumerate(views):
        if count < view.nbytes:
            return [view[count:], *views[index + 1 :]]
        count -= view.nbytes
    return []


class Files:
    """The files of one folder, which is created if necessary (its parent must exist).

    A file that is being written stays open until it is published or removed. Its fsync then
    reliably reports write-back errors, which could be lost if the inode were evicted in between. So
    there is one open file per unpublished copy.
    """

    verified_identity: tuple[object, ...] = ()
    """The result of `identify` when the mark first matched, or () after a foreign mark."""
    _has_fallocate = False

    def __init__(self, directory: Path) -> None:
        self.directory = Path(directory).expanduser().absolute()
        self.owner = ""
        """The required content of the folder's mark, or "" until the folder is claimed."""
        self._open_files: dict[str, int] = {}
        self._lock: WriterLock | None = None
        self._open_files_lock = Lock()
        with translate_os_errors(f"creating {self.directory}"):
            try:
                self.directory.mkdir(FOLDER_MODE)
            except FileExistsError:
                if not self.directory.is_dir():
                    raise TierRefused(f"{self.directory} is not a directory") from None

    def marked(self) -> str:
        """Return the content of the folder's mark, or "" if there is none."""
        with translate_os_errors(f"reading the ownership marker of {self.directory}"):
            try:
                with open(self._path_of(MARK_NAME), "rb", buffering=0) as file:
                    return file.read().decode("utf-8", "replace").strip()
            except FileNotFoundError:
                return ""

    def put_mark(self, mark: str) -> None:
        """Write the folder's mark atomically and durably.

        If two processes write different marks, the later one wins, and the other's next check of
        the mark fails.
        """
        with translate_os_errors(f"writing the ownership marker of {self.directory}"):
            fd, temp_path = tempfile.mkstemp(prefix=f"{MARK_NAME}.", dir=self.directory)
            with open(fd, "w", encoding="utf-8") as file:
                file.write(f"{mark}\n")
                file.flush()
                os.fsync(fd)
            os.rename(temp_path, self.directory / MARK_NAME)
        self.sync_directory()

    def renew(self, name: str) -> None:
        """Reset a file's age in place, so that age-based cleaning spares it."""
        with translate_os_errors(f"renewing {name}"), suppress(FileNotFoundError):
            os.utime(self._path_of(name))

    def identify(self) -> tuple[object, ...]:
        """Return a value that changes when the folder is unmounted or replaced."""
        with translate_os_errors(f"checking {self.directory}"):
            status = os.stat(self.directory)
            return status.st_dev, status.st_ino, os.statvfs(self.directory).f_fsid

    def vouch(self) -> None:
        """Verify that the folder has the expected mark, and is still the folder that was locked.

        Without this check, an unmounted disk would look like an empty one. Raises TierIo if the
        mark is missing or the folder was replaced, or TierRefused if the mark names another
        cluster, node or store.
        """
        if not self.owner:
            return
        marker = self.marked()
        if not marker:
            raise self._make_missing_ownership_marker_error()
        if marker != self.owner:
            self.verified_identity = ()
            raise TierRefused(
                f"{self.directory} is marked {marker!r}, expected {self.owner!r}: it belongs to "
                "another cluster, node or store. Give each its own folder, or empty this one if "
                "its contents are not needed"
            )
        with translate_os_errors(f"checking the lock of {self.directory}"):
            is_same_folder = self._lock is None or self._lock.is_lock_file_still_in_place()
        if not is_same_folder:
            raise TierIo(
                f"{self.directory} changed after it was opened: a disk was mounted there. Restart "
                "the node"
            )
        self.verified_identity = self.verified_identity or self.identify()

    def _make_missing_ownership_marker_error(self) -> TierIo:
        return TierIo(
            f"{self.directory} has no ownership marker. If a disk belongs there, mount it. To use "
            f"the folder as it is, run: echo '{self.owner}' > '{self.directory / MARK_NAME}'"
        )

    @contextmanager
    def _translate_lookup_errors(self, action: str, *, definite: bool = True) -> Iterator[None]:
        """Translate OS errors into tier errors.

        A missing file is reported as lost only if the folder's mark is valid, because the disk may
        just be unmounted.
        """
        try:
            with translate_os_errors(action, definite=definite):
                yield
        except TierLost:
            self.vouch()
            raise

    def names(self) -> list[str]:
        """Return all names in the folder, sorted.

        Raises TierIo or TierRefused if the folder's mark is missing or wrong.
        """
        names = sorted(self.walk())
        self.vouch()
        return names

    def walk(self) -> Generator[str, None, None]:
        """Yield the names in the folder lazily, in any order."""
        has_mark = False
        with (
            self._translate_lookup_errors(f"listing {self.directory}"),
            os.scandir(self.directory) as entries,
        ):
            for entry in entries:
                has_mark |= entry.name == MARK_NAME
                yield entry.name
        # Require the mark in this same listing. A separate check could pass because a disk was
        # mounted just after the empty mount point was listed.
        if self.owner and not has_mark:
            raise self._make_missing_ownership_marker_error()

    def start(self, name: str, length: int) -> tuple[bytes, int]:
        """Return up to `length` bytes from the start of a file, and the file's size."""
        size = self.size(name)
        return self.read(name, 0, min(size, length)), size

    def size(self, name: str) -> int:
        """Return the size of a file in bytes.

        Raises TierLost if it does not exist, or TierRefused if it is not a regular file.
        """
        with self._translate_lookup_errors(f"checking {name}"):
            status = os.stat(self._path_of(name))
        if not stat.S_ISREG(status.st_mode):
            raise TierRefused(f"{name} is not a regular file")
        return status.st_size

    def find_change_time_ns(self, name: str) -> int:
        with self._translate_lookup_errors(f"checking {name}"):
            return os.stat(self._path_of(name)).st_mtime_ns

    def exists(self, name: str) -> bool:
        return os.path.lexists(self._path_of(name))

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Read exactly `length` bytes from `offset` of a file.

        Raises TierCorrupt if the file is too short, or TierLost if it does not exist.
        """
        with self.opened(name) as read:
            return bytes(read(offset, length))

    def read_into(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        """Fill `buffers` with consecutive bytes from `offset` of a file. Raises like `read`."""
        with self.opened(name) as read:
            for view in buffers:
                view[:] = read(offset, len(view))
                offset += len(view)

    @contextmanager
    def opened(self, name: str) -> Iterator[Callable[[int, int], bytes | memoryview]]:
        """Open a file for several reads, and yield a `read(offset, length)` function."""
        with self._translate_lookup_errors(f"reading {name}"):
            fd = self._open_files.get(name)
            if fd is not None:
                yield partial(self._read_exactly, fd, name)
                return
            fd = os.open(self._path_of(name), os.O_RDONLY | os.O_CLOEXEC)
            try:
                if not _may_read_ahead.get():
                    advise_against_readahead(fd)
                yield partial(self._read_exactly, fd, name)
            finally:
                os.close(fd)

    def _read_exactly(self, fd: int, name: str, offset: int, length: int) -> bytes:
        if length >= READAHEAD_BYTES_MIN and offset and _may_read_ahead.get():
            # Read the preceding byte first, so that the kernel detects sequential access and reads
            # ahead, which is twice as fast.
            os.pread(fd, 1, offset - 1)
        # pread returns memory that was not zeroed first. A preallocated buffer would cost an extra
        # pass over the data.
        pieces = [os.pread(fd, length, offset)]
        done = len(pieces[0])
        while done < length:
            piece = os.pread(fd, length - done, offset + done)
            if not piece:
                raise TierCorrupt(
                    f"{name} is truncated at byte {offset + done}: {length - done} bytes are "
                    "missing"
                )
            pieces.append(piece)
            done += len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def create(self, name: str, size: int) -> None:
        """Create a file and preallocate `size` bytes.

        Raises TierFull, or TierRefused if the name exists. A failed call leaves no new file.
        """
        self.vouch()
        with translate_os_errors(f"creating {name}"):
            flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            try:
                fd = os.open(self._path_of(name), flags, FILE_MODE)
            except FileExistsError:
                raise TierRefused(
                    f"{name} already exists: another writer is active or has crashed"
                ) from None
            try:
                self._preallocate(fd, size)
            except OSError:
                os.close(fd)
                os.unlink(self._path_of(name))
                raise
        with self._open_files_lock:
            self._open_files[name] = fd

    def _preallocate(self, fd: int, size: int, offset: int = 0) -> None:
        # Allocate all space now, so that a full disk is detected before the first block and the
        # blocks are contiguous.
        try:
            if size:
                # Probe first: where fallocate is unsupported, glibc writes to every page instead.
                if not self._has_fallocate and (code := call_fallocate(fd, 0, offset, 1)):
                    raise OSError(code, os.strerror(code))
                self._has_fallocate = True
                allocate_range(fd, offset, size)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
                raise
            os.ftruncate(fd, offset + size)

    def write(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        """Write `buffers` consecutively from `offset` into a file that `create` opened."""
        fd = self._open_files[name]
        queue = [view for view in buffers if view.nbytes]
        with translate_os_errors(f"writing {name}"):
            while queue:
                count = os.pwritev(fd, queue[:IOV_MAX], offset)
                offset += count
                queue = skip_bytes(queue, count)

    def sync(self, name: str) -> None:
        """Make the contents of a file that `create` opened durable.

        After a failure, the file's state on disk is unknown.
        """
        with translate_os_errors(f"syncing {name}", definite=False):
            os.fsync(self._open_files[name])

    def rename(self, old: str, new: str) -> None:
        """Atomically rename a file that `create` opened to its published name, and close it."""
        with self._translate_lookup_errors(f"publishing {new}", definite=False):
            os.rename(self._path_of(old), self._path_of(new))
        self._close_file(old)

    def sync_directory(self) -> None:
        """Make the folder's entries durable."""
        self._sync_folder(os.fsync)

    def sync_file_system(self) -> None:
        """Make all changes durable, including the holes that deletions have punched."""
        self._sync_folder(sync_deletions)

    def _sync_folder(self, sync: Callable[[int], None]) -> None:
        with translate_os_errors(f"syncing the directory {self.directory}", definite=False):
            fd = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                sync(fd)
            finally:
                os.close(fd)

    def remove(self, name: str) -> bool:
        """Delete a file. Return False if it did not exist."""
        self._close_file(name)
        with translate_os_errors(f"deleting {name}"):
            try:
                os.unlink(self._path_of(name))
            except FileNotFoundError:
                self.vouch()
                return False
        return True

    def lock(self, name: str) -> None:
        """Lock the folder against other processes and other `Files` objects.

        Raises TierRefused if it is already locked.
        """
        with translate_os_errors(f"locking {self.directory}"):
            try:
                self._lock = WriterLock(self.directory / name, FILE_MODE)
            except LockHeld as held:
                raise TierRefused(
                    f"{self.directory} is in use by process {held}; two processes can't share one "
                    "SSD tier"
                ) from None
            # If another user owns the folder, keep the permissions that they chose.
            with suppress(PermissionError):
                self.directory.chmod(FOLDER_MODE)

    def close(self) -> None:
        """Close all open files and release the lock.

        Unpublished files remain, and are deleted when the folder is next opened.
        """
        for name in list(self._open_files):
            self._close_file(name)
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def _path_of(self, name: str) -> str:
        return f"{self.directory}/{name}"  # pathlib would take longer than the system call

    def _close_file(self, name: str) -> None:
        with self._open_files_lock:
            fd = self._open_files.pop(name, None)
        if fd is not None:
            os.close(fd)
