"""The slot allocator of one tier, which never gives a slot to two users.

Guarantees:

1. A slot is free, allocated or quarantined. `allocate_slots` returns only free slots, lowest first,
   and either all that were requested or none.
2. A slot becomes free only through `release_slots`, which the node calls once storage I/O has
   confirmed that the slot is no longer accessed (USE-1).
3. A quarantined slot counts as used until its quarantine is lifted.
4. Spares occupy only free slots: `used + spare` stays within the capacity.

A slot is the unit of capacity. A block's slots need not be adjacent, so all free space is usable
whatever the block sizes. Slots are identified by runs of `(first, count)`. Tiers that name files by
copy ID count the same slots, so that one accounting invariant (CAP-1) holds for all tiers.

Free slots are tracked in a paged bitmap. The allocator is an immutable value, so copies of the node
state can share it, and allocators with the same free slots are equal regardless of their history.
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
class Slots:
    """The allocation state of one tier's slots.

    `used` and `quarantined` could be recomputed, but are stored because they are read often.
    """

    capacity: int
    free: tuple[int, ...]
    """The free-slot bitmap, one integer per page. Bit `i` is set if the page's slot `i` is free."""
    used: int = 0
    """The number of allocated slots, including quarantined ones (CAP-1: verified by
    `invariants.check_slot_counters`).
    """
    quarantined: int = 0
    spare: int = 0
    """Total size of the spare instances, in slots. Spares do not block allocation, because they are
    released before their space is used.
    """

    @property
    def room(self) -> int:
        """The number of free slots."""
        return self.capacity - self.used


def page_slots(capacity: int) -> int:
    return PAGE_SLOTS << max(0, (capacity // PAGE_SLOTS**2).bit_length())


def new_slots(capacity: int) -> Slots:
    """Return a slot pool in which all `capacity` slots are free.

    Untouched pages share one integer; otherwise the bitmap for a petabyte would need 30 GB.
    """
    size = page_slots(capacity)
    whole, rest = divmod(capacity, size)
    return Slots(capacity, ((1 << size) - 1,) * whole + (((1 << rest) - 1,) if rest else ()))


def count_of(runs: Iterable[tuple[int, int]]) -> int:
    return sum([count for _, count in runs])


def take(slots: Slots, count: int) -> tuple[Slots, Runs] | None:
    """Allocate the `count` lowest free slots, and return the new pool and the slots.

    Return None if fewer are free: a group is never allocated partially.
    """
    if count > slots.room:
        return None
    size, free = page_slots(slots.capacity), list(slots.free)
    taken: list[tuple[int, int]] = []
    left = count
    for number, page in enumerate(slots.free):
        if not left:
            break
        while page and left:
            first, many = _lowest(page)
            many = min(many, left)
            # Holds the page's remaining free bits.
            page ^= (1 << many) - 1 << first  # noqa: PLW2901
            left -= many
            start = number * size + first
            if taken and sum(taken[-1]) == start:
                taken[-1] = taken[-1][0], taken[-1][1] + many
            else:
                taken.append((start, many))
        free[number] = page
    return Slots(
        slots.capacity, tuple(free), slots.used + count, slots.quarantined, slots.spare
    ), tuple(taken)


def _lowest(page: int) -> tuple[int, int]:
    """Return `(first, length)` of the lowest run of set bits in a bitmap page."""
    first = (page & -page).bit_length() - 1
    rest = page >> first
    return first, (rest ^ rest + 1).bit_length() - 1


def give(slots: Slots, back: Runs) -> Slots:
    """Return the pool with `runs` marked free.

    Raises `InvariantViolation` (USE-1) for a slot that is already free or out of range.
    """
    free = list(slots.free)
    for number, bits in _taken(slots, back):
        free[number] |= bits
    return Slots(
        slots.capacity, tuple(free), slots.used - count_of(back), slots.quarantined, slots.spare
    )


def quarantine(slots: Slots, bad: Runs) -> Slots:
    """Count the allocated `runs` as quarantined, because a delayed write may still reach them."""
    for _ in _taken(slots, bad):
        pass
    return Slots(
        slots.capacity, slots.free, slots.used, slots.quarantined + count_of(bad), slots.spare
    )


def lift(slots: Slots, clean: Runs) -> Slots:
    """Return the pool with the quarantined `runs` marked free."""
    freed = give(slots, clean)
    return Slots(
        freed.capacity, freed.free, freed.used, freed.quarantined - count_of(clean), freed.spare
    )


def _taken(slots: Slots, runs: Runs) -> Iterator[tuple[int, int]]:
    """Yield `(page, bits)` for `runs`, raising if a slot is free, repeated or out of range."""
    for (first, many), (after, _) in pairwise([*sorted(runs), (slots.capacity, 0)]):
        if first < 0 or many < 1 or first + many > after:
            raise InvariantViolation(
                "USE-1", f"freed slots {first} to {first + many - 1} are not allocated slots"
            )
    for number, bits in split(runs, page_slots(slots.capacity)):
        if slots.free[number] & bits:
            raise InvariantViolation("USE-1", f"double free among slots {runs}")
        yield number, bits


def split(runs: Iterable[tuple[int, int]], size: int) -> Iterator[tuple[int, int]]:
    """Yield `runs` as `(page, bits)` masks for bitmap pages of `size` slots."""
    for first, many in runs:
        at, end = first, first + many
        while at < end:
            number, bit = divmod(at, size)
            here = min(end - at, size - bit)
            yield number, (1 << here) - 1 << bit
            at += here
