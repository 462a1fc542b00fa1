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
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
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
from pinfold.backends.metadata.etcd_client import EtcdClient, EtcdView, Operation, prefix_range_end
from pinfold.backends.metadata.etcd_compaction import Compactor
from pinfold.backends.metadata.etcd_journal import CONTROL, FOLD_BYTES, FOLDED, HEAD, ID, TERM
from pinfold.backends.metadata.records import RecordCodec
from pinfold.backends.metadata.validation import Schema
from pinfold.core.driver import Outcome
from pinfold.core.effects import Write
from pinfold.system.callbacks import do_nothing
from pinfold.system.progress import report_progress

BACKPRESSURE_S: Final = 0.25
"""The longest time that a commit waits for the thread that merges the journal into the records."""
STRETCH_RECORDS: Final = 50_000
"""How many records a standby reads at one revision of etcd."""


def _encode_with_nonce(number: int) -> bytes:
    """Encode `number` with a random nonce, so that no other request writes the same value."""
    return b"%d %s" % (number, os.urandom(12).hex().encode())


def _encode_identity(identity: StoreIdentity, cluster_id: int) -> bytes:
    return json.dumps(
        [STORE_FORMAT, identity.store_id, identity.shard, identity.owner, cluster_id]
    ).encode()


class EtcdStore(MetadataStore):
    """A metadata store in etcd, with the same arguments as `LmdbStore`.

    The caller closes `etcd`. With an `election`, only the leader can claim a term. History older
    than `history_s` is compacted for the whole etcd cluster, unless `compact` is false. `on_error`
    receives the errors of background threads.
    """

    shared = True

    def __init__(
        self,
        etcd: EtcdClient,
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
        compact: bool = True,
        on_error: Callable[[str], object] = do_nothing,
    ) -> None:
        self.etcd = etcd
        self._codec = RecordCodec(schema, check=check, versions=versions)
        self._election = election
        self._history_s = history_s
        self._on_error = on_error
        self._term = self._unfolded_bytes = self._last_applied = self._replica_revision = 0
        self._uncertain = False
        self._compact = compact
        self._closed = Event()
        self._replica: dict[str, dict[Any, Any]] | None = None
        self._fold_thread: Thread | None = None
        self._compact_thread = Thread(
            target=self._compact_history, name="pinfold-compact", daemon=True
        )
        view = etcd.read_prefix_snapshot(CONTROL)
        if create and ID not in view and TERM not in view:
            new_identity = _encode_identity(
                StoreIdentity(store_id or os.urandom(16).hex(), shard or 0, owner or ""),
                etcd.cluster_id,
            )
            etcd.run_transaction(
                [etcd.make_revision_condition(TERM, 0)],
                [etcd.make_put(ID, new_identity), etcd.make_put(TERM, b"0")],
            )
            view = etcd.read_prefix_snapshot(CONTROL)
        identity = self._identity = self._read_identity(view, copied)
        if owner is not None and not identity.is_owned_by(owner, shard):
            raise StoreForeign(
                f"the store {etcd.name} belongs to {identity.owner!r}; use another etcd.prefix"
            )
        self._record_progress(view, etcd.progress)
        self._id_revision = view[ID].mod_revision
        self._term_revision = 0 if view.get_int(TERM) else view[TERM].mod_revision
        self._head = view.get_int(HEAD)
        self._head_revision = view[HEAD].mod_revision

    def _read_identity(self, view: EtcdView, copied: bool) -> StoreIdentity:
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
        self._check_usable()
        if (
            self._term
            and self._election is not None
            and self._election.has_valid_lease(self._term_revision)
        ):
            return self._term
        return self._read_control_keys().get_int(TERM)

    @property
    def is_uncertain(self) -> bool:
        """Whether the last commit has an unknown outcome."""
        return self._uncertain

    @property
    def tables(self) -> tuple[str, ...]:
        return self._codec.validator.tables

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self._check_usable()
        changes = list(self._codec.encode_writes(writes).items())
        etcd = self.etcd
        if not changes:
            return Outcome.DONE
        parts = journal.encode_commit(self._head + 1, changes)
        for count, (key, value) in enumerate(parts, 1):
            guard = [
                etcd.make_revision_condition(TERM, self._term_revision),
                etcd.make_revision_condition(HEAD, self._head_revision),
            ]
            try:
                self._head_revision = self._compare_and_swap(
                    guard, HEAD, self._head + (count == len(parts)), etcd.make_put(key, value)
                )
            except StoreFenced:
                raise
            except StoreError as error:
                self.failure = error
                return Outcome.UNKNOWN if self._uncertain else Outcome.NOT_DONE
            self._unfolded_bytes += len(value)
        self._head += 1
        self.failure = None
        etcd.progress = self._id_revision, self._term, self._head
        self._merge_journal_if_due()
        return Outcome.DONE

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        return self._codec.decode(journal.read_records(self.etcd, self._read_control_keys()))

    def fence(self, term: int) -> None:
        view = self._read_control_keys()
        etcd = self.etcd
        stored = view.get_int(TERM)
        if 0 < term == self._term == stored:
            return
        if term <= stored:
            raise StoreFenced(
                f"term {term} is not later than term {stored}, which has claimed the store "
                f"{etcd.name}"
            )
        elected = [] if self._election is None else [self._election.condition]
        revision = self._compare_and_swap(
            [etcd.make_revision_condition(TERM, view[TERM].mod_revision), *elected], TERM, term
        )
        # Reread the number of the last commit, because the previous leader may have committed until
        # now.
        view = self._read_control_keys()
        self._term = term
        self._term_revision = revision
        self._head, self._head_revision = view.get_int(HEAD), view[HEAD].mod_revision
        if self._compact and self._compact_thread.ident is None:
            self._compact_thread.start()

    def load(self) -> dict[str, dict[Any, Any]]:
        """Return all records.

        A standby that has called `update_standby_records` reads only the latest commits, and
        returns its in-memory records.
        """
        if self._replica is not None:
            with suppress(ScanInterrupted):
                self.update_standby_records()
        replica, self._replica = self._replica, None
        return replica or super().load()

    def close(self) -> None:
        self._closed.set()
        self._replica = None

    def update_standby_records(self) -> None:
        """Apply new commits to a standby's in-memory copy of the records.

        After ScanInterrupted, the next call reads all records again.
        """
        if self._replica is None:
            self._replica = self._read_replica()
        try:
            self._apply_new_commits(self._replica, self._read_control_keys())
        except ScanInterrupted:
            self._replica = None
            raise

    def _read_replica(self) -> dict[str, dict[Any, Any]]:
        """Read all records in stretches, each at etcd's latest revision.

        A single revision would be compacted before a large store is read. A record that changes
        meanwhile comes from its commits, and any other is the same at every revision.
        """
        replica: dict[str, dict[Any, Any]] = {table: {} for table in self.tables}
        view = self._read_control_keys()
        self._last_applied = view.get_int(FOLDED)
        self._replica_revision = view.revision
        changed = set[bytes]()
        start = b""
        while True:
            changed |= self._apply_new_commits(replica, view)
            rows = list(
                islice(journal.read_merged_records(self.etcd, view, start), STRETCH_RECORDS)
            )
            self._add_records(replica, [(key, value) for key, value in rows if key not in changed])
            report_progress()
            if len(rows) < STRETCH_RECORDS:
                return replica
            last_key, _ = rows[-1]
            start = last_key + b"\0"
            view = self._read_control_keys()

    def _apply_new_commits(self, replica: dict[str, dict[Any, Any]], view: EtcdView) -> set[bytes]:
        """Bring `replica` up to the last commit of `view`, and return the keys that changed."""
        # A snapshot restored with `--bump-revision` may have reached the same commit numbers with
        # other commits. It is marked as compacted, so this read fails.
        self.etcd.read_prefix_snapshot(HEAD, revision=self._replica_revision)
        self._replica_revision = view.revision
        changed = set[bytes]()
        for changes in journal.read_commits(self.etcd, view, self._last_applied):
            changed.update([key for key, _ in changes])
            deleted = [key for key, value in changes if value is None]
            for table, name in map(self._codec.validator.decode_full_key, deleted):
                replica[table].pop(name, None)
            self._add_records(
                replica, [(key, value) for key, value in changes if value is not None]
            )
            self._last_applied += 1
        return changed

    def _add_records(
        self, replica: dict[str, dict[Any, Any]], rows: list[tuple[bytes, bytes]]
    ) -> None:
        for table, key, record in self._codec.decode(rows):
            replica[table][key] = record

    def mark_store_as_outdated_copy(self) -> None:
        """Mark the store as an outdated copy, so that no directory starts on it."""
        self.etcd.run_transaction([], [self.etcd.make_put(ID, _encode_identity(self._identity, 0))])

    def _check_usable(self) -> None:
        if self._closed.is_set():
            raise StoreClosed("this store has been closed")
        if self._uncertain:
            raise StoreUncertain("the outcome of an earlier commit is unknown: reopen the store")

    def _read_control_keys(self) -> EtcdView:
        self._check_usable()
        before = self.etcd.progress
        view = self.etcd.read_prefix_snapshot(CONTROL)
        if view[ID].mod_revision != self._id_revision:
            raise StoreFenced(f"the store {self.etcd.name} was replaced while it was open")
        self._record_progress(view, before)
        return view

    def _record_progress(self, view: EtcdView, before: tuple[int, int, int]) -> None:
        progress = journal.check_not_rolled_back(self.etcd, view, before)
        self.etcd.progress, self.etcd.identity = progress, view[ID].value

    def _compare_and_swap(
        self, conditions: list[Operation], key: bytes, number: int, *extra_operations: Operation
    ) -> int:
        """Set `key` if the conditions in `guard` hold, and return the new etcd revision.

        The write itself makes the conditions false, so a retried request is applied at most once.
        If etcd rejects the transaction, the key is read back: an earlier attempt may have
        succeeded, and etcd may apply a request although it reports its quota as exceeded.
        """
        etcd = self.etcd
        value = _encode_with_nonce(number)
        unanswered = self.etcd.unanswered_requests
        self._uncertain = True
        quota_error = ""
        try:
            revision = etcd.run_transaction(
                conditions, [*extra_operations, etcd.make_put(key, value)]
            )
        except StoreFull as error:
            revision = 0
            quota_error = str(error)
        except StoreUnreachable as error:
            raise StoreUncertain(str(error)) from None
        except StoreError:
            self._uncertain = False
            raise
        if not revision:
            stored = etcd.read_prefix_snapshot(CONTROL)[key]
            if stored.value == value:
                revision = stored.mod_revision
            elif etcd.make_revision_condition(key, stored.mod_revision) not in conditions and (
                etcd.unanswered_requests > unanswered or quota_error
            ):
                raise StoreUncertain(
                    "another directory took over during a commit, whose outcome is unknown"
                )
        self._uncertain = False
        if revision:
            return revision
        if quota_error:
            raise StoreFull(quota_error)
        raise StoreFenced(
            f"another directory has claimed the store {etcd.name}, superseding term {self._term}"
        )

    def _merge_journal_if_due(self) -> None:
        if self._fold_thread is not None and self._unfolded_bytes > 2 * FOLD_BYTES:
            self._fold_thread.join(BACKPRESSURE_S)
        if self._unfolded_bytes > FOLD_BYTES and (
            self._fold_thread is None or not self._fold_thread.is_alive()
        ):
            thread = Thread(target=self._merge_journal, name="pinfold-fold", daemon=True)
            with suppress(RuntimeError):  # no thread is available, so the next commit tries again
                thread.start()
                self._unfolded_bytes = 0
                self._fold_thread = thread

    def _merge_journal(self) -> None:
        try:
            while not self._closed.is_set() and journal.merge_journal_into_records(
                self.etcd, self._term_revision
            ):
                pass
        except StoreError as error:  # the journal keeps these commits for the next attempt
            self._on_error(str(error))

    def _compact_history(self) -> None:
        compactor = Compactor(self.etcd, self._history_s)
        while not self._closed.wait(self._history_s / 4):
            try:
                compactor.step()
            except StoreError as error:
                self._on_error(str(error))


def mark_rolled_back_store(etcd: EtcdClient) -> None:
    """Mark the store that `etcd` has used as a copy, so that restarted directories refuse it."""
    if etcd.identity:
        marked = json.dumps([*json.loads(etcd.identity)[:4], 0]).encode()
        etcd.run_transaction(
            [etcd.make_value_condition(ID, etcd.identity)], [etcd.make_put(ID, marked)]
        )


def replace_store(etcd: EtcdClient, source: MetadataStore, codec: RecordCodec) -> None:
    """Replace the store in etcd with a copy of `source`, including its identity and term.

    The store cannot be opened until the copy is complete.
    """
    view = etcd.read_prefix_snapshot(CONTROL)
    term = _encode_with_nonce(source.term)
    wipe = [
        etcd.make_delete(prefix, prefix_range_end(prefix))
        for prefix in (ID, HEAD, FOLDED, b"j/", b"r/", b"x/")
    ]
    etcd.run_transaction(
        [etcd.make_revision_condition(TERM, view[TERM].mod_revision)],
        [*wipe, etcd.make_put(TERM, term)],
    )
    guard = [etcd.make_value_condition(TERM, term), etcd.make_revision_condition(ID, 0)]
    keyed = ((codec.encode_key(table, key), table, record) for table, key, record in source.scan())
    journal.write_records(
        etcd, guard, ((key, codec.encode_value(key, table, record)) for key, table, record in keyed)
    )
    etcd.run_transaction(
        guard, [etcd.make_put(ID, _encode_identity(source.identity, etcd.cluster_id))]
    )
