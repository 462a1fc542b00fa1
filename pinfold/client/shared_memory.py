"""Groups that a node on this machine has in its memory, read there by the caller's own thread:
nobody is asked.

What such a read may see is what any read by a known route may (specs/failure_model.md): nothing
older than what this connection knows. So a copy counts only if it was made after the last one that
the connection has heard of, and after what it had moved or evicted. The node hears later what was
read, or it would take the hottest groups for cold ones.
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
"""The pieces of each block, in the memory of the node."""
Take = Callable[[Seen], tuple[Buffer, ...] | None]


class Nearby:
    """See the module. For any thread."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop

    def read(self, request: Request[T]) -> T | None:
        """What a request to read a group brings; None: ask for it as usual.

        Then its `target` may have been written to.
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
        """The group where it lies, verified, and whether it still does."""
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
        except ValueError:  # a node of another version: it is asked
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
    """Only a block whose bytes don't lie together is copied."""
    return tuple([pieces[0] if len(pieces) == 1 else b"".join(pieces) for pieces in seen])


def _taken(slab: Slab, address: Peer, entry: Entry, op: GetGroup, take: Take) -> GotGroup | None:
    """None if the bytes were not there all the time, or are not those that were sealed: the node
    looks into that.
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
