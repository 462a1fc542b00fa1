"""One directory of files: every call that a file tier makes to the operating system, with its
failures mapped to tier errors.

A port, so that a test can record the calls, kill the process between two of them, or work out what
a power loss at any point would leave behind. Names are plain file names inside the directory; every
call is complete when it returns (short reads and writes are carried on).
"""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Final

from pinfold.backends.locks import LockHeld, WriterLock
from pinfold.backends.tier import TierCorrupt, TierError, TierFull, TierIo, TierLost, TierRefused

NO_ROOM: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
MARK_NAME: Final = "mark"
"""The file that says whose a directory is, in one line."""

IOV_MAX: Final = 512
"""Buffers per system call; the kernel's limit is 1024."""

AHEAD_BYTES: Final = 256 * 2**10

FILE_MODE: Final = 0o600
FOLDER_MODE: Final = 0o700
"""The bytes are somebody's prompts: nobody but the user whose process keeps them may read them."""


def mapped(error: OSError, what: str, *, definite: bool = True) -> TierError:
    """The tier error for an operating-system error met while doing `what`."""
    sentence = f"{what}: {error.strerror or error}"
    if error.errno in NO_ROOM:
        return TierFull(sentence)
    if error.errno == errno.ENOENT:
        return TierLost(sentence)
    return TierIo(sentence, definite=definite)


@contextmanager
def mapping(what: str, *, definite: bool = True) -> Iterator[None]:
    """Let only tier errors out of a block of system calls."""
    try:
        yield
    except OSError as error:
        raise mapped(error, what, definite=definite) from error


class Files:
    """The files of one directory, which is made if it is not there (its parent must be).

    A file that is being written stays open until it is published or removed: a write-back error is
    then surely told by its fsync, and not lost with an inode that left memory in between. So open
    files are as many as unpublished copies.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = Path(directory)
        self.owner = ""
        """What the directory's mark must say, or "": nobody has asked for a mark yet."""
        self._writing: dict[str, int] = {}
        self._lock: WriterLock | None = None
        self._table = Lock()
        with mapping(f"creating {self.directory}"):
            try:
                self.directory.mkdir(FOLDER_MODE)
            except FileExistsError:
                if not self.directory.is_dir():
                    raise TierRefused(f"{self.directory} is not a directory") from None

    # -- whose it is --

    def marked(self) -> str:
        """What the directory's mark says; "" if there is none."""
        with mapping(f"reading the ownership marker of {self.directory}"):
            try:
                with open(self._path(MARK_NAME), "rb", buffering=0) as file:
                    return file.read().decode("utf-8", "replace").strip()
            except FileNotFoundError:
                return ""

    def put_mark(self, mark: str) -> None:
        """Make the mark, whole and durable or not at all.

        Of two who do it at once the later one wins; `vouch` tells both.
        """
        with mapping(f"writing the ownership marker of {self.directory}"):
            fd, half = tempfile.mkstemp(prefix=f"{MARK_NAME}.", dir=self.directory)
            with open(fd, "w", encoding="utf-8") as file:
                file.write(f"{mark}\n")
                file.flush()
                os.fsync(fd)
            os.rename(half, self.directory / MARK_NAME)
        self.sync_directory()

    def vouch(self) -> None:
        """What lies here speaks of what we keep only while the mark is there: a disk that is not
        mounted looks like an empty one.

        Raises TierIo if the mark is missing, TierRefused if it is another's.
        """
        if not self.owner:
            return
        found = self.marked()
        if not found:
            raise self._unmarked()
        if found != self.owner:
            raise TierRefused(
                f"{self.directory} is marked {found!r}, expected {self.owner!r}: it belongs to "
                "another cluster, node or store. Give each its own folder, or empty this one if "
                "its contents are not needed"
            )
        with mapping(f"checking the lock of {self.directory}"):
            is_here = self._lock is None or self._lock.is_at_its_path()
        if not is_here:
            raise TierIo(
                f"{self.directory} changed after it was opened: a disk was mounted there. Restart "
                "the node"
            )

    def _unmarked(self) -> TierIo:
        return TierIo(
            f"{self.directory} has no ownership marker. If a disk belongs there, mount it. To use "
            f"the folder as it is, run: echo '{self.owner}' > '{self.directory / MARK_NAME}'"
        )

    @contextmanager
    def _finding(self, what: str, *, definite: bool = True) -> Iterator[None]:
        """As `mapping`; and a file counts as lost only where the mark is there."""
        try:
            with mapping(what, definite=definite):
                yield
        except TierLost:
            self.vouch()
            raise

    # -- looking --

    def names(self) -> list[str]:
        """All names in the directory, sorted.

        Raises TierIo or TierRefused if it does not show its mark.
        """
        names = sorted(self.walk())
        self.vouch()
        return names

    def walk(self) -> Iterator[str]:
        """The names in any order, read as they are consumed."""
        has_mark = False
        with self._finding(f"listing {self.directory}"), os.scandir(self.directory) as entries:
            for entry in entries:
                has_mark |= entry.name == MARK_NAME
                yield entry.name
        # Asked of this very list: a disk may be mounted right after it was made.
        if self.owner and not has_mark:
            raise self._unmarked()

    def start(self, name: str, length: int) -> tuple[bytes, int]:
        """Up to `length` bytes from the start of a file, and its size."""
        size = self.size(name)
        return self.read(name, 0, min(size, length)), size

    def size(self, name: str) -> int:
        """Bytes of a file. Raises TierLost if there is none, TierRefused for what is no file."""
        with self._finding(f"checking {name}"):
            found = os.stat(self._path(name))
        if not stat.S_ISREG(found.st_mode):
            raise TierRefused(f"{name} is not a regular file")
        return found.st_size

    def exists(self, name: str) -> bool:
        return os.path.lexists(self._path(name))

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Exactly `length` bytes from `offset`.

        Raises TierCorrupt if the file ends before, TierLost if there is none.
        """
        with self.opened(name) as read:
            return read(offset, length)

    @contextmanager
    def opened(self, name: str) -> Iterator[Callable[[int, int], bytes]]:
        """`read` of one file, for several times."""
        with self._finding(f"reading {name}"):
            fd = self._writing.get(name)
            if fd is not None:
                yield partial(self._read_all, fd, name)
                return
            fd = os.open(self._path(name), os.O_RDONLY | os.O_CLOEXEC)
            try:
                yield partial(self._read_all, fd, name)
            finally:
                os.close(fd)

    def _read_all(self, fd: int, name: str, offset: int, length: int) -> bytes:
        if length >= AHEAD_BYTES and offset:
            # The kernel reads ahead for whoever goes on where he was, and then twice as fast.
            os.pread(fd, 1, offset - 1)
        # pread gives memory that nobody has zeroed before; a buffer of our own would cost a pass
        # over it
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

    # -- changing --

    def create(self, name: str, size: int) -> None:
        """A new file with `size` bytes of room.

        Raises TierFull, or TierRefused if the name is taken; nothing is left then.
        """
        self.vouch()
        with mapping(f"creating {name}"):
            flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            try:
                fd = os.open(self._path(name), flags, FILE_MODE)
            except FileExistsError:
                raise TierRefused(
                    f"{name} already exists: another writer is active or has crashed"
                ) from None
            try:
                self._allocate(fd, size)
            except OSError:
                os.close(fd)
                os.unlink(self._path(name))
                raise
        with self._table:
            self._writing[name] = fd

    def _allocate(self, fd: int, size: int) -> None:
        # Room is taken at once, so that a full disk is told before the first block and the blocks
        # lie together.
        try:
            if size:
                os.posix_fallocate(fd, 0, size)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
                raise
            os.ftruncate(fd, size)

    def write(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        """Put the buffers one behind the other from `offset` of a file that `create` made."""
        fd = self._writing[name]
        queue = [view for view in buffers if view.nbytes]
        with mapping(f"writing {name}"):
            while queue:
                count = os.pwritev(fd, queue[:IOV_MAX], offset)
                offset += count
                while queue and count >= queue[0].nbytes:
                    count -= queue.pop(0).nbytes
                if count:
                    queue[0] = queue[0][count:]

    def sync(self, name: str) -> None:
        """Make the bytes of a file that `create` made durable.

        After a failure nobody knows what is on the disk.
        """
        with mapping(f"syncing {name}", definite=False):
            os.fsync(self._writing[name])

    def rename(self, old: str, new: str) -> None:
        """Give a file that `create` made its published name, atomically, and close it."""
        with self._finding(f"publishing {new}", definite=False):
            os.rename(self._path(old), self._path(new))
        self._close_file(old)

    def sync_directory(self) -> None:
        """Make the names durable."""
        with mapping(f"syncing the directory {self.directory}", definite=False):
            fd = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)

    def remove(self, name: str) -> bool:
        """Delete a file; False if there was none."""
        self._close_file(name)
        with mapping(f"deleting {name}"):
            try:
                os.unlink(self._path(name))
            except FileNotFoundError:
                self.vouch()
                return False
        return True

    # -- holding the directory --

    def lock(self, name: str) -> None:
        """Hold the directory for this object, against other processes and other objects.

        Raises TierRefused if it is held.
        """
        with mapping(f"locking {self.directory}"):
            try:
                self._lock = WriterLock(self.directory / name, FILE_MODE)
            except LockHeld as held:
                raise TierRefused(
                    f"{self.directory} is in use by process {held}; two processes can't share one "
                    "SSD tier"
                ) from None
            # Somebody else's folder: how open it is was their decision.
            with suppress(PermissionError):
                self.directory.chmod(FOLDER_MODE)

    def close(self) -> None:
        """Close what is open; unpublished files stay where they are and are deleted when the
        directory is next opened.
        """
        for name in list(self._writing):
            self._close_file(name)
        if self._lock is not None:
            self._lock.let_go()
            self._lock = None

    def _path(self, name: str) -> str:
        return f"{self.directory}/{name}"  # pathlib takes longer than the system call

    def _close_file(self, name: str) -> None:
        with self._table:
            fd = self._writing.pop(name, None)
        if fd is not None:
            os.close(fd)
