"""Tests of the DRAM tier, and of the checksums that all tiers share."""

import os
import sys
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy
import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from pinfold.backends import checksums as sums
from pinfold.backends.tier import ByteTier, TierLost, TierRefused, split_into_runs
from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.memory_tier import PhantomTier
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import Runs, Tier
from pinfold.testing.samples import Sample, make_sample
from pinfold.testing.tiers import TierConformance, expect_error
from pinfold.transport.queues import build_payload_frames, copy_if_borrowed, parse_payload_frame


class TestDramTier(TierConformance):
    """The conformance suite on the DRAM tier, with the default checksum."""

    slots = 64
    tier = Tier.DRAM

    def open_tier(self) -> ByteTier:
        return DramTier(self.slots)

    def turn_a_bit(self, tier: ByteTier, sample: Sample, block: int) -> None:
        assert isinstance(tier, DramTier)
        tier._slab[tier._block_pieces[sample.copy, sample.instance.slots][block][0][0]] ^= 1


class TestDramTierWithXxh3(TestDramTier):
    """The conformance suite on the DRAM tier, with the faster xxh3 checksum."""

    checksum = "xxh3"


def sample(number: int, slots: tuple[int, ...]) -> Sample:
    return make_sample(number, (100, 60), slots=slots, tier=Tier.DRAM)


def test_a_slot_that_still_has_bytes_is_never_given_away() -> None:
    tier, one, two = DramTier(4), sample(1, (0, 1)), sample(2, (1, 2))
    TierConformance.put(tier, one)
    with pytest.raises(InvariantViolation, match="USE-1"):
        TierConformance.write(tier, two)
    TierConformance.assert_readable(tier, one)
    tier.release(one.instance)
    TierConformance.put(tier, two)
    TierConformance.assert_readable(tier, two)


def test_one_slot_twice_is_a_bug_and_nothing_is_taken() -> None:
    tier = DramTier(4)
    with pytest.raises(InvariantViolation, match="USE-1"):
        TierConformance.write(tier, sample(1, (3, 3)))
    TierConformance.put(tier, sample(2, (3, 2)))


@pytest.mark.parametrize(
    ("made", "sentence"),
    [
        (sample(1, (0,)), "need 2 slots, not 1"),
        (sample(1, (0, 4)), "slots 4 to 4 are not in a slab of 4"),
        (make_sample(1, (4_097,), slots=(0,)), "need 2 slots, not 1"),
    ],
)
def test_what_does_not_fit_the_slab_is_refused(made: Sample, sentence: str) -> None:
    tier = DramTier(4)
    assert sentence in str(expect_error(TierRefused, TierConformance.write, tier, made))
    assert tier.copies() == ()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_does_not_keep_the_slab() -> None:
    tier = DramTier(4)
    tier._prefault_thread.join()  # this thread also holds a reference to the slab's memory
    inode = os.fstat(tier.shared_fd).st_ino
    child = os.fork()
    if child == 0:
        os._exit(f" {inode} " in Path("/proc/self/maps").read_text())
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert f" {inode} " in Path("/proc/self/maps").read_text()
    tier.close()


def test_a_slab_without_slots_is_refused() -> None:
    expect_error(TierRefused, DramTier, 0)


@pytest.mark.parametrize(
    "runs",
    [((0, 4),), ((3, 1), (0, 3)), ((1, 2), (5, 1), (3, 1)), ((7, 1), (5, 1), (3, 1), (1, 1))],
)
def test_blocks_lie_in_any_slots(runs: Runs) -> None:
    """Blocks are stored in order, each from the start of a slot, contiguously or in pieces."""
    tier, one = DramTier(8), make_sample(1, (5_000, 100, 4_096), tier=Tier.DRAM)
    one = evolve(one, instance=evolve(one.instance, slots=runs))
    TierConformance.put(tier, one)
    TierConformance.assert_readable(tier, one)


def test_any_contiguous_buffer_is_taken_and_no_other() -> None:
    tier, one = DramTier(4), make_sample(1, (96,), slots=(0,))
    shaped = numpy.frombuffer(one.data[0], dtype=numpy.float32).reshape(4, 6)
    expect_error(
        TierRefused, tier.write, one.instance, one.spec, (0,), one.checksums, (shaped[:, ::2],)
    )
    tier.write(one.instance, one.spec, (0,), one.checksums, (shaped,))
    tier.verify(one.instance, one.spec, one.manifest)
    TierConformance.assert_readable(tier, one)


def test_phantom_bytes_have_the_same_manifest_as_real_ones() -> None:
    tier, one = PhantomTier(), make_sample(1)
    tier.write(one.instance, one.spec, (0, 1, 2), one.checksums[:3], ())
    expect_error(TierLost, tier.verify, one.instance, one.spec, one.manifest)
    tier.write(one.instance, one.spec, (3,), one.checksums[3:], ())
    expect_error(TierLost, tier.load, one.instance, one.spec, (0,))
    assert tier.verify(one.instance, one.spec, one.manifest) == one.manifest
    assert tier.load(one.instance, one.spec, (2, 0)) == ((one.checksums[2], one.checksums[0]), ())
    assert tier.scan().found[0].checksums == one.checksums
    expect_error(TierRefused, tier.write, one.instance, one.spec, (0,), (), ())
    tier.release(one.instance)
    assert tier.copies() == ()


def test_checksums_fit_63_bits_and_differ_by_algorithm() -> None:
    data: list[Any] = [b"", b"a", bytes(1000), memoryview(b"abc")]
    assert sums.compute_checksums("crc32", data) == tuple(zlib.crc32(each) for each in data)
    fast = sums.compute_checksums("xxh3", data)
    assert all(0 <= each < 2**63 for each in fast)
    assert len(set(fast)) == 4
    assert sums.CHECKSUM_NAMES == ("crc32", "xxh3", "dot63")


def test_an_unknown_checksum_is_refused_by_name() -> None:
    assert "'md5'" in str(expect_error(TierRefused, sums.get_checksum_function, "md5"))


def test_a_missing_library_is_one_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sums, "_functions", {})
    monkeypatch.setitem(sys.modules, "xxhash", None)
    assert "pip install 'pinfold[tiers]'" in str(
        expect_error(TierRefused, sums.get_checksum_function, "xxh3")
    )
    sums.get_checksum_function("crc32")


@given(
    st.lists(st.integers(0, 50), max_size=30),
    st.lists(st.integers(0, 100), max_size=60),
    st.integers(1, 200),
)
def test_runs_keep_the_order_and_the_bound(
    sizes: list[int], picks: list[int], bytes_max: int
) -> None:
    blocks = [pick % len(sizes) for pick in picks] if sizes else []
    cut = list(split_into_runs(sizes, blocks, bytes_max))
    assert [block for run in cut for block in run] == blocks
    for run in cut:
        assert run == list(range(run[0], run[0] + len(run)))
        assert len(run) == 1 or sum(sizes[block] for block in run) <= bytes_max


def test_copies_can_be_sent_from_where_they_are() -> None:
    """Loaded blocks are sent without another copy only once, and only all together and in order."""
    tier, one = DramTier(4), make_sample(1, (100, 4_096, 60), slots=(0, 1, 2), tier=Tier.DRAM)
    TierConformance.put(tier, one)
    _, data = tier.load(one.instance, one.spec, (0, 1, 2))

    def is_sent_in_place(frame: Sequence[Any]) -> bool:
        (shot,) = build_payload_frames([list(frame)], 7)
        assert parse_payload_frame(memoryview(copy_if_borrowed(shot))) == (1, 7, b"".join(frame))
        return isinstance(shot, memoryview)

    assert [is_sent_in_place(frame) for frame in (data[::-1], data[:2], data, data)] == [
        False,
        False,
        True,
        False,
    ]
