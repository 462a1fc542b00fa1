"""The metadata store in etcd. `etcd_journal.py` describes its keys.

    with EtcdStore(EtcdClient(["http://127.0.0.1:2379"], "/pinfold/0"), RECORD_TYPES) as store:
        store.fence(store.term + 1)
        records = store.load()

A commit is one transaction, conditional on the revisions of the term and of the previous commit.
This condition fences a deposed writer, and makes it safe to repeat a request that timed out. Safety
never depends on the election or on a clock.
"""

from __future__ import annotations

import json
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from threading import Event, Thread
from typing import Any, Final

from pinfold.backends.base import (
    STORE_FORMAT,
    MetadataStore,
    ScanInterrupted,
    StoreClosed,
    StoreCopied,
    StoreDamaged,
    StoreError,
    StoreFenced,
    StoreForeign,
    StoreFull,
    StoreIdentity,
    StoreMissing,
    StoreUncertain,
    StoreUnreachable,
    StoreVersion,
)
from pinfold.backends.metadata import etcd_journal as journal
from pinfold.backends.metadata.election import Election
from pinfold.backends.metadata.etcd_client import Etcd, Operation, View, end_of
from pinfold.backends.metadata.etcd_journal import CONTROL, FOLD_BYTES, FOLDED, HEAD, ID, TERM
from pinfold.backends.metadata.records import RecordCodec
from pinfold.backends.metadata.validation import Schema
from pinfold.core.driver import Outcome
from pinfold.core.effects import Write

BACKPRESSURE_S: Final = 0.25
"""The longest time that a commit waits when journal folding has fallen behind."""


def _stamped(number: int) -> bytes:
    """Encode `number` with a random nonce, so that no other request writes the same value."""
    return b"%d %s" % (number, os.urandom(12).hex().encode())


def _identity_bytes(identity: StoreIdentity, cluster_id: int) -> bytes:
    return json.dumps(
        [STORE_FORMAT, identity.store_id, identity.shard, identity.owner, cluster_id]
    ).encode()


class EtcdStore(MetadataStore):
    """A metadata store in etcd, with the same arguments as `LmdbStore`.

    The caller closes `etcd`. With an `election`, only the leader can claim a term. History older
    than `history_s` is compacted for the whole etcd cluster. `on_error` receives the errors of
    background threads.
    """

    shared = True

    def __init__(
        self,
        etcd: Etcd,
        schema: Schema,
        *,
        owner: str | None = None,
        shard: int | None = None,
        create: bool = True,
        store_id: str = "",
        check: bool = True,
        copied: bool = False,
        versions: int | Mapping[str, int] = 1,
        election: Election | None = None,
        history_s: float = 120,
        tell: Callable[[str], object] = str,
    ) -> None:
        self.etcd = etcd
        self._codec = RecordCodec(schema, check=check, versions=versions)
        self._election, self._history_s, self._tell = election, history_s, tell
        self._term = self._unfolded = self._applied = 0
        self._uncertain = False
        self._closed = Event()
        self._replica: dict[str, dict[Any, Any]] | None = None
        self._folder: Thread | None = None
        self._compactor = Thread(target=self._compact, name="pinfold-compact", daemon=True)
        view = etcd.view(CONTROL)
        if create and ID not in view and TERM not in view:
            fresh = _identity_bytes(
                StoreIdentity(store_id or os.urandom(16).hex(), shard or 0, owner or ""),
                etcd.cluster_id,
            )
            etcd.txn([etcd.unchanged(TERM, 0)], [etcd.put(ID, fresh), etcd.put(TERM, b"0")])
            view = etcd.view(CONTROL)
        found = self._identity = self._identify(view, copied)
        if owner not in (None, found.owner) or shard not in (None, found.shard):
            raise StoreForeign(
                f"the store {etcd.name} belongs to {found.owner!r}, shard {found.shard}; use "
                "another etcd.prefix"
            )
        self._id_revision = view[ID].mod_revision
        self._term_revision = 0 if view.number(TERM) else view[TERM].mod_revision
        self._head, self._head_revision = view.number(HEAD), view[HEAD].mod_revision

    def _identify(self, view: View, copied: bool) -> StoreIdentity:
        name = self.etcd.name
        if TERM not in view:
            raise StoreMissing(f"there is no metadata store {name}")
        try:
            version, store_id, shard, owner, cluster_id = json.loads(view[ID].value)[:5]
        except (ValueError, TypeError, KeyError):
            raise StoreDamaged(
                f"the store {name} is incomplete: repeat the interrupted move or restore"
            ) from None
        if version != STORE_FORMAT:
            raise StoreVersion(
                f"the store {name} has format {version}, and this release reads format "
                f"{STORE_FORMAT}"
            )
        if cluster_id != self.etcd.cluster_id and not copied:
            raise StoreCopied(
                f"the store {name} is a copy and may be out of date; run `pinfold restore` before "
                "using it"
            )
        return StoreIdentity(store_id, shard, owner, version, "etcd")

    @property
    def identity(self) -> StoreIdentity:
        return self._identity

    @property
    def term(self) -> int:
        self._check()
        if (
            self._term
            and self._election is not None
            and self._election.vouches_for(self._term_revision)
        ):
            return self._term
        return self._view().number(TERM)

    @property
    def tables(self) -> tuple[str, ...]:
        return self._codec.shapes.tables

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self._check()
        codec, etcd = self._codec, self.etcd
        last = {codec.encode_key(table, key): (table, record) for table, key, record in writes}
        changes = [
            (key, None if each is None else codec.encode_value(key, table, each))
            for key, (table, each) in last.items()
        ]
        if not changes:
            return Outcome.DONE
        parts = journal.parts(self._head + 1, changes)
        for count, (key, value) in enumerate(parts, 1):
            guard = [
                etcd.unchanged(TERM, self._term_revision),
                etcd.unchanged(HEAD, self._head_revision),
            ]
            try:
                self._head_revision = self._swap(
                    guard, HEAD, self._head + (count == len(parts)), etcd.put(key, value)
                )
            except StoreFenced:
                raise
            except StoreError as error:
                self.failure = error
                return Outcome.UNKNOWN if self._uncertain else Outcome.NOT_DONE
            self._unfolded += len(value)
        self._head, self.failure = self._head + 1, None
        self._fold_if_due()
        return Outcome.DONE

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        return self._codec.decode(journal.records(self.etcd, self._view()))

    def fence(self, term: int) -> None:
        view, etcd = self._view(), self.etcd
        stored = view.number(TERM)
        if 0 < term == self._term == stored:
            return
        if term <= stored:
            raise StoreFenced(
                f"term {term} is not later than term {stored}, which has claimed the store "
                f"{etcd.name}"
            )
        elected = [] if self._election is None else [self._election.condition]
        revision = self._swap([etcd.unchanged(TERM, view[TERM].mod_revision), *elected], TERM, term)
        view = self._view()  # Reread the head, because the previous term could commit until now.
        self._term, self._term_revision = term, revision
        self._head, self._head_revision = view.number(HEAD), view[HEAD].mod_revision
        if self._compactor.ident is None:
            self._compactor.start()

    def load(self) -> dict[str, dict[Any, Any]]:
        """Return all records.

        After `update_replica`, read only the latest commits and give the replica to the caller.
        """
        if self._replica is not None:
            with suppress(ScanInterrupted):
                self.follow()
        replica, self._replica = self._replica, None
        return replica or super().load()

    def close(self) -> None:
        self._closed.set()
        self._replica = None

    def follow(self) -> None:
        """Apply new commits to a standby's in-memory replica.

        After ScanInterrupted, the next call reads all records again.
        """
        view, codec, replica = self._view(), self._codec, self._replica
        if replica is None:
            replica = {table: {} for table in self.tables}
            for table, key, record in codec.decode(journal.records(self.etcd, view)):
                replica[table][key] = record
            self._replica, self._applied = replica, view.number(HEAD)
            view = self._view()
        try:
            for changes in journal.commits(self.etcd, view, self._applied):
                for table, key in [
                    codec.shapes.unkey(key) for key, value in changes if value is None
                ]:
                    replica[table].pop(key, None)
                for table, key, record in codec.decode(
                    [(key, value) for key, value in changes if value is not None]
                ):
                    replica[table][key] = record
                self._applied += 1
        except ScanInterrupted:
            self._replica = None
            raise

    def retire(self) -> None:
        """Mark the store as an outdated copy, so that no directory starts on it."""
        self.etcd.txn([], [self.etcd.put(ID, _identity_bytes(self._identity, 0))])

    def _check(self) -> None:
        if self._closed.is_set():
            raise StoreClosed("this store has been closed")
        if self._uncertain:
            raise StoreUncertain("the outcome of an earlier commit is unknown: reopen the store")

    def _view(self) -> View:
        self._check()
        view = self.etcd.view(CONTROL)
        if view[ID].mod_revision != self._id_revision:
            raise StoreFenced(f"the store {self.etcd.name} was replaced while it was open")
        return view

    def _swap(self, guard: list[Operation], key: bytes, number: int, *more: Operation) -> int:
        """Set `key` under a guard that this write invalidates, and return the new revision.

        If etcd rejects the transaction, the key is read back: an earlier attempt may have
        succeeded, and etcd may apply the request that exceeds its quota.
        """
        etcd, value, unanswered = self.etcd, _stamped(number), self.etcd.unanswered
        self._uncertain, why_full = True, ""
        try:
            revision = etcd.txn(guard, [*more, etcd.put(key, value)])
        except StoreFull as error:
            revision, why_full = 0, str(error)
        except StoreUnreachable as error:
            raise StoreUncertain(str(error)) from None
        except StoreError:
            self._uncertain = False
            raise
        if not revision:
            found = etcd.view(CONTROL)[key]
            if found.value == value:
                revision = found.mod_revision
            elif etcd.unchanged(key, found.mod_revision) not in guard and (
                etcd.unanswered > unanswered or why_full
            ):
                raise StoreUncertain(
                    "another directory took over during a commit, whose outcome is unknown"
                )
        self._uncertain = False
        if revision:
            return revision
        if why_full:
            raise StoreFull(why_full)
        raise StoreFenced(
            f"another directory has claimed the store {etcd.name}, superseding term {self._term}"
        )

    def _fold_if_due(self) -> None:
        if self._folder is not None and self._unfolded > 2 * FOLD_BYTES:
            self._folder.join(BACKPRESSURE_S)
        if self._unfolded > FOLD_BYTES and (self._folder is None or not self._folder.is_alive()):
            self._unfolded, self._folder = (
                0,
                Thread(target=self._fold, name="pinfold-fold", daemon=True),
            )
            self._folder.start()

    def _fold(self) -> None:
        try:
            while not self._closed.is_set() and journal.fold(self.etcd, self._term_revision):
                pass
        except StoreError as error:  # the journal keeps these commits for the next attempt
            self._tell(str(error))

    def _compact(self) -> None:
        seen: deque[tuple[float, int]] = deque()
        while not self._closed.wait(self._history_s / 4):
            try:
                seen.append((time.monotonic(), self.etcd.view(HEAD).revision))
                if time.monotonic() - seen[0][0] >= self._history_s:
                    with suppress(ScanInterrupted):  # etcd has already compacted this revision
                        self.etcd.call("Compact", 5.0, revision=seen.popleft()[1])
            except StoreError as error:
                self._tell(str(error))


def replace(etcd: Etcd, source: MetadataStore, codec: RecordCodec) -> None:
    """Replace the store in etcd with a copy of `source`, including its identity and term.

    The store cannot be opened until the copy is complete.
    """
    view, term = etcd.view(CONTROL), _stamped(source.term)
    wipe = [
        etcd.delete(prefix, end_of(prefix)) for prefix in (ID, HEAD, FOLDED, b"j/", b"r/", b"x/")
    ]
    etcd.txn([etcd.unchanged(TERM, view[TERM].mod_revision)], [*wipe, etcd.put(TERM, term)])
    guard = [etcd.equals(TERM, term), etcd.unchanged(ID, 0)]
    keyed = ((codec.encode_key(table, key), table, record) for table, key, record in source.scan())
    journal.write_records(
        etcd, guard, ((key, codec.encode_value(key, table, record)) for key, table, record in keyed)
    )
    etcd.txn(guard, [etcd.put(ID, _identity_bytes(source.identity, etcd.cluster_id))])
