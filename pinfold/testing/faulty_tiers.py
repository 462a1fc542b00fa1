"""Deliberately faulty storage tiers, which validate the conformance suite.

Each names the test that must detect its flaw in `seen_by`, and `BAD_TIERS` lists them.
`tests/backends/test_tier_kit.py` checks that each fails that test and no other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from threading import current_thread, get_ident, main_thread
from typing import Any, Final

from attrs import define, evolve

from pinfold.backends.checksums import compute_checksums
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
from pinfold.backends.tiers.blockfile import BlockFileHeader, encode_header
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.filetier import PendingFile, partial_file_name, published_file_name
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.backends.tiers.volatile import StoredInstance
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Runs, manifest_hash
from pinfold.core.requests import Payload
from pinfold.testing.disk import RecordingFiles
from pinfold.testing.samples import Sample
from pinfold.testing.tiers import FileTierConformance, TierConformance

LoadResult = tuple[tuple[int, ...], Payload]

_POWER_LOSS_TEST: Final = "test_a_power_loss_at_any_point_leaves_whole_copies_or_none"
_DAMAGE_TEST: Final = "test_scan_reports_damage_by_name_and_leaves_strangers_alone"


class MemoryTierKit(TierConformance):
    """The tier conformance suite, run on a `MemoryTier` whose instances occupy slots."""

    slots = 64
    make: Callable[..., ByteTier] = MemoryTier

    def open_tier(self) -> ByteTier:
        return type(self).make()

    def open_small_tier(self) -> ByteTier | None:
        return type(self).make(capacity_bytes=400)

    def turn_a_bit(self, tier: ByteTier, sample: Sample, block: int) -> None:
        assert isinstance(tier, MemoryTier)
        tier.corrupt(sample.copy, block)


class TierPublishingIncompleteCopies(MemoryTier):
    """Makes an instance readable (seals it) before all its blocks have been written."""

    seen_by = "test_a_copy_with_a_missing_block_is_not_sealed"

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        stored = self._instances.get((instance.copy, instance.slots))
        if stored is not None and None in stored.checksums:
            stored.sealed_manifest = manifest
            return manifest
        return super().verify(instance, spec, manifest)


class TierKnowingOnlyCrc32(MemoryTier):
    """Refuses the checksum algorithms that clients use by default."""

    seen_by = "test_runs_keep_their_whole_spec_with_every_checksum"

    def _get_or_create_instance(self, instance: Instance, spec: Spec) -> StoredInstance:
        if spec.checksum != "crc32":
            raise TierRefused(f"unknown checksum {spec.checksum}")
        return super()._get_or_create_instance(instance, spec)


class TierSkippingManifestCheck(MemoryTier):
    """Verifies the data against the writer's checksums, but not against the manifest."""

    seen_by = "test_bytes_of_another_manifest_are_not_sealed"

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        stored = self._instances.get((instance.copy, instance.slots))
        if stored is None or stored.sealed_manifest or None in stored.checksums:
            return super().verify(instance, spec, manifest)
        announced = tuple([each for each in stored.checksums if each is not None])
        super().verify(instance, spec, manifest_hash(spec.checksum, spec.sizes, announced))
        return manifest


class TierTrustingWriterChecksums(MemoryTier):
    """Verifies the writer's checksums without reading the stored data."""

    seen_by = "test_verification_reads_what_is_there"

    def _compute_checksums(self, stored: StoredInstance) -> tuple[int, ...]:
        return tuple([announced for announced in stored.checksums if announced is not None])


class TierServingUnverifiedCopies(MemoryTier):
    """Lets blocks be read before the instance is verified and published, which exposes partial
    writes.
    """

    seen_by = "test_an_unsealed_copy_cannot_be_read"

    def _find_verified_instance(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> StoredInstance:
        stored = self._find_instance(instance, spec)
        if not stored.sealed_manifest and all(
            stored.checksums[block] is not None for block in blocks
        ):
            return stored
        return super()._find_verified_instance(instance, spec, blocks)


class TierOverwritingPublishedCopies(MemoryTier):
    """Accepts writes to an instance that is already verified and published."""

    seen_by = "test_a_sealed_copy_is_never_written_again"

    def _get_or_create_instance(self, instance: Instance, spec: Spec) -> StoredInstance:
        stored = self._instances.get((instance.copy, instance.slots))
        return super()._get_or_create_instance(instance, spec) if stored is None else stored


class TierIgnoringChecksums(MemoryTier):
    """Computes the checksums of loaded blocks, but does not compare them with the stored
    checksums.
    """

    seen_by = "test_a_turned_bit_is_never_returned"

    def _verify_blocks(
        self, stored: StoredInstance, blocks: Sequence[int], data: Payload
    ) -> tuple[int, ...]:
        return compute_checksums(stored.spec.checksum, data)


class TierReadingRangesFromTheStart(MemoryTier):
    """Reads adjacent blocks of a run, which have one size, without their offset."""

    seen_by = "test_a_part_is_loaded_and_verified_alone"

    def load(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> LoadResult:
        is_range = len(set(spec.sizes)) == 1 and len(blocks) > 1
        return super().load(instance, spec, range(len(blocks)) if is_range else blocks)


class TierIgnoringBlockRewrites(MemoryTier):
    """Keeps a block's first data when the block is rewritten."""

    seen_by = "test_a_block_written_again_before_sealing_is_replaced"

    def _write_block(self, instance: Instance, block: int, view: memoryview) -> None:
        if (instance.copy, instance.slots, block) not in self._bytes:
            super()._write_block(instance, block, view)


class TierAcceptingWrongBlockSizes(MemoryTier):
    """Truncates or pads a buffer of the wrong size instead of refusing it."""

    seen_by = "test_a_malformed_request_is_refused_and_changes_nothing"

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


class TierIgnoringRequestedBlockOrder(MemoryTier):
    """Returns blocks in ascending order instead of the requested order."""

    seen_by = "test_what_was_written_is_what_is_loaded"

    def load(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> LoadResult:
        return super().load(instance, spec, sorted(blocks))


class TierUsableFromOneThreadOnly(MemoryTier):
    """Works only in the thread that created it."""

    seen_by = "test_different_copies_may_be_used_from_different_threads"

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._creator_thread = get_ident()

    def _check_open(self) -> None:
        super()._check_open()
        if get_ident() != self._creator_thread:
            raise TierRefused("this tier belongs to another thread")


class TierReturningWrongCopy(MemoryTier):
    """Looks up data by block sizes instead of copy ID, so a read can return an older copy's
    data.
    """

    seen_by = "test_copies_never_see_each_others_bytes"

    def load(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> LoadResult:
        same_size = [
            each
            for each in self._instances.values()
            if each.sealed_manifest and each.spec.sizes == spec.sizes
        ]
        if same_size and same_size[0].instance.copy < instance.copy:
            return super().load(same_size[0].instance, same_size[0].spec, blocks)
        return super().load(instance, spec, blocks)


class TierRetainingCallerBuffers(MemoryTier):
    """Retains the caller's buffer instead of copying it."""

    seen_by = "test_given_buffers_are_not_kept"

    def _write_block(self, instance: Instance, block: int, view: memoryview) -> None:
        self._bytes[(instance.copy, instance.slots, block)] = view  # type: ignore[assignment]

    def corrupt(self, copy: CopyId, block: int = 0) -> None:
        self._bytes.update({key: bytes(kept) for key, kept in self._bytes.items()})
        super().corrupt(copy, block)


class TierExposingInternalBuffers(MemoryTier):
    """Returns views of its internal memory, which a later copy in the same slots overwrites."""

    seen_by = "test_returned_buffers_belong_to_the_caller"

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._slab: dict[tuple[int, int], bytearray] = {}

    def _write_block(self, instance: Instance, block: int, view: memoryview) -> None:
        slot = self._slab.setdefault((instance.slots[0][0], block), bytearray(128))
        slot[: view.nbytes] = view

    def _view_block(self, instance: Instance, block: int, size: int) -> Any:
        return memoryview(self._slab[instance.slots[0][0], block])[:size]

    def _copy_blocks(
        self, instance: Instance, blocks: Sequence[int], sizes: Sequence[int]
    ) -> Payload:
        return tuple(
            [
                self._view_block(instance, block, size)
                for block, size in zip(blocks, sizes, strict=True)
            ]
        )

    def corrupt(self, copy: CopyId, block: int = 0) -> None:
        for held, slots in self._instances:
            if held == copy:
                self._slab[slots[0][0], block][0] ^= 1


class TierServingReleasedCopies(MemoryTier):
    """Keeps serving the data of a released instance."""

    seen_by = "test_a_released_copy_is_gone"

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._stale: dict[tuple[CopyId, Runs], LoadResult] = {}

    def release(self, instance: Instance) -> None:
        stored = self._instances.get((instance.copy, instance.slots))
        if stored is not None and stored.sealed_manifest:
            blocks = range(len(stored.spec.sizes))
            self._stale[(instance.copy, instance.slots)] = super().load(
                instance, stored.spec, blocks
            )
        super().release(instance)

    def load(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> LoadResult:
        stale = self._stale.get((instance.copy, instance.slots))
        if stale is not None and not self._closed:
            return tuple([stale[0][block] for block in blocks]), tuple(
                [stale[1][block] for block in blocks]
            )
        return super().load(instance, spec, blocks)


class TierRejectingRepeatedRelease(MemoryTier):
    """Raises an error when an instance is released twice."""

    seen_by = "test_release_of_what_is_not_there_succeeds"

    def release(self, instance: Instance) -> None:
        if not self._closed and instance.copy not in {copy for copy, _ in self._instances}:
            raise TierLost(f"{instance.copy} is not here")
        super().release(instance)


class TierReleasingAllInstancesOfCopy(MemoryTier):
    """Releases by copy ID alone, so a delayed release of an old instance also frees the copy's new
    instance.
    """

    seen_by = "test_a_late_release_leaves_a_newer_instance_alone"

    def release(self, instance: Instance) -> None:
        for held in [
            each.instance
            for each in self._instances.values()
            if each.instance.copy == instance.copy
        ]:
            super().release(held)
        super().release(instance)


class TierReleasingUnrelatedInstances(MemoryTier):
    """On every release, also releases all other instances that are still being written."""

    seen_by = "test_release_leaves_other_copies_alone"

    def release(self, instance: Instance) -> None:
        super().release(instance)
        if current_thread() is not main_thread():
            return  # or the test of concurrent use would fail too, depending on timing
        for held in [
            each.instance for each in self._instances.values() if not each.sealed_manifest
        ]:
            super().release(held)


class TierReportingUnverifiedCopies(MemoryTier):
    """Reports fully written but unsealed copies in a scan."""

    seen_by = "test_scan_tells_every_sealed_copy_and_nothing_else"

    def scan(self) -> ScanReport:
        extra = [
            Found(
                each.instance.copy,
                each.spec,
                manifest_hash(each.spec.checksum, each.spec.sizes, self._compute_checksums(each)),
                self._compute_checksums(each),
            )
            for each in self._instances.values()
            if not each.sealed_manifest and None not in each.checksums
        ]
        return ScanReport((*super().scan().found, *extra))


class TierListingOnlyPublishedCopies(MemoryTier):
    """Omits unsealed copies from `copies`, so that a crashed writer's data is never collected."""

    seen_by = "test_copies_names_all_that_takes_room"

    def copies(self, sought: Sequence[CopyId] = ()) -> tuple[CopyId, ...]:
        sealed = {copy for (copy, _), stored in self._instances.items() if stored.sealed_manifest}
        return tuple(copy for copy in super().copies() if copy in sealed)


class TierLeakingCapacity(MemoryTier):
    """Counts a write that failed for lack of space toward its used capacity."""

    seen_by = "test_a_full_tier_says_so_and_has_room_again_after_release"

    def _reserve_space(self, instance: Instance, spec: Spec) -> None:
        self.used_bytes += spec.size_bytes
        if self.capacity_bytes is not None and self.used_bytes > self.capacity_bytes:
            raise TierFull(f"no space for {instance.copy}")


class TierServingAfterClose(MemoryTier):
    """Keeps serving calls after `close`."""

    seen_by = "test_a_closed_tier_refuses_and_closes_twice"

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


class TierWithCustomPublishSteps(SsdTier):
    """Base class of the faulty tiers that reorder or omit the write, sync and rename of a copy's
    file.
    """

    steps: tuple[str, ...] = ("write", "sync", "rename", "sync_directory")

    def _publish_file(self, copy: CopyId, pending: PendingFile, header: BlockFileHeader) -> None:
        part = partial_file_name(copy)
        final = published_file_name(copy)
        header_data = memoryview(
            encode_header(copy, header.spec, header.checksums, header.manifest)
        )
        actions: dict[str, Callable[[], object]] = {
            "write": lambda: self._files.write(part, 0, [header_data]),
            "sync": lambda: self._files.sync(part),
            "rename": lambda: self._files.rename(part, final),
            "sync_directory": self._files.sync_directory,
        }
        for step in self.steps:
            actions[step]()
        del self._pending_files[copy]
        self._on_published(header)


class TierSkippingFileSync(TierWithCustomPublishSteps):
    """Renames a file without syncing its data."""

    seen_by = _POWER_LOSS_TEST
    steps = ("write", "rename", "sync_directory")


class TierSyncingBeforeHeaderWrite(TierWithCustomPublishSteps):
    """Writes the header after the file's last sync."""

    seen_by = _POWER_LOSS_TEST
    steps = ("sync", "write", "rename", "sync_directory")


class TierSkippingFolderSync(TierWithCustomPublishSteps):
    """Reports a copy as durable without syncing its folder, so that a power loss can undo the
    file's rename.
    """

    seen_by = _POWER_LOSS_TEST
    steps = ("write", "sync", "rename")


class TierWritingWithoutTemporaryFile(SsdTier):
    """Creates a copy's file under its final name before writing the data, so that a crash can leave
    a partial file.
    """

    seen_by = _POWER_LOSS_TEST

    def _publish_file(self, copy: CopyId, pending: PendingFile, header: BlockFileHeader) -> None:
        part = partial_file_name(copy)
        final = published_file_name(copy)
        body = self._files.read(part, 0, header.layout.file_bytes)
        header_data = encode_header(copy, header.spec, header.checksums, header.manifest)
        self._files.create(final, len(body))
        self._files.write(final, 0, [memoryview(header_data + body[len(header_data) :])])
        self._files.sync(final)
        self._files.rename(final, final)
        self._files.sync_directory()
        self._files.remove(part)
        del self._pending_files[copy]
        self._on_published(header)


class TierWithWorldReadableFiles(SsdTier):
    """Makes published files readable by all users of the host."""

    seen_by = "test_no_other_user_may_read_the_bytes"

    def _on_published(self, header: BlockFileHeader) -> None:
        super()._on_published(header)
        (self._files.directory / published_file_name(header.copy)).chmod(0o644)


class TierTreatingUnmountedDiskAsEmpty(SsdTier):
    """Checks the folder's mark file only in `claim`, so that a disk that is unmounted later looks
    empty.
    """

    seen_by = "test_a_folder_that_is_away_is_not_an_empty_one"

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        super().claim(mark, marked=marked, used=used)
        self._files.vouch = lambda: None  # type: ignore[method-assign]


class TierIgnoringFolderOwnership(SsdTier):
    """Overwrites a folder's mark even if it identifies another cluster or node."""

    seen_by = "test_a_folder_of_somebody_else_is_refused_and_left_alone"

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        if self._files.marked():
            self._files.put_mark(mark)
        super().claim(mark, marked=marked, used=used)


class TierClaimingEmptyMountPoints(SsdTier):
    """Writes a mark into the empty mount point of an unmounted disk, as if it were a new data
    folder.
    """

    seen_by = "test_only_a_folder_that_is_new_or_from_before_marks_is_marked"

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        super().claim(mark, marked=False, used=used)


class TierRecoveringUnverifiedFiles(SsdTier):
    """Publishes every complete file when it is opened, even one that was never verified."""

    seen_by = "test_unsealed_copies_are_not_readable_after_reopening"

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        super().write(instance, spec, blocks, checksums, data)
        pending = self._pending_files[instance.copy]
        sums = tuple([each for each in pending.checksums if each is not None])
        if len(sums) == len(spec.sizes):
            header_data = encode_header(
                instance.copy, spec, sums, manifest_hash(spec.checksum, spec.sizes, sums)
            )
            self._files.write(partial_file_name(instance.copy), 0, [memoryview(header_data)])

    def _recover_files(self) -> None:
        for path in [path for path in self._files.directory.glob("*.part") if path.is_file()]:
            name = path.name
            final = path.rename(path.with_suffix(".blocks"))
            try:
                header = self._read_header(CopyId(*map(int, name[1:-5].split("."))))
                self._verify_file(
                    header.copy,
                    final.name,
                    header.layout,
                    header.spec,
                    header.checksums,
                    header.manifest,
                )
            except TierError:
                final.unlink()
        super()._recover_files()


class TierScanningWithoutChecksums(SsdTier):
    """Scans without verifying the blocks."""

    seen_by = _DAMAGE_TEST

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        return super().scan(verify_bytes=False)


class TierTreatingReadErrorsAsCorruption(SsdTier):
    """Reports a copy as corrupt after a single read error."""

    seen_by = "test_a_scan_does_not_take_what_cannot_be_read_for_damaged"

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        report = super().scan(verify_bytes=verify_bytes)
        return evolve(report, damaged=(*report.damaged, *report.unread), unread=())


class TierDeletingFoldersAtStartup(SsdTier):
    """At startup, deletes anything that is named like a partially written file, even a folder."""

    seen_by = "test_a_folder_in_the_place_of_a_copy_is_left_alone"

    def _recover_files(self) -> None:
        for path in self._files.directory.glob("*.part/"):
            path.rmdir()
        super()._recover_files()


class TierSkippingFolderLock(SsdTier):
    """Opens a folder that another tier has open."""

    seen_by = "test_a_directory_of_ones_own_is_not_shared"

    def __init__(
        self, directory: Path, *, capacity_bytes: int | None = None, files: Files | None = None
    ) -> None:
        files = Files(directory) if files is None else files
        files.lock = lambda name: None  # type: ignore[method-assign]
        super().__init__(directory, capacity_bytes=capacity_bytes, files=files)


class TierDeletingFilesOnClose(SsdTier):
    """Deletes its published files when it is closed."""

    seen_by = "test_sealed_copies_survive_reopening"

    def close(self) -> None:
        for path in self._files.directory.glob("*.blocks"):
            if path.is_file():
                path.unlink()
        super().close()


class TierSavingPartOfTheSpec(SsdTier):
    """Remembers the fields of a run only until a restart, as if its files omitted them."""

    seen_by = "test_sealed_copies_survive_reopening"

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self._specs: dict[CopyId, Spec] = {}

    def forget_fields(self, spec: Spec) -> Spec:
        return evolve(spec, members=(), manifests=b"")

    def _publish_file(self, copy: CopyId, pending: PendingFile, header: BlockFileHeader) -> None:
        self._specs[copy] = header.spec
        super()._publish_file(copy, pending, header)

    def find(self, copy: CopyId, *, verify_bytes: bool = True) -> Found:
        found = super().find(copy, verify_bytes=verify_bytes)
        return evolve(found, spec=self._specs.get(copy) or self.forget_fields(found.spec))


class TierTruncatingLargeFiles(SsdTier):
    """Silently drops the bytes of a file beyond 1 MiB, as a fixed-size column would."""

    seen_by = "test_a_run_of_megabytes_is_loaded_whole_and_in_chunks"

    def _write_adjacent_blocks(
        self, name: str, pending: PendingFile, run: list[int], views: list[memoryview]
    ) -> None:
        if pending.layout.offsets[run[0]] < 1 << 20:
            super()._write_adjacent_blocks(name, pending, run, views)


class TierDeletingForeignFiles(SsdTier):
    """During a scan, deletes files that pinfold did not create."""

    seen_by = _DAMAGE_TEST

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        report = super().scan(verify_bytes=verify_bytes)
        for name in report.foreign:
            (self._files.directory / name).unlink()
        return report


BAD_TIERS: Final = tuple(
    BadTier(kind, SsdTierKit if issubclass(kind, SsdTier) else MemoryTierKit, vars(kind)["seen_by"])
    for kind in list(vars().values())
    if isinstance(kind, type) and "seen_by" in vars(kind)
)
