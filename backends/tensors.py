"""Copies between a caller's torch tensors and flat bytes, ordered on the caller's CUDA streams.

Current stream, current device and inference mode are per-thread state. `Streams` carries the
streams to whichever thread copies. Copies always run in inference mode, which may write to both
normal and inference tensors.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final

import torch

_cuda: Any = torch.cuda  # torch.cuda has no type annotations

CALLER_STREAMS: Final[ContextVar[Streams | None]] = ContextVar("pinfold_streams", default=None)
"""The CUDA streams that were current when the application called an asyncio method."""


class Streams:
    """The caller's current stream on each CUDA device that holds one of `tensors`."""

    def __init__(self, tensors: Iterable[Any]) -> None:
        caller = CALLER_STREAMS.get()
        caller_streams = caller.by_device if caller is not None else {}
        self.by_device: dict[Any, Any] = {}
        for device in {tensor.device for tensor in tensors if tensor.is_cuda}:
            # A tensor subclass can report a CUDA device even if torch was built without CUDA.
            with suppress(AssertionError):
                self.by_device[device] = (
                    caller_streams[device]
                    if device in caller_streams
                    else _cuda.current_stream(device)
                )

    @contextmanager
    def make_current_and_sync_on_exit(self) -> Iterator[None]:
        """Make the caller's streams current, and synchronize them on exit."""
        with torch.inference_mode(), ExitStack() as stack:
            for stream in self.by_device.values():
                stack.enter_context(_cuda.stream(stream))
                stack.callback(stream.synchronize)
            yield

    def allocate_staging(self, size: int) -> Any:
        """Allocate `size` bytes of host memory to stage copies.

        For CUDA tensors the memory is pinned, and torch's host allocator recycles it.
        """
        return torch.empty(
            size,
            dtype=torch.uint8,
            device="cpu",
            pin_memory=bool(self.by_device) and _cuda.is_available(),
        )


def is_dense(tensor: Any) -> bool:
    return tensor.layout is torch.strided and not (
        tensor.is_meta or tensor.is_quantized or tensor.is_nested
    )


def get_zero_copy_view(tensor: Any) -> memoryview | None:
    """Return a zero-copy view of the tensor's bytes.

    Return None unless these bytes are the tensor's values, in C order and in host memory.
    """
    if not tensor.is_cpu or not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
        return None
    return memoryview(_view_as_bytes(tensor).numpy())


def _view_as_bytes(tensor: Any) -> Any:
    return tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def _view_with_dtype_and_shape_of(flat: Any, template: Any) -> Any:
    return flat.view(template.dtype).view(template.shape)


def pack_tensor(flat: Any, tensor: Any) -> None:
    """Start copying `tensor` into the byte tensor `flat`, in C order."""
    _view_with_dtype_and_shape_of(flat, tensor).copy_(tensor, non_blocking=tensor.is_cuda)


def unpack_tensor(flat: Any, tensor: Any) -> None:
    """Start copying the byte tensor `flat` into `tensor`.

    If `tensor` is larger, it must be contiguous, and its remaining bytes are left unchanged.
    """
    if flat.nbytes < tensor.nbytes:
        tensor = _view_as_bytes(tensor)[: flat.nbytes]
    tensor.copy_(_view_with_dtype_and_shape_of(flat, tensor), non_blocking=tensor.is_cuda)


def split_bytes_by_tensor_sizes(flat: Any, parts: Sequence[Any]) -> Iterator[tuple[Any, Any]]:
    """Divide the byte tensor `flat` into consecutive views with the sizes of the tensors `parts`.

    Yield `(view, tensor)` pairs, in order.
    """
    offset = 0
    for part in parts:
        yield flat[offset : offset + part.nbytes], part
        offset += part.nbytes


def make_staging_buffers(streams: Streams, sizes: Sequence[int]) -> list[Any]:
    """Allocate one staging buffer and split it into byte tensors that are aligned for any dtype."""
    padded = [-(-size // 16) * 16 for size in sizes]
    return [
        region[:size]
        for region, size in zip(
            streams.allocate_staging(sum(padded)).split(padded), sizes, strict=True
        )
    ]


def download_blocks(blocks: Sequence[Sequence[Any]]) -> list[memoryview]:
    """Return a contiguous host copy of each block, which is given as a sequence of tensors.

    Synchronizes once for all copies.
    """
    streams = Streams(part for parts in blocks for part in parts)
    with streams.make_current_and_sync_on_exit():
        staged = make_staging_buffers(
            streams, [sum(part.nbytes for part in parts) for parts in blocks]
        )
        for flat, parts in zip(staged, blocks, strict=True):
            for region, part in split_bytes_by_tensor_sizes(flat, parts):
                pack_tensor(region, part)
    return [memoryview(flat.numpy()) for flat in staged]


def scatter_blocks(sources: Iterable[Any], blocks: Iterable[Sequence[Any]]) -> None:
    """Start copying each byte tensor in `sources` into the tensors that make up its block."""
    for flat, parts in zip(sources, blocks, strict=True):
        for region, part in split_bytes_by_tensor_sizes(flat, parts):
            unpack_tensor(region, part)
