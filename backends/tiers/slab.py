"""Memory of a node that processes on the same machine may read by themselves: no message, no guard,
one copy.

    owner:   publish(instance, ...)   when it is sealed      withdraw(instance)   before its room is
             used again
    reader:  find(group) -> Entry, copy its bytes out of the room, then `holds(entry)`: were they
             there all the time?

Rows say what lies in the room: one for each piece of a block whose bytes lie together, a chain for
each instance. The first row of a chain bears a stamp that no other instance ever has, written last
and wiped first. So a reader who finds the same stamp before and after has read nothing that came
later. It compares checksums all the same. `index` finds the first row by group; what finds no place
there (one in a million) is read by message, as from any other machine.

The owner's mapping can be written, a reader's can't: a mistake there harms nobody. Another process
of the same user could open the memory for writing if it wanted to. Standard library only.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import struct
from collections.abc import Iterable, Sequence
from typing import Final

from attrs import define

from pinfold.backends.checksums import NAMES
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import SLOT_BYTES, CopyId, GroupId, NodeName, Runs

_MAGIC: Final = b"pinslab2"
_HEAD: Final = struct.Struct("<8s2Q64p")
"""Magic; slots, size of the index, name of the node."""
_FIRST: Final = struct.Struct("<4Q2I16s16s")
"""Of an instance: stamp; shard, revision and ordinal of its copy; number of pieces; checksum's
name; group; manifest.
"""
_PIECE: Final = struct.Struct("<4Q")
"""Where it begins in the room, and its size; the checksum of its block if that ends here, else
`_GOES_ON`; the next row.
"""
_PIECE_AT: Final = 96
_ROW_BYTES: Final = 128
_GOES_ON: Final = 2**64 - 1
_PROBES: Final = 16
"""Places in the index that a group may have."""
_PAGE: Final = mmap.PAGESIZE
_MFD_CLOEXEC: Final = 1

Piece = tuple[int, int]
"""Bytes that lie together: from where to where."""
Pieces = tuple[Piece, ...]
"""Those of one block."""


@define
class Entry:
    """What a reader has found. `blocks`: where the bytes of each are in `Slab.room`."""

    first: int
    stamp: int
    copy: CopyId
    group: GroupId
    manifest: bytes
    checksum: str
    checksums: tuple[int, ...]
    blocks: tuple[Pieces, ...]


class Slab:
    """One mapping, the owner's or a reader's. `room`: the bytes of all slots."""

    def __init__(self, memory: mmap.mmap) -> None:
        """Raises ValueError if this is no slab, or one of another version."""
        self.memory = memory  # keeps the mapping
        view = memoryview(memory)
        magic, self.slots, size, name = _HEAD.unpack_from(view)
        if magic != _MAGIC:
            raise ValueError(
                "the shared memory layout is incompatible with this version of pinfold"
            )
        self.node = NodeName(name.decode())
        rows, index, room = _offsets(self.slots, size)
        self._rows = view[rows:index]
        self._stamps = self._rows.cast("Q")  # a stamp is read and written whole
        self._index = view[index : index + (size + _PROBES) * 4].cast("I")
        self._mask = size - 1
        self.room = view[room : room + self.slots * SLOT_BYTES]
        # the owner's own
        self._next = 1
        self._used_rows = 0
        self._free_rows: list[int] = []
        self._chains: dict[tuple[CopyId, Runs], tuple[GroupId, list[int]]] = {}

    # ---- the owner

    def publish(
        self,
        instance: Instance,
        spec: Spec,
        manifest: bytes,
        checksums: Sequence[int],
        blocks: Sequence[Pieces],
    ) -> None:
        """Show a sealed instance to readers.

        One without blocks, or whose group has no usual id, is not shown.
        """
        if not all(blocks) or not blocks or len(spec.group) != 16 or spec.checksum not in NAMES:
            return
        told = [
            (start, end - start, _GOES_ON if last else checksum)
            for pieces, checksum in zip(blocks, checksums, strict=True)
            for (start, end), last in zip(pieces, [*[True] * (len(pieces) - 1), False], strict=True)
        ]
        rows = [self._row() for _ in told]
        for row, after, piece in zip(rows, [*rows[1:], 0], told, strict=True):
            _PIECE.pack_into(self._rows, row * _ROW_BYTES + _PIECE_AT, *piece, after)
        first = rows[0]
        name = NAMES.index(spec.checksum)
        _FIRST.pack_into(
            self._rows, first * _ROW_BYTES, 0, *instance.copy, len(rows), name, spec.group, manifest
        )
        self._stamps[first * _ROW_BYTES // 8] = self._next
        self._next += 1
        self._chains[instance.copy, instance.slots] = spec.group, rows
        for place in self._places(spec.group):
            if not self._index[place]:
                self._index[place] = first + 1
                return

    def withdraw(self, instance: Instance) -> None:
        """Nobody finds it from now on, and who has found it will see that it is gone."""
        group, rows = self._chains.pop((instance.copy, instance.slots), (GroupId(b""), []))
        if not rows:
            return
        self._stamps[rows[0] * _ROW_BYTES // 8] = 0
        self._free_rows += rows
        for place in self._places(group):
            if self._index[place] == rows[0] + 1:
                self._index[place] = 0

    def _row(self) -> int:
        if self._free_rows:
            return self._free_rows.pop()
        self._used_rows += 1
        return self._used_rows - 1

    # ---- a reader

    def find(self, group: GroupId) -> Entry | None:
        """The newest copy of `group` that is here and sealed."""
        found: Entry | None = None
        places = self._places(group)
        for first in self._index[places.start : places.stop].tolist():
            entry = self._entry(first - 1, group) if first else None
            if entry is not None and (found is None or entry.copy > found.copy):
                found = entry
        return found

    def holds(self, entry: Entry) -> bool:
        """Whether the instance is still there, and so was all the time since it was found."""
        return bool(self._stamps[entry.first * _ROW_BYTES // 8] == entry.stamp)

    def _entry(self, first: int, group: GroupId) -> Entry | None:
        stamp, shard, revision, ordinal, count, name, owner, manifest = _FIRST.unpack_from(
            self._rows, first * _ROW_BYTES
        )
        if not stamp or owner != group:
            return None
        blocks: list[Pieces] = []
        checksums: list[int] = []
        pieces: list[Piece] = []
        row, end = first, len(self.room)
        for _ in range(count):
            start, size, checksum, row = _PIECE.unpack_from(
                self._rows, row * _ROW_BYTES + _PIECE_AT
            )
            if start + size > end or row >= self.slots:
                return None  # changed while it was read
            pieces.append((start, start + size))
            if checksum != _GOES_ON:
                checksums.append(checksum)
                blocks.append(tuple(pieces))
                pieces = []
        if not blocks:
            return None  # changed, too: a larger block begins here now
        copy = CopyId(shard, revision, ordinal)
        return Entry(
            first, stamp, copy, group, manifest, NAMES[name], tuple(checksums), tuple(blocks)
        )

    def _places(self, group: GroupId) -> range:
        start = int.from_bytes(group[-8:], "little") & self._mask
        return range(start, start + _PROBES)


def _offsets(slots: int, size: int) -> tuple[int, int, int]:
    """Where rows, index and room begin."""
    rows = _PAGE
    index = rows + slots * _ROW_BYTES
    return rows, index, -(-(index + (size + _PROBES) * 4) // _PAGE) * _PAGE


def make(slots: int, node: NodeName) -> tuple[Slab, int]:
    """A new slab, and a descriptor by which others can read it. Raises OSError."""
    size = 1 << (2 * slots).bit_length()
    _, _, room = _offsets(slots, size)
    descriptor = _memory_file()
    try:
        os.fchmod(descriptor, 0o600)
        os.ftruncate(descriptor, room + slots * SLOT_BYTES)
        memory = mmap.mmap(descriptor, 0)
        _HEAD.pack_into(memory, 0, _MAGIC, slots, size, node.encode()[:63])
        return Slab(memory), os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        os.close(descriptor)


def _memory_file() -> int:
    """A file that is nowhere but in memory.

    Pythons that are built for very old systems, such as conda-forge's, have no word for it, though
    the system has one. Raises OSError.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create("pinfold", os.MFD_CLOEXEC)
    descriptor = int(ctypes.CDLL(None, use_errno=True).memfd_create(b"pinfold", _MFD_CLOEXEC))
    if descriptor < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return descriptor


# ---- where blocks lie


def pieces_of(instance: Instance, spec: Spec) -> tuple[Pieces, ...]:
    """Where the bytes of each block are: in one piece, unless its slots are not adjacent."""
    runs = iter(instance.slots)
    at = end = 0
    found = []
    for size in spec.sizes:
        pieces, left = [], size
        while left:
            if at == end:
                first, count = next(runs)
                at, end = first * SLOT_BYTES, (first + count) * SLOT_BYTES
            here = min(left, end - at)
            pieces.append((at, at + here))
            left -= here
            at += -(-here // SLOT_BYTES) * SLOT_BYTES
        found.append(tuple(pieces))
    return tuple(found)


def joined(pieces: Iterable[Piece]) -> list[Piece]:
    """Adjacent pieces as one."""
    found: list[Piece] = []
    for start, end in pieces:
        if found and found[-1][1] == start:
            found[-1] = found[-1][0], end
        else:
            found.append((start, end))
    return found
