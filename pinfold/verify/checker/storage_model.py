"""The actual contents of tiers and shared stores, independent of any state machine's view.

Each block has one address, at which the model stores the block's checksum. Storage I/O writes as
late as possible: on completion. It destroys data as early as possible: as soon as an operation is
issued, a release removes its blocks, and a write makes its blocks dirty. This exposes a state
machine that frees data, or reuses a slot, while it is still being accessed.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, manifest_hash

BlockAddress = tuple[str, int, int, int]
"""The address of a stored block.

In a slab, it is `(tier, slot, -1, -1)`. In a file or object, which is named by its copy ID, it is
`(tier or store, revision, ordinal, block)`.
"""

StoredBlocks = dict[BlockAddress, int]

DIRTY: Final = -1
"""The value stored in place of a block's checksum while a write to the block is in flight."""
CORRUPTED: Final = -2
"""The value stored in place of a block's checksum once an injected fault has corrupted it."""


def list_block_addresses(instance: Instance, blocks: int) -> list[BlockAddress]:
    if instance.slots:
        return [
            (instance.tier.name, first + i, -1, -1)
            for first, count in instance.slots
            for i in range(count)
        ]
    place = str(instance.place) or instance.tier.name
    return [
        (place, instance.copy.revision, instance.copy.ordinal, block) for block in range(blocks)
    ]


def list_file_block_addresses(stored: StoredBlocks, place: str, copy: CopyId) -> list[BlockAddress]:
    """Return the addresses of the blocks that exist in a copy's file or object."""
    return [
        (name, revision, ordinal, block)
        for name, revision, ordinal, block in stored
        if (name, revision, ordinal) == (place, copy.revision, copy.ordinal) and block >= 0
    ]


def fill_blocks(stored: StoredBlocks, locations: list[BlockAddress], value: int) -> StoredBlocks:
    return stored | dict.fromkeys(locations, value)


def remove_blocks(stored: StoredBlocks, locations: list[BlockAddress]) -> StoredBlocks:
    return {address: value for address, value in stored.items() if address not in locations}


def read_block_checksums(
    stored: StoredBlocks, locations: list[BlockAddress]
) -> tuple[int, ...] | None:
    """Return the checksums at `locations`, or None if one is missing or the list is empty."""
    values = tuple([stored[address] for address in locations if address in stored])
    return values if values and len(values) == len(locations) else None


def compute_manifest(spec: Spec, checksums: tuple[int, ...]) -> bytes:
    return manifest_hash(spec.checksum, spec.sizes, checksums)
