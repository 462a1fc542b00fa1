"""The slot allocator: a slot has one owner until its release, and none while quarantined."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import Runs
from pinfold.core.node.allocator import (
    PAGE_SLOTS,
    SlotPool,
    allocate_slots,
    lift_quarantine,
    make_slot_pool,
    quarantine_slots,
    release_slots,
    slots_per_page,
    split_into_pages,
)
from tests.support.node_harness import slots_in


def pages_of(runs, capacity):
    """Return the pages of a bitmap in which exactly the slots of `runs` are set."""
    size = slots_per_page(capacity)
    pages = [0] * -(-capacity // size)
    for number, bits in split_into_pages(runs, size):
        pages[number] |= bits
    return tuple(pages)


def taken(slots: SlotPool, count: int) -> tuple[SlotPool, Runs]:
    result = allocate_slots(slots, count)
    assert result is not None
    return result


def test_the_lowest_free_slots_are_taken_first_and_named_in_runs() -> None:
    slots, first = taken(make_slot_pool(5), 2)
    slots, second = taken(slots, 2)
    slots, third = taken(release_slots(slots, first), 3)
    assert (first, second, third) == (((0, 2),), ((2, 2),), ((0, 2), (4, 1)))


def test_a_group_gets_all_of_its_room_or_none() -> None:
    slots, _ = taken(make_slot_pool(3), 2)
    assert allocate_slots(slots, 2) is None
    assert slots.free_slots == 1


def test_taking_leaves_the_old_value_as_it_was() -> None:
    before = make_slot_pool(4)
    taken(before, 4)
    assert before == make_slot_pool(4)


def test_a_run_goes_on_from_page_to_page() -> None:
    size = 3 * PAGE_SLOTS + 5
    slots, first = taken(make_slot_pool(size), 10)
    slots, second = taken(slots, size - 10)
    assert (first, second) == (((0, 10),), ((10, size - 10),))
    assert release_slots(release_slots(slots, second), first) == make_slot_pool(size)


def test_however_large_a_tier_is_its_pages_are_few() -> None:
    for capacity in (1, PAGE_SLOTS**2 - 1, PAGE_SLOTS**2, 2**29, 2**33):
        assert capacity / slots_per_page(capacity) <= PAGE_SLOTS


@pytest.mark.parametrize(
    "back",
    [
        ((2, 1),),
        ((0, 1), (0, 1)),
        ((0, 2), (1, 1)),
        ((1, 2),),
        ((4, 1),),
        ((3, 2),),
        ((-1, 1),),
        ((0, 0),),
        ((1, -1),),
    ],
)
def test_a_slot_that_was_not_taken_is_never_given_back(back: Runs) -> None:
    slots, _ = taken(make_slot_pool(4), 2)
    with pytest.raises(InvariantViolation, match="USE-1"):
        release_slots(slots, back)


@pytest.mark.parametrize(
    "bad", [((3, 1),), ((0, 1), (3, 1)), ((4, 1),), ((-1, 1),), ((1, 1), (1, 1))]
)
def test_only_a_taken_slot_is_quarantined(bad: Runs) -> None:
    """A free slot counted as quarantined would be allocated, and released twice after the
    quarantine.
    """
    slots, _ = taken(make_slot_pool(4), 3)
    with pytest.raises(InvariantViolation, match="USE-1"):
        quarantine_slots(slots, bad)


def test_quarantined_slots_stay_used_until_they_are_lifted() -> None:
    slots, runs = taken(make_slot_pool(2), 2)
    slots = quarantine_slots(slots, runs)
    assert (slots.used, slots.quarantined, slots.free_slots) == (2, 2, 0)
    assert allocate_slots(slots, 1) is None
    assert lift_quarantine(slots, runs) == make_slot_pool(2)


@given(st.lists(st.integers(0, PAGE_SLOTS), max_size=40))
def test_no_slot_has_two_owners_whatever_is_taken_and_given(counts: list[int]) -> None:
    """Also, every free slot can be allocated, however fragmented the pool is."""
    slots = make_slot_pool(2 * PAGE_SLOTS + 8)
    owned: list[Runs] = []
    for count in counts:
        result = allocate_slots(slots, count)
        assert (result is None) == (count > slots.free_slots)
        if result is not None:
            slots = result[0]
            owned.append(result[1])
        elif owned:
            slots = release_slots(slots, owned.pop(len(counts) % len(owned)))
        numbers = [number for runs in owned for number in slots_in(runs)]
        assert len(numbers) == len(set(numbers)) == slots.used
        free = pages_of([run for runs in owned for run in runs], slots.capacity)
        assert all(page & other == 0 for page, other in zip(slots.free_bitmap, free, strict=True))
