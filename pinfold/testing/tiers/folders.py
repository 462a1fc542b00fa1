"""The conformance suite for persistent tiers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import SkipTest

from pinfold.backends.tier import (
    BlobStore,
    ByteTier,
    FolderTier,
    TierError,
    TierFull,
    TierIo,
    TierLost,
    TierRefused,
)
from pinfold.backends.tiers.blobs import BlobTier
from pinfold.backends.tiers.fence import FencedStore
from pinfold.testing.samples import Sample, make_run_sample
from pinfold.testing.tiers import blobs
from pinfold.testing.tiers.suite import TierConformance, expect_error, load_sample, seal_sample


def _turn_a_bit_in_blobs(tier: BlobTier, data: bytes) -> None:
    flipped = bytes([data[0] ^ 4]) + data[1:]
    for file in tier._objects.staged.values():
        file.seek(0)
        content = file.read()
        file.seek(0)
        file.write(content.replace(data, flipped))
    for key, value in blobs.read_blobs(tier.store).items():
        tier.store.put(key, value.replace(data, flipped))


class FolderTierConformance(TierConformance):
    """The conformance suite for persistent tiers.

    Override `open_in`; set `exclusive` if the tier cannot share its folder. A `BlobTier` needs
    nothing else, but its store must be empty for each new `directory`.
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
        if isinstance(tier, BlobTier):
            _turn_a_bit_in_blobs(tier, sample.data[block])
            return
        for path in filter(Path.is_file, (self.folder / "tier").rglob("*")):
            raw = bytearray(path.read_bytes())
            offset = raw.find(sample.data[block])
            if offset >= 0:
                raw[offset] ^= 4
                path.write_bytes(raw)
                return
        raise AssertionError(
            f"no file contains block {block} verbatim: {type(self).__name__} must implement "
            "`turn_a_bit`"
        )

    def outages(self) -> Iterator[str]:
        """Make the tier's storage disappear, yield once per kind of outage, then restore it.

        Override this unless the storage is a local folder or a `BlobStore`.
        """
        if isinstance(tier := self._open_tiers[-1], BlobTier):
            with blobs.hide_blobs(tier.store):
                yield "an emptied store"
            return
        (self.folder / "tier").rename(self.folder / "away")
        yield "no folder"
        (self.folder / "tier").mkdir(exist_ok=True)
        yield "a bare mount point"
        (self.folder / "tier").rmdir()
        (self.folder / "away").rename(self.folder / "tier")

    def test_sealed_copies_survive_reopening(self) -> None:
        """Published copies are still listed and readable after the tier is closed and reopened.

        A run that has lost a field of its spec is not recognized, and all its chunks miss.
        """
        tier = self.fresh()
        samples = [self.sample(1), self.sample(2), *self._make_runs()]
        for sample in samples:
            self.put(tier, sample)
        tier.close()
        tier = self.fresh()
        found = tier.scan(verify_bytes=False).found
        assert [each.copy for each in found] == [sample.copy for sample in samples]
        assert found == tier.scan().found
        self._assert_kept_whole(tier, samples)

    def test_a_run_of_megabytes_is_loaded_whole_and_in_chunks(self) -> None:
        """A run of a realistic size is written in several calls, and read from any chunk on."""
        tier = self.fresh()
        run = make_run_sample(1, (300_001, 65_536), chunks=7, checksum="crc32", tier=self.tier)
        run = self._assign_slots(run)
        chunks = [run.blocks[first : first + 2] for first in run.blocks[::2]]
        try:
            for blocks in reversed(chunks):
                self.write(tier, run, blocks)
            seal_sample(tier, run)
        except TierFull:
            raise SkipTest("this tier has no space for 3 MB") from None
        for blocks in (run.blocks, *chunks):
            _, data = load_sample(tier, run, *blocks)
            is_intact = list(map(bytes, data)) == [run.data[block] for block in blocks]
            assert is_intact, f"the blocks {blocks} have changed"

    def test_no_other_user_may_read_the_bytes(self) -> None:
        """The folder and its files are accessible only to the Unix user that created them."""
        tier = self.fresh()
        first = self.sample(1)
        second = self.sample(2)
        self.put(tier, first)
        self.write(tier, second)
        if isinstance(tier, BlobTier) and not (self.folder / "tier").exists():
            raise SkipTest("this store has no folder, so its own access control protects it")
        open_to_others = [
            path.name for path in (self.folder / "tier").iterdir() if path.stat().st_mode & 0o077
        ]
        assert open_to_others == []
        assert (self.folder / "tier").stat().st_mode & 0o077 == 0

    def test_a_folder_that_is_away_is_not_an_empty_one(self) -> None:
        """While the folder is missing or unmounted, calls fail instead of reporting it as empty."""
        tier = self.fresh()
        first = self.sample(1)
        second = self.sample(2)
        tier.claim("c1 pool", marked=False, used=False)
        self.put(tier, first)
        for _ in self.outages():
            expect_error((TierIo, TierRefused), tier.copies)
            expect_error((TierIo, TierRefused), tier.scan)
            expect_error((TierIo, TierRefused), load_sample, tier, first)
            expect_error((TierIo, TierRefused), seal_sample, tier, first)
            expect_error((TierIo, TierRefused), tier.release, first.instance)
            expect_error((TierIo, TierRefused), self.write, tier, second)
        assert tier.copies() == (first.copy,)
        self.assert_readable(tier, first)

    def test_a_folder_of_somebody_else_is_refused_and_left_alone(self) -> None:
        """A folder whose mark identifies another cluster is refused and left unchanged."""
        tier = self.fresh()
        tier.claim("c1 pool", marked=False, used=False)
        tier.close()
        tier = self.fresh()
        expect_error(TierRefused, lambda: tier.claim("c2 pool", marked=False, used=True))
        expect_error(TierRefused, tier.copies)
        tier.claim("c1 pool", marked=True, used=True)
        assert tier.copies() == ()

    def test_only_a_folder_that_is_new_or_from_before_marks_is_marked(self) -> None:
        """`claim` writes a mark only into a new folder, or one from a version of pinfold without
        marks.
        """
        tier = self.fresh()
        sample = self.sample(1)
        expect_error(TierIo, lambda: tier.claim("c1 pool", marked=True, used=True))
        tier.close()
        tier = self.fresh()
        self.put(tier, sample)
        expect_error(TierIo, lambda: tier.claim("c1 pool", marked=False, used=False))
        tier.claim("c1 pool", marked=False, used=True)
        self.assert_readable(tier, sample)
        tier.claim("c1 pool", marked=True, used=True)

    def test_unsealed_copies_are_not_readable_after_reopening(self) -> None:
        """Copies that were written but never verified cannot be read after the tier is reopened."""
        tier = self.fresh()
        first = self.sample(1)
        second = self.sample(2)
        self.write(tier, first)
        self.write(tier, second, (0,))
        tier.close()
        tier = self.fresh()
        for sample in (first, second):
            expect_error(TierLost, load_sample, tier, sample, 0)
            expect_error(TierLost, seal_sample, tier, sample)
        assert tier.scan().found == ()
        for sample in (first, second):
            tier.release(sample.instance)
        assert tier.copies() == ()

    def test_a_directory_of_ones_own_is_not_shared(self) -> None:
        """If the tier is `exclusive`, opening its folder twice is refused.

        Otherwise, two tiers on the same folder see the same copies.
        """
        tier = self.fresh()
        if self.exclusive:
            expect_error(TierRefused, self.open_in, self.folder / "tier")
            tier.close()
        other = self.fresh()
        sample = self.sample(1)
        self.put(other, sample)
        if not self.exclusive:
            self.assert_readable(tier, sample)
            tier.release(sample.instance)
            self.assert_gone(other, sample)

    def test_a_fence_stops_the_deletions_of_earlier_terms(self) -> None:
        """After `fence`, a delayed `release_in` of an earlier term deletes nothing."""
        tier = self.fresh()
        if not isinstance(tier, FencedStore):
            raise SkipTest("this tier does not implement `FencedStore`")
        tier.claim("c1 pool", marked=False, used=False)
        first = self.sample(1)
        second = self.sample(2)
        for sample in (first, second):
            self.put(tier, sample)
        shard = first.copy.shard
        tier.fence(shard, 9)
        tier.release_in(9, first.instance)
        self.assert_gone(tier, first)
        successor: Any = tier if self.exclusive else self.fresh()
        successor.claim("c1 pool", marked=True, used=True)
        successor.fence(shard, 10)
        for _ in range(2):  # the first attempt may leave something that lets the second pass
            with suppress(TierError):
                tier.release_in(9, second.instance)
            self.assert_readable(successor, second)
        successor.release_in(10, second.instance)
        self.assert_gone(successor, second)

    def _open_blob_store(self) -> BlobStore:
        tier = self.fresh()
        if not isinstance(tier, BlobTier):
            raise SkipTest("this tier is not a `BlobTier`")
        return tier.store

    def test_a_blob_store_returns_each_value_exactly(self) -> None:
        """A value of up to 1 MiB replaces the previous one. An empty value is not a missing one."""
        blobs.check_values(self._open_blob_store())

    def test_a_blob_store_keeps_related_keys_apart(self) -> None:
        """Keys with slashes are listed and deleted, and a key can be the start of another."""
        blobs.check_related_keys(self._open_blob_store())

    def test_a_blob_store_shows_the_changes_of_other_nodes(self) -> None:
        """The fence and a purge need each read and each listing to be current."""
        store = self._open_blob_store()
        if self.exclusive:
            raise SkipTest("this tier is `exclusive`, so no other node opens its store")
        blobs.check_visibility(store, self._open_blob_store())

    def test_a_blob_store_keeps_its_changes_when_reopened(self) -> None:
        """A deleted key stays deleted, or a purge would be undone by a restart."""

        def reopen() -> BlobStore:
            self._open_tiers[-1].close()
            return self._open_blob_store()

        blobs.check_durability(self._open_blob_store(), reopen)

    def test_a_blob_store_replaces_values_atomically(self) -> None:
        """A concurrent read finds the old value or the new one."""
        blobs.check_atomic_puts(self._open_blob_store())

    def test_a_blob_store_lists_thousands_of_keys(self) -> None:
        """A restart loses the keys that a listing omits, and a purge leaves them behind."""
        blobs.check_long_listing(self._open_blob_store())
