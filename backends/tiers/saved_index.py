"""The headers that a node saves at a clean stop, so that its next start need not read each file.

The file is a sequence of pages, each with its length and a checksum that also covers the folder's
mark. It is only a hint: a scan takes its names from the folder, and reads the header of any file
that has no entry, or has changed since.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from attrs import frozen

from pinfold.backends.tier import Found
from pinfold.backends.tiers.files import FILE_MODE
from pinfold.core.ids import CopyId
from pinfold.core.plain import PlainError
from pinfold.system.progress import report_progress

if TYPE_CHECKING:
    from pinfold.packing import Packer

INDEX_NAME: Final = "run-0000000000000000.part"
"""Named like an unfinished run file, which older releases delete when they open the folder.

The index has the keys of the groups, so it must not outlive a purge after a rollback.
"""
PAGE_FILES: Final = 1_024
_PAGE_HEAD: Final = struct.Struct("<QI")


@frozen
class SavedIndex:
    """The undecoded file. The default stands for none."""

    data: bytes = b""
    saved_ns: int = 0

    def decode(self, mark: str) -> dict[CopyId, Found]:
        """Return the entries before the first page that is damaged, or of another folder."""
        entries: dict[CopyId, Found] = {}
        rest = memoryview(self.data)
        with suppress(struct.error, PlainError):
            while rest:
                length, checksum = _PAGE_HEAD.unpack_from(rest)
                rest = rest[_PAGE_HEAD.size :]
                page = bytes(rest[:length])
                if _compute_checksum(mark, page) != checksum:
                    break
                entries.update({found.copy: found for found in _get_packer().decode(page)})
                rest = rest[length:]
                report_progress()
        return entries


def read_index(directory: Path) -> SavedIndex:
    path = directory / INDEX_NAME
    with suppress(OSError):
        if path.is_file():
            return SavedIndex(path.read_bytes(), path.stat().st_mtime_ns)
    return SavedIndex()


def write_index(directory: Path, mark: str, files: Sequence[Found]) -> None:
    """Save the headers of published files. Raises OSError, and may then leave the first pages."""
    with open(directory / INDEX_NAME, "wb", opener=partial(os.open, mode=FILE_MODE)) as index:
        for start in range(0, len(files), PAGE_FILES):
            page = _get_packer().encode(tuple(files[start : start + PAGE_FILES]))
            index.write(_PAGE_HEAD.pack(len(page), _compute_checksum(mark, page)) + page)
            report_progress()


@cache
def _get_packer() -> Packer:
    from pinfold.packing import Packer  # a cache in memory works without msgspec

    return Packer(tuple[Found, ...])


def _compute_checksum(mark: str, page: bytes) -> int:
    return zlib.crc32(page, zlib.crc32(mark.encode()))
