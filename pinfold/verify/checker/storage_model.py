"""The actual contents of tiers and shared stores, independent of any state machine's view.

Each block occupies one cell, which holds its checksum. Storage I/O writes as late as possible: on
completion. It destroys as early as possible: when an operation is issued, a release clears its
cells, and a write marks its cells dirty. This exposes a state machine that frees data, or reuses a
slot, while it is still being accessed.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, manifest_hash

Cell = tuple[str, int, int, int]
"""A block's location: `(tier, slot, -1, -1)` in a slab.

In a file or object, which is named by its copy ID: `(tier or store, revision, ordinal, block)`.
"""

Cells = dict[Cell, int]

DIRTY: Final = -1
"""The value of a cell with a write in flight."""
CORRUPTED: Final = -2
"""The value of a cell that an injected fault has corrupted."""


def instance_cells(instance: Instance, blocks: int) -> list[Cell]:
    """Return the cells of an instance, one per block."""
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


def file_cells(cells: Cells, place: str, copy: CopyId) -> list[Cell]:
    """Return the existing cells of a copy's file or object."""
    return [
        cell
        for cell in cells
        if cell[0] == place and cell[1:3] == (copy.revision, copy.ordinal) and cell[3] >= 0
    ]


def fill_cells(cells: Cells, locations: list[Cell], value: int) -> Cells:
    """Return a copy of `cells` with each of `locations` set to `value`."""
    after = dict(cells)
    for cell in locations:
        after[cell] = value
    return after


def clear_cells(cells: Cells, locations: list[Cell]) -> Cells:
    after = dict(cells)
    for cell in locations:
        after.pop(cell, None)
    return after


def read_cells(cells: Cells, locations: list[Cell]) -> tuple[int, ...] | None:
    """Return the checksums at `locations`, or None if one is missing or the list is empty."""
    values = [cells.get(cell) for cell in locations]
    return (
        None
        if None in values or not values
        else tuple([value for value in values if value is not None])
    )


def compute_manifest(spec: Spec, checksums: tuple[int, ...]) -> bytes:
    return manifest_hash(spec.checksum, spec.sizes, checksums)
