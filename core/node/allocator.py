"""The slot allocator of one tier, which never gives a slab's slot to two users.

Guarantees:

1. A slot is free, allocated or quarantined. `allocate_slots` returns only free slots, in a slab
   the lowest first, and either all that were requested or none.
2. A slot becomes free only through `release_slots`, which the node calls once storage I/O has
   confirmed that the slot is no longer accessed (USE-1).
3. A quarantined slot counts as used until its quarantine is lifted.
4. Spares occupy only free slots: `used + spare` stays within the capacity.

A slot is the unit of capacity. A block's slots need not be adjacent, so all free space is usable
whatever the block sizes. Slots are identified by runs of `(first, count)`. Tiers that name files by
copy ID only count their slots, so all their runs start at 0.

A slab's free slots are tracked in a paged bitmap. The allocator is an immutable value, so copies of
the node state can share it, and allocators with the same free slots are equal regardless of their
history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Final

from attrs import define

from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import Runs

PAGE_SLOTS: Final = 4_096
"""Minimum slots per bitmap page, and maximum number of pages. Larger tiers use larger pages."""


@define
class SlotPool:
    """The allocation state of one tier's slots.

    `used` and `quarantined` could be recomputed, but are stored because they are read often.
    """

    capacity: int
    free_bitmap: tuple[int, ...]
    """The free-slot bitmap, one integer per page, or () for a tier of files.

    Bit `i` is set if the page's slot `i` is free.
    """
    used: int = 0
    """The number of allocated slots, including quarantined ones (CAP-1)."""
    quarantined: int = 0
    spare: int = 0
    """Total size of the spare instances, in slots. Spares do not block allocation, because they are
    released before their space is used.
    """

    @property
    def free_slots(self) -> int:
        """The number of free slots."""
        return self.capacity - self.used


def slots_per_page(capacity: int) -> int:
    return PAGE_SLOTS << max(0, (capacity // PAGE_SLOTS**2).bit_length())


def make_slot_pool(capacity: int, *, slab: bool = True) -> SlotPool:
    """Return a slot pool in which all `capacity` slots are free.

    Untouched pages share one integer; otherwise the bitmap for a petabyte would need 30 GB.
    """
    if not slab:
        return SlotPool(capacity, ())
    size = slots_per_page(capacity)
    full_pages, remainder = divmod(capacity, size)
    return SlotPool(
        capacity, ((1 << size) - 1,) * full_pages + (((1 << remainder) - 1,) if remainder else ())
    )


def count_slots(runs: Iterable[tuple[int, int]]) -> int:
    return sum([count for _, count in runs])


def allocate_slots(pool: SlotPool, count: int) -> tuple[SlotPool, Runs] | None:
    """Allocate `count` free slots, and return the new pool and the slots.

    Return None if fewer are free: a group is never allocated partially.
    """
    if count > pool.free_slots:
        return None
    if count and not pool.free_bitmap:
        counted = SlotPool(pool.capacity, (), pool.used + count, pool.quarantined, pool.spare)
        return counted, ((0, count),)
    size = slots_per_page(pool.capacity)
    free = list(pool.free_bitmap)
    allocated: list[tuple[int, int]] = []
    remaining = count
    for page_index, page in enumerate(pool.free_bitmap):
        if not remaining:
            break
        while page and remaining:
            first, length = _find_lowest_free_range(page)
            length = min(length, remaining)
            # Clear the bits of the slots just allocated.
            page ^= (1 << length) - 1 << first  # noqa: PLW2901
            remaining -= length
            start = page_index * size + first
            if allocated and sum(allocated[-1]) == start:
                allocated[-1] = allocated[-1][0], allocated[-1][1] + length
            else:
                allocated.append((start, length))
        free[page_index] = page
    return SlotPool(
        pool.capacity, tuple(free), pool.used + count, pool.quarantined, pool.spare
    ), tuple(allocated)


def _find_lowest_free_range(page: int) -> tuple[int, int]:
    """Return `(first, length)` of the lowest range of consecutive free slots in a bitmap page."""
    first = (page & -page).bit_length() - 1
    shifted = page >> first
    return first, (shifted ^ shifted + 1).bit_length() - 1


def release_slots(pool: SlotPool, runs: Runs) -> SlotPool:
    """Return the pool with the slot ranges `runs` marked free.

    Raises `InvariantViolation` (USE-1) for a slot that is already free or out of range.
    """
    free = list(pool.free_bitmap)
    for page_index, bits in _iter_allocated_bits(pool, runs):
        free[page_index] |= bits
    return SlotPool(
        pool.capacity, tuple(free), pool.used - count_slots(runs), pool.quarantined, pool.spare
    )


def quarantine_slots(pool: SlotPool, runs: Runs) -> SlotPool:
    """Quarantine the allocated slot ranges `runs`, because a delayed write may reach them."""
    for _ in _iter_allocated_bits(pool, runs):
        pass
    return SlotPool(
        pool.capacity, pool.free_bitmap, pool.used, pool.quarantined + count_slots(runs), pool.spare
    )


def lift_quarantine(pool: SlotPool, runs: Runs) -> SlotPool:
    """Return the pool with the quarantined slot ranges `runs` marked free."""
    freed = release_slots(pool, runs)
    return SlotPool(
        freed.capacity,
        freed.free_bitmap,
        freed.used,
        freed.quarantined - count_slots(runs),
        freed.spare,
    )


def _iter_allocated_bits(pool: SlotPool, runs: Runs) -> Iterator[tuple[int, int]]:
    """Yield `(page, bit mask)` for the slot ranges `runs`.

    Raises `InvariantViolation` if a slot is free, repeated or out of range.
    """
    for (first, length), (next_first, _) in pairwise([*sorted(runs), (pool.capacity, 0)]):
        if first < 0 or length < 1 or first + length > next_first:
            raise InvariantViolation(
                "USE-1", f"freed slots {first} to {first + length - 1} are not allocated slots"
            )
    if not pool.free_bitmap:
        if count_slots(runs) > pool.used:
            raise InvariantViolation("USE-1", f"double free among slots {runs}")
        return
    for page_index, bits in split_into_pages(runs, slots_per_page(pool.capacity)):
        if pool.free_bitmap[page_index] & bits:
            raise InvariantViolation("USE-1", f"double free among slots {runs}")
        yield page_index, bits


def split_into_pages(runs: Iterable[tuple[int, int]], size: int) -> Iterator[tuple[int, int]]:
    """Yield the slot ranges `runs` as `(page, bit mask)` pairs, with `size` slots per page."""
    for first, length in runs:
        position = first
        end = first + length
        while position < end:
            page_index, bit = divmod(position, size)
            in_page = min(end - position, size - bit)
            yield page_index, (1 << in_page) - 1 << bit
            position += in_page
