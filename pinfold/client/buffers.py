"""The bytes of blocks in a caller's own memory: any buffer, array or tensor, taken as it is and never kept."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

from ..core.ids import Layout
from ..transport.landing import land

Buffer = bytes | bytearray | memoryview
"""The bytes of one block. Anything else that has a C-contiguous buffer (a numpy array), and a torch tensor, may be given, too."""

MERE_BYTES = "uint8"


def buffers_of(blocks: Sequence[Any], layout: Layout) -> tuple[Buffer, ...]:
    """Flat views of what was given; nothing is copied, unless it is on a device. Raises ValueError for what is not C-contiguous,
    and for an array or tensor that is not what `layout` says."""
    return tuple([block if isinstance(block, bytes | bytearray) else _flat(block, layout, i) for i, block in enumerate(blocks)])


def _flat(block: Any, layout: Layout, index: int) -> memoryview:
    _compare(block, layout, index)
    if is_tensor(block):
        return _bytes_of(block.detach().cpu(), index)
    view = memoryview(block)
    if not view.c_contiguous:
        raise ValueError(f"block {index} is not C-contiguous")
    return view.cast("B")


def _compare(block: Any, layout: Layout, index: int, *, is_one: bool = True) -> None:
    """What has no dtype, or "uint8", is mere bytes, and they fit any layout. `is_one`: it is one block, not all of them."""
    given = Layout(getattr(block, "dtype", MERE_BYTES), getattr(block, "shape", ()))
    if given.dtype == MERE_BYTES:
        return
    if given.dtype != layout.dtype:
        raise ValueError(
            f"block {index} has dtype {given.dtype}, but the key's layout specifies {layout.dtype}: use Layout({given.dtype!r}, "
            f"{given.shape}) in the key, or pass raw bytes"
        )
    if is_one and layout.shape and given.shape != layout.shape:
        raise ValueError(f"block {index} has shape {given.shape}, but the key's layout specifies {layout.shape}")


def is_tensor(block: Any) -> bool:
    torch = sys.modules.get("torch")  # whoever has a tensor has it
    return torch is not None and isinstance(block, torch.Tensor)


def _bytes_of(tensor: Any, index: int) -> memoryview:
    """Those of a tensor on the CPU, in place."""
    if not tensor.is_contiguous():
        raise ValueError(f"block {index} is not C-contiguous: call .contiguous() on it")
    return memoryview(tensor.reshape(-1).view(sys.modules["torch"].uint8).numpy())


class Target:
    """Where what is read goes: one buffer for all blocks, one after the other; or a list with one for each, of its very size."""

    def __init__(self, given: Any, layout: Layout | None) -> None:
        """Raises ValueError for what can't be written, or is not what `layout` says, if that is known."""
        self._is_list = isinstance(given, list | tuple)
        self._late: list[tuple[Any, Any]] = []
        """Tensors on a device, and what stands for them until the bytes are verified."""
        self._views = [self._view(each, layout, index) for index, each in enumerate(given if self._is_list else [given])]

    def _view(self, given: Any, layout: Layout | None, index: int) -> memoryview:
        if layout is not None:
            _compare(given, layout, index, is_one=self._is_list)
        if is_tensor(given):
            given = given.detach()
            here = given if given.device.type == "cpu" else given.cpu()
            if here is not given:
                self._late.append((given, here))
            return _bytes_of(here, index)
        view = memoryview(given).cast("B")
        if view.readonly:
            raise ValueError("the buffer is read-only")
        return view

    def why_not(self, sizes: Sequence[int]) -> str:
        """Why blocks of these sizes can't go there, or ""."""
        if self._is_list:
            if len(sizes) != len(self._views):
                return f"the group has {len(sizes)} blocks, but {len(self._views)} buffers were given"
            for index, (size, view) in enumerate(zip(sizes, self._views, strict=True)):
                if size != len(view):
                    return f"block {index} has {size} bytes, but its buffer has {len(view)}"
            return ""
        total, room_bytes = sum(sizes), len(self._views[0])
        return "" if total <= room_bytes else f"the group has {total} bytes, but the buffer has {room_bytes}"

    def land(self, blocks: Sequence[Sequence[Buffer]]) -> tuple[memoryview, ...]:
        """Copy blocks, each given in pieces: views of them there."""
        if self._is_list:
            for pieces, view in zip(blocks, self._views, strict=True):
                land(pieces, view)
            return tuple(self._views)
        land([piece for pieces in blocks for piece in pieces], self._views[0])
        ends = accumulate([sum([len(piece) for piece in pieces]) for pieces in blocks], initial=0)
        return tuple([self._views[0][start:end] for start, end in pairwise(ends)])

    def finish(self) -> None:
        """The bytes are verified."""
        for there, here in self._late:
            there.copy_(here)
