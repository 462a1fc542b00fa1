"""Rearranges KV on its device, between a tensor for each layer and the bytes of whole chunks.

A chunk has a short range of every layer's K and V, and copying each of those by itself would take
far longer than the bus does. So consecutive chunks form a pack in a buffer on the device, and each
K or V is copied once for the whole pack.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, pairwise
from math import gcd
from typing import Any, Final

import torch

from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.engines.transformers.layers import TOKEN_DIM, Tensors

PACK_BYTES: Final = 256 * 2**20
"""The size of the buffer, unless one chunk is larger."""
PACKING_DEVICES: Final = frozenset({"cuda"})
"""The types of devices that pack. On a CPU, the buffer would only add a copy."""
WORDS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""By size. A strided copy takes about the same time for each element, however wide."""


def make_packer(layers: list[Tensors], bounds: list[int]) -> Packer | None:
    """Return None if there is no chunk, or no layer is on a GPU."""
    devices = [each.device for pair in layers for each in pair]
    devices = [each for each in devices if each.type in PACKING_DEVICES]
    return Packer(layers, bounds, devices[0]) if devices and len(bounds) > 1 else None


class Packer:
    """The chunks between `bounds` in the first row of `layers`, and a buffer for one pack.

    A pack is a range of chunks with equal lengths. All copies use the caller's stream.
    """

    def __init__(self, layers: list[Tensors], bounds: list[int], device: torch.device) -> None:
        self.device = device
        self._bounds = bounds
        self._layer_token_bytes = [sum(map(_count_token_bytes, pair)) for pair in layers]
        self._parts = _view_as_words([each for pair in layers for each in pair])
        self.packs = self._list_packs()
        size = max(len(pack) * self.count_chunk_bytes(pack.start) for pack in self.packs)
        self._bytes = torch.empty(size, dtype=torch.uint8, device=device)
        self._words = self._bytes.view(self._parts[0].dtype)
        self._places: dict[tuple[int, int], list[torch.Tensor]] = {}
        """Each part's view of the buffer, by a pack's number of chunks and their length."""

    def _list_packs(self) -> list[range]:
        packs = []
        for _, alike in groupby(range(len(self._bounds) - 1), self._count_chunk_tokens):
            chunks = list(alike)
            length = max(1, PACK_BYTES // self.count_chunk_bytes(chunks[0]))
            if length > RECOMMENDED_RUN:  # the end of a pack would cut a run short
                length -= length % RECOMMENDED_RUN
            cuts = [*chunks[::length], chunks[-1] + 1]
            packs += [range(first, end) for first, end in pairwise(cuts)]
        return packs

    def _count_chunk_tokens(self, chunk: int) -> int:
        return self._bounds[chunk + 1] - self._bounds[chunk]

    def count_chunk_bytes(self, chunk: int) -> int:
        return self._count_chunk_tokens(chunk) * sum(self._layer_token_bytes)

    def view_chunks(self, pack: range) -> Any:
        """Return the buffer as a matrix of bytes, with a row for each chunk."""
        size = self.count_chunk_bytes(pack.start)
        return self._bytes.as_strided((len(pack), size), (size, 1))

    def pack(self, pack: range) -> list[Sequence[torch.Tensor]]:
        """Fill the buffer from the layers, and return each chunk as one block per layer."""
        for in_layer, in_buffer in self._pair_views(pack):
            in_buffer.copy_(in_layer)
        sizes = [size * self._count_chunk_tokens(pack.start) for size in self._layer_token_bytes]
        blocks = self.view_chunks(pack).view(-1).split(sizes * len(pack))
        return [blocks[first : first + len(sizes)] for first in range(0, len(blocks), len(sizes))]

    def unpack(self, chunks: range) -> None:
        """Copy the leading chunks of a pack from the buffer to the layers."""
        if chunks:
            for in_layer, in_buffer in self._pair_views(chunks):
                in_layer.copy_(in_buffer)

    def _pair_views(self, chunks: range) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return two views for each K and V, both indexed by chunk, head, token and word."""
        tokens = self._count_chunk_tokens(chunks.start)
        pairs = []
        for part, place in zip(self._parts, self._get_places(len(chunks), tokens), strict=True):
            _, head_step, token_step, _ = part.stride()
            strides = tokens * token_step, head_step, token_step, 1
            offset = part.storage_offset() + self._bounds[chunks.start] * token_step
            pairs.append((part.as_strided(place.shape, strides, offset), place))
        return pairs

    def _get_places(self, chunks: int, tokens: int) -> list[torch.Tensor]:
        if (chunks, tokens) not in self._places:
            chunk_words = tokens * sum(self._layer_token_bytes) // self._words.dtype.itemsize
            places = []
            offset = 0
            for part in self._parts:
                _, heads, _, width = part.shape
                shape = chunks, heads, tokens, width
                strides = chunk_words, tokens * width, width, 1
                places.append(self._words.as_strided(shape, strides, offset))
                offset += heads * tokens * width
            self._places[chunks, tokens] = places
        return self._places[chunks, tokens]


def _count_token_bytes(tensor: torch.Tensor) -> int:
    return int(tensor.nbytes // tensor.shape[TOKEN_DIM])


def _view_as_words(tensors: Tensors) -> list[torch.Tensor]:
    """View the tensors as the widest integers that all their widths and addresses allow."""
    tensors = [each if each.stride(-1) == 1 else each.contiguous() for each in tensors]
    lengths = [
        elements * each.dtype.itemsize
        for each in tensors
        for elements in (each.shape[-1], each.storage_offset(), *each.stride()[:-1])
    ]
    word = WORDS[gcd(max(WORDS), *lengths)]
    return [each.view(word) for each in tensors]
