"""Reads from a node's shared memory straight to a GPU, which verifies them (`backends/device/`).

This module needs torch and NumPy, so it is imported only once a read has a device target.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from pinfold.backends.device.availability import (
    CHECKSUM,
    UNSUPPORTED_LAYOUT,
    FallbackOnError,
    get_device_copier,
    log_fallback,
)
from pinfold.backends.device.copier import BlockCopy, DeviceCopier
from pinfold.backends.device.registration import get_registration
from pinfold.backends.device.segments import Segments, describe_tensors
from pinfold.backends.tensors import wait_for_cuda_stream
from pinfold.backends.tiers.slab import Slab, SlabEntry
from pinfold.client.buffers import ReadTarget
from pinfold.client.device import DeviceTarget

NO_BLOCKS: Final[Sequence[BlockCopy]] = ()


class DeviceRead(NamedTuple):
    slab: Slab
    entry: SlabEntry
    target: ReadTarget


def upload_groups(reads: Sequence[DeviceRead]) -> list[bool]:
    """Return which groups are verified, and in their targets. The others need another path."""
    by_device = defaultdict[Any, dict[int, Segments]](dict)
    streams = set()
    for position, read in enumerate(reads):
        if place := _describe_target(read):
            device, segments = place
            by_device[device][position] = segments
            if read.target.streams is not None:
                streams.update(read.target.streams.by_device.values())
    for stream in streams:
        wait_for_cuda_stream(stream)  # the caller's queued work may still use the targets
    uploaded: set[int] = set()
    for device, targets in by_device.items():
        if copier := get_device_copier(device):
            with FallbackOnError():
                uploaded.update(_upload_to_device(copier, reads, targets))
    return [position in uploaded for position in range(len(reads))]


def _describe_target(read: DeviceRead) -> tuple[Any, Segments] | None:
    target = read.target
    if target.describe_size_mismatch(_list_block_sizes(read.entry)):
        return None
    if read.entry.checksum != CHECKSUM:
        log_fallback(f"a group has the checksum {read.entry.checksum}")
        return None
    if isinstance(target, DeviceTarget):
        return target.device, target.segments
    tensors = [part for block in target.blocks for part in block.parts]
    is_torch = all(block.is_torch for block in target.blocks)
    if not (is_torch and (segments := describe_tensors(tensors))):
        log_fallback(UNSUPPORTED_LAYOUT)
        return None
    return tensors[0].device, segments


def _list_block_sizes(entry: SlabEntry) -> list[int]:
    return [sum([end - start for start, end in pieces]) for pieces in entry.blocks]


def _upload_to_device(
    copier: DeviceCopier, reads: Sequence[DeviceRead], targets: dict[int, Segments]
) -> set[int]:
    """Return the positions of the groups that have arrived."""
    blocks: list[BlockCopy] = []
    owners: list[int] = []
    for position, segments in targets.items():
        planned = _plan_blocks(copier, reads[position], segments)
        blocks += planned
        owners += [position] * len(planned)
    verified = copier.upload(blocks)
    damaged = {owner for owner, is_intact in zip(owners, verified, strict=True) if not is_intact}
    return {
        position
        for position in set(owners) - damaged
        if reads[position].slab.is_still_valid(reads[position].entry)
    }


def _plan_blocks(copier: DeviceCopier, read: DeviceRead, target: Segments) -> Sequence[BlockCopy]:
    entry = read.entry
    blocks = target.split(_list_block_sizes(entry))
    if not all(map(copier.can_copy, blocks)):
        log_fallback(UNSUPPORTED_LAYOUT)
        return NO_BLOCKS
    registration = get_registration(read.slab, copier.driver)
    return [
        BlockCopy(registration.locate(pieces), block, checksum)
        for pieces, block, checksum in zip(entry.blocks, blocks, entry.checksums, strict=True)
    ]


def register_groups(copier: DeviceCopier, groups: Iterable[tuple[Slab, SlabEntry]]) -> None:
    """Page-lock the memory of groups now, so that their first read does not wait for that."""
    with FallbackOnError():
        for slab, entry in groups:
            for pieces in entry.blocks:
                get_registration(slab, copier.driver).locate(pieces)
