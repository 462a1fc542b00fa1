"""The file in which a `LocalCache` keeps its order of use for the next process.

It has a checksum, a header, an entry per group and zeros. It is overwritten in place, which needs
no new space on a full disk. It is only a hint, so it is never synced and its errors are ignored.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from struct import Struct
from threading import Thread
from typing import Final
from zlib import crc32

from pinfold.backends.tiers.files import FILE_MODE
from pinfold.core.directory import Directory
from pinfold.core.events import UsageSaved

FILE_NAME: Final = "pinfold.order"
PAUSE_MS_MIN: Final = 100
GROUPS_PER_PAUSE_MS: Final = 5
"""The pause between two saves grows with the cache, because each visits all groups."""

_CHECKSUM: Final = Struct("<I")
_HEADER: Final = Struct("<QQ")  # the revision, and the number of entries
_ENTRY: Final = Struct("<16sQ")  # a group's ID, and its uses


class OrderFile:
    """Loads the order of use, and saves it in a thread whenever it has changed."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE_NAME
        self._writer = Thread()
        self._saved_version = (0, 0)
        self._pause_until_ms = 0

    def load(self) -> UsageSaved | None:
        """Return the saved order, or None if it is missing or damaged."""
        try:
            return _decode(self._path.read_bytes())
        except OSError:
            return None

    def skip_changes(self, directory: Directory) -> None:
        """Treat the current order as saved, so that opening does not delay the first use's save."""
        self._saved_version = _get_version(directory)

    def find_due_ms(self, directory: Directory) -> int | None:
        """Return the time of the next save, or None if nothing has changed."""
        return None if _get_version(directory) == self._saved_version else self._pause_until_ms

    def save_if_due(self, directory: Directory, now_ms: int) -> None:
        if now_ms < self._pause_until_ms or self.find_due_ms(directory) is None:
            return
        pause_ms = PAUSE_MS_MIN + len(directory.state.groups) // GROUPS_PER_PAUSE_MS
        self._pause_until_ms = now_ms + pause_ms
        if self._writer.is_alive():
            return
        usage = directory.capture_usage()
        self._writer = Thread(None, self._write, "pinfold-order", (usage,), daemon=True)
        with suppress(RuntimeError):  # no thread is available, as during the interpreter's exit
            self._writer.start()
            self._saved_version = _get_version(directory)

    def close(self, directory: Directory) -> None:
        """Save the final order, even if it is unchanged: the last save may have failed."""
        if self._writer.is_alive():
            self._writer.join()
        self._write(directory.capture_usage())

    def _write(self, usage: UsageSaved) -> None:
        data = _encode(usage)
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        with suppress(OSError), open(os.open(self._path, flags, FILE_MODE), "wb", 0) as file:
            size = file.seek(0, os.SEEK_END)
            if size < len(data):
                # Grow first, so that a full disk leaves the old order intact.
                size += file.write(bytes(2 * len(data) - size))
            if size >= len(data):
                # The zeros erase the IDs of purged groups.
                os.pwrite(file.fileno(), data.ljust(size, b"\0"), 0)


def _get_version(directory: Directory) -> tuple[int, int]:
    """Return a value that changes with each use and each deletion."""
    state = directory.state
    return state.usage.touches, len(state.groups)


def _encode(usage: UsageSaved) -> bytes:
    entries = [_ENTRY.pack(group, uses) for group, uses in usage.uses]
    body = _HEADER.pack(usage.revision, len(entries)) + b"".join(entries)
    return _CHECKSUM.pack(crc32(body)) + body


def _decode(data: bytes) -> UsageSaved | None:
    start = _CHECKSUM.size + _HEADER.size
    if len(data) < start:
        return None
    (checksum,) = _CHECKSUM.unpack_from(data)
    revision, count = _HEADER.unpack_from(data, _CHECKSUM.size)
    end = start + count * _ENTRY.size
    if len(data) < end or crc32(data[_CHECKSUM.size : end]) != checksum:
        return None
    return UsageSaved(revision, tuple(_ENTRY.iter_unpack(data[start:end])))
