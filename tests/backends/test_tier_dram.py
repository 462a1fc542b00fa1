"""Tests of the DRAM tier, and of the checksums that all tiers share."""

import mmap
import os
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event
from typing import Any

import numpy
import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from pinfold.backends import checksums as checksums
from pinfold.backends.tier import (
    ByteTier,
    TierCorrupt,
    TierLost,
    TierRefused,
    split_into_adjacent_blocks,
)
from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.memory_tier import PhantomTier
from pinfold.backends.tiers.pages import HUGE_PAGE_BYTES, prefault_pages
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import Runs, Tier, manifest_hash
from pinfold.testing.samples import Sample, make_sample
from pinfold.testing.tiers import TierConformance, expect_error
from tests.support.measuring import list_mappings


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


def make_sample_copy_in_dram(number: int, slots: tuple[int, ...]) -> Sample:
    return make_sample(number, (100, 60), slots=slots, tier=Tier.DRAM)


def test_occupied_dram_slot_is_never_reassigned() -> None:
    tier = DramTier(4)
    first = make_sample_copy_in_dram(1, (0, 1))
    second = make_sample_copy_in_dram(2, (1, 2))
    TierConformance.put(tier, first)
    with pytest.raises(InvariantViolation, match="USE-1"):
        TierConformance.write(tier, second)
    TierConformance.assert_readable(tier, first)
    tier.release(first.instance)
    TierConformance.put(tier, second)
    TierConformance.assert_readable(tier, second)


def test_duplicate_slot_raises_and_reserves_nothing() -> None:
    tier = DramTier(4)
    with pytest.raises(InvariantViolation, match="USE-1"):
        TierConformance.write(tier, make_sample_copy_in_dram(1, (3, 3)))
    TierConformance.put(tier, make_sample_copy_in_dram(2, (3, 2)))


@pytest.mark.parametrize(
    ("sample", "message"),
    [
        (make_sample_copy_in_dram(1, (0,)), "need 2 slots, not 1"),
        (make_sample_copy_in_dram(1, (0, 4)), "slots 4 to 4 are not in a slab of 4"),
        (make_sample(1, (4_097,), slots=(0,)), "need 2 slots, not 1"),
    ],
)
def test_copy_that_does_not_fit_its_dram_slots_is_refused(sample: Sample, message: str) -> None:
    tier = DramTier(4)
    assert message in str(expect_error(TierRefused, TierConformance.write, tier, sample))
    assert tier.copies() == ()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.own_process
def test_forked_child_does_not_map_the_slab() -> None:
    tier = DramTier(4)
    tier._prefault_thread.join()  # this thread also holds a reference to the slab's memory
    inode = os.fstat(tier.shared_fd).st_ino
    child = os.fork()
    if child == 0:
        os._exit(bool(list_mappings(inode)))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert list_mappings(inode)
    tier.close()


def test_dram_tier_without_slots_is_refused() -> None:
    expect_error(TierRefused, DramTier, 0)


@pytest.mark.parametrize(
    "runs",
    [((0, 4),), ((3, 1), (0, 3)), ((1, 2), (5, 1), (3, 1)), ((7, 1), (5, 1), (3, 1), (1, 1))],
)
def test_blocks_can_use_any_slot_layout(runs: Runs) -> None:
    """Blocks are stored in order, each from the start of a slot, contiguously or in pieces."""
    tier = DramTier(8)
    sample = make_sample(1, (5_000, 100, 4_096), tier=Tier.DRAM)
    sample = evolve(sample, instance=evolve(sample.instance, slots=runs))
    TierConformance.put(tier, sample)
    TierConformance.assert_readable(tier, sample)


def test_dram_write_requires_contiguous_buffer() -> None:
    tier = DramTier(4)
    sample = make_sample(1, (96,), slots=(0,))
    shaped = numpy.frombuffer(sample.data[0], dtype=numpy.float32).reshape(4, 6)
    expect_error(
        TierRefused,
        tier.write,
        sample.instance,
        sample.spec,
        (0,),
        sample.checksums,
        (shaped[:, ::2],),
    )
    tier.write(sample.instance, sample.spec, (0,), sample.checksums, (shaped,))
    tier.verify(sample.instance, sample.spec, sample.manifest)
    TierConformance.assert_readable(tier, sample)


def test_tier_that_stores_no_data_gives_same_manifest_as_real_data() -> None:
    tier = PhantomTier()
    sample = make_sample(1)
    tier.write(sample.instance, sample.spec, (0, 1, 2), sample.checksums[:3], ())
    expect_error(TierLost, tier.verify, sample.instance, sample.spec, sample.manifest)
    tier.write(sample.instance, sample.spec, (3,), sample.checksums[3:], ())
    expect_error(TierLost, tier.load, sample.instance, sample.spec, (0,))
    assert tier.verify(sample.instance, sample.spec, sample.manifest) == sample.manifest
    assert tier.load(sample.instance, sample.spec, (2, 0)) == (
        (sample.checksums[2], sample.checksums[0]),
        (),
    )
    assert tier.scan().found[0].checksums == sample.checksums
    expect_error(TierRefused, tier.write, sample.instance, sample.spec, (0,), (), ())
    tier.release(sample.instance)
    assert tier.copies() == ()


def test_checksums_fit_63_bits_and_differ_by_algorithm() -> None:
    data: list[Any] = [b"", b"a", bytes(1000), memoryview(b"abc")]
    assert checksums.compute_checksums("crc32", data) == tuple(zlib.crc32(each) for each in data)
    fast = checksums.compute_checksums("xxh3", data)
    assert all(0 <= each < 2**63 for each in fast)
    assert len(set(fast)) == 4
    assert checksums.CHECKSUM_NAMES == ("crc32", "xxh3", "dot63")


def test_unknown_checksum_error_names_it() -> None:
    assert "'md5'" in str(expect_error(TierRefused, checksums.get_checksum_function, "md5"))


def test_missing_checksum_library_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checksums, "_functions", {})
    monkeypatch.setitem(sys.modules, "xxhash", None)
    assert "pip install '.[tiers]' in a clone" in str(
        expect_error(TierRefused, checksums.get_checksum_function, "xxh3")
    )
    checksums.get_checksum_function("crc32")


@given(
    st.lists(st.integers(0, 50), max_size=30),
    st.lists(st.integers(0, 100), max_size=60),
    st.integers(1, 200),
)
def test_blocks_are_split_into_consecutive_ranges_within_size_limit(
    sizes: list[int], picks: list[int], bytes_max: int
) -> None:
    blocks = [pick % len(sizes) for pick in picks] if sizes else []
    runs = list(split_into_adjacent_blocks(sizes, blocks, bytes_max))
    assert [block for run in runs for block in run] == blocks
    for run in runs:
        assert run == list(range(run[0], run[0] + len(run)))
        assert len(run) == 1 or sum(sizes[block] for block in run) <= bytes_max


def test_lent_blocks_are_sent_from_their_slots_until_the_release() -> None:
    tier = DramTier(4)
    sample = make_sample(1, (100, 4_096, 60), slots=(2, 0, 3), tier=Tier.DRAM)
    TierConformance.put(tier, sample)
    checksums, data = tier.load(sample.instance, sample.spec, (2, 0, 1))
    sealed, lent = tier.lend_blocks(sample.instance, sample.spec, (2, 0, 1))
    assert {type(piece.obj) for block in lent for piece in block.pieces} == {mmap.mmap}
    assert (sealed, list(map(bytes, lent))) == (checksums, list(data))
    tier.release(sample.instance)
    assert list(map(bytes, lent)) == [bytes(60), bytes(100), bytes(4_096)]


@pytest.mark.parametrize(
    ("algorithm", "checksum", "error"), [("crc32", -1, TierCorrupt), ("unknown", 1, TierRefused)]
)
def test_unverified_seal_refuses_an_impossible_checksum(algorithm, checksum, error):
    sample = make_sample_copy_in_dram(1, (0, 1))
    sums = (checksum,) * 2
    instance = sample.instance
    spec = evolve(sample.spec, checksum=algorithm)
    with closing(DramTier(2)) as tier:
        tier.write(instance, spec, (0, 1), sums, tier.expose(instance, spec, (0, 1))[1])
        with pytest.raises(error):
            tier.seal_unverified(instance, spec, manifest_hash(algorithm, spec.sizes, sums))


@pytest.mark.parametrize("size", [0, 1 << 30])
def test_writer_cannot_resize_the_slab(size):
    with (
        closing(DramTier(4)) as tier,
        os.fdopen(tier.open_for_writing(), "wb") as file,
        pytest.raises(PermissionError),
    ):
        file.truncate(size)


def test_direct_write_allocates_no_page(monkeypatch):
    """The kernel would charge the page to the writer's container."""
    monkeypatch.setattr("pinfold.backends.tiers.dram.prefault_pages", lambda *_: None)
    sample = make_sample(1, (50_000,), slots=tuple(range(13)), tier=Tier.DRAM)
    with closing(DramTier(64)) as tier, os.fdopen(tier.open_for_writing(), "wb") as file:
        tier.expose(sample.instance, sample.spec, [0])
        ((start, end),) = tier.locate_in_file(sample.instance, [0])
        allocated = os.fstat(file.fileno()).st_blocks
        os.pwrite(file.fileno(), b"x" * (end - start), start)
        assert os.fstat(file.fileno()).st_blocks == allocated


def test_prefaulting_keeps_the_threads_priority():
    """On a busy host, a thread of low priority would keep the GIL from the node for seconds."""

    def measure_priority_change():
        before = os.getpriority(os.PRIO_PROCESS, 0)  # on Linux, that of the calling thread
        with mmap.mmap(-1, HUGE_PAGE_BYTES) as memory:
            prefault_pages(memory, lambda: False, Event())
        return os.getpriority(os.PRIO_PROCESS, 0) - before

    with ThreadPoolExecutor() as pool:
        assert pool.submit(measure_priority_change).result() == 0
