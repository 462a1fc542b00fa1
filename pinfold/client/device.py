"""What puts and reads know of devices without importing torch: an HBM tier in the same process,
and the blocks of the device path (`backends/device/`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from attrs import define

from pinfold.backends.checksums import DEVICE_CHECKSUM, compute_checksums, fastest_checksum_name
from pinfold.client.buffers import (
    Buffer,
    ReadTarget,
    make_source_blocks,
    to_host_buffers,
)
from pinfold.core.ids import GroupId, Key, Layout, NodeName, Peer, Tier

if TYPE_CHECKING:
    from pinfold.backends.device.segments import Segments
    from pinfold.backends.tiers.hbm import HbmTier

DEVICE_PATH_BYTES_MIN: Final = 4 * 2**20
"""For a smaller call, copying and hashing on the host takes no longer than launching kernels."""
Puts = Sequence[tuple[Key, Sequence[Any]]]
"""Groups to store, each as its key and its blocks."""


class DeviceTarget(ReadTarget):
    """Device memory that is given by its addresses. Only the device path can fill it."""

    is_on_device = True

    def __init__(self, device: Any, segments: Segments) -> None:
        super().__init__((), None)
        self.device = device
        self.segments = segments

    def describe_size_mismatch(self, sizes: Sequence[int]) -> str:
        if sum(sizes) == self.segments.size_bytes:
            return ""
        return f"the group has {sum(sizes)} bytes, but its target has {self.segments.size_bytes}"


class HashedBlocks(list[Buffer]):
    """The blocks of a put in host memory, with the `xxh3` checksums that a device has computed."""

    def __init__(self, blocks: Sequence[Buffer], checksums: Sequence[int]) -> None:
        super().__init__(blocks)
        self.checksums = tuple(checksums)


@define
class LocalDevice:
    """An HBM tier in this process, and its node.

    `checksum_of` returns a stored group's checksum algorithm, or "" for an unknown group.
    """

    tier: HbmTier
    node: NodeName
    address: Peer
    checksum_of: Callable[[GroupId], str]


def choose_checksum(device: LocalDevice | None, group: GroupId, tier: Tier) -> str:
    """Choose the checksum algorithm of a put.

    If the in-process HBM tier already stores the group, its algorithm is reused. Otherwise a second
    put of the same bytes to another tier would have different checksums and fail.
    """
    if device is None:
        return fastest_checksum_name()
    return device.checksum_of(group) or (
        DEVICE_CHECKSUM if tier is Tier.HBM else fastest_checksum_name()
    )


def prepare_payload(
    device: LocalDevice | None, blocks: Sequence[Any], layout: Layout, checksum: str
) -> tuple[tuple[Any, ...], tuple[int, ...]]:
    """Return the block data and the checksums for a put.

    Tensors are not copied to the host if they are on the HBM tier's GPU and that GPU can compute
    `checksum`.
    """
    if type(blocks) in (bytes, bytearray, str):
        raise TypeError("pass a list of blocks, such as `[data]`")
    if type(blocks) is HashedBlocks and checksum == "xxh3":
        return tuple(blocks), blocks.checksums
    if device is not None and checksum == DEVICE_CHECKSUM:
        blocks = list(blocks)
        source_blocks = make_source_blocks(blocks, layout)
        if source_blocks and all(block.is_torch for block in source_blocks):
            if (
                snapshot := device.tier.snapshot_blocks([block.parts for block in source_blocks])
            ) is not None:
                return snapshot
    data = to_host_buffers(blocks, layout)
    return data, compute_checksums(checksum, data)
