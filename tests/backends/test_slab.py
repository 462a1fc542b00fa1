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


def make_sample_copy_in_dram(number: int, *slots: int) -> Sample:
    return make_sample(number, (40,) * len(slots), slots=slots, tier=Tier.DRAM)


@pytest.fixture
def dram_tier() -> Iterator[DramTier]:
    shared_tier = DramTier(4, "n1")
    yield shared_tier
    shared_tier.close()


def map_slab(tier: DramTier) -> Slab:
    """Map the tier's slab read-only, as another process would."""
    return Slab(mmap.mmap(tier.shared_fd, 0, mmap.MAP_SHARED, mmap.PROT_READ))


def read_from_slab(slab: Slab, wanted: Sample) -> GotGroup | None:
    entry = slab.find_entry(wanted.spec.group)
    return (
        None
        if entry is None
        else shared_memory._read_slab_entry(
            slab,
            NODE,
            entry,
            GetGroup(wanted.spec.group),
            partial(shared_memory._copy_blocks, None),
        )
    )


def test_published_copy_is_readable_in_slab_until_released(dram_tier: DramTier) -> None:
    slab = map_slab(dram_tier)
    first = make_sample_copy_in_dram(1, 2, 0)
    second = make_sample_copy_in_dram(2, 1)
    TierConformance.write(dram_tier, first)
    assert read_from_slab(slab, first) is None
    dram_tier.verify(first.instance, first.spec, first.manifest)
    TierConformance.put(dram_tier, second)
    result = read_from_slab(slab, first)
    assert result is not None
    assert (result.data, result.checksums, result.blocks) == (first.data, first.checksums, (0, 1))
    assert (
        result.route.node,
        result.route.copy,
        result.route.manifest,
        result.route.size_bytes,
    ) == ("n1", first.copy, first.manifest, 80)
    dram_tier.release(first.instance)
    assert read_from_slab(slab, first) is None
    assert read_from_slab(slab, second) is not None


def test_slab_read_of_corrupt_bytes_returns_nothing(dram_tier: DramTier) -> None:
    slab = map_slab(dram_tier)
    sample = make_sample_copy_in_dram(1, 3)
    TierConformance.put(dram_tier, sample)
    dram_tier._slab[3 * SLOT_BYTES] ^= 1
    assert read_from_slab(slab, sample) is None


def test_slab_lookup_finds_newest_copy(dram_tier: DramTier) -> None:
    slab = map_slab(dram_tier)
    old = make_sample_copy_in_dram(1, 0)
    new = evolve(
        old, instance=evolve(old.instance, copy=old.copy._replace(revision=9), slots=((1, 1),))
    )
    for each in (new, old):
        TierConformance.put(dram_tier, each)
    assert read_from_slab(slab, old).route.copy == new.copy  # type: ignore[union-attr]


def test_slab_reader_cannot_write(dram_tier: DramTier) -> None:
    slab = map_slab(dram_tier)
    with pytest.raises(TypeError):
        slab.data[0] = 1
    with pytest.raises(PermissionError):
        mmap.mmap(dram_tier.shared_fd, 0)


def test_slab_works_without_os_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, conda-forge's Python lacks `os.memfd_create`."""
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with closing(DramTier(4, "n1")) as tier:
        TierConformance.put(tier, make_sample_copy_in_dram(1, 0, 1))
        assert read_from_slab(map_slab(tier), make_sample_copy_in_dram(1, 0, 1))


def test_memory_without_slab_layout_is_refused() -> None:
    with pytest.raises(ValueError, match="layout is incompatible"):
        Slab(mmap.mmap(-1, 4096))


def test_slab_index_has_capacity_for_one_group_per_slot() -> None:
    tier = DramTier(512)
    samples = [make_sample_copy_in_dram(number, number) for number in range(512)]
    for each in samples:
        TierConformance.put(tier, each)
    slab = map_slab(tier)
    assert all(read_from_slab(slab, each) for each in samples)
    for each in samples:
        tier.release(each.instance)
    assert not any(slab._index), "index entries were not freed"


NEVER = 10**9


class AlwaysEqualChecksums(tuple[int, ...]):
    """Checksums that equal anything, so that only the stamp can detect a torn read."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = None  # type: ignore[assignment]


def run_interleaved(
    reader: Callable[[], Any], steps: list[Callable[[], None]], line_counts: tuple[int, ...]
) -> tuple[Any, int]:
    """Run `reader`, and interrupt it with `steps[i]` after it has executed `at[i]` source lines.

    Return the reader's result and the number of lines that it executed.
    """
    lines = 0
    pending = list(zip(line_counts, steps, strict=True))
    watched = {slab_module.__file__, shared_memory.__file__}

    def trace_line(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal lines
        if frame.f_code.co_filename not in watched:
            return None
        if event == "line":
            while pending and pending[0][0] <= lines:
                sys.settrace(None)
                pending.pop(0)[1]()
                sys.settrace(trace_line)
            lines += 1
        return trace_line

    before = sys.gettrace()
    sys.settrace(trace_line)
    try:
        return reader(), lines
    finally:
        sys.settrace(before)


OLD_SAMPLE, NEW_SAMPLE = make_sample_copy_in_dram(1, 0, 1), make_sample_copy_in_dram(2, 1, 0)
SMALL = make_sample_copy_in_dram(1, 0)
FRAGMENTED = make_sample(2, (SLOT_BYTES + 40,), slots=(0, 2), tier=Tier.DRAM)


def find_torn_reads(
    tier: DramTier, old: Sample = OLD_SAMPLE, new: Sample = NEW_SAMPLE
) -> Iterator[GotGroup]:
    """Yield each read result that is not one complete instance.

    The old instance is released, and a new one is written and sealed, at every pair of lines in the
    reader.
    """
    slab = map_slab(tier)
    new = evolve(new, spec=evolve(new.spec, group=old.spec.group))
    steps = [
        lambda: tier.release(old.instance),
        lambda: TierConformance.write(tier, new),
        lambda: tier.verify(new.instance, new.spec, new.manifest),
    ]
    TierConformance.put(tier, old)
    _, lines = run_interleaved(lambda: read_from_slab(slab, old), [], ())
    pairs = list(combinations_with_replacement([*range(lines), NEVER], 2))
    for at in [(i, i, j) for i, j in pairs] + [(i, j, j) for i, j in pairs]:
        result, _ = run_interleaved(lambda: read_from_slab(slab, old), steps, at)
        if result is not None and (result.route.copy, result.data) not in (
            (old.copy, old.data),
            (new.copy, new.data),
        ):
            yield result
        for each in (old, new):
            tier.release(each.instance)
        TierConformance.put(tier, old)


@pytest.mark.parametrize(("old", "new"), [(OLD_SAMPLE, NEW_SAMPLE), (SMALL, FRAGMENTED)])
def test_concurrent_changes_never_tear_a_slab_read(
    dram_tier: DramTier, old: Sample, new: Sample, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Checksums are disabled, so the stamp alone must detect each change."""
    monkeypatch.setattr(
        shared_memory, "compute_checksums", lambda name, data: AlwaysEqualChecksums()
    )
    assert not list(find_torn_reads(dram_tier, old, new))


WITHDRAW = Slab.unpublish_instance


def withdraw_instance_but_leave_it_visible(slab: Slab, instance: Instance) -> None:
    """Withdraw an instance, but leave its stamps and index entries visible to readers."""
    rows = bytes(slab._rows)
    index = slab._index.tolist()
    WITHDRAW(slab, instance)
    slab._rows[:] = rows
    slab._index[:] = array("I", index)


@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("is_still_valid", lambda *_: True),
        ("unpublish_instance", withdraw_instance_but_leave_it_visible),
    ],
)
def test_slab_read_is_torn_if_overwrite_detection_is_disabled(
    dram_tier: DramTier, name: str, fault: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        shared_memory, "compute_checksums", lambda name, data: AlwaysEqualChecksums()
    )
    monkeypatch.setattr(Slab, name, fault)
    assert next(find_torn_reads(dram_tier), None) is not None
