"""The conformance suite for tiers that keep a file for each copy."""

from __future__ import annotations

from pathlib import Path

from pinfold.backends.tier import (
    FolderTier,
    TierIo,
)
from pinfold.core.effects import Instance
from pinfold.testing.disk import FailingFiles, RecordingFiles, crash_images
from pinfold.testing.tiers.folders import FolderTierConformance
from pinfold.testing.tiers.suite import expect_error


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
            recovered = self.open_in(directory)
            try:
                report = recovered.scan()
                assert report.damaged == (), f"{image.story}: {report.damaged}"
                found_ids = {str(found.copy) for found in report.found}
                assert found_ids >= set(image.marks), (
                    f"{image.story}: a copy that was reported as sealed is lost"
                )
                for found in report.found:
                    self.assert_readable(recovered, samples[found.copy])
            finally:
                recovered.close()

    def test_scan_reports_damage_by_name_and_leaves_strangers_alone(self) -> None:
        """`scan` reports corrupt copies by ID, and lists files that pinfold did not create without
        deleting them.
        """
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
        tier = self.open_in(self.folder / "tier", files)
        sample = self.sample(1)
        self.keep(tier)
        self.put(tier, sample)
        files.failing = True
        report = tier.scan()
        assert (report.found, report.damaged, [damage.copy for damage in report.unread]) == (
            (),
            (),
            [sample.copy],
        )
        expect_error(TierIo, tier.find, sample.copy)
        files.failing = False
        assert tier.scan().found == (tier.find(sample.copy),)

    def test_a_folder_in_the_place_of_a_copy_is_left_alone(self) -> None:
        """A subfolder with the name of a copy's file is neither deleted nor reported as corrupt."""
        first, second = self.sample(1), self.sample(2)
        for name in (f"{first.copy}.blocks", f"{second.copy}.part"):
            (self.folder / "tier" / name).mkdir(parents=True)
        tier = self.fresh()
        third = self.sample(3)
        self.put(tier, third)
        report = tier.scan()
        assert [found.copy for found in report.found] == [third.copy]
        assert [damage.copy for damage in report.refused] == [first.copy]
        assert report.damaged == report.unread == ()
        assert len(list((self.folder / "tier").glob("*/"))) == 2
