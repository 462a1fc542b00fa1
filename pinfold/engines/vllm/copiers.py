"""Chooses how a worker copies between its KV cache and its windows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from vllm._custom_ops import swap_blocks_batch

from pinfold.engines.paged import BlockCopier, CpuCopier, GpuCopier, TransferWindow


def make_downloader(groups: Sequence[Sequence[Any]], blocks_per_chunk: int) -> BlockCopier:
    """Return the copier for stores."""
    if any(layer.is_cuda for layers in groups for layer in layers):
        return GpuCopier(groups, blocks_per_chunk, swap_blocks_batch)
    return CpuCopier(groups, blocks_per_chunk)


def make_uploader(
    groups: Sequence[Sequence[Any]], blocks_per_chunk: int, window: TransferWindow
) -> BlockCopier:
    """Return the copier for loads from `window`."""
    return make_downloader(groups, blocks_per_chunk)
