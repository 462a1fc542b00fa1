"""Chooses how a worker copies between its KV cache and its windows.

On a GPU, a chunk is one batched copy of many address ranges, and the copy engine is slow for small
ones. Adjacent blocks are therefore merged, and uploads use the function that vLLM chooses for the
size of a block: on NVIDIA GPUs, below 28 KiB and from pinned memory, that is a Triton kernel. vLLM
has no such choice for downloads. With a driver older than CUDA 12.8, each range is a separate copy.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from vllm._custom_ops import swap_blocks_batch

from pinfold.engines.transfer.paged import BlockCopier, CpuCopier, GpuCopier, TransferWindow
from pinfold.engines.vllm.compat import select_upload_function
from pinfold.engines.vllm.model import log


def make_downloader(groups: Sequence[Sequence[Any]], blocks_per_chunk: int) -> BlockCopier:
    """Return the copier for stores."""
    if any(layer.is_cuda for layers in groups for layer in layers):
        return GpuCopier(groups, blocks_per_chunk, swap_blocks_batch)
    return CpuCopier(groups, blocks_per_chunk)


def make_uploader(
    groups: Sequence[Sequence[Any]], blocks_per_chunk: int, window: TransferWindow
) -> BlockCopier:
    """Return the copier for loads from `window`."""
    layers = [layer for group in groups for layer in group]
    if not any(layer.is_cuda for layer in layers):
        return CpuCopier(groups, blocks_per_chunk)
    try:
        upload = select_upload_function([layer.shape[1] for layer in layers], window.is_pinned)
    except (ImportError, AttributeError, TypeError) as error:
        # Only the speed depends on this private name, so an untested version may lack it.
        log.warning("pinfold: loads may be slow: cannot use vLLM's upload kernel: %s", error)
        upload = swap_blocks_batch
    return GpuCopier(groups, blocks_per_chunk, upload)
