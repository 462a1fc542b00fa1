"""The base of `Files` on a service that stores whole objects, such as a bucket.

An unpublished file is staged locally, and is uploaded when it is renamed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import IO, Final

from pinfold.backends.tiers.files import MARK_NAME, Files, translate_os_errors

STAGED_BYTES_MAX: Final = 128 << 20
"""A larger object is staged in a temporary file instead of memory."""


class StagedFiles(Files, ABC):
    """The objects at `location`, which is used only in messages."""

    def __init__(self, location: str) -> None:
        self.directory = location  # type: ignore[assignment]
        self.owner = ""
        self._lock = None
        self.staged: dict[str, IO[bytes]] = {}

    @abstractmethod
    def put_object(self, name: str, content: bytes = b"") -> None:
        """Create or replace a small object, atomically and durably."""

    @abstractmethod
    def walk(self, prefix: str | None = None) -> Generator[str, None, None]:
        """Yield all names, or those that start with `prefix` and a slash."""

    @abstractmethod
    def _read_published(self, name: str, offset: int, length: int) -> bytes | memoryview:
        """Return a range of a file that has been uploaded."""

    @contextmanager
    def opened(self, name: str) -> Iterator[Callable[[int, int], bytes | memoryview]]:
        with self._translate_lookup_errors(f"reading {name}"):
            yield partial(self._read_range, name)

    def _read_range(self, name: str, offset: int, length: int) -> bytes | memoryview:
        if file := self.staged.get(name):
            file.seek(offset)
            return file.read(length)
        return self._read_published(name, offset, length)

    def put_mark(self, mark: str) -> None:
        self.put_object(MARK_NAME, f"{mark}\n".encode())

    def identify(self) -> tuple[object, ...]:
        return (self.directory,)

    def create(self, name: str, size: int) -> None:
        self.vouch()
        # Closed by `discard_staged`.
        self.staged[name] = SpooledTemporaryFile(  # noqa: SIM115
            STAGED_BYTES_MAX if size <= STAGED_BYTES_MAX else 1
        )

    def write(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        with translate_os_errors(f"staging {name} in TMPDIR"):
            self.staged[name].seek(offset)
            self.staged[name].writelines(buffers)

    def sync(self, name: str = "") -> None:
        """Do nothing, because a completed upload is already durable."""

    sync_directory = sync_file_system = sync

    def discard_staged(self, name: str) -> None:
        if file := self.staged.pop(name, None):
            with suppress(OSError):
                file.close()

    def close(self) -> None:
        for name in list(self.staged):
            self.discard_staged(name)
