"""The base of tiers on a service that stores whole objects: a bucket or a key-value store.

Such a service has no locks, so deletions are fenced by the order of writes and reads. Before a node
deletes an object, it writes an *intent* object and then reads the *fence*, which holds the newest
term. Before a new term adopts objects, it writes the fence and then reads the intents. At least one
side sees the other's write, so either the deletion is skipped or the object is not adopted. An
intent is named like an incomplete file, so garbage collection removes leftover intents.

A store that refuses these writes must still be emptied, so the work goes on without them. At worst,
a late deletion then removes an adopted object, which is a miss.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache

from pinfold.backends.tier import Found, TierError, TierFull
from pinfold.backends.tiers.blockfile import BlockFileHeader
from pinfold.backends.tiers.fence import FENCE_PREFIX, make_superseded_error
from pinfold.backends.tiers.filetier import parse_file_name, partial_file_name, published_file_name
from pinfold.backends.tiers.shared import SharedStore, try_read_metadata
from pinfold.backends.tiers.staged import StagedFiles
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId


class ObjectStore(SharedStore):
    """A file tier on `objects`. Opening it sends no request."""

    def __init__(self, objects: StagedFiles, *, compress: bool = False) -> None:
        super().__init__(objects, compress=compress)
        self._objects = objects
        # Headers can be cached because objects are immutable.
        self._headers = lru_cache(64)(self._read_header)
        self._may_mark = self._was_used = False

    def check(self, timeout_s: float = 0, *, write: bool = False) -> str:
        self._read_fence_term(0)
        if write:
            self._put_and_delete_probe()
        return self._objects.marked()

    def probe_write(self) -> None:
        self._check_ownership()
        self._put_and_delete_probe()

    def _put_and_delete_probe(self) -> None:
        self._objects.put_object(self._probe_name)
        self._objects.exists(self._probe_name)  # only a read reveals suspended versioning
        self._objects.remove(self._probe_name)

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        self._objects.owner = mark
        self._may_mark = not marked
        self._was_used = used
        self._confirm_claim()

    def _confirm_claim(self) -> None:
        """Check the mark. The node's event loop waits for this, so it must not hang."""
        self._check_ownership()

    def _check_open(self) -> None:
        """Check that the store is open, and write its mark if that is still pending."""
        super()._check_open()
        # Write the mark here, because the service may be unreachable during `claim`.
        if self._may_mark:
            if not self._objects.marked() and (
                self._was_used or not any(map(parse_file_name, self._objects.walk()))
            ):
                self._objects.put_mark(self._objects.owner)
            self._may_mark = False

    def _check_ownership(self) -> None:
        self._check_open()
        self._objects.vouch()

    def _get_header(self, copy: CopyId) -> BlockFileHeader:
        return self._headers(copy)

    def fence(self, shard: int, term: int) -> None:
        """Block deletions that were ordered in terms before `term` (see `FencedStore`).

        Each term writes an object of its own, so a delayed write cannot overwrite a later term's.
        """
        self._check_ownership()
        if (current := self._read_fence_term(shard)) > term:
            raise make_superseded_error(self._objects.directory, current, term)
        if current < term:
            with suppress(TierFull):
                self._objects.put_object(f"{FENCE_PREFIX}{shard}/{term}")

    def _renew_fence(self) -> None:
        if term := self._read_fence_term(0):
            self._objects.put_object(f"{FENCE_PREFIX}0/{term}")

    def _read_fence_term(self, shard: int) -> int:
        terms = [name.rpartition("/")[2] for name in self._objects.walk(f"{FENCE_PREFIX}{shard}")]
        return max([int(term) for term in terms if term.isdecimal()], default=0)

    def _is_superseded(self, shard: int, term: int) -> bool:
        """Return whether a term after `term` has fenced the store."""
        return term < self._read_fence_term(shard)

    def release(self, instance: Instance) -> None:
        self.release_in(0, instance)

    def release_in(self, term: int, instance: Instance) -> None:
        """Delete the object unless a term after `term` has fenced the store (see `FencedStore`)."""
        copy = instance.copy
        intent = partial_file_name(instance.copy)
        self._pending_files.pop(copy, None)
        # Free the data buffered for upload first, so that an outage does not keep it in
        # memory.
        self._objects.discard_staged(intent)
        self._check_ownership()
        if term and not self._try_announce_deletion(copy, term):
            # Keep the intent: another node may have passed this check and still be deleting.
            return
        self._objects.remove(published_file_name(copy))
        self._objects.remove(intent)
        self._headers.cache_clear()
        self._on_file_deleted(copy)

    def _try_announce_deletion(self, copy: CopyId, term: int) -> bool:
        """Put the intent, and return False if a term after `term` has fenced the store."""
        with suppress(TierError):
            self._objects.put_object(partial_file_name(copy))
            return not self._is_superseded(copy.shard, term)
        return term >= self._read_fence_term(copy.shard)

    def _on_file_deleted(self, copy: CopyId) -> None:
        """Handle a copy whose objects this process has just deleted."""

    def iter_adoptable_object_metadata(self, copies: Sequence[CopyId]) -> Iterator[Found | None]:
        return map(self._find_adoptable_object, copies)

    def _find_adoptable_object(self, copy: CopyId) -> Found | None:
        """Return an object's metadata, or None if it is unusable or a node may be deleting it."""
        if self._objects.exists(partial_file_name(copy)):
            return None
        return try_read_metadata(self, copy)
