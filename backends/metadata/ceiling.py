"""The in-memory metadata backend (`directory.store = "memory"`), which persists no group records.

A commit completes immediately. The store only guarantees that no revision is issued twice.

    store = CeilingStore(LmdbStore(...), on_error=log_error)

The wrapped store holds the meta record, whose revision is the *ceiling*: an upper bound on all
issued revisions. It also records which data folders have marks, the purges and the tenant limits. A
restore without a backup leaves the same state (see "Directory restart and restore" in protocol.md).
So each start is such a restore, and a directory with persistent metadata can also start from this
state.

The directory never reveals a revision above the ceiling. A background thread writes the next
ceiling long before the current one is reached. If that write fails, the directory continues up to
the current ceiling. A commit beyond it waits for the write, and fails if the write fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from attrs import frozen

from pinfold.backends.base import MetadataStore, StoreError, StoreForeign, StoreIdentity
from pinfold.core.directory.state import SELF_KEY, Meta, Restored
from pinfold.core.driver import Outcome
from pinfold.core.effects import MARKS, META, PURGES, RESTORED, TENANTS, Write
from pinfold.core.evolve import evolve
from pinfold.system.callbacks import return_zero

CEILING_HEADROOM: Final = 2**18
"""The minimum distance from the current revision to a new ceiling.

The first ceiling of a term is this far ahead. A later ceiling is ahead by the number of revisions
that the term has used, if that is more. So a directory that has run for long can survive a long
disk outage, while one that restarts soon skips few revisions.
"""

RETRIES_PER_HEADROOM: Final = 64
"""How often a failed write is retried once the revision has passed the ceiling."""

BackgroundRunner = Callable[[Callable[[], Outcome]], "Future[Outcome]"]


@frozen
class _CeilingWrite:
    """A write of a new ceiling to the inner store that is in flight."""

    ceiling: int
    writes: dict[tuple[str, Any], Write]
    outcome: Future[Outcome]


class CeilingStore(MetadataStore):
    """A metadata store that persists a revision ceiling instead of the directory's records.

    It takes ownership of `inner`. `on_error` receives the reason when a ceiling cannot be written.
    `run_in_background` runs such a write without blocking the directory; the default uses a thread.

    `next_floor` returns a revision that every later start will exceed even without a new ceiling.
    Commits up to it do not wait for the ceiling, so they outlast a disk that refuses writes.
    """

    def __init__(
        self,
        inner: MetadataStore,
        *,
        on_error: Callable[[str], object],
        headroom: int = CEILING_HEADROOM,
        run_in_background: BackgroundRunner | None = None,
        next_floor: Callable[[], int] = return_zero,
    ) -> None:
        self._next_floor = next_floor
        self._inner = inner
        self._on_error = on_error
        self._headroom = headroom
        self._executor = ThreadPoolExecutor(1, "ceiling")
        self._run_in_background = run_in_background or self._run_in_thread
        self._last_term = 0
        self._meta = Meta("", 0, 1, 0, 0, 0)
        """The most recently committed meta record."""
        self._restored = Restored(0)
        """The restore record that `scan` found, whose other fields each new ceiling keeps."""
        self._start_revision = 0
        """The revision at which the current term started."""
        self._ceiling = -1
        """The highest ceiling known to be durable, or -1 before the first commit of a term."""
        self._renew_at_revision = 0
        """The revision at which to start writing the next ceiling."""
        self._pending_writes: dict[tuple[str, Any], Write] = {}
        """Marks, purges and tenant limits that have not been sent to the inner store yet."""
        self._in_flight: _CeilingWrite | None = None
        """The ceiling write in flight, or None.

        A write with an unknown outcome is never cleared, because no further write may start until
        the wrapped store is reopened.
        """

    @property
    def identity(self) -> StoreIdentity:
        return evolve(self._inner.identity, medium="memory")

    @property
    def term(self) -> int:
        """The wrapped store's term, or a cached term if a write had an unknown outcome.

        The cached term is reliable only if no other directory can open the store. A store that
        several directories share raises StoreUncertain instead.
        """
        self._poll_revision_ceiling_write()
        if self._inner.shared or self._in_flight is None or not self._in_flight.outcome.done():
            self._last_term = self._inner.term
        return self._last_term

    @property
    def tables(self) -> tuple[str, ...]:
        return self._inner.tables

    def commit(self, writes: Sequence[Write]) -> Outcome:
        """Keep the revision, marks, purges and tenant limits, and discard all other writes.

        The outcome is not DONE if a purge or tenant limit cannot be persisted, or if the revision
        exceeds the ceiling and a higher ceiling cannot be persisted.
        """
        for write in writes:
            table, key, record = write
            if table == META:
                self._meta = record
            elif table in (MARKS, PURGES, TENANTS):
                self._pending_writes[table, key] = write
                self._renew_at_revision = 0
        self._poll_revision_ceiling_write()
        while urgent_keys := [key for key in self._pending_writes if key[0] != MARKS]:
            if (
                outcome := self._wait_for_revision_ceiling_write(
                    self._start_persisting_revision_ceiling()
                )
            ) is not Outcome.DONE:
                for key in urgent_keys:
                    self._pending_writes.pop(key, None)
                return outcome
        while self._meta.revision > self._ceiling and not self._is_below_next_floor():
            if (
                outcome := self._wait_for_revision_ceiling_write(
                    self._start_persisting_revision_ceiling()
                )
            ) is not Outcome.DONE:
                return outcome
        if self._meta.revision >= self._renew_at_revision:
            self._start_persisting_revision_ceiling()
        return Outcome.DONE

    def _is_below_next_floor(self) -> bool:
        return self._ceiling >= 0 and self._meta.revision < self._next_floor()

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        """Yield the persisted records from which the next term starts."""
        if self._in_flight is not None:
            self._wait_for_revision_ceiling_write(self._in_flight)
        for table, key, record in self._inner.scan():
            if table not in (META, MARKS, RESTORED, PURGES, TENANTS):
                problem = (
                    f"store {self.identity.store_id} has records, which the in-memory metadata "
                    "backend cannot use"
                )
                raise StoreForeign(
                    f"{problem}: run `pinfold restore --from-nodes` to set them aside and rebuild"
                )
            if (table, key) == (RESTORED, SELF_KEY):
                self._restored = record
            yield table, key, record

    def fence(self, term: int) -> None:
        self._inner.fence(term)
        self._last_term = term
        self._ceiling = -1

    def _save_marks(self) -> None:
        """Wait until all committed marks are durable, or a write fails."""
        while self._pending_writes or self._in_flight:
            write = self._start_persisting_revision_ceiling()
            if self._wait_for_revision_ceiling_write(write) is not Outcome.DONE:
                return

    def close(self) -> None:
        # Only a later commit would start the write of these marks.
        if self._pending_writes:
            with suppress(StoreError):  # a later term has fenced this one
                self._save_marks()
            self._pending_writes.clear()
        self._executor.shutdown()
        self._inner.close()

    def _run_in_thread(self, write: Callable[[], Outcome]) -> Future[Outcome]:
        try:
            return self._executor.submit(write)
        except RuntimeError:  # the interpreter exits, while a `LocalCache` finishes its purge
            outcome = Future[Outcome]()
            outcome.set_result(write())
            return outcome

    def _start_persisting_revision_ceiling(self) -> _CeilingWrite:
        """Start writing the next ceiling unless a write is in flight, and return the write."""
        if self._in_flight is None:
            meta = self._meta
            if self._ceiling < 0:
                self._start_revision = meta.revision
            ceiling = meta.revision + max(self._headroom, meta.revision - self._start_revision)
            pending, self._pending_writes = self._pending_writes, {}
            writes = (
                (META, META, evolve(meta, revision=ceiling)),
                (RESTORED, SELF_KEY, evolve(self._restored, revision=ceiling)),
                *pending.values(),
            )
            self._in_flight = _CeilingWrite(
                ceiling, pending, self._run_in_background(lambda: self._inner.commit(writes))
            )
        return self._in_flight

    def _poll_revision_ceiling_write(self) -> None:
        if self._in_flight is not None and self._in_flight.outcome.done():
            self._wait_for_revision_ceiling_write(self._in_flight)

    def _wait_for_revision_ceiling_write(self, write: _CeilingWrite) -> Outcome:
        """Wait for a ceiling write to finish, and return its outcome.

        After a failure, the next attempt starts halfway between the current revision and the
        ceiling.
        """
        outcome = write.outcome.result()
        self.failure = self._inner.failure
        if outcome is Outcome.DONE:
            self._ceiling = write.ceiling
        else:
            self._on_error(
                f"{self.failure}; the current revision range allows "
                f"{max(0, self._ceiling - self._meta.revision)} more changes"
            )
            self._pending_writes = write.writes | self._pending_writes
        if outcome is not Outcome.UNKNOWN:
            self._in_flight = None
        has_pending = self._pending_writes and outcome is Outcome.DONE
        self._renew_at_revision = 0 if has_pending else (self._meta.revision + self._ceiling) // 2
        if outcome is not Outcome.DONE and self._meta.revision > self._ceiling:
            self._renew_at_revision = self._meta.revision + self._headroom // RETRIES_PER_HEADROOM
        return outcome
