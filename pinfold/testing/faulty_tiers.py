"""Deliberately faulty storage tiers, which validate the conformance suite.

`BAD_TIERS` pairs each tier with the test that must detect its flaw.
`tests/backends/test_tier_kit.py` checks that each fails that test and no other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from threading import get_ident
from typing import Any, Final

from attrs import define, evolve

from pinfold.backends.checksums import checksums
from pinfold.backends.tier import (
    ByteTier,
    FolderTier,
    Found,
    ScanReport,
    TierError,
    TierFull,
    TierLost,
    TierRefused,
)
from pinfold.backends.tiers.blockfile import Header, encode
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.filetier import Writing, partial_name, published_name
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.backends.tiers.volatile import Holding
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Runs, manifest_hash
from pinfold.core.requests import Payload
from pinfold.testing.disk import RecordingFiles
from pinfold.testing.samples import Sample
from pinfold.testing.tiers import FileTierConformance, TierConformance

Loaded = tuple[tuple[int, ...], Payload]


class MemoryTierKit(TierConformance):
    """The tier suite applied to `MemoryTier`, used as a slab."""

    slots = 64
    make: Callable[..., ByteTier] = MemoryTier

    def open_tier(self) -> ByteTier:
        return type(self).make()

    def open_small_tier(self) -> ByteTier | None:
        return type(self).make(capacity_bytes=400)

    def turn_a_bit(self, tier: ByteTier, sample: Sample, block: int) -> None:
        assert isinstance(tier, MemoryTier)
        tier.corrupt(sample.copy, block)


class SealsEarly(MemoryTier):
    """Seals an instance before all its blocks have arrived."""

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        holding = self._held.get((instance.copy, instance.slots))
        if holding is not None and None in holding.checksums:
            holding.sealed = manifest
            return manifest
        return super().verify(instance, spec, manifest)


class SealsAnyManifest(MemoryTier):
    """Verifies the data against the writer's checksums, but not against the manifest."""

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        found = self._held.get((instance.copy, instance.slots))
        if found is None or found.sealed or None in found.checksums:
            return super().verify(instance, spec, manifest)
        announced = tuple([each for each in found.checksums if each is not None])
        super().verify(instance, spec, manifest_hash(spec.checksum, spec.sizes, announced))
        return manifest


class TrustsTheWriter(MemoryTier):
    """Verifies the writer's checksums without reading the stored data."""

    def _sums(self, holding: Holding) -> tuple[int, ...]:
        return tuple([announced for announced in holding.checksums if announced is not None])


class ReadsUnsealed(MemoryTier):
    """Lets unsealed blocks be read, which exposes torn writes."""

    def _find_sealed(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> Holding:
        holding = self._find(instance, spec)
        if not holding.sealed and all(holding.checksums[block] is not None for block in blocks):
            return holding
        return super()._find_sealed(instance, spec, blocks)


class OverwritesSealed(MemoryTier):
    """Accepts writes to a sealed instance."""

    def _holding_for(self, instance: Instance, spec: Spec) -> Holding:
        holding = self._held.get((instance.copy, instance.slots))
        return super()._holding_for(instance, spec) if holding is None else holding


class IgnoresChecksums(MemoryTier):
    """Computes the checksums of loaded blocks, but does not compare them with the sealed ones."""

    def _checked(self, holding: Holding, blocks: Sequence[int], data: Payload) -> tuple[int, ...]:
        return checksums(holding.spec.checksum, data)


class KeepsTheFirstWrite(MemoryTier):
    """Keeps a block's first data when the block is rewritten."""

    def _put(self, instance: Instance, block: int, view: memoryview) -> None:
        if (instance.copy, instance.slots, block) not in self._bytes:
            super()._put(instance, block, view)


class TakesAnySize(MemoryTier):
    """Truncates or pads a buffer of the wrong size instead of refusing it."""

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        if len(data) == len(blocks) and all(isinstance(each, bytes) for each in data):
            sizes = [spec.sizes[block] if block < len(spec.sizes) else 0 for block in blocks]
            data = tuple(
                each[:size].ljust(size, b"\0") for each, size in zip(data, sizes, strict=True)
            )
        super().write(instance, spec, blocks, checksums, data)


class ReturnsInItsOwnOrder(MemoryTier):
    """Returns blocks in ascending order instead of the requested order."""

    def load(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> Loaded:
        return super().load(instance, spec, sorted(blocks))


class BoundToItsThread(MemoryTier):
    """Works only in the thread that created it."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._home = get_ident()

    def _open(self) -> None:
        super()._open()
        if get_ident() != self._home:
            raise TierRefused("this tier belongs to another thread")


class ReadsAnotherCopy(MemoryTier):
    """Looks up data by block sizes, and so reads the older of two copies with equal sizes."""

    def load(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> Loaded:
        same = [h for h in self._held.values() if h.sealed and h.spec.sizes == spec.sizes]
        if same and same[0].instance.copy < instance.copy:
            return super().load(same[0].instance, same[0].spec, blocks)
        return super().load(instance, spec, blocks)


class KeepsGivenBuffers(MemoryTier):
    """Retains the caller's buffer instead of copying it."""

    def _put(self, instance: Instance, block: int, view: memoryview) -> None:
        self._bytes[(instance.copy, instance.slots, block)] = view  # type: ignore[assignment]

    def corrupt(self, copy: CopyId, block: int = 0) -> None:
        self._bytes.update({key: bytes(kept) for key, kept in self._bytes.items()})
        super().corrupt(copy, block)


class ReturnsViews(MemoryTier):
    """Returns views into its slab, which the next copy in the same slots overwrites."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._slab: dict[tuple[int, int], bytearray] = {}

    def _put(self, instance: Instance, block: int, view: memoryview) -> None:
        slot = self._slab.setdefault((instance.slots[0][0], block), bytearray(128))
        slot[: view.nbytes] = view

    def _see(self, instance: Instance, block: int, size: int) -> Any:
        return memoryview(self._slab[instance.slots[0][0], block])[:size]

    def _take(self, instance: Instance, blocks: Sequence[int], sizes: Sequence[int]) -> Payload:
        return tuple(
            [self._see(instance, block, size) for block, size in zip(blocks, sizes, strict=True)]
        )

    def corrupt(self, copy: CopyId, block: int = 0) -> None:
        for held, slots in self._held:
            if held == copy:
                self._slab[slots[0][0], block][0] ^= 1


class ReadsReleased(MemoryTier):
    """Keeps serving the data of a released instance."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._stale: dict[tuple[CopyId, Runs], Loaded] = {}

    def release(self, instance: Instance) -> None:
        holding = self._held.get((instance.copy, instance.slots))
        if holding is not None and holding.sealed:
            blocks = range(len(holding.spec.sizes))
            self._stale[(instance.copy, instance.slots)] = super().load(
                instance, holding.spec, blocks
            )
        super().release(instance)

    def load(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> Loaded:
        stale = self._stale.get((instance.copy, instance.slots))
        if stale is not None and not self._closed:
            return tuple([stale[0][block] for block in blocks]), tuple(
                [stale[1][block] for block in blocks]
            )
        return super().load(instance, spec, blocks)


class ReleasesOnce(MemoryTier):
    """Raises an error when an instance is released twice."""

    def release(self, instance: Instance) -> None:
        if not self._closed and instance.copy not in {copy for copy, _ in self._held}:
            raise TierLost(f"{instance.copy} is not here")
        super().release(instance)


class ReleasesByCopy(MemoryTier):
    """Releases a copy's current instance, even if the call names its former slots."""

    def release(self, instance: Instance) -> None:
        for held in [h.instance for h in self._held.values() if h.instance.copy == instance.copy]:
            super().release(held)
        super().release(instance)


class ReleasesNeighbours(MemoryTier):
    """Also releases all unsealed instances on every release."""

    def release(self, instance: Instance) -> None:
        super().release(instance)
        for held in [h.instance for h in self._held.values() if not h.sealed]:
            super().release(held)


class ScanTellsUnsealed(MemoryTier):
    """Reports fully written but unsealed copies in a scan."""

    def scan(self) -> ScanReport:
        extra = [
            Found(
                h.instance.copy,
                h.spec,
                manifest_hash(h.spec.checksum, h.spec.sizes, self._sums(h)),
                self._sums(h),
            )
            for h in self._held.values()
            if not h.sealed and None not in h.checksums
        ]
        return ScanReport((*super().scan().found, *extra))


class ListsSealedOnly(MemoryTier):
    """Omits unsealed copies from `copies`, so that a crashed writer's data is never collected."""

    def copies(self, sought: Sequence[CopyId] = ()) -> tuple[CopyId, ...]:
        sealed = {copy for (copy, _), holding in self._held.items() if holding.sealed}
        return tuple(copy for copy in super().copies() if copy in sealed)


class LeaksRoom(MemoryTier):
    """Counts a write that failed for lack of space toward its used capacity."""

    def _admit(self, instance: Instance, spec: Spec) -> None:
        self.used_bytes += spec.size_bytes
        if self.capacity_bytes is not None and self.used_bytes > self.capacity_bytes:
            raise TierFull(f"no space for {instance.copy}")


class AnswersWhenClosed(MemoryTier):
    """Keeps serving calls after `close`."""

    def close(self) -> None:
        super().close()
        self._closed = False


@define(frozen=True)
class BadTier:
    """A deliberately faulty `tier` that fails only `test` of the conformance suite `kit`."""

    tier: type
    kit: type[TierConformance]
    test: str

    def conformance(self) -> type[TierConformance]:
        """Return the conformance suite applied to the faulty tier."""
        return type(f"{self.tier.__name__}Kit", (self.kit,), {"make": self.tier})


class SsdTierKit(FileTierConformance):
    """The tier suite applied to `SsdTier`."""

    exclusive = True
    make: Callable[..., FolderTier] = SsdTier

    def open_in(self, directory: Path, files: RecordingFiles | None = None) -> FolderTier:
        return type(self).make(directory, files=files)

    def open_small_tier(self) -> ByteTier | None:
        return type(self).make(self.folder / "small", capacity_bytes=6000)


class PublishesInOrder(SsdTier):
    """Base of the tiers that reorder or omit steps of publishing a file."""

    steps: tuple[str, ...] = ("write", "sync", "rename", "sync_directory")

    def _publish(self, copy: CopyId, writing: Writing, header: Header) -> None:
        part, final = partial_name(copy), published_name(copy)
        text = memoryview(encode(copy, header.spec, header.checksums, header.manifest))
        actions: dict[str, Callable[[], object]] = {
            "write": lambda: self._files.write(part, 0, [text]),
            "sync": lambda: self._files.sync(part),
            "rename": lambda: self._files.rename(part, final),
            "sync_directory": self._files.sync_directory,
        }
        for step in self.steps:
            actions[step]()
        del self._writing[copy]
        self._published(header)


class NeverSyncs(PublishesInOrder):
    """Renames a file without syncing its data."""

    steps = ("write", "rename", "sync_directory")


class SyncsBeforeHeader(PublishesInOrder):
    """Writes the header after the file's last sync."""

    steps = ("sync", "write", "rename", "sync_directory")


class ForgetsTheDirectory(PublishesInOrder):
    """Reports a copy as sealed without syncing the folder, so that its name is not durable."""

    steps = ("write", "sync", "rename")


class WritesInPlace(SsdTier):
    """Creates the published name before writing the data, which exposes torn writes."""

    def _publish(self, copy: CopyId, writing: Writing, header: Header) -> None:
        part, final = partial_name(copy), published_name(copy)
        body = self._files.read(part, 0, header.geometry.file_bytes)
        text = encode(copy, header.spec, header.checksums, header.manifest)
        self._files.create(final, len(body))
        self._files.write(final, 0, [memoryview(text + body[len(text) :])])
        self._files.sync(final)
        self._files.rename(final, final)
        self._files.sync_directory()
        self._files.remove(part)
        del self._writing[copy]
        self._published(header)


class LetsEverybodyRead(SsdTier):
    """Makes published files readable by all users of the host."""

    def _published(self, header: Header) -> None:
        super()._published(header)
        (self._files.directory / published_name(header.copy)).chmod(0o644)


class TakesAbsenceForLoss(SsdTier):
    """Checks the ownership marker only in `claim`, so that an unmounted disk looks empty."""

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        super().claim(mark, marked=marked, used=used)
        self._files.vouch = lambda: None  # type: ignore[method-assign]


class TakesAnyFolder(SsdTier):
    """Overwrites the ownership marker of another owner."""

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        if self._files.marked():
            self._files.put_mark(mark)
        super().claim(mark, marked=marked, used=used)


class MarksMountPoints(SsdTier):
    """Marks the empty mount point of an unmounted disk as a new folder."""

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        super().claim(mark, marked=False, used=used)


class ResurrectsUnpublished(SsdTier):
    """Publishes every complete file when it is opened, even one that was never verified."""

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        super().write(instance, spec, blocks, checksums, data)
        writing = self._writing[instance.copy]
        sums = tuple([each for each in writing.checksums if each is not None])
        if len(sums) == len(spec.sizes):
            text = encode(instance.copy, spec, sums, manifest_hash(spec.checksum, spec.sizes, sums))
            self._files.write(partial_name(instance.copy), 0, [memoryview(text)])

    def _take_stock(self) -> None:
        for path in [path for path in self._files.directory.glob("*.part") if path.is_file()]:
            name = path.name
            final = path.rename(path.with_suffix(".blocks"))
            try:
                header = self._read_header(CopyId(*map(int, name[1:-5].split("."))))
                self._compare(
                    header.copy,
                    final.name,
                    header.geometry,
                    header.spec,
                    header.checksums,
                    header.manifest,
                )
            except TierError:
                final.unlink()
        super()._take_stock()


class TrustsHeaders(SsdTier):
    """Scans without verifying the blocks."""

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        return super().scan(verify_bytes=False)


class TakesFailuresForDamage(SsdTier):
    """Reports a copy as corrupt after a single read error."""

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        report = super().scan(verify_bytes=verify_bytes)
        return evolve(report, damaged=(*report.damaged, *report.unread), unread=())


class TakesNamesForFiles(SsdTier):
    """Deletes anything with the name of an unpublished copy, even a folder."""

    def _take_stock(self) -> None:
        for path in self._files.directory.glob("*.part/"):
            path.rmdir()
        super()._take_stock()


class SharesItsDirectory(SsdTier):
    """Opens a folder that another tier has open."""

    def __init__(
        self, directory: Path, *, capacity_bytes: int | None = None, files: Files | None = None
    ) -> None:
        files = Files(directory) if files is None else files
        files.lock = lambda name: None  # type: ignore[method-assign]
        super().__init__(directory, capacity_bytes=capacity_bytes, files=files)


class EmptiesOnClose(SsdTier):
    """Deletes its published files when it is closed."""

    def close(self) -> None:
        for path in self._files.directory.glob("*.blocks"):
            if path.is_file():
                path.unlink()
        super().close()


class DeletesStrangers(SsdTier):
    """Deletes foreign files during a scan."""

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        report = super().scan(verify_bytes=verify_bytes)
        for name in report.foreign:
            (self._files.directory / name).unlink()
        return report


_POWER_LOSS: Final = "test_a_power_loss_at_any_point_leaves_whole_copies_or_none"
_DAMAGE: Final = "test_scan_reports_damage_by_name_and_leaves_strangers_alone"

BAD_TIERS: Final = (
    BadTier(ReturnsInItsOwnOrder, MemoryTierKit, "test_what_was_written_is_what_is_loaded"),
    BadTier(
        KeepsTheFirstWrite, MemoryTierKit, "test_a_block_written_again_before_sealing_is_replaced"
    ),
    BadTier(ReadsAnotherCopy, MemoryTierKit, "test_copies_never_see_each_others_bytes"),
    BadTier(KeepsGivenBuffers, MemoryTierKit, "test_given_buffers_are_not_kept"),
    BadTier(ReturnsViews, MemoryTierKit, "test_returned_buffers_belong_to_the_caller"),
    BadTier(
        BoundToItsThread, MemoryTierKit, "test_different_copies_may_be_used_from_different_threads"
    ),
    BadTier(ReadsUnsealed, MemoryTierKit, "test_an_unsealed_copy_cannot_be_read"),
    BadTier(SealsEarly, MemoryTierKit, "test_a_copy_with_a_missing_block_is_not_sealed"),
    BadTier(SealsAnyManifest, MemoryTierKit, "test_bytes_of_another_manifest_are_not_sealed"),
    BadTier(TrustsTheWriter, MemoryTierKit, "test_verification_reads_what_is_there"),
    BadTier(IgnoresChecksums, MemoryTierKit, "test_a_turned_bit_is_never_returned"),
    BadTier(OverwritesSealed, MemoryTierKit, "test_a_sealed_copy_is_never_written_again"),
    BadTier(TakesAnySize, MemoryTierKit, "test_a_malformed_request_is_refused_and_changes_nothing"),
    BadTier(ReadsReleased, MemoryTierKit, "test_a_released_copy_is_gone"),
    BadTier(ReleasesOnce, MemoryTierKit, "test_release_of_what_is_not_there_succeeds"),
    BadTier(ReleasesNeighbours, MemoryTierKit, "test_release_leaves_other_copies_alone"),
    BadTier(ReleasesByCopy, MemoryTierKit, "test_a_late_release_leaves_a_newer_instance_alone"),
    BadTier(ScanTellsUnsealed, MemoryTierKit, "test_scan_tells_every_sealed_copy_and_nothing_else"),
    BadTier(ListsSealedOnly, MemoryTierKit, "test_copies_names_all_that_takes_room"),
    BadTier(LeaksRoom, MemoryTierKit, "test_a_full_tier_says_so_and_has_room_again_after_release"),
    BadTier(AnswersWhenClosed, MemoryTierKit, "test_a_closed_tier_refuses_and_closes_twice"),
    BadTier(EmptiesOnClose, SsdTierKit, "test_sealed_copies_survive_reopening"),
    BadTier(LetsEverybodyRead, SsdTierKit, "test_no_other_user_may_read_the_bytes"),
    BadTier(TakesAbsenceForLoss, SsdTierKit, "test_a_folder_that_is_away_is_not_an_empty_one"),
    BadTier(TakesAnyFolder, SsdTierKit, "test_a_folder_of_somebody_else_is_refused_and_left_alone"),
    BadTier(
        MarksMountPoints,
        SsdTierKit,
        "test_only_a_folder_that_is_new_or_from_before_marks_is_marked",
    ),
    BadTier(
        ResurrectsUnpublished, SsdTierKit, "test_unsealed_copies_are_not_readable_after_reopening"
    ),
    BadTier(NeverSyncs, SsdTierKit, _POWER_LOSS),
    BadTier(SyncsBeforeHeader, SsdTierKit, _POWER_LOSS),
    BadTier(ForgetsTheDirectory, SsdTierKit, _POWER_LOSS),
    BadTier(WritesInPlace, SsdTierKit, _POWER_LOSS),
    BadTier(TrustsHeaders, SsdTierKit, _DAMAGE),
    BadTier(DeletesStrangers, SsdTierKit, _DAMAGE),
    BadTier(
        TakesFailuresForDamage,
        SsdTierKit,
        "test_a_scan_does_not_take_what_cannot_be_read_for_damaged",
    ),
    BadTier(TakesNamesForFiles, SsdTierKit, "test_a_folder_in_the_place_of_a_copy_is_left_alone"),
    BadTier(SharesItsDirectory, SsdTierKit, "test_a_directory_of_ones_own_is_not_shared"),
)
