"""The SSD tier: a directory that one process has to itself, each group contiguous (formats:
`blockfile.py`, `runfiles.py`).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from attrs import evolve

from pinfold.backends.tier import ScanReport, TierError, TierFull, TierIo, TierRefused
from pinfold.backends.tiers.blockfile import Header
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.filetier import FileTier, parse_name
from pinfold.backends.tiers.runfiles import RunFiles
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Tier

LOCK_NAME: Final = "lock"


class SsdTier(FileTier):
    """Bytes that survive their process. Opening takes the directory's lock and deletes unpublished
    files: their writer is dead.

    `capacity_bytes` bounds the sum of file lengths; None leaves it to the disk. A copy's length is
    its blocks plus a header of 4096 bytes or a little more:
    `blockfile.geometry(copy, spec).file_bytes` is exact. Raises TierRefused when another process
    has the directory, TierIo when it can't be used. `claimed` False: somebody will `claim` the
    directory, and before that no copy is deleted, because it may be another's.

    Headers of published copies are kept in memory; the bytes are read, and verified, at every load.
    Reads go through the page cache, so verification before publishing proves what the kernel has,
    and the fsync that follows is what the disk says.
    """

    def __init__(
        self,
        directory: Path,
        *,
        capacity_bytes: int | None = None,
        files: Files | None = None,
        claimed: bool = True,
    ) -> None:
        super().__init__(RunFiles(directory) if files is None else files)
        self._claimed = claimed
        self.capacity_bytes = capacity_bytes
        self.used_bytes = 0
        """The sum of the lengths of all copies' files, damaged and unpublished ones too."""
        self._sizes: dict[CopyId, int] = {}
        self._headers: dict[CopyId, Header] = {}
        self._removed: list[str] = []
        self._files.lock(LOCK_NAME)
        try:
            self._take_stock()
        except BaseException:
            self.close()
            raise

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        report = super().scan(verify_bytes=verify_bytes)
        removed, self._removed = tuple(self._removed), []
        return evolve(report, removed=removed)

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        super().claim(mark, marked=marked, used=used)
        self._claimed = True

    def release(self, instance: Instance) -> None:
        if not self._claimed:
            raise TierIo(
                f"cannot release {instance.copy} until the owner of {self._files.directory} is "
                "verified"
            )
        super().release(instance)

    @contextmanager
    def together(self) -> Iterator[None]:
        """Copies that this thread writes and verifies in the block share one file and one sync.

        They are durable only when the block ends. If that raises a `TierError`, they have been
        released.
        """
        renames: dict[str, str] = {}
        try:
            with (
                self._files.together(renames)
                if isinstance(self._files, RunFiles)
                else nullcontext()
            ):
                yield
        except TierError:
            for copy, _ in filter(None, map(parse_name, renames)):
                with suppress(TierError):
                    self.release(Instance(copy, Tier.SSD))
            raise

    def _take_stock(self) -> None:
        for name in self._files.names():
            parsed = parse_name(name)
            if parsed is None:
                continue
            copy, published = parsed
            # One bad name is no reason to do without the others; the scan tells it.
            with suppress(TierIo, TierRefused):
                size = self._files.size(name)
                if published:
                    self._sizes[copy] = size
                    self.used_bytes += size
                else:
                    self._files.remove(name)
                    self._removed.append(name)

    def _own_name(self, name: str) -> bool:
        return name == LOCK_NAME

    def _admit(self, copy: CopyId, file_bytes: int) -> None:
        with self._lock:
            if (
                self.capacity_bytes is not None
                and self.used_bytes + file_bytes > self.capacity_bytes
            ):
                raise TierFull(
                    f"{copy} needs {file_bytes} bytes; {self.used_bytes} of {self.capacity_bytes} "
                    "are in use"
                )
            self._sizes[copy] = file_bytes
            self.used_bytes += file_bytes

    def _forget(self, copy: CopyId) -> None:
        with self._lock:
            self.used_bytes -= self._sizes.pop(copy, 0)
            self._headers.pop(copy, None)

    def _published(self, header: Header) -> None:
        with self._lock:
            self._headers[header.copy] = header

    def _header(self, copy: CopyId) -> Header:
        header = self._headers.get(copy)
        if header is None:
            header = self._read_header(copy)
            self._published(header)
        return header


def disk_of_a_node(directory: Path) -> SsdTier:
    """A node hears which cluster it joins after it has looked at its disk, and claims it then."""
    return SsdTier(directory, claimed=False)
