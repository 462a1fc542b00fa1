"""The block file format: a self-describing header, followed by one copy's blocks.

    offset 0   magic            8 bytes  b"pinfold\\n"
               version          u16      the value of VERSION
               reserved         u16      0
               data_offset      u32      start of the blocks; a multiple of 4096
               meta_bytes       u32      length of the JSON text
               header_checksum  u32      CRC-32 up to `data_offset`, with this field as 0
               data_bytes       u64      sum of the block sizes; the file ends after them
    offset 32  meta             JSON     {"copy", "spec", "checksums", "manifest"}
               owner            UTF-8    the folder's mark, if there is one and it fits
               padding          zeros    up to `data_offset`

The blocks are contiguous. "spec" is the `Spec` in plain form (key, sizes, checksum, ...). Numbers
are little-endian, and bytes in JSON are {"hex": "..."}.

A compressed file sets the COMPRESSED bit of `version`, so that releases without compression reject
it. Its `data_bytes` counts the stored bytes, and its meta adds "extents": the offsets and the
stored lengths of the blocks.

The header's length does not depend on the checksums, so the blocks can be written first and the
header last. A checksum covers every bit of the file: the header has its own, and the blocks use the
spec's algorithm. Raise VERSION when you change this layout, the fields of `Spec`, `Key` or
`Layout`, or the derivation of group IDs or manifest hashes (`core/ids.py`).
"""

from __future__ import annotations

import json
import struct
import zlib
from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final

from attrs import define, evolve

from pinfold.backends.tier import TierCorrupt, TierRefused
from pinfold.core.commands import Spec
from pinfold.core.ids import CopyId, manifest_hash
from pinfold.core.plain import INT_MAX, PlainError, pack, unpack

MAGIC: Final = b"pinfold\n"
VERSION: Final = 2
COMPRESSED: Final = 0x4000
ALIGN_BYTES: Final = 4096
"""The alignment of the block data: a page and sector boundary."""

_PREAMBLE: Final = struct.Struct("<8sHHIIIQ")
PREAMBLE_BYTES: Final = _PREAMBLE.size
HEADER_BYTES_MAX: Final = 64 << 20
"""The maximum header size. 64 MiB holds the checksums of about 3 million blocks."""


@define(frozen=True)
class FileLayout:
    """The positions of the parts of a block file, in bytes from its start."""

    data_offset: int
    offsets: tuple[int, ...]
    """The offset of each block."""
    file_bytes: int
    lengths: tuple[int, ...] = ()
    """The stored length of each block if the file is compressed, and otherwise empty."""


@define(frozen=True)
class BlockFileHeader:
    """The decoded header of a published block file."""

    copy: CopyId
    spec: Spec
    checksums: tuple[int, ...]
    manifest: bytes
    layout: FileLayout
    owner: str = ""


def compute_file_layout(copy: CopyId, spec: Spec, *, compressed: bool = False) -> FileLayout:
    """Compute the layout of a copy's block file from its copy ID and spec.

    `file_bytes` is the copy's size on disk. A compressed file starts with empty blocks and grows as
    they are written.
    """
    widest = [INT_MAX] * len(spec.sizes)
    longest = _encode_meta(copy, spec, widest, bytes(16), (widest, widest) if compressed else ())
    if compressed:
        empty = (0,) * len(spec.sizes)
        return evolve(_make_contiguous_layout(PREAMBLE_BYTES + len(longest), empty), lengths=empty)
    return _make_contiguous_layout(PREAMBLE_BYTES + len(longest), spec.sizes)


def _make_contiguous_layout(header_bytes: int, sizes: Sequence[int]) -> FileLayout:
    data_offset = -(-header_bytes // ALIGN_BYTES) * ALIGN_BYTES
    ends = list(accumulate(sizes, initial=data_offset))
    return FileLayout(data_offset, tuple(ends[:-1]), ends[-1])


def encode_header(
    copy: CopyId,
    spec: Spec,
    checksums: Sequence[int],
    manifest: bytes,
    layout: FileLayout | None = None,
    owner: str = "",
) -> bytes:
    """Encode a block file's header, padded to `data_offset`."""
    layout = layout or compute_file_layout(copy, spec)
    data_offset = layout.data_offset
    data_bytes = layout.file_bytes - layout.data_offset
    version = VERSION | COMPRESSED if layout.lengths else VERSION
    meta = _encode_meta(
        copy, spec, checksums, manifest, (layout.offsets, layout.lengths) if layout.lengths else ()
    )
    header = bytearray(data_offset)
    text = meta + owner.encode()
    text = text if PREAMBLE_BYTES + len(text) <= data_offset else meta
    header[PREAMBLE_BYTES : PREAMBLE_BYTES + len(text)] = text
    _PREAMBLE.pack_into(header, 0, MAGIC, version, 0, data_offset, len(meta), 0, data_bytes)
    _PREAMBLE.pack_into(
        header, 0, MAGIC, version, 0, data_offset, len(meta), zlib.crc32(header), data_bytes
    )
    return bytes(header)


def parse_header_length(name: str, preamble: bytes) -> int:
    """Return the length of the header of file `name`, given its first `PREAMBLE_BYTES` bytes.

    Raises TierCorrupt if it is not a block file, or TierRefused for another format version.
    """
    magic, version, _, data_offset, meta_bytes, _, _ = _PREAMBLE.unpack(preamble)
    if magic != MAGIC:
        raise TierCorrupt(f"{name} is not a block file: invalid magic number")
    if version & ~COMPRESSED != VERSION:
        raise TierRefused(
            f"{name} has format version {version}; this pinfold reads version {VERSION}"
        )
    if (
        not PREAMBLE_BYTES + meta_bytes <= data_offset <= HEADER_BYTES_MAX
        or data_offset % ALIGN_BYTES
    ):
        raise TierCorrupt(f"the header of {name} is damaged: inconsistent lengths")
    return int(data_offset)


def decode_header(name: str, header: bytes, file_bytes: int) -> BlockFileHeader:
    """Decode and validate the header of file `name`, without reading its blocks.

    Raises TierCorrupt.
    """
    _, _, _, data_offset, meta_bytes, header_checksum, data_bytes = _PREAMBLE.unpack_from(header)
    zeroed_header = bytearray(header)
    _PREAMBLE.pack_into(zeroed_header, 0, *_PREAMBLE.unpack_from(header)[:5], 0, data_bytes)
    if zlib.crc32(zeroed_header) != header_checksum:
        raise TierCorrupt(f"the header of {name} is damaged: checksum mismatch")
    if file_bytes != data_offset + data_bytes:
        raise TierCorrupt(
            f"{name} has {file_bytes} bytes, but its header specifies {data_offset + data_bytes}"
        )
    copy, spec, checksums, manifest, (offsets, lengths) = _decode_meta(
        name, header[PREAMBLE_BYTES : PREAMBLE_BYTES + meta_bytes]
    )
    layout = (
        FileLayout(data_offset, offsets, file_bytes, lengths)
        if lengths
        else _make_contiguous_layout(data_offset, spec.sizes)
    )
    if layout.file_bytes != file_bytes or {
        len(checksums),
        len(layout.offsets),
        len(lengths or checksums),
    } != {len(spec.sizes)}:
        raise TierCorrupt(
            f"the header of {name} is inconsistent: sizes, checksums and length do not agree"
        )
    if manifest_hash(spec.checksum, spec.sizes, checksums) != manifest:
        raise TierCorrupt(
            f"the header of {name} is inconsistent: its checksums do not match its manifest"
        )
    owner = header[PREAMBLE_BYTES + meta_bytes :].partition(b"\0")[0].decode("utf-8", "replace")
    return BlockFileHeader(copy, spec, checksums, manifest, layout, owner)


def _encode_meta(
    copy: CopyId,
    spec: Spec,
    checksums: Sequence[int],
    manifest: bytes,
    extents: Sequence[Sequence[int]] = (),
) -> bytes:
    content = {
        "copy": list(copy),
        "spec": pack(spec),
        "checksums": list(checksums),
        "manifest": manifest,
    }
    if extents:
        content["extents"] = extents
    return json.dumps(content, separators=(",", ":"), default=_bytes_to_json).encode("ascii")


def _bytes_to_json(value: Any) -> dict[str, str]:
    # `json` calls this only for bytes, the one type in the plain form that it cannot encode.
    return {"hex": value.hex()}


def _bytes_from_json(value: dict[str, Any]) -> Any:
    return bytes.fromhex(value["hex"]) if value.keys() == {"hex"} else value


def _decode_meta(
    name: str, meta: bytes
) -> tuple[CopyId, Spec, tuple[int, ...], bytes, tuple[tuple[int, ...], ...]]:
    try:
        content = json.loads(meta.decode("ascii"), object_hook=_bytes_from_json)
        copy = unpack(CopyId, content["copy"])
        spec = unpack(Spec, content["spec"])
        checksums = unpack(tuple[int, ...], content["checksums"])
        manifest = unpack(bytes, content["manifest"])
        offsets, lengths = (
            unpack(tuple[tuple[int, ...], ...], content["extents"])
            if "extents" in content
            else ((), ())
        )
    except (ValueError, KeyError, TypeError, RecursionError, PlainError) as error:
        raise TierCorrupt(f"cannot decode the header of {name}: {error}") from None
    if any(size < 0 for size in spec.sizes):
        raise TierCorrupt(f"the header of {name} is inconsistent: negative block size")
    return copy, spec, checksums, manifest, (offsets, lengths)
