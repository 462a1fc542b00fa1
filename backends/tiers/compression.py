"""Lossless compression of single blocks.

A block that does not shrink is stored unchanged. Readers recognize it by its stored length.
"""

from __future__ import annotations

from pinfold.backends.tier import TierCorrupt, TierIo
from pinfold.system.zstd import import_zstd

try:
    zstd = import_zstd()
except ImportError as error:
    raise TierIo(str(error)) from None


def compress_blocks(blocks: list[memoryview]) -> list[memoryview]:
    """Return one frame for each block. Its header has the block's size, which readers require."""
    compressor = zstd.ZstdCompressor(level=1)
    frames = (compressor.compress(block, compressor.FLUSH_FRAME) for block in blocks)
    return [
        min(block, memoryview(frame), key=len) for block, frame in zip(blocks, frames, strict=True)
    ]


def decompress_block(name: str, stored: memoryview, size: int) -> memoryview:
    try:
        # Check first, so that a corrupt length cannot cause a huge allocation.
        if zstd.get_frame_info(stored).decompressed_size != size:
            raise TierCorrupt(f"a compressed block of {name} has the wrong length")
        decompressor = zstd.ZstdDecompressor()
        block = decompressor.decompress(stored)
    except zstd.ZstdError as error:
        raise TierCorrupt(f"cannot decompress a block of {name}: {error}") from None
    if not decompressor.eof:
        raise TierCorrupt(f"a compressed block of {name} is incomplete")
    return memoryview(block)
