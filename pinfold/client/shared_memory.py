"""Reads from the shared memory of a node on this host, in the caller's thread, without messages.

Such a read has the same guarantee as any read by a cached route (specs/failure_model.md): it
returns nothing older than this connection has seen. A copy is therefore skipped if the connection
knows of a newer copy, or has moved or evicted the group since the copy was made. The client reports
these reads to the node later, because the node would otherwise treat the hottest groups as cold.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any, NamedTuple, Protocol, TypeVar, cast

from pinfold.backends.checksums import compute_checksums, fill_and_compute_checksums
from pinfold.backends.device import are_kernels_on
from pinfold.backends.tiers.promotion_list import PromotionList
from pinfold.backends.tiers.slab import Slab, SlabEntry
from pinfold.client.buffers import Buffer, ReadTarget
from pinfold.client.calls import Request
from pinfold.client.device import DEVICE_PATH_BYTES_MIN, DeviceTarget, LocalDevice
from pinfold.core.answers import Route
from pinfold.core.client import Client, routes
from pinfold.core.client.calls import GetGroup, GotGroup, Op
from pinfold.core.client.get import needs_pin
from pinfold.core.client.state import ClientConfig
from pinfold.core.ids import CopyId, GroupId, Peer, Tier
from pinfold.core.runs import find_stretches
from pinfold.system.gil import is_gil_contended, should_keep_gil
from pinfold.transport.base import SharedMappings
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
Location = tuple[Slab, Peer, SlabEntry]
"""A node's shared memory, the node's address, and a chunk in that memory."""


class LocalRun(NamedTuple):
    """The route of a chunk inside a run, and the promotions of its node on this host."""

    route: Route
    promotions: PromotionList


class MappingLoop(Protocol):
    """A client loop whose transport may have mapped the memory of nodes."""

    config: ClientConfig
    machine: Client

    @property
    def shared_memory(self) -> SharedMappings: ...

    @property
    def device(self) -> LocalDevice | None: ...

    def record_local_read(
        self, node: Peer, copy: CopyId, first_block: int, chunks: int
    ) -> None: ...


class LocalReader:
    """Reads groups from shared memory or from an in-process HBM tier. Thread-safe."""

    def __init__(self, loop: MappingLoop) -> None:
        self._loop = loop

    def read(self, request: Request[T]) -> T | None:
        """Serve a read request locally, or return None if it must go over the transport.

        Even if the result is None, the request's `target` may have been written to.
        """
        return self.read_many([request])[0] if type(request.op) is GetGroup else None

    def read_many(self, requests: Sequence[Request[T]]) -> list[T | None]:
        """Like `read`. Beside a busy thread, copy adjacent groups together, then verify each."""
        slabs = self._list_slabs()
        has_device = self._loop.device is not None
        if not (slabs or has_device):
            return [None] * len(requests)
        locations = [self._locate(slabs, request.op) for request in requests]
        is_merging = len(requests) > 1 and is_gil_contended()
        copied = _copy_large_blocks_together(requests, locations) if is_merging else {}
        results: list[Any] = [None] * len(requests)
        if has_device:
            results = list(map(self._read_from_device, requests))
        unread = {
            position: location
            for position, location in enumerate(locations)
            if location and results[position] is None
        }
        uploaded = _upload_to_devices(requests, unread)
        for position, location in unread.items():
            request = requests[position]
            if position in uploaded:
                results[position] = _describe_read(*location, ())
            elif type(request.target) is not DeviceTarget:
                results[position] = _read_location(location, request, copied.get(position))
        self._record_reads(results)
        return results

    def find_entries(self, groups: Sequence[GroupId]) -> Iterator[tuple[Slab, SlabEntry]]:
        """Yield the copies of these groups that are in shared memory, without reading them."""
        slabs = self._list_slabs()
        for group in groups:
            if location := self._locate(slabs, GetGroup(group)):
                slab, _, entry = location
                yield slab, entry

    def find_local_run(self, request: Request[Any]) -> LocalRun | None:
        """Return a read's run if a known route leads to a node whose memory it could use."""
        op = request.op
        if type(op) is not GetGroup or op.blocks or needs_pin(op):
            return None
        cached = self._loop.machine.state.routes.get(op.group)
        route = op.hint or (cached.route if cached else None)
        if route is None or not route.run:
            return None
        for address, slab in self._list_slabs():
            if address == route.address and op.near in ("", slab.node):
                return LocalRun(route, slab.promotions)
        return None

    def _read_from_device(self, request: Request[Any]) -> GotGroup | None:
        """Read device to device, from an HBM tier in this process."""
        device = self._loop.device
        op = request.op
        target = request.target
        if type(op) is not GetGroup or target is None:
            return None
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
        location = self._locate(self._list_slabs(), op)
        if location is None or (got := _read_slab_entry(*location, op, read_blocks)) is None:
            return None
        self._record_reads([got])
        slab, _, entry = location
        return got, partial(slab.is_still_valid, entry)

    def _list_slabs(self) -> Sequence[tuple[Peer, Slab]]:
        shared = self._loop.shared_memory
        if not shared or self._loop.config.calls_per_s:
            return ()
        if shared.reader_cache is None:
            shared.reader_cache = _open_shared_memory_slabs(shared)
        slabs: Sequence[tuple[Peer, Slab]] = shared.reader_cache
        return slabs

    def _locate(self, slabs: Sequence[tuple[Peer, Slab]], op: Op) -> Location | None:
        if type(op) is not GetGroup or needs_pin(op):
            return None
        for address, slab in slabs:
            if op.near in ("", slab.node):
                entry = slab.find_entry(op.group)
                if entry is not None and self._is_current(entry):
                    return slab, address, entry
        return None

    def _record_reads(self, results: Sequence[GotGroup | None]) -> None:
        """Record one read for each stretch of consecutive chunks."""
        read = {position: got.route for position, got in enumerate(results) if got is not None}
        for positions in find_stretches(read):
            first = read[positions[0]]
            self._loop.record_local_read(
                first.address, first.copy, first.first_block, len(positions)
            )

    def _is_current(self, entry: SlabEntry) -> bool:
        state = self._loop.machine.state
        return routes.is_copy_current(state, entry.group, entry.copy) and (
            not entry.run or routes.is_copy_current(state, entry.run, entry.copy)
        )


def _open_shared_memory_slabs(shared: Mapping[str, memoryview]) -> tuple[tuple[Peer, Slab], ...]:
    slabs = []
    for address, memory in shared.items():
        try:
            slabs.append((Peer(address), Slab(memory)))
        except ValueError:  # the node's memory format is of another version, so use the transport
            continue
    return tuple(slabs)


def _copy_large_blocks_together(
    requests: Sequence[Request[Any]], locations: Sequence[Location | None]
) -> dict[int, memoryview]:
    """Copy the groups that have one large block, and return their targets by position."""
    copies: dict[int, tuple[memoryview, memoryview]] = {}
    for position, (request, location) in enumerate(zip(requests, locations, strict=True)):
        if location and request.target:
            slab, _, entry = location
            sources = [slab.data[start:end] for pieces in entry.blocks for start, end in pieces]
            size = len(sources[0])
            if (
                len(sources) == 1
                and request.target.has_views_of([size])
                and not should_keep_gil(size)
            ):
                copies[position] = sources[0], request.target.views[0]
    copy_merging_neighbors(list(copies.values()))
    return {position: target for position, (_, target) in copies.items()}


def _upload_to_devices(
    requests: Sequence[Request[Any]], unread: Mapping[int, Location]
) -> set[int]:
    """Read groups into device targets by the device path. Return the positions that it served."""
    reads = {
        position: (slab, entry, target)
        for position, (slab, _, entry) in unread.items()
        if (target := requests[position].target) is not None and target.is_on_device
    }
    size_bytes = sum([entry.size_bytes for _, entry, _ in reads.values()])
    has_no_other_path = any(type(target) is DeviceTarget for _, _, target in reads.values())
    if (size_bytes < DEVICE_PATH_BYTES_MIN and not has_no_other_path) or not are_kernels_on():
        return set()
    from pinfold.client.device_reads import DeviceRead, upload_groups

    return set(compress(reads, upload_groups([DeviceRead(*read) for read in reads.values()])))


def _read_location(
    location: Location, request: Request[Any], copied: memoryview | None
) -> GotGroup | None:
    """Read one group. If its block was already `copied`, copy it again only after a mismatch."""
    op = cast(GetGroup, request.op)
    target = request.target
    if copied is not None:
        if got := _read_slab_entry(*location, op, lambda _, name: _view_blocks([[copied]], name)):
            return got
    got = _read_slab_entry(*location, op, partial(_copy_blocks, target))
    if got is not None and target is not None and not target.views:
        got.data = target.flush_staging(got.data)
    return got


def _copy_blocks(target: ReadTarget | None, blocks: BlockPieces, checksum: str) -> Hashed:
    sizes = []
    sources: list[memoryview] = []
    for pieces in blocks:
        sizes.append(sum(map(len, pieces)))
        sources += pieces
    if target is None:
        if max(sizes) < POOLED_BYTES_MIN:
            data = tuple(map(b"".join, blocks))
            return data, compute_checksums(checksum, data)
        views = tuple(map(allocate_buffer, sizes))
    elif target.has_views_of(sizes):
        views = target.views
    elif target.describe_size_mismatch(sizes):
        return (), ()
    else:
        views = target.make_views(sizes)
    sources.reverse()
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
    expected = entry.checksums
    if op.blocks:
        if min(blocks) < 0 or max(blocks) >= count:
            return None
        expected = tuple([entry.checksums[block] for block in blocks])
    memory = slab.data
    data, checksums = read_blocks(
        [[memory[start:end] for start, end in entry.blocks[block]] for block in blocks],
        entry.checksum,
    )
    if checksums != expected or not slab.is_still_valid(entry):
        return None
    got = _describe_read(slab, address, entry, data)
    got.blocks = blocks
    got.checksums = expected
    return got


def _describe_read(slab: Slab, address: Peer, entry: SlabEntry, data: Sequence[Buffer]) -> GotGroup:
    """Return the result of a read of all blocks."""
    count = len(entry.blocks)
    route = Route(
        entry.group,
        entry.copy,
        slab.node,
        address,
        Tier.DRAM,
        0,
        entry.manifest,
        count,
        entry.size_bytes,
    )
    route.run = entry.run
    route.first_block = entry.first_block
    blocks = tuple(range(count))
    return GotGroup(
        entry.group, route, blocks, entry.checksum, entry.checksums, Tier.DRAM, None, tuple(data)
    )
