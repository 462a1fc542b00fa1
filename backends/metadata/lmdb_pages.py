"""Checks of an LMDB file's type, format version and length that do not use LMDB itself.

LMDB trusts the file that it opens. It uses pages directly from the memory map, and a page beyond
the end of the file causes SIGBUS. So invalid files are rejected first: by this module, and by
py-lmdb's verifier, which visits every page but only the first of a record's overflow pages.

Format 0.9 uses the host's byte order. Pages 0 and 1 are meta pages, written alternately. A meta
page holds the roots of the free-page tree and the entry tree. The nodes of a branch page hold page
numbers, and those of a leaf page hold entries. A large value occupies consecutive overflow pages.

Meta pages have no checksum, but they can be cross-checked. Each transaction except the first frees
pages, and appends them to the free-page tree under its own ID. The free-page trees of both meta
pages are intact, because no page that the older meta page needs is reused before that meta page is
overwritten.
"""

from __future__ import annotations

import struct
import sys
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from attrs import define

from pinfold.backends.base import StoreDamaged, StoreForeign, StoreVersion
from pinfold.backends.metadata.lmdb_folder import translate_os_error

LMDB_FORMATS: Final = {1: "0.9", 2: "1.0", 3: "1.0"}
"""The LMDB version that writes each data version found in a file's header."""
LMDB_FORMAT: Final = "0.9"
"""The LMDB format that this store writes and reads, because every py-lmdb release supports it.

LMDB 0.9 and 1.0 cannot read each other's files.
"""

PAGE_SIZES: Final = (512, 1024, 2048, 4096, 8192, 16384, 32768)

_MAGIC = 0xBEEFC0DE
_META = struct.Struct("=16xIIQQIHH32xQ4xHH32xQQQ")
"""The layout of `_MetaFields`."""
# The page header: page number, padding, flags, end of the node pointers, start of the nodes.
_PAGE = struct.Struct("=QHHHH")
# The node header: low and high half of a size or page number, flags (or the top of the page
# number), key size.
_NODE = struct.Struct("=HHHH")
_BRANCH = 1
_LEAF = 2
_OVERFLOW_FLAG = 1  # the flag of a node whose value is in overflow pages
_NO_ROOT = (1 << 64) - 1  # the root of an empty tree
# The expected flags of the free-page tree (integer keys) and the entry tree. With other flags, LMDB
# aborts the process or drops new values.
_TREE_FLAGS = 8, 0


class _MetaFields(NamedTuple):
    """The fields of a meta page, which describes the tree of free pages and that of entries."""

    magic: int
    version: int
    address: int
    map_bytes: int
    page_bytes: int
    free_flags: int
    free_depth: int
    free_root: int
    entry_flags: int
    entry_depth: int
    entry_root: int
    last_page: int
    transaction: int


def _parse_meta_fields(page: bytes) -> _MetaFields:
    return _MetaFields(*_META.unpack_from(page))


@define(frozen=True)
class MetaPage:
    """The contents of the newer meta page.

    `roots` are the root pages of the free-page tree and the entry tree. `transaction` is the ID of
    the last commit.
    """

    page_bytes: int
    roots: tuple[int, int]
    pages: int
    transaction: int


def read_meta_pages(path: Path) -> MetaPage:
    """Read and validate both meta pages, and return the newer one.

    Raises StoreForeign if the file is not an LMDB file, or StoreVersion for another LMDB format.
    Raises StoreDamaged if the meta pages are not from consecutive transactions, or if one does not
    match its transaction ID. A corrupt meta page could otherwise silently roll the store back.
    """
    try:
        with path.open("rb") as file:
            first = file.read(4096)
            magic_offset = first.find(_MAGIC.to_bytes(4, sys.byteorder), 0, 64)
            if magic_offset < 0 or len(first) < 256:
                raise StoreForeign(f"{path} is not an LMDB file, or its header is damaged")
            version = int.from_bytes(first[magic_offset + 4 : magic_offset + 8], sys.byteorder)
            if LMDB_FORMATS.get(version) != LMDB_FORMAT:
                lmdb_version = LMDB_FORMATS.get(version, f"with data version {version}")
                raise StoreVersion(
                    f"{path} was written by LMDB {lmdb_version}; this store reads the format of "
                    f"LMDB {LMDB_FORMAT}"
                )
            page_bytes = _parse_meta_fields(first).page_bytes
            if page_bytes not in PAGE_SIZES:
                raise StoreDamaged(f"{path} is damaged: invalid page size of {page_bytes} bytes")
            file.seek(page_bytes)
            second = file.read(256)
            if len(second) < 256 or _parse_meta_fields(second).magic != _MAGIC:
                raise StoreDamaged(f"{path} is damaged: its second meta page is missing")
            metas = [_parse_meta_fields(page) for page in (first, second)]
            first_txn, second_txn = (meta.transaction for meta in metas)
            if abs(first_txn - second_txn) > 1:
                raise StoreDamaged(
                    f"{path} is damaged: its meta pages have non-consecutive transactions "
                    f"{first_txn} and {second_txn}"
                )
            for number, meta in enumerate(metas):
                newest = (
                    _read_last_free_list_transaction_id(
                        file, meta.free_root, meta.free_depth, page_bytes
                    )
                    if meta.free_root != _NO_ROOT
                    else int(meta.entry_root != _NO_ROOT)
                )
                if (meta.free_flags, meta.entry_flags) != _TREE_FLAGS or newest != meta.transaction:
                    raise StoreDamaged(
                        f"{path} is damaged: its meta page {number} does not belong to "
                        f"transaction {meta.transaction}"
                    )
    except OSError as error:
        raise translate_os_error(error, path, "read") from error
    newer = metas[0] if first_txn > second_txn else metas[1]
    return MetaPage(
        page_bytes, (newer.free_root, newer.entry_root), newer.last_page + 1, newer.transaction
    )


def _read_last_free_list_transaction_id(
    file: BinaryIO, root: int, depth: int, page_bytes: int
) -> int | None:
    """Return the last key of the free-page tree, or None if it cannot be read.

    The key is the ID of the last transaction that freed pages.
    """
    number = root
    try:
        for _ in range(depth):
            file.seek(number * page_bytes)
            page = file.read(page_bytes)
            _, _, flags, end, _ = _PAGE.unpack_from(page)
            (offset,) = struct.unpack_from("=H", page, end - 2)
            low, high, top, _ = _NODE.unpack_from(page, offset)
            if flags & _LEAF:
                return int(struct.unpack_from("=Q", page, offset + _NODE.size)[0])
            number = low | high << 16 | top << 32
    except (struct.error, ValueError):
        pass  # a pointer leads to an invalid page
    return None


def check_file_length(path: Path, header: MetaPage) -> None:
    """Raise StoreDamaged if a page in use is beyond the end of the file.

    Call this after py-lmdb's verifier, because it trusts the tree pages. A valid file may be
    shorter than its meta page states, if its last pages were freed before they were written.
    """
    needed = header.pages
    size = 0
    try:
        size = path.stat().st_size
        if size >= header.pages * header.page_bytes:
            return
        with path.open("rb") as file:
            needed = max(
                (
                    _count_required_pages(file, root, header.page_bytes)
                    for root in header.roots
                    if root != _NO_ROOT
                ),
                default=0,
            )
    except OSError as error:
        raise translate_os_error(error, path, "read") from error
    except struct.error:
        pass  # a tree page is truncated, so require the full length
    if size < needed * header.page_bytes:
        raise StoreDamaged(
            f"{path} is damaged: truncated to {size} bytes, expected {needed * header.page_bytes}"
        )


def _count_required_pages(file: BinaryIO, root: int, page_bytes: int) -> int:
    """Return the number of pages that the file needs to contain the whole tree at `root`."""
    last = root
    pending = [root]
    while pending:
        number = pending.pop()
        last = max(last, number)
        file.seek(number * page_bytes)
        page = file.read(page_bytes)
        _, _, flags, end, _ = _PAGE.unpack_from(page)
        for pointer in range(_PAGE.size, end, 2):
            (offset,) = struct.unpack_from("=H", page, pointer)
            low, high, top, key_bytes = _NODE.unpack_from(page, offset)
            if flags & _BRANCH:
                pending.append(low | high << 16 | top << 32)
            elif flags & _LEAF and top & _OVERFLOW_FLAG:
                (start,) = struct.unpack_from("=Q", page, offset + _NODE.size + key_bytes)
                last = max(last, start + (_PAGE.size - 1 + (low | high << 16)) // page_bytes)
    return last + 1
