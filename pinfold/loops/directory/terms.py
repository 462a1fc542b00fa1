"""The start of a directory's term: fence the predecessor, load the state, claim the store."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from attrs import evolve, frozen

from pinfold.backends.base import MetadataStore, StoreError, StoreFenced
from pinfold.core.directory import Directory
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import META, TENANTS, Ready
from pinfold.core.limits import TenantLimits
from pinfold.system.callbacks import return_no_items, return_zero
from pinfold.system.progress import report_progress


@frozen
class ClusterIdentity:
    """The cluster for which a new store is created.

    A `cluster` of "" starts a new cluster.
    """

    cluster: str = ""
    floor: Callable[[], int] = return_zero
    """A function that returns the lowest revision to use after opening the store.

    See `Directory.start`.
    """
    fetch_limits: Callable[[], Iterable[TenantLimits]] = return_no_items
    """A function that returns the tenant limits with which a new store starts."""


NEW_CLUSTER: Final = ClusterIdentity()


class TermClaims:
    """The terms that one process claims in its metadata store.

    For each term, call `load_state`, `find_previous_term` and `start_term`, in that order.
    """

    def __init__(self, identity: ClusterIdentity) -> None:
        self._identity = identity
        self._floor = 0
        self._claimed_term = 0
        """The last term that this process claimed, or 0 for none."""
        self._early_claim: int | StoreError | None = None
        """The term that `load_state` has claimed, or why it could not. None if it had no need."""
        self._first_limits: tuple[TenantLimits, ...] = ()
        """The tenant limits of a new store, which its first term must persist."""

    def on_store_opened(self) -> None:
        self._floor = self._identity.floor()

    def load_state(self, store: MetadataStore) -> DirectoryState:
        """Return the durable state, or that of a new cluster if the store is empty."""
        self._early_claim = None if self._claimed_term else self._fence_predecessor(store)
        tables = store.load()
        if tables.get(META):
            self._first_limits = ()
            return Directory.load(tables, report_progress)
        state = Directory.blank(store.identity.store_id, store.identity.shard)
        self._first_limits = tuple(self._identity.fetch_limits())
        state.tenants.update({each.tenant: each for each in self._first_limits})
        return state

    def _fence_predecessor(self, store: MetadataStore) -> int | StoreError:
        """Fence the previous directory, so that it cannot commit after this one has loaded the
        state.

        Return the term that this directory claimed. If the claim is known to have failed, return
        the error instead.
        """
        term = store.term + 1
        try:
            store.fence(term)
        except StoreError as error:
            if not error.definite:
                raise
            return error
        self._claimed_term = term
        return term

    def find_previous_term(self, store: MetadataStore) -> int:
        """Return the term that the next one must exceed. Raises StoreError if none can start."""
        if isinstance(self._early_claim, StoreError):
            raise self._early_claim
        claimed = self.check_not_superseded(store)
        return claimed - 1 if self._early_claim else claimed

    def start_term(
        self, store: MetadataStore, machine: Directory, previous: int, now: int
    ) -> Ready:
        """Start and claim the state machine's term, and return what the caller must commit."""
        started = machine.start(now, previous, self._identity.cluster, self._floor, report_progress)
        if limits := [(TENANTS, each.tenant, each) for each in self._first_limits]:
            started = evolve(started, persist=(*started.persist, *limits))
        store.fence(machine.state.meta.term)
        self._claimed_term = machine.state.meta.term
        return started

    def check_not_superseded(self, store: MetadataStore) -> int:
        """Return the metadata store's term, or raise StoreFenced if another directory has a later
        one.

        The other directory is then the leader, and this one's state may be stale. A failed commit
        would reveal that too, but this check is still needed for two reasons. Some responses are
        sent without a commit, and starting a new term here would fence the real leader.
        """
        claimed = store.term
        if claimed > self._claimed_term > 0:
            raise StoreFenced(
                f"term {claimed} has claimed this store, superseding this directory's term "
                f"{self._claimed_term}"
            )
        return claimed
