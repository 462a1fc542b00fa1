"""Test copies for storage tiers, with deterministic data, checksums and manifest."""

from __future__ import annotations

import hashlib
from contextlib import suppress

from attrs import define, evolve

from pinfold.backends.checksums import CHECKSUM_NAMES, compute_checksums, get_checksum_function
from pinfold.backends.tier import TierRefused
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Key, Layout, Tier, group_id, manifest_hash
from pinfold.core.runs import make_run_spec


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


def list_installed_checksums() -> list[str]:
    """Return the checksum algorithms that a client with this installation can choose."""
    installed = []
    for name in CHECKSUM_NAMES:
        with suppress(TierRefused):
            get_checksum_function(name)
            installed.append(name)
    return installed


def make_run_sample(
    number: int, sizes: tuple[int, ...], *, chunks: int, checksum: str, tier: Tier = Tier.SSD
) -> Sample:
    """Build a run as `store_chain` writes it, with no field of its spec or key at the default.

    `sizes` are those of one chunk's blocks.
    """
    layout = Layout("bfloat16", (2, 16, 8, 128), "F", block_bytes=512, checksum="xxh3")
    key = Key("t\u00e9am", "org/model", "r1", layout, "", len(sizes), (2, 4), (1, 8), root="root")
    parent, *keys = [
        evolve(key, prefix=f"prefix-{number}-{chunk}", tokens=(16 * chunk, 16 * chunk + 16))
        for chunk in range(chunks + 1)
    ]
    first = Spec(
        group_id(keys[0]),
        keys[0],
        sizes,
        block_ids=tuple([f"block-{block}" for block in range(len(sizes))]),
        request="request-1",
        sequence="sequence-1",
        parent=group_id(parent),
        priority=-3,
        recompute_cost=2**40,
        ttl_ms=86_400_000,
        checksum=checksum,
    )
    data = tuple(make_block_data(number, block, size) for block, size in enumerate(sizes * chunks))
    sums = compute_checksums(checksum, data)
    manifests = [
        manifest_hash(checksum, sizes, sums[start : start + len(sizes)])
        for start in range(0, len(sums), len(sizes))
    ]
    spec = make_run_spec(first, tuple(map(group_id, keys)), b"".join(manifests))
    # After a restore, revisions are derived from the time, and exceed what a float holds.
    copy = CopyId(0, 2**60 + number, 3)
    return Sample(Instance(copy, tier), spec, data, sums, manifest_hash(checksum, spec.sizes, sums))
