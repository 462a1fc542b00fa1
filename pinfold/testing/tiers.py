"""The conformance test suite for storage tiers.

    class TestMyTier(TierConformance):
        def open_tier(self):
            return MyTier(self.folder / "data")

        def turn_a_bit(self, tier, sample, block):
            ...    # flip one stored bit, bypassing the tier

For a persistent tier, subclass `FolderTierConformance` and implement `open_in` instead.

pytest collects the subclass, or `run_kit` runs it directly. Each test covers one guarantee of
`backends/tier.py`. To validate the suite, `faulty_tiers.py` has a tier that breaks only that
guarantee.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Thread
from typing import Any
from unittest import SkipTest

from attrs import evolve

from pinfold.backends.checksums import checksums
from pinfold.backends.tier import (
    ByteTier,
    FolderTier,
    Found,
    TierCorrupt,
    TierError,
    TierFull,
    TierIo,
    TierLost,
    TierRefused,
)
from pinfold.core.effects import Instance
from pinfold.core.ids import Runs, Tier
from pinfold.testing.disk import FailingFiles, RecordingFiles, crash_images
from pinfold.testing.samples import Sample, make_sample


def expect(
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
        """Return a tier with capacity for one sample but not two.

        Return None if the node manages the tier's capacity, as for slabs.
        """
        return None

    def setup_method(self) -> None:
        self._temporary = tempfile.TemporaryDirectory(prefix="pinfold-kit-")
        self.folder = Path(self._temporary.name)
        self._opened: list[ByteTier] = []
        self._slots_given = 0

    def teardown_method(self) -> None:
        for tier in self._opened:
            tier.close()
        self._temporary.cleanup()

    def fresh(self) -> ByteTier:
        """Open a tier with `open_tier`, and close it at the end of the test."""
        return self.keep(self.open_tier())

    def keep(self, tier: ByteTier) -> ByteTier:
        """Register `tier` to be closed at the end of the test, and return it."""
        self._opened.append(tier)
        return tier

    def sample(self, number: int, sizes: tuple[int, ...] = (), slots: Runs | None = None) -> Sample:
        """Build test copy `number`.

        If the tier has slots, the copy gets `slots`, or unused slots if that is None.
        """
        made = make_sample(number, sizes, checksum=self.checksum, tier=self.tier)
        if not self.slots:
            return made
        if slots is None:
            slots = tuple([(self._slots_given + slot, 1) for slot in range(made.spec.slots)])
            self._slots_given += made.spec.slots
        return evolve(made, instance=Instance(made.copy, self.tier, slots))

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
        assert tier.verify(sample.instance, sample.spec, sample.manifest) == sample.manifest

    @staticmethod
    def assert_readable(tier: ByteTier, sample: Sample) -> None:
        sums, data = tier.load(sample.instance, sample.spec, sample.blocks)
        assert [bytes(buffer) for buffer in data] == list(sample.data)
        assert tuple(sums) == sample.checksums

    @staticmethod
    def assert_gone(tier: ByteTier, sample: Sample) -> None:
        expect(TierLost, tier.load, sample.instance, sample.spec, sample.blocks)
        expect(TierLost, tier.verify, sample.instance, sample.spec, sample.manifest)
        assert sample.copy not in [found.copy for found in tier.scan().found]
        assert sample.copy not in tier.copies()

    def test_what_was_written_is_what_is_loaded(self) -> None:
        """`load` returns the written blocks and their checksums, in the requested order."""
        tier, one = self.fresh(), self.sample(1)
        self.write(tier, one, (2,))
        self.write(tier, one, (3, 0, 1))
        tier.verify(one.instance, one.spec, one.manifest)
        self.assert_readable(tier, one)
        sums, data = tier.load(one.instance, one.spec, (3, 0, 3))
        assert [bytes(buffer) for buffer in data] == [one.data[3], one.data[0], one.data[3]]
        assert tuple(sums) == (one.checksums[3], one.checksums[0], one.checksums[3])
        assert tier.load(one.instance, one.spec, ()) == ((), ())

    def test_a_block_written_again_before_sealing_is_replaced(self) -> None:
        tier, one = self.fresh(), self.sample(1)
        wrong = tuple(bytes(len(block)) for block in one.data)
        tier.write(one.instance, one.spec, one.blocks, checksums(self.checksum, wrong), wrong)
        self.put(tier, one)
        self.assert_readable(tier, one)

    def test_copies_never_see_each_others_bytes(self) -> None:
        """Interleaved writes to copies with equal block sizes do not mix their data."""
        tier = self.fresh()
        samples = [self.sample(number, (100, 50)) for number in range(1, 5)]
        for sample in samples:
            self.write(tier, sample, (0,))
        for sample in samples:
            self.write(tier, sample, (1,))
        for sample in samples:
            tier.verify(sample.instance, sample.spec, sample.manifest)
        for sample in samples:
            self.assert_readable(tier, sample)

    def test_given_buffers_are_not_kept(self) -> None:
        """Modifying a buffer after `write` does not change the stored data."""
        tier, one = self.fresh(), self.sample(1)
        lent = tuple(bytearray(block) for block in one.data)
        tier.write(one.instance, one.spec, one.blocks, one.checksums, lent)
        for buffer in lent:
            buffer[:] = bytes(len(buffer))
        tier.verify(one.instance, one.spec, one.manifest)
        self.assert_readable(tier, one)

    def test_returned_buffers_belong_to_the_caller(self) -> None:
        """Loaded buffers stay intact after the instance is released and its slots are reused."""
        tier, one = self.fresh(), self.sample(1)
        self.put(tier, one)
        _, data = tier.load(one.instance, one.spec, one.blocks)
        tier.release(one.instance)
        self.put(tier, self.sample(8, slots=one.instance.slots))
        assert [bytes(buffer) for buffer in data] == list(one.data)

    def test_different_copies_may_be_used_from_different_threads(self) -> None:
        tier = self.fresh()
        samples = [self.sample(number) for number in range(1, 5)]
        failures: list[Exception] = []

        def work(sample: Sample) -> None:
            try:
                for _ in range(5):
                    self.put(tier, sample)
                    self.assert_readable(tier, sample)
                    tier.release(sample.instance)
            # The main thread asserts that no thread failed.
            except Exception as error:  # noqa: BLE001
                failures.append(error)

        threads = [Thread(target=work, args=(sample,)) for sample in samples]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert failures == []

    def test_an_unsealed_copy_cannot_be_read(self) -> None:
        tier, one = self.fresh(), self.sample(1)
        expect(TierLost, tier.load, one.instance, one.spec, (0,))
        self.write(tier, one)
        expect(TierLost, tier.load, one.instance, one.spec, (0,))

    def test_a_copy_with_a_missing_block_is_not_sealed(self) -> None:
        tier, one = self.fresh(), self.sample(1)
        expect(TierLost, tier.verify, one.instance, one.spec, one.manifest)
        self.write(tier, one, (0, 1, 2))
        expect(TierLost, tier.verify, one.instance, one.spec, one.manifest)
        self.write(tier, one, (3,))
        tier.verify(one.instance, one.spec, one.manifest)

    def test_bytes_of_another_manifest_are_not_sealed(self) -> None:
        """`verify` raises TierCorrupt for the wrong manifest, and does not seal the instance."""
        tier, one, other = self.fresh(), self.sample(1), self.sample(2)
        self.write(tier, one)
        expect(TierCorrupt, tier.verify, one.instance, one.spec, other.manifest)
        self.put(tier, one)  # still unsealed, so it accepts writes

    def test_verification_reads_what_is_there(self) -> None:
        """`verify` rereads the stored data, and detects a flipped bit before and after sealing."""
        tier, one, two = self.fresh(), self.sample(1), self.sample(2)
        self.write(tier, one)
        self.turn_a_bit(tier, one, 2)
        expect(TierCorrupt, tier.verify, one.instance, one.spec, one.manifest)
        self.put(tier, two)
        self.turn_a_bit(tier, two, 3)
        expect(TierCorrupt, tier.verify, two.instance, two.spec, two.manifest)

    def test_a_turned_bit_is_never_returned(self) -> None:
        """`load` raises TierCorrupt instead of returning a block with a flipped bit."""
        tier, one = self.fresh(), self.sample(1)
        self.put(tier, one)
        self.turn_a_bit(tier, one, 2)
        expect(TierCorrupt, tier.load, one.instance, one.spec, (2,))
        expect(TierCorrupt, tier.load, one.instance, one.spec, one.blocks)

    def test_a_sealed_copy_is_never_written_again(self) -> None:
        tier, one = self.fresh(), self.sample(1)
        self.put(tier, one)
        wrong = tuple(bytes(len(block)) for block in one.data)
        expect(
            TierError,
            tier.write,
            one.instance,
            one.spec,
            one.blocks,
            checksums(self.checksum, wrong),
            wrong,
        )
        self.assert_readable(tier, one)

    def test_a_malformed_request_is_refused_and_changes_nothing(self) -> None:
        tier, one = self.fresh(), self.sample(1)
        instance, spec, sums, data = one.instance, one.spec, one.checksums, one.data
        expect(TierRefused, tier.write, instance, spec, (0,), sums[:1], (data[0] + b"x",))
        expect(TierRefused, tier.write, instance, spec, (0,), sums[:1], (data[0][:-1],))
        expect(TierRefused, tier.write, instance, spec, (0,), sums[:1], ())
        expect(TierRefused, tier.write, instance, spec, (0, 2), sums[:1], (data[0], data[2]))
        expect(TierRefused, tier.write, instance, spec, (4,), sums[:1], data[:1])
        expect(TierRefused, tier.write, instance, spec, (-1,), sums[:1], data[3:])
        expect(TierRefused, tier.write, instance, spec, (0,), sums[:1], ("text",))
        unknown = evolve(spec, checksum="no-such-sum")
        expect(TierRefused, tier.write, instance, unknown, (0,), sums[:1], data[:1])
        assert tier.copies() == ()
        self.put(tier, one)
        expect(TierRefused, tier.load, instance, spec, (4,))
        expect(TierRefused, tier.load, instance, evolve(spec, sizes=(1, 2, 3, 4)), (0,))
        self.assert_readable(tier, one)

    def test_a_released_copy_is_gone(self) -> None:
        tier, one, two = self.fresh(), self.sample(1), self.sample(2)
        self.put(tier, one)
        assert tier.find(one.copy, verify_bytes=False) == Found(
            one.copy, one.spec, one.manifest, one.checksums
        )
        tier.release(one.instance)
        expect(TierLost, tier.find, one.copy)
        self.assert_gone(tier, one)
        self.write(tier, two)
        tier.release(two.instance)
        self.assert_gone(tier, two)

    def test_release_of_what_is_not_there_succeeds(self) -> None:
        """`release` is idempotent, and accepts an instance that does not exist."""
        tier, one = self.fresh(), self.sample(1)
        tier.release(one.instance)
        self.put(tier, one)
        tier.release(one.instance)
        tier.release(one.instance)

    def test_release_leaves_other_copies_alone(self) -> None:
        tier, one, two, three = self.fresh(), self.sample(1), self.sample(2), self.sample(3)
        self.put(tier, one)
        self.put(tier, two)
        self.write(tier, three)
        tier.release(two.instance)
        self.assert_readable(tier, one)
        tier.verify(three.instance, three.spec, three.manifest)
        self.assert_readable(tier, three)

    def test_a_late_release_leaves_a_newer_instance_alone(self) -> None:
        tier, one = self.fresh(), self.sample(1)
        self.put(tier, one)
        tier.release(one.instance)
        again = self.sample(1)
        self.put(tier, again)
        # Without slots the two instances are indistinguishable, and the node orders the calls.
        if self.slots:
            tier.release(one.instance)
        self.assert_readable(tier, again)

    def test_scan_tells_every_sealed_copy_and_nothing_else(self) -> None:
        """`scan` reports exactly the sealed copies, in order of copy ID."""
        tier, samples = self.fresh(), [self.sample(number) for number in (3, 1, 2, 4)]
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
        tier, samples = self.fresh(), [self.sample(number) for number in (3, 1, 2)]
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
        one, two, three = self.sample(1), self.sample(2), self.sample(3)
        self.put(tier, one)
        expect(TierFull, self.write, tier, two)
        expect(TierLost, tier.verify, two.instance, two.spec, two.manifest)
        self.assert_readable(tier, one)
        tier.release(one.instance)
        self.put(tier, three)
        self.assert_readable(tier, three)

    def test_a_closed_tier_refuses_and_closes_twice(self) -> None:
        """`close` is idempotent, and other calls then raise TierRefused."""
        tier, one = self.fresh(), self.sample(1)
        self.put(tier, one)
        tier.close()
        tier.close()
        expect(TierRefused, self.write, tier, self.sample(2))
        expect(TierRefused, tier.load, one.instance, one.spec, (0,))
        expect(TierRefused, tier.verify, one.instance, one.spec, one.manifest)
        expect(TierRefused, tier.release, one.instance)
        expect(TierRefused, tier.scan)
        expect(TierRefused, tier.copies)


def kit_tests(kit: type[TierConformance]) -> list[str]:
    """Return the names of a suite's tests, in definition order."""
    names: dict[str, None] = {}
    for base in reversed(kit.__mro__):
        names.update(dict.fromkeys(name for name in vars(base) if name.startswith("test_")))
    return list(names)


def run_kit(kit: type[TierConformance]) -> dict[str, Exception]:
    """Run a tier suite without pytest.

    Returns the failed tests with their exceptions. Skipped tests are omitted.
    """
    failed: dict[str, Exception] = {}
    for name in kit_tests(kit):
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


class FolderTierConformance(TierConformance):
    """The conformance suite for persistent tiers.

    Override `open_in`; set `exclusive` if the tier cannot share its folder.
    """

    exclusive = False

    def open_in(self, directory: Path) -> FolderTier:
        """Open the tier in `directory`, which may not exist yet."""
        raise AssertionError(f"{type(self).__name__} must implement `open_in`")

    def open_tier(self) -> FolderTier:
        return self.open_in(self.folder / "tier")

    def fresh(self) -> FolderTier:
        tier = self.open_tier()
        self.keep(tier)
        return tier

    def turn_a_bit(self, tier: ByteTier, sample: Sample, block: int) -> None:
        for path in filter(Path.is_file, (self.folder / "tier").rglob("*")):
            raw = bytearray(path.read_bytes())
            at = raw.find(sample.data[block])
            if at >= 0:
                raw[at] ^= 4
                path.write_bytes(raw)
                return
        raise AssertionError(
            f"no file contains block {block} verbatim: {type(self).__name__} must implement "
            "`turn_a_bit`"
        )

    def outages(self) -> Iterator[str]:
        """Make the tier's storage disappear, yield once per kind of outage, then restore it.

        Override this if the storage is not a local folder.
        """
        (self.folder / "tier").rename(self.folder / "away")
        yield "no folder"
        (self.folder / "tier").mkdir(exist_ok=True)
        yield "a bare mount point"
        (self.folder / "tier").rmdir()
        (self.folder / "away").rename(self.folder / "tier")

    def test_sealed_copies_survive_reopening(self) -> None:
        tier, samples = self.fresh(), [self.sample(1), self.sample(2)]
        for sample in samples:
            self.put(tier, sample)
        tier.close()
        tier = self.fresh()
        assert [found.copy.revision for found in tier.scan(verify_bytes=False).found] == [1, 2]
        assert tier.scan(verify_bytes=False).found == tier.scan().found
        for sample in samples:
            self.assert_readable(tier, sample)

    def test_no_other_user_may_read_the_bytes(self) -> None:
        """The folder and its files are accessible only to their owner."""
        tier, one, two = self.fresh(), self.sample(1), self.sample(2)
        self.put(tier, one)
        self.write(tier, two)
        open_to_others = [
            path.name for path in (self.folder / "tier").iterdir() if path.stat().st_mode & 0o077
        ]
        assert open_to_others == []
        assert (self.folder / "tier").stat().st_mode & 0o077 == 0

    def test_a_folder_that_is_away_is_not_an_empty_one(self) -> None:
        """While the folder is missing or unmounted, calls fail instead of reporting it as empty."""
        tier, one, two = self.fresh(), self.sample(1), self.sample(2)
        tier.claim("c1 pool", marked=False, used=False)
        self.put(tier, one)
        for _ in self.outages():
            expect((TierIo, TierRefused), tier.copies)
            expect((TierIo, TierRefused), tier.scan)
            expect((TierIo, TierRefused), tier.load, one.instance, one.spec, one.blocks)
            expect((TierIo, TierRefused), tier.verify, one.instance, one.spec, one.manifest)
            expect((TierIo, TierRefused), tier.release, one.instance)
            expect((TierIo, TierRefused), self.write, tier, two)
        assert tier.copies() == (one.copy,)
        self.assert_readable(tier, one)

    def test_a_folder_of_somebody_else_is_refused_and_left_alone(self) -> None:
        """A folder with another owner's marker is refused and left unchanged."""
        tier = self.fresh()
        tier.claim("c1 pool", marked=False, used=False)
        tier.close()
        tier = self.fresh()
        expect(TierRefused, lambda: tier.claim("c2 pool", marked=False, used=True))
        expect(TierRefused, tier.copies)
        tier.claim("c1 pool", marked=True, used=True)
        assert tier.copies() == ()

    def test_only_a_folder_that_is_new_or_from_before_marks_is_marked(self) -> None:
        """`claim` writes an ownership marker only if the folder is new or predates markers."""
        tier, one = self.fresh(), self.sample(1)
        expect(TierIo, lambda: tier.claim("c1 pool", marked=True, used=True))
        tier.close()
        tier = self.fresh()
        self.put(tier, one)
        expect(TierIo, lambda: tier.claim("c1 pool", marked=False, used=False))
        tier.claim("c1 pool", marked=False, used=True)
        self.assert_readable(tier, one)
        tier.claim("c1 pool", marked=True, used=True)

    def test_unsealed_copies_are_not_readable_after_reopening(self) -> None:
        tier, one, two = self.fresh(), self.sample(1), self.sample(2)
        self.write(tier, one)
        self.write(tier, two, (0,))
        tier.close()
        tier = self.fresh()
        for sample in (one, two):
            expect(TierLost, tier.load, sample.instance, sample.spec, (0,))
            expect(TierLost, tier.verify, sample.instance, sample.spec, sample.manifest)
        assert tier.scan().found == ()
        for sample in (one, two):
            tier.release(sample.instance)
        assert tier.copies() == ()

    def test_a_directory_of_ones_own_is_not_shared(self) -> None:
        """An `exclusive` tier refuses a second open of its folder. Other tiers share the data."""
        tier = self.fresh()
        if self.exclusive:
            expect(TierRefused, self.open_in, self.folder / "tier")
            tier.close()
        other, one = self.fresh(), self.sample(1)
        self.put(other, one)
        if not self.exclusive:
            self.assert_readable(tier, one)
            tier.release(one.instance)
            self.assert_gone(other, one)


class FileTierConformance(FolderTierConformance):
    """The conformance suite for subclasses of `FileTier`, which store one file per copy.

    Such a tier accesses its folder through `Files`.
    """

    def open_in(self, directory: Path, files: RecordingFiles | None = None) -> FolderTier:
        """Open the tier in `directory`.

        If `files` is given, route all changes through it so that crashes can be simulated.
        """
        raise AssertionError(f"{type(self).__name__} must implement `open_in`")

    def test_a_power_loss_at_any_point_leaves_whole_copies_or_none(self) -> None:
        """After a power loss at any point, no copy is corrupt and no sealed copy is lost."""
        files = RecordingFiles(self.folder / "tier")
        tier = self.keep(self.open_in(self.folder / "tier", files))
        samples = {sample.copy: sample for sample in (self.sample(1), self.sample(2))}
        for sample in samples.values():
            self.put(tier, sample)
            files.mark(str(sample.copy))
        tier.close()
        for number, image in enumerate(crash_images(files.log)):
            directory = self.folder / f"image-{number}"
            image.write_to(directory)
            after = self.open_in(directory)
            try:
                report = after.scan()
                assert report.damaged == (), f"{image.story}: {report.damaged}"
                told = {str(found.copy) for found in report.found}
                assert told >= set(image.marks), (
                    f"{image.story}: a copy that was reported as sealed is lost"
                )
                for found in report.found:
                    self.assert_readable(after, samples[found.copy])
            finally:
                after.close()

    def test_scan_reports_damage_by_name_and_leaves_strangers_alone(self) -> None:
        """`scan` reports corrupt copies by ID, and lists foreign files without deleting them."""
        directory = self.folder / "tier"
        tier = self.fresh()
        samples = [self.sample(number) for number in (1, 2, 3)]
        for sample in samples:
            self.put(tier, sample)
        self.turn_a_bit(tier, samples[0], 2)
        for path in directory.iterdir():
            if path.name.startswith(f"{samples[1].copy}."):
                path.write_bytes(path.read_bytes()[:-1])
        (directory / "README").write_text("a foreign file")
        report = tier.scan()
        assert [found.copy.revision for found in report.found] == [3]
        assert [damage.copy.revision for damage in report.damaged] == [1, 2]
        assert all(damage.sentence for damage in report.damaged)
        assert report.foreign == ("README",)
        assert (directory / "README").read_text() == "a foreign file"
        for damage in report.damaged:
            tier.release(Instance(damage.copy, self.tier))
        assert [copy.revision for copy in tier.copies()] == [3]

    def test_a_scan_does_not_take_what_cannot_be_read_for_damaged(self) -> None:
        """`scan` reports a copy with a read error as `unread`, not as `damaged`."""
        files = FailingFiles(self.folder / "tier")
        tier, one = self.open_in(self.folder / "tier", files), self.sample(1)
        self.keep(tier)
        self.put(tier, one)
        files.failing = True
        report = tier.scan()
        assert (report.found, report.damaged, [damage.copy for damage in report.unread]) == (
            (),
            (),
            [one.copy],
        )
        expect(TierIo, tier.find, one.copy)
        files.failing = False
        assert tier.scan().found == (tier.find(one.copy),)

    def test_a_folder_in_the_place_of_a_copy_is_left_alone(self) -> None:
        """A subfolder with the name of a copy's file is neither deleted nor reported as corrupt."""
        one, two = self.sample(1), self.sample(2)
        for name in (f"{one.copy}.blocks", f"{two.copy}.part"):
            (self.folder / "tier" / name).mkdir(parents=True)
        tier, three = self.fresh(), self.sample(3)
        self.put(tier, three)
        report = tier.scan()
        assert [found.copy for found in report.found] == [three.copy]
        assert [damage.copy for damage in report.refused] == [one.copy]
        assert report.damaged == report.unread == ()
        assert len(list((self.folder / "tier").glob("*/"))) == 2
