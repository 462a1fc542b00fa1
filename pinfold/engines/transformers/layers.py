"""The contents of transformers' cache layers: KV for each token, and recurrent states."""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from math import prod
from typing import Any, Final, NamedTuple

import torch

from pinfold.engines.transformers.models import Uncacheable
from pinfold.system.linux_flags import MADV_HUGEPAGE

LAYER_CLASSES: Final = frozenset(
    {
        "DummyLayer",
        "DynamicLayer",
        "DynamicSlidingWindowLayer",
        "LinearAttentionAndFullAttentionLayer",
        "LinearAttentionLayer",
    }
)
"""The layers that hold nothing but KV for each token, and states of a fixed size."""
STATE_SETTERS: Final = {
    "conv_states": "update_conv_state",
    "recurrent_states": "update_recurrent_state",
}
"""A layer's tables of states, with the method that sets an entry."""
TOKEN_DIM: Final = 2
HOST: Final = torch.device("cpu")
RECENT_TOKENS_MAX: Final = 64
"""How many tokens a `WindowHistory` collects on the device, because each download waits for it."""

Tensors = Sequence[torch.Tensor]
"""The K and V of one layer, or its states."""


class TensorFormat(NamedTuple):
    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device

    @classmethod
    def describe(cls, tensor: torch.Tensor) -> TensorFormat:
        return cls(tuple(tensor.shape), tensor.dtype, tensor.device)

    @property
    def size_bytes(self) -> int:
        return int(prod(self.shape) * self.dtype.itemsize)

    def with_tokens(self, tokens: int) -> TensorFormat:
        rows, heads, _, width = self.shape
        return self._replace(shape=(rows, heads, tokens, width))

    def allocate(self) -> torch.Tensor:
        """Allocate a tensor, on huge pages where possible.

        Faulting in small pages costs more than filling them.
        """
        if self.device != HOST:
            return torch.empty(self.shape, dtype=self.dtype, device=self.device)
        memory = mmap.mmap(-1, self.size_bytes, mmap.MAP_PRIVATE)
        with suppress(OSError):
            memory.madvise(MADV_HUGEPAGE)
        return torch.frombuffer(memory, dtype=self.dtype).view(self.shape)


class CacheFormat:
    """What a model keeps in its `DynamicCache`. Each table is by the layer's number."""

    def __init__(self, past: Any) -> None:
        """Describe a cache that holds one token. Raises `Uncacheable` for unknown contents."""
        self.kv: dict[int, list[TensorFormat]] = {}
        self.windows: dict[int, int] = {}
        self.states: dict[int, dict[tuple[str, int], TensorFormat]] = {}
        for number, layer in enumerate(past.layers):
            kind = type(layer).__name__
            if kind not in LAYER_CLASSES:
                raise Uncacheable(f"the cache layer {kind} is not supported")
            if getattr(layer, "keys", None) is not None:
                if layer.get_seq_length() != 1 or layer.keys.ndim != 4:
                    raise Uncacheable(f"layer {number} does not have one KV entry for each token")
                self.kv[number] = list(map(TensorFormat.describe, (layer.keys, layer.values)))
                if layer.is_sliding:
                    self.windows[number] = layer.sliding_window
            if states := _get_states(layer):
                self.states[number] = {
                    name: TensorFormat.describe(state) for name, state in states.items()
                }
        if not self.kv and not self.states:
            raise Uncacheable("the model does not use its cache")

    @property
    def state_bytes(self) -> int:
        return sum([each.size_bytes for layer in self.states.values() for each in layer.values()])

    def allocate_kv(self, tokens: int) -> list[Tensors]:
        formats = []
        for number, pair in self.kv.items():
            resized = [each.with_tokens(tokens) for each in pair]
            if number in self.windows:  # only the last window goes to the device
                resized = [each._replace(device=HOST) for each in resized]
            formats.append(resized)
        # The next pass copies each layer, and can free the original only if it is separate.
        return [[each.allocate() for each in pair] for pair in formats]

    def allocate_states(self) -> list[Tensors]:
        return [[each.allocate() for each in layer.values()] for layer in self.states.values()]

    def restore_kv(self, past: Any, layers: list[Tensors], tokens: int) -> None:
        """Give an empty cache the first `tokens` tokens of `layers`."""
        for (number, formats), pair in zip(self.kv.items(), layers, strict=True):
            layer = past.layers[number]
            device = formats[0].device
            keys, values = slice_tokens(pair, 0, tokens)
            if number in self.windows:
                first = max(0, tokens - self.windows[number] + 1)
                keys = keys[:, :, first:].to(device)
                values = values[:, :, first:].to(device)
                layer.cumulative_length = tokens
            # This initializes the layer. Passing the data would copy it.
            layer.update(*slice_tokens((keys, values), 0, 0))
            layer.keys = keys
            layer.values = values

    def restore_states(self, past: Any, layers: list[Tensors], tokens: int) -> None:
        """Give a cache without states those that follow `tokens` tokens."""
        for (number, names), states in zip(self.states.items(), layers, strict=True):
            layer = past.layers[number]
            for (table, index), state in zip(names, states, strict=True):
                getattr(layer, STATE_SETTERS[table])(state, index)
            layer.cumulative_length_linear.fill_(tokens)

    def copy_states(self, past: Any) -> list[Tensors]:
        """Return the states in host memory, because the next pass overwrites them."""
        return [
            [
                TensorFormat.describe(each)._replace(device=HOST).allocate().copy_(each)
                for each in _get_states(past.layers[number]).values()
            ]
            for number in self.states
        ]

    def pad_kv(self, past: Any, paddings: list[int], columns: int) -> list[Tensors]:
        """Move the KV of `past` behind each row's padding, and return the batch's first columns."""

        def pad(tensor: torch.Tensor) -> torch.Tensor:
            _, heads, _, width = tensor.shape
            rows = tensor.new_zeros((len(paddings), heads, columns, width))
            for row, padding in enumerate(paddings):
                rows[row, :, padding:] = tensor[0, :, : max(0, columns - padding)]
            return rows

        padded: list[Tensors] = []
        for number in self.kv:
            layer = past.layers[number]
            padded.append((pad(layer.keys), pad(layer.values)))
            layer.keys = layer.values = None
        return padded


def check_version_supports_layers(past: Any) -> None:
    """Raise `Uncacheable` if an empty cache has the form of an older version of transformers."""
    has_old_states = any(
        hasattr(layer, "conv_states") and not hasattr(layer, "cumulative_length_linear")
        for layer in past.layers
    )
    if has_old_states or not past.layers:
        raise Uncacheable("this model's layers need transformers 5.26 or later")


def _get_states(layer: Any) -> dict[tuple[str, int], torch.Tensor]:
    return {
        (table, index): state
        for table in STATE_SETTERS
        for index, state in getattr(layer, table, {}).items()
        if state is not None
    }


class WindowHistory:
    """The KV that a sliding-window layer has computed. All but the latest is in host memory."""

    def __init__(self) -> None:
        self._older: list[Tensors] = []
        self._recent: list[Tensors] = []

    def append(self, keys: torch.Tensor, values: torch.Tensor) -> None:
        self._recent.append((keys, values))
        if keys.shape[TOKEN_DIM] > 1 or len(self._recent) >= RECENT_TOKENS_MAX:
            self._download()

    def join(self) -> Tensors:
        """Return K and V of all tokens, or nothing if there is no token."""
        self._download()
        if len(self._older) > 1:
            self._older = [_concatenate(self._older)]
        return self._older[0] if self._older else ()

    def _download(self) -> None:
        if self._recent:
            downloaded = [each.to(HOST) for each in _concatenate(self._recent)]
            # In this order, an interrupt may lose the last tokens, but never repeats them.
            self._recent = []
            self._older.append(downloaded)


def release_dropped_tokens(layer: Any) -> None:
    """Copy a sliding window, which is a view that keeps all tokens of the last pass in memory."""
    layer.keys = layer.keys.clone()
    layer.values = layer.values.clone()


def _concatenate(steps: list[Tensors]) -> Tensors:
    return [torch.cat(each, dim=TOKEN_DIM) for each in zip(*steps, strict=True)]


def slice_tokens(pair: Tensors, start: int, end: int) -> Tensors:
    return [each[:, :, start:end] for each in pair]


def view_as_block(tensors: Tensors) -> Tensors:
    """Return the tensors as parts of one block. They become bytes, because their dtypes differ."""
    return [
        (each if each.stride(-1) == 1 else each.contiguous()).view(torch.uint8) for each in tensors
    ]


def split_into_chunks(layers: list[Tensors], bounds: list[int]) -> list[list[Tensors]]:
    """Return, for each chunk, one block of views per layer."""
    blocks = list(map(view_as_block, layers))
    return [
        [slice_tokens(block, start, end) for block in blocks] for start, end in pairwise(bounds)
    ]
