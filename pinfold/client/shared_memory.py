"""Reads from the shared memory of a node on this host, in the caller's thread, without messages.

Such a read has the same guarantee as any read by a cached route (specs/failure_model.md): it
returns nothing older than this connection has seen. A copy is therefore used only if it is no older
than the last one that the connection knows of, and than the connection's last move or eviction of
the group. Reads are reported to the node later, or it would treat the hottest groups as cold.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from mmap import mmap
from typing import TypeVar, cast

from pinfold.backends.checksums import checksums
from pinfold.backends.tiers.slab import Entry, Slab
from pinfold.client.buffers import Buffer, Target
from pinfold.client.calls import Request
from pinfold.client.loop import Loop
from pinfold.core.answers import Route
from pinfold.core.client import routes
from pinfold.core.client.calls import GetGroup, GotGroup
from pinfold.core.client.get import needs_pin
from pinfold.core.ids import Peer, Tier
from pinfold.transport.buffers import SPOT_BYTES_MIN, SPOTS, land

T = TypeVar("T")
Seen = list[list[memoryview]]
"""The pieces of each block, as views of the node's memory."""
Take = Callable[[Seen], tuple[Buffer, ...] | None]


class Nearby:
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
            and (got := self._from_device(request.op, request.target)) is not None
        ):
            return cast(T, got)
        found = self._read(request.op, partial(_copied, request.target))
        if found is not None and request.target is not None:
            request.target.finish()
            if request.target.is_staged:
                found[0].data = ()
        return cast(T | None, found and found[0])

    def _from_device(self, op: GetGroup, target: Target) -> GotGroup | None:
        """Read device to device, from an HBM tier in this process."""
        device = self._loop.device
        if device is None or not target.is_on_device or self._loop.config.calls_per_s:
            return None
        held = device.tier.newest(op.group)
        if held is None or not all(block.is_torch for block in target.blocks):
            return None
        copy, spec = held.instance.copy, held.spec
        if target.why_not(spec.sizes) or not routes.is_news(
            self._loop.machine.state, op.group, copy
        ):
            return None
        if not device.tier.read_into(
            held, [block.parts for block in target.blocks], target.streams
        ):
            return None
        self._loop.note_read(device.address, copy)
        route = Route(
            op.group,
            copy,
            device.node,
            device.address,
            Tier.HBM,
            0,
            held.sealed,
            len(spec.sizes),
            spec.size_bytes,
        )
        sums = tuple(cast(list[int], held.checksums))
        return GotGroup(
            op.group, route, tuple(range(len(sums))), spec.checksum, sums, Tier.HBM, None
        )

    def view(self, op: GetGroup) -> tuple[GotGroup, Callable[[], bool]] | None:
        """Return a verified zero-copy view of a group, and a function that tests if it is still
        valid.

        Return None if the group is not in shared memory.
        """
        return self._read(op, _in_place)

    def _read(self, op: GetGroup, take: Take) -> tuple[GotGroup, Callable[[], bool]] | None:
        shared = self._loop.shared
        if not shared or needs_pin(op) or self._loop.config.calls_per_s:
            return None
        if shared.seen is None:
            shared.seen = _slabs(shared)
        for address, slab in shared.seen:
            if op.near in ("", slab.node):
                entry = slab.find(op.group)
                if entry is not None and routes.is_news(
                    self._loop.machine.state, op.group, entry.copy
                ):
                    got = _taken(slab, address, entry, op, take)
                    if got is not None:
                        self._loop.note_read(address, entry.copy)
                        return got, partial(slab.holds, entry)
        return None


def _slabs(shared: Mapping[str, mmap]) -> tuple[tuple[Peer, Slab], ...]:
    found = []
    for address, memory in shared.items():
        try:
            found.append((Peer(address), Slab(memory)))
        except ValueError:  # another version's layout: read through the transport
            continue
    return tuple(found)


def _copied(target: Target | None, seen: Seen) -> tuple[Buffer, ...] | None:
    if target is None:
        return tuple(map(_copy, seen))
    return None if target.why_not([sum(map(len, pieces)) for pieces in seen]) else target.land(seen)


def _copy(pieces: list[memoryview]) -> Buffer:
    size = sum(map(len, pieces))
    if size < SPOT_BYTES_MIN:
        return b"".join(pieces)
    spot = SPOTS.take(size)
    land(pieces, spot)
    return spot.toreadonly()


def _in_place(seen: Seen) -> tuple[Buffer, ...]:
    """Return the blocks as views. Only a block that is not contiguous is copied."""
    return tuple([pieces[0] if len(pieces) == 1 else b"".join(pieces) for pieces in seen])


def _taken(slab: Slab, address: Peer, entry: Entry, op: GetGroup, take: Take) -> GotGroup | None:
    """Read and verify the requested blocks of a slab entry.

    Return None if the memory was reclaimed during the read or a checksum does not match. The read
    then goes to the node, which checks the copy.
    """
    count = len(entry.blocks)
    blocks = op.blocks or tuple(range(count))
    if min(blocks) < 0 or max(blocks) >= count:
        return None
    room = slab.room
    data = take([[room[start:end] for start, end in entry.blocks[block]] for block in blocks])
    known = tuple([entry.checksums[block] for block in blocks])
    if data is None or checksums(entry.checksum, data) != known or not slab.holds(entry):
        return None
    size = sum([end - start for pieces in entry.blocks for start, end in pieces])
    route = Route(
        op.group, entry.copy, slab.node, address, Tier.DRAM, 0, entry.manifest, count, size
    )
    return GotGroup(op.group, route, blocks, entry.checksum, known, Tier.DRAM, None, data)
