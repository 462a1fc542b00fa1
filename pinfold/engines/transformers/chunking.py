"""Divides a prompt into chunks, and gives each its cache key.

Each image ends a chunk, which may be short. A prompt that adds an image or a question therefore has
the chunks of its earlier images.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import pairwise
from typing import Final

from attrs import evolve

from pinfold.client.keys import chain_keys
from pinfold.core.ids import Key, Layout
from pinfold.engines.identity import Identity, hash_json_value
from pinfold.engines.transformers.images import Images

FILLER: Final = -1
"""Fills a short chunk in its key. No token has this ID."""


class Chunking:
    """The chunks of one prompt, and of any text that continues it."""

    def __init__(self, chunk_tokens: int, images: Images) -> None:
        self.chunk_tokens = chunk_tokens
        self._images = images
        self._bounds = [0]
        """Those of the chunks up to the last image's end. All later chunks are whole."""
        for span in images.spans:
            self._bounds += range(self._bounds[-1] + chunk_tokens, span.end, chunk_tokens)
            self._bounds.append(span.end)

    def count_chunks(self, tokens: int) -> int:
        """Return the number of chunks that end within this many tokens."""
        later = max(0, tokens - self._bounds[-1]) // self.chunk_tokens
        return bisect_right(self._bounds, tokens) - 1 + later

    def count_tokens(self, chunks: int) -> int:
        listed = min(chunks, len(self._bounds) - 1)
        return self._bounds[listed] + (chunks - listed) * self.chunk_tokens

    def list_bounds(self, first: int, end: int) -> list[int]:
        """Return the bounds of the chunks from `first` up to `end`, from the start of `first`."""
        start = self.count_tokens(first)
        return [self.count_tokens(chunks) - start for chunks in range(first, end + 1)]

    def round_down(self, chunks: int) -> int:
        """Return the largest number of chunks, up to `chunks`, that divides no image."""
        while self._images.find_divided(self.count_tokens(chunks)):
            chunks -= 1
        return chunks

    def make_chain(self, tokens: list[int], model: Identity, blocks: int, tenant: str) -> list[Key]:
        """Return the keys of the whole chunks. Each covers the images that begin before its end."""
        filled: list[int] = []
        for start, end in pairwise(self._bounds):
            filled += tokens[start:end] + [FILLER] * (self.chunk_tokens - (end - start))
        filled += tokens[self._bounds[-1] :]
        size = self.chunk_tokens
        keys = chain_keys(filled, model, Layout(), blocks, chunk_tokens=size, tenant=tenant)
        # The text before the first image keeps the keys that it has in a prompt without images.
        salt = ""
        pending = list(self._images.spans)
        for number, key in enumerate(keys):
            while pending and pending[0].start < self.count_tokens(number + 1):
                salt = hash_json_value([salt, pending.pop(0).digest])
            if salt:
                root = keys[0].prefix if number else ""
                keys[number] = evolve(key, prefix=hash_json_value([key.prefix, salt]), root=root)
        return keys
