"""A shared store in an S3-compatible bucket, with the same file names and format as a folder.

A bucket has no locks, so deletions are fenced by ordering. A deleting node writes an intent object
and then reads the fence. A term that adopts objects writes the fence and then reads the intent. At
least one sees the other's write, so either the deletion is skipped or the object is not adopted.
The intent has the name of an unpublished file, so garbage collection removes a leftover intent.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Final

from pinfold.backends.tier import Found, TierIo
from pinfold.backends.tiers.blockfile import Header
from pinfold.backends.tiers.fence import PREFIX, superseded
from pinfold.backends.tiers.filetier import parse_name, partial_name, published_name
from pinfold.backends.tiers.objects import PARALLEL, RANGE_BYTES, Objects, parallel
from pinfold.backends.tiers.shared import SharedStore, header_of
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId

STARTUP_S: Final = 3.0
"""How long a starting node waits for each check of the bucket."""


class BucketStore(SharedStore):
    """The shared store at `s3://bucket/prefix`. Opening it sends no request."""

    run_bytes = PARALLEL * RANGE_BYTES

    def __init__(self, url: str, *, compress: bool = False) -> None:
        self._objects = Objects(url)
        super().__init__(self._objects, compress=compress)
        # Headers can be cached because objects are immutable.
        self._headers = lru_cache(64)(self._read_header)
        self._may_mark = self._was_used = False

    def check(self, timeout_s: float = STARTUP_S, *, write: bool = False) -> str:
        """Test read access, and write access if `write`, and return the ownership marker."""

        def probe() -> str:
            self._fenced(0)
            if write:
                self._objects.put(name := f"probe.{os.urandom(8).hex()}")
                self._objects.remove(name)
            return self._objects.marked()

        return self._within(timeout_s, probe)

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        self._objects.owner, self._may_mark, self._was_used = mark, not marked, used
        self._within(STARTUP_S, self._vouch)

    def _within(self, timeout_s: float, call: Callable[[], str | None]) -> str:
        try:
            return next(parallel(lambda each: each(), [call], timeout_s)) or ""
        except TimeoutError:
            raise TierIo(
                f"{self._objects.directory} did not respond within {timeout_s:g} s: check "
                "AWS_ENDPOINT_URL"
            ) from None

    def _open(self) -> None:
        """Check that the store is open, and write its ownership marker if that is still pending."""
        super()._open()
        # Write the ownership marker here, because the bucket may be unreachable during `claim`.
        if self._may_mark:
            if not self._objects.marked() and (
                self._was_used or not any(map(parse_name, self._objects.walk()))
            ):
                self._objects.put_mark(self._objects.owner)
            self._may_mark = False

    def _vouch(self) -> None:
        self._open()
        self._objects.vouch()

    def _header(self, copy: CopyId) -> Header:
        return self._headers(copy)

    def fence(self, shard: int, term: int) -> None:
        """Block deletions by terms before `term` (see `FencedStore`).

        Each term has its own fence object, so a delayed write cannot lower the fence.
        """
        self._vouch()
        if (current := self._fenced(shard)) > term:
            raise superseded(self._objects.directory, current, term)
        if current < term:
            self._objects.put(f"{PREFIX}{shard}/{term}")

    def _fenced(self, shard: int) -> int:
        terms = [name.rpartition("/")[2] for name in self._objects.walk(f"{PREFIX}{shard}")]
        return max([int(term) for term in terms if term.isdecimal()], default=0)

    def release(self, instance: Instance) -> None:
        self.release_in(0, instance)

    def release_in(self, term: int, instance: Instance) -> None:
        """Delete the object unless a term after `term` has fenced the store (see `FencedStore`)."""
        copy, intent = instance.copy, partial_name(instance.copy)
        self._writing.pop(copy, None)
        # Free the staged data first, so that an outage does not keep it in memory.
        self._objects.discard(intent)
        self._vouch()
        if term:
            self._objects.put(intent)
            if term < self._fenced(copy.shard):
                return  # keep the intent, because another node may have passed this check
        self._objects.remove(published_name(copy))
        self._objects.remove(intent)
        self._headers.cache_clear()

    def adoptable(self, copies: Sequence[CopyId]) -> Iterator[Found | None]:
        """Yield each object's metadata, or None if it is unusable or has a deletion intent."""
        return parallel(
            lambda copy: (
                None if self._objects.exists(partial_name(copy)) else header_of(self, copy)
            ),
            copies,
        )
