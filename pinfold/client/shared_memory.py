"""Reads from the shared memory of a node on this host, in the caller's thread, without messages.

Such a read has the same guarantee as any read by a cached route (specs/failure_model.md): it
returns nothing older than this connection has seen. A copy is therefore skipped if the connection
knows of a newer copy, or has moved or evicted the group since the copy was made. The client reports
these reads to the node later, because the node would otherwise treat the hottest groups as cold.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from mmap import mmap
from typing import Any, TypeVar, cast

from pinfold.backends.checksums import compute_checksums, fill_and_compute_checksums
from pinfold.backends.tiers.slab import Slab, SlabEntry
from pinfold.client.buffers import Buffer, ReadTarget
from pinfold.client.calls import Request
from pinfold.client.loop import Loop
from pinfold.core.answers import Route
from pinfold.core.client import routes
from pinfold.core.client.calls import GetGroup, GotGroup
from pinfold.core.client.get import needs_pin
from pinfold.core.ids import Peer, Tier
from pinfold.gil import is_gil_contended, should_keep_gil
from pinfold.transport.buffers import (
    POOLED_BYTES_MIN,
    allocate_buffer,
    copy_bytes,
    copy_merging_neighbors,
)

T = TypeVar("T")
BlockPieces = list[list[memoryview]]
"""For each block, the views of the contiguous ranges of shared memory that store it."""
Hashed = tuple[tuple[Buffer, ...], tuple[int, ...]]
"""Blocks and their checksums."""
BlockReader = Callable[[BlockPieces, str], Hashed]


class LocalReader:
    """Reads groups from shared memory or from an in-process HBM tier. Thread-safe."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop

    def read(self, request: Request[T]) -> T | None:
        """Serve a read request locally, or return None if it must go over the transport.

        Even if the result is None, the request's `target` may have been written to.
        """
        if type(request.op) is not GetGroup:
            return None
        if (
            request.target is not None
            and (got := self._read_from_device(request.op, request.target)) is not None
        ):
            return cast(T, got)
        result = self._read_shared_memory(request.op, partial(_copy_blocks, request.target))
        if result is not None and request.target is not None:
            result[0].data = request.target.flush_staging(result[0].data)
        return cast(T | None, result and result[0])

    def read_many(self, requests: Sequence[Request[T]]) -> list[T | None]:
        """Like `read`. Beside a busy thread, copy adjacent groups together, then verify each."""
        if len(requests) < 2 or not is_gil_contended():
            return list(map(self.read, requests))
        copies: list[tuple[memoryview, memoryview]] = []
        steps: list[Callable[[], Any]] = [self._plan_read(request, copies) for request in requests]
        copy_merging_neighbors(copies)
        return [finish() for finish in steps]

    def _plan_read(
        self, request: Request[T], copies: list[tuple[memoryview, memoryview]]
    ) -> Callable[[], T | None]:
        """Add a read of one large block to `copies`. Return the function that completes it."""
        op = request.op
        views = request.target.views if request.target else ()
        read_alone = partial(self.read, request)
        if (
            type(op) is not GetGroup
            or op.blocks
            or len(views) != 1
            or should_keep_gil(len(views[0]))
        ):
            return read_alone
        if (found := next(self._find_entries(op), None)) is None:
            return read_alone
        _, slab, entry = found
        sources = [slab.data[start:end] for pieces in entry.blocks for start, end in pieces]
        if list(map(len, sources)) != [len(views[0])]:
            return read_alone
        copies.append((sources[0], views[0]))

        def verify() -> T | None:
            got = self._read_entry(
                *found, op, lambda _, name: (views, compute_checksums(name, views))
            )
            return read_alone() if got is None else cast(T, got)

        return verify

    def _read_from_device(self, op: GetGroup, target: ReadTarget) -> GotGroup | None:
        """Read device to device, from an HBM tier in this process."""
        device = self._loop.device
        if device is None or not target.is_on_device or self._loop.config.calls_per_s:
            return None
        resident = device.tier.find_newest_instance(op.group)
        if resident is None or not all(block.is_torch for block in target.blocks):
            return None
        copy = resident.instance.copy
        spec = resident.spec
        if target.describe_size_mismatch(spec.sizes) or not routes.is_copy_current(
            self._loop.machine.state, op.group, copy
        ):
            return None
        if not device.tier.read_into(
            resident, [block.parts for block in target.blocks], target.streams
        ):
            return None
        self._loop.record_local_read(device.address, copy)
        route = Route(
            op.group,
            copy,
            device.node,
            device.address,
            Tier.HBM,
            0,
            resident.sealed_manifest,
            len(spec.sizes),
            spec.size_bytes,
        )
        sums = tuple(cast(list[int], resident.checksums))
        return GotGroup(
            op.group, route, tuple(range(len(sums))), spec.checksum, sums, Tier.HBM, None
        )

    def view(self, op: GetGroup) -> tuple[GotGroup, Callable[[], bool]] | None:
        """Return a verified zero-copy view of a group, and a function that tests if it is still
        valid.

        Return None if the group is not in shared memory.
        """
        return self._read_shared_memory(op, _view_blocks)

    def _read_shared_memory(
        self, op: GetGroup, read_blocks: BlockReader
    ) -> tuple[GotGroup, Callable[[], bool]] | None:
        for address, slab, entry in self._find_entries(op):
            if (got := self._read_entry(address, slab, entry, op, read_blocks)) is not None:
                return got, partial(slab.is_still_valid, entry)
        return None

    def _find_entries(self, op: GetGroup) -> Iterator[tuple[Peer, Slab, SlabEntry]]:
        shared = self._loop.shared_memory
        if not shared or needs_pin(op) or self._loop.config.calls_per_s:
            return
        if shared.reader_cache is None:
            shared.reader_cache = _open_shared_memory_slabs(shared)
        for address, slab in shared.reader_cache:
            if op.near in ("", slab.node):
                entry = slab.find_entry(op.group)
                if entry is not None and self._is_current(entry):
                    yield address, slab, entry

    def _read_entry(
        self, address: Peer, slab: Slab, entry: SlabEntry, op: GetGroup, read_blocks: BlockReader
    ) -> GotGroup | None:
        got = _read_slab_entry(slab, address, entry, op, read_blocks)
        if got is not None:
            self._loop.record_local_read(address, entry.copy, entry.first_block)
        return got

    def _is_current(self, entry: SlabEntry) -> bool:
        state = self._loop.machine.state
        return routes.is_copy_current(state, entry.group, entry.copy) and (
            not entry.run or routes.is_copy_current(state, entry.run, entry.copy)
        )


def _open_shared_memory_slabs(shared: Mapping[str, mmap]) -> tuple[tuple[Peer, Slab], ...]:
    slabs = []
    for address, memory in shared.items():
        try:
            slabs.append((Peer(address), Slab(memory)))
        except ValueError:  # the node's memory format is of another version, so use the transport
            continue
    return tuple(slabs)


def _copy_blocks(target: ReadTarget | None, blocks: BlockPieces, checksum: str) -> Hashed:
    sizes = [sum(map(len, pieces)) for pieces in blocks]
    if target is None and max(sizes) < POOLED_BYTES_MIN:
        data = tuple(map(b"".join, blocks))
        return data, compute_checksums(checksum, data)
    if target is not None and target.describe_size_mismatch(sizes):
        return (), ()
    views = tuple(map(allocate_buffer, sizes)) if target is None else target.make_views(sizes)
    sources = [piece for pieces in reversed(blocks) for piece in reversed(pieces)]
    checksums = fill_and_compute_checksums(checksum, views, partial(_fill_from, sources))
    return views if target else tuple([view.toreadonly() for view in views]), checksums


def _fill_from(sources: list[memoryview], *views: memoryview) -> None:
    """Fill views from a stack of byte ranges."""
    for view in views:
        filled = 0
        while space := len(view) - filled:
            source = sources.pop()
            if len(source) > space:
                sources.append(source[space:])
            filled += copy_bytes(source[:space], view[filled:])


def _view_blocks(blocks: BlockPieces, checksum: str) -> Hashed:
    """Return the blocks as views. Only a block that is not contiguous is copied."""
    data = tuple([pieces[0] if len(pieces) == 1 else b"".join(pieces) for pieces in blocks])
    return data, compute_checksums(checksum, data)


def _read_slab_entry(
    slab: Slab, address: Peer, entry: SlabEntry, op: GetGroup, read_blocks: BlockReader
) -> GotGroup | None:
    """Read and verify the requested blocks of one copy in a node's shared memory.

    Return None if the memory was reclaimed during the read or a checksum does not match. The caller
    then sends a normal read to the node, which checks the copy for corruption.
    """
    count = len(entry.blocks)
    blocks = op.blocks or tuple(range(count))
    if min(blocks) < 0 or max(blocks) >= count:
        return None
    memory = slab.data
    data, checksums = read_blocks(
        [[memory[start:end] for start, end in entry.blocks[block]] for block in blocks],
        entry.checksum,
    )
    expected = tuple([entry.checksums[block] for block in blocks])
    if checksums != expected or not slab.is_still_valid(entry):
        return None
    size = sum([end - start for pieces in entry.blocks for start, end in pieces])
    route = Route(
        op.group, entry.copy, slab.node, address, Tier.DRAM, 0, entry.manifest, count, size
    )
    route.run = entry.run
    route.first_block = entry.first_block
    return GotGroup(op.group, route, blocks, entry.checksum, expected, Tier.DRAM, None, data)
