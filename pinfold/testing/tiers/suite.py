"""The conformance suite for all tiers, and a runner that needs no pytest."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path
from threading import Thread
from typing import Any
from unittest import SkipTest

from attrs import evolve

from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tier import (
    ByteTier,
    Found,
    TierCorrupt,
    TierError,
    TierFull,
    TierLost,
    TierRefused,
)
from pinfold.core.effects import Instance
from pinfold.core.ids import Runs, Tier
from pinfold.core.requests import Payload
from pinfold.testing.samples import Sample, list_installed_checksums, make_run_sample, make_sample


def expect_error(
    error: type[TierError] | tuple[type[TierError], ...], call: Callable[..., Any], *args: Any
) -> TierError:
    """Assert that `call(*args)` raises `error`, and return the raised exception."""
    try:
        result = call(*args)
    except error as raised:
        return raised
    except Exception as raised:
        raise AssertionError(f"expected {error}, got {type(raised).__name__}: {raised}") from raised
    raise AssertionError(f"expected {error}, but the call returned {result!r}")


def seal_sample(tier: ByteTier, sample: Sample) -> bytes:
    return tier.verify(sample.instance, sample.spec, sample.manifest)


def load_sample(tier: ByteTier, sample: Sample, *blocks: int) -> tuple[tuple[int, ...], Payload]:
    return tier.load(sample.instance, sample.spec, blocks or sample.blocks)


def _write_zeros(tier: ByteTier, sample: Sample) -> None:
    zeros = tuple(bytes(len(block)) for block in sample.data)
    sums = compute_checksums(sample.spec.checksum, zeros)
    tier.write(sample.instance, sample.spec, sample.blocks, sums, zeros)


class TierConformance:
    """The conformance suite for all tiers.

    Override `open_tier` and `turn_a_bit`; set `slots` if instances need slots.
    """

    slots = 0
    """The number of slots in the tier that `open_tier` returns (at least 24).

    0 means that the tier has no slots and identifies instances by copy ID.
    """
    checksum = "crc32"
    tier = Tier.SSD

    folder: Path
    """An empty temporary folder for the current test."""

    def open_tier(self) -> ByteTier:
        """Return a new, empty tier. Called once per test; blocks have at most 128 bytes."""
        raise AssertionError(f"{type(self).__name__} must implement `open_tier`")

    def turn_a_bit(self, tier: ByteTier, sample: Sample, block: int) -> None:
        """Flip one stored bit of a block, bypassing the tier's own code."""
        raise AssertionError(f"{type(self).__name__} must implement `turn_a_bit`")

    def open_small_tier(self) -> ByteTier | None:
        """Return a tier with capacity for one test copy but not two.

        Return None if the tier does not enforce a capacity itself, because the node allocates its
        slots.
        """
        return None

    def setup_method(self) -> None:
        self._temp_dir = tempfile.TemporaryDirectory(prefix="pinfold-kit-")
        self.folder = Path(self._temp_dir.name)
        self._open_tiers: list[ByteTier] = []
        self._next_slot = 0

    def teardown_method(self) -> None:
        for tier in self._open_tiers:
            tier.close()
        self._temp_dir.cleanup()

    def fresh(self) -> ByteTier:
        """Open a tier with `open_tier`, and close it at the end of the test."""
        return self.keep(self.open_tier())

    def keep(self, tier: ByteTier) -> ByteTier:
        """Register `tier` to be closed at the end of the test, and return it."""
        self._open_tiers.append(tier)
        return tier

    def sample(self, number: int, sizes: tuple[int, ...] = (), slots: Runs | None = None) -> Sample:
        """Build a test copy whose ID and data are derived from `number`.

        In a tier that has slots, the copy is placed in `slots`, or in unused slots if `slots` is
        None.
        """
        sample = make_sample(number, sizes, checksum=self.checksum, tier=self.tier)
        return self._assign_slots(sample, slots)

    def _make_runs(self) -> list[Sample]:
        """Build a small run as a client writes it, for each checksum algorithm."""
        return [
            self._assign_slots(
                make_run_sample(number, (90 + number, 41), chunks=3, checksum=name, tier=self.tier)
            )
            for number, name in enumerate(list_installed_checksums())
        ]

    def _assign_slots(self, sample: Sample, slots: Runs | None = None) -> Sample:
        if not self.slots:
            return sample
        if slots is None:
            slots = tuple([(self._next_slot + slot, 1) for slot in range(sample.spec.slots)])
            self._next_slot += sample.spec.slots
        return evolve(sample, instance=Instance(sample.copy, self.tier, slots))

    @staticmethod
    def write(tier: ByteTier, sample: Sample, blocks: tuple[int, ...] | None = None) -> None:
        """Write `blocks` of the sample (all if None) without sealing it."""
        blocks = sample.blocks if blocks is None else blocks
        sums = tuple(sample.checksums[block] for block in blocks)
        data = tuple(sample.data[block] for block in blocks)
        tier.write(sample.instance, sample.spec, blocks, sums, data)

    @classmethod
    def put(cls, tier: ByteTier, sample: Sample) -> None:
        """Write all blocks of the sample and seal it."""
        cls.write(tier, sample)
        assert seal_sample(tier, sample) == sample.manifest

    @staticmethod
    def assert_readable(tier: ByteTier, sample: Sample) -> None:
        sums, data = load_sample(tier, sample)
        assert [bytes(buffer) for buffer in data] == list(sample.data)
        assert tuple(sums) == sample.checksums

    def _assert_kept_whole(self, tier: ByteTier, samples: list[Sample]) -> None:
        for sample in samples:
            expected = Found(sample.copy, sample.spec, sample.manifest, sample.checksums)
            assert tier.find(sample.copy, verify_bytes=False) == expected
            assert expected in tier.scan().found
            self.assert_readable(tier, sample)

    @staticmethod
    def assert_gone(tier: ByteTier, sample: Sample) -> None:
        expect_error(TierLost, load_sample, tier, sample)
        expect_error(TierLost, seal_sample, tier, sample)
        assert sample.copy not in [found.copy for found in tier.scan().found]
        assert sample.copy not in tier.copies()

    def test_what_was_written_is_what_is_loaded(self) -> None:
        """`load` returns the written blocks and their checksums, in the requested order."""
        tier = self.fresh()
        sample = self.sample(1)
        self.write(tier, sample, (2,))
        self.write(tier, sample, (3, 0, 1))
        seal_sample(tier, sample)
        self.assert_readable(tier, sample)
        sums, data = load_sample(tier, sample, 3, 0, 3)
        assert [bytes(buffer) for buffer in data] == [
            sample.data[3],
            sample.data[0],
            sample.data[3],
        ]
        assert tuple(sums) == (sample.checksums[3], sample.checksums[0], sample.checksums[3])
        assert tier.load(sample.instance, sample.spec, ()) == ((), ())

    def test_runs_keep_their_whole_spec_with_every_checksum(self) -> None:
        """Runs as clients write them keep each field of their spec, whatever their checksum."""
        tier = self.fresh()
        runs = self._make_runs()
        for run in runs:
            self.put(tier, run)
        self._assert_kept_whole(tier, runs)

    def test_a_part_is_loaded_and_verified_alone(self) -> None:
        """Adjacent blocks from the middle of a run load, even if another block is corrupt.

        A tier that can only verify whole copies works too, but its short hits cost more.
        """
        tier = self.fresh()
        sample = self.sample(1, (64,) * 8)
        self.put(tier, sample)
        assert tuple(load_sample(tier, sample, 3, 4)[0]) == sample.checksums[3:5]
        self.turn_a_bit(tier, sample, 5)
        try:
            _, data = load_sample(tier, sample, 3, 4)
        except (TierCorrupt, TierLost):
            raise SkipTest("this tier reads more than the requested blocks") from None
        assert tuple(map(bytes, data)) == sample.data[3:5]

    def test_a_block_written_again_before_sealing_is_replaced(self) -> None:
        """Rewriting a block before `verify` replaces the block's earlier data."""
        tier = self.fresh()
        sample = self.sample(1)
        _write_zeros(tier, sample)
        self.put(tier, sample)
        self.assert_readable(tier, sample)

    def test_copies_never_see_each_others_bytes(self) -> None:
        """Interleaved writes to copies with equal block sizes do not mix their data."""
        tier = self.fresh()
        samples = [self.sample(number, (100, 50)) for number in range(1, 5)]
        for sample in samples:
            self.write(tier, sample, (0,))
        for sample in samples:
            self.write(tier, sample, (1,))
        for sample in samples:
            seal_sample(tier, sample)
        for sample in samples:
            self.assert_readable(tier, sample)

    def test_given_buffers_are_not_kept(self) -> None:
        """Modifying a buffer after `write` does not change the stored data."""
        tier = self.fresh()
        sample = self.sample(1)
        buffers = tuple(bytearray(block) for block in sample.data)
        tier.write(sample.instance, sample.spec, sample.blocks, sample.checksums, buffers)
        for buffer in buffers:
            buffer[:] = bytes(len(buffer))
        seal_sample(tier, sample)
        self.assert_readable(tier, sample)

    def test_returned_buffers_belong_to_the_caller(self) -> None:
        """Loaded buffers stay intact after the instance is released and its slots are reused."""
        tier = self.fresh()
        sample = self.sample(1)
        self.put(tier, sample)
        _, data = load_sample(tier, sample)
        tier.release(sample.instance)
        self.put(tier, self.sample(8, slots=sample.instance.slots))
        assert [bytes(buffer) for buffer in data] == list(sample.data)

    def test_different_copies_may_be_used_from_different_threads(self) -> None:
        """Several threads can write, read and release different copies at the same time."""
        tier = self.fresh()
        samples = [self.sample(number) for number in range(1, 5)]
        failures: list[Exception] = []

        def put_read_and_release(sample: Sample) -> None:
            try:
                for _ in range(5):
                    self.put(tier, sample)
                    self.assert_readable(tier, sample)
                    tier.release(sample.instance)
            # Collect the error, so that the main thread can fail the test.
            except Exception as error:  # noqa: BLE001
                failures.append(error)

        threads = [Thread(target=put_read_and_release, args=(sample,)) for sample in samples]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert failures == []

    def test_an_unsealed_copy_cannot_be_read(self) -> None:
        """`load` raises TierLost until `verify` has published the copy."""
        tier = self.fresh()
        sample = self.sample(1)
        expect_error(TierLost, load_sample, tier, sample, 0)
        self.write(tier, sample)
        expect_error(TierLost, load_sample, tier, sample, 0)

    def test_a_copy_with_a_missing_block_is_not_sealed(self) -> None:
        """`verify` raises TierLost until every block of the copy has been written."""
        tier = self.fresh()
        sample = self.sample(1)
        expect_error(TierLost, seal_sample, tier, sample)
        self.write(tier, sample, (0, 1, 2))
        expect_error(TierLost, seal_sample, tier, sample)
        self.write(tier, sample, (3,))
        seal_sample(tier, sample)

    def test_bytes_of_another_manifest_are_not_sealed(self) -> None:
        """`verify` raises TierCorrupt for the wrong manifest, and does not seal the instance."""
        tier = self.fresh()
        sample = self.sample(1)
        other = self.sample(2)
        self.write(tier, sample)
        expect_error(TierCorrupt, tier.verify, sample.instance, sample.spec, other.manifest)
        self.put(tier, sample)  # succeeds because the failed `verify` left the instance writable

    def test_verification_reads_what_is_there(self) -> None:
        """`verify` rereads the stored data, and detects a flipped bit before and after sealing."""
        tier = self.fresh()
        first = self.sample(1)
        second = self.sample(2)
        self.write(tier, first)
        self.turn_a_bit(tier, first, 2)
        expect_error(TierCorrupt, seal_sample, tier, first)
        self.put(tier, second)
        self.turn_a_bit(tier, second, 3)
        expect_error(TierCorrupt, seal_sample, tier, second)

    def test_a_turned_bit_is_never_returned(self) -> None:
        """`load` raises TierCorrupt instead of returning a block with a flipped bit."""
        tier = self.fresh()
        sample = self.sample(1)
        self.put(tier, sample)
        self.turn_a_bit(tier, sample, 2)
        expect_error(TierCorrupt, load_sample, tier, sample, 2)
        expect_error(TierCorrupt, load_sample, tier, sample)

    def test_a_sealed_copy_is_never_written_again(self) -> None:
        """After `verify` has published a copy, a write to it fails and leaves its data intact."""
        tier = self.fresh()
        sample = self.sample(1)
        self.put(tier, sample)
        expect_error(TierError, _write_zeros, tier, sample)
        self.assert_readable(tier, sample)

    def test_a_malformed_request_is_refused_and_changes_nothing(self) -> None:
        """An invalid block index, size, buffer or checksum algorithm raises TierRefused and changes
        nothing.
        """
        tier = self.fresh()
        sample = self.sample(1)
        instance = sample.instance
        spec = sample.spec
        sums = sample.checksums
        data = sample.data
        for blocks, buffers in (
            ((0,), (data[0] + b"x",)),
            ((0,), (data[0][:-1],)),
            ((0,), ()),
            ((0, 2), (data[0], data[2])),
            ((4,), data[:1]),
            ((-1,), data[3:]),
            ((0,), ("text",)),
        ):
            expect_error(TierRefused, tier.write, instance, spec, blocks, sums[:1], buffers)
        unknown = evolve(spec, checksum="no-such-sum")
        expect_error(TierRefused, tier.write, instance, unknown, (0,), sums[:1], data[:1])
        assert tier.copies() == ()
        self.put(tier, sample)
        expect_error(TierRefused, tier.load, instance, spec, (4,))
        expect_error(TierRefused, tier.load, instance, evolve(spec, sizes=(1, 2, 3, 4)), (0,))
        self.assert_readable(tier, sample)

    def test_a_released_copy_is_gone(self) -> None:
        """After `release`, a copy can no longer be loaded, verified, found or listed."""
        tier = self.fresh()
        first = self.sample(1)
        second = self.sample(2)
        self.put(tier, first)
        assert tier.find(first.copy, verify_bytes=False) == Found(
            first.copy, first.spec, first.manifest, first.checksums
        )
        tier.release(first.instance)
        expect_error(TierLost, tier.find, first.copy)
        self.assert_gone(tier, first)
        self.write(tier, second)
        tier.release(second.instance)
        self.assert_gone(tier, second)

    def test_release_of_what_is_not_there_succeeds(self) -> None:
        """`release` is idempotent, and accepts an instance that does not exist."""
        tier = self.fresh()
        sample = self.sample(1)
        tier.release(sample.instance)
        self.put(tier, sample)
        tier.release(sample.instance)
        tier.release(sample.instance)

    def test_release_leaves_other_copies_alone(self) -> None:
        """Releasing one copy does not affect other copies, whether published or still being
        written.
        """
        tier = self.fresh()
        first = self.sample(1)
        second = self.sample(2)
        third = self.sample(3)
        self.put(tier, first)
        self.put(tier, second)
        self.write(tier, third)
        tier.release(second.instance)
        self.assert_readable(tier, first)
        seal_sample(tier, third)
        self.assert_readable(tier, third)

    def test_a_late_release_leaves_a_newer_instance_alone(self) -> None:
        """A delayed `release` of an old instance does not free a newer instance of the same
        copy.
        """
        tier = self.fresh()
        sample = self.sample(1)
        self.put(tier, sample)
        tier.release(sample.instance)
        newer = self.sample(1)
        self.put(tier, newer)
        # Repeat the release only if the tier has slots. Otherwise the tier cannot distinguish the
        # old instance from the new one, and relies on the node to order the calls.
        if self.slots:
            tier.release(sample.instance)
        self.assert_readable(tier, newer)

    def test_scan_tells_every_sealed_copy_and_nothing_else(self) -> None:
        """`scan` reports exactly the sealed copies, in order of copy ID."""
        tier = self.fresh()
        samples = [self.sample(number) for number in (3, 1, 2, 4)]
        for sample in samples[:3]:
            self.put(tier, sample)
        self.write(tier, samples[3])
        report = tier.scan()
        assert [found.copy.revision for found in report.found] == [1, 2, 3]
        for found, sample in zip(
            report.found, sorted(samples[:3], key=lambda each: each.copy), strict=True
        ):
            assert (found.spec, found.manifest) == (sample.spec, sample.manifest)
            assert found.checksums == sample.checksums
        assert (report.damaged, report.refused, report.foreign) == ((), (), ())

    def test_copies_names_all_that_takes_room(self) -> None:
        """`copies` lists every copy that occupies space, including unsealed ones."""
        tier = self.fresh()
        samples = [self.sample(number) for number in (3, 1, 2)]
        assert tier.copies() == ()
        self.put(tier, samples[0])
        self.write(tier, samples[1])
        self.write(tier, samples[2], (0,))
        assert [copy.revision for copy in tier.copies()] == [1, 2, 3]
        assert tier.copies((samples[0].copy, make_sample(9).copy)) == tier.copies()

    def test_a_full_tier_says_so_and_has_room_again_after_release(self) -> None:
        """A write to a full tier raises TierFull, and `release` frees the space."""
        tier = self.open_small_tier()
        if tier is None:
            raise SkipTest("`open_small_tier` returned no tier, so capacity limits are not tested")
        self.keep(tier)
        first = self.sample(1)
        second = self.sample(2)
        third = self.sample(3)
        self.put(tier, first)
        expect_error(TierFull, self.write, tier, second)
        expect_error(TierLost, seal_sample, tier, second)
        self.assert_readable(tier, first)
        tier.release(first.instance)
        self.put(tier, third)
        self.assert_readable(tier, third)

    def test_a_closed_tier_refuses_and_closes_twice(self) -> None:
        """`close` is idempotent, and other calls then raise TierRefused."""
        tier = self.fresh()
        sample = self.sample(1)
        self.put(tier, sample)
        tier.close()
        tier.close()
        expect_error(TierRefused, self.write, tier, self.sample(2))
        expect_error(TierRefused, load_sample, tier, sample, 0)
        expect_error(TierRefused, seal_sample, tier, sample)
        expect_error(TierRefused, tier.release, sample.instance)
        expect_error(TierRefused, tier.scan)
        expect_error(TierRefused, tier.copies)


def list_suite_tests(suite: type[TierConformance]) -> list[str]:
    """Return the names of a suite's tests, in definition order."""
    names: dict[str, None] = {}
    for base in reversed(suite.__mro__):
        names.update(dict.fromkeys(name for name in vars(base) if name.startswith("test_")))
    return list(names)


def run_kit(kit: type[TierConformance]) -> dict[str, Exception]:
    """Run a tier suite without pytest.

    Returns the failed tests with their exceptions. Skipped tests are omitted.
    """
    failed: dict[str, Exception] = {}
    for name in list_suite_tests(kit):
        case = kit()
        case.setup_method()
        try:
            getattr(case, name)()
        except SkipTest:
            continue
        # Any exception from the tier under test is a test failure.
        except Exception as error:  # noqa: BLE001
            failed[name] = error
        finally:
            case.teardown_method()
    return failed
