"""Slots of one tier: who may have memory, and never two at once.

Laws:

1. A slot is free, taken or quarantined; `take` hands out free ones only, lowest first, and all or
   nothing.
2. A slot becomes free by `give` alone, which its caller uses when the byte work says that nobody
   touches it (USE-1).
3. A quarantined slot counts as used until it is given back (rule 6).
4. Spares take free slots only: `used + spare` stays within the capacity (rule 12).

A slot is the unit of room. A block takes as many as it needs, and they need not be adjacent: so
free space is usable space, whatever sizes come and go. Slots are named in runs. Tiers that name
files by copy id count in the same slots, so that one equation (CAP-1) holds for all tiers.

Free slots are bits, in pages. All is a value: a state is copied without copying it, and two
allocators with the same slots free are equal whatever happened before.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Final

from attrs import define

from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import Runs

PAGE_SLOTS: Final = 4_096
"""Slots in a page, or as many times more as there are more pages than this."""


@define
class Slots:
    """One tier's slots.

    `used` and `quarantined` are derived from the bits and kept beside them because they are asked
    often.
    """

    capacity: int
    free: tuple[int, ...]
    """One page after the other. Bit `i` set: the page's slot `i` is free."""
    used: int = 0
    """Slots taken, quarantined ones among them (CAP-1: recounted by
    `invariants.used_is_recount`).
    """
    quarantined: int = 0
    spare: int = 0
    """Slots' worth of spare instances. They are in nobody's way: they go before their room is
    used.
    """

    @property
    def room(self) -> int:
        """Free slots."""
        return self.capacity - self.used


def page_slots(capacity: int) -> int:
    return PAGE_SLOTS << max(0, (capacity // PAGE_SLOTS**2).bit_length())


def new_slots(capacity: int) -> Slots:
    """All of `capacity` slots free.

    Untouched pages share one integer; otherwise a petabyte would need 30 GB of bits.
    """
    size = page_slots(capacity)
    whole, rest = divmod(capacity, size)
    return Slots(capacity, ((1 << size) - 1,) * whole + (((1 << rest) - 1,) if rest else ()))


def count_of(runs: Iterable[tuple[int, int]]) -> int:
    return sum([count for _, count in runs])


def take(slots: Slots, count: int) -> tuple[Slots, Runs] | None:
    """The `count` lowest free slots, or None when there are fewer: a group is never given part of
    its room.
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
            page ^= (1 << many) - 1 << first  # noqa: PLW2901  it is what is left of the page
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
    """The lowest run of set bits."""
    first = (page & -page).bit_length() - 1
    rest = page >> first
    return first, (rest ^ rest + 1).bit_length() - 1


def give(slots: Slots, back: Runs) -> Slots:
    """`back` is free again.

    Raises `InvariantViolation` (USE-1) for a slot that was free already or never was.
    """
    free = list(slots.free)
    for number, bits in _taken(slots, back):
        free[number] |= bits
    return Slots(
        slots.capacity, tuple(free), slots.used - count_of(back), slots.quarantined, slots.spare
    )


def quarantine(slots: Slots, bad: Runs) -> Slots:
    """`bad` stays taken and is counted as quarantined: a late writer to it can't be ruled out."""
    for _ in _taken(slots, bad):
        pass
    return Slots(
        slots.capacity, slots.free, slots.used, slots.quarantined + count_of(bad), slots.spare
    )


def lift(slots: Slots, clean: Runs) -> Slots:
    """Quarantined slots become free."""
    freed = give(slots, clean)
    return Slots(
        freed.capacity, freed.free, freed.used, freed.quarantined - count_of(clean), freed.spare
    )


def _taken(slots: Slots, runs: Runs) -> Iterator[tuple[int, int]]:
    """The bits of `runs`, page by page, of which none may be free or come twice."""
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
    """`runs` as bits in pages of `size`: `(page, bits)`."""
    for first, many in runs:
        at, end = first, first + many
        while at < end:
            number, bit = divmod(at, size)
            here = min(end - at, size - bit)
            yield number, (1 << here) - 1 << bit
            at += here
