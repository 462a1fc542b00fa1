"""The slot allocator never hands out a slot that is in use or quarantined."""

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
from tests.support.node_harness import slot_numbers


def make_bitmap(runs, capacity):
    """Return the pages of a bitmap in which exactly the slot ranges `runs` are set."""
    size = slots_per_page(capacity)
    pages = [0] * -(-capacity // size)
    for number, bits in split_into_pages(runs, size):
        pages[number] |= bits
    return tuple(pages)


def allocate_or_fail(slots: SlotPool, count: int) -> tuple[SlotPool, Runs]:
    result = allocate_slots(slots, count)
    assert result is not None
    return result


def test_allocator_returns_lowest_free_slots_as_ranges() -> None:
    slots, first = allocate_or_fail(make_slot_pool(5), 2)
    slots, second = allocate_or_fail(slots, 2)
    slots, third = allocate_or_fail(release_slots(slots, first), 3)
    assert (first, second, third) == (((0, 2),), ((2, 2),), ((0, 2), (4, 1)))


def test_allocation_is_all_or_nothing() -> None:
    slots, _ = allocate_or_fail(make_slot_pool(3), 2)
    assert allocate_slots(slots, 2) is None
    assert slots.free_slots == 1


def test_allocation_does_not_mutate_the_pool() -> None:
    before = make_slot_pool(4)
    allocate_or_fail(before, 4)
    assert before == make_slot_pool(4)


def test_allocated_slot_range_can_span_bitmap_pages() -> None:
    size = 3 * PAGE_SLOTS + 5
    slots, first = allocate_or_fail(make_slot_pool(size), 10)
    slots, second = allocate_or_fail(slots, size - 10)
    assert (first, second) == (((0, 10),), ((10, size - 10),))
    assert release_slots(release_slots(slots, second), first) == make_slot_pool(size)


def test_bitmap_page_count_is_bounded() -> None:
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
def test_releasing_unallocated_slots_raises(back: Runs) -> None:
    slots, _ = allocate_or_fail(make_slot_pool(4), 2)
    with pytest.raises(InvariantViolation, match=r"^USE-1"):
        release_slots(slots, back)


@pytest.mark.parametrize(
    "bad", [((3, 1),), ((0, 1), (3, 1)), ((4, 1),), ((-1, 1),), ((1, 1), (1, 1))]
)
def test_quarantining_unallocated_slots_raises(bad: Runs) -> None:
    """Otherwise a slot could be both free and quarantined, and later be released twice."""
    slots, _ = allocate_or_fail(make_slot_pool(4), 3)
    with pytest.raises(InvariantViolation, match=r"^USE-1"):
        quarantine_slots(slots, bad)


def test_quarantined_slots_stay_used_until_quarantine_is_lifted() -> None:
    slots, runs = allocate_or_fail(make_slot_pool(2), 2)
    slots = quarantine_slots(slots, runs)
    assert (slots.used, slots.quarantined, slots.free_slots) == (2, 2, 0)
    assert allocate_slots(slots, 1) is None
    assert lift_quarantine(slots, runs) == make_slot_pool(2)


@given(st.lists(st.integers(0, PAGE_SLOTS), max_size=40))
def test_allocated_slots_never_overlap(counts: list[int]) -> None:
    """The test also checks that every free slot can be allocated, however fragmented the pool
    is.
    """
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
        numbers = [number for runs in owned for number in slot_numbers(runs)]
        assert len(numbers) == len(set(numbers)) == slots.used
        free = make_bitmap([run for runs in owned for run in runs], slots.capacity)
        assert all(page & other == 0 for page, other in zip(slots.free_bitmap, free, strict=True))


@pytest.mark.parametrize(
    ("capacity", "size"), [(0, 4_096), (2**24 - 1, 4_096), (2**24, 8_192), (2**25, 16_384)]
)
def test_page_size_doubles_to_keep_4096_pages(capacity: int, size: int) -> None:
    assert slots_per_page(capacity) == size


def test_new_pool_has_one_free_bit_per_slot() -> None:
    page = 2**4_096 - 1
    assert make_slot_pool(4_096) == SlotPool(4_096, (page,), 0, 0, 0)
    assert make_slot_pool(8_195) == SlotPool(8_195, (page, page, 0b111), 0, 0, 0)


def test_each_operation_changes_only_its_own_counters() -> None:
    pool = SlotPool(8, (0b11011010,), 3, 1, 2)
    runs = ((1, 1), (3, 2), (6, 1))
    allocated = SlotPool(8, (0b10000000,), 7, 1, 2)
    quarantined = SlotPool(8, (0b10000000,), 7, 5, 2)
    assert allocate_slots(pool, 0) == (pool, ())
    assert allocate_slots(pool, 4) == (allocated, runs)
    assert quarantine_slots(allocated, runs) == quarantined
    assert release_slots(allocated, runs[::-1]) == lift_quarantine(quarantined, runs) == pool


def test_range_across_pages_is_merged_only_with_the_last_range() -> None:
    pool = SlotPool(4_099, (1 << 4_095 | 0b101, 0b111), 4_093)
    assert allocate_slots(pool, 5) == (
        SlotPool(4_099, (0, 0b100), 4_098),
        ((0, 1), (2, 1), (4_095, 3)),
    )
    assert list(split_into_pages([(3, 6), (1, 1)], 4)) == [(0, 8), (1, 15), (2, 1), (0, 2)]


@pytest.mark.parametrize("runs", [((-1, 1),), ((0, 0),), ((3, 2),), ((0, 2), (1, 1))])
def test_invalid_range_is_rejected_even_in_a_full_pool(runs: Runs) -> None:
    with pytest.raises(InvariantViolation, match=r"^USE-1: freed slots"):
        release_slots(SlotPool(4, (0,), 4), runs)
