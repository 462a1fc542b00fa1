"""An LMDB file, read without LMDB: is it one, of which format, and is all of it there?

LMDB trusts the file that it opens. Pages are used as they lie in the map, and one beyond the end of
the file is a bus error that ends the process. So what can be refused is refused before: here, and
by py-lmdb's verifier, which walks through every page but looks at the first of a record's overflow
pages only.

The 0.9 format, in the machine's byte order: pages 0 and 1 are meta pages, written in turn. A meta
page says where the trees of free pages and of entries begin; a branch page has nodes with page
numbers, a leaf page nodes with entries; a large value lies in a run of overflow pages. Meta pages
have no checksum. But each transaction, except the first, frees pages, and enters them last in the
tree of free pages, under its own number. Both trees of free pages are whole: nothing that the older
meta page needs is used again before it is itself overwritten.
"""

from __future__ import annotations

import struct
import sys
from pathlib import Path
from typing import BinaryIO, Final

from attrs import define

from pinfold.backends.base import StoreDamaged, StoreForeign, StoreVersion
from pinfold.backends.metadata.lmdb_folder import from_os_error

LMDB_FORMATS: Final = {1: "0.9", 2: "1.0", 3: "1.0"}
"""LMDB's data version, as it stands in the file, to the LMDB that writes it."""
LMDB_FORMAT: Final = "0.9"
"""The one that this store makes and reads: every py-lmdb has it. Files of one cannot be read by the
other.
"""

PAGE_SIZES: Final = (512, 1024, 2048, 4096, 8192, 16384, 32768)

_MAGIC = 0xBEEFC0DE
_META = struct.Struct("=16xIIQQIHH32xQ4xHH32xQQQ")
"""Magic, version, address, map size, page size; flags, depth and root of the free pages' tree, and
of the entries'; last page, transaction.
"""
_PAGE = struct.Struct("=QHHHH")  # number, pad, flags, end of the node pointers, begin of the nodes
# Low and high half of a size or page number, flags or its top, size of the key.
_NODE = struct.Struct("=HHHH")
_BRANCH, _LEAF = 1, 2
_BIG = 1  # the flag of a node whose value is in overflow pages
_NOWHERE = (1 << 64) - 1  # the root of an empty tree
# Of the two trees: the keys of free pages are integers. With others LMDB ends the process, or keeps
# no new value.
_FLAGS = 8, 0


@define(frozen=True)
class Header:
    """What the newer meta page says.

    `roots`: the trees of free pages and of entries. `transaction`: of the last commit.
    """

    page_bytes: int
    roots: tuple[int, int]
    pages: int
    transaction: int


def read_header(path: Path) -> Header:
    """Raises StoreForeign for what is no LMDB file, StoreVersion for another LMDB's, StoreDamaged
    where the two meta pages are not of two transactions in a row, or one is not of the transaction
    that it names: a damaged one could otherwise put the store back to an older state in silence.
    """
    try:
        with path.open("rb") as file:
            first = file.read(4096)
            magic_at = first.find(_MAGIC.to_bytes(4, sys.byteorder), 0, 64)
            if magic_at < 0 or len(first) < 256:
                raise StoreForeign(f"{path} is not an LMDB file, or its header is damaged")
            version = int.from_bytes(first[magic_at + 4 : magic_at + 8], sys.byteorder)
            if LMDB_FORMATS.get(version) != LMDB_FORMAT:
                found = LMDB_FORMATS.get(version, f"with data version {version}")
                raise StoreVersion(
                    f"{path} was written by LMDB {found}; this store reads the format of LMDB "
                    f"{LMDB_FORMAT}"
                )
            page_bytes = _META.unpack_from(first)[4]
            if page_bytes not in PAGE_SIZES:
                raise StoreDamaged(f"{path} is damaged: invalid page size of {page_bytes} bytes")
            file.seek(page_bytes)
            second = file.read(256)
            if len(second) < 256 or _META.unpack_from(second)[0] != _MAGIC:
                raise StoreDamaged(f"{path} is damaged: its second meta page is missing")
            metas = [_META.unpack_from(page) for page in (first, second)]
            one, two = (meta[-1] for meta in metas)
            if abs(one - two) > 1:
                raise StoreDamaged(
                    f"{path} is damaged: its meta pages have non-consecutive transactions {one} "
                    f"and {two}"
                )
            for number, (
                *_,
                flags,
                depth,
                free,
                entry_flags,
                _,
                entries,
                _,
                transaction,
            ) in enumerate(metas):
                newest = (
                    _newest_free(file, free, depth, page_bytes)
                    if free != _NOWHERE
                    else int(entries != _NOWHERE)
                )
                if (flags, entry_flags) != _FLAGS or newest != transaction:
                    raise StoreDamaged(
                        f"{path} is damaged: its meta page {number} does not belong to "
                        f"transaction {transaction}"
                    )
    except OSError as error:
        raise from_os_error(error, path, "read") from error
    newer = metas[0] if one > two else metas[1]
    return Header(page_bytes, (newer[7], newer[10]), newer[11] + 1, newer[12])


def _newest_free(file: BinaryIO, root: int, depth: int, page_bytes: int) -> int | None:
    """The last key in the tree of free pages: the transaction that has freed pages last.

    None if there is no such key.
    """
    number = root
    try:
        for _ in range(depth):
            file.seek(number * page_bytes)
            page = file.read(page_bytes)
            _, _, flags, end, _ = _PAGE.unpack_from(page)
            (at,) = struct.unpack_from("=H", page, end - 2)
            low, high, top, _ = _NODE.unpack_from(page, at)
            if flags & _LEAF:
                return int(struct.unpack_from("=Q", page, at + _NODE.size)[0])
            number = low | high << 16 | top << 32
    except (struct.error, ValueError):
        pass  # it points to where no page is
    return None


def check_length(path: Path, header: Header) -> None:
    """Raises StoreDamaged if a page that is in use lies beyond the end of the file.

    Call it after the verifier: tree pages are taken as they are. A file may be shorter than its
    meta page says, by pages that were freed before they were written.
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
                    _pages_of(file, root, header.page_bytes)
                    for root in header.roots
                    if root != _NOWHERE
                ),
                default=0,
            )
    except OSError as error:
        raise from_os_error(error, path, "read") from error
    except struct.error:
        pass  # a tree page is cut: all pages are needed
    if size < needed * header.page_bytes:
        raise StoreDamaged(
            f"{path} is damaged: truncated to {size} bytes, expected {needed * header.page_bytes}"
        )


def _pages_of(file: BinaryIO, root: int, page_bytes: int) -> int:
    """The number of pages that a file must have for the tree at `root` to be all there."""
    last = root
    waiting = [root]
    while waiting:
        number = waiting.pop()
        last = max(last, number)
        file.seek(number * page_bytes)
        page = file.read(page_bytes)
        _, _, flags, end, _ = _PAGE.unpack_from(page)
        for pointer in range(_PAGE.size, end, 2):
            (at,) = struct.unpack_from("=H", page, pointer)
            low, high, top, key_bytes = _NODE.unpack_from(page, at)
            if flags & _BRANCH:
                waiting.append(low | high << 16 | top << 32)
            elif flags & _LEAF and top & _BIG:
                (start,) = struct.unpack_from("=Q", page, at + _NODE.size + key_bytes)
                last = max(last, start + (_PAGE.size - 1 + (low | high << 16)) // page_bytes)
    return last + 1
