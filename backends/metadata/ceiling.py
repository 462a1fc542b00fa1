"""A store that keeps no records (`directory.store = "memory"`): a commit is done at once, and only
the numbers never come twice.

    store = CeilingStore(LmdbStore(...), tell=log_it)

The store inside has the meta record with a revision that no number has reached, the ceiling, which
folders bear marks, and what was purged. That is what a restore from nothing leaves (rule 10). So
each start is such a restore, and a directory that keeps its records can go on from there, too.

What is above the ceiling is never said. A thread writes the next ceiling while the present one is
far away. If that fails, the directory goes on until it is there. Then a commit waits for the write,
and fails if that does.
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
"""How far the first ceiling of a term is above its beginning. Each later one is at least as far
ahead, and as far again as the term has come. So a term that has lasted can go on for long without
its disk, and no start wastes many numbers.
"""

Beside = Callable[[Callable[[], Outcome]], "Future[Outcome]"]


@frozen
class _Writing:
    """A ceiling on its way into the store inside."""

    ceiling: int
    kept: dict[tuple[str, Any], Write]
    outcome: Future[Outcome]


class CeilingStore(MetadataStore):
    """See the module.

    `inner` belongs to it. `tell` hears why a ceiling could not be written. `beside` runs the write
    while the directory goes on; a thread does, if nothing else is given.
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
        """The newest that was committed."""
        self._begun = 0
        """The revision with which the term has begun."""
        self._ceiling = -1
        """As far as it is surely written; -1 before the first commit of a term."""
        self._next = 0
        """From this revision on the next ceiling is wanted."""
        self._kept: dict[tuple[str, Any], Write] = {}
        """Marks and purges that the store inside has not been told of."""
        self._writing: _Writing | None = None
        """One of which nobody knows what became stays here: the store inside has to be opened
        again.
        """

    # ---- the contract

    @property
    def identity(self) -> StoreIdentity:
        return evolve(self._inner.identity, medium="memory")

    @property
    def term(self) -> int:
        """After a write with an unknown outcome, the last term seen.

        That holds only under an exclusive lock, so a shared store raises StoreUncertain instead.
        """
        self._look()
        if self._inner.shared or self._writing is None or not self._writing.outcome.done():
            self._claimed = self._inner.term
        return self._claimed

    @property
    def tables(self) -> tuple[str, ...]:
        return self._inner.tables

    def commit(self, writes: Sequence[Write]) -> Outcome:
        """Forget all but numbers, marks, purges and tenant limits.

        Not DONE if one of the last two can't be written, or a number is above the ceiling and no
        higher one can.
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
        """What the next term begins with."""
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

    # ---- the ceiling

    def _write(self) -> _Writing:
        """Begin to write the next one, unless one is on its way."""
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
        """Has a write come to its end?"""
        if self._writing is not None and self._writing.outcome.done():
            self._settle(self._writing)

    def _settle(self, writing: _Writing) -> Outcome:
        """Wait for the end of a write.

        After one that has failed, the next try comes half-way to the ceiling.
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
