"""Lossless compression of single blocks.

A block that does not shrink is stored unchanged. Readers recognize it by its stored length.
"""

from __future__ import annotations

from pinfold.backends.tier import TierCorrupt, TierIo

try:
    import zstandard
except ImportError:
    raise TierIo("compressed stores need zstandard: pip install '.[zstd]' in a clone") from None


def compress_blocks(blocks: list[memoryview]) -> list[memoryview]:
    compressor = zstandard.ZstdCompressor(level=1)
    return [min(block, memoryview(compressor.compress(block)), key=len) for block in blocks]


def decompress_block(name: str, stored: memoryview, size: int) -> memoryview:
    try:
        # Check first, so that a corrupt length cannot cause a huge allocation.
        if zstandard.frame_content_size(stored) != size:
            raise TierCorrupt(f"a compressed block of {name} has the wrong length")
        return memoryview(zstandard.ZstdDecompressor().decompress(stored))
    except zstandard.ZstdError as error:
        raise TierCorrupt(f"cannot decompress a block of {name}: {error}") from None
