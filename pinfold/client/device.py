"""The device-to-device path between a caller's tensors and an HBM tier in the same process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from attrs import define

from pinfold.backends.checksums import ON_DEVICE, best, checksums
from pinfold.client.buffers import buffers_of, sources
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

    A stored group keeps its algorithm, so that putting the same bytes again succeeds in any tier.
    """
    if device is None:
        return best()
    return device.checksum_of(group) or (ON_DEVICE if tier is Tier.HBM else best())


def payload(
    device: LocalDevice | None, blocks: Sequence[Any], layout: Layout, checksum: str
) -> tuple[tuple[Any, ...], tuple[int, ...]]:
    """Return the data and checksums of a write.

    Tensors stay on the tier's device if the device can compute `checksum`.
    """
    if device is not None and checksum == ON_DEVICE:
        blocks = list(blocks)
        given = sources(blocks, layout)
        if given and all(block.is_torch for block in given):
            if (found := device.tier.snapshot([block.parts for block in given])) is not None:
                return found
    data = buffers_of(blocks, layout)
    return data, checksums(checksum, data)
