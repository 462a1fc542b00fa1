"""The device-to-device path between a caller's tensors and an HBM tier in the same process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from attrs import define

from pinfold.backends.checksums import DEVICE_CHECKSUM, compute_checksums, fastest_checksum_name
from pinfold.client.buffers import make_source_blocks, to_host_buffers
from pinfold.core.ids import GroupId, Layout, NodeName, Peer, Tier

if TYPE_CHECKING:
    from pinfold.backends.tiers.hbm import HbmTier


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
