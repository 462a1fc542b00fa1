"""Stores from a paged KV cache: one thread copies blocks into a window, and others send them.

The engine keeps running meanwhile, and can want some of the blocks back. Their shards are then
copied first. Those that are not copied in time are dropped, and the rest of the store goes on.

A run never spans two batches, and each run is a record of the directory. So a batch waits until the
window has all of its rows, and a backlog adds no records. Only wanted shards take whatever is free.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import chain
from math import inf
from threading import Condition
from typing import Any, Final, NamedTuple

from attrs import define, field

from pinfold.engines.lookups import CachedShards, KeyTemplate
from pinfold.engines.transfer.gate import DeviceGate
from pinfold.engines.transfer.jobs import Shard, WorkerJob
from pinfold.engines.transfer.paged import BlockCopier
from pinfold.engines.transfer.transfers import WorkerTransfers
from pinfold.system.clock import monotonic

STORE_TIMEOUT_MS: Final = 10_000
"""How long a store may take to copy its computed blocks, unless the option `timeout` is set."""
DEVICE_POLL_S: Final = 0.001
EXPIRY_POLL_S: Final = 0.05
DIRECT_COPY_BYTES: Final = 256 * 2**20
"""The device path copies this much at once, because its kernels queue behind the model's."""
Blocks = Collection[int] | None
"""The IDs of the blocks that the engine wants back from a store, or None for all."""


def _has_any(shard: Shard, blocks: Blocks) -> bool:
    return blocks is None or any(block in blocks for block in shard.piece.block_ids)


@define(eq=False)
class _Store:
    job: WorkerJob
    template: KeyTemplate
    queued: deque[Shard]
    urgent: deque[Shard] = field(factory=deque)
    """The shards whose blocks the engine is waiting for."""
    copying: Sequence[Shard] = ()
    is_computed: bool = False
    """Whether the device has written the blocks. Until then, not even urgent ones are copied."""
    deadline_s: float = inf
    is_answered: bool = False
    """Whether the cached shards are known. Until then, only urgent ones are copied."""
    is_complete: bool = True
    error: Exception | None = None
    result: Future[bool] = field(factory=Future)


class _BatchPlan(NamedTuple):
    """The store that is copied next, and the rows that its batch waits for."""

    store: _Store
    min_rows: int
    whole_rows: int
    """The size of the batch in an empty window."""


class StorePipeline:
    """Copies stores in their order of arrival, and sends batches of up to `batch_rows` shards.

    `run_rows` is the most shards of a batch that a node takes without dividing its runs.
    """

    def __init__(
        self,
        transfers: WorkerTransfers,
        copier: BlockCopier,
        batch_rows: int,
        timeout_ms: int,
        run_rows: float = inf,
    ) -> None:
        self._transfers = transfers
        self._window = transfers.store_window
        self._copier = copier
        self._batch_rows = min(batch_rows, self._window.rows)
        self._run_rows = run_rows
        self._direct = transfers.direct if self._window.is_pinned else None
        self._copy_rows = max(1, DIRECT_COPY_BYTES // copier.row_bytes) if self._direct else 1
        self._timeout_s = (timeout_ms or STORE_TIMEOUT_MS) / 1_000
        self.copy_thread = ThreadPoolExecutor(1, "pinfold-copy")
        self._gate = DeviceGate()
        # Guards the stores. The window calls back with its own lock held, so never hold this one
        # during a call of the window.
        self._changed = Condition()
        self._stores: dict[WorkerJob, _Store] = {}

    def start(self, job: WorkerJob, template: KeyTemplate, shards: Iterable[Shard]) -> None:
        """Queue a store, which waits for the job's event and for `skip_cached`."""
        store = _Store(job, template, deque(shards))
        job.steps.append(store.result)
        with self._changed:
            self._stores[job] = store
        self.copy_thread.submit(self._copy_until_idle)
        self._gate.admit(job, partial(self._mark_computed, store))

    def _mark_computed(self, store: _Store) -> None:
        with self._changed:
            store.is_computed = True
            store.deadline_s = monotonic() + self._timeout_s
            self._changed.notify_all()
        self._window.wake()  # the engine may already want this store's blocks

    def skip_cached(self, job: WorkerJob, cached: CachedShards | None) -> None:
        """Let a store proceed with the shards that are not cached. None drops it."""
        with self._changed:
            if (store := self._stores.get(job)) is None:
                return
            if cached is None:
                self._drop(store, store.queued)
            else:
                missing = [
                    each for each in store.queued if each.number not in cached.get(each.chunk, ())
                ]
                self._transfers.count_outcomes(["existed"] * (len(store.queued) - len(missing)))
                store.queued = deque(missing)
            store.is_answered = True
            self._changed.notify_all()
        self._window.wake()  # the free rows may suffice for this store

    def reclaim(
        self, wanted: Mapping[WorkerJob, Blocks], wait_s: float, *, awaits_device: bool = True
    ) -> None:
        """Return once the stores no longer read these blocks. Call it in the engine's thread.

        With `awaits_device`, this first waits for as long as the device has earlier work. It then
        waits for `wait_s`, and then for one copy at most.
        """
        with self._changed:
            stores = {self._stores[job]: wanted[job] for job in wanted if job in self._stores}
            for store, blocks in stores.items():
                store.urgent += [shard for shard in store.queued if _has_any(shard, blocks)]
                store.queued = deque(shard for shard in store.queued if not _has_any(shard, blocks))
            self._changed.notify_all()
        # The copy thread may be waiting for a whole batch's rows, of these stores or of another.
        self._window.wake()

        def are_blocks_free() -> bool:
            return not any(
                store.urgent or any(_has_any(shard, blocks) for shard in store.copying)
                for store, blocks in stores.items()
            )

        with self._changed:
            if are_blocks_free():
                return
            # The engine's next step cannot begin before this event, so waiting for it is free.
            earlier_work = self._copier.record_cuda_event() if awaits_device else None
            while earlier_work is not None and not earlier_work.query():
                if self._changed.wait_for(are_blocks_free, DEVICE_POLL_S):
                    return
            self._changed.wait_for(are_blocks_free, wait_s)
            for store in stores:
                self._drop(store, store.urgent)
            self._changed.notify_all()
            self._changed.wait_for(are_blocks_free)

    def _drop(self, store: _Store, shards: deque[Shard]) -> None:
        self._transfers.count_outcomes(["dropped"] * len(shards))
        store.is_complete &= not shards
        shards.clear()

    def _copy_until_idle(self) -> None:
        while plan := self._await_next_plan():
            store = plan.store
            try:
                self._copy_batch(plan)
            except Exception as error:  # noqa: BLE001  # reported through the result
                with self._changed:
                    store.error = error
                    self._drop(store, store.urgent)
                    self._drop(store, store.queued)
                    self._changed.notify_all()

    def _await_next_plan(self) -> _BatchPlan | None:
        with self._changed:
            while True:
                self._end_finished_stores()
                if (plan := self._plan_batch()) or not self._stores:
                    return plan
                self._changed.wait(EXPIRY_POLL_S)

    def _end_finished_stores(self) -> None:
        """Call only between batches: a result must not be set before its last batch is a step."""
        for job, store in list(self._stores.items()):
            if monotonic() > store.deadline_s:
                self._drop(store, store.urgent)
                self._drop(store, store.queued)
                self._changed.notify_all()
            if store.urgent or store.queued:
                continue
            del self._stores[job]
            if store.error is None:
                store.result.set_result(store.is_complete)
            else:
                store.result.set_exception(store.error)

    def _select_store(self) -> _Store | None:
        stores = [store for store in self._stores.values() if store.is_computed]
        urgent = (store for store in stores if store.urgent)
        ready = (store for store in stores if store.queued and store.is_answered)
        return next(chain(urgent, ready), None)

    def _plan_batch(self) -> _BatchPlan | None:
        if (store := self._select_store()) is None:
            return None
        whole_rows = min(len(store.urgent) + len(store.queued), self._batch_rows)
        if whole_rows > self._run_rows:
            # The node would divide this batch anyway. If two fit into the window, one is copied
            # and hashed while the other is sent.
            whole_rows = min(whole_rows, self._window.rows // 2)
        min_rows = 1 if store.urgent else whole_rows
        return _BatchPlan(store, min_rows, whole_rows)

    def _copy_batch(self, plan: _BatchPlan) -> None:
        """Wait for rows, copy shards into them, and start sending those.

        This does nothing if the plan changes during the wait.
        """

        def is_outdated() -> bool:
            with self._changed:
                self._end_finished_stores()
                return self._plan_batch() != plan

        store = plan.store
        rows = self._window.take(plan.whole_rows, is_outdated, min_rows=plan.min_rows)
        if len(rows) < plan.whole_rows:
            # Only the urgent shards leave early. The others stay together for a later batch.
            with self._changed:
                urgent_rows = len(store.urgent)
            self._window.release(rows[urgent_rows:])
            rows = rows[:urgent_rows]
        batch: list[Shard] = []
        try:
            while len(batch) < len(rows) and (shards := self._copy_next(store, rows[len(batch) :])):
                batch += shards
        finally:
            self._window.release(rows[len(batch) :])
            if batch:
                sending = self._transfers.store_threads.submit(
                    self._send, store, batch, rows[: len(batch)]
                )
                store.job.steps.append(sending)

    def _copy_next(self, store: _Store, free_rows: Sequence[Any]) -> list[Shard]:
        """Copy a store's next shards into the first rows, and return them."""
        shards: list[Shard] = []
        with self._changed:
            while len(shards) < min(len(free_rows), self._copy_rows):
                if not self._may_continue_batch(store):
                    break
                shards.append((store.urgent or store.queued).popleft())
            store.copying = shards
        try:
            copied = self._download(store, shards, free_rows[: len(shards)])
        finally:
            with self._changed:
                store.copying = ()
                self._changed.notify_all()
        store.job.size_bytes += sum(self._copier.chunk_bytes[each.piece.group] for each in shards)
        return copied

    def _download(self, store: _Store, shards: list[Shard], rows: Sequence[Any]) -> list[Shard]:
        if any(len(each.piece.block_ids) != self._copier.blocks_per_chunk for each in shards):
            raise ValueError("the engine asked to store a partly filled chunk")
        if self._direct and (hashed := self._direct.download(shards, rows, store.template)):
            return hashed
        for shard, row in zip(shards, rows, strict=True):
            self._copier.copy_blocks_to_host(shard.piece, row, store.job.after)
        return shards

    def _may_continue_batch(self, store: _Store) -> bool:
        """Return whether a store has a shard to copy, and no urgent store comes first."""
        first = self._select_store()
        if first is not None and first.urgent:
            return first is store
        # An older store whose lookup has just been answered can wait for the end of this batch.
        return store.is_answered and bool(store.queued)

    def _send(self, store: _Store, batch: Sequence[Shard], rows: Sequence[Any]) -> bool:
        try:
            return self._transfers.store(batch, rows, store.template)
        finally:
            self._window.release(rows)

    def close(self) -> None:
        """Wait for the copies. The caller must first reclaim all blocks."""
        self._gate.close()
        self.copy_thread.shutdown()
