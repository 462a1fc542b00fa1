"""What may go wrong in one simulated process or medium, and how often it really did: clocks,
deaths, stores, tiers.

Each part counts into a `Counts` when a fault has had its effect, not when it was planned: what
nobody met has not happened.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Self

from attrs import define, field

from pinfold.backends.base import StoreError
from pinfold.backends.metadata.ceiling import CeilingStore
from pinfold.backends.metadata.memory import Fault, MemoryMedium, MemoryStore
from pinfold.backends.tier import (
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
from pinfold.core.ids import CopyId
from pinfold.core.requests import Payload

SLOW_MS = 100
"""From here on work counts as slow."""


@define
class Counts:
    """How often each fault has happened, by name."""

    by_name: dict[str, int] = field(factory=dict)

    def note(self, name: str, times: int = 1) -> None:
        if times:
            self.by_name[name] = self.by_name.get(name, 0) + times


@define
class Clock:
    """A process's own clock, in ms: `local` at virtual time `since`, then `rate` thousandths of a
    local ms per virtual ms.
    """

    local: int
    since: int = 0
    rate: int = 1_000

    def at(self, now: int) -> int:
        """What it shows at virtual time `now`."""
        return self.local + (now - self.since) * self.rate // 1_000

    def when(self, local: int) -> int:
        """The first virtual time at which it shows `local` or more."""
        return self.since - (-(local - self.local) * 1_000 // self.rate)

    def set(self, now: int, *, jump: int = 0, rate: int = 0) -> None:
        """From `now` on: `jump` ms later (or earlier), going at `rate` (0: as before)."""
        self.local, self.since, self.rate = self.at(now) + jump, now, rate or self.rate


_MET = {
    Fault.REFUSED: "commits refused",
    Fault.UNKNOWN_DONE: "commits done and not known",
    Fault.UNKNOWN_LOST: "commits lost and not known",
}


class SimStore(MemoryStore):
    """A memory store that counts the faults it has met, and takes its time.

    `commits` is told of each commit that may have happened, and returns how long it takes; `waits`
    lets this time pass for whoever has asked.
    """

    counts: Counts
    commits: Callable[[], int]
    waits: Callable[[int], None]
    predecessor: MemoryStore | None = None
    leased_term = 0
    """A fault: reported instead of the stored term, as by a deposed leader that still trusts its
    election lease.
    """

    @property
    def term(self) -> int:
        return self.leased_term or super().term

    def commit(self, writes: Sequence[Write]) -> Outcome:
        fault = self._faults[0] if self._faults and writes and not self.full else None
        outcome = super().commit(writes)
        if fault is not None:
            self.counts.note(_MET[fault])
        elif outcome is Outcome.NOT_DONE:
            self.counts.note("commits without room")
        if writes and outcome is not Outcome.NOT_DONE:
            took_ms = self.commits()
            self.waits(took_ms)
            if took_ms >= SLOW_MS:
                self.counts.note("commits slow")
        return outcome

    def successor(self) -> Self:
        """A rival handle, during whose first load this one tries to commit."""
        rival = self.rival()
        rival.predecessor = self
        return rival

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        records, old, self.predecessor = super().scan(), self.predecessor, None
        with suppress(StoreError):
            if old is not None and old.commit(()) is Outcome.DONE:
                raise InvariantViolation(
                    "DUR-1", "a directory committed after its successor had read the store"
                )
        return records

    def _handle(self, medium: MemoryMedium) -> Self:
        twin = super()._handle(medium)
        twin.counts, twin.commits = self.counts, self.commits
        return twin

    @property
    def is_faulty(self) -> bool:
        """The next commit won't go well."""
        return self.full or bool(self._faults)

    def repair(self) -> None:
        """No fault is left, met or not."""
        self._faults.clear()
        self.full = False


class Later(Future[Outcome]):
    """Work beside a process: done at some time, at the latest when somebody waits for it."""

    def __init__(self, work: Callable[[], Outcome]) -> None:
        super().__init__()
        self._work = work

    def run(self) -> None:
        if not self.done():
            try:
                self.set_result(self._work())
            except StoreError as error:
                self.set_exception(error)

    def result(self, timeout: float | None = None) -> Outcome:
        self.run()
        return super().result(timeout)


class SimCeiling(CeilingStore):
    """The store of a directory without a disk.

    `commits` as for `SimStore`, but nobody waits for them.
    """

    AHEAD = 60
    """So few numbers that a run comes to many ceilings."""

    def __init__(
        self, inner: SimStore, commits: Callable[[], int], beside: Callable[[Later], None]
    ) -> None:
        def begin(work: Callable[[], Outcome]) -> Later:
            beside(later := Later(work))
            return later

        super().__init__(
            inner,
            tell=lambda _: inner.counts.note("ceilings not written"),
            ahead=self.AHEAD,
            beside=begin,
        )
        self.inner = inner
        self._commits = commits

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self._begun = self._meta.revision  # else ceilings are seldom in a term that lasts
        outcome = super().commit(writes)
        if outcome is Outcome.DONE:
            self._commits()
        return outcome


class SimTier(MemoryTier):
    """A tier that counts the faults it has met.

    Its bytes can be looked at. A durable one is in a folder that has a mark.
    """

    def __init__(
        self, counts: Counts, damaged: dict[CopyId, None], *, durable: bool = False
    ) -> None:
        super().__init__(durable=durable)
        self._counts = counts
        self._damaged = damaged
        self._unread = False
        self.mark = ""
        self.away = False
        self.tell_lost: Callable[[], object] | None = None
        """Set: it is a device that is lost, and who finds that out tells its process, which then
        ends.
        """
        self._opened = True
        self._fence = 0

    def crash(self) -> None:
        """The next process opens what is there now: perhaps the empty mount point."""
        super().crash()
        self._opened = not self.away

    def _strike(self, operation: str) -> None:
        if self.away:
            self._counts.note("folders used while they were away")
            raise TierIo("there is no mark")
        if self.tell_lost is not None and operation in ("write", "verify", "load"):
            self._counts.note("lost devices used")
            self.tell_lost()
            raise TierLost("the device is lost")
        try:
            super()._strike(operation)
        except TierFull:
            self._counts.note("tiers full")
            raise
        except TierIo:
            self._counts.note(f"tier {operation} failed")
            raise

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        try:
            return super().verify(instance, spec, manifest)
        except TierCorrupt:
            self._counts.note("rotten bytes found")
            raise

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        try:
            return super().load(instance, spec, blocks)
        except TierCorrupt:
            self._counts.note("rotten bytes found")
            raise
        except TierIo:
            if self._unread:  # a node may give up what it can't read for long
                self._damaged[instance.copy] = None
            self._unread = True
            raise

    # ---- a folder, which may be away or another's

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        found = self.mark
        if not self.away and found not in ("", mark):
            self._counts.note("disks of others refused")
            raise TierRefused(f"marked {found!r}, not {mark!r}")
        if self.away or not self._opened or (not found and (marked or (self._held and not used))):
            self._counts.note("folders without a mark refused")
            raise TierIo("there is no mark, or was none when the folder was opened")
        self.mark = mark

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        """A folder that is away looks like an empty one."""
        return ScanReport() if self.away else super().scan()

    def find(self, copy: CopyId, *, verify_bytes: bool = True) -> Found:
        for found in super().scan().found:
            if found.copy == copy:
                return found
        raise TierLost(f"{copy} is not here")

    def fence(self, shard: int, term: int) -> None:
        """See `FencedStore`."""
        self._fence = max(self._fence, term)

    def release_in(self, term: int, instance: Instance) -> None:
        """See `FencedStore`."""
        if term < self._fence and any(
            found.copy == instance.copy for found in super().scan().found
        ):
            self._counts.note("late deletions fenced")
        else:
            self.release(instance)

    def bytes_of(self, copy: Any) -> dict[Any, bytes]:
        """What is kept of a copy, by block."""
        return {key: kept for key, kept in self._bytes.items() if key[0] == copy}

    def byte_at(self, key: Any) -> bytes | None:
        return self._bytes.get(key)

    def repair(self) -> None:
        """No fault on command is left."""
        self._faults.clear()
        self.capacity_bytes = None
        self.away = False
        if self.tell_lost is not None:
            self.tell_lost()
