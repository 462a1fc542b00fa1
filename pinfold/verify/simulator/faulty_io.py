"""Simulated clocks, metadata stores and tiers, with fault injection and fault counters.

A fault is counted in `FaultCounts` when it takes effect, not when it is scheduled. A fault that no
operation encounters is not counted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache
from typing import Any, Self

from attrs import define, evolve, field

from pinfold.backends.base import StoreError
from pinfold.backends.checksums import get_checksum_function
from pinfold.backends.metadata.ceiling import CeilingStore
from pinfold.backends.metadata.memory import Fault, MemoryMedium, MemoryStore
from pinfold.backends.tier import (
    Damage,
    Found,
    ScanReport,
    TierCorrupt,
    TierFull,
    TierIo,
    TierLost,
    TierRefused,
)
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core.commands import Spec
from pinfold.core.driver import Outcome
from pinfold.core.effects import Instance, Write
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import CopyId, manifest_hash
from pinfold.core.requests import Payload
from pinfold.verify.reference import Stored

SLOW_MS = 100
"""The duration from which a commit or storage operation counts as slow."""


@define
class FaultCounts:
    """The number of times that each fault has occurred, by name."""

    by_name: dict[str, int] = field(factory=dict)

    def increment(self, name: str, times: int = 1) -> None:
        if times:
            self.by_name[name] = self.by_name.get(name, 0) + times


@define
class Clock:
    """A process's local clock, in ms.

    The clock reads `local` at virtual time `since`, and advances by `rate` / 1000 local ms per
    virtual ms.
    """

    local: int
    since: int = 0
    rate: int = 1_000
    reached: int = 0
    """The highest reading before any jump."""

    def local_time(self, now: int) -> int:
        """Return the clock's reading at virtual time `now`."""
        return self.local + (now - self.since) * self.rate // 1_000

    def virtual_time(self, local: int) -> int:
        """Return the first virtual time at which the clock reads at least `local`."""
        return self.since - (-(local - self.local) * 1_000 // self.rate)

    def is_behind(self, now: int) -> bool:
        """Return whether the clock has yet to make up for a jump back."""
        return self.local_time(now) < self.reached

    def adjust(self, now: int, *, jump: int = 0, rate: int = 0) -> None:
        """At virtual time `now`, shift the clock by `jump` ms and set its `rate` (0: unchanged)."""
        self.reached = max(self.reached, self.local_time(now))
        # No real clock is negative, and the state machines use 0 for a timer that is not set.
        self.local = max(0, self.local_time(now) + jump)
        self.since = now
        self.rate = rate or self.rate


_COUNTER_BY_FAULT = {
    Fault.REFUSED: "commits refused",
    Fault.UNKNOWN_DONE: "commits done and not known",
    Fault.UNKNOWN_LOST: "commits lost and not known",
}


class SimStore(MemoryStore):
    """An in-memory metadata store that counts the faults it encounters and simulates latency.

    `on_commit` is called for each commit that may have been applied, and returns its duration in
    ms. `block_caller` makes the committing process wait for that long.
    """

    counts: FaultCounts
    on_commit: Callable[[], int]
    block_caller: Callable[[int], None]
    predecessor: MemoryStore | None = None
    leased_term = 0
    """A stale term to report instead of the stored term, or 0 to report the stored term.

    This simulates a superseded leader that still trusts its election lease.
    """

    @property
    def term(self) -> int:
        return self.leased_term or super().term

    def commit(self, writes: Sequence[Write]) -> Outcome:
        fault = self._faults[0] if self._faults and writes and not self.full else None
        outcome = super().commit(writes)
        if fault is not None:
            self.counts.increment(_COUNTER_BY_FAULT[fault])
        elif outcome is Outcome.NOT_DONE:
            self.counts.increment("commits without room")
        if writes and outcome is not Outcome.NOT_DONE:
            took_ms = self.on_commit()
            self.block_caller(took_ms)
            if took_ms >= SLOW_MS:
                self.counts.increment("commits slow")
        return outcome

    def open_handle_for_next_directory(self) -> Self:
        """Return a new handle to the same metadata store, for the directory that takes over.

        During the new handle's first load, the old handle attempts a commit, which the store must
        reject.
        """
        rival = self.rival()
        rival.predecessor = self
        return rival

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        records = super().scan()
        old = self.predecessor
        self.predecessor = None
        with suppress(StoreError):
            if old is not None and old.commit(()) is Outcome.DONE:
                raise InvariantViolation(
                    "DUR-1", "a directory committed after its successor had read the store"
                )
        return records

    def _make_handle(self, medium: MemoryMedium) -> Self:
        handle = super()._make_handle(medium)
        handle.counts = self.counts
        handle.on_commit = self.on_commit
        return handle

    @property
    def is_faulty(self) -> bool:
        """Whether the next commit will encounter a fault."""
        return self.full or bool(self._faults)

    def clear_faults(self) -> None:
        """Clear all injected faults, including those that have not occurred yet."""
        self._faults.clear()
        self.full = False


class DeferredTask(Future[Outcome]):
    """A simulated background task, which runs when scheduled or when its result is awaited."""

    def __init__(self, task: Callable[[], Outcome]) -> None:
        super().__init__()
        self._task = task

    def run(self) -> None:
        if not self.done():
            try:
                self.set_result(self._task())
            except StoreError as error:
                self.set_exception(error)

    def result(self, timeout: float | None = None) -> Outcome:
        self.run()
        return super().result(timeout)


class SimCeiling(CeilingStore):
    """The simulated store of a directory with in-memory metadata.

    `on_commit` is called as in `SimStore`, but the directory does not wait for a commit.
    """

    AHEAD = 60
    """How far the ceiling is set above the current revision.

    The margin is small, so that a simulated run raises the ceiling often.
    """

    def __init__(
        self,
        inner: SimStore,
        on_commit: Callable[[], int],
        schedule: Callable[[DeferredTask], None],
    ) -> None:
        def defer_background_write(task: Callable[[], Outcome]) -> DeferredTask:
            schedule(deferred := DeferredTask(task))
            return deferred

        super().__init__(
            inner,
            on_error=lambda _: inner.counts.increment("ceilings not written"),
            headroom=self.AHEAD,
            run_in_background=defer_background_write,
        )
        self.inner = inner
        self._on_commit = on_commit

    def commit(self, writes: Sequence[Write]) -> Outcome:
        # `CeilingStore` widens the ceiling's margin as a term goes on. Prevent that, so that a long
        # term still raises the ceiling often.
        self._start_revision = self._meta.revision
        outcome = super().commit(writes)
        if outcome is not Outcome.NOT_DONE:
            self._on_commit()
        return outcome


class SimEraser:
    """A node's `Eraser`. It erases the bytes that were freed before a request, after a delay."""

    def __init__(
        self, tiers: list[SimTier], schedule: Callable[[Callable[[], None]], None]
    ) -> None:
        self.erased = self._requested = 0
        self._tiers = tiers
        self._schedule = schedule

    def request(self, revision: int) -> None:
        def erase() -> None:
            for tier, freed in doomed:
                tier.freed = {
                    key: each for key, each in tier.freed.items() if each is not freed.get(key)
                }
            self.erased = revision

        if revision > self.erased == self._requested:
            self._requested = revision
            doomed = [(tier, dict(tier.freed)) for tier in self._tiers]
            self._schedule(erase)


@lru_cache(4_096)
def _hash_blocks(checksum: str, blocks: tuple[bytes, ...]) -> bytes:
    checksums = tuple(map(get_checksum_function(checksum), blocks))
    return manifest_hash(checksum, tuple(map(len, blocks)), checksums)


class SimTier(MemoryTier):
    """An in-memory tier that counts the faults it encounters and exposes its bytes to checks.

    A durable tier simulates a folder with an ownership mark.
    """

    def __init__(
        self, counts: FaultCounts, damaged: dict[CopyId, None], *, durable: bool = False
    ) -> None:
        super().__init__(durable=durable)
        self._counts = counts
        self._damaged = damaged
        self._had_read_error = False
        self.freed: dict[CopyId, Stored] = {}
        self.keeps_freed_bytes = True
        self.mark = ""
        self.is_unmounted = False
        self.is_read_only = False
        self.unread_at_scan = 0
        self.on_device_lost: Callable[[], object] | None = None
        """If set, the device is lost, and any use calls this function to stop the process."""
        self._opened = True
        self._fence = 0

    def crash(self) -> None:
        """Simulate a node restart, which finds an empty mount point if the disk is unmounted."""
        super().crash()
        self._opened = not self.is_unmounted

    def _raise_injected_fault(self, operation: str) -> None:
        if self.is_unmounted:
            self._counts.increment("folders used while they were away")
            raise TierIo("there is no mark")
        if self.is_read_only and operation in ("write", "verify", "release"):
            self._counts.increment("writes refused by read-only folders")
            raise TierIo("the file system is read-only")
        if self.on_device_lost is not None and operation in ("write", "verify", "load"):
            self._counts.increment("lost devices used")
            self.on_device_lost()
            raise TierLost("the device is lost")
        try:
            super()._raise_injected_fault(operation)
        except TierFull:
            self._counts.increment("tiers full")
            raise
        except TierIo:
            self._counts.increment(f"tier {operation} failed")
            raise

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        try:
            return super().verify(instance, spec, manifest)
        except TierCorrupt:
            self._counts.increment("rotten bytes found")
            raise

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        try:
            return super().load(instance, spec, blocks)
        except TierCorrupt:
            self._counts.increment("rotten bytes found")
            raise
        except TierIo:
            if self._had_read_error:  # a node may drop a copy that stays unreadable
                self._damaged[instance.copy] = None
            self._had_read_error = True
            raise

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        found = self.mark
        if not self.is_unmounted and found not in ("", mark):
            self._counts.increment("disks of others refused")
            raise TierRefused(f"marked {found!r}, not {mark!r}")
        if (
            self.is_unmounted
            or not self._opened
            or (not found and (marked or (self._instances and not used)))
        ):
            self._counts.increment("folders without a mark refused")
            raise TierIo("there is no mark, or was none when the folder was opened")
        self.mark = mark

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        """List the tier's copies. An unmounted folder appears empty."""
        report = ScanReport() if self.is_unmounted else super().scan()
        count, self.unread_at_scan = self.unread_at_scan, 0
        unread = tuple(Damage(each.copy, "unreadable") for each in report.found[:count])
        return evolve(report, found=report.found[count:], unread=unread)

    def find(self, copy: CopyId, *, verify_bytes: bool = True) -> Found:
        for found in super().scan().found:
            if found.copy == copy:
                return found
        raise TierLost(f"{copy} is not here")

    def fence(self, shard: int, term: int) -> None:
        """Reject future deletions that were ordered in a term before `term` (see `FencedStore`)."""
        self._fence = max(self._fence, term)

    def release_in(self, term: int, instance: Instance) -> None:
        """Delete an instance, unless `term` is older than the fenced term (see `FencedStore`)."""
        if term < self._fence and any(
            found.copy == instance.copy for found in super().scan().found
        ):
            self._counts.increment("late deletions fenced")
        else:
            self.release(instance)

    def stored_blocks_of_copy(self, copy: Any) -> dict[Any, bytes]:
        """Return the stored data of a copy, by block."""
        return {key: data for key, data in self._bytes.items() if key[0] == copy}

    def list_stored(self) -> list[Stored]:
        """Describe the bytes that are really there, including freed ones that are not erased."""
        stored = list(self.freed.values())
        for (copy, slots), each in self._instances.items():
            count = len(each.spec.sizes)
            blocks = tuple([self._bytes.get((copy, slots, at), b"") for at in range(count)])
            stored.append(Stored(copy, each.spec, _hash_blocks(each.spec.checksum, blocks)))
        return stored

    def _free_blocks(self, instance: Instance, spec: Spec) -> None:
        super()._free_blocks(instance, spec)
        if self.keeps_freed_bytes:
            self.freed[instance.copy] = Stored(instance.copy, spec, b"", is_freed=True)

    def get_stored_block(self, key: Any) -> bytes | None:
        return self._bytes.get(key)

    def clear_faults(self) -> None:
        """Clear all injected faults. A lost device stops its process, so that the node restarts."""
        self._faults.clear()
        self.capacity_bytes = None
        self.is_unmounted = False
        self.is_read_only = False
        if self.on_device_lost is not None:
            self.on_device_lost()
