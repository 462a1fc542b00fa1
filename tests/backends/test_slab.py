"""Tests of a node's shared-memory slab: a direct reader gets one complete instance or nothing."""

import mmap
import os
import sys
from array import array
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import combinations_with_replacement
from types import FrameType
from typing import Any

import pytest
from attrs import evolve

from pinfold.backends.tiers import slab as slab_module
from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.slab import Slab
from pinfold.client import shared_memory
from pinfold.core.client.calls import GetGroup, GotGroup
from pinfold.core.effects import Instance
from pinfold.core.ids import SLOT_BYTES, Peer, Tier
from pinfold.testing.samples import Sample, make_sample
from pinfold.testing.tiers import TierConformance

NODE = Peer("tcp://127.0.0.1:1")


def sample(number: int, *slots: int) -> Sample:
    return make_sample(number, (40,) * len(slots), slots=slots, tier=Tier.DRAM)


@pytest.fixture
def tier() -> Iterator[DramTier]:
    made = DramTier(4, "n1")
    yield made
    made.close()


def mapped(tier: DramTier) -> Slab:
    """Map the tier's slab read-only, as another process would."""
    return Slab(mmap.mmap(tier.shared_fd, 0, mmap.MAP_SHARED, mmap.PROT_READ))


def read(slab: Slab, wanted: Sample) -> GotGroup | None:
    entry = slab.find_entry(wanted.spec.group)
    return (
        None
        if entry is None
        else shared_memory._read_entry(
            slab,
            NODE,
            entry,
            GetGroup(wanted.spec.group),
            partial(shared_memory._copy_blocks, None),
        )
    )


def test_what_is_sealed_is_found_until_it_is_released(tier: DramTier) -> None:
    slab, one, two = mapped(tier), sample(1, 2, 0), sample(2, 1)
    TierConformance.write(tier, one)
    assert read(slab, one) is None
    tier.verify(one.instance, one.spec, one.manifest)
    TierConformance.put(tier, two)
    got = read(slab, one)
    assert got is not None
    assert (got.data, got.checksums, got.blocks) == (one.data, one.checksums, (0, 1))
    assert (got.route.node, got.route.copy, got.route.manifest, got.route.size_bytes) == (
        "n1",
        one.copy,
        one.manifest,
        80,
    )
    tier.release(one.instance)
    assert read(slab, one) is None
    assert read(slab, two) is not None


def test_rotten_bytes_are_left_to_the_node(tier: DramTier) -> None:
    slab, one = mapped(tier), sample(1, 3)
    TierConformance.put(tier, one)
    tier._slab[3 * SLOT_BYTES] ^= 1
    assert read(slab, one) is None


def test_the_newest_copy_of_a_group_is_found(tier: DramTier) -> None:
    slab, old = mapped(tier), sample(1, 0)
    new = evolve(
        old, instance=evolve(old.instance, copy=old.copy._replace(revision=9), slots=((1, 1),))
    )
    for each in (new, old):
        TierConformance.put(tier, each)
    assert read(slab, old).route.copy == new.copy  # type: ignore[union-attr]


def test_a_reader_can_not_write(tier: DramTier) -> None:
    slab = mapped(tier)
    with pytest.raises(TypeError):
        slab.data[0] = 1
    with pytest.raises(PermissionError):
        mmap.mmap(tier.shared_fd, 0)


def test_a_python_without_the_word_for_it_shares_memory_as_well(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """For example, conda-forge's Python lacks `os.memfd_create`."""
    monkeypatch.delattr(os, "memfd_create")
    with closing(DramTier(4, "n1")) as tier:
        TierConformance.put(tier, sample(1, 0, 1))
        assert read(mapped(tier), sample(1, 0, 1))


def test_other_memory_is_no_slab() -> None:
    with pytest.raises(ValueError, match="layout is incompatible"):
        Slab(mmap.mmap(-1, 4096))


def test_as_many_groups_as_slots_are_found() -> None:
    tier = DramTier(512)
    samples = [sample(number, number) for number in range(512)]
    for each in samples:
        TierConformance.put(tier, each)
    slab = mapped(tier)
    assert all(read(slab, each) for each in samples)
    for each in samples:
        tier.release(each.instance)
    assert not any(slab._index), "index entries were not freed"


NEVER = 10**9


class AllEqual(tuple[int, ...]):
    """Checksums that equal anything, so that only the stamp can detect a torn read."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = None  # type: ignore[assignment]


def disturbed(
    reader: Callable[[], Any], steps: list[Callable[[], None]], at: tuple[int, ...]
) -> tuple[Any, int]:
    """Run `reader`, and run `steps[i]` before its line number `at[i]`.

    Return the reader's result and the number of lines that it executed.
    """
    lines, left = 0, list(zip(at, steps, strict=True))
    watched = {slab_module.__file__, shared_memory.__file__}

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal lines
        if frame.f_code.co_filename not in watched:
            return None
        if event == "line":
            while left and left[0][0] <= lines:
                sys.settrace(None)
                left.pop(0)[1]()
                sys.settrace(trace)
            lines += 1
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        return reader(), lines
    finally:
        sys.settrace(before)


ONE, OTHER = sample(1, 0, 1), sample(2, 1, 0)
SMALL, IN_PIECES = sample(1, 0), make_sample(2, (SLOT_BYTES + 40,), slots=(0, 2), tier=Tier.DRAM)


def mixtures(tier: DramTier, old: Sample = ONE, new: Sample = OTHER) -> Iterator[GotGroup]:
    """Yield each read result that is not one complete instance.

    The old instance is released, and a new one is written and sealed, at every pair of lines in the
    reader.
    """
    slab, new = mapped(tier), evolve(new, spec=evolve(new.spec, group=old.spec.group))
    steps = [
        lambda: tier.release(old.instance),
        lambda: TierConformance.write(tier, new),
        lambda: tier.verify(new.instance, new.spec, new.manifest),
    ]
    TierConformance.put(tier, old)
    _, lines = disturbed(lambda: read(slab, old), [], ())
    pairs = list(combinations_with_replacement([*range(lines), NEVER], 2))
    for at in [(i, i, j) for i, j in pairs] + [(i, j, j) for i, j in pairs]:
        got, _ = disturbed(lambda: read(slab, old), steps, at)
        if got is not None and (got.route.copy, got.data) not in (
            (old.copy, old.data),
            (new.copy, new.data),
        ):
            yield got
        for each in (old, new):
            tier.release(each.instance)
        TierConformance.put(tier, old)


@pytest.mark.parametrize(("old", "new"), [(ONE, OTHER), (SMALL, IN_PIECES)])
def test_whatever_changes_under_a_reader_he_gets_one_whole_instance(
    tier: DramTier, old: Sample, new: Sample, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Checksums are disabled, so the stamp alone must detect each change."""
    monkeypatch.setattr(shared_memory, "compute_checksums", lambda name, data: AllEqual())
    assert not list(mixtures(tier, old, new))


WITHDRAW = Slab.withdraw_instance


def stamps_stay(slab: Slab, instance: Instance) -> None:
    """Withdraw an instance, but leave its stamps and index entries visible to readers."""
    rows, index = bytes(slab._rows), slab._index.tolist()
    WITHDRAW(slab, instance)
    slab._rows[:] = rows
    slab._index[:] = array("I", index)


@pytest.mark.parametrize(
    ("name", "fault"), [("is_still_valid", lambda *_: True), ("withdraw_instance", stamps_stay)]
)
def test_without_a_second_look_he_would_not(
    tier: DramTier, name: str, fault: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_memory, "compute_checksums", lambda name, data: AllEqual())
    monkeypatch.setattr(Slab, name, fault)
    assert next(mixtures(tier), None) is not None
