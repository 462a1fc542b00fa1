"""Test copies for storage tiers, with deterministic data, checksums and manifest."""

from __future__ import annotations

import hashlib

from attrs import define

from pinfold.backends.checksums import compute_checksums
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Key, Layout, Tier, group_id, manifest_hash


@define(frozen=True)
class Sample:
    """A test copy: its instance, spec, data and checksums."""

    instance: Instance
    spec: Spec
    data: tuple[bytes, ...]
    checksums: tuple[int, ...]
    manifest: bytes

    @property
    def copy(self) -> CopyId:
        return self.instance.copy

    @property
    def blocks(self) -> tuple[int, ...]:
        return tuple(range(len(self.data)))


def make_block_data(number: int, block: int, size: int) -> bytes:
    """Return `size` pseudorandom bytes that depend on all three arguments."""
    return hashlib.shake_128(f"{number}/{block}/{size}".encode()).digest(size)


def make_sample(
    number: int,
    sizes: tuple[int, ...] = (),
    *,
    slots: tuple[int, ...] = (),
    checksum: str = "crc32",
    tier: Tier = Tier.SSD,
) -> Sample:
    """Build a test copy whose ID and data are derived from `number`.

    The default block sizes also depend on `number`, and include one empty block.
    """
    sizes = sizes or (90 + number % 7, 0, 100, 41 + number % 11)
    key = Key("tenant", "model", "r1", Layout(), f"prefix-{number}", len(sizes))
    data = tuple(make_block_data(number, block, size) for block, size in enumerate(sizes))
    sums = compute_checksums(checksum, data)
    return Sample(
        Instance(CopyId(0, number, 0), tier, tuple([(slot, 1) for slot in slots])),
        Spec(group_id(key), key, sizes, checksum=checksum),
        data,
        sums,
        manifest_hash(checksum, sizes, sums),
    )
