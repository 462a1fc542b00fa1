"""A memory tier in a buffer that belongs to the embedding program."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pinfold.backends.tier import as_byte_view
from pinfold.backends.tiers.slab import Pieces, locate_blocks
from pinfold.backends.tiers.volatile import VolatileTier
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import Layout


class BufferPool:
    """The host's memory, addressed in bytes. `tensors.TensorPool` does the same for a tensor."""

    def __init__(self, buffer: Any) -> None:
        self._bytes = as_byte_view(buffer)
        if getattr(getattr(buffer, "dtype", None), "hasobject", False):
            raise TypeError("the pool must not hold Python objects")
        if self._bytes.readonly:
            raise ValueError("the pool must be writable and not empty")
        self.buffer = buffer
        self.size_bytes = len(self._bytes)

    def read(self, start: int, end: int) -> memoryview:
        """Return a range in host memory, without a copy if it is already there."""
        return self._bytes[start:end]

    def write(self, start: int, data: memoryview) -> None:
        self._bytes[start : start + len(data)] = data

    def view(self, start: int, end: int, layout: Layout, *, is_writable: bool) -> Any:
        """Return a block for the host to compute on, without a copy."""
        block = self._bytes[start:end]
        return block if is_writable else block.toreadonly()

    def synchronize(self) -> None:
        """Wait for the accesses that the host has queued on a device."""


class PoolTier(VolatileTier):
    """Stores slot `i` at byte `i * SLOT_BYTES` of a pool."""

    def __init__(self, pool: BufferPool) -> None:
        super().__init__()
        self.pool = pool
        self._pieces: dict[Any, tuple[Pieces, ...]] = {}

    def adopt_blocks(self, instance: Instance, spec: Spec) -> Sequence[int]:
        """Record that the host has filled an instance's slots, and return their checksums."""
        stored = self._get_or_create_instance(instance, spec)
        stored.checksums[:] = checksums = self._compute_checksums(stored)
        return checksums

    def _reserve_space(self, instance: Instance, spec: Spec) -> None:
        self._pieces[instance.slots, instance.copy] = locate_blocks(instance, spec)

    def _write_block(self, instance: Instance, block: int, view: memoryview) -> None:
        for start, end in self._pieces[instance.slots, instance.copy][block]:
            self.pool.write(start, view[: end - start])
            view = view[end - start :]

    def _view_block(self, instance: Instance, block: int, size: int) -> bytes | memoryview:
        views = [self.pool.read(*at) for at in self._pieces[instance.slots, instance.copy][block]]
        return views[0] if len(views) == 1 else b"".join(views)

    def _free_blocks(self, instance: Instance, spec: Spec) -> None:
        del self._pieces[instance.slots, instance.copy]
