"""The in-memory metadata backend (`directory.store = "memory"`), which persists no group records.

A commit completes immediately. The store only guarantees that no revision is issued twice.

    store = CeilingStore(LmdbStore(...), on_error=log_error)

The inner store holds the meta record, whose revision is the *ceiling*: an upper bound on all issued
revisions. It also holds which folders are marked, the purges and the tenant limits. A restore from
nothing leaves the same state (see "Directory restart and restore" in protocol.md). So each start is
such a restore, and a directory with persistent metadata can also start from this state.

The directory never reveals a revision above the ceiling. A background thread writes the next
ceiling long before the current one is reached. If that write fails, the directory continues up to
the current ceiling. A commit beyond it waits for the write, and fails if the write fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from attrs import frozen

from pinfold.backends.base import MetadataStore, StoreForeign, StoreIdentity
from pinfold.core.directory.state import OWN, Meta, Restored
from pinfold.core.driver import Outcome
from pinfold.core.effects import MARKS, META, PURGES, RESTORED, TENANTS, Write
from pinfold.core.evolve import evolve

AHEAD: Final = 2**18
"""The minimum distance from the current revision to a new ceiling.

The first ceiling of a term is this far ahead. A later one is ahead by the number of revisions that
the term has used, if that is more. So a long-running term can survive a long disk outage, and a
restart skips few revisions.
"""

Beside = Callable[[Callable[[], Outcome]], "Future[Outcome]"]


@frozen
class _Writing:
    """A write of a new ceiling to the inner store that is in flight."""

    ceiling: int
    kept: dict[tuple[str, Any], Write]
    outcome: Future[Outcome]


class CeilingStore(MetadataStore):
    """A metadata store that persists a revision ceiling instead of the directory's records.

    It takes ownership of `inner`. `on_error` receives the reason when a ceiling cannot be written.
    `run_in_background` runs such a write without blocking the directory; the default uses a thread.
    """

    def __init__(
        self,
        inner: MetadataStore,
        *,
        tell: Callable[[str], object],
        ahead: int = AHEAD,
        beside: Beside | None = None,
    ) -> None:
        self._inner = inner
        self._tell = tell
        self._ahead = ahead
        self._thread = ThreadPoolExecutor(1, "ceiling")
        self._beside = beside or self._thread.submit
        self._claimed = 0
        self._meta = Meta("", 0, 1, 0, 0, 0)
        """The most recently committed meta record."""
        self._begun = 0
        """The revision at which the current term started."""
        self._ceiling = -1
        """The highest ceiling known to be durable, or -1 before the first commit of a term."""
        self._next = 0
        """The revision at which to start writing the next ceiling."""
        self._kept: dict[tuple[str, Any], Write] = {}
        """Marks, purges and tenant limits that have not been sent to the inner store yet."""
        self._writing: _Writing | None = None
        """The ceiling write in flight, or None.

        A write with an unknown outcome stays here, because the inner store must be reopened.
        """

    @property
    def identity(self) -> StoreIdentity:
        return evolve(self._inner.identity, medium="memory")

    @property
    def term(self) -> int:
        """The inner store's term, or the last term seen if a write had an unknown outcome.

        The last term seen is valid only under an exclusive lock, so a store that several
        directories share raises StoreUncertain instead.
        """
        self._look()
        if self._inner.shared or self._writing is None or not self._writing.outcome.done():
            self._claimed = self._inner.term
        return self._claimed

    @property
    def tables(self) -> tuple[str, ...]:
        return self._inner.tables

    def commit(self, writes: Sequence[Write]) -> Outcome:
        """Keep the revision, marks, purges and tenant limits, and discard all other writes.

        The outcome is not DONE if a purge or tenant limit cannot be persisted, or if the revision
        exceeds the ceiling and a higher ceiling cannot be persisted.
        """
        for write in writes:
            if write[0] == META:
                self._meta = write[2]
            elif write[0] in (MARKS, PURGES, TENANTS):
                self._kept[write[:2]] = write
                self._next = 0
        self._look()
        while purges := [kept for kept in self._kept if kept[0] != MARKS]:
            if (outcome := self._settle(self._write())) is not Outcome.DONE:
                for kept in purges:
                    self._kept.pop(kept, None)
                return outcome
        while self._meta.revision > self._ceiling:
            if (outcome := self._settle(self._write())) is not Outcome.DONE:
                return outcome
        if self._meta.revision >= self._next:
            self._write()
        return Outcome.DONE

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        """Yield the persisted records from which the next term starts."""
        if self._writing is not None:
            self._settle(self._writing)
        for table, key, record in self._inner.scan():
            if table not in (META, MARKS, RESTORED, PURGES, TENANTS):
                what = (
                    f"store {self.identity.store_id} has records, which the in-memory metadata "
                    "backend cannot use"
                )
                raise StoreForeign(
                    f"{what}: run `pinfold restore --from-nodes` to set them aside and rebuild"
                )
            yield table, key, record

    def fence(self, term: int) -> None:
        self._inner.fence(term)
        self._claimed, self._ceiling = term, -1

    def close(self) -> None:
        self._thread.shutdown()
        self._inner.close()

    def _write(self) -> _Writing:
        """Start writing the next ceiling unless a write is in flight, and return the write."""
        if self._writing is None:
            meta = self._meta
            if self._ceiling < 0:
                self._begun = meta.revision
            ceiling = meta.revision + max(self._ahead, meta.revision - self._begun)
            kept, self._kept = self._kept, {}
            above = (
                (META, META, evolve(meta, revision=ceiling)),
                (RESTORED, OWN, Restored(ceiling)),
                *kept.values(),
            )
            self._writing = _Writing(ceiling, kept, self._beside(lambda: self._inner.commit(above)))
        return self._writing

    def _look(self) -> None:
        """Process the result of the ceiling write if it has finished."""
        if self._writing is not None and self._writing.outcome.done():
            self._settle(self._writing)

    def _settle(self, writing: _Writing) -> Outcome:
        """Wait for a ceiling write to finish, and return its outcome.

        After a failure, the next attempt starts halfway between the current revision and the
        ceiling.
        """
        outcome = writing.outcome.result()
        self.failure = self._inner.failure
        if outcome is Outcome.DONE:
            self._ceiling = writing.ceiling
        else:
            self._tell(
                f"{self.failure}; the current revision range allows "
                f"{max(0, self._ceiling - self._meta.revision)} more changes"
            )
            self._kept = writing.kept | self._kept
        if outcome is not Outcome.UNKNOWN:
            self._writing = None
        news = self._kept and outcome is Outcome.DONE
        self._next = 0 if news else (self._meta.revision + self._ceiling) // 2
        return outcome
